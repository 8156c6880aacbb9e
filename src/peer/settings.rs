//! The state that all links of a node share: the node's identity, limits and counters.

mod stats;

use super::inbound_connections::InboundConnections;
use super::own_address::OwnAddress;
use crate::domain::causality::NodeId;
use crate::runtime::env::net::is_from_here;
use crate::runtime::memory_budget::Memory;
use crate::runtime::tls::Tls;
use crate::runtime::tls::stream::Stream;
use arc_swap::ArcSwap;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

pub use stats::PeerStats;

/// Who this node says it is. Name and host together have to stay far below the 4 KiB of a handshake frame.
pub struct Identity {
    /// The cluster's name; nodes of other names are refused.
    pub cluster_name: String,
    /// The cluster's secret; it never crosses the wire.
    pub secret: Vec<u8>,
    /// This node.
    pub node_id: NodeId,
    /// Which life of this node it is; rises with every start.
    pub start_number: u64,
    /// The host under which others reach this node, as it was at the start; the member list has the one of now.
    pub host: String,
    /// The port, at that host, of this node's listener; as it was at the start.
    pub cluster_port: u16,
}

/// Bounds and times. The defaults are meant for use; tests and simulations shorten them.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Longest frame after the handshake: Redis's 512 MiB value, and room for what surrounds it.
    pub frame_bytes_max: usize,
    /// Longest frame of the handshake.
    pub handshake_bytes_max: usize,
    /// `Link::writable` waits above this many unsent bytes.
    pub queue_bytes: usize,
    /// Above this many unsent bytes nothing more is queued at all; at least `queue_bytes`.
    pub queue_bytes_max: usize,
    /// An incoming link is not read while its unanswered calls and unsent answers weigh more than this.
    pub load_bytes_max: usize,
    /// Incoming connections that have not finished their handshake.
    pub handshakes_max: usize,
    /// Time to connect and finish the handshake.
    pub handshake: Duration,
    /// First and longest pause between two tries to connect; in between they double.
    pub pause: (Duration, Duration),
    /// A link that stayed up this long is dialed again at once when it drops.
    pub steady: Duration,
    /// How often overdue calls are looked for, while there are any calls.
    pub sweep: Duration,
    /// When a call is late and nothing at all was heard for this long, the link is taken for dead and dialed again.
    pub silence: Duration,
}

impl Default for Limits {
    fn default() -> Limits {
        const MIB: usize = 1024 * 1024;
        Limits {
            frame_bytes_max: 516 * MIB,
            handshake_bytes_max: 4096,
            queue_bytes: 8 * MIB,
            queue_bytes_max: 64 * MIB,
            load_bytes_max: 16 * MIB,
            handshakes_max: 256,
            handshake: Duration::from_secs(2),
            pause: (Duration::from_millis(50), Duration::from_secs(2)),
            steady: Duration::from_millis(100),
            sweep: Duration::from_millis(10),
            silence: Duration::from_secs(5),
        }
    }
}

/// Shared by all links and the listener of one node.
pub struct PeerSettings {
    /// Who this node is.
    pub identity: Identity,
    /// What it allows.
    pub limits: Limits,
    /// What it has counted.
    pub stats: PeerStats,
    /// Who is connected to this node.
    pub inbound: InboundConnections,
    /// Where others find it.
    pub own_address: OwnAddress,
    /// The memory for large values.
    pub memory: Arc<Memory>,
    /// Whether nodes talk by TLS, and what this one shows then.
    pub tls: Arc<Tls>,
    /// Whether nodes of other machines are to be refused as long as there is no secret.
    pub protected_mode: AtomicBool,
    /// Nodes that are refused for good.
    removed: ArcSwap<BTreeSet<NodeId>>,
    /// Whether another node has refused this one for good.
    pub was_removed: AtomicBool,
    random: Mutex<StdRng>,
}

impl PeerSettings {
    /// Settings whose nonces and pauses come from `seed`. Outside simulations the seed has to be unguessable: see
    /// [`PeerSettings::random_seed`].
    pub fn new(identity: Identity, limits: Limits, memory: Arc<Memory>, seed: [u8; 32]) -> PeerSettings {
        let random = Mutex::new(StdRng::from_seed(seed));
        let (stats, inbound, own_address, tls, protected_mode) = Default::default();
        let (removed, was_removed) = Default::default();
        PeerSettings {
            identity,
            limits,
            stats,
            inbound,
            own_address,
            memory,
            tls,
            protected_mode,
            removed,
            was_removed,
            random,
        }
    }

    /// From now on these are refused, and whatever connections they have end.
    pub fn remove(&self, nodes: &BTreeSet<NodeId>) {
        if **self.removed.load() != *nodes {
            self.removed.store(Arc::new(nodes.clone()));
            nodes.iter().for_each(|node| self.inbound.close(*node));
        }
    }

    /// Whether a node is refused for good.
    pub(super) fn is_removed(&self, node: &NodeId) -> bool {
        self.removed.load().contains(node)
    }

    /// A seed from the operating system.
    pub fn random_seed() -> [u8; 32] {
        crate::runtime::env::random_bytes()
    }

    /// Whether the other end of a connection may be no node of this cluster, whatever it says: anybody could say it. By TLS it has
    /// shown a certificate.
    pub(super) fn is_refused(&self, stream: &Stream) -> bool {
        let is_open = self.identity.secret.is_empty() && self.protected_mode.load(Ordering::Relaxed);
        is_open && !stream.is_tls() && !is_from_here(stream.tcp())
    }

    /// A nonce for one handshake.
    pub(super) fn nonce(&self) -> [u8; 16] {
        let mut nonce = [0; 16];
        self.random.lock().fill_bytes(&mut nonce);
        nonce
    }

    /// A number from 0.5 up to 1, to keep many nodes from dialing in step.
    pub(super) fn jitter(&self) -> f64 {
        self.random.lock().random_range(0.5..1.0)
    }
}
