//! Clients that check whether their commands have one order.
//!
//! Every key is a counter of some type, and every command returns its count. A history is therefore valid if no two
//! writes return the same count, no count goes back, and the final count matches the writes.

use crate::connection::Connection;
use crate::harness::resp::Value;
use crate::machine::{PORT, name};
use crate::round_trips::commands;
use crate::run::Run;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

/// For each key, a command that adds one to it and one that reads it. `#` stands for a hash tag.
const COUNTERS: [(&str, &str); 5] = [
    ("INCR #number", "GET #number"),
    ("APPEND #string x", "STRLEN #string"),
    ("RPUSH #list element", "LLEN #list"),
    ("HINCRBY #hash field 1", "HGET #hash field"),
    ("INCR elsewhere", "GET elsewhere"),
];

/// What the clients have seen of one key.
#[derive(Default)]
struct Counter {
    /// The counts that writes have returned.
    written: BTreeSet<i64>,
    /// The highest count that any command has returned.
    highest: i64,
    in_doubt: usize,
}

/// What the clients send, and what they expect.
#[derive(Clone, Default)]
pub struct Rules {
    pub tag: String,
    /// The nodes whose clients may get errors.
    pub excused: Vec<usize>,
    /// The longest that a request may take at any other node.
    pub pause_max: Duration,
    /// Whether to send no scripts or transactions.
    pub is_plain: bool,
    /// Whether to leave out `APPEND`, whose concurrent results do not merge.
    pub must_merge: bool,
    /// Whether a stream takes the place of the string.
    pub has_stream: bool,
}

/// A group of clients that share one order.
#[derive(Default)]
pub struct Load {
    rules: Rules,
    counters: RefCell<[Counter; COUNTERS.len()]>,
    violations: RefCell<Vec<String>>,
    pub longest_pause: Cell<Duration>,
    is_stopping: Cell<bool>,
    running: Cell<usize>,
}

impl Load {
    /// Starts a client at each of these nodes.
    pub fn start(run: &mut Run, rules: Rules, nodes: Vec<usize>, seed: u64) -> Rc<Load> {
        let load = Rc::new(Load { rules, running: Cell::new(nodes.len()), ..Load::default() });
        let shared = load.clone();
        run.spawn_client(async move {
            let mut clients = JoinSet::new();
            for (client, node) in (0..).zip(nodes) {
                clients.spawn_local(shared.clone().run_client(node, StdRng::seed_from_u64(seed * 100 + client)));
            }
            clients.join_all().await;
            Ok(())
        });
        load
    }

    /// Waits for the commands in flight.
    pub fn stop(&self, run: &mut Run) -> Result<(), String> {
        self.is_stopping.set(true);
        run.wait(15_000, |_| self.running.get() == 0).map(drop)
    }

    fn commands(&self, key: usize) -> (&'static str, &'static str) {
        if self.rules.has_stream && key == 1 { ("XADD #stream 0-* field x", "XLEN #stream") } else { COUNTERS[key] }
    }

    fn uses(&self, key: usize) -> bool {
        !(self.rules.must_merge && self.commands(key).0.starts_with("APPEND"))
    }

    async fn run_client(self: Rc<Self>, node: usize, mut random: StdRng) {
        let mut connection = None;
        while !self.is_stopping.get() {
            sleep(Duration::from_millis(random.random_range(1..120))).await;
            let (key, writes) = (random.random_range(0..COUNTERS.len()), random.random_bool(0.8));
            if !self.uses(key) {
                continue;
            }
            let pipeline = self.draw(if writes { self.commands(key).0 } else { self.commands(key).1 }, &mut random);
            let (before, sent) = (self.counters.borrow()[key].highest, Instant::now());
            let asked = async {
                let mut open = match connection.take() {
                    Some(open) => open,
                    None => Connection::open((name(node), PORT)).await?,
                };
                let reply = open.ask_all(&commands(&pipeline)).await?;
                connection = Some(open);
                std::io::Result::Ok(reply)
            };
            let reply = timeout(Duration::from_secs(12), asked).await.ok().and_then(Result::ok);
            let (counter, pause) = (&mut self.counters.borrow_mut()[key], sent.elapsed());
            let is_valid = match reply.as_ref().and_then(count) {
                Some(count) => {
                    counter.highest = counter.highest.max(count);
                    if writes { count > before && counter.written.insert(count) } else { count >= before }
                }
                None => {
                    counter.in_doubt += usize::from(writes);
                    self.rules.excused.contains(&node)
                }
            };
            let pause = if self.rules.excused.contains(&node) { Duration::ZERO } else { pause };
            self.longest_pause.set(self.longest_pause.get().max(pause));
            if !is_valid || pause > self.rules.pause_max {
                let now = turmoil::sim_elapsed().unwrap_or_default().as_millis();
                let seen = format!(
                    "at {now} ms, {pipeline:?} at n{node} took {pause:?}, and returned {reply:?} after {before}"
                );
                self.violations.borrow_mut().push(seen);
            }
        }
        self.running.set(self.running.get() - 1);
    }

    /// Sends a command by itself, in a script, or in a transaction that also writes a key with other home nodes.
    fn draw(&self, command: &str, random: &mut StdRng) -> Vec<String> {
        let command = command.replace('#', &self.rules.tag);
        match random.random_range(0..5) {
            _ if self.rules.is_plain => vec![command],
            0 => {
                let (name, rest) = command.split_once(' ').expect("a command has a key");
                vec![format!("EVAL return(redis.call('{name}',KEYS[1],unpack(ARGV))) 1 {rest}")]
            }
            1 => vec!["MULTI".into(), format!("SET other{} x", random.random_range(0..3)), command, "EXEC".into()],
            _ => vec![command],
        }
    }
}

fn count(reply: &Value) -> Option<i64> {
    match reply {
        Value::Integer(count) => Some(*count),
        Value::Nil => Some(0),
        Value::Bulk(_) => reply.text().trim_start_matches("0-").parse().ok(),
        Value::Array(replies) => count(replies.last()?),
        _ => None,
    }
}

/// Returns the violations that some loads have seen, and those of the final counts at a node. The loads must have stopped,
/// and share their keys.
pub fn verify(run: &mut Run, loads: &[Rc<Load>], node: usize) -> Result<(), String> {
    let mut violations: Vec<String> = loads.iter().flat_map(|load| load.violations.take()).collect();
    for key in (0..COUNTERS.len()).filter(|key| loads[0].uses(*key)) {
        let read = loads[0].commands(key).1.replace('#', &loads[0].rules.tag);
        let last = count(&run.ask(node, &read.split(' ').collect::<Vec<_>>())?).unwrap_or(-1);
        let (mut written, mut highest, mut in_doubt) = (0, 1, 0);
        for counters in loads.iter().map(|load| load.counters.borrow()) {
            written += counters[key].written.len() as i64;
            in_doubt += counters[key].in_doubt as i64;
            highest = highest.max(counters[key].highest);
        }
        if !(highest.max(written)..=written + in_doubt).contains(&last) {
            violations.push(format!("{read} returned {last} after {written} writes and {in_doubt} in doubt"));
        }
    }
    if violations.is_empty() { Ok(()) } else { Err(violations.join("\n  ")) }
}
