//! One faulty node or link changes no answer, and the clients of healthy nodes get no error.
//!
//! A cluster with default settings suffers each of the [`FAULTS`] in turn, and heals in between. Each fault gets new
//! keys of a few kinds, and a whole run covers every kind. All keys are read again after the replicas have converged.
//!
//! | variable | effect |
//! |---|---|
//! | `LINEARIZABLE_SEED=7` | selects the victims, the durations, the kinds and the commands |
//! | `LINEARIZABLE_FAULTS=kill,kill,overload` | runs these faults; the default is all except `none` |
//! | `LINEARIZABLE_KINDS=json,counter` | uses only these kinds of keys |
//! | `LINEARIZABLE_FAULTY_WRITES=0` | sends only reads to the faulty node, so that no write should be in doubt |

use super::clients::{Clients, TEAMS, variable};
use super::commands::Kind;
use super::faults::{FAULTS, Fault};
use super::{CLIENTS, delay_links, kinds, skew_clocks};
use crate::harness::cluster::{CHANGE_SECONDS, Cluster};
use crate::harness::random::Random;
use crate::harness::still_disk::StillDisk;
use crate::harness::{info, wait};
use std::time::UNIX_EPOCH;

/// How many of the lines that a node has logged during a fault are shown after a failure.
const LOG_LINES_SHOWN: usize = 12;

/// Returns the items that an environment variable lists, if it is set.
fn chosen<T: Clone>(variable: &str, all: &[T], name_of: impl Fn(&T) -> &str) -> Option<Vec<T>> {
    let names: Vec<&str> = all.iter().map(name_of).collect();
    let find = |name: &str| match names.iter().position(|known| *known == name) {
        Some(at) => all[at].clone(),
        None => panic!("{variable} contains {name}, which is not one of {names:?}"),
    };
    Some(std::env::var(variable).ok()?.split(',').map(find).collect())
}

struct Test {
    /// The disk that can hang. It is dropped first, because a node cannot exit while its disk hangs.
    disk: Option<StillDisk>,
    node_with_disk: usize,
    cluster: Cluster,
    clients: Clients,
    kinds: Vec<Kind>,
    random: Random,
    /// A line for each step, and whether the step passed.
    results: Vec<(String, bool)>,
}

impl Test {
    fn start(nodes: usize, needs_disk: bool) -> Test {
        let mut random = Random::new(variable("LINEARIZABLE_SEED") * 10 + nodes as u64);
        let mut kinds = chosen("LINEARIZABLE_KINDS", &kinds(), |kind| &kind.name).unwrap_or_else(kinds);
        kinds.sort_by_cached_key(|_| random.next());
        let (mut cluster, node_with_disk) = (Cluster::prepared_linked(nodes, &[]), random.below(nodes));
        let disk = needs_disk.then(|| StillDisk::mount(&cluster.nodes[node_with_disk].dir, 2048)).flatten();
        skew_clocks(&mut cluster);
        cluster.start_and_settle();
        delay_links(&cluster);
        let clients = Clients::without_keys(&kinds, cluster.nodes.iter().map(|node| node.address).collect(), CLIENTS);
        Test { disk, node_with_disk, cluster, clients, kinds, random, results: Vec::new() }
    }

    fn suffer(&mut self, name: &str, fault: Fault) {
        let victim = match fault {
            Fault::HungDisk if self.disk.is_none() => return,
            Fault::HungDisk => self.node_with_disk,
            _ => self.random.below(self.cluster.nodes.len()),
        };
        let homes = self.create_keys(name, victim);
        let logged: Vec<usize> = self.cluster.nodes.iter().map(|node| node.log().lines().count()).collect();
        let (began, mut step) = (self.clients.now(), String::new());
        let (time, timer) = (UNIX_EPOCH.elapsed().expect("it is after 1970"), std::time::Instant::now());
        println!(
            "\n== {name} at node {victim}: {} ms is second {:.3} in the logs",
            began.as_millis(),
            time.as_secs_f64() % 60.0
        );
        self.clients.set_faulty(fault.excuses_victim().then_some(victim));
        self.clients.run_steadily_during(|| {
            let now_ms = || (began + timer.elapsed()).as_millis();
            let victim = fault.inflict(&mut self.cluster, &homes, self.disk.as_ref(), &mut self.random);
            let ended_ms = now_ms();
            wait_until_healed(&mut self.cluster);
            step = format!("{name} at {victim} ({}..{ended_ms} ms, healed at {} ms)", began.as_millis(), now_ms());
        });
        if !self.check(&step) {
            for (at, node) in self.cluster.nodes.iter().enumerate() {
                node.log().lines().skip(logged[at]).take(LOG_LINES_SHOWN).for_each(|line| println!("log {at}: {line}"));
            }
        }
        self.clients.set_faulty(None);
    }

    /// Gives each team a pair whose first key is stored on the victim. Most of these keys have the returned home nodes,
    /// of which the victim is the first.
    fn create_keys(&mut self, fault: &str, victim: usize) -> Vec<usize> {
        let step = self.results.len();
        let kinds = (step * TEAMS..(step + 1) * TEAMS).map(|number| {
            let kind = &self.kinds[number % self.kinds.len()];
            Kind { name: format!("{fault}:{number}:{}", kind.name), ..kind.clone() }
        });
        let tag = self.cluster.key_where(&step.to_string(), |homes| homes[0] == victim);
        self.clients.use_new_keys(kinds.collect(), |prefix| match self.random.below(3) {
            0 => self.cluster.key_where(prefix, |homes| homes.contains(&victim)),
            _ => format!("{prefix}{{{tag}}}"),
        });
        self.cluster.homes(0, 0, &tag)
    }

    /// Repair can spread a write that only the victim had stored, and so hide an acknowledged one long after the fault.
    fn converge(&mut self) {
        println!("\n== after repair");
        wait::until("the replicas converge", CHANGE_SECONDS, || {
            !self.cluster.connect(0).run("DYN.STABLE 15000").is_error()
        });
        self.clients.inspect_all();
        self.check("after repair");
    }

    /// Returns whether the latest step has passed.
    fn check(&mut self, step: &str) -> bool {
        let report = self.clients.report();
        let has_passed = report.violations.is_empty() && report.errors_at_healthy_nodes() == 0;
        let line = format!("{} {step}: {report}", if has_passed { "passed" } else { "FAILED" });
        println!("{line}");
        println!("{}", report.details(|key| format!("{key} (home nodes {:?})", self.cluster.homes(0, 0, key))));
        self.results.push((line, has_passed));
        has_passed
    }
}

fn wait_until_healed(cluster: &mut Cluster) {
    cluster.start_and_settle();
    for node in 0..cluster.nodes.len() {
        for (field, healthy) in [("disk_writable", 1), ("first_home_stepped_back", 0)] {
            let what = format!("node {node} reports {field}:{healthy}");
            wait::until(&what, CHANGE_SECONDS, || info::number(cluster, node, field) == healthy);
        }
    }
}

fn survives_each_fault(nodes: usize) {
    let faults = chosen("LINEARIZABLE_FAULTS", &FAULTS, |(name, _)| name).unwrap_or_else(|| FAULTS[1..].to_vec());
    let mut test = Test::start(nodes, faults.iter().any(|(_, fault)| *fault == Fault::HungDisk));
    faults.into_iter().for_each(|(name, fault)| test.suffer(name, fault));
    test.converge();
    let (lines, passed): (Vec<String>, Vec<bool>) = test.results.drain(..).unzip();
    // The relevant log lines have been printed. A panic would add the end of each running node's log.
    drop(test);
    let seed = variable("LINEARIZABLE_SEED");
    assert!(!passed.contains(&false), "on {nodes} nodes with LINEARIZABLE_SEED={seed}:\n  {}", lines.join("\n  "));
}

#[test]
fn on_three_nodes() {
    survives_each_fault(3);
}

#[test]
fn on_five_nodes() {
    survives_each_fault(5);
}
