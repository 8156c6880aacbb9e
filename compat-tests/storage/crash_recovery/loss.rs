//! Data that no complete replica can restore is never reported as absent. Requests for it fail until an operator
//! accepts the loss with `DYN.ACCEPTLOSS`.

use crate::harness::cluster::{Cluster, spread};
use crate::harness::resp::{Connection, Value};
use crate::harness::{info, wait};
use crate::storage::transfers::Transfers;
use std::ops::Range;

const KEYS: usize = 60;

/// A rebuild takes several round trips for each partition.
const FEW_PARTITIONS: (&str, &str) = ("partitions", "32");

fn fill(connection: &mut Connection, w: usize) {
    (0..KEYS).for_each(|at| drop(connection.done(&format!("DYN.SET key:{at} value W {w}"))));
}

/// Kills some nodes, deletes their stores, and starts them again.
fn wipe(cluster: &mut Cluster, nodes: Range<usize>) {
    for node in &mut cluster.nodes[nodes] {
        node.kill9();
        std::fs::remove_dir_all(node.dir.join("objects")).expect("the store can be removed");
    }
    cluster.start_all();
}

fn is_lost(reply: &Value) -> bool {
    reply.is_error() && reply.error().starts_with("UNAVAILABLE ") && reply.error().contains("DYN.ACCEPTLOSS")
}

/// Counts the keys that return their value. Every other key must return an error.
fn readable(connection: &mut Connection) -> usize {
    let replies: Vec<Value> = (0..KEYS).map(|at| connection.run(&format!("GET key:{at}"))).collect();
    assert!(replies.iter().all(|reply| reply.is_error() || reply.to_string() == "\"value\""), "{replies:?}");
    replies.iter().filter(|reply| !reply.is_error()).count()
}

fn wait_until_reported(cluster: &Cluster) {
    for at in 0..cluster.nodes.len() {
        wait::until("the loss is reported", 20, || {
            readable(&mut cluster.connect(at));
            info::text(cluster, at, "lost_slots").is_some_and(|slots| slots != "0")
        });
    }
}

/// Accepts the loss with one command, and waits until no node is rebuilding.
fn accept(cluster: &Cluster, at: usize) {
    assert!(cluster.connect(at).done("DYN.ACCEPTLOSS").integer() > 0);
    wait::until("the rebuild ends", 20, || {
        info::total(cluster, "rebuilding") + info::total(cluster, "lost_slots") == 0
    });
}

#[test]
fn a_single_node_without_its_store_fails_every_request_until_the_loss_is_accepted() {
    let mut cluster = Cluster::single(&[]);
    // Accepting the first loss must not cover the second.
    for _loss in 0..2 {
        fill(&mut cluster.connect(0), 1);
        wipe(&mut cluster, 0..1);
        for _start in 0..2 {
            wait_until_reported(&cluster);
            let requests = "GET key:0;EXISTS key:0;TTL key:0;HGETALL key:0;SET key:0 new;SETNX key:0 new;INCR key:0;\
                            DEL key:0;LPUSH key:0 a;SCAN 0;KEYS *;DBSIZE;RANDOMKEY;DYN.GET key:0 LOCAL;DUMP key:0;\
                            CLUSTER COUNTKEYSINSLOT 0;CLUSTER GETKEYSINSLOT 0 1";
            for request in requests.split(';') {
                let reply = cluster.connect(0).run(request);
                assert!(is_lost(&reply) && reply.error().contains("slots 0-16383"), "{request}: {reply}");
            }
            assert_eq!(info::number(&cluster, 0, "lost_slots"), 16384);
            wait::until("the log names the remedy", 10, || cluster.nodes[0].log().contains("DYN.ACCEPTLOSS"));
            cluster.nodes[0].sigterm();
            cluster.nodes[0].restart();
        }
        accept(&cluster, 0);
        cluster.nodes[0].kill9();
        cluster.nodes[0].restart();
        assert_eq!(cluster.connect(0).run("GET key:0").to_string(), "nil");
        assert_eq!(cluster.connect(0).run("DBSIZE").to_string(), ":0");
        assert_eq!(cluster.connect(0).run("DYN.ACCEPTLOSS").to_string(), ":0");
    }
}

/// Five nodes, so that fallback nodes could answer in place of the home nodes.
#[test]
fn one_command_accepts_the_loss_of_all_home_nodes() {
    let mut cluster = Cluster::start(5, &[FEW_PARTITIONS]);
    fill(&mut cluster.connect(0), 3);
    let transfers = Transfers::start(&cluster);
    wipe(&mut cluster, 0..5);
    wait_until_reported(&cluster);
    assert_eq!(readable(&mut cluster.connect(4)), 0);
    accept(&cluster, 2);
    assert_eq!(cluster.connect(4).run("DBSIZE").to_string(), ":0");
    fill(&mut cluster.connect(0), 3);
    assert_eq!(readable(&mut cluster.connect(4)), KEYS);
    assert_eq!(transfers.finish_after_loss(&cluster), 0);
}

#[test]
fn one_complete_node_of_three_restores_the_others_without_an_operator() {
    let mut cluster = Cluster::start(3, &[FEW_PARTITIONS]);
    fill(&mut cluster.connect(0), 3);
    let transfers = Transfers::start(&cluster);
    wipe(&mut cluster, 0..2);
    wait::until("both nodes are rebuilt", 30, || info::total(&cluster, "rebuilding") == 0);
    transfers.finish_after_loss(&cluster);
    cluster.nodes[2].kill9();
    assert_eq!(readable(&mut cluster.connect(0)), KEYS);
}

/// Every node reports data loss, but one node still has the data, which is old enough to be causally stable.
#[test]
fn accepting_a_loss_keeps_whatever_any_node_still_has() {
    let mut cluster = Cluster::start(3, &[FEW_PARTITIONS]);
    fill(&mut cluster.connect(0), 3);
    cluster.connect(0).done("DYN.SET deleted value W 3");
    cluster.connect(0).done("DEL deleted");
    wait::until("the writes are stable", 30, || (0..3).all(|at| info::number(&cluster, at, "tombstones_reaped") > 0));
    let transfers = Transfers::start(&cluster);
    cluster.nodes[2].kill9();
    // Without this file the node cannot tell whether its log is complete.
    std::fs::remove_file(cluster.nodes[2].dir.join("mark")).expect("the file can be removed");
    wipe(&mut cluster, 0..2);
    wait_until_reported(&cluster);
    accept(&cluster, 0);
    for at in 0..3 {
        let mut connection = cluster.connect(at);
        connection.done("DYN.QUORUM R 1");
        assert_eq!(readable(&mut connection), KEYS, "node {at}");
    }
    transfers.finish_after_loss(&cluster);
}

/// Wipes one of three nodes. The database with N=3 recovers by itself. In the database with N=1, the slots of the other
/// nodes stay readable.
#[test]
fn only_the_slots_without_another_copy_are_refused() {
    let mut cluster = Cluster::start(3, &[FEW_PARTITIONS]);
    cluster.set_policy(0, 1, "N 1 R 1 W 1");
    let single_copy = |cluster: &Cluster, at: usize| {
        let mut connection = cluster.connect(at);
        connection.done("SELECT 1");
        connection
    };
    fill(&mut cluster.connect(0), 3);
    fill(&mut single_copy(&cluster, 0), 1);
    let elsewhere = (0..KEYS).filter(|at| cluster.homes(0, 1, &format!("key:{at}")) != [2]).count();
    assert!((1..KEYS).contains(&elsewhere));
    wipe(&mut cluster, 2..3);
    readable(&mut single_copy(&cluster, 0));
    wait_until_reported(&cluster);
    let mut wiped = cluster.connect(2);
    wiped.done("DYN.QUORUM R 3");
    wait::until("the database with three copies is rebuilt", 20, || readable(&mut wiped) == KEYS);
    wait::until("all three nodes can count their keys", 20, || !wiped.run("DBSIZE").is_error());
    assert_eq!(wiped.run("DBSIZE").integer(), KEYS as i64);
    for at in 0..3 {
        assert_eq!(readable(&mut single_copy(&cluster, at)), elsewhere, "node {at}");
        assert!(is_lost(&single_copy(&cluster, at).run("DBSIZE")));
    }
    accept(&cluster, 0);
    assert_eq!(single_copy(&cluster, 1).run("DBSIZE").integer(), elsewhere as i64);
}

/// The home node can neither rebuild nor report the loss while its peer is down. A fallback node must not answer for
/// it.
#[test]
fn fallback_nodes_do_not_answer_for_a_home_node_that_lost_its_store() {
    let mut cluster = Cluster::start(3, &spread(&[FEW_PARTITIONS]));
    cluster.set_policy(0, 0, "N 2 R 1 W 2");
    cluster.connect(0).done("SET key value");
    let [wiped, down] = cluster.homes(0, 0, "key")[..] else { panic!("two home nodes") };
    let fallback = 3 - wiped - down;
    cluster.nodes[down].kill9();
    cluster.nodes[wiped].kill9();
    std::fs::remove_dir_all(cluster.nodes[wiped].dir.join("objects")).expect("the store can be removed");
    cluster.nodes[wiped].restart();
    for at in [wiped, fallback] {
        cluster.wait_until_reachable(at, &[wiped, fallback]);
        let reply = cluster.connect(at).run("GET key");
        assert!(reply.is_error(), "node {at}: {reply}");
    }
    cluster.start_all();
    wait::until("it heals without an operator", 20, || info::total(&cluster, "rebuilding") == 0);
    assert_eq!(cluster.connect(wiped).run("GET key").to_string(), "\"value\"");
}

#[test]
fn a_rebuild_ends_once_the_missing_home_node_is_forgotten() {
    let mut cluster = Cluster::start(3, &[FEW_PARTITIONS]);
    fill(&mut cluster.connect(0), 3);
    let dead = cluster.connect(2).done("CLUSTER MYID").text();
    let transfers = Transfers::start(&cluster);
    cluster.nodes[2].kill9();
    cluster.nodes[1].kill9();
    std::fs::remove_dir_all(cluster.nodes[1].dir.join("objects")).expect("the store can be removed");
    cluster.nodes[1].restart();
    cluster.wait_until_reachable(0, &[0, 1]);
    assert_eq!(info::number(&cluster, 1, "rebuilding"), 1, "the third node may still return");
    cluster.connect(0).done(&format!("CLUSTER FORGET {dead}"));
    cluster.nodes.truncate(2);
    wait::until("the node is rebuilt", 20, || info::total(&cluster, "rebuilding") == 0);
    wait::until("both nodes serve the keys", 20, || readable(&mut cluster.connect(1)) == KEYS);
    transfers.finish_after_loss(&cluster);
}

#[test]
fn nodes_that_keep_their_data_in_memory_need_no_operator() {
    for count in [1, 3] {
        let mut cluster = Cluster::start(count, &[("storage-engine", "memory")]);
        cluster.connect(0).done("SET key value");
        cluster.nodes.iter_mut().for_each(|node| node.kill9());
        cluster.start_all();
        wait::until("the key is absent", 20, || cluster.connect(0).run("GET key").to_string() == "nil");
        assert_eq!(info::total(&cluster, "lost_slots"), 0);
    }
}
