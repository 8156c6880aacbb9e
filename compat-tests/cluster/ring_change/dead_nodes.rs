//! Tests the removal of several dead nodes, and self-healing, under load.

use super::transfers::Transfers;
use super::{addresses, check, with_load};
use crate::harness::cluster::{CHANGE_SECONDS, Cluster};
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
