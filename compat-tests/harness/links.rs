//! Gives the link between any two nodes a round-trip time, or cuts it. This does not require root.
//!
//! Each node announces the port of a proxy as its bus port. The proxy recognizes the node that dials it by the address
//! in its handshake, so the bus must not use TLS. Clients reach the nodes directly. Packet loss and the
//! round trip of the TCP handshake are not modelled.

use super::ports::free_port;
use super::proxy::{self, Direction, Listener};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

/// The links of a cluster. They start without a delay, and a change also affects the connections that are open.
#[derive(Debug, Default)]
pub struct Links {
    table: Arc<Mutex<Table>>,
    proxies: Vec<Listener>,
}

#[derive(Debug, Default)]
struct Table {
    /// The bus address that each node announces, encoded as in its handshake.
    addresses: Vec<Vec<u8>>,
    /// The directions of requests and of responses, by the node that dials and the node that accepts.
    directions: HashMap<(usize, usize), [Arc<Direction>; 2]>,
}

impl Table {
    fn dialled(&mut self, dialler: usize, target: usize) -> [Arc<Direction>; 2] {
        self.directions.entry((dialler, target)).or_default().clone()
    }
}

impl Links {
    /// Starts a proxy for the next node, which listens on `bus`. Returns the address that the node must announce.
    pub(super) fn add(&mut self, bus: SocketAddr) -> SocketAddr {
        let (node, table) = (self.proxies.len(), self.table.clone());
        let address = SocketAddr::new(bus.ip(), free_port());
        let encoded = postcard::to_allocvec(&(address.ip().to_string(), address.port()));
        table.lock().addresses.push(encoded.expect("an address can be encoded"));
        self.proxies.push(Listener::start(address, move |caller| {
            if let Some(sender) = identify(&caller, &table) {
                let [there, back] = table.lock().dialled(sender, node);
                proxy::connect(&caller, bus, &there, &back);
            }
        }));
        address
    }

    /// Sets the round-trip time between each of `these` nodes and each of `those`.
    pub fn set_round_trip(&self, these: &[usize], those: &[usize], milliseconds: u64) {
        self.update(these, those, |direction| direction.set_delay(Duration::from_millis(milliseconds) / 2));
    }

    /// Limits the bandwidth of each connection between two groups of nodes. 0 removes the limit.
    pub fn set_bandwidth(&self, these: &[usize], those: &[usize], bytes_per_s: u64) {
        self.update(these, those, |direction| direction.set_bandwidth(bytes_per_s));
    }

    /// Holds back all traffic between two groups of nodes, like a firewall that drops packets. No connection is reset.
    pub fn cut(&self, these: &[usize], those: &[usize]) {
        self.update(these, those, |direction| direction.set_cut(true));
    }

    /// Holds back the bytes that `senders` send to `receivers`, but not those in the opposite direction.
    pub fn cut_one_way(&self, senders: &[usize], receivers: &[usize]) {
        let mut table = self.table.lock();
        for sender in senders {
            for receiver in receivers {
                table.dialled(*sender, *receiver)[0].set_cut(true);
                table.dialled(*receiver, *sender)[1].set_cut(true);
            }
        }
    }

    /// Holds back both directions of the connections that `diallers` open to `targets`, like a wrong egress rule. The
    /// connections that the targets open keep working.
    pub fn cut_dialled(&self, diallers: &[usize], targets: &[usize]) {
        let mut table = self.table.lock();
        for dialler in diallers {
            for target in targets {
                table.dialled(*dialler, *target).iter().for_each(|direction| direction.set_cut(true));
            }
        }
    }

    /// Ends a cut. The links keep their round-trip times.
    pub fn heal(&self, these: &[usize], those: &[usize]) {
        self.update(these, those, |direction| direction.set_cut(false));
    }

    /// The number of bytes that the nodes have sent to each other.
    pub fn bytes(&self) -> u64 {
        self.table.lock().directions.values().flatten().map(|direction| direction.bytes()).sum()
    }

    fn update(&self, these: &[usize], those: &[usize], change: impl Fn(&Direction)) {
        let mut table = self.table.lock();
        for one in these {
            for other in those.iter().filter(|other| *other != one) {
                let directions = [table.dialled(*one, *other), table.dialled(*other, *one)];
                directions.iter().flatten().for_each(|direction| change(direction));
            }
        }
    }
}

impl Drop for Links {
    fn drop(&mut self) {
        // A proxy thread exits only after it has forwarded the end of its connection.
        self.table.lock().directions.values().flatten().for_each(|direction| direction.set_cut(false));
    }
}

/// Returns the node that opened a connection, or `None` if it closed the connection without a handshake.
fn identify(caller: &TcpStream, table: &Mutex<Table>) -> Option<usize> {
    let mut handshake = [0; 1024];
    let length = caller.peek(&mut handshake).ok().filter(|length| *length > 0)?;
    let is_named = |address: &Vec<u8>| memchr::memmem::find(&handshake[..length], address).is_some();
    Some(table.lock().addresses.iter().position(is_named).expect("a node's first packet contains its bus address"))
}
