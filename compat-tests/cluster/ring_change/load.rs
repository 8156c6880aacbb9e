//! Clients that write and immediately read back each acknowledged write, through any available node, beside
//! clients that run [transactions](super::transfers).
//!
//! # Contract
//! - Each worker has its own keys and sets each key to increasing numbers. A read must therefore return the last
//!   acknowledged number, or a later one that has been sent since. A smaller number counts as *hidden*: the read missed
//!   an acknowledged write.
//! - A worker writes through one node for as long as that node responds, because two nodes may assign timestamps within
//!   the same millisecond.
//! - A broken connection does not count as an error of the node, and its write may have been applied. An error reply
//!   counts as an error, and is recorded with the node's index.

use super::transfers::{Ledger, Transfers};
use crate::harness::random::Random;
use crate::harness::resp::{Connection, Value};
use crate::harness::wait;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

/// The number of clients.
const WORKERS: usize = 4;
/// The number of keys that each client writes repeatedly.
const KEYS: usize = 60;
/// How long a client waits for a reply before it goes elsewhere.
const PATIENCE: Duration = Duration::from_secs(5);
/// The error for a write whose coordinator was killed.
pub const FORWARD_LOST: &str = "the node this request was forwarded to did not answer";
/// The pause after an attempt to connect.
const PAUSE: Duration = Duration::from_millis(10);

#[derive(Default)]
struct Shared {
    nodes: Mutex<Vec<SocketAddr>>,
    stop: AtomicBool,
    writes: AtomicU64,
    observed: Mutex<Observations>,
}

/// What the clients have observed.
#[derive(Debug, Default)]
pub struct Observations {
    /// Error replies, each with its node and command.
    pub errors: Vec<String>,
    /// Reads that did not show what had been acknowledged before.
    pub hidden: Vec<String>,
    /// The last acknowledged number of each key.
    pub acknowledged: BTreeMap<String, u64>,
    /// The results of the transactions.
    pub ledger: Ledger,
}

/// A load on a changing set of nodes.
pub struct Load {
    shared: Arc<Shared>,
    workers: Vec<JoinHandle<()>>,
    transfers: Transfers,
}

impl Load {
    /// Starts clients that use these nodes.
    pub fn start(nodes: Vec<SocketAddr>) -> Load {
        let transfers = Transfers::start(nodes.clone());
        let shared = Arc::new(Shared { nodes: Mutex::new(nodes), ..Shared::default() });
        let worker = |number: usize| {
            let shared = shared.clone();
            std::thread::spawn(move || Worker::new(shared, number).work())
        };
        Load { workers: (0..WORKERS).map(worker).collect(), shared, transfers }
    }

    /// Directs new connections to these nodes. Open connections are used until they break.
    pub fn turn_to(&self, nodes: Vec<SocketAddr>) {
        self.transfers.turn_to(nodes.clone());
        *self.shared.nodes.lock().expect("no worker panicked") = nodes;
    }

    /// Waits until this many more writes were acknowledged, and some transactions.
    pub fn wait_for(&self, writes: u64) {
        let goal = self.shared.writes.load(Ordering::Relaxed) + writes;
        self.transfers.wait_for(10);
        let reached = || self.shared.writes.load(Ordering::Relaxed) >= goal;
        wait::until(&format!("{writes} more writes are acknowledged"), 60, reached);
    }

    /// Stops the clients, and returns what they have observed.
    pub fn stop(self) -> Observations {
        self.shared.stop.store(true, Ordering::Relaxed);
        self.workers.into_iter().for_each(|worker| worker.join().expect("a worker does not panic"));
        let observed = std::mem::take(&mut *self.shared.observed.lock().expect("no worker panicked"));
        Observations { ledger: self.transfers.stop(), ..observed }
    }
}

struct Worker {
    shared: Arc<Shared>,
    number: usize,
    random: Random,
    /// The connection for writes.
    writes: Option<(SocketAddr, Connection)>,
    /// The connection for reads, which is replaced occasionally.
    reads: Option<(SocketAddr, Connection)>,
    acknowledged: BTreeMap<String, u64>,
    /// Numbers that may have been written, or may yet be.
    unsure: BTreeSet<u64>,
    next: u64,
}

impl Worker {
    fn new(shared: Arc<Shared>, number: usize) -> Worker {
        let random = Random::new(number as u64 + 1);
        Worker {
            shared,
            number,
            random,
            writes: None,
            reads: None,
            acknowledged: BTreeMap::new(),
            unsure: BTreeSet::new(),
            next: 1,
        }
    }

    fn work(mut self) {
        while !self.shared.stop.load(Ordering::Relaxed) {
            let key = format!("w{}:{}", self.number, self.random.below(KEYS));
            self.write(&key);
            self.read(&key);
            let other = format!("w{}:{}", self.number, self.random.below(KEYS));
            self.read(&other);
            if self.random.below(20) == 0 {
                self.reads = None;
            }
        }
        self.shared.observed.lock().expect("no worker panicked").acknowledged.append(&mut self.acknowledged);
    }

    fn write(&mut self, key: &str) {
        let Some((node, mut connection)) = self.writes.take().or_else(|| self.open()) else { return };
        let number = self.next;
        self.next += 1;
        match connection.try_ask(&["SET", key, &number.to_string()]) {
            Ok(Value::Simple(_)) => {
                self.acknowledged.insert(key.to_owned(), number);
                self.shared.writes.fetch_add(1, Ordering::Relaxed);
                self.writes = Some((node, connection));
            }
            // The write was forwarded to a node that was killed.
            Ok(Value::Error(error)) if error.contains(FORWARD_LOST) => drop(self.unsure.insert(number)),
            Ok(reply) => self.record_error(format!("{node}: SET {key}: {reply}")),
            // The connection broke, so the outcome is unknown.
            Err(_) => drop(self.unsure.insert(number)),
        }
    }

    fn read(&mut self, key: &str) {
        let Some(last) = self.acknowledged.get(key).copied() else { return };
        let Some((node, mut connection)) = self.reads.take().or_else(|| self.open()) else { return };
        match connection.try_ask(&["GET", key]) {
            Ok(reply @ (Value::Bulk(_) | Value::Nil)) => {
                let shown = if let Value::Bulk(_) = &reply { reply.text().parse().ok() } else { None };
                if shown.is_none_or(|shown: u64| shown < last && !self.unsure.contains(&shown)) {
                    let hidden = format!("{node}: GET {key}: {reply} where {last} was acknowledged");
                    self.shared.observed.lock().expect("no worker panicked").hidden.push(hidden);
                }
                self.reads = Some((node, connection));
            }
            Ok(reply) => self.record_error(format!("{node}: GET {key}: {reply}")),
            Err(_) => {}
        }
    }

    fn record_error(&self, error: String) {
        self.shared.observed.lock().expect("no worker panicked").errors.push(error);
    }

    fn open(&mut self) -> Option<(SocketAddr, Connection)> {
        let nodes = self.shared.nodes.lock().expect("no worker panicked").clone();
        let node = nodes[self.random.below(nodes.len())];
        let opened = Connection::open(node);
        let patient = opened.and_then(|open| open.socket().set_read_timeout(Some(PATIENCE)).map(|()| open));
        // The pause also ensures that the next write, which may use another node, falls in a later millisecond.
        std::thread::sleep(PAUSE);
        patient.ok().map(|connection| (node, connection))
    }
}
