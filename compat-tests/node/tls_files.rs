//! Keys and certificates as `openssl` writes them: each one works, or the error names an `openssl` command that fixes it.

use crate::harness::clients::run;
use crate::harness::cluster::{Cluster, VIEW_SECONDS};
use crate::harness::node::binary;
use crate::harness::ports::free_port;
use crate::harness::wait;
use tempfile::TempDir;

const P256: &str = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes";

/// Signs `new.csr` as `new.crt`.
const SIGN: &str = "echo basicConstraints=CA:FALSE | \
    openssl x509 -req -in new.csr -CA ca.crt -CAkey ca.key -CAcreateserial -extfile /dev/stdin -out new.crt";

/// A directory with a CA (`ca.crt`, `ca.key`) and a certificate that it has signed (`good.crt`, `good.key`).
struct Files(TempDir);

impl Files {
    fn new() -> Files {
        let files = Files(tempfile::tempdir().unwrap());
        files.shell(&format!("openssl req -x509 {P256} -subj /CN=ca -keyout ca.key -out ca.crt"));
        files.issue("good", P256);
        files
    }

    fn path(&self, name: &str) -> String {
        self.0.path().join(name).to_string_lossy().into_owned()
    }

    fn shell(&self, line: &str) {
        run("sh", &["-c", &format!("cd '{}' && {line}", self.path(""))]).expect_well(line);
    }

    /// Creates `NAME.key` with these options of `openssl req`, and `NAME.crt` for it.
    fn issue(&self, name: &str, options: &str) {
        self.shell(&format!("openssl req {options} -subj /CN={name} -keyout {name}.key -out new.csr"));
        self.shell(&format!("{SIGN} && mv new.crt {name}.crt"));
    }

    /// Creates `NAME.crt` for `good.key`, signed by `CA.crt`, with this extended key usage.
    fn renew(&self, name: &str, ca: &str, usage: &str) {
        self.shell(&format!(
            "openssl req -x509 -key good.key -subj /CN={name} -CA {ca}.crt -CAkey {ca}.key -out {name}.crt \
             -addext basicConstraints=CA:FALSE -addext extendedKeyUsage={usage}"
        ));
    }

    /// Creates the CA `NAME.crt` with these options of `openssl req`.
    fn issue_ca(&self, name: &str, options: &str) {
        self.shell(&format!("openssl req -x509 {P256} {options} -subj /CN={name} -keyout {name}.key -out {name}.crt"));
    }

    /// Creates `v1.crt` for `good.key`. OpenSSL 3.2 and later need an option to write version 1.
    fn issue_version_1(&self) {
        self.shell(
            "openssl req -new -key good.key -subj /CN=v1 -out v1.csr && \
             { openssl req -x509v1 -config /dev/null -in v1.csr -CA ca.crt -CAkey ca.key -out v1.crt || \
               openssl x509 -req -in v1.csr -CA ca.crt -CAkey ca.key -CAcreateserial -out v1.crt; }",
        );
    }

    /// Runs the command that an error recommends. `more` answers its password prompts.
    fn follow(&self, error: &str, more: &str) {
        let (_, command) = error.split_once("run: ").unwrap_or_else(|| panic!("no command in: {error}"));
        self.shell(&format!("{} {more}", command.lines().next().unwrap()));
    }

    /// Prepares nodes that use these files. Each has its own TLS port.
    fn cluster(&self, nodes: usize, [certificate, key, ca]: [&str; 3], more: &[(&str, &str)]) -> Cluster {
        let mut cluster = Cluster::prepared(nodes, more, None);
        for node in &mut cluster.nodes {
            for (name, file) in [("tls-cert-file", certificate), ("tls-key-file", key), ("tls-ca-cert-file", ca)] {
                node.set(name, &self.path(file));
            }
            node.set("tls-key-file-pass", "sesame");
            node.set("tls-port", &free_port().to_string());
            node.set("cluster-view-tls-port", "0");
        }
        cluster
    }

    fn start(&self) -> Cluster {
        let mut cluster = self.cluster(1, ["good.crt", "good.key", "ca.crt"], &[]);
        cluster.start_all();
        cluster
    }

    /// Switches the first node to these files, and returns the reply.
    fn switch(&self, cluster: &Cluster, certificate: &str, key: &str) -> String {
        let (certificate, key) = (self.path(certificate), self.path(key));
        let reply = cluster.connect(0).ask(&["CONFIG", "SET", "tls-cert-file", &certificate, "tls-key-file", &key]);
        if reply.is_error() { reply.error().to_owned() } else { reply.text() }
    }

    /// Whether `redis-cli` gets a reply from the first node when it presents this certificate and trusts this CA.
    fn pings(&self, cluster: &Cluster, [certificate, key, ca]: [&str; 3]) -> bool {
        let port = cluster.connect(0).run("CONFIG GET tls-port").field("tls-port").text();
        let [certificate, key, ca] = [certificate, key, ca].map(|name| self.path(name));
        let arguments = ["-p", &port, "--tls", "--cacert", &ca, "--cert", &certificate, "--key", &key, "PING"];
        run("redis-cli", &arguments).output == "PONG\n"
    }

    fn assert_serves(&self, cluster: &Cluster, certificate: &str, key: &str) {
        assert_eq!(self.switch(cluster, certificate, key), "OK", "{certificate} and {key}");
        assert!(self.pings(cluster, ["good.crt", "good.key", "ca.crt"]), "{certificate} and {key}");
    }
}

#[test]
fn a_node_serves_with_the_files_that_openssl_writes() {
    let files = Files::new();
    let cluster = files.start();
    files.issue_version_1();
    files.issue("rsa", "-newkey rsa:2048 -passout pass:sesame");
    files.issue("ed25519", "-newkey ed25519 -nodes");
    files.shell(
        r"openssl pkcs8 -topk8 -v2 des3 -v2prf hmacWithSHA1 -in good.key -passout pass:sesame -out old.key &&
          openssl rsa -traditional -in rsa.key -passin pass:sesame -out pkcs1.key &&
          { openssl ecparam -name prime256v1 && openssl ec -in good.key; } > sec1.key &&
          { printf '\357\273\277' && sed 's/$/ \r/' good.crt; } > windows.crt &&
          { printf '\357\273\277' && sed 's/$/ \r/' old.key; } > windows.key &&
          { printf 'caf\351\n' && openssl x509 -text -in good.crt && cat good.key; } > both.pem",
    );
    for (certificate, key) in [
        ("v1.crt", "good.key"),
        ("rsa.crt", "rsa.key"),
        ("rsa.crt", "pkcs1.key"),
        ("ed25519.crt", "ed25519.key"),
        ("good.crt", "old.key"),
        ("good.crt", "sec1.key"),
        ("windows.crt", "windows.key"),
        ("both.pem", "both.pem"),
    ] {
        files.assert_serves(&cluster, certificate, key);
    }
    assert!(files.switch(&cluster, "v1.crt", "rsa.key").contains("does not belong to the certificate"));
}

#[test]
fn the_command_in_an_error_converts_the_key() {
    let files = Files::new();
    let cluster = files.start();
    for create in ["ec -aes256", "pkcs8 -topk8 -v1 PBE-SHA1-3DES"] {
        files.shell(&format!("rm -f new.* && openssl {create} -in good.key -passout pass:sesame -out 'bad key'"));
        let error = files.switch(&cluster, "good.crt", "bad key");
        assert!(error.contains("bad key") && error.contains("PEM with PKCS#8"), "{error}");
        files.follow(&error, "-passin pass:sesame -passout pass:sesame");
        files.assert_serves(&cluster, "good.crt", "new.key");
        files.assert_serves(&cluster, "good.crt", "good.key");
    }
}

#[test]
fn an_unsupported_key_can_be_replaced() {
    let files = Files::new();
    let cluster = files.start();
    files.issue("bad", "-nodes -newkey ec -pkeyopt ec_paramgen_curve:P-521");
    let error = files.switch(&cluster, "bad.crt", "bad.key");
    assert!(error.contains("the supported keys are") && error.contains("tls-key-file"), "{error}");
    files.follow(&error, "");
    files.shell(SIGN);
    files.assert_serves(&cluster, "new.crt", "new.key");
}

#[test]
fn a_subcommand_sends_the_password_only_to_the_server_that_it_has_named() {
    let files = Files::new();
    let name = "-addext subjectAltName=DNS:db.example";
    files.issue_ca("signed", &format!("{name} -addext basicConstraints=CA:FALSE -CA ca.crt -CAkey ca.key"));
    files.issue_ca("own", name);
    files.shell("echo mistyped > password");
    for [certificate, key, ca] in [["signed.crt", "signed.key", "ca.crt"], ["own.crt", "own.key", "own.crt"]] {
        let mut cluster = files.cluster(1, [certificate, key, ca], &[("tls-auth-clients", "no")]);
        cluster.start_all();
        let port = cluster.connect(0).run("CONFIG GET tls-port").field("tls-port").text();
        let (url, ca, password) = (format!("rediss://app@127.0.0.1:{port}"), files.path(ca), files.path("password"));
        let call = |more: &[&str]| {
            let options = ["call", "--to", &url, "--cacert", &ca, "--password-file", &password];
            run(&binary().to_string_lossy(), &[&options[..], more, &["PING"]].concat()).errors
        };
        let failed_logins = || cluster.connect(0).done("ACL LOG").items().len();
        for wrong in [&[][..], &["--sni", "other.example"]] {
            let error = call(wrong);
            assert!(error.contains("not valid for name") && error.contains("--sni"), "{error}");
        }
        assert_eq!(failed_logins(), 0);
        assert!(call(&["--sni", "db.example"]).contains("WRONGPASS"));
        assert_eq!(failed_logins(), 1);
    }
}

#[test]
fn the_log_explains_a_client_certificate_that_cannot_be_verified() {
    let files = Files::new();
    files.issue_version_1();
    files.shell("echo basicConstraints=CA:FALSE > ext && cp good.key peer.key");
    files.shell("openssl x509 -req -sha512 -in v1.csr -CA ca.crt -CAkey ca.key -extfile ext -out sha512.crt");
    for (certificate, cause) in [("v1.crt", "X.509 version 1"), ("sha512.crt", "signature algorithm")] {
        let cluster = files.start();
        files.shell(&format!("cp {certificate} peer.crt"));
        assert!(!files.pings(&cluster, ["peer.crt", "good.key", "ca.crt"]));
        wait::until("the log names the cause", 5, || cluster.nodes[0].log().contains(cause));
        files.follow(&cluster.nodes[0].log(), "");
        assert!(files.pings(&cluster, ["new.crt", "good.key", "ca.crt"]));
    }
}

#[test]
fn tls_between_nodes_needs_a_version_3_certificate() {
    let files = Files::new();
    files.issue_version_1();
    let mut cluster = files.cluster(2, ["v1.crt", "good.key", "ca.crt"], &[("tls-cluster", "yes")]);
    cluster.nodes[0].start();
    assert!(!cluster.nodes[0].wait_until_ended().success());
    files.follow(&cluster.nodes[0].log(), "&& mv new.crt v1.crt");
    cluster.start_all();
}

#[test]
fn one_self_signed_certificate_serves_nodes_and_clients() {
    let files = Files::new();
    let own = ["ca.crt", "ca.key", "ca.crt"];
    let mut cluster = files.cluster(2, own, &[("tls-cluster", "yes")]);
    cluster.start_all();
    assert!(files.pings(&cluster, own));
    files.shell(&format!("openssl req -x509 {P256} -subj /CN=ca -keyout other.key -out other.crt"));
    assert!(!files.pings(&cluster, ["other.crt", "other.key", "ca.crt"]), "the same name is not enough");
    files.shell("openssl x509 -in other.crt -signkey other.key -days -1 -out expired.crt");
    for (certificate, is_accepted) in [("other.crt", true), ("expired.crt", false)] {
        files.shell(&format!("cat ca.crt {certificate} > with-{certificate}"));
        let bundle = files.path(&format!("with-{certificate}"));
        cluster.connect(0).done(&format!("CONFIG SET tls-ca-cert-file {bundle}"));
        assert_eq!(files.pings(&cluster, [certificate, "other.key", "ca.crt"]), is_accepted, "{certificate}");
    }
}

#[test]
fn cipher_strings_select_what_they_select_in_openssl() {
    let files = Files::new();
    let cluster = files.start();
    let mut admin = cluster.connect(0);
    admin.done("CONFIG SET tls-protocols TLSv1.2 tls-prefer-server-ciphers yes");
    let port = admin.run("CONFIG GET tls-port").field("tls-port").text();
    let (address, certificate, key) = (format!("127.0.0.1:{port}"), files.path("good.crt"), files.path("good.key"));
    for (text, cipher) in [
        ("ECDH+CHACHA20:ECDH+AESGCM:!aNULL", "ECDHE-ECDSA-CHACHA20-POLY1305"),
        ("HIGH:!SHA1:!SHA256:!SHA384:!CHACHA20", "ECDHE-ECDSA-AES256-GCM-SHA384"),
        ("!AES256:ALL:+CHACHA20", "ECDHE-ECDSA-AES128-GCM-SHA256"),
    ] {
        admin.done(&format!("CONFIG SET tls-ciphers {text}"));
        let session = run("openssl", &["s_client", "-connect", &address, "-cert", &certificate, "-key", &key]).output;
        assert!(session.contains(&format!("Cipher is {cipher}")), "{text}: {session}");
    }
}

fn days_left(cluster: &Cluster) -> usize {
    (cluster.info(0, "tls_certificate_left_s") + 43_200) / 86_400
}

#[test]
fn a_renewal_that_other_nodes_would_reject_is_not_loaded() {
    let files = Files::new();
    files.issue_ca("middle", "-days 2 -CA ca.crt -CAkey ca.key");
    files.renew("server", "ca", "serverAuth");
    files.renew("leaf", "middle", "serverAuth,clientAuth");
    files.shell("cp good.crt live.crt");
    let mut cluster = files.cluster(2, ["good.crt", "good.key", "ca.crt"], &[("tls-cluster", "yes")]);
    cluster.nodes[0].set("tls-cert-file", &files.path("live.crt"));
    cluster.start_all();
    for (certificate, cause) in [("server.crt", "lacks clientAuth"), ("leaf.crt", "append its intermediate")] {
        files.shell(&format!("cp {certificate} live.crt"));
        wait::until("the log names the cause", VIEW_SECONDS, || cluster.nodes[0].log().contains(cause));
        assert!(files.switch(&cluster, certificate, "good.key").contains(cause));
        // Only new connections show which certificate is in use.
        cluster.nodes[1].kill9();
        cluster.start_all();
    }
    wait::until("the alert fires", VIEW_SECONDS, || {
        cluster.connect(0).done("DYN.STATUS").to_string().contains("DynamisCertificateUnusable")
    });
    files.shell("cat middle.crt >> live.crt");
    wait::until("the whole chain is loaded", VIEW_SECONDS, || cluster.info(0, "tls_files_unusable") == 0);
    assert_eq!(days_left(&cluster), 2, "the intermediate expires first");
}

/// Follows the steps in `docs/operations.md`.
#[test]
fn a_ca_is_replaced_while_the_nodes_serve() {
    let files = Files::new();
    files.issue_ca("next", "-days 5");
    files.renew("renewed", "next", "serverAuth,clientAuth");
    files.shell("cat ca.crt next.crt > both.crt");
    let mut cluster = files.cluster(2, ["good.crt", "good.key", "ca.crt"], &[("tls-cluster", "yes")]);
    cluster.start_all();
    for (setting, file, days) in
        [("tls-ca-cert-file", "both.crt", 30), ("tls-cert-file", "renewed.crt", 5), ("tls-ca-cert-file", "next.crt", 5)]
    {
        cluster.connect(0).done(&format!("CONFIG SET {setting} {}", files.path(file)));
        assert_eq!(days_left(&cluster), days, "only the CA that has signed the certificate counts");
        cluster.nodes[1].kill9();
        cluster.nodes[1].set(setting, &files.path(file));
        cluster.start_all();
    }
}

#[test]
fn a_renewed_ca_with_the_same_name_does_not_hide_the_expiry_of_the_old_one() {
    let files = Files::new();
    files.issue_ca("twin", "-days 5");
    files.renew("signed", "twin", "serverAuth,clientAuth");
    files.shell("mv twin.crt old.crt");
    files.issue_ca("twin", "-days 20");
    files.shell("cat old.crt twin.crt > both.crt");
    let mut cluster = files.cluster(1, ["signed.crt", "good.key", "both.crt"], &[]);
    cluster.start_all();
    assert_eq!(days_left(&cluster), 5);
}
