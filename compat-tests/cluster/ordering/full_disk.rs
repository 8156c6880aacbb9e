//! A node with a full disk cannot catch up with the other home nodes, which alone must not make any read fail.

use crate::harness::cluster::{Cluster, VIEW_SECONDS, spread};
use crate::harness::table::{Row, check};
use crate::harness::wait;

const READS: &[Row] = &[
    ("HTTL k FIELDS 1 missed", "[:-1]"),
    ("HGET k missed", r#""new""#),
    ("HLEN k", ":301"),
    ("TTL k", ":-1"),
    ("TYPE k", "+hash"),
    ("GET k", "-WRONGTYPE …"),
];

fn fill_disk(cluster: &Cluster, node: usize) {
    cluster.connect(node).done("CONFIG SET free-space-min-bytes 1048576gb");
    wait::until("the node refuses writes", VIEW_SECONDS, || cluster.info(node, "disk_writable") == 0);
}

fn read_at_every_node(cluster: &Cluster) {
    for node in cluster.nodes.iter().filter(|node| node.runs()) {
        let mut connection = node.connect();
        check(&mut connection, READS);
        assert_eq!(connection.done("HGETALL k").items().len(), 2 * 301);
    }
}

#[test]
fn every_node_reads_a_large_hash_whose_first_home_node_is_full_and_behind() {
    let mut cluster = Cluster::start_linked(5, &[], 2);
    let homes = cluster.homes(0, 0, "k");
    let mut writer = cluster.connect(homes[1]);
    let fields: Vec<String> = (0..300).map(|number| format!("field:{number} {number:0100}")).collect();
    writer.done(&format!("HSET k {}", fields.join(" ")));
    check(&mut writer, &[("WAIT 2 10000", ":2")]);
    fill_disk(&cluster, homes[0]);
    writer.done("HSET k missed new");
    read_at_every_node(&cluster);

    // The full node now has to be part of every quorum, so no read can make sure that a majority has the write.
    cluster.nodes[homes[2]].sigterm();
    for node in cluster.nodes.iter().filter(|node| node.runs()) {
        check(&mut node.connect(), &[("HGET k missed", "-UNAVAILABLE …")]);
    }
    cluster.set_policy(homes[1], 0, "BEST-EFFORT yes");
    read_at_every_node(&cluster);

    // No node with a copy can store anything now.
    fill_disk(&cluster, homes[1]);
    read_at_every_node(&cluster);
}

#[test]
fn no_write_stays_at_the_only_home_node_that_has_room() {
    let cluster = Cluster::start(3, &spread(&[]));
    let key = cluster.key_where("k", |homes| homes[0] == 0);
    let mut client = cluster.connect(0);
    client.done(&format!("MSET {key} old {{{key}}}spare old"));
    check(&mut client, &[("WAIT 2 10000", ":2")]);
    (1..3).for_each(|node| fill_disk(&cluster, node));
    for write in [format!("SET {key} new"), format!("APPEND {key} new"), format!("MSET {key} new other new")] {
        let reply = client.run(&write);
        assert!(reply.error().contains("nothing was changed"), "{write}: {reply}");
    }
    let [refused, deleted] = client.run_lines([&format!("SET {key} new")[..], &format!("DEL {{{key}}}spare")[..]]);
    assert_eq!((refused.is_error(), deleted.integer()), (true, 1));
    assert_eq!(client.done(&format!("DYN.GET {key} LOCAL")).items()[1].to_string(), r#"["old"]"#);
}
