//! Clients that connect through `unixsocket`, and the socket on which systemd receives the status.

use crate::harness::cluster::Cluster;
use crate::harness::wait;
use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixDatagram, UnixStream};
use std::path::Path;

fn exchange(path: &Path, requests: &str) -> String {
    let (mut stream, mut replies) = (UnixStream::connect(path).unwrap(), String::new());
    stream.write_all(format!("{requests}\r\nQUIT\r\n").as_bytes()).unwrap();
    stream.read_to_string(&mut replies).unwrap();
    replies
}

#[test]
fn the_socket_works_after_a_crash_and_is_removed_at_shutdown() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("socket");
    let mut cluster = Cluster::single(&[("unixsocket", path.to_str().unwrap()), ("unixsocketperm", "640")]);
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o640);
    let replies = exchange(&path, "SET a 1\r\nCLIENT INFO\r\nINFO server");
    for part in [&format!(" addr={}:0 ", path.display()), " flags=U ", "listener1:name=unix,"] {
        assert!(replies.contains(part), "{part} is not in {replies}");
    }
    cluster.nodes[0].kill9();
    cluster.start_all();
    assert_eq!(exchange(&path, "GET a"), "$1\r\n1\r\n+OK\r\n");
    assert!(cluster.nodes[0].sigterm().success() && !path.exists());
}

#[test]
fn neither_a_socket_in_use_nor_another_file_is_replaced() {
    let directory = tempfile::tempdir().unwrap();
    let (socket, file) = (directory.path().join("socket"), directory.path().join("file"));
    fs::write(&file, "kept").unwrap();
    let _first = Cluster::single(&[("unixsocket", socket.to_str().unwrap())]);
    for path in [&socket, &file] {
        let mut second = Cluster::prepared(1, &[("unixsocket", path.to_str().unwrap())], None);
        second.nodes[0].start();
        assert!(!second.nodes[0].wait_until_ended().success());
        assert!(second.nodes[0].log().contains("cannot listen on unixsocket"));
    }
    assert_eq!(exchange(&socket, "PING"), "+PONG\r\n+OK\r\n");
    assert_eq!(fs::read_to_string(file).unwrap(), "kept");
}

#[test]
fn systemd_learns_when_the_node_serves_and_when_it_stops() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("notify");
    let systemd = UnixDatagram::bind(&path).unwrap();
    systemd.set_nonblocking(true).unwrap();
    let mut cluster = Cluster::prepared(1, &[], None);
    cluster.nodes[0].environment.push(("NOTIFY_SOCKET".to_owned(), path.display().to_string()));
    cluster.start_all();
    let has_received = |status: &str| {
        let mut message = [0; 200];
        systemd.recv(&mut message).is_ok_and(|length| &message[..length] == status.as_bytes())
    };
    wait::until("the node is ready", 30, || has_received("READY=1\nSTATUS=serving clients\n"));
    assert!(cluster.nodes[0].sigterm().success());
    assert!(has_received("STOPPING=1\nSTATUS=stopping\n"));
}
