//! Certificates and keys, read from PEM files.

use super::{explain, x509};
use crate::config::redact::redacted;
use crate::config::{Config, TlsCluster, text};
use pkcs8::{EncryptedPrivateKeyInfoRef, pkcs5};
use rustls::RootCertStore;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::sign::CertifiedKey;
use std::fmt::Display;
use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

/// The longest file that is read.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// The maximum number of files that are read from a directory.
const FILES_MAX: usize = 10_000;

/// The reason why the TLS settings cannot be applied. The previous settings stay in use.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct TlsError(String);

fn missing(setting: &str, wanted_by: &str) -> TlsError {
    TlsError(format!("{setting} is not set, but {wanted_by} requires it"))
}

fn unreadable(setting: &str, path: &str, why: &dyn Display) -> TlsError {
    // The setting may hold the key itself instead of its path.
    TlsError(format!("{setting} ({}) cannot be read: {why}", redacted(path)))
}

/// The error for a file or a list whose content is invalid or unsupported. `value` is the setting's value.
pub(super) fn unusable(setting: &str, value: &str, why: impl Display) -> TlsError {
    TlsError(format!("{setting} ({value}) cannot be used: {why}"))
}

/// Any other error from rustls.
pub(super) fn refused(error: impl Display) -> TlsError {
    TlsError(format!("TLS cannot be used with these settings: {error}"))
}

/// The CA certificates that this node trusts.
#[derive(Debug)]
pub(super) struct CaCertificates {
    /// The trust anchors that rustls verifies chains against.
    pub(super) roots: Arc<RootCertStore>,
    /// The same certificates, unparsed.
    pub(super) certificates: Vec<CertificateDer<'static>>,
}

/// A setting's name and value.
type Setting<'a> = (&'static str, &'a str);

/// A file's path, modification time and size, which are used to detect changes.
pub(super) type Timestamp = (String, Option<(SystemTime, u64)>);

/// Loads the certificate and key that this node presents on incoming connections.
pub(super) fn own(config: &Config, provider: &CryptoProvider) -> Result<Arc<CertifiedKey>, TlsError> {
    for (setting, path) in [("tls-cert-file", &config.tls_cert_file), ("tls-key-file", &config.tls_key_file)] {
        if path.is_empty() {
            let wanted_by = if config.tls_port != 0 { "tls-port" } else { "tls-cluster" };
            return Err(missing(setting, wanted_by));
        }
    }
    let (certificate, key) = (("tls-cert-file", &*config.tls_cert_file), ("tls-key-file", &*config.tls_key_file));
    certified_key(config, provider, certificate, key, ("tls-key-file-pass", &config.tls_key_file_pass))
}

/// Loads the certificate and key for outgoing connections, or returns `None` if no separate ones are set.
pub(super) fn as_client(config: &Config, provider: &CryptoProvider) -> Result<Option<Arc<CertifiedKey>>, TlsError> {
    let (certificate, key_file) = (&config.tls_client_cert_file, &config.tls_client_key_file);
    match (certificate.is_empty(), key_file.is_empty()) {
        (true, true) => Ok(None),
        (true, false) => Err(missing("tls-client-cert-file", "tls-client-key-file")),
        (false, true) => Err(missing("tls-client-key-file", "tls-client-cert-file")),
        (false, false) => {
            let pass = ("tls-client-key-file-pass", config.tls_client_key_file_pass.as_str());
            let (certificate, key) = (("tls-client-cert-file", &**certificate), ("tls-client-key-file", &**key_file));
            certified_key(config, provider, certificate, key, pass).map(Some)
        }
    }
}

/// Reads a certificate chain and its key, and checks that they belong together.
fn certified_key(
    config: &Config,
    provider: &CryptoProvider,
    (chain_setting, chain_path): Setting<'_>,
    (key_setting, key_path): Setting<'_>,
    pass: Setting<'_>,
) -> Result<Arc<CertifiedKey>, TlsError> {
    let chain = certificates(chain_setting, chain_path)?;
    let key = key(key_setting, key_path, pass)?;
    let unusable_chain = |why: String| unusable(chain_setting, chain_path, why);
    let leaf = chain.first().and_then(|leaf| x509::fields(leaf));
    let leaf = leaf.ok_or_else(|| unusable_chain("its first certificate is damaged".to_owned()))?;
    // rustls can present a version 1 certificate to clients, but other nodes could not verify it.
    if leaf.is_v1 && config.tls_cluster != TlsCluster::No {
        return Err(unusable_chain(format!("with tls-cluster, {}", explain::version_1(chain_path, key_path))));
    }
    let signer = provider.key_provider.load_private_key(key);
    let signer = signer.map_err(|_| unusable(key_setting, key_path, explain::rejected_key()))?;
    if signer.public_key().is_some_and(|public_key| *public_key != *leaf.public_key) {
        return Err(TlsError(format!(
            "the key in {key_setting} ({key_path}) does not belong to the certificate in {chain_setting} ({chain_path})"
        )));
    }
    Ok(Arc::new(CertifiedKey::new(chain, signer)))
}

/// Loads the CAs that sign the certificates of clients and nodes.
pub(super) fn ca_certificates(config: &Config) -> Result<CaCertificates, TlsError> {
    let (file, dir) = (&config.tls_ca_cert_file, &config.tls_ca_cert_dir);
    if file.is_empty() && dir.is_empty() {
        let wanted_by = if config.tls_cluster != TlsCluster::No { "tls-cluster" } else { "tls-auth-clients" };
        return Err(missing("tls-ca-cert-file or tls-ca-cert-dir", wanted_by));
    }
    let (mut roots, mut trusted) = (RootCertStore::empty(), Vec::new());
    if !file.is_empty() {
        for certificate in certificates("tls-ca-cert-file", file)? {
            roots.add(certificate.clone()).map_err(|error| unusable("tls-ca-cert-file", file, error))?;
            trusted.push(certificate);
        }
    }
    if !dir.is_empty() {
        // Files in the directory that are not certificates are ignored.
        let files = files_of(dir).map_err(|why| unreadable("tls-ca-cert-dir", dir, &why))?;
        let found = files.iter().filter_map(|path| certificates("tls-ca-cert-dir", path).ok());
        trusted.extend(found.flatten().filter(|certificate| roots.add(certificate.clone()).is_ok()));
    }
    match roots.is_empty() {
        true => Err(unusable("tls-ca-cert-dir", dir, "it contains no CA certificate")),
        false => Ok(CaCertificates { roots: Arc::new(roots), certificates: trusted }),
    }
}

/// Returns the current [`Timestamp`] of every file that the settings refer to.
pub(super) fn timestamps(config: &Config) -> Vec<Timestamp> {
    let named = [
        &config.tls_cert_file,
        &config.tls_key_file,
        &config.tls_client_cert_file,
        &config.tls_client_key_file,
        &config.tls_ca_cert_file,
    ];
    let mut paths: Vec<String> = named.into_iter().filter(|path| !path.is_empty()).cloned().collect();
    if !config.tls_ca_cert_dir.is_empty() {
        paths.extend(files_of(&config.tls_ca_cert_dir).unwrap_or_default());
    }
    let timestamp = |path: &String| {
        let data = fs::metadata(path).ok()?;
        Some((data.modified().ok()?, data.len()))
    };
    paths.into_iter().map(|path| (path.clone(), timestamp(&path))).collect()
}

fn files_of(dir: &str) -> io::Result<Vec<String>> {
    let entries = fs::read_dir(dir)?.take(FILES_MAX).collect::<io::Result<Vec<_>>>()?;
    let paths = entries.iter().map(|entry| entry.path()).filter(|path| path.is_file());
    let mut files: Vec<String> = paths.filter_map(|path| path.into_os_string().into_string().ok()).collect();
    files.sort();
    Ok(files)
}

fn read(setting: &'static str, path: &str) -> Result<String, TlsError> {
    text::read_at_most(Path::new(path), FILE_BYTES_MAX).map_err(|why| unreadable(setting, path, &why))
}

pub(super) fn certificates(setting: &'static str, path: &str) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(read(setting, path)?.as_bytes()).collect();
    // The parser's error may quote a line of a key.
    found.ok().filter(|found| !found.is_empty()).ok_or_else(|| unusable(setting, path, explain::NO_CERTIFICATE))
}

/// Loads a private key, and decrypts it with the password setting `pass` if necessary.
pub(super) fn key(setting: &'static str, path: &str, pass: Setting<'_>) -> Result<PrivateKeyDer<'static>, TlsError> {
    let file = read(setting, path)?;
    let key = match PrivateKeyDer::from_pem_slice(file.as_bytes()) {
        Ok(key) => Ok(key),
        Err(pem::Error::NoItemsFound) => encrypted_key(path, &file, pass),
        Err(_) => Err(explain::no_key(path)),
    };
    key.map_err(|why| unusable(setting, path, why))
}

fn encrypted_key(path: &str, file: &str, (name, password): Setting<'_>) -> Result<PrivateKeyDer<'static>, String> {
    // rustls skips the sections whose label it does not know.
    let file = file.replace(" ENCRYPTED PRIVATE KEY-----", " PRIVATE KEY-----");
    let section = PrivatePkcs8KeyDer::from_pem_slice(file.as_bytes()).map_err(|_| explain::no_key(path))?;
    let encrypted =
        EncryptedPrivateKeyInfoRef::try_from(section.secret_pkcs8_der()).map_err(|_| explain::no_key(path))?;
    if password.is_empty() {
        return Err(format!("the key is encrypted, and {name} is not set"));
    }
    match encrypted.decrypt(password) {
        Ok(key) => Ok(PrivateKeyDer::Pkcs8(key.as_bytes().to_vec().into())),
        Err(pkcs8::Error::EncryptedPrivateKey(
            pkcs5::Error::NoPbes1CryptSupport | pkcs5::Error::UnsupportedAlgorithm { .. },
        )) => Err(explain::no_key(path)),
        Err(_) => Err(format!("the key cannot be decrypted with {name}; check the password")),
    }
}
