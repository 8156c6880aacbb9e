//! Simulated clients that write unique values and record the replies.

use crate::availability::{self, MergingWrite, PROBES};
use crate::connection::{Connection, split};
use crate::counting::{AMOUNTS, Addition, COUNTERS};
use crate::faults::{Fault, Plan};
use crate::field_expiry::{self, Fields};
use crate::filters::{self, Filters};
use crate::gathering::{ADDITIONS, Gathered, SETS};
use crate::harness::resp::Value;
use crate::machine::{Machine, PORT};
use crate::records::Outcome;
use dynamis::coordinator::Coordinator;
use dynamis::domain::causality::{Actor, Context};
use dynamis::domain::key::StorageKey;
use dynamis::domain::object::request_ids::{self, request_actor};
use dynamis::runtime::env::simulation::all_minted;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How long a client waits for a reply. This is longer than a coordinator's request timeout.
const REPLY_TIMEOUT: Duration = Duration::from_millis(2_500);

/// A client's record of a write.
#[derive(Clone, Debug)]
pub struct Written {
    /// The key.
    pub key: String,
    /// The value, or `None` for a delete.
    pub value: Option<String>,
    /// How the write ended.
    pub outcome: Outcome,
    /// The values that the client had read or written on the way to the write's context, if it passed one.
    pub known: Option<BTreeSet<String>>,
    /// The command and the node that received it.
    pub words: String,
    /// The start and end, in simulated milliseconds.
    pub time_ms: (u64, u64),
}

/// A context, and the values that its client has read or written on the way to it.
#[derive(Clone)]
struct Knowledge {
    context: String,
    values: BTreeSet<String>,
}

/// The combined records of all clients.
#[derive(Default)]
pub struct History {
    /// Every write that was sent.
    pub writes: RefCell<Vec<Written>>,
    /// The key and value of everything that a read returned.
    pub seen: RefCell<Vec<(String, String)>>,
    /// The values that were returned with each context.
    pub shown: RefCell<BTreeMap<String, BTreeSet<String>>>,
    /// Every increment that was sent.
    pub additions: RefCell<Vec<Addition>>,
    /// Every member that a client tried to add to a collection.
    pub gathered: RefCell<Vec<Gathered>>,
    /// Every hash field that may have a deadline.
    pub fields: RefCell<Fields>,
    /// Every acknowledged addition to a Bloom filter.
    pub filters: RefCell<Filters>,
    /// The result of checking each reply to a probe.
    pub probes: RefCell<Vec<Result<(), String>>>,
    /// The writes that must stay available during a network partition.
    pub merging_writes: RefCell<Vec<MergingWrite>>,
    /// The machines, at which a client counts the copies of an acknowledged retry.
    pub machines: RefCell<Vec<Rc<Machine>>>,
    /// The hashes of the request IDs that were first sent after the new cluster had confirmed its protocol level.
    pub ids: RefCell<BTreeSet<Actor>>,
    /// The retries that were acknowledged with fewer than W copies.
    pub short_retries: RefCell<Vec<String>>,
    /// Reads that were answered.
    pub reads: Cell<u64>,
    next_value: Cell<u64>,
    stopped: Cell<bool>,
    running: Cell<usize>,
}

impl History {
    /// Makes the clients stop after their current requests.
    pub fn stop(&self) {
        self.stopped.set(true);
    }

    /// Whether every client has ended.
    pub fn is_over(&self) -> bool {
        self.running.get() == 0
    }
}

/// Runs the clients of a plan until they are stopped.
pub async fn run(plan: Rc<Plan>, history: Rc<History>) -> turmoil::Result {
    let roles = [
        (Role::Strings, plan.clients),
        (Role::Counters, plan.counting),
        (Role::Sets, plan.gathering),
        (Role::Probes, plan.probing),
        (Role::Redis8, plan.redis_8),
    ];
    for (number, role) in roles.into_iter().flat_map(|(role, count)| std::iter::repeat_n(role, count)).enumerate() {
        history.running.set(history.running.get() + 1);
        let random = StdRng::seed_from_u64(plan.seed.wrapping_mul(1_000) + number as u64);
        let (plan, history) = (plan.clone(), history.clone());
        let client = Client { plan, history, random, role, start_ms: now_ms(), at: None, contexts: Vec::new() };
        tokio::task::spawn_local(client.run());
    }
    while !history.is_over() {
        sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

/// The kind of requests that a client sends.
#[derive(Clone, Copy, PartialEq)]
enum Role {
    Strings,
    Counters,
    Sets,
    Probes,
    Redis8,
}

struct Client {
    plan: Rc<Plan>,
    history: Rc<History>,
    random: StdRng,
    role: Role,
    start_ms: u64,
    at: Option<(usize, Connection)>,
    /// The keys and contexts that the client has saved for a later write.
    contexts: Vec<(String, Knowledge)>,
}

impl Client {
    async fn run(mut self) {
        while !self.history.stopped.get() {
            match self.role {
                Role::Strings => {
                    let key = format!("k{}", self.random.random_range(0..self.plan.keys));
                    self.step(key).await;
                }
                Role::Counters => self.count().await,
                Role::Sets => self.gather().await,
                Role::Probes => self.probe().await,
                Role::Redis8 => self.use_redis_8().await,
            }
            let rest_ms = self.random.random_range(0..60);
            sleep(Duration::from_millis(rest_ms)).await;
            if self.random.random_bool(if self.plan.blind > 0 || matches!(self.role, Role::Probes | Role::Redis8) {
                0.5
            } else {
                0.05
            }) {
                self.at = None;
            }
        }
        self.history.running.set(self.history.running.get() - 1);
    }

    /// Performs one random operation on a key.
    async fn step(&mut self, key: String) {
        if self.random.random_range(0..100) < self.plan.blind {
            return self.write(&key, true, |key, value| words(&["DYN.SET", key, value])).await;
        }
        if self.plan.deletes > 0 && self.random.random_range(0..100) < self.plan.deletes {
            return match self.random.random_bool(0.5) {
                true => self.write(&key, true, |key, value| words(&["SET", key, value])).await,
                false => self.write(&key, false, |key, _| words(&["DEL", key])).await,
            };
        }
        match self.random.random_range(0..100) {
            0..18 => self.write(&key, true, |key, value| words(&["SET", key, value])).await,
            18..30 => self.write(&key, true, |key, value| words(&["DYN.SET", key, value])).await,
            30..50 => self.read_then_write(&key, true).await,
            50..60 => self.write_with_retries(&key).await,
            60..66 => self.write(&key, false, |key, _| words(&["DEL", key])).await,
            66..80 => self.read_then_write(&key, false).await,
            80..84 => self.write(&key, false, |key, _| words(&["DYN.DEL", key])).await,
            84..87 => self.write_with_old_context(&key).await,
            87..94 => self.get(&key).await,
            _ => self.write_with_ttl(&format!("ttl-{key}")).await,
        }
    }

    /// Adds to a counter.
    async fn count(&mut self) {
        let key = format!("n{}", self.random.random_range(0..COUNTERS));
        let amount = self.random.random_range(AMOUNTS);
        let at = self.history.additions.borrow().len();
        let outcome = Outcome::Unsure("under way".to_owned());
        self.history.additions.borrow_mut().push(Addition { key: key.clone(), amount, outcome });
        let (_, outcome) = self.outcome(&words(&["INCRBY", &key, &amount.to_string()])).await;
        self.history.additions.borrow_mut()[at].outcome = outcome;
    }

    /// Adds a new member to a set, or removes one whose addition was acknowledged.
    async fn gather(&mut self) {
        let is_there = |one: &Gathered| matches!(one.added, Outcome::Acknowledged(_)) && one.removed.is_none();
        let there = self.history.gathered.borrow().iter().position(is_there);
        let in_flight = Outcome::Unsure("under way".to_owned());
        if let Some(at) = there.filter(|_| self.random.random_bool(0.4)) {
            let Gathered { key, member, .. } = self.history.gathered.borrow()[at].clone();
            self.history.gathered.borrow_mut()[at].removed = Some(in_flight);
            let (_, outcome) = self.outcome(&words(&["SREM", &key, &member])).await;
            self.history.gathered.borrow_mut()[at].removed = Some(outcome);
            return;
        }
        let key = format!("s{}", self.random.random_range(0..SETS));
        let at = self.add_member(&["SADD", &key, "?"]).await;
        if at.is_multiple_of(3) {
            // The TTL outlasts any run, and is sometimes shorter than the previous one.
            self.ask(&words(&["EXPIRE", &key, if at.is_multiple_of(5) { "100000" } else { "200000" }])).await;
        }
    }

    /// Sends a command with a new member in place of `?`, and returns the member's position in the history.
    async fn add_member(&mut self, command: &[&str]) -> usize {
        let (member, at) = (self.new_value(), self.history.gathered.borrow().len());
        let command: Vec<String> = command.iter().map(|argument| argument.replace('?', &member)).collect();
        let added = Outcome::Unsure("under way".to_owned());
        self.history.gathered.borrow_mut().push(Gathered { key: command[1].clone(), member, added, removed: None });
        let (_, outcome) = self.outcome(&command).await;
        self.history.gathered.borrow_mut()[at].added = outcome;
        at
    }

    /// Probes a permanent key, and adds a member to a collection.
    async fn probe(&mut self) {
        let probe = PROBES[self.random.random_range(0..PROBES.len())];
        if let Asked::Replied(node, reply) = self.ask(&words(probe.0)).await {
            let checked = availability::check_probe(probe, &reply);
            let at_ms = now_ms() - self.start_ms;
            self.history.probes.borrow_mut().push(checked.map_err(|why| format!("n{node} at {at_ms} ms: {why}")));
        }
        let addition = ADDITIONS[self.random.random_range(0..ADDITIONS.len())];
        self.add_member(addition).await;
    }

    /// Writes a hash field or adds to a Bloom filter.
    async fn use_redis_8(&mut self) {
        let elapsed_ms = now_ms() - self.start_ms;
        let unix_ms = turmoil::since_epoch().expect("the simulation is running").as_millis() as i64;
        match self.random.random_range(0..10) {
            0..5 => {
                let clocks_jump = self.plan.faults.iter().any(|planned| matches!(planned.fault, Fault::Jump(..)));
                let write = self.history.fields.borrow_mut().draw(&mut self.random, unix_ms, clocks_jump);
                let (_, reply) = self.attempt(&split(&write.line)).await;
                self.history.fields.borrow_mut().record(write, &reply);
            }
            5..7 => {
                let line = field_expiry::contended_write(&mut self.random, unix_ms);
                self.ask(&split(&line)).await;
            }
            _ => {
                let item = self.new_value();
                let (key, line) = filters::draw(&mut self.random, &item, elapsed_ms);
                if self.attempt(&split(&line)).await.1.is_ok() {
                    self.history.filters.borrow_mut().0.entry(key).or_default().push(item);
                }
            }
        }
    }

    /// Reads a key, and then writes it with the context of that read.
    async fn read_then_write(&mut self, key: &str, with_value: bool) {
        let Some(known) = self.read(key).await else { return };
        if self.random.random_bool(0.1) {
            return self.contexts.push((key.to_owned(), known));
        }
        self.write_with(key, with_value, known).await;
    }

    /// Writes a key with a context that was saved earlier.
    async fn write_with_old_context(&mut self, key: &str) {
        let Some(at) = self.contexts.iter().position(|(of, _)| of == key) else { return };
        let (_, known) = self.contexts.swap_remove(at);
        let with_value = self.random.random_bool(0.7);
        self.write_with(key, with_value, known).await;
    }

    /// Writes with a context, and may continue with the context that each write returns.
    async fn write_with(&mut self, key: &str, mut with_value: bool, mut known: Knowledge) {
        loop {
            let value = with_value.then(|| self.new_value());
            let command = match &value {
                Some(value) => words(&["DYN.SET", key, value, "CONTEXT", &known.context]),
                None => words(&["DYN.DEL", key, "CONTEXT", &known.context]),
            };
            let outcome = self.sent(key, value.as_ref(), &command, Some(&known)).await;
            let Outcome::Acknowledged(Some(context)) = outcome else { return };
            known.context = context;
            known.values.extend(value);
            match self.random.random_range(0..10) {
                0..3 => with_value = self.random.random_bool(0.8),
                3 => return self.contexts.push((key.to_owned(), known)),
                _ => return,
            }
        }
    }

    /// Writes with a request ID, and makes up to three attempts while the outcome is unknown. Some attempts are repeated
    /// as if their reply had been lost, and some retries wait for three replicas.
    async fn write_with_retries(&mut self, key: &str) {
        let value = self.new_value();
        let mut command = words(&["DYN.SET", key, &value, "ID", &value]);
        // Fallback nodes and ring changes move copies, so that they cannot be counted afterwards.
        let can_count = self.plan.moves.is_empty() && (self.plan.nodes == 3 || !self.plan.sloppy);
        let counts_copies = can_count && self.random.random_bool(0.5);
        let nodes = self.running_nodes();
        self.history.ids.borrow_mut().insert(request_actor(&StorageKey::any(0, key.as_bytes()), value.as_bytes()));
        for attempt in 0..3 {
            let outcome = self.sent(key, Some(&value), &command, None).await;
            if counts_copies && attempt > 0 && matches!(outcome, Outcome::Acknowledged(_)) {
                self.check_three_copies(key, &value, &nodes);
            }
            if counts_copies && attempt == 0 {
                command.extend(words(&["W", "3"]));
            } else if !matches!(outcome, Outcome::Unsure(_)) && self.random.random_bool(0.8) {
                return;
            }
            self.at = None;
        }
    }

    fn running_nodes(&self) -> Vec<Weak<Coordinator>> {
        let machines = self.history.machines.borrow();
        machines.iter().map(|machine| machine.node.borrow().as_ref().map(Arc::downgrade).unwrap_or_default()).collect()
    }

    /// Records a request that fewer than three nodes have. A node that has not been running since `before` may have had
    /// it.
    fn check_three_copies(&self, key: &str, id: &str, before: &[Weak<Coordinator>]) {
        let stored = StorageKey::any(0, key.as_bytes());
        let request = request_actor(&stored, id.as_bytes());
        let attempts = all_minted().into_iter().filter(|event| event.value.as_deref() == Some(id.as_bytes()));
        let entries = attempts.map(|event| request_ids::entry_for(request, event.dot));
        let entries: Vec<Context> = entries.map(|entry| Context::from_iter([(entry.actor, entry.hlc)])).collect();
        let may_have_it = |(now, before): &(Weak<Coordinator>, &Weak<Coordinator>)| {
            let copy = now.upgrade().filter(|_| now.ptr_eq(before)).and_then(|node| node.local(&stored).ok());
            copy.is_none_or(|copy| {
                copy.context.get(&request).is_some() || entries.iter().any(|entry| copy.context.descends(entry))
            })
        };
        let copies = self.running_nodes().into_iter().zip(before).filter(may_have_it).count();
        if copies < 3 {
            let fault = format!("{key}: the retry of {id} with W 3 was acknowledged with {copies} copies");
            self.history.short_retries.borrow_mut().push(fault);
        }
    }

    /// Writes a value with a TTL, or changes the TTL.
    async fn write_with_ttl(&mut self, key: &str) {
        let ms = self.random.random_range(200..6_000).to_string();
        match self.random.random_range(0..4) {
            0 | 1 => self.write(key, true, |key, value| words(&["SET", key, value, "PX", &ms])).await,
            2 => self.write(key, true, |key, value| words(&["DYN.SET", key, value, "PX", &ms])).await,
            _ => drop(self.ask(&words(&["PEXPIRE", key, &ms])).await),
        }
    }

    async fn write(&mut self, key: &str, with_value: bool, words: impl FnOnce(&str, &str) -> Vec<String>) {
        let value = self.new_value();
        let words = words(key, &value);
        self.sent(key, with_value.then_some(&value), &words, None).await;
    }

    async fn sent(
        &mut self,
        key: &str,
        value: Option<&String>,
        words: &[String],
        known: Option<&Knowledge>,
    ) -> Outcome {
        let from_ms = now_ms();
        // Record the write first, because another client may read its value before the reply arrives.
        let at = self.history.writes.borrow().len();
        self.history.writes.borrow_mut().push(Written {
            key: key.to_owned(),
            value: value.cloned(),
            outcome: Outcome::Unsure("under way".to_owned()),
            known: known.map(|known| known.values.clone()),
            words: String::new(),
            time_ms: (from_ms, from_ms),
        });
        let (node, outcome) = self.outcome(words).await;
        let mut writes = self.history.writes.borrow_mut();
        writes[at].outcome = outcome.clone();
        writes[at].words = format!("{} at n{node}", words.join(" "));
        writes[at].time_ms.1 = now_ms();
        outcome
    }

    /// Returns the node that received a command, and either the reply or the way in which the command failed.
    async fn attempt(&mut self, words: &[String]) -> (usize, Result<Value, Outcome>) {
        match self.ask(words).await {
            Asked::Replied(node, Value::Error(line)) if line.starts_with("NOQUORUM") => {
                (node, Err(Outcome::Unsure(line)))
            }
            Asked::Replied(node, Value::Error(line)) => (node, Err(Outcome::Refused(line))),
            Asked::Replied(node, reply) => (node, Ok(reply)),
            Asked::NotSent => (usize::MAX, Err(Outcome::Refused("not sent".to_owned()))),
            Asked::NoReply(node) => (node, Err(Outcome::Unsure("no reply".to_owned()))),
        }
    }

    async fn outcome(&mut self, words: &[String]) -> (usize, Outcome) {
        let (node, reply) = match self.attempt(words).await {
            (node, Ok(reply)) => (node, reply),
            (node, Err(outcome)) => return (node, outcome),
        };
        let outcome = match reply {
            Value::Bulk(_) => Outcome::Acknowledged(Some(reply.text())),
            // A reply of zero means that the command changed nothing.
            Value::Integer(0) if self.role != Role::Counters => Outcome::Refused("nothing to delete".to_owned()),
            _ => Outcome::Acknowledged(None),
        };
        (node, outcome)
    }

    async fn get(&mut self, key: &str) {
        let Asked::Replied(_, value @ Value::Bulk(_)) = self.ask(&words(&["GET", key])).await else { return };
        self.history.reads.set(self.history.reads.get() + 1);
        self.history.seen.borrow_mut().push((key.to_owned(), value.text()));
    }

    /// Reads a key's siblings and returns them with their context.
    async fn read(&mut self, key: &str) -> Option<Knowledge> {
        let Asked::Replied(_, Value::Array(parts)) = self.ask(&words(&["DYN.GET", key])).await else { return None };
        self.history.reads.set(self.history.reads.get() + 1);
        let context = match &parts[..] {
            [context @ Value::Bulk(_), Value::Array(_)] => context.text(),
            [Value::Nil, Value::Array(_)] => String::new(),
            _ => panic!("DYN.GET returned {parts:?}"),
        };
        let mut shown = self.history.shown.borrow_mut();
        let shown = shown.entry(context.clone()).or_default();
        for value in parts[1].items() {
            assert!(matches!(value, Value::Bulk(_)), "{value:?} is not a value");
            self.history.seen.borrow_mut().push((key.to_owned(), value.text()));
            shown.insert(value.text());
        }
        Some(Knowledge { context, values: parts[1].items().iter().map(Value::text).collect() })
    }

    async fn ask(&mut self, words: &[String]) -> Asked {
        let (node, mut connection) = match self.at.take() {
            Some(at) => at,
            None => {
                let node = self.random.random_range(0..self.plan.nodes + self.plan.newcomers);
                let opening = Connection::open((crate::machine::name(node), PORT));
                match timeout(Duration::from_millis(300), opening).await {
                    Ok(Ok(connection)) => (node, connection),
                    _ => return Asked::NotSent,
                }
            }
        };
        let from_ms = now_ms() - self.start_ms;
        let result = timeout(REPLY_TIMEOUT, connection.ask(words)).await;
        if availability::merges(words) {
            let has_succeeded = matches!(&result, Ok(Ok(reply)) if !reply.is_error());
            let error = (!has_succeeded).then(|| format!("{words:?}: {result:?}"));
            let time_ms = (from_ms, now_ms() - self.start_ms);
            let is_dynamo = words[0] == "DYN.SET";
            self.history.merging_writes.borrow_mut().push(MergingWrite { is_dynamo, node, time_ms, error });
        }
        match result {
            Ok(Ok(reply)) => {
                self.at = Some((node, connection));
                Asked::Replied(node, reply)
            }
            _ => Asked::NoReply(node),
        }
    }

    fn new_value(&mut self) -> String {
        let number = self.history.next_value.get();
        self.history.next_value.set(number + 1);
        format!("v{number}")
    }
}

enum Asked {
    Replied(usize, Value),
    NotSent,
    NoReply(usize),
}

fn words(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}

fn now_ms() -> u64 {
    turmoil::sim_elapsed().unwrap_or_default().as_millis() as u64
}
