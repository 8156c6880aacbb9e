//! Tests the removal of several dead nodes, and self-healing, under load.

use super::transfers::{self, Transfers};
use super::{addresses, check, keys, keys_of, with_load};
use crate::harness::cluster::{CHANGE_SECONDS, Cluster};
use crate::harness::node::is_serving;
use crate::harness::wait;

/// Starts a cluster with one letter for each node's zone.
fn in_zones(zones: &str, settings: &[(&str, &str)]) -> Cluster {
    let mut cluster = Cluster::prepared(zones.len(), settings, None);
    cluster.nodes.iter_mut().zip(zones.chars()).for_each(|(node, zone)| node.set("zone", &zone.to_string()));
    cluster.start_and_settle();
    cluster
}

/// Kills nodes at the same time, waits until the `living` ones have noticed, and returns the ids.
fn destroy(cluster: &mut Cluster, dead: &[usize], living: &[usize]) -> Vec<String> {
    let ids = dead.iter().map(|at| cluster.connect(*at).done("CLUSTER MYID").text()).collect();
    dead.iter().for_each(|at| cluster.nodes[*at].hit());
    dead.iter().for_each(|at| cluster.nodes[*at].kill9());
    living.iter().for_each(|at| cluster.wait_until_reachable(*at, living));
    ids
}

#[test]
fn one_command_forgets_a_zone() {
    let (mut cluster, load) = with_load(in_zones("aabbccc", &[]));
    let living = [0, 1, 2, 3];
    let refusal = |cluster: &Cluster, command: &str| cluster.connect(0).run(command).error().to_owned();
    assert!(refusal(&cluster, "CLUSTER FORGET ZONE c FORCE").contains("is not down"));
    assert!(refusal(&cluster, "CLUSTER FORGET ZONE d").contains("no node is in that zone"));
    assert!(refusal(&cluster, "CLUSTER FORGET ZONE c d").contains("syntax error"));
    load.turn_to(addresses(&cluster, &living));
    destroy(&mut cluster, &[4, 5, 6], &living);
    cluster.connect(0).done("CLUSTER FORGET ZONE c");
    cluster.wait_until_stable(&living);
    load.wait_for(100);
    check(&cluster, &living, &load.stop());
}

#[test]
fn the_replacements_of_a_zone_start_together() {
    let (mut cluster, load) = with_load(in_zones("aabbccc", &[]));
    load.turn_to(addresses(&cluster, &[0, 1, 2, 3]));
    for (seed, id) in destroy(&mut cluster, &[4, 5, 6], &[0, 1, 2, 3]).iter().enumerate() {
        let seeds = cluster.nodes[seed].bus.to_string();
        cluster.add(&seeds, &[("replace", id), ("zone", "c")]).start();
    }
    let living = [0, 1, 2, 3, 7, 8, 9];
    cluster.wait_until_stable(&living);
    load.turn_to(addresses(&cluster, &living));
    load.wait_for(100);
    check(&cluster, &[7], &load.stop());
}

#[test]
fn force_removes_a_majority_that_died_during_transactions() {
    let mut cluster = Cluster::start(3, &[]);
    let transfers = Transfers::start(addresses(&cluster, &[0, 1, 2]));
    transfers.wait_for(100);
    let forget = format!("CLUSTER FORGET {}", destroy(&mut cluster, &[1, 2], &[0]).join(" "));
    let refusal = cluster.connect(0).run(&forget).error().to_owned();
    let loss = "of 256 partitions, 0 would lose every copy, and 256 would keep fewer";
    assert!(refusal.contains(loss) && refusal.contains("FORCE") && refusal.contains("nothing changed"), "{refusal}");
    cluster.connect(0).done(&format!("{forget} FORCE"));
    cluster.wait_until_stable(&[0]);
    transfers.wait_for(100);
    transfers.stop().check_balances(&mut cluster.connect(0));
}

#[test]
fn self_healing_needs_a_majority_and_keeps_n_nodes() {
    let (mut cluster, load) = with_load(in_zones("abcc", &[]));
    let living = [0, 1, 2];
    let await_log = |cluster: &Cluster, text: &str| {
        wait::until(text, CHANGE_SECONDS, || cluster.nodes.iter().any(|node| node.log().contains(text)));
    };
    load.turn_to(addresses(&cluster, &living));
    destroy(&mut cluster, &[3], &living);
    cluster.connect(0).done("CONFIG SET auto-forget-after-ms 1");
    await_log(&cluster, "on more than half of the nodes");
    assert_eq!(cluster.info(0, "ring_version"), 0);
    living.iter().for_each(|at| drop(cluster.connect(*at).done("CONFIG SET auto-forget-after-ms 1")));
    cluster.wait_until_stable(&living);
    load.wait_for(100);
    check(&cluster, &living, &load.stop());
    cluster.nodes[2].kill9();
    await_log(&cluster, "fewer than N = 3 nodes would remain");
    assert_eq!(cluster.info(0, "members_down"), 1);
}

/// Starts a cluster that heals itself. The setting waits until it has formed, which may be slow.
fn self_healing(nodes: usize) -> Cluster {
    let settings = [("partitions", "32"), ("auto-forget-after-ms", "600000"), ("auto-forget-below-n", "yes")];
    let cluster = Cluster::start(nodes, &settings);
    (0..nodes).for_each(|at| drop(cluster.connect(at).done("CONFIG SET auto-forget-after-ms 3000")));
    cluster
}

/// The first node dies under load. `start_successor` returns the node that takes its place.
fn heals(nodes: usize, start_successor: impl FnOnce(&mut Cluster) -> usize) -> Cluster {
    let (mut cluster, load) = with_load(self_healing(nodes));
    let mut living: Vec<usize> = (1..nodes).collect();
    load.turn_to(addresses(&cluster, &living));
    cluster.nodes[0].kill9();
    let successor = start_successor(&mut cluster);
    wait::until("the successor serves", CHANGE_SECONDS, || is_serving(cluster.nodes[successor].address));
    living.push(successor);
    cluster.wait_until_stable(&living);
    load.wait_for(100);
    let observed = load.stop();
    check(&cluster, &[successor], &observed);
    wait::until("every key has three copies", CHANGE_SECONDS, || {
        let held = living.iter().map(|at| keys_of(&cluster.connect(*at).run("INFO keyspace").text()));
        held.sum::<usize>() == 3 * (keys() + transfers::KEYS + observed.acknowledged.len())
    });
    cluster
}

#[test]
fn three_nodes_heal_after_one_restarts_with_an_empty_volume() {
    heals(3, |cluster| {
        std::fs::remove_dir_all(&cluster.nodes[0].dir).unwrap();
        cluster.nodes[0].start();
        0
    });
}

#[test]
fn five_nodes_heal_while_an_empty_node_waits_at_a_new_address() {
    heals(5, |cluster| {
        let seeds = cluster.nodes[1].bus.to_string();
        cluster.add(&seeds, &[]).start();
        5
    });
}

#[test]
fn a_forgotten_node_returns_as_a_new_one_but_one_that_left_stays_out() {
    let mut cluster = heals(3, |cluster| {
        cluster.wait_until_stable(&[1, 2]);
        std::fs::write(cluster.nodes[0].dir.join("notes"), "a file of the operator").unwrap();
        cluster.nodes[0].start();
        wait::until("it has restarted", CHANGE_SECONDS, || cluster.nodes[0].log().contains("files aside"));
        0
    });
    let node = &mut cluster.nodes[0];
    let entries = std::fs::read_dir(&node.dir).unwrap().map(|entry| entry.unwrap().path());
    let former: Vec<_> = entries.filter(|path| path.join("objects").exists()).collect();
    assert!(former.len() == 1 && node.dir.join("notes").exists(), "{former:?}");
    node.connect().done("DYN.LEAVE");
    assert!(node.wait_until_ended().success());
    node.start();
    assert!(node.wait_until_ended().success());

    // The files that were set aside can still be read.
    node.dir.clone_from(&former[0]);
    node.set("copied-from", "dynamis");
    node.set("cluster-name", "salvage");
    node.restart();
    assert!(node.connect().done("DYN.GET old:777 R 1").to_string().contains("777"));
}

#[test]
fn a_node_that_was_forgotten_with_force_keeps_its_data_and_stays_out() {
    let mut cluster = self_healing(3);
    let ids = destroy(&mut cluster, &[1, 2], &[0]).join(" ");
    cluster.connect(0).done(&format!("CLUSTER FORGET {ids} FORCE"));
    cluster.wait_until_stable(&[0]);
    for at in [1, 2] {
        let node = &mut cluster.nodes[at];
        node.start();
        assert!(node.wait_until_ended().success());
        assert!(node.dir.join("removed").exists() && !node.log().contains("files aside"), "{}", node.log_tail());
        cluster.nodes[0].kill9();
        cluster.nodes[0].restart();
    }
}

#[test]
fn self_healing_keeps_the_node_that_a_rebuild_waits_for() {
    let mut cluster = Cluster::start(3, &[("auto-forget-below-n", "yes")]);
    cluster.nodes[2].kill9();
    wait::until("two nodes store it", CHANGE_SECONDS, || !cluster.connect(0).run("SET order paid").is_error());
    cluster.nodes[..2].iter_mut().for_each(|node| node.kill9());
    std::fs::remove_dir_all(cluster.nodes[1].dir.join("objects")).unwrap();
    for node in &mut cluster.nodes[1..] {
        node.set("auto-forget-after-ms", "1");
        node.restart();
    }
    wait::until("the healthy node names the obstacle", 20, || {
        cluster.nodes[2].log().contains("the only copy of writes")
    });
    (1..3).for_each(|at| drop(cluster.connect(at).done("CONFIG SET auto-forget-after-ms 0")));
    cluster.nodes[0].restart();
    wait::until("the write is back", CHANGE_SECONDS, || cluster.connect(2).run("EXISTS order").to_string() == ":1");
}

#[test]
fn five_replicas_in_three_zones_keep_a_majority_without_any_one_zone() {
    let zones = "aaabbcc";
    let cluster = in_zones(zones, &[("n", "5"), ("r", "3"), ("w", "3")]);
    for key in (0..100).map(|number| format!("lock:{number}")) {
        let homes = cluster.homes(0, 0, &key);
        let mut counts =
            ["a", "b", "c"].map(|zone| homes.iter().filter(|home| zones[**home..].starts_with(zone)).count());
        counts.sort_unstable();
        assert_eq!(counts, [1, 2, 2], "{key}");
    }
}
