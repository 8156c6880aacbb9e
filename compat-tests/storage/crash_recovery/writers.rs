//! Clients that write without pause and remember what was acknowledged.

use crate::harness::cluster::Cluster;
use crate::harness::load::{Client, Load};
use crate::harness::resp::{Connection, Value};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

/// Writers on each node.
const WRITERS_PER_NODE: usize = 2;
/// How long a writer waits before it connects again to a node that refused.
const RECONNECT_AFTER: Duration = Duration::from_millis(20);

/// The results that the writers received.
#[derive(Default)]
pub struct Observations {
    /// Keys whose write was acknowledged; the value is the key.
    pub acknowledged: Vec<String>,
    /// Each writer's own key, with the last number acknowledged there.
    pub registers: BTreeMap<String, u64>,
    /// Error replies and broken connections, each with the node it came from.
    pub errors: Vec<(usize, String)>,
}

/// Starts writers on all nodes.
pub fn start(cluster: &Cluster) -> Load<Writer> {
    Load::start((0..cluster.nodes.len()).flat_map(|node| {
        (0..WRITERS_PER_NODE).map(move |writer| Writer {
            node,
            address: cluster.nodes[node].address,
            prefix: format!("load:{node}:{writer}"),
            connection: None,
            turn: 0,
            observed: Observations::default(),
        })
    }))
}

/// Writes through one node. It records each error, and reconnects if the connection breaks.
pub struct Writer {
    node: usize,
    address: SocketAddr,
    prefix: String,
    connection: Option<Connection>,
    turn: u64,
    observed: Observations,
}

impl Client for Writer {
    type Observations = Observations;

    fn step(&mut self) -> bool {
        let before = self.observed.acknowledged.len();
        if let Err(error) = self.write() {
            self.observed.errors.push((self.node, error.to_string()));
        }
        self.turn += 1;
        self.observed.acknowledged.len() > before
    }

    fn report(self, all: &mut Observations) {
        all.acknowledged.extend(self.observed.acknowledged);
        all.registers.extend(self.observed.registers);
        all.errors.extend(self.observed.errors);
    }
}

impl Writer {
    /// Writes a new key, and sets the writer's own key to its turn.
    fn write(&mut self) -> std::io::Result<()> {
        let mut open = match self.connection.take() {
            Some(open) => open,
            None => Connection::open(self.address).inspect_err(|_| std::thread::sleep(RECONNECT_AFTER))?,
        };
        let (key, register) = (format!("{}:{}", self.prefix, self.turn), format!("{}:register", self.prefix));
        open.send(&["SET", &key, &key])?;
        open.send(&["SET", &register, &self.turn.to_string()])?;
        let acknowledged = |reply: &Value| matches!(reply, Value::Simple(_));
        let first = open.receive()?;
        if acknowledged(&first) {
            self.observed.acknowledged.push(key);
        }
        let second = open.receive()?;
        if acknowledged(&second) {
            self.observed.registers.insert(register, self.turn);
        }
        self.connection = Some(open);
        let refused = [first, second].into_iter().find(|reply| !acknowledged(reply));
        refused.map_or(Ok(()), |reply| Err(std::io::Error::other(reply.to_string())))
    }
}

impl Observations {
    /// The errors that clients of these nodes saw.
    pub fn errors_of(&self, nodes: &[usize]) -> Vec<&str> {
        self.errors.iter().filter(|(node, _)| nodes.contains(node)).map(|(_, error)| error.as_str()).collect()
    }

    /// Returns up to ten acknowledged writes that a node fails to read back, with its replies. An overwritten key must
    /// have the last acknowledged value or a later one.
    pub fn missing_at(&self, cluster: &Cluster, at: usize) -> Vec<String> {
        let mut connection = cluster.connect(at);
        let mut missing = Vec::new();
        for keys in self.acknowledged.chunks(200) {
            keys.iter().for_each(|key| connection.send(&["GET", key]).expect("a node that is up takes requests"));
            for key in keys {
                let reply = connection.receive().expect("a node that is up answers");
                if reply != Value::Bulk(key.clone().into_bytes()) {
                    missing.push(format!("{key}: {reply}"));
                }
            }
        }
        for (register, last) in &self.registers {
            let reply = connection.ask(&["GET", register]);
            let shown = match &reply {
                Value::Bulk(_) => reply.text().parse::<u64>().ok(),
                _ => None,
            };
            if shown.is_none_or(|shown| shown < *last) {
                missing.push(format!("{register}: {reply} where {last} was acknowledged"));
            }
        }
        missing.truncate(10);
        missing
    }
}
