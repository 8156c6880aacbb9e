//! Clients that write through any node that responds, and track which values every key may hold.

use super::history::{History, WriteOutcome};
use crate::harness::cluster::Cluster;
use crate::harness::load::{Client, Load, connect};
use crate::harness::random::Random;
use crate::harness::resp::{Connection, Value};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

/// Writers that begin at each node.
const WRITERS_PER_NODE: usize = 2;
/// Keys of one writer.
const KEYS_PER_WRITER: usize = 25;
/// One in this many keys is written with plain SETs, and the others in chains.
const ROW_EACH: usize = 5;
/// One in this many writes of a chain is a delete.
const DELETE_EACH: usize = 6;
/// How long a client waits for a reply before it goes to another node.
const PATIENCE: Duration = Duration::from_secs(3);
/// How long a client waits before it tries the next node.
const PAUSE: Duration = Duration::from_millis(20);

/// The history of every key.
pub type Histories = BTreeMap<String, History>;

/// Starts writers on all nodes. The same seed produces the same writers, and `name` is the prefix of their keys.
pub fn start(cluster: &Cluster, seed: u64, name: &str) -> Load<Writer> {
    let nodes: Vec<SocketAddr> = cluster.nodes.iter().map(|node| node.address).collect();
    Load::start((0..nodes.len() * WRITERS_PER_NODE).map(|number| Writer {
        name: format!("{name}:{number}"),
        random: Random::new(seed.wrapping_add(number as u64 + 1)),
        at: number % nodes.len(),
        nodes: nodes.clone(),
        connection: None,
        contexts: BTreeMap::new(),
        histories: Histories::new(),
    }))
}

/// One client. Nobody else writes its keys.
pub struct Writer {
    name: String,
    random: Random,
    nodes: Vec<SocketAddr>,
    at: usize,
    connection: Option<Connection>,
    /// The context of each chain's last acknowledged write.
    contexts: BTreeMap<String, String>,
    histories: Histories,
}

impl Client for Writer {
    type Observations = Histories;

    fn step(&mut self) -> bool {
        let Some(mut connection) = self.connection.take().or_else(|| connect(self.nodes[self.at], PATIENCE)) else {
            std::thread::sleep(PAUSE);
            self.at = (self.at + 1) % self.nodes.len();
            return false;
        };
        let number = self.random.below(KEYS_PER_WRITER);
        let key = format!("{}:{number}", self.name);
        let chain = !number.is_multiple_of(ROW_EACH);
        let history = self.histories.entry(key.clone()).or_insert_with(|| History { chain, writes: Vec::new() });
        let deletes = chain && self.random.below(DELETE_EACH) == 0;
        let value = (!deletes).then(|| format!("{key}={}", history.writes.len()));
        let context = self.contexts.get(&key);
        let reply = connection.try_ask(&words(chain, &key, value.as_deref(), context.map(String::as_str)));
        let outcome = match &reply {
            Ok(Value::Error(text)) if text.starts_with("NOQUORUM") => WriteOutcome::Unknown,
            Ok(Value::Error(_)) => WriteOutcome::Refused,
            Ok(_) => WriteOutcome::Acknowledged,
            Err(_) => WriteOutcome::Unknown,
        };
        history.writes.push((value, outcome));
        if outcome != WriteOutcome::Acknowledged {
            // Switches to another node, as a real client would.
            self.at = self.random.below(self.nodes.len());
            return false;
        }
        if let Ok(Value::Bulk(context)) = reply {
            self.contexts.insert(key, String::from_utf8_lossy(&context).into_owned());
        }
        self.connection = Some(connection);
        true
    }

    fn report(self, all: &mut Histories) {
        all.extend(self.histories);
    }
}

fn words<'a>(chain: bool, key: &'a str, value: Option<&'a str>, context: Option<&'a str>) -> Vec<&'a str> {
    let mut words = match (chain, value) {
        (false, Some(value)) => vec!["SET", key, value],
        (_, Some(value)) => vec!["DYN.SET", key, value],
        (_, None) => vec!["DYN.DEL", key],
    };
    if let Some(context) = context {
        words.extend(["CONTEXT", context]);
    }
    words
}
