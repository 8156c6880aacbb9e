//! Tests that expiry converges. The expiry time is an absolute time stored in the value, it is the same on every node,
//! and the latest change wins (see docs/design.md). The tests in `commands` check that the expiry commands reply as in
//! Redis.

use crate::harness::cluster::Cluster;
use crate::harness::resp::Connection;
use crate::harness::wait;
use std::time::{SystemTime, UNIX_EPOCH};

/// The time within which the nodes must agree after a partition.
const SOON_SECONDS: u64 = 15;
/// How late an expiry may be observed on a busy machine, in milliseconds.
const LATE_MS: i64 = 1_000;
const ALL: [usize; 3] = [0, 1, 2];

fn now_ms() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("it is after 1970").as_millis() as i64
}

/// Waits for the wall clock to advance, so that the next write gets a later timestamp on any node.
fn later() {
    let until = now_ms() + 20;
    wait::until("the clock goes on", 5, || now_ms() > until);
}

/// A connection that reads and writes with a quorum of one.
fn lone(cluster: &Cluster, at: usize) -> Connection {
    let mut connection = cluster.connect(at);
    connection.done("DYN.QUORUM R 1 W 1");
    connection
}

/// Each node's own values of a key, and the expiry of the visible one (-1 for none, -2 if there is no value).
fn held(cluster: &Cluster, key: &str) -> Vec<(Vec<String>, i64)> {
    let at_node = |at: usize| {
        let mut connection = lone(cluster, at);
        let reply = connection.done(&format!("DYN.GET {key} LOCAL"));
        let values = reply.items()[1].items().iter().map(|value| value.text()).collect();
        (values, connection.done(&format!("PEXPIRETIME {key}")).integer())
    };
    ALL.into_iter().map(at_node).collect()
}

fn wait_until_held(cluster: &Cluster, key: &str, value: &str, expires: impl Fn(i64) -> bool) -> i64 {
    let mut last = Vec::new();
    wait::found(&format!("{key} is {value} on every node"), SOON_SECONDS, || {
        last = held(cluster, key);
        let right = last.iter().all(|(values, at)| values == &[value] && *at == last[0].1 && expires(*at));
        right.then(|| last[0].1)
    })
}

/// Partitions the last of three nodes, changes each key on both sides in turn, and heals the partition. Returns `None`
/// if the system does not allow partitions.
fn changed_during_partition(keys: &[(&str, [&str; 2])]) -> Option<Cluster> {
    let cluster = Cluster::start_in_namespaces(3, &[])?;
    for (key, _) in keys {
        cluster.connect(0).done(&format!("DYN.SET {key} base PXAT 4000000000000 W 3"));
    }
    let network = cluster.network.as_ref().expect("the cluster has a simulated network");
    network.cut(&[2], &[0, 1]);
    cluster.wait_until_reachable(0, &[0, 1]);
    cluster.wait_until_reachable(2, &[2]);
    for (at, turn) in [(0, 0), (2, 1)] {
        later();
        keys.iter().for_each(|(key, changes)| drop(lone(&cluster, at).done(&changes[turn].replace("KEY", key))));
    }
    network.heal(&[2], &[0, 1]);
    ALL.iter().for_each(|at| cluster.wait_until_reachable(*at, &ALL));
    Some(cluster)
}

/// A value expires at the same moment on every node, including one that received its copy late. Quorum and local reads
/// return it until then, and afterwards it is neither returned nor counted.
#[test]
fn a_value_expires_at_the_same_moment_on_every_node() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.nodes[2].kill9();
    (0..2).for_each(|at| cluster.wait_until_reachable(at, &[0, 1]));
    // This leaves time to restart the third node and check its copy.
    let at = now_ms() + 10_000;
    cluster.connect(0).done(&format!("SET k short PXAT {at}"));
    cluster.connect(1).done("SET stays here");
    cluster.nodes[2].restart();
    ALL.iter().for_each(|node| cluster.wait_until_reachable(*node, &ALL));
    assert_eq!(wait_until_held(&cluster, "k", "short", |_| true), at, "repair keeps the expiry time");
    let mut gone = [0; 3];
    wait::until("it is gone everywhere", SOON_SECONDS, || {
        for node in ALL.iter().filter(|node| gone[**node] == 0).copied().collect::<Vec<_>>() {
            let asked = now_ms();
            let mut connection = lone(&cluster, node);
            let local = connection.done("DYN.GET k LOCAL").items()[1].items().is_empty();
            let absent = connection.done("GET k").to_string() == "nil";
            let answered = now_ms();
            assert!(!(local || absent) || answered >= at, "node {node} hides it {} ms too soon", at - answered);
            assert!(local || absent || asked <= at + LATE_MS, "node {node} still shows it {} ms later", asked - at);
            gone[node] = if local && absent { answered } else { 0 };
        }
        gone.iter().all(|gone| *gone > 0)
    });
    for node in ALL {
        let mut connection = cluster.connect(node);
        assert_eq!(connection.done("PEXPIRETIME k").to_string(), ":-2");
        assert_eq!(connection.done("EXISTS k stays").to_string(), ":1");
        assert_eq!(connection.done("DBSIZE").to_string(), ":1");
        assert_eq!(connection.done("DYN.GET k R 3").items()[1].items().len(), 0);
    }
}

/// The later of two expiry changes wins on every node, whether it shortens, extends or removes the expiry. Neither
/// creates a sibling.
#[test]
fn the_later_expiry_change_across_a_partition_wins_everywhere() {
    let keys = [
        ("persisted", ["PEXPIREAT KEY 4100000000000", "PERSIST KEY"]),
        ("expiring", ["PERSIST KEY", "PEXPIREAT KEY 4100000000001"]),
        ("shortened", ["PEXPIREAT KEY 4200000000000", "PEXPIREAT KEY 3900000000000"]),
        ("prolonged", ["PEXPIREAT KEY 3900000000000", "PEXPIREAT KEY 4200000000000"]),
        ("again", ["GETEX KEY PXAT 3900000000000", "GETEX KEY PXAT 4300000000000"]),
    ];
    let Some(cluster) = changed_during_partition(&keys) else { return };
    let ends = [-1, 4_100_000_000_001, 3_900_000_000_000, 4_200_000_000_000, 4_300_000_000_000];
    for ((key, _), end) in keys.iter().zip(ends) {
        wait_until_held(&cluster, key, "base", |at| at == end);
        assert_eq!(cluster.connect(1).done(&format!("PEXPIRETIME {key}")).integer(), end, "{key} by quorum");
    }
}

/// An expiry belongs to its value. A value that is written on the other side of a partition, earlier or later, replaces
/// the old one and keeps its own expiry. A delete removes both the value and its expiry.
#[test]
fn an_expiry_set_across_a_partition_does_not_affect_a_new_value() {
    let keys = [
        ("expire-then-set", ["PEXPIREAT KEY 3900000000000", "SET KEY new"]),
        ("set-then-expire", ["SET KEY new", "PEXPIREAT KEY 3900000000000"]),
        ("persist-beside", ["SET KEY new PXAT 4400000000000", "PERSIST KEY"]),
        ("kept", ["PEXPIREAT KEY 3900000000000", "SET KEY new KEEPTTL"]),
        ("past", ["PEXPIREAT KEY 1", "SET KEY new"]),
    ];
    let deleted = ("deleted", ["DEL KEY", "PEXPIREAT KEY 4500000000000"]);
    let all: Vec<_> = keys.iter().copied().chain([deleted]).collect();
    let Some(cluster) = changed_during_partition(&all) else { return };
    let ends = [-1, -1, 4_400_000_000_000, 4_000_000_000_000, -1];
    for ((key, _), end) in keys.iter().zip(ends) {
        wait_until_held(&cluster, key, "new", |at| at == end);
    }
    wait::until("the deleted one is gone on every node", SOON_SECONDS, || {
        held(&cluster, "deleted").iter().all(|(values, at)| values.is_empty() && *at == -2)
    });
}
