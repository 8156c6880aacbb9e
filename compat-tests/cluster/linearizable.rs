//! Every command on keys is atomic, and sees every write that was acknowledged before it began.
//!
//! Clients send random commands, transactions and scripts to the same pair of keys through all nodes ([`commands`],
//! [`workload`], [`clients`]). The test then searches for an order of each pair's [`history`] ([`checker`]) in which a
//! sequential [`model`] returns the same replies. The nodes have unequal links and wrong clocks. [`swarm`] does
//! the same with random settings, sizes and faults.
//!
//! `LINEARIZABLE_SEED` selects other commands, but the interleaving still depends on the machine. `LINEARIZABLE_ROUNDS`
//! multiplies the number of rounds.
//!
//! # Rules
//! - A write, script or `EXEC` takes effect at one moment between its request and its reply.
//! - A plain read sees one moment, after every acknowledged write to its keys. It never returns something older than
//!   an earlier read did.
//! - A pipeline is ordered per key.
//! - After `WATCH`, `EXEC` may abort without a reason, but must not commit if the key has changed.
//! - A command that gets `UNAVAILABLE`, `NOREPLICAS`, `BUSY`, `LOADING` or `MISCONF` has no effect. After `NOQUORUM` or a closed
//!   connection, it may take effect at any later time, or never. At most 2% of the operations may end in these ways,
//!   and in [`swarm`] only those that have an [excuse](history::Excuse).
//! - A key or field expires at one moment, which is its deadline.
//!
//! # Reading a failure
//! A failure prints the end of the longest valid order, and marks with `!` the operations that cannot come next. If
//! `on_redis` fails, the checker is wrong. If `with_one_client` fails, a reply differs from Redis's even without
//! concurrency.

mod checker;
mod client;
mod clients;
mod commands;
mod exchange;
mod faults;
mod history;
mod model;
mod redis_8;
mod report;
mod sizes;
mod swarm;
mod workload;

use crate::harness::cluster::Cluster;
use crate::harness::info;
use crate::harness::reference::Reference;
use crate::harness::regions::{NAMES, World};
use crate::harness::resp::Value;
use clients::Clients;
use commands::{ANY_TYPE_WRITES, EXEMPT, Kind};
use std::collections::BTreeSet;

/// The number of clients that use a pair of keys at once. The search grows exponentially with it.
const CLIENTS: usize = 4;
/// The node that crashes or leaves. It is the first home node of one key of each pair.
const VICTIM: usize = 2;
/// The round-trip time between two nodes is the sum of their entries.
const DISTANCES_MS: [u64; 6] = [0, 5, 1, 0, 2, 1];
/// The nodes with wrong clocks, and their offsets. Only the last offset exceeds `max-clock-drift-ms`, so only that node
/// corrects its time.
const CLOCKS_AHEAD_MS: [(usize, i64); 3] = [(1, -150), (2, 100), (4, 3_600_000)];

fn kinds() -> Vec<Kind> {
    commands::kinds().into_iter().chain(redis_8::kinds()).collect()
}

fn skew_clocks(cluster: &mut Cluster) {
    for (node, ahead_ms) in CLOCKS_AHEAD_MS {
        if let Some(node) = cluster.nodes.get_mut(node) {
            node.set_clock_ms(ahead_ms);
        }
    }
}

fn delay_links(cluster: &Cluster, distances_ms: &[u64]) {
    for (one, one_ms) in distances_ms.iter().enumerate() {
        for (other, other_ms) in distances_ms.iter().enumerate() {
            cluster.links().set_round_trip(&[one], &[other], one_ms + other_ms);
        }
    }
}

/// A cluster and its clients. Each step checks the history so far, so a failure names the step that caused it.
struct Test {
    cluster: Cluster,
    clients: Clients,
}

impl Test {
    fn start(nodes: usize, quorums: &[(&str, &str)]) -> Test {
        let mut cluster = Cluster::prepared_linked(nodes, &crate::harness::cluster::spread(quorums));
        skew_clocks(&mut cluster);
        cluster.start_and_settle();
        let policy = cluster.connect(0).done("DYN.DATABASE 0");
        for (name, value) in quorums {
            assert_eq!(policy.field(name).integer().to_string(), *value, "the cluster has another {name}");
        }
        let addresses = cluster.nodes.iter().map(|node| node.address).collect();
        let clients =
            Clients::new(kinds(), addresses, CLIENTS, |prefix| cluster.key_where(prefix, |homes| homes[0] == VICTIM));
        assert!(info::total(&cluster, "indexes_bytes") > 0, "no collection is large enough to be paged");
        delay_links(&cluster, &DISTANCES_MS);
        Test { cluster, clients }
    }

    fn stay_healthy(&mut self) {
        self.clients.run(2);
        self.clients.run_beside_slow_script();
        self.clients.check("in a healthy cluster");
    }

    /// Kills the victim while no command is running, because a write that it left unfinished may surface at any later
    /// time. The clients then continue without it, so its copies become stale.
    fn crash(&mut self) {
        self.cluster.nodes[VICTIM].kill9();
        let others = self.others();
        others.iter().for_each(|node| self.cluster.wait_until_reachable(*node, &others));
        self.clients.run(1);
        self.clients.check("while a node was down");
    }

    fn restart(&mut self) {
        self.clients.run_during(|| self.cluster.start_and_settle());
        self.clients.check("while a node returned");
    }

    fn join(&mut self) {
        let (new, seeds) = (self.cluster.nodes.len(), self.cluster.nodes[0].bus.to_string());
        // The weight makes the new node the first home node of many keys.
        self.cluster.add(&seeds, &[("weight", "8")]);
        self.clients.use_nodes(&self.cluster.nodes);
        self.clients.run_during(|| self.cluster.start_and_settle());
        self.clients.check("while a node joined");
        let has_moved = |key: &String| self.cluster.homes(0, 0, key)[0] == new;
        assert!(self.clients.keys().any(has_moved), "the new node is not the first home node of any key");
    }

    fn leave(&mut self) {
        let others = self.others();
        self.clients.run_during(|| {
            self.cluster.connect(VICTIM).done("DYN.LEAVE");
            self.cluster.wait_until_stable(&others);
            self.cluster.nodes[VICTIM].wait_until_ended();
        });
        self.clients.check("while a node left");
    }

    fn others(&self) -> Vec<usize> {
        (0..self.cluster.nodes.len()).filter(|node| *node != VICTIM).collect()
    }
}

#[test]
fn every_write_command_is_sent_or_exempt() {
    let cluster = Cluster::single(&[]);
    let table = cluster.connect(0).done("COMMAND");
    let rows = table.items().iter().flat_map(|row| row.items()[9].items().iter().chain([row]));
    let is_write = |row: &&Value| row.items()[2].items().iter().any(|flag| flag.text() == "write");
    let writes: BTreeSet<String> = rows.filter(is_write).map(|row| row.items()[0].text().to_uppercase()).collect();
    let templates: Vec<&str> = kinds().iter().flat_map(|kind| kind.writes).chain(ANY_TYPE_WRITES).copied().collect();
    let is_sent = |name: &str| templates.iter().any(|template| template.starts_with(&(name.replace('|', " ") + " ")));
    let unsent: BTreeSet<&str> = writes.iter().map(String::as_str).filter(|name| !is_sent(name)).collect();
    let exempt: BTreeSet<&str> = EXEMPT.iter().flat_map(|(names, _)| names.split(' ')).collect();
    assert_eq!(unsent, exempt, "each write command needs either a template or an exemption in commands.rs");
}

/// A failure here is a mistake in the checker.
#[test]
fn on_redis() {
    for reference in [Reference::Redis7, Reference::Redis8, Reference::Valkey] {
        let Some(server) = reference.start() else { continue };
        let kinds = kinds().into_iter().filter(|kind| kind.model == reference).collect();
        let mut clients = Clients::new(kinds, vec![server.address], CLIENTS, str::to_owned);
        clients.run(2);
        clients.check(&format!("on {reference:?}"));
    }
}

/// A failure here is a reply that differs from Redis's, and not a race between clients.
#[test]
fn with_one_client() {
    let cluster = Cluster::single(&[]);
    let mut clients = Clients::new(kinds(), vec![cluster.nodes[0].address], 1, str::to_owned);
    clients.run(4);
    clients.check("with one client");
}

#[test]
fn on_one_node_with_two_threads() {
    let cluster = Cluster::single(&[("io-threads", "2")]);
    let mut clients = Clients::new(kinds(), vec![cluster.nodes[0].address], CLIENTS, str::to_owned);
    clients.run(6);
    clients.run_beside_slow_script();
    clients.check("on one node");
}

fn through_a_restart(nodes: usize, quorums: &[(&str, &str)]) -> Test {
    let mut test = Test::start(nodes, quorums);
    test.stay_healthy();
    test.crash();
    test.restart();
    test
}

#[test]
fn on_three_nodes() {
    through_a_restart(3, &[]).join();
}

/// Here some nodes hold no copy of a key, and fallback nodes store the writes that the crashed node misses.
#[test]
fn on_five_nodes() {
    through_a_restart(5, &[]).join();
}

/// Drafts need DW = 0, so here every write takes the route that is otherwise only the fallback.
#[test]
fn with_durable_writes() {
    through_a_restart(3, &[("dw", "1")]);
}

/// Drafts also need R = 2. Here a quorum needs two nodes besides the first home node.
#[test]
fn with_five_replicas() {
    through_a_restart(5, &[("n", "5"), ("r", "3"), ("w", "3")]);
}

#[test]
fn while_the_first_home_leaves() {
    Test::start(5, &[]).leave();
}

#[test]
fn while_the_first_home_rebuilds() {
    let mut test = Test::start(3, &[]);
    test.crash();
    std::fs::remove_dir_all(test.cluster.nodes[VICTIM].dir.join("objects")).expect("the store can be removed");
    test.restart();
    assert_eq!(test.cluster.info(VICTIM, "disk_losses"), 1);
}

fn reorder_regions(sizes: &[usize], round_trip_ms: u64) {
    let (world, mut names) = (World::start(sizes, skew_clocks), NAMES[..sizes.len()].to_vec());
    world.cluster.set_policy(0, 0, "KIND exact");
    let addresses = world.cluster.nodes.iter().map(|node| node.address).collect();
    let mut clients = Clients::new(kinds(), addresses, CLIENTS, str::to_owned);
    world.set_round_trip(round_trip_ms);
    names.rotate_left(1);
    clients.run_during(|| world.name_regions(&names));
    clients.check("while the regions were reordered");
    assert!(world.regions[1].contains(&world.cluster.homes(0, 0, "key")[0]));
}

#[test]
fn while_two_regions_are_reordered() {
    reorder_regions(&[3, 2], 70);
}

#[test]
#[ignore = "takes several minutes, because most commands cross the long links"]
fn while_more_or_distant_regions_are_reordered() {
    reorder_regions(&[2, 2, 2], 70);
    reorder_regions(&[2, 2], 250);
    reorder_regions(&[2, 1, 2], 250);
}
