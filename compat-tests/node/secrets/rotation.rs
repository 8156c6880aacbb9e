//! Tests introducing and replacing the cluster secret. `compat-tests/upgrade` replaces it beside nodes of the last release.

use crate::harness::cluster::{Cluster, VIEW_SECONDS};
use crate::harness::ports::free_port;
use crate::harness::proxy::Listener;
use crate::harness::resp::Connection;
use crate::harness::wait;
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

const ALL: [usize; 3] = [0, 1, 2];
const REFUSED: &str = "do not share one secret";

/// Writes new keys until the sender of `stop` is dropped, and returns them.
fn write_keys(mut client: Connection, prefix: &str, stop: &Receiver<()>) -> Vec<String> {
    let mut keys = Vec::new();
    while keys.is_empty() || stop.recv_timeout(Duration::from_millis(10)) == Err(RecvTimeoutError::Timeout) {
        let key = format!("{prefix}:{}", keys.len());
        // A write that a stopping node was handling may have to be repeated.
        wait::until("the write succeeds", VIEW_SECONDS, || !client.ask(&["SET", &key, &key]).is_error());
        keys.push(key);
    }
    keys
}

/// Copies bytes from one end of a connection to the other, and records them.
fn relay(mut from: &TcpStream, mut to: &TcpStream, seen: &Mutex<Vec<u8>>) {
    let mut buffer = [0; 4096];
    while let Ok(length @ 1..) = from.read(&mut buffer) {
        seen.lock().unwrap().extend_from_slice(&buffer[..length]);
        if to.write_all(&buffer[..length]).is_err() {
            break;
        }
    }
    // The other end may be closed already.
    let _ = to.shutdown(Shutdown::Both);
}

#[test]
fn a_first_secret_is_introduced_one_node_at_a_time_and_hides_the_values() {
    let (mut cluster, seen) = (Cluster::prepared(2, &[], None), Arc::new(Mutex::new(Vec::new())));
    let (bus, announced, recorded) = (cluster.nodes[1].bus, free_port(), seen.clone());
    let _relay = Listener::start(SocketAddr::new(bus.ip(), announced), move |caller| {
        let Ok(node) = TcpStream::connect(bus) else { return };
        thread::scope(|scope| {
            scope.spawn(|| relay(&node, &caller, &recorded));
            relay(&caller, &node, &recorded);
        });
    });
    cluster.nodes[1].set("cluster-announce-bus-port", &announced.to_string());
    cluster.start_and_settle();
    let is_readable = |cluster: &Cluster, value: &str| {
        // The first node sends the keys through the relay, whichever node is their first home node.
        let mut client = cluster.connect(0);
        for key in (0..10).map(|number| format!("card:{number}")) {
            wait::until("the write succeeds", VIEW_SECONDS, || !client.ask(&["SET", &key, value]).is_error());
        }
        seen.lock().unwrap().windows(value.len()).any(|bytes| bytes == value.as_bytes())
    };
    assert!(is_readable(&cluster, "before the secret"));
    for previous in ["none", ""] {
        for at in 0..2 {
            let node = &mut cluster.nodes[at];
            assert!(node.sigterm().success());
            node.set("cluster-secret", "first");
            node.set("previous-cluster-secret", previous);
            cluster.start_all();
        }
    }
    assert!(!is_readable(&cluster, "after the secret"));
}

#[test]
fn the_secret_is_replaced_one_node_at_a_time_under_load() {
    let (mut cluster, mut keys) = (Cluster::start(3, &[("cluster-secret", "old")]), Vec::new());
    for previous in ["old", ""] {
        for at in ALL {
            let (client, (running, stop)) = (cluster.connect((at + 1) % 3), mpsc::channel());
            let writer = thread::spawn(move || write_keys(client, &format!("{previous}{at}"), &stop));
            let node = &mut cluster.nodes[at];
            assert!(node.sigterm().success());
            node.set("cluster-secret", "new");
            node.set("previous-cluster-secret", previous);
            node.restart();
            ALL.iter().for_each(|other| cluster.wait_until_reachable(*other, &ALL));
            drop(running);
            keys.extend(writer.join().unwrap());
        }
    }
    assert!(cluster.nodes.iter().all(|node| !node.log().contains(REFUSED)));
    let mut client = cluster.connect(0);
    for key in keys {
        assert_eq!(client.ask(&["GET", &key]).text(), key);
    }

    let node = &mut cluster.nodes[2];
    node.kill9();
    node.set("cluster-secret", "old");
    node.start();
    wait::until("the old secret is refused", VIEW_SECONDS, || cluster.nodes[0].log().contains(REFUSED));
}
