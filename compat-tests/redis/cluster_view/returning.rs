//! Tests what cluster clients see when a node returns after other nodes have served its slots.

use super::{is_listed, listing, owners};
use crate::harness::clients::folder;
use crate::harness::cluster::Cluster;
use crate::harness::resp::Connection;
use crate::harness::wait;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Command, Stdio};

/// The node that fails and returns.
const AWAY: usize = 1;

/// The number of keys that exist throughout.
const KEYS: usize = 400;

/// Starts three nodes with keys, and kills one. No node lists it afterwards.
fn without_one() -> Cluster {
    let mut cluster = Cluster::start(3, &[]);
    let mut writer = cluster.connect(0);
    (0..KEYS).for_each(|at| drop(writer.done(&format!("SET key:{at} v"))));
    cluster.nodes[AWAY].kill9();
    wait::until("no other node lists it", 10, || [0, 2].iter().all(|at| !is_listed(&cluster, *at, AWAY)));
    cluster
}

fn bring_back(cluster: &mut Cluster) {
    cluster.start_all();
    wait::until("all list it", 10, || (0..3).all(|at| is_listed(cluster, at, AWAY)));
}

/// Returns a key of the stopped node, and a connection to the node that serves it meanwhile.
fn interim_master(cluster: &Cluster, at: usize) -> (String, Connection) {
    (cluster.key_where("interim", |homes| homes[..2] == [AWAY, at]), cluster.nodes[at].connect_view())
}

fn wait_until_redirected(interim: &mut [(String, Connection)]) {
    for (key, connection) in interim {
        wait::until("the grace period ends", 30, || {
            connection.run(&format!("GET {key}")).to_string().starts_with("-MOVED")
        });
    }
}

#[test]
fn a_returned_slot_is_served_at_first_and_its_channels_can_always_be_left() {
    let mut cluster = without_one();
    let ((key, mut client), mut subscriber) = (interim_master(&cluster, 0), cluster.nodes[0].connect_view());
    subscriber.done(&format!("SSUBSCRIBE {key}"));
    cluster.nodes[AWAY].start();
    wait::until("it is listed", 30, || is_listed(&cluster, 0, AWAY));
    client.done(&format!("GET {key}"));
    wait_until_redirected(&mut [(key.clone(), client)]);
    subscriber.done(&format!("SUNSUBSCRIBE {key}"));
    assert_eq!(cluster.connect(0).done(&format!("SPUBLISH {key} late")).integer(), 0);
}

/// A client that was connected while another node led a slot is redirected after the master returns, so that it
/// refreshes its slot map. New clients and READONLY reads are still served, because the interim master also owns the
/// slot.
#[test]
fn clients_of_the_interim_master_are_redirected_to_the_returned_node() {
    let mut cluster = without_one();
    let old: Vec<Connection> = [0, 2].map(|at| cluster.nodes[at].connect_view()).into();
    let stood_in = |listed: &[super::Listed], slot| owners(listed, slot)[0];
    let without = listing(&cluster, &cluster.connect(0).done("CLUSTER SLOTS"));
    let mut interim = [0, 2].map(|at| interim_master(&cluster, at));
    bring_back(&mut cluster);
    wait_until_redirected(&mut interim);
    let with = listing(&cluster, &cluster.connect(0).done("CLUSTER SLOTS"));
    let mut asked = cluster.connect(0);
    let mut slot_of = |key: &str| asked.done(&format!("CLUSTER KEYSLOT {key}")).integer();
    let mut old: BTreeMap<usize, Connection> = [0, 2].into_iter().zip(old).collect();
    let mut seen = BTreeSet::new();
    for key in (0..KEYS).map(|at| format!("key:{at}")) {
        let slot = slot_of(&key);
        let (node, master) = (stood_in(&without, slot), owners(&with, slot)[0]);
        let connection = old.get_mut(&node).expect("the stopped node was not the master of any slot");
        let moved = format!("-MOVED {slot} {}", cluster.nodes[AWAY].view);
        let get = format!("GET {key}");
        if master != AWAY {
            assert_eq!(connection.run(&get).to_string(), "\"v\"", "the master of {key} is unchanged");
            continue;
        }
        assert_eq!(connection.run(&get).to_string(), moved);
        assert_eq!(connection.run(&format!("SET {key} v")).to_string(), moved, "a second request is redirected too");
        if !seen.insert(node) {
            continue;
        }
        assert_eq!(cluster.nodes[node].connect_view().run(&get).to_string(), "\"v\"", "a new client is served");
        connection.done("READONLY");
        assert_eq!(connection.run(&get).to_string(), "\"v\"");
        assert_eq!(connection.run(&format!("SET {key} v")).to_string(), moved);
        connection.done("READWRITE");
        assert_eq!(connection.run(&get).to_string(), moved);
        connection.done("MULTI");
        assert_eq!(connection.run(&get).to_string(), moved);
        assert!(connection.run("EXEC").to_string().starts_with("-EXECABORT"));
    }
    assert_eq!(seen.len(), 2, "both other nodes had taken over slots");
    cluster.nodes[AWAY].kill9();
    wait::until("no other node lists it", 10, || [0, 2].iter().all(|at| !is_listed(&cluster, *at, AWAY)));
    for key in (0..KEYS).map(|at| format!("key:{at}")) {
        let connection = old.get_mut(&stood_in(&without, slot_of(&key))).expect("one of the two");
        assert_eq!(connection.run(&format!("GET {key}")).to_string(), "\"v\"", "the interim master serves again");
    }
}

/// A SCAN of all masters returns every key, even if it starts while a node is down and ends after its return.
#[test]
fn a_scan_over_the_masters_misses_nothing_when_a_node_comes_back() {
    let mut cluster = without_one();
    let mut scans: Vec<(Connection, String)> =
        [0, 2].map(|at| (cluster.nodes[at].connect_view(), "0".to_owned())).into();
    let mut reported = BTreeSet::new();
    let mut step = |connection: &mut Connection, cursor: &mut String| {
        let reply = connection.done(&format!("SCAN {cursor} COUNT 20"));
        reported.extend(reply.items()[1].items().iter().map(|key| key.text()));
        *cursor = reply.items()[0].text();
        cursor != "0"
    };
    for (connection, cursor) in &mut scans {
        assert!(step(connection, cursor), "the scan is not finished yet");
    }
    bring_back(&mut cluster);
    let exact: i64 = (0..3).map(|at| cluster.nodes[at].connect_view().done("DBSIZE").integer()).sum();
    assert_eq!(exact, KEYS as i64, "the total is exact again");
    for (connection, cursor) in &mut scans {
        while step(connection, cursor) {}
    }
    assert_eq!(reported.len(), KEYS);
}

/// redis-py's cluster client stays open while a node fails and returns. Its totals over the masters must be complete.
#[test]
fn a_cluster_client_discovers_a_returned_node() {
    let mut cluster = Cluster::start(3, &[]);
    let mut command = Command::new(folder().join(".venv/bin/python"));
    command.arg(folder().join("clients/returning.py")).args(cluster.nodes.iter().map(|node| node.view.to_string()));
    let piped = command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = piped.spawn().expect("compat-tests/install provides this client");
    let mut output = BufReader::new(child.stdout.take().expect("it was piped"));
    let mut input = child.stdin.take().expect("it was piped");
    let mut printed = |wanted: &str| {
        let mut line = String::new();
        output.read_line(&mut line).expect("its output is text");
        assert_eq!(line.trim(), wanted);
    };
    printed("written");
    cluster.nodes[AWAY].kill9();
    wait::until("no other node lists it", 10, || [0, 2].iter().all(|at| !is_listed(&cluster, *at, AWAY)));
    input.write_all(b"it is gone\n").expect("it still reads");
    printed("written without it");
    let mut interim = [0, 2].map(|at| interim_master(&cluster, at));
    bring_back(&mut cluster);
    wait_until_redirected(&mut interim);
    input.write_all(b"it is back\n").expect("it still reads");
    drop(input);
    let mut rest = String::new();
    output.read_to_string(&mut rest).expect("its output is text");
    assert!(child.wait().expect("it ends").success(), "{rest}");
    assert_eq!(rest.trim(), "all is there");
}
