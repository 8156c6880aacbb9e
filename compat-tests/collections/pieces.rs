//! Tests that a collection moves between nodes without being held in memory, and that `DYN.DUMP` reads it in pieces.

use crate::harness::cluster::{Cluster, spread};
use crate::harness::resp::Connection;
use crate::harness::{info, wait};
use std::ops::Range;

const VALUE_BYTES: usize = 8000;

fn write(connection: &mut Connection, fields: Range<usize>) {
    for start in fields.step_by(25) {
        let fields: String = (start..start + 25).map(|field| format!(" {field} {}", value(field))).collect();
        let request = format!("HSET h{fields}");
        let words: Vec<&str> = request.split(' ').collect();
        wait::until("the write is acknowledged", 60, || !connection.ask(&words).is_error());
    }
}

fn value(field: usize) -> String {
    format!("{field:08}").repeat(VALUE_BYTES / 8)
}

fn wait_until_it_has(cluster: &Cluster, at: usize, fields: usize) {
    let mut own = cluster.connect(at);
    own.done("DYN.QUORUM R 1");
    wait::until(&format!("node {at} has {fields} fields"), 120, || {
        own.done("INFO keyspace").text().contains("keys=1,")
            && info::number(cluster, at, "rebuilding") == 0
            && own.run("HLEN h").to_string() == format!(":{fields}")
    });
    for field in (0..fields).step_by(97) {
        assert!(own.done(&format!("HGET h {field}")).text() == value(field), "field {field} on node {at}");
    }
}

#[test]
fn a_collection_that_exceeds_the_request_limit_is_repaired_and_rebuilt_within_the_memory_limit() {
    const FIELDS: usize = 8000;
    let mut cluster = Cluster::start(3, &spread(&[("maxmemory", "256mb")]));
    let [first, second, third] = cluster.homes(0, 0, "h")[..] else { panic!("three homes") };
    let assert_within_limit = |cluster: &Cluster| {
        cluster.nodes.iter().for_each(|node| assert!(node.peak_kib() < 256 << 10, "{} KiB", node.peak_kib()));
    };
    cluster.nodes[first].kill9();
    write(&mut cluster.connect(second), 0..FIELDS);
    cluster.nodes[first].restart();
    let mut returned = cluster.connect(first);
    let length = wait::found("a read succeeds", 120, || Some(returned.run("HLEN h")).filter(|reply| !reply.is_error()));
    assert_eq!(length.integer(), FIELDS as i64);
    wait_until_it_has(&cluster, first, FIELDS);
    assert_within_limit(&cluster);

    cluster.nodes[third].kill9();
    std::fs::remove_dir_all(cluster.nodes[third].dir.join("objects")).unwrap();
    cluster.nodes[third].restart();
    wait_until_it_has(&cluster, third, FIELDS);
    assert_within_limit(&cluster);
}

#[test]
fn copies_that_grew_on_both_sides_of_a_partition_converge_and_leave_the_fallback_nodes() {
    let cluster = Cluster::start_linked(5, &[], 10);
    cluster.set_policy(0, 0, "BEST-EFFORT yes");
    let homes = cluster.homes(0, 0, "h");
    let fallbacks: Vec<usize> = (0..5).filter(|at| !homes.contains(at)).collect();
    write(&mut cluster.connect(homes[0]), 0..200);
    wait_until_it_has(&cluster, homes[2], 200);
    let (majority, minority) = ([homes[0], homes[1], fallbacks[0]], [homes[2], fallbacks[1]]);
    cluster.links().cut(&majority, &minority);
    for (side, fields) in [(&majority[..], 200..400), (&minority[..], 400..600)] {
        cluster.wait_until_reachable(side[0], side);
        write(&mut cluster.connect(side[0]), fields);
    }
    cluster.links().heal(&majority, &minority);
    homes.iter().for_each(|home| wait_until_it_has(&cluster, *home, 600));
    wait::until("the fallback nodes have deleted their copies", 60, || {
        fallbacks.iter().all(|at| !cluster.connect(*at).done("INFO keyspace").text().contains("keys=1,"))
    });
}

#[test]
fn dump_pieces_come_from_one_snapshot() {
    let cluster = Cluster::single(&[]);
    let mut connection = cluster.connect(0);
    write(&mut connection, 0..600);
    let whole = connection.done("DYN.DUMP h");
    assert_eq!(connection.done("DYN.DUMP h SMALL").text(), "LARGE");
    let (mut cursor, mut record) = (0, String::new());
    while cursor != 0 || record.is_empty() {
        let piece = connection.done(&format!("DYN.DUMP h CURSOR {cursor}"));
        assert_eq!(piece.items()[0], whole.items()[0]);
        assert!(piece.items()[1].text().len() < 2 << 20);
        record += &piece.items()[1].text();
        cursor = piece.items()[2].integer();
        connection.done("DEL h");
        assert_eq!(connection.run(&format!("DYN.DUMP other CURSOR {}", cursor.max(1))).error(), "ERR invalid cursor");
    }
    let digits = |text: &str| text.bytes().filter(u8::is_ascii_digit).map(u64::from).sum::<u64>();
    assert_eq!(digits(&record), digits(&whole.items()[1].text()));
}

#[test]
fn a_collection_expires_and_is_flushed_within_the_memory_limit() {
    let mut cluster = Cluster::single(&[("maxmemory", "256mb")]);
    for removal in ["PEXPIRE h 1", "FLUSHALL SYNC"] {
        write(&mut cluster.connect(0), 0..8000);
        cluster.connect(0).done("EXPIRE h 1000");
        assert!(cluster.nodes[0].peak_kib() < 256 << 10, "{} KiB", cluster.nodes[0].peak_kib());
        cluster.nodes[0].kill9();
        cluster.nodes[0].restart();
        wait_until_it_has(&cluster, 0, 8000);
        assert!((1..=1000).contains(&cluster.connect(0).done("TTL h").integer()));
        cluster.connect(0).done(removal);
        wait::until("the collection is removed", 120, || info::number(&cluster, 0, "indexes_bytes") == 0);
        assert_eq!(cluster.connect(0).done("EXISTS h").integer(), 0);
        assert!(cluster.nodes[0].peak_kib() < 256 << 10, "{removal}: {} KiB", cluster.nodes[0].peak_kib());
    }
}

#[test]
fn a_collection_with_many_conflicting_members_keeps_its_index() {
    let mut cluster = Cluster::start_linked(2, &[("n", "2"), ("r", "1"), ("w", "1")], 10);
    cluster.links().cut(&[0], &[1]);
    for (at, fields) in [(0, 0..200), (1, 100..300)] {
        cluster.wait_until_reachable(at, &[at]);
        write(&mut cluster.connect(at), fields);
    }
    cluster.links().heal(&[0], &[1]);
    (0..2).for_each(|at| wait_until_it_has(&cluster, at, 300));
    cluster.nodes[0].kill9();
    cluster.nodes[0].restart();
    wait_until_it_has(&cluster, 0, 300);
    wait::until("it is dumped in pieces", 30, || {
        cluster.connect(0).run("DYN.DUMP h SMALL").to_string().ends_with("LARGE")
    });
    assert_eq!(cluster.connect(0).done("HDEL h 150 151").integer(), 2);
    (0..2).for_each(|at| wait_until_it_has(&cluster, at, 298));
}
