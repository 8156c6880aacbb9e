//! Runs concurrent clients, and checks the history that they record.
//!
//! The clients work in teams. In each round, all clients of a team use the same pair of keys, each through a random
//! node. One of them then reads both keys. A pair is used again and again, so a node that takes it over must know its
//! earlier writes.
//!
//! A team does not wait for its client at a faulty node, so the others keep changing the keys while that client hangs.

use super::checker::Checker;
use super::client::{Client, Errand};
use super::commands::Kind;
use super::history::Operation;
use super::model::Model;
use super::report::{Report, Violation};
use super::workload::{Sequence, Workload};
use crate::harness::random::Random;
use crate::harness::reference::Reference;
use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::{Arc, Barrier};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

/// The number of teams. They work on different pairs at the same time, because most of a round is spent waiting.
pub const TEAMS: usize = 6;
/// A team's shortest pause between rounds during an event. It limits the CPU time that a long event costs.
const PAUSE: Duration = Duration::from_millis(150);
/// Once a pair has this many writes in doubt, a faulty node gets only reads. The search grows exponentially with it.
const IN_DOUBT_MAX: usize = 3;

/// A number from the environment. The default is 1.
pub fn variable(name: &str) -> u64 {
    std::env::var(name).map_or(1, |value| value.parse().unwrap_or_else(|_| panic!("{name} must be a number")))
}

/// All clients, and what they have recorded.
pub struct Clients {
    teams: Vec<Team>,
    models: HashMap<Reference, Model>,
    seeds: Random,
    start: Instant,
    /// When the last report was made.
    reported: Duration,
}

impl Clients {
    /// Creates clients that have no keys yet, and starts the models of these kinds.
    pub fn without_keys(kinds: &[Kind], nodes: Vec<SocketAddr>, team_size: usize) -> Clients {
        let needed: HashSet<Reference> = kinds.iter().map(|kind| kind.model).collect();
        let models = needed.into_iter().filter_map(|reference| Some((reference, Model::start(reference)?))).collect();
        let (start, seeds) = (Instant::now(), Random::new(variable("LINEARIZABLE_SEED")));
        let clients = || (0..team_size).map(|_| Client::new(start)).collect();
        let teams = (0..TEAMS).map(|_| Team { nodes: nodes.clone(), idle: clients(), ..Team::default() }).collect();
        Clients { teams, models, seeds, start, reported: Duration::ZERO }
    }

    /// Creates clients, and a pair of keys of each kind. `first_key` turns a prefix into the name of a pair's first key.
    pub fn new(
        kinds: Vec<Kind>,
        nodes: Vec<SocketAddr>,
        team_size: usize,
        first_key: impl FnMut(&str) -> String,
    ) -> Clients {
        let mut clients = Clients::without_keys(&kinds, nodes, team_size);
        clients.use_new_keys(kinds, first_key);
        clients
    }

    /// Creates a pair of keys of each kind whose model is installed. Later rounds use only these pairs.
    pub fn use_new_keys(&mut self, mut kinds: Vec<Kind>, mut first_key: impl FnMut(&str) -> String) {
        kinds.retain(|kind| self.models.contains_key(&kind.model));
        self.teams.iter_mut().for_each(|team| team.retired = team.pairs.len());
        for (at, kind) in kinds.into_iter().enumerate() {
            let model = self.models.get_mut(&kind.model).expect("the model is running");
            let keys = [first_key(&format!("{}:a", kind.name)), format!("{}:b", kind.name)];
            let (team, dump) = (&mut self.teams[at % TEAMS], model.dump_after(&kind.fill));
            let workload = Workload::new(keys.clone(), kind, dump, Random::new(self.seeds.next()));
            team.pairs.push(Pair { workload, checker: Checker::new(keys), sequences: 0, is_violated: false });
            team.send(team.pairs.len() - 1, |workload, _| vec![workload.create()]);
        }
    }

    /// The current time, as the history counts it.
    pub fn now(&self) -> Duration {
        self.start.elapsed()
    }

    /// Names the node whose clients may hang or get errors.
    pub fn set_faulty(&mut self, node: Option<usize>) {
        self.teams.iter_mut().for_each(|team| team.faulty = node);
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

    /// Reads every pair that was ever used, with all clients of its team.
    pub fn inspect_all(&mut self) {
        let draw = |workload: &mut Workload, clients: usize| (0..clients).map(|_| workload.inspect()).collect();
        thread::scope(|scope| {
            for team in &mut self.teams {
                scope.spawn(move || (0..team.pairs.len()).for_each(|pair| team.send(pair, draw)));
            }
        });
    }

    /// Runs rounds until `event` returns, and then one more on each pair.
    pub fn run_during(&mut self, event: impl FnOnce()) {
        self.run_with_pauses(Duration::MAX, event);
    }

    /// Runs rounds like [`Clients::run_during`], but a slow round does not make a team miss the rest of the event.
    pub fn run_steadily_during(&mut self, event: impl FnOnce()) {
        self.run_with_pauses(PAUSE * 3 / 2, event);
    }

    fn run_with_pauses(&mut self, pause_max: Duration, event: impl FnOnce()) {
        thread::scope(|scope| {
            // A panic in `event` also drops this, so the clients always stop.
            let running = Arc::new(());
            for team in self.teams.iter_mut().filter(|team| team.pairs.len() > team.retired) {
                let running = Arc::downgrade(&running);
                scope.spawn(move || {
                    while running.strong_count() > 0 {
                        let started = Instant::now();
                        team.next_round();
                        // On a slow machine, the clients would otherwise starve the event.
                        thread::sleep((started.elapsed() * 2).clamp(PAUSE, pause_max));
                    }
                    team.run(1);
                });
            }
            event();
        });
    }

    /// Checks the history, and reports on its part since the last report.
    pub fn report(&mut self) -> Report {
        let mut report = Report { faulty: self.teams[0].faulty, ..Report::default() };
        for team in &mut self.teams {
            report.failures.extend(team.idle.iter_mut().flat_map(|client| client.failures.drain(..)));
            for pair in team.pairs.iter_mut().filter(|pair| !pair.is_violated) {
                let known = report.operations.len();
                report.operations.extend(pair.checker.operations().filter(|new| new.sent >= self.reported).cloned());
                let model = self.models.get_mut(&pair.workload.kind.model).expect("the model is running");
                if report.operations.len() > known
                    && let Err(window) = pair.checker.check(model)
                {
                    pair.is_violated = true;
                    let (keys, in_doubt) = (pair.workload.keys.clone(), pair.checker.in_doubt().count());
                    report.violations.push(Violation { keys, in_doubt, window });
                }
            }
        }
        report.violations.sort_by_key(|violation| (violation.in_doubt, violation.window.len()));
        self.reported = self.now();
        report
    }

    /// Panics unless the history so far is valid. `when` describes its latest part.
    pub fn check(&mut self, when: &str) {
        let (report, seed) = (self.report(), variable("LINEARIZABLE_SEED"));
        println!("{when}: {report}\n{}", report.details(str::to_owned));
        assert!(report.violations.is_empty(), "{when}, some keys had no valid order (LINEARIZABLE_SEED={seed})");
        let all = self.teams.iter().flat_map(|team| &team.pairs).flat_map(|pair| pair.checker.operations()).count();
        assert!(report.failures.len() * 50 <= all, "{when}, too many operations failed for the check to mean much");
    }
}

struct Pair {
    workload: Workload,
    checker: Checker,
    sequences: usize,
    /// Whether a report has already shown that the history is invalid.
    is_violated: bool,
}

/// A client that is sending a sequence.
struct Busy {
    pair: usize,
    thread: JoinHandle<(Client, Vec<Operation>)>,
}

#[derive(Default)]
struct Team {
    nodes: Vec<SocketAddr>,
    faulty: Option<usize>,
    idle: Vec<Client>,
    at_faulty_node: Option<Busy>,
    pairs: Vec<Pair>,
    /// How many of the first pairs get no more rounds.
    retired: usize,
    rounds: usize,
}

impl Team {
    /// Runs this many rounds on each pair, and waits for every client.
    fn run(&mut self, rounds: usize) {
        let pairs = self.pairs.len() - self.retired;
        (0..rounds * variable("LINEARIZABLE_ROUNDS") as usize * pairs).for_each(|_| self.next_round());
        if let Some(busy) = self.at_faulty_node.take() {
            self.finish(busy);
        }
    }

    fn next_round(&mut self) {
        self.send_and_inspect(self.retired + self.rounds % (self.pairs.len() - self.retired), Workload::round);
        self.rounds += 1;
    }

    fn send_and_inspect(&mut self, pair: usize, draw: fn(&mut Workload, usize) -> Vec<Sequence>) {
        self.send(pair, draw);
        self.send(pair, |workload, _| vec![workload.inspect()]);
    }

    /// Draws up to one sequence for each idle client, sends them all at once, and waits for those at healthy nodes.
    fn send(&mut self, pair: usize, draw: fn(&mut Workload, usize) -> Vec<Sequence>) {
        if let Some(busy) = self.at_faulty_node.take_if(|busy| busy.thread.is_finished()) {
            self.finish(busy);
        }
        let sequences = draw(&mut self.pairs[pair].workload, self.idle.len());
        let (barrier, mut awaited) = (Arc::new(Barrier::new(sequences.len())), Vec::new());
        for sequence in sequences {
            let errand = self.errand(pair, sequence);
            let is_awaited = self.faulty != Some(errand.preferred);
            let (mut client, barrier) = (self.idle.pop().expect("a client is idle"), barrier.clone());
            let thread = thread::spawn(move || {
                barrier.wait();
                let operations = client.send(errand);
                (client, operations)
            });
            match is_awaited {
                true => awaited.push(Busy { pair, thread }),
                false => self.at_faulty_node = Some(Busy { pair, thread }),
            }
        }
        awaited.into_iter().for_each(|busy| self.finish(busy));
    }

    /// Chooses a node. A faulty node gets only sequences that the checker could handle if their replies were lost.
    fn errand(&mut self, pair: usize, sequence: Sequence) -> Errand {
        let Pair { workload, checker, sequences, .. } = &mut self.pairs[pair];
        let may_write = checker.in_doubt().count() < IN_DOUBT_MAX && variable("LINEARIZABLE_FAULTY_WRITES") > 0;
        let may_fail = sequence
            .actions
            .iter()
            .all(|action| action.is_read() || may_write && !action.is_random() && !action.may_be_put_back());
        let healthy: Vec<usize> = (0..self.nodes.len()).filter(|node| self.faulty != Some(*node)).collect();
        let preferred = match self.faulty {
            Some(node) if may_fail && self.at_faulty_node.is_none() && workload.random.below(3) == 0 => node,
            _ => *workload.random.pick(&healthy),
        };
        *sequences += 1;
        let (keys, nodes) = (workload.keys.clone(), self.nodes.clone());
        Errand { number: *sequences, sequence, keys, nodes, preferred, faulty: self.faulty }
    }

    fn finish(&mut self, Busy { pair, thread }: Busy) {
        let (client, operations) = thread.join().expect("no client panics");
        self.idle.push(client);
        self.pairs[pair].checker.record(operations);
    }
}
