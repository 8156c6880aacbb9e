//! A client of real nodes.

use super::exchange::{self, Wire};
use super::history::{Excuse, Failure, NO_REPLY, Operation};
use super::workload::Sequence;
use crate::harness::node::is_serving;
use crate::harness::resp::{Connection, Value};
use futures_util::FutureExt;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::time::{Duration, Instant};

/// A sequence, and where to send it.
pub struct Errand {
    pub number: usize,
    pub sequence: Sequence,
    pub keys: [String; 2],
    pub nodes: Vec<SocketAddr>,
    /// The nodes that the client may use.
    pub allowed: Range<usize>,
    /// If this node is down, the client uses the next healthy one.
    pub preferred: usize,
    pub faulty: Option<usize>,
    /// Why the sequence may fail even at a healthy node.
    pub excuse: Option<Excuse>,
}

/// A connection whose calls block, so that their futures are ready at once.
struct Blocking {
    connection: Connection,
    start: Instant,
}

impl Wire for Blocking {
    fn now(&self) -> Duration {
        self.start.elapsed()
    }

    async fn write(&mut self, bytes: &[u8]) {
        let _ = self.connection.write(bytes);
    }

    async fn read(&mut self) -> io::Result<Value> {
        self.connection.receive()
    }
}

/// One client, with a connection to each node that it has used.
pub struct Client {
    pub failures: Vec<Failure>,
    pub start: Instant,
    connections: HashMap<usize, Connection>,
}

impl Client {
    pub fn new(start: Instant) -> Client {
        Client { failures: Vec::new(), start, connections: HashMap::new() }
    }

    pub fn send(&mut self, errand: Errand) -> Vec<Operation> {
        let Errand { number, sequence, keys, nodes, allowed, preferred, faulty, excuse } = errand;
        let mut candidates = (preferred..nodes.len())
            .chain(0..preferred)
            .filter(|node| *node == preferred || allowed.contains(node) && faulty != Some(*node));
        let connect = |node: usize| Some((node, self.take_connection(node, nodes[node])?));
        let (node, connection) = candidates.find_map(connect).expect("some node is up");
        let mut wire = Blocking { connection, start: self.start };
        let sent = exchange::send(&mut wire, node, number, &sequence, &keys).now_or_never();
        let (operations, failures) = sent.expect("a blocking connection never yields");
        let excuse = if faulty == Some(node) { Some(Excuse::FaultyNode) } else { excuse };
        // After a failure, the connection may be broken or may still watch a key.
        if failures.is_empty() {
            self.connections.insert(node, wire.connection);
        }
        for failure in failures {
            assert_ne!(failure.error, NO_REPLY, "{}", failure.operation);
            self.failures.push(failure.excused_by(excuse));
        }
        operations
    }

    /// Checks an old connection first, so that a node that stopped earlier does not cause an unknown outcome.
    fn take_connection(&mut self, node: usize, address: SocketAddr) -> Option<Connection> {
        let old = self.connections.remove(&node).filter(is_open);
        old.or_else(|| Connection::open(address).ok().filter(|_| is_serving(address)))
    }
}

/// An idle connection becomes readable only when the node closes it.
fn is_open(connection: &Connection) -> bool {
    let mut socket = [PollFd::new(connection.socket(), PollFlags::IN)];
    poll(&mut socket, Some(&Timespec { tv_sec: 0, tv_nsec: 0 })) == Ok(0)
}
