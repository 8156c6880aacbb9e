//! Concurrent clients that record a history for each key.
//!
//! The clients work in rounds. In each round they all write to the same key, and each of them uses a random node. A key
//! is used again and again, so a node that takes it over must know its earlier writes.

use super::history::{Operation, Request};
use super::workload::Key;
use crate::harness::random::Random;
use crate::harness::resp::{Connection, Value, request};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Barrier;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

const CLIENTS: usize = 4;
/// The commands of one client in one round. The search grows exponentially with the size of a round.
const COMMANDS: usize = 2;
/// The pause between rounds during an event. It limits the CPU time that a long event costs.
const PAUSE: Duration = Duration::from_millis(10);

/// The clients, and what they have recorded.
pub struct Clients {
    keys: Vec<Key>,
    histories: Vec<Vec<Operation>>,
    nodes: Vec<SocketAddr>,
    clients: Vec<Client>,
    random: Random,
    rounds: usize,
}

impl Clients {
    /// Creates the keys, and runs one round on each.
    pub fn new(keys: Vec<Key>, nodes: Vec<SocketAddr>, seed: u64) -> Clients {
        let (start, mut random) = (Instant::now(), Random::new(seed));
        let mut clients: Vec<Client> = (0..CLIENTS).map(|_| Client { start, connections: HashMap::new() }).collect();
        let histories = keys.iter().map(|key| clients[0].send(&nodes, 0, &[key.create(&mut random)])).collect();
        let mut clients = Clients { keys, histories, nodes, clients, random, rounds: 0 };
        clients.write_each_key(1);
        clients
    }

    pub fn keys(&self) -> &[Key] {
        &self.keys
    }

    /// Lets the clients use another node as soon as it accepts connections.
    pub fn add_node(&mut self, address: SocketAddr) {
        self.nodes.push(address);
    }

    /// Runs this many rounds on each key.
    pub fn write_each_key(&mut self, rounds: usize) {
        (0..rounds * self.keys.len()).for_each(|_| self.round());
    }

    /// Runs rounds until `event` returns, and then two more on each key.
    pub fn write_during(&mut self, event: impl FnOnce()) {
        thread::scope(|scope| {
            // A panic in `event` also drops the sender, so the clients always stop.
            let (_running, ended) = mpsc::channel::<()>();
            scope.spawn(move || {
                while ended.recv_timeout(PAUSE) == Err(RecvTimeoutError::Timeout) {
                    self.round();
                }
                self.write_each_key(2);
            });
            event();
        });
    }

    /// Reads the whole state of each key through one node.
    pub fn read_each_key(&mut self, address: SocketAddr) {
        let node = self.nodes.iter().position(|known| *known == address).expect("the clients know the node");
        for (key, history) in self.keys.iter().zip(&mut self.histories) {
            for read in key.reads(&mut self.random) {
                let operation = self.clients[0].send(&self.nodes, node, &[read]).pop();
                history.push(operation.filter(|read| read.reply.is_some()).expect("a final read succeeds"));
            }
        }
    }

    /// The name and the history of each key.
    pub fn into_histories(self) -> impl Iterator<Item = (String, Vec<Operation>)> {
        self.keys.into_iter().map(|key| key.name).zip(self.histories)
    }

    fn round(&mut self) {
        let at = self.rounds % self.keys.len();
        self.rounds += 1;
        let (nodes, barrier) = (&self.nodes, &Barrier::new(CLIENTS));
        thread::scope(|scope| {
            let mut threads = Vec::new();
            for client in &mut self.clients {
                let requests: Vec<Request> = (0..COMMANDS).map(|_| self.keys[at].write(&mut self.random)).collect();
                let node = self.random.below(nodes.len());
                let pipeline = *self.random.pick(&[1, 1, COMMANDS]);
                threads.push(scope.spawn(move || {
                    barrier.wait();
                    requests.chunks(pipeline).flat_map(|batch| client.send(nodes, node, batch)).collect::<Vec<_>>()
                }));
            }
            self.histories[at].extend(threads.into_iter().flat_map(|thread| thread.join().expect("no client panics")));
        });
    }
}

struct Client {
    start: Instant,
    connections: HashMap<usize, Connection>,
}

impl Client {
    /// Sends a pipeline to the preferred node, or to the next one that is up. A node that is still loading
    /// refuses commands. They are left out of the result, so the check fails if one of them has had an effect.
    fn send(&mut self, nodes: &[SocketAddr], preferred: usize, requests: &[Request]) -> Vec<Operation> {
        let mut candidates = (preferred..nodes.len()).chain(0..preferred);
        let connect = |node: usize| Some((node, self.take_connection(node, nodes[node])?));
        let (node, mut connection) = candidates.find_map(connect).expect("some node is up");
        let bytes: Vec<u8> = requests.iter().flat_map(|arguments| request(arguments)).collect();
        let sent = self.start.elapsed();
        let mut is_open = connection.write(&bytes).is_ok();
        let mut operations = Vec::new();
        for request in requests {
            let reply = if is_open { connection.receive().ok() } else { None };
            is_open = reply.is_some();
            let reply = match reply {
                Some(Value::Error(error)) if error.starts_with("LOADING ") => continue,
                Some(Value::Error(error)) if error.starts_with("NOQUORUM ") => None,
                reply => reply,
            };
            let returned = if reply.is_some() { self.start.elapsed() } else { Duration::MAX };
            operations.push(Operation { node, request: request.clone(), sent, returned, reply });
        }
        if is_open {
            self.connections.insert(node, connection);
        }
        operations
    }

    /// Checks an old connection first, so that a node that stopped earlier does not cause an unknown outcome.
    fn take_connection(&mut self, node: usize, address: SocketAddr) -> Option<Connection> {
        self.connections.remove(&node).filter(is_open).or_else(|| Connection::open(address).ok())
    }
}

/// An idle connection becomes readable only when the node closes it.
fn is_open(connection: &Connection) -> bool {
    let mut socket = [PollFd::new(connection.socket(), PollFlags::IN)];
    poll(&mut socket, Some(&Timespec { tv_sec: 0, tv_nsec: 0 })) == Ok(0)
}
