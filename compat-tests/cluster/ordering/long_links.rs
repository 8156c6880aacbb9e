//! A distant node is not mistaken for a failed one, so a key never has two first home nodes.

use super::{INCREMENT, assert_counted_once, race};
use crate::harness::cluster::{Cluster, spread};
use crate::harness::{info, wait};

/// Sets the round-trip time between two groups of nodes, and waits until both have measured most of it. Until then, a
/// link that has suddenly become slow looks like a failure.
fn lengthen(cluster: &Cluster, these: &[usize], those: &[usize], round_trip_ms: u64) {
    cluster.links().set_round_trip(these, those, round_trip_ms);
    for (one, other) in these.iter().flat_map(|one| those.iter().flat_map(move |other| [(one, other), (other, one)])) {
        wait::until(&format!("node {one} has measured its link to node {other}"), 60, || {
            let members = cluster.connect(*one).done("DYN.MEMBERS");
            let mut rows = members.items().iter();
            let row = rows.find(|row| cluster.node_at(&row.field("address").text()) == *other).expect("it is a member");
            row.field("answers-us").integer() as u64 >= round_trip_ms * 1000 * 2 / 3
        });
    }
}

#[test]
fn a_node_250_ms_away_does_not_take_over() {
    let cluster = Cluster::start_linked(3, &spread(&[]), 1);
    lengthen(&cluster, &[0, 1], &[2], 250);
    let key = cluster.key_where("counter", |homes| homes[0] == 0);
    let distant = cluster.key_where("pace", |homes| homes[0] == 2);
    let replies = race(&cluster, &[0, 1, 2, 2], 6, |connection, client, _| {
        if client < 2 {
            // This read crosses the long link, so the near clients do not finish before the others.
            connection.done(&format!("DYN.GET {distant} R 3"));
        }
        connection.done(&format!("INCR {key}")).integer()
    });
    assert_counted_once(&cluster, &key, &replies);
}

#[test]
fn five_nodes_300_ms_apart_keep_one_order() {
    let all = [0, 1, 2, 3, 4];
    let mut cluster = Cluster::start_linked(5, &[], 0);
    // Restarting the nodes with slow links is quicker than waiting for running nodes to adapt to them, or than forming
    // a new cluster over them.
    cluster.nodes.iter_mut().for_each(|node| assert!(node.sigterm().success()));
    cluster.links().set_round_trip(&all, &all, 300);
    cluster.start_and_settle();
    let marked_down = info::total(&cluster, "members_down_total");
    let replies = race(&cluster, &all, 2, |connection, client, step| {
        connection.done(&format!("{} counter", if (client + step) % 3 == 0 { INCREMENT } else { "INCR" })).integer()
    });
    assert_counted_once(&cluster, "counter", &replies);
    race(&cluster, &all, 1, |connection, client, _| {
        cluster.connect((client + 1) % 5).done(&format!("MSET a:{client} old b:{client} old"));
        connection.done(&format!("SET a:{client} new"));
        let values = cluster.connect((client + 2) % 5).done(&format!("MGET a:{client} b:{client}"));
        assert_eq!(values.to_string(), r#"["new", "old"]"#);
    });
    assert_eq!(info::total(&cluster, "members_down_total"), marked_down, "a node was marked as down");
}
