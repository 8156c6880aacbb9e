//! Tests the conditions under which a node refuses to start. Each error is one sentence that names the cause and says
//! what to do.

use crate::harness::cluster::Cluster;
use crate::harness::node::command;
use crate::harness::ports::free_port;
use std::net::TcpListener;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

/// How long a refusal may take.
const REFUSED_WITHIN: Duration = Duration::from_secs(10);

/// Starts a node that must refuse to run. Returns its error message without the log lines.
fn refusal(dir: &Path, arguments: &[&str]) -> String {
    let mut command = command(None);
    let (port, bus) = (free_port().to_string(), free_port().to_string());
    if !arguments.contains(&"--port") {
        command.args(["--port", &port]);
    }
    if !arguments.contains(&"--cluster-port") {
        command.args(["--cluster-port", &bus]);
    }
    if !arguments.contains(&"--dir") {
        command.arg("--dir").arg(dir);
    }
    let process = command.args(arguments).stdout(Stdio::piped()).stderr(Stdio::piped()).stdin(Stdio::null());
    let mut process = process.spawn().expect("the process starts");
    let begun = Instant::now();
    while process.try_wait().expect("the child's status can be read").is_none() {
        if begun.elapsed() > REFUSED_WITHIN {
            process.kill().expect("our own child can be killed");
            let output = process.wait_with_output().expect("it ended");
            panic!("{arguments:?} was not refused; it said: {}", String::from_utf8_lossy(&output.stderr));
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    let output = process.wait_with_output().expect("it ended");
    assert!(!output.status.success(), "{arguments:?} must end with an error");
    let message = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!message.contains("panicked") && !message.contains("Error {"), "{message}");
    let refusal: Vec<&str> = message.lines().skip_while(|line| !line.starts_with("dynamis-server: ")).collect();
    refusal.join("\n")
}

/// Asserts that the message is a single line that contains all `parts`.
fn assert_mentions(message: &str, parts: &[&str]) {
    assert!(message.lines().count() == 1, "one sentence: {message:?}");
    for part in parts {
        assert!(message.contains(part), "the refusal does not name {part:?}: {message:?}");
    }
}

#[test]
fn invalid_or_contradictory_settings_are_refused() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("data");
    for (arguments, parts) in [
        (&["--r", "4"][..], &["r (4) must not exceed n (3)"][..]),
        (&["--w", "4"], &["w (4) must not exceed n (3)"]),
        (&["--dw", "3"], &["dw (3) must not exceed w (2)"]),
        (&["--storage-engine", "memory", "--dw", "1"], &["dw (1)", "storage-engine (memory)"]),
        (&["--prot", "1"], &["prot", "nearest", "port"]),
        (&["--aplendfsync", "no"], &["aplendfsync", "appendfsync"]),
        (&["--appendfsync", "sometimes"], &["appendfsync", "sometimes"]),
        (&["--partitions", "100"], &["partitions", "100", "power of two"]),
        (&["--maxclients", "many"], &["maxclients", "many"]),
        (&["/no/such/file.toml"], &["/no/such/file.toml", "cannot be read"]),
        (&["--cluster-port", "7777", "--port", "7777"], &["cluster-port (7777)", "port (7777)"]),
    ] {
        assert_mentions(&refusal(&dir, arguments), parts);
        assert!(!dir.exists(), "{arguments:?}: a refused start makes no directory");
    }
}

/// Covers an unknown key, invalid TOML and a contradictory database policy.
#[test]
fn invalid_configuration_files_are_refused() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("my.toml");
    let path = file.to_string_lossy().into_owned();
    for (text, parts) in [
        ("max-clients = 5\n", &["my.toml", "max-clients", "maxclients"][..]),
        ("port = \n", &["my.toml", "TOML"]),
        ("[[database]]\nindex = 1\nn = 1\n", &["my.toml", "[[database]] 1"]),
    ] {
        std::fs::write(&file, text).unwrap();
        let message = refusal(&home.path().join("data"), &[&path]);
        // Contradictions are detected after the file and the flags are merged, so the message names no file.
        let parts = if message.contains("[[database]]") { &parts[1..] } else { parts };
        assert_mentions(&message, parts);
    }
}

/// Covers both the client port and the cluster bus port.
#[test]
fn ports_in_use_are_refused() {
    let home = tempfile::tempdir().unwrap();
    for flag in ["--port", "--cluster-port"] {
        let port = free_port();
        let taken = TcpListener::bind(("127.0.0.1", port)).unwrap();
        let message = refusal(&home.path().join("data"), &[flag, &port.to_string()]);
        assert_mentions(&message, &[&port.to_string(), "in use"]);
        drop(taken);
    }
}

/// The node that already uses the directory must not be affected.
#[test]
fn a_directory_in_use_is_refused() {
    let cluster = Cluster::single(&[]);
    let dir = cluster.nodes[0].dir.to_string_lossy().into_owned();
    assert_mentions(&refusal(&cluster.nodes[0].dir, &[]), &[&dir, "in use by another running node"]);
    cluster.connect(0).done("SET k v");
}

#[test]
fn a_directory_of_another_cluster_is_refused() {
    let mut cluster = Cluster::single(&[("cluster-name", "shop")]);
    cluster.connect(0).done("SET k v");
    cluster.nodes[0].sigterm();
    let message = refusal(&cluster.nodes[0].dir, &["--cluster-name", "bank"]);
    assert_mentions(&message, &["shop", "bank"]);
    cluster.nodes[0].restart();
    assert_eq!(cluster.connect(0).run("GET k").text(), "v", "the refused start changed nothing");
}

#[test]
fn a_data_path_that_is_not_a_directory_is_refused() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("file");
    std::fs::write(&file, "not a directory").unwrap();
    assert_mentions(&refusal(&file, &[]), &[&file.to_string_lossy()]);
    assert_eq!(std::fs::read_to_string(&file).unwrap(), "not a directory");
}

/// A directory that a later version of the program wrote.
#[test]
fn a_directory_of_a_newer_format_is_refused() {
    let mut cluster = Cluster::single(&[]);
    cluster.nodes[0].sigterm();
    let identity = cluster.nodes[0].dir.join("identity");
    let written = std::fs::read(&identity).unwrap();
    let mut newer = written.clone();
    // A checksummed file holds two copies, each with its format number at offset 8. Changing only one copy would look
    // like corruption.
    for copy in newer.chunks_mut(written.len() / 2) {
        copy[8..10].copy_from_slice(&[0x7f, 0xff]);
    }
    std::fs::write(&identity, newer).unwrap();
    assert_mentions(&refusal(&cluster.nodes[0].dir, &[]), &["identity", "format 32767", "newer than this release"]);
    std::fs::write(&identity, written).unwrap();
    cluster.nodes[0].restart();
}
