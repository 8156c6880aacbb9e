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
use crate::harness::load::{Client, Load, connect};
use crate::harness::random::Random;
use crate::harness::resp::{Connection, Value};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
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
pub struct Clients {
    nodes: Arc<Mutex<Vec<SocketAddr>>>,
    workers: Load<Worker>,
    transfers: Transfers,
}

impl Clients {
    /// Starts clients that use these nodes.
    pub fn start(nodes: Vec<SocketAddr>) -> Clients {
        let (transfers, nodes) = (Transfers::start(nodes.clone()), Arc::new(Mutex::new(nodes)));
        let workers = Load::start((0..WORKERS).map(|number| Worker::new(nodes.clone(), number)));
        Clients { nodes, workers, transfers }
    }

    /// Directs new connections to these nodes. Open connections are used until they break.
    pub fn turn_to(&self, nodes: Vec<SocketAddr>) {
        self.transfers.turn_to(nodes.clone());
        *self.nodes.lock().expect("no worker panicked") = nodes;
    }

    /// Waits until this many more writes were acknowledged, and some transactions.
    pub fn wait_for(&self, writes: usize) {
        self.workers.wait_for(writes);
        self.transfers.wait_for(10);
    }

    /// Stops the clients, and returns what they have observed.
    pub fn stop(self) -> Observations {
        let observed = self.workers.stop();
        Observations { ledger: self.transfers.stop(), ..observed }
    }
}

struct Worker {
    nodes: Arc<Mutex<Vec<SocketAddr>>>,
    number: usize,
    random: Random,
    /// The connection for writes.
    writes: Option<(SocketAddr, Connection)>,
    /// The connection for reads, which is replaced occasionally.
    reads: Option<(SocketAddr, Connection)>,
    observed: Observations,
    /// Numbers that may have been written, or may yet be.
    unsure: BTreeSet<u64>,
    next: u64,
}

impl Client for Worker {
    type Observations = Observations;

    fn step(&mut self) -> bool {
        let [key, other] = [(); 2].map(|()| format!("w{}:{}", self.number, self.random.below(KEYS)));
        let is_acknowledged = self.write(&key);
        self.read(&key);
        self.read(&other);
        if self.random.below(20) == 0 {
            self.reads = None;
        }
        is_acknowledged
    }

    fn report(self, all: &mut Observations) {
        all.errors.extend(self.observed.errors);
        all.hidden.extend(self.observed.hidden);
        all.acknowledged.extend(self.observed.acknowledged);
    }
}

impl Worker {
    fn new(nodes: Arc<Mutex<Vec<SocketAddr>>>, number: usize) -> Worker {
        let random = Random::new(number as u64 + 1);
        Worker {
            nodes,
            number,
            random,
            writes: None,
            reads: None,
            observed: Observations::default(),
            unsure: BTreeSet::new(),
            next: 1,
        }
    }

    fn write(&mut self, key: &str) -> bool {
        let Some((node, mut connection)) = self.writes.take().or_else(|| self.open()) else { return false };
        let number = self.next;
        self.next += 1;
        match connection.try_ask(&["SET", key, &number.to_string()]) {
            Ok(Value::Simple(_)) => {
                self.observed.acknowledged.insert(key.to_owned(), number);
                self.writes = Some((node, connection));
                return true;
            }
            // The write was forwarded to a node that was killed.
            Ok(Value::Error(error)) if error.contains(FORWARD_LOST) => drop(self.unsure.insert(number)),
            Ok(reply) => self.observed.errors.push(format!("{node}: SET {key}: {reply}")),
            // The connection broke, so the outcome is unknown.
            Err(_) => drop(self.unsure.insert(number)),
        }
        false
    }

    fn read(&mut self, key: &str) {
        let Some(last) = self.observed.acknowledged.get(key).copied() else { return };
        let Some((node, mut connection)) = self.reads.take().or_else(|| self.open()) else { return };
        match connection.try_ask(&["GET", key]) {
            Ok(reply @ (Value::Bulk(_) | Value::Nil)) => {
                let shown = if let Value::Bulk(_) = &reply { reply.text().parse().ok() } else { None };
                if shown.is_none_or(|shown: u64| shown < last && !self.unsure.contains(&shown)) {
                    let hidden = format!("{node}: GET {key}: {reply} where {last} was acknowledged");
                    self.observed.hidden.push(hidden);
                }
                self.reads = Some((node, connection));
            }
            Ok(reply) => self.observed.errors.push(format!("{node}: GET {key}: {reply}")),
            Err(_) => {}
        }
    }

    fn open(&mut self) -> Option<(SocketAddr, Connection)> {
        let nodes = self.nodes.lock().expect("no worker panicked").clone();
        let node = nodes[self.random.below(nodes.len())];
        let opened = connect(node, PATIENCE);
        // The pause also ensures that the next write, which may use another node, falls in a later millisecond.
        std::thread::sleep(PAUSE);
        opened.map(|connection| (node, connection))
    }
}
