//! Creates temporary certificate authorities (CAs) and certificates for a test, using `openssl`.

use super::clients::run;
use std::path::{Path, PathBuf};
use tempfile::TempDir;

/// The configuration file for `openssl ca`.
const SETTINGS: &str = "[ca]\ndefault_ca = own\n[own]\nnew_certs_dir = .\ndatabase = index\nserial = serial\ndefault_md = sha256\n\
    policy = any\nunique_subject = no\n[any]\ncommonName = supplied\n[leaf]\nbasicConstraints = CA:FALSE\n\
    subjectAltName = IP:127.0.0.1,DNS:localhost\n";

/// A certificate authority, with the certificates that it has signed.
pub struct Authority {
    dir: TempDir,
}

/// A certificate and its key, as files.
#[derive(Clone, Debug)]
pub struct Identity {
    /// The path of the certificate.
    pub certificate: String,
    /// The path of the private key.
    pub key: String,
}

fn openssl(dir: &Path, arguments: &str) {
    let command = format!("cd '{}' && openssl {arguments}", dir.display());
    run("sh", &["-c", &command]).expect_well(arguments);
}

impl Authority {
    /// Creates a CA with a new key.
    pub fn new() -> Authority {
        let dir = tempfile::Builder::new().prefix("dynamis-test-").tempdir().expect("a directory for the test");
        for (file, text) in [("settings", SETTINGS), ("index", ""), ("serial", "01\n")] {
            std::fs::write(dir.path().join(file), text).expect("a file can be written");
        }
        let key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes";
        openssl(dir.path(), &format!("req -x509 {key} -days 30 -subj /CN=authority -keyout ca.key -out ca.pem"));
        Authority { dir }
    }

    fn path(&self, file: &str) -> PathBuf {
        self.dir.path().join(file)
    }

    fn text(&self, file: &str) -> String {
        self.path(file).to_string_lossy().into_owned()
    }

    /// The path of the CA's own certificate.
    pub fn file(&self) -> String {
        self.text("ca.pem")
    }

    /// Issues a certificate that is valid for 30 days.
    pub fn sign(&self, name: &str) -> Identity {
        self.sign_for(name, "-days 30")
    }

    /// Issues a certificate that has already expired.
    pub fn sign_expired(&self, name: &str) -> Identity {
        self.sign_for(name, "-startdate 20200101000000Z -enddate 20210101000000Z")
    }

    fn sign_for(&self, name: &str, time: &str) -> Identity {
        let key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes";
        openssl(self.dir.path(), &format!("req -new {key} -subj /CN={name} -keyout {name}.key -out {name}.csr"));
        let signs = "ca -batch -notext -config settings -extensions leaf -cert ca.pem -keyfile ca.key";
        openssl(self.dir.path(), &format!("{signs} {time} -in {name}.csr -out {name}.pem"));
        Identity { certificate: self.text(&format!("{name}.pem")), key: self.text(&format!("{name}.key")) }
    }

    /// Writes a copy of a private key that is encrypted with a password, and returns its path.
    pub fn encrypted(&self, identity: &Identity, password: &str) -> String {
        openssl(
            self.dir.path(),
            &format!("pkcs8 -topk8 -in '{}' -out encrypted.key -passout pass:{password}", identity.key),
        );
        self.text("encrypted.key")
    }
}
