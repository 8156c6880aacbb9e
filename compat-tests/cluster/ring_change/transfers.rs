//! Clients that move money between accounts in scripts, and count each transfer in the same script.
//!
//! # Contract
//! - The accounts form banks, each with its own counter. A transfer reads and rewrites all keys of one bank, so every
//!   script must see a sum of zero, even after a cluster has lost its latest writes.
//! - A counter includes every acknowledged transfer, and no more than those whose outcome is unknown besides.

use crate::harness::random::Random;
use crate::harness::resp::{Connection, Value};
use crate::harness::wait;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::Duration;

const WORKERS: u64 = 3;
const BANKS: usize = 6;

/// How long a client waits for a reply before it goes elsewhere.
const PATIENCE: Duration = Duration::from_secs(10);

/// The pause after each transfer, which leaves CPU time for the ring change.
const PAUSE: Duration = Duration::from_millis(5);

/// Moves `ARGV[1]` from one account to the other, and returns their sum and the counter from before that.
const TRANSFER: &str = "local function get(key) return tonumber(redis.call('GET', key) or 0) end \
    local from, to, count = get(KEYS[1]), get(KEYS[2]), get(KEYS[3]) \
    redis.call('MSET', KEYS[1], from - ARGV[1], KEYS[2], to + ARGV[1], KEYS[3], count + 1) \
    return {from + to, count}";

/// What the clients have observed.
#[derive(Debug, Default)]
pub struct Ledger {
    /// The error replies.
    pub errors: Vec<String>,
    /// The nonzero sums that scripts have seen.
    imbalances: Vec<i64>,
    acknowledged: [i64; BANKS],
    unknown: [i64; BANKS],
}

#[derive(Default)]
struct Shared {
    nodes: Mutex<Vec<SocketAddr>>,
    stop: AtomicBool,
    ledger: Mutex<Ledger>,
}

impl Shared {
    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().expect("no worker panicked")
    }
}

/// A load of transactions on a changing set of nodes.
pub struct Transfers {
    shared: Arc<Shared>,
    workers: Vec<JoinHandle<()>>,
}

impl Transfers {
    /// Starts clients that use these nodes.
    pub fn start(nodes: Vec<SocketAddr>) -> Transfers {
        let shared = Arc::new(Shared { nodes: Mutex::new(nodes), ..Shared::default() });
        let worker = |number: u64| {
            let shared = shared.clone();
            std::thread::spawn(move || work(&shared, Random::new(number)))
        };
        Transfers { workers: (1..=WORKERS).map(worker).collect(), shared }
    }

    /// Directs the next transfers to these nodes.
    pub fn turn_to(&self, nodes: Vec<SocketAddr>) {
        *self.shared.nodes.lock().expect("no worker panicked") = nodes;
    }

    /// Waits until this many more transfers were acknowledged.
    pub fn wait_for(&self, transfers: i64) {
        let acknowledged = || self.shared.ledger().acknowledged.iter().sum::<i64>();
        let goal = acknowledged() + transfers;
        wait::until(&format!("{transfers} more transfers are acknowledged"), 60, || acknowledged() >= goal);
    }

    /// Stops the clients, and returns what they have observed.
    pub fn stop(self) -> Ledger {
        self.shared.stop.store(true, Ordering::Relaxed);
        self.workers.into_iter().for_each(|worker| worker.join().expect("a worker does not panic"));
        std::mem::take(&mut self.shared.ledger())
    }
}

impl Ledger {
    /// Checks that every transfer was atomic, and returns the counters.
    pub fn check_balances(&self, connection: &mut Connection) -> [i64; BANKS] {
        assert_eq!(self.imbalances, [0; 0], "scripts saw partial transfers");
        std::array::from_fn(|bank| {
            let reply = connection.ask(&transfer(bank, 0));
            assert_eq!(reply.items()[0].integer(), 0, "the sum of bank {bank}");
            reply.items()[1].integer()
        })
    }

    /// Also checks that no transfer was lost or repeated.
    pub fn check(&self, connection: &mut Connection) {
        for (bank, count) in self.check_balances(connection).into_iter().enumerate() {
            let expected = self.acknowledged[bank]..=self.acknowledged[bank] + self.unknown[bank];
            assert!(expected.contains(&count), "bank {bank} has counted {count} transfers instead of {expected:?}");
        }
    }
}

fn transfer(bank: usize, amount: usize) -> Vec<String> {
    let keys = ["from", "to", "count"].map(|key| format!("bank:{bank}:{key}"));
    ["EVAL", TRANSFER, "3"].map(str::to_owned).into_iter().chain(keys).chain([amount.to_string()]).collect()
}

fn work(shared: &Shared, mut random: Random) {
    while !shared.stop.load(Ordering::Relaxed) {
        std::thread::sleep(PAUSE);
        let nodes = shared.nodes.lock().expect("no worker panicked").clone();
        let Ok(mut connection) = Connection::open(nodes[random.below(nodes.len())]) else { continue };
        connection.socket().set_read_timeout(Some(PATIENCE)).expect("the socket is open");
        let bank = random.below(BANKS);
        let reply = connection.try_ask(&transfer(bank, 1 + random.below(100)));
        let mut ledger = shared.ledger();
        match reply {
            Ok(Value::Array(seen)) => {
                ledger.acknowledged[bank] += 1;
                ledger.imbalances.extend(Some(seen[0].integer()).filter(|sum| *sum != 0));
            }
            failed => {
                ledger.unknown[bank] += 1;
                ledger.errors.extend(failed.ok().map(|error| error.to_string()));
            }
        }
    }
}

/// The number of keys that the transfers use.
pub const KEYS: usize = 3 * BANKS;
