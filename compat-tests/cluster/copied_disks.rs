//! Tests what happens when copied, restored and forgotten data directories start.

use crate::harness::cluster::{CHANGE_SECONDS, Cluster, VIEW_SECONDS};
use crate::harness::node::Node;
use crate::harness::regions::World;
use crate::harness::wait;
use std::path::{Path, PathBuf};
use std::process::Command;

const KEYS: i64 = 100;
const SETTINGS: [(&str, &str); 1] = [("partitions", "16")];

fn keys() -> String {
    (0..KEYS).map(|key| format!(" key:{key}")).collect()
}

fn filled() -> Cluster {
    let cluster = Cluster::start(3, &SETTINGS);
    let mut client = cluster.connect(0);
    (0..KEYS).for_each(|key| drop(client.done(&format!("SET key:{key} original"))));
    stabilize(&cluster);
    cluster
}

fn stabilize(cluster: &Cluster) {
    wait::until("all replicas agree", CHANGE_SECONDS, || !cluster.connect(0).run("DYN.STABLE 5000").is_error());
}

/// How many of the keys exist, as soon as the node can tell.
fn count(node: &Node) -> i64 {
    wait::found("the node reads the keys", CHANGE_SECONDS, || {
        let words = format!("EXISTS{}", keys());
        let reply = node.try_connect().ok()?.try_ask(&words.split(' ').collect::<Vec<_>>()).ok()?;
        (!reply.is_error()).then(|| reply.integer())
    })
}

/// Copies a running node's directory at one moment, as a volume snapshot does.
fn snapshot(node: &Node, target: &Path) {
    node.freeze();
    assert!(Command::new("cp").arg("-a").arg(&node.dir).arg(target).status().unwrap().success());
    node.thaw();
}

/// Adds nodes 3 to 5, whose seeds name only each other, and returns their directories.
fn add_three(cluster: &mut Cluster) -> [PathBuf; 3] {
    let seeds = [(); 3].map(|()| cluster.add("", &SETTINGS).bus.to_string()).join(",");
    cluster.nodes[3..].iter_mut().for_each(|node| node.set("seeds", &seeds));
    [3, 4, 5].map(|at| cluster.nodes[at].dir.clone())
}

fn assert_refused(node: &mut Node) {
    node.start();
    assert_eq!(node.wait_until_ended().code(), Some(1));
    assert!(node.log().lines().any(|line| line.contains("--copied-from dynamis")));
}

/// Follows the drill in `docs/backup.md`, after an attempt without its flags while one original node is down.
#[test]
fn a_restore_drill_leaves_the_original_alone() {
    let mut cluster = filled();
    add_three(&mut cluster).iter().zip(&cluster.nodes).for_each(|(dir, node)| snapshot(node, dir));
    cluster.connect(0).done("SET later 1");
    stabilize(&cluster);
    cluster.nodes[2].sigterm();
    cluster.nodes[3..].iter_mut().for_each(assert_refused);
    cluster.nodes[2].restart();

    for node in &mut cluster.nodes[3..] {
        node.set("copied-from", "dynamis");
        node.set("cluster-name", "drill");
        node.start();
    }
    assert_eq!([3, 4, 5].map(|at| count(&cluster.nodes[at])), [KEYS; 3]);
    cluster.wait_until_stable(&[3, 4, 5]);
    cluster.connect(3).done("FLUSHALL");
    cluster.nodes[3].sigterm();
    cluster.nodes[3].restart();
    cluster.wait_until_stable(&[0, 1, 2]);
    assert_eq!(cluster.nodes.iter().map(count).collect::<Vec<_>>(), [KEYS, KEYS, KEYS, 0, 0, 0]);
}

#[test]
fn the_first_copy_of_a_drill_has_the_users_but_no_address_of_the_original() {
    let mut cluster = Cluster::start(2, &[SETTINGS[0], ("cluster-announce-hostname", "original.example")]);
    cluster.connect(0).done("ACL SETUSER app on >sesame");
    let dir = cluster.add("", &[("copied-from", "dynamis"), ("cluster-name", "drill")]).dir.clone();
    snapshot(&cluster.nodes[0], &dir);
    cluster.nodes[2].restart();
    let copy = &cluster.nodes[2];
    let addresses = cluster.nodes[..2].iter().flat_map(|node| [node.address, node.view, node.bus]);
    let mut traces: Vec<String> = addresses.map(|address| address.to_string()).collect();
    traces.push("original.example".to_owned());
    for mut client in [copy.connect(), copy.connect_view()] {
        for command in ["CLUSTER SLOTS", "CLUSTER SHARDS", "CLUSTER NODES", "DYN.MEMBERS", "DYN.RING", "DYN.STATUS"] {
            let reply = client.done(command).to_string();
            assert!(!traces.iter().any(|trace| reply.contains(trace)), "{command}: {reply}");
        }
        for range in client.done("CLUSTER SLOTS").items() {
            assert!([0, i64::from(copy.view.port())].contains(&range.items()[2].items()[1].integer()), "{range}");
        }
        client.done("AUTH app sesame");
    }
}

#[test]
fn a_refused_clone_stays_out_while_its_original_restarts() {
    let mut cluster = filled();
    let seeds = cluster.nodes[0].bus.to_string();
    let dir = cluster.add(&seeds, &SETTINGS).dir.clone();
    snapshot(&cluster.nodes[2], &dir);
    assert_refused(&mut cluster.nodes[3]);
    cluster.nodes[2].kill9();
    assert_refused(&mut cluster.nodes[3]);
    cluster.nodes[2].restart();
    cluster.wait_until_stable(&[0, 1, 2]);
    assert_eq!(count(&cluster.nodes[2]), KEYS);
}

#[test]
fn a_node_from_an_old_snapshot_rebuilds_and_revives_no_key() {
    let mut cluster = filled();
    let old = cluster.nodes[2].dir.with_extension("old");
    snapshot(&cluster.nodes[2], &old);
    cluster.connect(0).done(&format!("DEL{}", keys()));
    cluster.connect(0).done("SET key:0 again");
    stabilize(&cluster);
    wait::until("the tombstones are collected", CHANGE_SECONDS, || {
        (0..3).all(|at| cluster.info(at, "tombstones") == 0)
    });
    cluster.nodes[2].kill9();
    cluster.nodes[2].dir = old;
    cluster.nodes[2].start();
    assert_eq!(count(&cluster.nodes[2]), 1);
    stabilize(&cluster);
    assert_eq!([0, 1, 2].map(|at| count(&cluster.nodes[at])), [1; 3]);
    wait::until("the rebuild is recorded", VIEW_SECONDS, || !cluster.nodes[2].dir.join("outdated").exists());
}

#[test]
fn killed_nodes_move_to_new_addresses_without_a_rebuild() {
    let mut cluster = filled();
    let dirs = add_three(&mut cluster);
    for (moving, members) in [(0..1, [3, 1, 2]), (1..3, [3, 4, 5])] {
        moving.clone().for_each(|at| cluster.nodes[at].kill9());
        for at in moving {
            std::fs::rename(&cluster.nodes[at].dir, &dirs[at]).unwrap();
            cluster.nodes[at + 3].restart();
        }
        cluster.wait_until_stable(&members);
        assert_eq!(members.map(|at| count(&cluster.nodes[at])), [KEYS; 3]);
    }
    assert!(cluster.nodes.iter().all(|node| !node.log().contains("old copy")));
}

#[test]
fn a_forgotten_region_stops_and_remembers_that_despite_self_healing() {
    let prepare =
        |cluster: &mut Cluster| cluster.nodes.iter_mut().for_each(|node| node.set("auto-forget-after-ms", "600000"));
    let World { mut cluster, .. } = World::start(&[2, 2], prepare);
    cluster.nodes[..2].iter_mut().for_each(Node::kill9);
    let is_forgotten = || !cluster.connect(2).run("CLUSTER FORGET REGION eu FORCE").is_error();
    wait::until("the region is forgotten", VIEW_SECONDS, is_forgotten);
    cluster.wait_until_stable(&[2, 3]);
    // The second time, no other node is left to tell them.
    for _ in 0..2 {
        cluster.nodes[..2].iter_mut().for_each(Node::start);
        assert!(cluster.nodes[..2].iter_mut().all(|node| node.wait_until_ended().success()));
        cluster.nodes.iter_mut().filter(|node| node.runs()).for_each(Node::kill9);
    }
}
