//! The simulated clients. In a *round*, a few of them use one pair of keys at once, each through a random node.
//!
//! There are many pairs, and most rounds end without a read. Some writes therefore rest untouched while their copies are
//! lost, and no read repairs them before the next write.

use super::judge::Sample;
use super::scenario::Scenario;
use super::terms::Terms;
use crate::clients::PORT;
use crate::connection::Connection;
use crate::harness::random::Random;
use crate::linearizable::exchange::{self, Wire};
use crate::linearizable::history::{DEADLINE_TOLERANCE, Excuse, Failure, Form, Operation};
use crate::linearizable::workload::{Mix, Race, Sequence, Workload};
use crate::machine::{Machine, name};
use crate::resp::Value;
use crate::run::EPOCH_S;
use futures_util::future::{join, join_all};
use std::cell::{Cell, RefCell};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const PAIRS: usize = 20;

/// The most rounds that run at once.
const TEAMS: usize = 6;

/// A pair with this many writes in doubt is replaced, because the search grows exponentially with them.
const IN_DOUBT_MAX: usize = 4;

const REPLY_TIMEOUT: Duration = Duration::from_secs(20);

/// How often a waiting client looks whether its node has died, or whether it should hurry.
const POLL: Duration = Duration::from_millis(20);

/// This time to live outlasts any run, but has passed on a clock that is ahead.
const BEGIN_SESSION: &str = "EXPIRE $key 1800";

pub struct Pair {
    pub workload: Workload,
    pub operations: Vec<Operation>,
    /// Whether the history ends early, because the [terms](super::terms) promise nothing about the rest.
    pub is_excused: bool,
    /// Whether the element of an interrupted blocking pop may be put back at any time.
    awaits_element: Cell<bool>,
    nodes: Range<usize>,
    /// When the latest round began and ended.
    used: Range<Duration>,
}

impl Pair {
    fn in_doubt(&self) -> usize {
        self.operations.iter().filter(|operation| operation.replies.is_none()).count()
    }
}

/// The clients and the [outage](super::outage) move each other through these phases.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Phase {
    Creating,
    Working,
    Stopping,
    Stopped,
    Inspecting,
    Done,
}

pub struct Clients {
    pub phase: Cell<Phase>,
    /// Whether a fault begins or ends about now. At other times, the clients save CPU time.
    pub is_busy: Cell<bool>,
    /// When a node last ran a transaction unisolated.
    pub unisolated_at: Cell<Duration>,
    pub terms: RefCell<Terms>,
    pub failures: RefCell<Vec<Failure>>,
    /// The pairs that wait for their next round.
    idle: RefCell<Vec<Pair>>,
    retired: RefCell<Vec<Pair>>,
    machines: Vec<Rc<Machine>>,
    kinds: Vec<Sample>,
    mix: Mix,
    /// The groups of nodes within which commands are ordered.
    groups: Vec<Range<usize>>,
    random: RefCell<Random>,
    /// Numbers the sequences and the pairs.
    last_number: Cell<usize>,
    last_time: Cell<Duration>,
}

impl Clients {
    pub fn new(scenario: &Scenario, machines: Vec<Rc<Machine>>) -> Rc<Clients> {
        let (setup, all) = (&scenario.setup, 0..machines.len());
        Rc::new(Clients {
            phase: Cell::new(Phase::Creating),
            is_busy: Cell::new(true),
            unisolated_at: Cell::default(),
            terms: RefCell::default(),
            failures: RefCell::default(),
            idle: RefCell::default(),
            retired: RefCell::default(),
            machines,
            kinds: scenario.kinds.clone(),
            mix: scenario.mix.clone(),
            groups: if setup.kind == "exact" { vec![all] } else { setup.regions.clone() },
            random: RefCell::new(Random::new(!scenario.seed)),
            last_number: Cell::default(),
            last_time: Cell::default(),
        })
    }

    pub async fn run(self: Rc<Clients>) -> turmoil::Result {
        join_all((0..PAIRS).map(|_| self.create())).await;
        self.phase.set(Phase::Working);
        join_all((0..TEAMS).map(|_| self.work())).await;
        self.phase.set(Phase::Stopped);
        while self.phase.get() != Phase::Inspecting {
            sleep(POLL).await;
        }
        join_all(self.take_pairs().into_iter().map(|pair| self.inspect(pair))).await;
        self.phase.set(Phase::Done);
        Ok(())
    }

    pub fn take_pairs(&self) -> Vec<Pair> {
        self.idle.take().into_iter().chain(self.retired.take()).collect()
    }

    /// The simulated time. Each call returns a later one, so that the events of one millisecond keep their order.
    fn now(&self) -> Duration {
        let simulated = turmoil::sim_elapsed().expect("the simulation is running");
        self.last_time.set(simulated.max(self.last_time.get() + Duration::from_nanos(1)));
        self.last_time.get()
    }

    fn next_number(&self) -> usize {
        self.last_number.replace(self.last_number.get() + 1)
    }

    fn below(&self, bound: usize) -> usize {
        self.random.borrow_mut().below(bound)
    }

    async fn create(&self) {
        let ((kind, dump), number) = (self.kinds[self.below(self.kinds.len())].clone(), self.next_number());
        let other_tag = if self.below(3) == 0 { "" } else { "b" };
        let keys = [format!("{}:a{{{number}}}", kind.name), format!("{}:b{{{number}{other_tag}}}", kind.name)];
        // The first region runs all stream writes, so only it orders them with commands such as DEL.
        let nodes = self.groups[if kind.fill.contains("XADD") { 0 } else { self.below(self.groups.len()) }].clone();
        let random = Random::new(self.random.borrow_mut().next());
        let mut workload = Workload::new(keys, kind, self.mix.clone(), dump, random);
        workload.now_s = || EPOCH_S as i64;
        let mut sequence = workload.create();
        if !self.mix.expiries && self.phase.get() == Phase::Creating && self.below(2) == 0 {
            sequence.actions.extend([0, 1].map(|key| workload.plain(Form::Write, BEGIN_SESSION, key)));
        }
        let mut pair = Pair {
            workload,
            operations: Vec::new(),
            is_excused: false,
            awaits_element: Cell::new(false),
            nodes,
            used: self.now()..self.now(),
        };
        self.round(&mut pair, vec![sequence]).await;
        self.idle.borrow_mut().push(pair);
    }

    async fn work(&self) {
        while self.phase.get() == Phase::Working {
            sleep(Duration::from_millis(1 + self.below(100) as u64)).await;
            if !self.is_busy.get() && self.below(16) > 0 {
                continue;
            }
            let at = self.below(self.idle.borrow().len());
            let mut pair = self.idle.borrow_mut().swap_remove(at);
            // While writes would end their pair's check, most pairs rest, and have to survive that time.
            let is_split = self.terms.borrow().may_be_split(self.now());
            if is_split && !pair.is_excused && self.below(40) > 0 {
                self.idle.borrow_mut().push(pair);
                continue;
            }
            if !is_split && (pair.is_excused || pair.in_doubt() >= IN_DOUBT_MAX) {
                self.retired.borrow_mut().push(pair);
                self.create().await;
                continue;
            }
            if self.mix.deadlines && pair.in_doubt() == 0 && self.below(8) == 0 {
                self.race_with_deadline(&mut pair).await;
            } else {
                let clients = [0, 1, 1, 1, 2, 3][self.below(6)];
                let sequences = if clients == 0 { vec![pair.workload.inspect()] } else { pair.workload.round(clients) };
                self.round(&mut pair, sequences).await;
            }
            self.idle.borrow_mut().push(pair);
        }
    }

    /// After recovery, a pair must have the right contents in every region, and must accept writes.
    async fn inspect(&self, mut pair: Pair) {
        let own = std::mem::replace(&mut pair.nodes, 0..self.machines.len());
        let reads = vec![pair.workload.inspect(), pair.workload.inspect()];
        self.round(&mut pair, reads).await;
        pair.nodes = own;
        let writes = pair.workload.round(1);
        self.round(&mut pair, writes).await;
        self.retired.borrow_mut().push(pair);
    }

    async fn round(&self, pair: &mut Pair, sequences: Vec<Sequence>) {
        let began = self.now();
        let sent = join_all(sequences.into_iter().map(|sequence| self.send(pair, sequence, began))).await;
        self.record(pair, began, sent.concat());
    }

    /// Sets a near deadline, and sends one sequence shortly before it and another shortly after it.
    async fn race_with_deadline(&self, pair: &mut Pair) {
        let [left, lead, lag] = [300..600, 0..250, 0..80].map(|range| pair.workload.random.milliseconds(range));
        let began = self.now();
        let Race { set_deadline, before, after } = pair.workload.race(Duration::from_secs(EPOCH_S) + began + left);
        let mut operations = self.send(pair, set_deadline, began).await;
        let period = began + left - DEADLINE_TOLERANCE..self.now().max(began + left) + DEADLINE_TOLERANCE;
        let raced = join(self.send(pair, before, began + left - lead), self.send(pair, after, period.end + lag)).await;
        operations.push(Operation::expiry(&pair.workload.keys, self.next_number(), period, true));
        operations.extend([raced.0, raced.1].concat());
        pair.is_excused |= operations.iter().any(|operation| operation.replies.is_none());
        self.record(pair, began, operations);
    }

    /// Adds a round to the history, as far as the terms promise anything about it.
    fn record(&self, pair: &mut Pair, began: Duration, mut operations: Vec<Operation>) {
        let (terms, keys) = (self.terms.borrow(), &pair.workload.keys);
        let previous = std::mem::replace(&mut pair.used, began..self.now());
        let is_unordered = |Operation { action, sent, .. }: &Operation| {
            let is_divisible = match action.form {
                Form::Read | Form::Write => keys.iter().all(|key| action.uses(key)),
                form => form == Form::Multi,
            };
            terms.may_be_split(*sent)
                || is_divisible && self.unisolated_at.get() >= *sent && terms.may_lack_majority(*sent)
        };
        operations.retain(|operation| operation.action.form != Form::Read || !is_unordered(operation));
        let is_opaque = |operation: &Operation| {
            operation.replies.is_none() && (operation.action.needs_reply() || terms.may_surface(operation.sent))
        };
        pair.is_excused |= operations.iter().any(|operation| is_unordered(operation) || is_opaque(operation))
            || pair.operations.iter().any(|pop| terms.may_repeat_pop(pop) && pop.action.blocks())
            || pair.awaits_element.get()
            || [&previous, &pair.used].iter().any(|round| terms.may_be_dropped(round.start, round.end));
        if !pair.is_excused {
            pair.operations.extend(operations);
        }
    }

    /// Sends a sequence through a running node, if there is one at the given time.
    async fn send(&self, pair: &Pair, sequence: Sequence, at: Duration) -> Vec<Operation> {
        sleep(at.saturating_sub(self.now())).await;
        let up = Vec::from_iter(pair.nodes.clone().filter(|node| self.machines[*node].is_up()));
        let Some(&node) = up.get(self.below(up.len().max(1))) else { return Vec::new() };
        let kills = self.machines[node].kills.get();
        let Ok(Ok(connection)) = timeout(5 * POLL, Connection::open((name(node), PORT))).await else {
            assert_ne!(self.phase.get(), Phase::Inspecting, "node {node} accepts no connection");
            return Vec::new();
        };
        let mut wire = Simulated { clients: self, connection, node, kills };
        let (operations, failures) =
            exchange::send(&mut wire, node, self.next_number(), &sequence, &pair.workload.keys).await;
        if sequence.actions.iter().any(|action| action.blocks() && action.needs_reply())
            && self.terms.borrow().may_interrupt_pop(node, at, self.now())
        {
            pair.awaits_element.set(true);
        }
        let mut excuses = self.terms.borrow().excuses(node, &sequence);
        // A node that has left the cluster closes its connections.
        excuses.extend(self.machines[node].gone.get().then_some(Excuse::FaultyNode));
        self.failures.borrow_mut().extend(failures.into_iter().map(|failure| failure.excused_by(excuses.clone())));
        operations
    }
}

struct Simulated<'a> {
    clients: &'a Clients,
    connection: Connection,
    node: usize,
    /// The machine's number of kills when the connection was opened.
    kills: u64,
}

impl Wire for Simulated<'_> {
    fn now(&self) -> Duration {
        self.clients.now()
    }

    async fn write(&mut self, bytes: &[u8]) {
        let _ = self.connection.write(bytes).await;
    }

    async fn read(&mut self) -> io::Result<Value> {
        let (machine, limit) = (&self.clients.machines[self.node], self.now() + REPLY_TIMEOUT);
        while self.now() < limit {
            match timeout(POLL, self.connection.receive()).await {
                Ok(reply) => return reply,
                // A simulated machine resets no connections when its node dies.
                Err(_) if machine.kills.get() != self.kills => return Err(ErrorKind::ConnectionReset.into()),
                Err(_) => {}
            }
        }
        Err(if machine.is_up() { ErrorKind::WouldBlock } else { ErrorKind::ConnectionReset }.into())
    }

    fn may_lack_quorum(&self) -> bool {
        self.clients.terms.borrow().excuse_of(self.node).is_some()
    }
}
