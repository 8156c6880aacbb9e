//! Tests replacing the cluster secret. `compat-tests/upgrade` does so beside nodes of the last release.

use crate::harness::cluster::{Cluster, VIEW_SECONDS};
use crate::harness::resp::Connection;
use crate::harness::wait;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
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
