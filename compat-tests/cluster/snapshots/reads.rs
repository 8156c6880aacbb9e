//! A snapshot keeps its contents whatever happens later, and never contains part of a transaction.

use super::{create, fill};
use crate::harness::cluster::Cluster;
use crate::harness::resp::{Connection, Value};
use crate::harness::{info, wait};

/// The name, digest and record of every key of the selected database.
fn contents(connection: &mut Connection) -> Vec<(String, Value)> {
    let (mut cursor, mut all) = ("0".to_owned(), Vec::new());
    loop {
        let page = connection.done(&format!("DYN.SCAN {cursor}"));
        for key in page.items()[2].items().iter().step_by(2).map(Value::text) {
            all.push((key.clone(), connection.done(&format!("DYN.DUMP {key}"))));
        }
        cursor = page.items()[0].text();
        if cursor == "0" {
            return all;
        }
    }
}

fn write_large_keys(connection: &mut Connection, value: &str) {
    connection.done(&format!("SET blob {}", value.repeat(50_000)));
    let fields: Vec<String> = (0..2000).map(|field| format!("{field} {}", value.repeat(10))).collect();
    fields.chunks(200).for_each(|fields| drop(connection.done(&format!("HSET paged {}", fields.join(" ")))));
}

#[test]
fn later_writes_flushes_swaps_and_a_restart_do_not_change_a_snapshot() {
    for engine in ["fjall", "memory"] {
        let mut cluster = Cluster::start(3, &[("storage-engine", engine)]);
        let mut connection = cluster.connect(0);
        connection.run_lines(["SET flushed 1", "FLUSHALL"]);
        fill(&mut connection, 50);
        write_large_keys(&mut connection, "old");
        let expected = contents(&mut connection);
        assert_eq!(expected.len(), 52);
        let id = create(&mut connection);

        write_large_keys(&mut connection, "new");
        let [_, _, dumped, live] = connection.run_lines(["DEL filler:1", "SET later 1", "DYN.DUMP later", "GET later"]);
        assert_eq!((dumped, live.text()), (connection.done("GET absent"), "1".to_owned()));
        (0..3).for_each(|node| drop(cluster.connect(node).done("FLUSHALL SYNC")));
        connection.done("SWAPDB 0 1");
        assert!(contents(&mut connection) == expected, "with the {engine} engine");

        cluster.nodes[1].kill9();
        cluster.start_all();
        let mut restarted = cluster.connect(1);
        restarted.done(&format!("DYN.SNAPSHOT USE {id}"));
        assert!(contents(&mut restarted) == expected, "through a node that has lost its part");

        restarted.done(&format!("DYN.SNAPSHOT RELEASE {id}"));
        assert!(contents(&mut restarted).is_empty());
        assert!(connection.run("DYN.DUMP blob").error().starts_with("UNAVAILABLE"));
        assert!(connection.run(&format!("DYN.SNAPSHOT USE {id}")).error().starts_with("NOSNAPSHOT"));
    }
}

#[test]
fn bulk_reads_of_a_snapshot_take_no_permits_from_clients() {
    let cluster = Cluster::start(3, &[]);
    let mut creator = cluster.connect(0);
    fill(&mut creator, 1000);
    let (id, dumps) = (create(&mut creator), ["DYN.DUMP filler:1"; 1000]);
    let mut readers = [0; 8].map(|node| cluster.connect(node));
    for reader in &mut readers {
        reader.done(&format!("DYN.SNAPSHOT USE {id}"));
        // The first large read moves the connection to the background threads.
        reader.done("DYN.SCAN 0 COUNT 4096");
        reader.run_lines(dumps);
    }
    readers.iter_mut().for_each(|reader| reader.send_lines(&dumps));
    for reader in &mut readers {
        creator.done("GET filler:1");
        assert!(dumps.iter().all(|_| reader.receive().unwrap().items().len() == 2));
    }
    assert_eq!(info::number(&cluster, 0, "batches_delayed"), 0);
}

/// The keys that a connection's snapshot has.
fn names(connection: &mut Connection) -> Vec<String> {
    contents(connection).into_iter().map(|(name, _)| name).collect()
}

#[test]
fn a_running_script_is_left_out_and_does_not_prevent_a_snapshot() {
    let cluster = Cluster::start(3, &[]);
    let (mut script, mut connection) = (cluster.connect(1), cluster.connect(0));
    connection.done("SET before 1");
    script.send(&["EVAL", "redis.call('SET', KEYS[1], 1) while true do end", "1", "draft"]).unwrap();
    wait::until("the script holds its locks", 30, || info::total(&cluster, "transaction_groups_open") > 0);
    create(&mut connection);
    assert_eq!(names(&mut connection), ["before"]);
    assert!(info::total(&cluster, "transaction_groups_open") > 0, "the script has ended");
}

#[test]
fn a_snapshot_waits_for_the_recovery_of_a_half_applied_commit() {
    let mut cluster = Cluster::start_linked(5, &[], 0);
    let near = cluster.key_where("near", |homes| homes.contains(&0) && !homes.contains(&4));
    let far = cluster.key_where("far", |homes| !homes.contains(&0) && !homes.contains(&4));
    // The executor's writes reach node 0 first, and the cut stops them on their way to the others.
    cluster.links().set_round_trip(&[4], &[1, 2, 3], 100);
    let (mut writer, mut connection) = (cluster.connect(4), cluster.connect(0));
    let local = format!("DYN.GET {near} LOCAL");
    let absent = connection.done(&local);
    writer.send_lines(&["MULTI", &format!("SET {near} 1"), &format!("SET {far} 1"), "EXEC"]);
    wait::until("node 0 has applied its write", 30, || connection.done(&local) != absent);
    cluster.links().cut(&[4], &[1, 2, 3]);
    cluster.nodes[4].kill9();
    create(&mut connection);
    assert_eq!(names(&mut connection).len(), 2);
}

#[test]
fn a_read_does_not_wait_behind_the_pages_of_a_snapshot() {
    let (cluster, all) = (Cluster::start_linked(3, &[("request-timeout-ms", "60000")], 0), [0, 1, 2]);
    let (mut backup, mut client) = (cluster.connect(0), cluster.connect(0));
    (0..500).for_each(|number| drop(client.done(&format!("SET {number:x<900} v"))));
    create(&mut backup);
    // Each peer's page of keys now takes ten seconds.
    cluster.links().set_bandwidth(&all, &all, 50_000);
    let before = cluster.links().bytes();
    backup.send(&["DYN.SCAN", "0", "COUNT", "4096"]).unwrap();
    wait::until("the pages are on their way", 60, || cluster.links().bytes() > before + 200_000);
    assert_eq!(client.run("GET other"), Value::Nil);
    let sent = cluster.links().bytes() - before;
    assert!(sent < 700_000, "the read returned only after {sent} bytes");
    cluster.links().set_bandwidth(&all, &all, 0);
    assert_eq!(backup.receive().unwrap().items()[2].items().len(), 2 * 500);
}
