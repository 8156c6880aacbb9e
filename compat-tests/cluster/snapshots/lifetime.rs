//! Neither a pause nor a snapshot outlives the tool or the node that began it.

use super::{Tools, create, fill, wait_for_snapshots};
use crate::harness::cluster::Cluster;
use crate::harness::wait;

#[test]
fn the_snapshot_of_a_killed_backup_expires_while_one_in_use_stays() {
    let (cluster, tools) = (Cluster::single(&[]), Tools::new());
    let mut reader = cluster.connect(0);
    fill(&mut reader, 2000);
    create(&mut reader);
    let mut backup = tools.start_backup(&cluster.nodes[0], "--rate 1000");
    wait_for_snapshots(&cluster, 2);
    backup.kill().and_then(|()| backup.wait()).unwrap();
    reader.done("DEL filler:0");
    wait_for_snapshots(&cluster, 1);
    assert_eq!(reader.done("DYN.DUMP filler:0").items().len(), 2);
}

#[test]
fn writes_resume_when_the_node_that_paused_them_dies() {
    let mut cluster = Cluster::start_linked(3, &[], 100);
    let mut creator = cluster.connect(0);
    creator.send_lines(&["DYN.SNAPSHOT CREATE"]);
    // Node 0 captures its store a round trip before it lets the others resume.
    wait::until("all nodes have paused", 30, || cluster.info(0, "snapshots_open") == 1);
    cluster.nodes[0].kill9();
    cluster.wait_until_reachable(1, &[1, 2]);
    assert_eq!(cluster.connect(1).done("INCR counter").integer(), 1);
}

#[test]
fn abandoned_snapshots_give_way_to_new_ones() {
    let cluster = Cluster::single(&[]);
    for _ in 0..6 {
        create(&mut cluster.connect(0));
        assert!(cluster.info(0, "snapshots_open") <= 4);
    }
}

#[test]
fn a_node_that_is_short_of_disk_space_drops_its_snapshots() {
    let cluster = Cluster::single(&[]);
    let mut connection = cluster.connect(0);
    create(&mut connection);
    connection.done("CONFIG SET free-space-min-bytes 100000gb");
    wait_for_snapshots(&cluster, 0);
    let refusal = connection.run("DYN.SNAPSHOT CREATE");
    assert_eq!(refusal.error(), "NOSNAPSHOT no snapshot was taken, because a node is short of disk space");
}

#[test]
fn a_snapshot_survives_eviction_and_does_not_empty_the_cache() {
    // The larger values are stored in blob files.
    for (count, bytes) in [(2000, 20_000), (200, 200_000)] {
        let cluster = Cluster::single(&[]);
        let mut connection = cluster.connect(0);
        let mut value = vec![0u8; bytes];
        for number in 0..count {
            rand::fill(&mut value[..]);
            assert!(
                !connection.try_ask(&[&b"SET"[..], format!("key:{number}").as_bytes(), &value[..]]).unwrap().is_error()
            );
        }
        create(&mut connection);
        connection.done("CONFIG SET maxdisk 32mb maxmemory-policy allkeys-random");
        wait::until("keys are evicted", 60, || connection.done("DBSIZE").integer() < count * 3 / 4);
        for number in 0..count {
            assert_eq!(connection.done(&format!("DYN.DUMP key:{number}")).items().len(), 2, "key {number} is missing");
        }
        assert!(connection.done("DBSIZE").integer() > count / 4);
    }
}
