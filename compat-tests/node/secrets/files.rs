//! Tests the settings that read a secret from a file.

use super::MARK;
use crate::harness::cluster::{Cluster, VIEW_SECONDS};
use crate::harness::{node, wait};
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
    refused(&[("requirepass-file", path)], b"sesame \n", "ends in a space");
    refused(&[("cluster-secret-file", path)], b"sesame\nsesame\n", "has a line break");
    refused(&[("tls-key-file-pass-file", path)], long.as_bytes(), "at most 512 bytes");
    refused(&[("previous-cluster-secret-file", path)], b"sesame", "without cluster-secret");
}

#[test]
fn the_server_and_the_tools_ignore_what_editors_add_to_a_password() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let path = file.path().to_str().unwrap();
    fs::write(path, "\u{feff}open sesame\r\n\r\n").unwrap();
    let mut cluster = Cluster::prepared(1, &[("requirepass-file", path)], None);
    cluster.nodes[0].restart();
    assert!(!cluster.nodes[0].connect().ask(&["AUTH", "open sesame"]).is_error());
    let url = format!("redis://{}", cluster.nodes[0].address);
    let call = |command: &str| {
        let options = ["call", "--to", &url, "--password-file", path];
        let output =
            std::process::Command::new(node::binary()).args(options).args(command.split(' ')).output().unwrap();
        output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
    };
    assert_eq!(wait::found("the node serves", VIEW_SECONDS, || call("RPUSH list a b")), "2\n");
    assert_eq!(call("LRANGE list 0 -1").as_deref(), Some("a\nb\n"));
    assert_eq!(call("GET list"), None);
}

#[test]
fn final_line_breaks_are_no_part_of_a_cluster_secret() {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, "sesame\n\n").unwrap();
    let mut cluster = Cluster::prepared(2, &[("cluster-secret", "sesame")], None);
    cluster.nodes[0].set("cluster-secret", "");
    cluster.nodes[0].set("cluster-secret-file", file.path().to_str().unwrap());
    cluster.start_and_settle();
}

#[test]
fn only_an_edited_password_file_changes_the_shared_default_user() {
    let mut cluster = Cluster::start(2, &[]);
    cluster.connect(0).done("ACL SETUSER default -flushall");
    let file = tempfile::NamedTempFile::new().unwrap();
    for (at, configured, valid) in [(0, "old", "old"), (1, "old", "old"), (0, "new", "new"), (1, "old", "new")] {
        fs::write(&file, configured).unwrap();
        cluster.nodes[at].kill9();
        cluster.nodes[at].set("requirepass-file", file.path().to_str().unwrap());
        cluster.nodes[at].restart();
        for node in &cluster.nodes {
            wait::until("the node serves with only the right password", VIEW_SECONDS, || {
                let mut client = node.connect();
                ["old", "new"].iter().all(|tried| client.ask(&["AUTH", *tried]).is_error() == (*tried != valid))
                    && !client.run("GET key").is_error()
                    && client.run("FLUSHALL").error().starts_with("NOPERM")
            });
        }
    }
    assert!(cluster.nodes[1].log().contains("requirepass has no effect"));
}
