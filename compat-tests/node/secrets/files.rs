//! Tests the settings that read a secret from a file.

use super::MARK;
use crate::harness::cluster::{Cluster, VIEW_SECONDS};
use crate::harness::wait;
use std::fs;

#[test]
fn a_password_comes_from_its_file_and_stays_out_of_the_configuration() {
    let dir = tempfile::tempdir().unwrap();
    let (password, settings) = (dir.path().join("password"), dir.path().join("node.toml"));
    fs::write(&password, "sesame\n").unwrap();
    fs::write(&settings, format!("requirepass-file = {password:?}\n")).unwrap();
    let mut cluster = Cluster::prepared(1, &[], None);
    let node = &mut cluster.nodes[0];
    node.file = Some(settings.clone());
    node.restart();
    let mut client = node.connect();
    assert!(client.run("GET k").error().starts_with("NOAUTH"));
    client.done("AUTH sesame");
    wait::until("the node serves", VIEW_SECONDS, || !client.run("GET k").is_error());

    client.done("CONFIG SET requirepass sesame-next");
    assert!(client.run("CONFIG REWRITE").error().contains("differs from the contents of requirepass-file"));
    fs::write(&password, "sesame-next\r\n").unwrap();
    client.done("CONFIG REWRITE");
    assert!(!fs::read_to_string(&settings).unwrap().contains(MARK));
    node.kill9();
    node.restart();
    node.connect().done("AUTH sesame-next");
}

#[test]
fn an_unusable_file_prevents_the_start() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let (path, long) = (file.path().to_str().unwrap(), MARK.repeat(100));
    let refused = |settings: &[(&str, &str)], contents: &[u8], reason: &str| {
        fs::write(path, contents).unwrap();
        let mut cluster = Cluster::prepared(1, settings, None);
        let node = &mut cluster.nodes[0];
        node.start();
        assert!(!node.wait_until_ended().success());
        assert!(node.log().contains(reason) && !node.log().contains(MARK), "{}", node.log());
    };
    refused(&[("requirepass-file", MARK)], b"", "No such file");
    refused(&[("requirepass-file", path), ("requirepass", MARK)], b"sesame", "must not both be set");
    refused(&[("cluster-secret-file", path)], b"\n", "it is empty");
    refused(&[("sentinel-password-file", path)], b"sesame\xff", "it is not UTF-8");
    refused(&[("tls-key-file-pass-file", path)], long.as_bytes(), "at most 512 bytes");
    refused(&[("previous-cluster-secret-file", path)], b"sesame", "without cluster-secret");
}
