//! The simulated clients. In a *round*, a few of them use one pair of keys at once, each through a random node.
//!
//! There are many pairs, and most rounds end without a read. Some writes therefore rest untouched while their copies are
//! lost, and no read repairs them before the next write. While a write would end a pair's check, that pair rests too,
//! unless it is one of the few that test such writes. After recovery, those begin a new history from what they hold.

use super::scenario::{Sample, Scenario, Trouble};
use super::terms::{Exception, Homes, Terms, needs_majority};
use crate::clock::EPOCH_S;
use crate::connection::Connection;
use crate::harness::random::Random;
use crate::harness::resp::{Value, request};
use crate::linearizable::exchange::{self, Wire};
use crate::linearizable::history::{Action, DEADLINE_TOLERANCE, Excuse, Failure, Form, Operation, Request};
use crate::linearizable::workload::{Mix, Race, Sequence, Workload};
use crate::machine::{Machine, PORT, name};
use dynamis::domain::key::StorageKey;
use dynamis::dynamo::transaction::homes::voters;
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

/// How many pairs of a seed continue although their next write may end their check.
const VOLUNTEERS: usize = 1;

const REPLY_TIMEOUT: Duration = Duration::from_secs(20);

/// How often a waiting client looks whether its node has died, or whether it should hurry.
const POLL: Duration = Duration::from_millis(20);

/// This time to live outlasts any run, but has passed on a clock that is ahead.
const BEGIN_SESSION: &str = "EXPIRE $key 1800";

pub struct Pair {
    pub workload: Workload,
    pub operations: Vec<Operation>,
    /// Whether the history ends early, because the [terms](super::terms) promise nothing about the rest.
    pub exception: Option<Exception>,
    /// The commands that recreate what such a pair held after recovery, and the index at which its new history begins.
    pub sequel: Option<(Operation, usize)>,

    is_volunteer: bool,
    /// When the first blocking pop began whose element may be put back at any time.
    doubtful_pop: Cell<Option<Duration>>,
    /// The length of the history when such a pop was noticed.
    before_put_back: Option<usize>,
    nodes: Range<usize>,
    /// The home nodes of both keys, since the current round began.
    homes: Homes,
    /// When the latest round with a write began and ended.
    written: Range<Duration>,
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
    /// The keys of all pairs.
    pub keys: RefCell<Vec<String>>,
    /// How many transactions other nodes have committed while a home node of their pair had a full disk.
    pub commits_beside_full_disks: Cell<u64>,
    volunteers: Cell<usize>,
    /// Whether a key needs only the voters of its clients' region.
    has_local_quorums: bool,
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
            keys: RefCell::default(),
            commits_beside_full_disks: Cell::default(),
            volunteers: Cell::default(),
            has_local_quorums: setup.kind != "exact",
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
        join_all((0..PAIRS).map(|_| self.create(self.draw_pair()))).await;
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

    /// The home nodes of some keys in every ring that a node uses. With `near`, these are the voters of its region.
    pub fn homes(&self, keys: &[String], near: Option<usize>) -> Homes {
        let mut lists = Homes::new();
        let views = self.machines.iter().filter_map(|machine| Some(machine.latest_node()?.view()));
        for view in views.filter(|view| view.nodes.len() > 1) {
            let number = |at: &u16| view.nodes[usize::from(*at)].host[1..].parse::<usize>().expect("a machine's name");
            let near = near.and_then(|near| (0..view.nodes.len() as u16).find(|at| number(at) == near));
            let other = view.other.iter().map(|other| (&other.ring, other.policies[0].n));
            for (ring, n) in other.chain([(&view.ring, view.policies[0].n)]) {
                for key in keys {
                    let homes = ring.homes(ring.partitions().of(storage_key(0, key).token()), n.into());
                    lists.insert(match near {
                        Some(_) => voters(homes, 3, near, |at| &view.nodes[usize::from(at)].region)
                            .iter()
                            .map(number)
                            .collect(),
                        None => homes.iter().map(number).collect(),
                    });
                }
            }
        }
        lists
    }

    fn homes_of(&self, pair: &Pair) -> Homes {
        self.homes(&pair.workload.keys, self.has_local_quorums.then_some(pair.nodes.start))
    }

    /// Whether a write to the pair would probably meet an exception now. This also looks up its home nodes.
    fn is_at_risk(&self, pair: &mut Pair) -> bool {
        let (terms, now) = (self.terms.borrow(), self.now());
        pair.homes = self.homes_of(pair);
        terms.endangers(&pair.homes, pair.nodes.clone(), now)
    }

    fn draw_pair(&self) -> Pair {
        let ((kind, dump), number) = (self.kinds[self.below(self.kinds.len())].clone(), self.next_number());
        let other_tag = if self.below(3) == 0 { "" } else { "b" };
        let keys = [format!("{}:a{{{number}}}", kind.name), format!("{}:b{{{number}{other_tag}}}", kind.name)];
        // The first region runs all stream writes, so only it orders them with commands such as DEL.
        let nodes = self.groups[if kind.fill.contains("XADD") { 0 } else { self.below(self.groups.len()) }].clone();
        let random = Random::new(self.random.borrow_mut().next());
        let mut workload = Workload::new(keys, kind, self.mix.clone(), dump, random);
        workload.now_s = || EPOCH_S as i64;
        Pair {
            workload,
            operations: Vec::new(),
            exception: None,
            sequel: None,

            is_volunteer: false,
            doubtful_pop: Cell::new(None),
            before_put_back: None,
            nodes,
            homes: Homes::new(),
            written: Duration::ZERO..Duration::ZERO,
        }
    }

    async fn create(&self, mut pair: Pair) {
        self.keys.borrow_mut().extend(pair.workload.keys.clone());
        let mut sequence = pair.workload.create();
        if !self.mix.expiries && self.phase.get() == Phase::Creating && self.below(2) == 0 {
            sequence.actions.extend([0, 1].map(|key| pair.workload.plain(Form::Write, BEGIN_SESSION, key)));
        }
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
            let (is_at_risk, is_excused) = (self.is_at_risk(&mut pair), pair.exception.is_some());
            let is_spent = pair.in_doubt() >= IN_DOUBT_MAX;
            if !is_at_risk && (is_excused || is_spent) {
                let mut successor = self.draw_pair();
                if !self.is_at_risk(&mut successor) {
                    self.retired.borrow_mut().push(pair);
                    self.create(successor).await;
                    continue;
                }
            }
            if is_at_risk && !is_excused && !pair.is_volunteer && self.volunteers.get() < VOLUNTEERS {
                self.volunteers.set(self.volunteers.get() + 1);
                pair.is_volunteer = true;
            }
            if !is_excused && (is_spent || is_at_risk && !pair.is_volunteer) {
                self.idle.borrow_mut().push(pair);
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
        // A pair can meet an exception after its last round.
        self.record(&mut pair, self.now(), Vec::new());
        if let Some(length) = pair.before_put_back
            && self.terms.borrow().put_back_at >= pair.doubtful_pop.get()
        {
            pair.operations.truncate(length);
            pair.exception = Some(Exception::InterruptedPop);
        }
        if pair.exception.is_some() {
            pair.sequel = Some((self.recreation(&pair).await, pair.operations.len()));
        }
        let own = std::mem::replace(&mut pair.nodes, 0..self.machines.len());
        let reads = vec![pair.workload.inspect(), pair.workload.inspect()];
        self.round(&mut pair, reads).await;
        pair.nodes = own;
        // What an exception has left behind, such as a sibling, may show only after some writes.
        for _ in 0..if pair.sequel.is_some() { 3 } else { 1 } {
            let writes = pair.workload.round(1);
            self.round(&mut pair, writes).await;
        }
        if pair.sequel.is_some() {
            let reads = vec![pair.workload.inspect()];
            self.round(&mut pair, reads).await;
        }
        self.retired.borrow_mut().push(pair);
    }

    /// Reads a pair in both databases, and returns the commands that create the same state in the model.
    async fn recreation(&self, pair: &Pair) -> Operation {
        let node = pair.nodes.clone().find(|node| self.machines[*node].is_up()).expect("the cluster has recovered");
        let mut connection = Connection::open((name(node), PORT)).await.expect("the node accepts connections");
        let mut ask = async |command: Request| {
            connection.write(&request(&command)).await.expect("the node reads requests");
            let reply = timeout(REPLY_TIMEOUT, connection.receive()).await.expect("a reply in time").expect("a reply");
            assert!(!reply.is_error(), "{:?} cannot be read after recovery: {reply}", pair.workload.keys);
            reply
        };
        let (words, mut commands) = (|line: String| Vec::from_iter(line.split(' ').map(Vec::from)), Vec::new());
        for database in [1, 0] {
            ask(words(format!("SELECT {database}"))).await;
            commands.push(words(format!("SELECT {database}")));
            for key in &pair.workload.keys {
                // A dump would have the fields' deadlines in the simulation's calendar, and in a format that Valkey lacks.
                if ask(words(format!("TYPE {key}"))).await == Value::Simple("hash".to_owned()) {
                    let fields = ask(words(format!("HGETALL {key}"))).await;
                    let names = Vec::from_iter(fields.items().iter().step_by(2).map(Value::text));
                    let all = Vec::from_iter(fields.items().iter().map(Value::text)).join(" ");
                    commands.push(words(format!("HSET {key} {all}")));
                    let times =
                        ask(words(format!("HPEXPIRETIME {key} FIELDS {} {}", names.len(), names.join(" ")))).await;
                    for (name, at_ms) in names.iter().zip(times.items()).filter(|(_, at_ms)| at_ms.integer() > 0) {
                        commands.push(words(format!("HPEXPIREAT {key} {} FIELDS 1 {name}", at_ms.integer())));
                    }
                } else if let Value::Bulk(dump) = ask(words(format!("DUMP {key}"))).await {
                    commands.push([words(format!("RESTORE {key} 0")), vec![dump]].concat());
                }
                if let left_ms @ 1.. = ask(words(format!("PTTL {key}"))).await.integer() {
                    commands.push(words(format!("PEXPIRE {key} {left_ms}")));
                }
            }
        }
        let (action, now) = (Action { form: Form::Multi, commands }, self.now());
        Operation { action, sequence: self.next_number(), index: 0, node, sent: now, returned: now, replies: None }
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
        let end = period.end;
        let raced = join(self.send(pair, before, began + left - lead), self.send(pair, after, end + lag)).await;
        operations.push(Operation::expiry(&pair.workload.keys, self.next_number(), period, true));
        operations.extend([raced.0, raced.1].concat());
        if self.has_local_quorums
            && operations.iter().any(|operation| operation.replies.is_none() && operation.sent < end)
        {
            pair.exception.get_or_insert(Exception::DeadlineInDoubt);
        }
        self.record(pair, began, operations);
    }

    /// Adds a round to the history, as far as the terms promise anything about it.
    fn record(&self, pair: &mut Pair, began: Duration, mut operations: Vec<Operation>) {
        if pair.sequel.is_some() {
            return pair.operations.extend(operations);
        }
        let homes = self.homes_of(pair);
        pair.homes.extend(homes);
        let previous = pair.written.clone();
        if operations.iter().any(|operation| !operation.action.is_read()) {
            pair.written = began..self.now();
        }
        let terms = self.terms.borrow();
        let disorder = |Operation { action, sent, .. }: &Operation| {
            let may_lack_majority = action.form != Form::Expiry && !needs_majority(action);
            (may_lack_majority && terms.may_be_split(&pair.homes, pair.nodes.clone(), *sent))
                .then_some(Exception::LostMajority)
        };
        operations.retain(|operation| operation.action.form != Form::Read || disorder(operation).is_none());
        let opacity = |operation: &Operation| {
            (operation.replies.is_none() && operation.action.needs_reply()).then_some(Exception::MissingReply)
        };

        let has_popped = |pop: &Operation| {
            pop.action.blocks() && pop.action.needs_reply() && pop.replies.as_deref() != Some(&[Value::Nil][..])
        };
        let repeatable = pair.operations.iter().find(|pop| terms.may_repeat_pop(pop) && has_popped(pop));
        pair.doubtful_pop.set(pair.doubtful_pop.get().or(repeatable.map(|pop| pop.sent)));
        if pair.doubtful_pop.get().is_some() && pair.exception.is_none() {
            pair.before_put_back.get_or_insert(pair.operations.len());
        }
        let is_dropped = [&previous, &pair.written].iter().any(|round| terms.may_be_dropped(round.start, round.end));
        let exception = (pair.exception)
            .or(is_dropped.then_some(Exception::Blackout))
            .or_else(|| operations.iter().find_map(disorder))
            .or_else(|| operations.iter().find_map(opacity));
        pair.exception = exception;
        if exception.is_none() {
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
            pair.doubtful_pop.set(pair.doubtful_pop.get().or(Some(at)));
        }
        let is_beside_full_disk = self.terms.borrow().active().any(|trouble| {
            matches!(trouble, Trouble::FullDisk(full) if *full != node && pair.homes.iter().all(|list| list.contains(full)))
        });
        let is_commit = |operation: &Operation| {
            matches!(operation.action.form, Form::Multi | Form::Script { .. }) && operation.replies.is_some()
        };
        let commits = u64::from(is_beside_full_disk && operations.iter().any(is_commit));
        self.commits_beside_full_disks.set(self.commits_beside_full_disks.get() + commits);
        let mut excuses = self.terms.borrow().excuses(node);
        // A node that has left the cluster closes its connections.
        excuses.extend(self.machines[node].gone.get().then_some(Excuse::FaultyNode));
        self.failures.borrow_mut().extend(failures.into_iter().map(|failure| failure.excused_by(excuses.clone())));
        operations
    }
}

pub fn storage_key(database: u8, key: &str) -> StorageKey {
    StorageKey::new(database, key.as_bytes()).expect("a short name")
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
        let (machine, mut limit) = (&self.clients.machines[self.node], self.now() + REPLY_TIMEOUT);
        while self.now() < limit {
            match timeout(POLL, self.connection.receive()).await {
                Ok(reply) => return reply,
                // A simulated machine resets no connections when its node dies.
                Err(_) if machine.kills.get() != self.kills => return Err(ErrorKind::ConnectionReset.into()),
                Err(_) if machine.processor.is_suspended.get() => limit += POLL,
                Err(_) => {}
            }
        }
        Err(if machine.is_up() { ErrorKind::WouldBlock } else { ErrorKind::ConnectionReset }.into())
    }
}
