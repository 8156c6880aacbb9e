//! Delays the traffic sent to a node in a network namespace, but not the node's responses.
//!
//! The node announces the relay's address as its own, so the other nodes connect through the relay.

use super::network::Network;
use super::node::Node;
use super::proxy::{self, Direction, Listener};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// The relay of one node.
#[derive(Debug)]
pub struct Relay {
    requests: Arc<Direction>,
    _listeners: [Listener; 2],
}

impl Relay {
    /// Puts a relay in front of a node that has not started yet. It has no delay at first.
    pub fn before(network: &Network, at: usize, node: &mut Node) -> Relay {
        let ip = network.second_address(at);
        let requests = Arc::<Direction>::default();
        let listeners = [(node.bus, requests.clone()), (node.address, Arc::default())].map(|(target, there)| {
            let serve = move |caller| proxy::connect(&caller, target, &there, &Direction::default());
            Listener::start(SocketAddr::from((ip, target.port())), serve)
        });
        node.set("cluster-announce-ip", &ip.to_string());
        node.address.set_ip(ip.into());
        Relay { requests, _listeners: listeners }
    }

    /// Delays everything that the other nodes send from now on.
    pub fn delay(&self, delay_ms: u64) {
        self.requests.set_delay(Duration::from_millis(delay_ms));
    }
}
