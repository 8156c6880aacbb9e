//! Runs concurrent clients, and checks the history that they record.
//!
//! The clients work in teams. In each round, all clients of a team use the same pair of keys, each through a random
//! node. One of them then reads both keys. A pair is used again and again, so a node that takes it over must know its
//! earlier writes.
//!
//! A team does not wait for its client at a faulty node, so the others keep changing the keys while that client hangs.

use super::checker::{Checker, GAVE_UP};
use super::client::{Client, Errand};
use super::commands::Kind;
use super::history::{Action, DEADLINE_TOLERANCE, Excuse, Form, Operation};
use super::model::Model;
use super::report::{Report, Violation};
use super::workload::{Mix, Race, Sequence, Workload};
use crate::harness::node::Node;
use crate::harness::random::Random;
use crate::harness::reference::Reference;
use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::{Arc, Barrier};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant, UNIX_EPOCH};

/// The number of teams. They work on different pairs at the same time, because most of a round is spent waiting.
pub const TEAMS: usize = 6;
/// A team's shortest pause between rounds during an event. It limits the CPU time that a long event costs.
const PAUSE: Duration = Duration::from_millis(150);
/// Once a pair has this many writes in doubt, a faulty node gets only reads. The search grows exponentially with it.
const IN_DOUBT_MAX: usize = 3;

/// What a pair of keys is promised, given the faults of its home nodes.
#[derive(Clone, Copy, PartialEq)]
pub enum Promise {
    /// The history has a valid order, and healthy nodes return no error.
    Availability,
    /// The history has a valid order. The home nodes suffer two faults, but each key keeps a majority.
    Order,
    /// Every request gets a reply. A key has lost its majority, so its writes may be concurrent.
    Replies,
}

/// The numbers of all nodes, including those that join later.
pub const ALL_NODES: Range<usize> = 0..usize::MAX;

/// The keys of a new pair, and the nodes through which clients use them.
pub struct Placement {
    pub keys: [String; 2],
    pub promise: Promise,
    pub nodes: Range<usize>,
}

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
    pub fn without_keys(kinds: &[Kind], nodes: Vec<SocketAddr>, team_size: usize, seed: u64) -> Clients {
        let needed: HashSet<Reference> = kinds.iter().map(|kind| kind.model).collect();
        let models = needed.into_iter().filter_map(|reference| Some((reference, Model::start(reference)?))).collect();
        let (start, seeds) = (Instant::now(), Random::new(seed));
        let clients = || (0..team_size).map(|_| Client::new(start)).collect();
        let teams = (0..TEAMS).map(|_| Team { nodes: nodes.clone(), idle: clients(), ..Team::default() }).collect();
        Clients { teams, models, seeds, start, reported: Duration::ZERO }
    }

    /// Creates clients, and a pair of keys of each kind. `first_key` turns a prefix into the name of a pair's first key.
    pub fn new(
        kinds: Vec<Kind>,
        nodes: Vec<SocketAddr>,
        team_size: usize,
        mut first_key: impl FnMut(&str) -> String,
    ) -> Clients {
        let mut clients = Clients::without_keys(&kinds, nodes, team_size, variable("LINEARIZABLE_SEED"));
        clients.use_new_keys(kinds, &Mix::default(), |Kind { name, .. }| {
            let keys = [first_key(&format!("{name}:a")), format!("{name}:b")];
            Placement { keys, promise: Promise::Availability, nodes: ALL_NODES }
        });
        clients
    }

    /// Creates a pair of keys of each kind whose model is installed. Later rounds use only these pairs. `place`
    /// chooses the keys.
    pub fn use_new_keys(&mut self, mut kinds: Vec<Kind>, mix: &Mix, mut place: impl FnMut(&Kind) -> Placement) {
        kinds.retain(|kind| self.models.contains_key(&kind.model));
        self.teams.iter_mut().for_each(|team| team.retired = team.pairs.len());
        for (at, kind) in kinds.into_iter().enumerate() {
            let model = self.models.get_mut(&kind.model).expect("the model is running");
            let Placement { keys, promise, nodes } = place(&kind);
            let (team, dump) = (&mut self.teams[at % TEAMS], model.dump_after(&kind.fill));
            let excuse = match promise {
                Promise::Availability => kind.is_huge().then_some(Excuse::HugeCollection),
                Promise::Order | Promise::Replies => Some(Excuse::TwoFaults),
            };
            // A blocking command hides its errors by waiting until its timeout.
            let mix = Mix { blocking: mix.blocking && excuse.is_none(), ..mix.clone() };
            let checker = Checker::new(keys.clone(), kind.bytes);
            let workload = Workload::new(keys, kind, mix, dump, Random::new(self.seeds.next()));
            team.pairs.push(Pair {
                workload,
                checker,
                nodes,
                sequences: 0,
                excuse,
                is_checked: promise != Promise::Replies,
            });
            team.send(team.pairs.len() - 1, |workload, _| vec![workload.create()]);
        }
    }

    /// The moment from which the history counts its times.
    pub fn start(&self) -> Instant {
        self.start
    }

    /// Announces whether a node is down or unreachable in addition to the faulty one.
    pub fn set_outage(&mut self, has_outage: bool) {
        self.teams.iter_mut().for_each(|team| team.has_outage = has_outage);
    }

    /// Names the node whose clients may hang or get errors.
    pub fn set_faulty(&mut self, node: Option<usize>) {
        self.teams.iter_mut().for_each(|team| team.faulty = node);
    }

    pub fn keys(&self) -> impl Iterator<Item = &String> {
        self.teams.iter().flat_map(|team| &team.pairs).flat_map(|pair| &pair.workload.keys)
    }

    /// Lets the clients use these nodes, each as soon as it serves commands.
    pub fn use_nodes(&mut self, nodes: &[Node]) {
        self.teams.iter_mut().for_each(|team| team.nodes = nodes.iter().map(|node| node.address).collect());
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

    /// Reads every pair that was ever used, with all clients of its team and through any node. The cluster must have
    /// converged.
    pub fn inspect_all(&mut self) {
        self.teams
            .iter_mut()
            .flat_map(|team| &mut team.pairs)
            .for_each(|pair| (pair.excuse, pair.nodes) = (None, ALL_NODES));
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
            for pair in team.pairs.iter_mut().filter(|pair| pair.is_checked) {
                let known = report.operations.len();
                report.operations.extend(pair.checker.operations().filter(|new| new.sent >= self.reported).cloned());
                let model = self.models.get_mut(&pair.workload.kind.model).expect("the model is running");
                if report.operations.len() > known
                    && let Err(window) = pair.checker.check(model)
                {
                    pair.is_checked = false;
                    let (keys, in_doubt) = (pair.workload.keys.clone(), pair.checker.in_doubt().count());
                    // The limit of the search suffices only for small values with few writes in doubt.
                    let is_hard = in_doubt >= 2 * IN_DOUBT_MAX || pair.workload.kind.is_large();
                    let list = if is_hard && window.starts_with(GAVE_UP) {
                        &mut report.undecided
                    } else {
                        &mut report.violations
                    };
                    list.push(Violation { keys, in_doubt, window });
                }
            }
        }
        report.violations.sort_by_key(|violation| (violation.in_doubt, violation.window.len()));
        self.reported = self.start.elapsed();
        report
    }

    /// Panics unless the history so far is valid. `when` describes its latest part.
    pub fn check(&mut self, when: &str) {
        let (report, seed) = (self.report(), variable("LINEARIZABLE_SEED"));
        println!("{when}: {report}\n{}", report.details(str::to_owned));
        assert!(
            report.violations.is_empty() && report.undecided.is_empty(),
            "{when}, some keys had no valid order (LINEARIZABLE_SEED={seed})"
        );
        let all = self.teams.iter().flat_map(|team| &team.pairs).flat_map(|pair| pair.checker.operations()).count();
        assert!(report.failures.len() * 50 <= all, "{when}, too many operations failed for the check to mean much");
    }
}

struct Pair {
    workload: Workload,
    checker: Checker,
    nodes: Range<usize>,
    sequences: usize,
    /// Why any command on these keys may fail.
    excuse: Option<Excuse>,
    /// Whether the history must be valid, and no report has shown yet that it is not.
    is_checked: bool,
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
    has_outage: bool,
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
        self.wait_for_faulty_node();
    }

    fn wait_for_faulty_node(&mut self) {
        if let Some(busy) = self.at_faulty_node.take() {
            self.finish(busy);
        }
    }

    fn next_round(&mut self) {
        let pair = self.retired + self.rounds % (self.pairs.len() - self.retired);
        self.rounds += 1;
        let Pair { workload, checker, is_checked, .. } = &mut self.pairs[pair];
        // Large values get fewer rounds, so that they do not overload the machine.
        thread::sleep(Duration::from_micros(workload.kind.bytes as u64 / 4));
        if *is_checked && checker.in_doubt().count() >= 2 * IN_DOUBT_MAX {
            self.send(pair, |workload, _| vec![workload.inspect()]);
        } else if workload.mix.deadlines && !workload.random.one_in(3) {
            self.race_with_deadline(pair);
        } else {
            self.send_and_inspect(pair, Workload::round);
        }
    }

    /// Sets a near deadline, and sends one sequence shortly before it and another shortly after it.
    fn race_with_deadline(&mut self, pair: usize) {
        let (start, workload) = (self.idle[0].start, &mut self.pairs[pair].workload);
        let [left, lead, lag] = [300..600, 0..250, 0..80].map(|range| workload.random.milliseconds(range));
        // The thread may be descheduled between its readings of the two clocks.
        let (earliest, wall_time, mut latest) = (start.elapsed() + left, UNIX_EPOCH.elapsed(), start.elapsed() + left);
        let Race { set_deadline, before, after } = workload.race(wall_time.expect("it is after 1970") + left);
        let sleep_until = |time: Duration| thread::sleep(time.saturating_sub(start.elapsed()));

        let busy = self.begin(pair, set_deadline, 0, None).expect("the client is at a healthy node");
        self.finish(busy);
        let Pair { workload, checker, sequences, .. } = &mut self.pairs[pair];
        // A deadline that is set late, or perhaps never, also takes effect late or never.
        latest = latest.max(start.elapsed()) + DEADLINE_TOLERANCE;
        let is_certain = checker.in_doubt().all(|operation| operation.sequence != *sequences);
        *sequences += 1;
        checker.record(vec![Operation::expiry(
            &workload.keys,
            *sequences,
            earliest - DEADLINE_TOLERANCE..latest,
            is_certain,
        )]);

        sleep_until(earliest - lead);
        let before = self.begin(pair, before, 66, None);
        sleep_until(latest + lag);
        let after = self.begin(pair, after, 0, None);
        before.into_iter().chain(after).for_each(|busy| self.finish(busy));
        self.wait_for_faulty_node();
        self.send(pair, |workload, _| vec![workload.inspect()]);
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
        let barrier = Arc::new(Barrier::new(sequences.len()));
        let begin = |sequence| self.begin(pair, sequence, 33, Some(barrier.clone()));
        let awaited: Vec<Busy> = sequences.into_iter().filter_map(begin).collect();
        awaited.into_iter().for_each(|busy| self.finish(busy));
    }

    /// Lets an idle client send a sequence. Returns the client, unless it has gone to the faulty node.
    fn begin(
        &mut self,
        pair: usize,
        sequence: Sequence,
        faulty_percent: usize,
        barrier: Option<Arc<Barrier>>,
    ) -> Option<Busy> {
        let errand = self.errand(pair, sequence, faulty_percent);
        let is_awaited = self.faulty != Some(errand.preferred);
        let mut client = self.idle.pop().expect("a client is idle");
        let thread = thread::spawn(move || {
            if let Some(barrier) = barrier {
                barrier.wait();
            }
            let operations = client.send(errand);
            (client, operations)
        });
        if is_awaited {
            return Some(Busy { pair, thread });
        }
        self.at_faulty_node = Some(Busy { pair, thread });
        None
    }

    /// Chooses a node. A faulty node gets only sequences that the checker could handle if their replies were lost.
    fn errand(&mut self, pair: usize, sequence: Sequence, faulty_percent: usize) -> Errand {
        let Pair { workload, checker, nodes: allowed, sequences, excuse, .. } = &mut self.pairs[pair];
        let may_write = checker.in_doubt().count() < IN_DOUBT_MAX && variable("LINEARIZABLE_FAULTY_WRITES") > 0;
        let may_fail = sequence.actions.iter().all(|action| action.is_read() || may_write && !action.needs_reply());
        let healthy: Vec<usize> =
            (0..self.nodes.len()).filter(|node| allowed.contains(node) && self.faulty != Some(*node)).collect();
        let preferred = match self.faulty.filter(|node| allowed.contains(node)) {
            Some(node) if may_fail && self.at_faulty_node.is_none() && workload.random.below(100) < faulty_percent => {
                node
            }
            _ => *workload.random.pick(&healthy),
        };
        *sequences += 1;
        let is_undeclared = |action: &Action| matches!(action.form, Form::Script { declares_keys: false, .. });
        let excuse = excuse
            .or(workload.kind.has_large_reply(&sequence).then_some(Excuse::LargeReply))
            .or((self.has_outage && sequence.actions.iter().any(is_undeclared)).then_some(Excuse::UndeclaredKeys));
        let (keys, nodes, allowed) = (workload.keys.clone(), self.nodes.clone(), allowed.clone());
        Errand { number: *sequences, sequence, keys, nodes, allowed, preferred, faulty: self.faulty, excuse }
    }

    fn finish(&mut self, Busy { pair, thread }: Busy) {
        let (client, operations) = thread.join().expect("no client panics");
        self.idle.push(client);
        self.pairs[pair].checker.record(operations);
    }
}
