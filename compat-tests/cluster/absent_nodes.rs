//! Tests that a cluster keeps repairing itself while nodes that share no partition are down.

use crate::harness::cluster::{CHANGE_SECONDS, Cluster};
use crate::harness::wait;

const KEYS: usize = 200;

/// Nodes 0 and 1 have a zone each, and so every key. The other three share the third zone.
fn filled(settings: &[(&str, &str)]) -> Cluster {
    let mut cluster = Cluster::prepared(5, &[settings, &[("partitions", "16")]].concat(), None);
    cluster.nodes.iter_mut().zip(["a", "b", "c", "c", "c"]).for_each(|(node, zone)| node.set("zone", zone));
    cluster.start_and_settle();
    let mut client = cluster.connect(0);
    (0..KEYS).for_each(|key| drop(client.done(&format!("SET key:{key} value"))));
    client.done("DYN.STABLE 20000");
    cluster
}

fn copies_at(cluster: &Cluster, node: usize) -> usize {
    let info = cluster.connect(node).done("INFO keyspace").to_string();
    info.split("keys=").nth(1).map_or(0, |rest| rest.split(',').next().unwrap().parse().unwrap())
}

#[test]
fn the_copies_of_a_forgotten_node_are_restored_while_another_is_down() {
    let mut cluster = filled(&[]);
    let (forget, before) =
        (format!("CLUSTER FORGET {}", cluster.connect(3).done("CLUSTER MYID").text()), copies_at(&cluster, 2));
    cluster.nodes[3..].iter_mut().for_each(|node| node.kill9());
    wait::until("the node is forgotten", CHANGE_SECONDS, || !cluster.connect(0).run(&forget).is_error());
    wait::until("copies are restored", CHANGE_SECONDS, || copies_at(&cluster, 2) > before);
    cluster.nodes[4].restart();
    cluster.wait_until_stable(&[0, 1, 2, 4]);
    wait::until("each key has one copy in the zone", CHANGE_SECONDS, || {
        copies_at(&cluster, 2) + copies_at(&cluster, 4) == KEYS
    });
}

#[test]
fn with_strict_quorums_two_dead_nodes_are_healed() {
    let mut cluster = filled(&[("sloppy", "no"), ("auto-forget-after-ms", "4000")]);
    // Each node samples the others once a second, and must have seen them with these quorums before its watermark.
    std::thread::sleep(std::time::Duration::from_secs(2));
    let seen = std::time::Instant::now();
    for node in 0..3 {
        wait::until("the watermark has passed that time", CHANGE_SECONDS, || {
            let elapsed_ms = seen.elapsed().as_millis();
            cluster.connect(node).done("SET key:0 value");
            let info = cluster.connect(node).done("INFO dynamo").text();
            let lag_ms = info.lines().find_map(|line| line.strip_prefix("cluster_watermark_lag_ms:")?.parse().ok());
            lag_ms.is_some_and(|lag_ms: u128| lag_ms < elapsed_ms)
        });
    }
    cluster.nodes[3..].iter_mut().for_each(|node| node.kill9());
    wait::until("all copies are restored", CHANGE_SECONDS, || copies_at(&cluster, 2) == KEYS);
    cluster.wait_until_stable(&[0, 1, 2]);
}
