//! Clients that time every operation. Each client uses its own keys.

use crate::harness::load::{Client, Load};
use crate::harness::resp::{Connection, Value};
use crate::standstill::Standstills;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// There are few clients, so that a gap is not merely a wait for one of two busy cores.
const CLIENTS_PER_NODE: usize = 2;
/// The pipeline depth of requests that are not timed.
const PIPELINE: usize = 500;
/// Shorter gaps between two replies are not recorded.
const GAP_MIN: Duration = Duration::from_millis(1);
/// How long a client waits before it connects again to a node that refuses.
const RECONNECT_AFTER: Duration = Duration::from_millis(5);

/// The name of a key.
pub fn key(number: usize) -> String {
    format!("key:{number:09}")
}

/// A value of 100 bytes that contains its version.
pub fn value(version: u64) -> String {
    format!("{version:020}{}", "v".repeat(80))
}

/// Extracts the version from a value.
pub fn version(value: &Value) -> Option<u64> {
    match value {
        Value::Bulk(bytes) => std::str::from_utf8(bytes.get(..20)?).ok()?.parse().ok(),
        _ => None,
    }
}

/// Writes `version` under the keys, through all nodes; every write must be acknowledged.
pub fn fill(addresses: &[SocketAddr], keys: std::ops::Range<usize>, version: u64) {
    let value = value(version);
    std::thread::scope(|scope| {
        for (at, address) in addresses.iter().enumerate() {
            let (keys, value, nodes) = (keys.clone(), value.as_str(), addresses.len());
            scope.spawn(move || {
                let mut connection = Connection::open(*address).expect("a node accepts connections");
                let mine: Vec<String> = keys.skip(at).step_by(nodes).map(key).collect();
                for portion in mine.chunks(PIPELINE) {
                    portion.iter().for_each(|key| connection.send(&["SET", key, value]).expect("it takes requests"));
                    for key in portion {
                        let reply = connection.receive().expect("it answers");
                        assert_eq!(reply.to_string(), "+OK", "{key}");
                    }
                }
            });
        }
    });
}

/// Returns each key's version on a node's own disk (0 if it is missing), or `None` if the node does not respond.
pub fn held(address: SocketAddr, keys: &[usize]) -> Option<Vec<u64>> {
    let mut connection = Connection::open(address).ok()?;
    let mut held = Vec::with_capacity(keys.len());
    for portion in keys.chunks(PIPELINE) {
        for number in portion {
            connection.send(&["DYN.GET", &key(*number), "LOCAL"]).ok()?;
        }
        for _ in portion {
            let reply = connection.receive().ok()?;
            let Value::Array(parts) = &reply else { return None };
            held.push(parts[1].items().iter().filter_map(version).max().unwrap_or(0));
        }
    }
    Some(held)
}

/// What one client saw.
#[derive(Clone, Debug, Default)]
pub struct Seen {
    /// The number of successful operations.
    pub done: u64,
    /// Errors and broken connections; failed attempts to connect are not operations.
    pub failed: u64,
    /// The gaps of at least [`GAP_MIN`] between successful replies.
    pub gaps: Vec<Gap>,
}

/// The times of two consecutive successful replies.
#[derive(Clone, Copy, Debug)]
pub struct Gap {
    pub from: Instant,
    pub to: Instant,
}

/// What the clients have recorded so far.
pub struct Records {
    /// The highest version acknowledged, for each key.
    acknowledged: Vec<AtomicU64>,
    /// Each client's results since [`Records::begin`].
    seen: Vec<Mutex<Seen>>,
}

impl Seen {
    /// Returns the longest gap and when it ended, not counting pauses of the whole machine.
    pub fn longest_gap(&self, standstills: &Standstills) -> (Duration, Option<Instant>) {
        let own = |gap: &Gap| (gap.to - gap.from) - standstills.within(gap.from, gap.to);
        self.gaps.iter().map(|gap| (own(gap), Some(gap.to))).max().unwrap_or_default()
    }
}

/// Starts clients on every node, over keys that hold version 1.
pub fn start(addresses: &[SocketAddr], keys: usize) -> (Load<TimedClient>, Arc<Records>) {
    let clients = addresses.len() * CLIENTS_PER_NODE;
    let records = Arc::new(Records {
        acknowledged: (0..keys).map(|_| AtomicU64::new(1)).collect(),
        seen: (0..clients).map(|_| Mutex::default()).collect(),
    });
    let client = |number: usize| TimedClient {
        records: records.clone(),
        number,
        address: addresses[number % addresses.len()],
        connection: None,
        turn: 0,
        last_reply: Instant::now(),
    };
    (Load::start((0..clients).map(client)), records)
}

impl Records {
    /// Forgets what the clients have seen so far.
    pub fn begin(&self) {
        self.seen.iter().for_each(|seen| *seen.lock().expect("no client panicked") = Seen::default());
    }

    /// Combines the results of a node's clients.
    pub fn seen(&self, node: usize, nodes: usize) -> Seen {
        let mine = self.seen.iter().skip(node).step_by(nodes);
        mine.map(|seen| seen.lock().expect("no client panicked").clone()).fold(Seen::default(), |sum, seen| Seen {
            done: sum.done + seen.done,
            failed: sum.failed + seen.failed,
            gaps: [sum.gaps, seen.gaps].concat(),
        })
    }

    /// The highest acknowledged version of every key.
    pub fn acknowledged(&self) -> Vec<u64> {
        self.acknowledged.iter().map(|version| version.load(Ordering::Acquire)).collect()
    }
}

/// Alternately sets and gets one of its keys.
pub struct TimedClient {
    records: Arc<Records>,
    number: usize,
    address: SocketAddr,
    connection: Option<Connection>,
    turn: usize,
    last_reply: Instant,
}

impl Client for TimedClient {
    /// The benchmark reads the [`Records`] while the clients run.
    type Observations = ();

    fn step(&mut self) -> bool {
        let Some(open) = self.connection.take().or_else(|| Connection::open(self.address).ok()) else {
            std::thread::sleep(RECONNECT_AFTER);
            return false;
        };
        self.turn += 1;
        // The prime stride visits the client's keys in a scattered order.
        let clients = self.records.seen.len();
        let key = self.turn * 7919 % (self.records.acknowledged.len() / clients) * clients + self.number;
        let (open, has_succeeded) = operate(&self.records, open, key, self.turn as u64 + 1);
        self.connection = open;
        let mut seen = self.records.seen[self.number].lock().expect("no client panicked");
        if has_succeeded {
            let gap = Gap { from: self.last_reply, to: Instant::now() };
            seen.done += 2;
            seen.gaps.extend((gap.to - gap.from >= GAP_MIN).then_some(gap));
            self.last_reply = gap.to;
        } else {
            seen.failed += 1;
        }
        has_succeeded
    }

    fn report(self, (): &mut ()) {}
}

/// Sends one `SET` and one `GET`. Returns the connection if it is still open, and whether both succeeded.
fn operate(records: &Records, mut open: Connection, number: usize, version: u64) -> (Option<Connection>, bool) {
    let key = key(number);
    match open.try_ask(&["SET", &key, &value(version)]) {
        Ok(Value::Simple(_)) => records.acknowledged[number].fetch_max(version, Ordering::AcqRel),
        Ok(_) => return (Some(open), false),
        Err(_) => return (None, false),
    };
    match open.try_ask(&["GET", &key]) {
        Ok(Value::Bulk(_)) => (Some(open), true),
        Ok(_) => (Some(open), false),
        Err(_) => (None, false),
    }
}

pub fn milliseconds(time: Duration) -> f64 {
    time.as_secs_f64() * 1000.0
}
