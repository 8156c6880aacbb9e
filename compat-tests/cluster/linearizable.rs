//! Writes that depend on a key's state are linearizable among themselves, whichever nodes the clients use.
//!
//! Clients send random writes to the same key at the same time ([`workload`], [`clients`]). When they have finished, the
//! test reads every key. It then searches for an order of each key's commands ([`checker`]) in which a real Redis
//! ([`model`]) returns the same replies. Reads and plain `SET` make no such promise, so they never run concurrently.
//!
//! `LINEARIZABLE_SEED` selects other commands. The interleaving still depends on the machine.

mod checker;
mod clients;
mod history;
mod model;
mod workload;

use crate::harness::cluster::Cluster;
use crate::harness::node::binary;
use crate::harness::resp::Value;
use crate::harness::{info, wait};
use clients::Clients;
use model::Model;
use std::collections::BTreeSet;
use std::process::Command;
use workload::{EXEMPT, Key, kinds};

/// How long a rebuild may take.
const REBUILD_SECONDS: u64 = 120;

/// A node that only waits for a CPU must not look unreachable, because the guarantee would then not apply.
fn settings() -> Vec<(&'static str, &'static str)> {
    let help = Command::new(binary()).arg("--help").output().expect("the server prints its help").stdout;
    let help = String::from_utf8_lossy(&help);
    let patient =
        [("first-home-timeout-ms", "10000"), ("request-timeout-ms", "15000"), ("suspicion-timeout-ms", "15000")];
    // `COMPAT_BINARY` may be a release that lacks a setting.
    patient.into_iter().filter(|(name, _)| help.contains(name)).collect()
}

/// A cluster, and clients that have written one key of each kind.
struct Test {
    cluster: Cluster,
    clients: Clients,
    model: Model,
    seed: u64,
}

impl Test {
    /// With `first_home`, that node is the first home node of every key.
    fn start(nodes: usize, first_home: Option<usize>) -> Test {
        let seed = std::env::var("LINEARIZABLE_SEED").map_or(1, |seed| seed.parse().expect("the seed is a number"));
        let cluster = Cluster::start(nodes, &settings());
        let mut model = Model::start();
        let keys = kinds().into_iter().map(|kind| {
            let mut names = (0..).map(|number| format!("{}:{number}", kind.name));
            let name = names.find(|name| first_home.is_none_or(|node| cluster.homes(0, 0, name)[0] == node));
            Key { name: name.expect("there is always another name"), dump: model.dump_after(&kind.fill), kind }
        });
        let clients = Clients::new(keys.collect(), cluster.nodes.iter().map(|node| node.address).collect(), seed);
        Test { cluster, clients, model, seed }
    }

    /// Runs `event` while the clients write.
    fn during(&mut self, event: impl FnOnce(&mut Cluster)) {
        self.clients.write_during(|| event(&mut self.cluster));
    }

    /// Kills a node while no command is running, because a write that it left unfinished may surface at any later time.
    /// The clients then continue without it, so its copies become stale.
    fn kill(&mut self, victim: usize) {
        self.cluster.nodes[victim].kill9();
        let others: Vec<usize> = (0..self.cluster.nodes.len()).filter(|node| *node != victim).collect();
        others.iter().for_each(|node| self.cluster.wait_until_reachable(*node, &others));
        self.clients.write_each_key(1);
    }

    fn check(mut self) {
        let running = self.cluster.nodes.iter().filter(|node| node.runs());
        running.for_each(|node| self.clients.read_each_key(node.address));
        let (mut violations, mut all, mut unknown) = (Vec::new(), 0, 0);
        for (key, history) in self.clients.into_histories() {
            all += history.len();
            unknown += history.iter().filter(|operation| operation.reply.is_none()).count();
            if let Err(violation) = checker::check(&mut self.model, &key, history) {
                violations.push(format!("{key} is not linearizable:\n{violation}"));
            }
        }
        println!("{all} commands, {unknown} with an unknown outcome");
        assert!(violations.is_empty(), "LINEARIZABLE_SEED={}\n{}", self.seed, violations.join("\n"));
        assert!(unknown * 50 <= all, "too many outcomes are unknown for the check to mean much");
    }
}

#[test]
fn every_write_command_is_sent_or_exempt() {
    let cluster = Cluster::single(&[]);
    let described = cluster.connect(0).done("COMMAND");
    let is_write = |command: &&Value| command.items()[2].items().iter().any(|flag| flag.text() == "write");
    let writes = described.items().iter().filter(is_write).map(|command| command.items()[0].text().to_uppercase());
    let templates = kinds().into_iter().flat_map(|kind| kind.writes).chain(workload::ANY_TYPE.iter().copied());
    let sent = templates.filter_map(|template| template.split(' ').next());
    let exempt = EXEMPT.iter().flat_map(|(names, _)| names.split(' '));
    let (writes, listed): (BTreeSet<String>, BTreeSet<String>) =
        (writes.collect(), sent.chain(exempt).map(str::to_owned).collect());
    let different: Vec<&String> = writes.symmetric_difference(&listed).collect();
    assert!(different.is_empty(), "linearizable/workload.rs and COMMAND disagree about {different:?}");
}

fn in_a_healthy_cluster(nodes: usize) {
    let mut test = Test::start(nodes, None);
    // Large collections are deleted and restored at random, so at some moments there is none.
    let mut was_paged = false;
    for _ in 0..8 {
        test.clients.write_each_key(1);
        was_paged |= info::total(&test.cluster, "indexes_bytes") > 0;
    }
    assert!(was_paged, "no collection was large enough to be paged");
    test.check();
}

/// A failure here points to a difference from Redis, or to a mistake in this test, and not to the routing.
#[test]
fn on_one_node() {
    in_a_healthy_cluster(1);
}

#[test]
fn on_three_nodes() {
    in_a_healthy_cluster(3);
}

#[test]
fn on_five_nodes() {
    in_a_healthy_cluster(5);
}

#[test]
fn while_a_node_joins() {
    let mut test = Test::start(3, None);
    let seeds = test.cluster.nodes[0].bus.to_string();
    // The weight makes it the first home node of many keys.
    let address = test.cluster.add(&seeds, &[settings(), vec![("weight", "8")]].concat()).address;
    test.clients.add_node(address);
    test.during(|cluster| {
        cluster.nodes[3].restart();
        cluster.wait_until_stable(&[0, 1, 2, 3]);
    });
    let has_moved = |key: &Key| test.cluster.homes(0, 0, &key.name)[0] == 3;
    assert!(test.clients.keys().iter().any(has_moved), "the new node is not the first home node of any key");
    test.check();
}

#[test]
fn while_the_first_home_leaves() {
    let mut test = Test::start(5, Some(4));
    test.during(|cluster| {
        cluster.connect(4).done("DYN.LEAVE");
        cluster.wait_until_stable(&[0, 1, 2, 3]);
        cluster.nodes[4].wait_until_ended();
    });
    test.check();
}

#[test]
fn while_the_first_home_rebuilds() {
    let mut test = Test::start(3, Some(2));
    test.kill(2);
    std::fs::remove_dir_all(test.cluster.nodes[2].dir.join("objects")).expect("the store can be removed");
    test.during(|cluster| {
        cluster.start_all();
        assert_eq!(info::number(cluster, 2, "disk_losses"), 1);
        wait::until("the node is rebuilt", REBUILD_SECONDS, || info::number(cluster, 2, "rebuilding") == 0);
    });
    test.check();
}

fn while_the_first_home_returns(nodes: usize) {
    let mut test = Test::start(nodes, Some(2));
    test.kill(2);
    test.during(Cluster::start_all);
    test.check();
}

#[test]
fn while_the_first_home_returns_to_three_nodes() {
    while_the_first_home_returns(3);
}

/// Here fallback nodes have stored the writes that it missed.
#[test]
fn while_the_first_home_returns_to_five_nodes() {
    while_the_first_home_returns(5);
}
