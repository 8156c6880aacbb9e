//! Runs concurrent clients, and checks the history that they record.
//!
//! The clients work in teams. In each round, all clients of a team use the same pair of keys, each through a random
//! node. One of them then reads both keys. A pair is used again and again, so a node that takes it over must know its
//! earlier writes.

use super::checker::Checker;
use super::client::Client;
use super::commands::Kind;
use super::history::Form;
use super::model::Model;
use super::workload::{Sequence, Workload};
use crate::harness::random::Random;
use crate::harness::reference::Reference;
use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::{Arc, Barrier};
use std::thread;
use std::time::{Duration, Instant};

/// The number of teams. They work on different pairs at the same time, because most of a round is spent waiting.
const TEAMS: usize = 6;
/// A team's shortest pause between rounds during an event. It limits the CPU time that a long event costs.
const PAUSE: Duration = Duration::from_millis(150);
/// How many violations a failure prints.
const VIOLATIONS_SHOWN: usize = 2;

fn variable(name: &str) -> u64 {
    std::env::var(name).map_or(1, |value| value.parse().unwrap_or_else(|_| panic!("{name} must be a number")))
}

/// All clients, and what they have recorded.
pub struct Clients {
    teams: Vec<Team>,
    models: HashMap<Reference, Model>,
}

impl Clients {
    /// Creates a pair of keys of each kind. `first_key` turns a prefix into the name of the pair's first key.
    /// A kind is skipped if its model is not installed.
    pub fn new(
        mut kinds: Vec<Kind>,
        nodes: Vec<SocketAddr>,
        team_size: usize,
        first_key: impl Fn(&str) -> String,
    ) -> Clients {
        let needed: HashSet<Reference> = kinds.iter().map(|kind| kind.model).collect();
        let mut models: HashMap<Reference, Model> =
            needed.into_iter().filter_map(|reference| Some((reference, Model::start(reference)?))).collect();
        kinds.retain(|kind| models.contains_key(&kind.model));
        let (start, mut seeds) = (Instant::now(), Random::new(variable("LINEARIZABLE_SEED")));
        let clients = || (0..team_size).map(|number| Client::new(number, start)).collect();
        let team = |_| Team { nodes: nodes.clone(), clients: clients(), pairs: Vec::new(), rounds: 0 };
        let mut teams: Vec<Team> = (0..TEAMS).map(team).collect();
        for (at, kind) in kinds.into_iter().enumerate() {
            let model = models.get_mut(&kind.model).expect("the model is running");
            let keys = [first_key(&format!("{}:a", kind.name)), format!("{}:b", kind.name)];
            let (team, dump) = (&mut teams[at % TEAMS], model.dump_after(&kind.fill));
            let workload = Workload::new(keys.clone(), kind, dump, Random::new(seeds.next()));
            team.pairs.push(Pair { workload, checker: Checker::new(keys) });
            team.send(at / TEAMS, |workload, _| vec![workload.create()]);
        }
        Clients { teams, models }
    }

    pub fn keys(&self) -> impl Iterator<Item = &String> {
        self.teams.iter().flat_map(|team| &team.pairs).flat_map(|pair| &pair.workload.keys)
    }

    /// Lets the clients use another node as soon as it serves commands.
    pub fn add_node(&mut self, address: SocketAddr) {
        self.teams.iter_mut().for_each(|team| team.nodes.push(address));
    }

    /// Runs this many rounds on each pair.
    pub fn run(&mut self, rounds: usize) {
        thread::scope(|scope| {
            for team in &mut self.teams {
                scope.spawn(move || team.run(rounds));
            }
        });
    }

    /// Runs one round with a slow script on the counters, which are the first pair.
    pub fn run_beside_slow_script(&mut self) {
        self.teams[0].send_and_inspect(0, Workload::round_with_slow_script);
    }

    /// Runs rounds until `event` returns, and then one more on each pair.
    pub fn run_during(&mut self, event: impl FnOnce()) {
        thread::scope(|scope| {
            // A panic in `event` also drops this, so the clients always stop.
            let running = Arc::new(());
            for team in &mut self.teams {
                let running = Arc::downgrade(&running);
                scope.spawn(move || {
                    while running.strong_count() > 0 {
                        let started = Instant::now();
                        team.next_round();
                        // On a slow machine, the clients would otherwise starve the event.
                        thread::sleep(PAUSE.max(started.elapsed() * 2));
                    }
                    team.run(1);
                });
            }
            event();
        });
    }

    /// Panics unless the history so far is valid. `when` describes its latest part.
    pub fn check(&mut self, when: &str) {
        let pairs = self.teams.iter_mut().flat_map(|team| &mut team.pairs);
        let check = |pair: &mut Pair| {
            pair.checker.check(self.models.get_mut(&pair.workload.kind.model).expect("the model is running")).err()
        };
        let mut violations: Vec<String> = pairs.filter_map(check).collect();
        let operations = || self.teams.iter().flat_map(|team| &team.pairs).flat_map(|pair| pair.checker.operations());
        let clients = self.teams.iter().flat_map(|team| &team.clients);
        let failures: Vec<&String> = clients.flat_map(|client| &client.failures).collect();
        let all = operations().count();
        let watched = operations().filter(|operation| operation.action.form == Form::Watch).count();
        println!("{when}: {all} operations so far, {watched} commits after WATCH, {} errors", failures.len());
        failures.iter().rev().take(10).for_each(|failure| println!("  {failure}"));
        violations.sort_by_key(String::len);
        assert!(
            violations.is_empty(),
            "{when}, {} pairs of keys had no valid order (LINEARIZABLE_SEED={})\n\n{}\n",
            violations.len(),
            variable("LINEARIZABLE_SEED"),
            violations[..violations.len().min(VIOLATIONS_SHOWN)].join("\n\n")
        );
        assert!(failures.len() * 50 <= all, "{when}, too many operations failed for the check to mean much");
    }
}

struct Pair {
    workload: Workload,
    checker: Checker,
}

struct Team {
    nodes: Vec<SocketAddr>,
    clients: Vec<Client>,
    pairs: Vec<Pair>,
    rounds: usize,
}

impl Team {
    fn run(&mut self, rounds: usize) {
        (0..rounds * variable("LINEARIZABLE_ROUNDS") as usize * self.pairs.len()).for_each(|_| self.next_round());
    }

    fn next_round(&mut self) {
        self.send_and_inspect(self.rounds % self.pairs.len(), Workload::round);
        self.rounds += 1;
    }

    fn send_and_inspect(&mut self, pair: usize, draw: fn(&mut Workload, usize) -> Vec<Sequence>) {
        self.send(pair, draw);
        self.send(pair, |workload, _| vec![workload.inspect()]);
    }

    /// Draws up to one sequence for each client, sends them all at once, and records them as a round.
    fn send(&mut self, pair: usize, draw: fn(&mut Workload, usize) -> Vec<Sequence>) {
        let Pair { workload, checker } = &mut self.pairs[pair];
        let sequences = draw(workload, self.clients.len());
        let (nodes, keys, barrier) = (&self.nodes, &workload.keys, &Barrier::new(sequences.len()));
        thread::scope(|scope| {
            let mut threads = Vec::new();
            for (client, sequence) in self.clients.iter_mut().zip(&sequences) {
                let node = workload.random.below(nodes.len());
                threads.push(scope.spawn(move || {
                    barrier.wait();
                    client.send(nodes, node, keys, sequence)
                }));
            }
            checker.record(threads.into_iter().flat_map(|thread| thread.join().expect("no client panics")).collect());
        });
    }
}
