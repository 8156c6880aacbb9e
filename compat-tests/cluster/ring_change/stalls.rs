//! A ring change does not make writes wait, and slow disks do not keep it from advancing.

use crate::harness::cluster::{CHANGE_SECONDS, Cluster};
use crate::harness::disk::BadDisk;
use crate::harness::resp::Value;
use crate::harness::{info, wait};

const COUNTERS: i64 = 100;

/// Increments every counter through one node.
fn count_to(cluster: &Cluster, at: usize, expected: i64) {
    let mut connection = cluster.connect(at);
    for key in 0..COUNTERS {
        assert_eq!(connection.run(&format!("INCR counter:{key}")), Value::Integer(expected));
    }
}

fn wait_for_version(cluster: &Cluster, nodes: &[usize], version: usize) {
    wait::until(&format!("the ring has version {version}"), CHANGE_SECONDS, || {
        nodes.iter().all(|at| cluster.info(*at, "ring_version") >= version)
    });
}

#[test]
fn moving_keys_keep_their_drafts_and_new_home_nodes_get_those_that_they_missed() {
    let (mut cluster, all) = (Cluster::start(4, &[]), [0, 1, 2, 3]);
    count_to(&cluster, 0, 1);
    all.iter().for_each(|at| drop(cluster.connect(*at).done("DYN.BACKGROUND PAUSE transfer")));
    let leaver = cluster.connect(3).done("CLUSTER MYID").text();
    cluster.connect(0).done(&format!("DYN.LEAVE {leaver}"));
    wait_for_version(&cluster, &all, 1);

    let before = info::total(&cluster, "drafted_operations");
    count_to(&cluster, 0, 2);
    let drafted = info::total(&cluster, "drafted_operations") - before;
    assert!(drafted > COUNTERS * 3 / 4, "only {drafted} writes were drafts");
    wait::until("the new home nodes have the drafts, although they copy nothing", CHANGE_SECONDS, || {
        (0..3).all(|at| super::keys_of(&cluster.connect(at).done("INFO keyspace").text()) == COUNTERS as usize)
    });

    cluster.nodes[2].kill9();
    count_to(&cluster, 1, 3);
    cluster.start_all();
    all.iter().for_each(|at| drop(cluster.connect(*at).done("DYN.BACKGROUND RESUME transfer")));
    cluster.wait_until_stable(&[0, 1, 2]);
    count_to(&cluster, 2, 4);
}

#[test]
fn no_write_waits_for_a_node_that_has_not_saved_the_new_ring() {
    // A write that waited for a lease would outlast the test.
    let cluster = Cluster::start(3, &[("request-timeout-ms", "600000")]);
    count_to(&cluster, 0, 1);
    cluster.nodes[2].unable_to_save_members(|| {
        // The reply may report the node that cannot save the request.
        cluster.connect(0).run("CONFIG SET weight 2");
        wait_for_version(&cluster, &[0, 1], 1);
        (0..3).for_each(|at| count_to(&cluster, at, 2 + at as i64));
        assert_eq!(cluster.info(2, "ring_version"), 0);
    });
}

#[test]
fn five_voters_with_slow_disks_reach_a_decision() {
    let Some(disk) = BadDisk::new() else { return };
    let mut cluster = Cluster::prepared(5, &[], None);
    cluster.nodes.iter_mut().for_each(|node| node.environment = disk.environment());
    cluster.start_and_settle();
    count_to(&cluster, 0, 1);
    disk.slow(250);
    cluster.connect(0).run("CONFIG SET weight 2");
    wait_for_version(&cluster, &[0, 1, 2, 3, 4], 1);
}

/// A home node asks the others about each such tombstone, which takes far longer than one request may.
#[test]
fn a_node_leaves_although_it_holds_many_tombstones_that_the_others_have_collected() {
    let mut cluster = Cluster::start_linked(4, &[("request-timeout-ms", "400")], 2);
    let mut connection = cluster.connect(0);
    cluster.connect(3).done("DYN.BACKGROUND PAUSE reap");
    for key in 0..600 {
        connection.done(&format!("SET key:{key} value"));
        connection.done(&format!("DEL key:{key}"));
    }
    wait::until("only the leaving node has tombstones", 60, || (0..3).all(|at| cluster.info(at, "tombstones") == 0));
    assert!(cluster.info(3, "tombstones") > 300);

    cluster.links().set_round_trip(&[0], &[1, 2], 60);
    cluster.connect(3).done("DYN.LEAVE");
    assert!(cluster.nodes[3].wait_until_ended().success());
    assert_eq!(connection.run("DBSIZE"), Value::Integer(0));
}
