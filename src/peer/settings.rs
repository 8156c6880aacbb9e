//! The state that all links of a node share: the node's identity, limits and counters.

use super::inbound_connections::InboundConnections;
use super::own_address::OwnAddress;
use super::witness::SharedWitness;
use crate::domain::causality::NodeId;
use crate::dynamo::gossip::identity::Lineage;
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
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

/// The identity that this node presents. Its cluster name and host must fit well within a 4 KiB handshake frame.
pub struct Identity {
    /// The cluster's name. Nodes with a different cluster name are refused.
    pub cluster_name: String,
    /// The cluster's secret; it never crosses the wire.
    pub secret: Vec<u8>,
    /// The secret that is being replaced, which other nodes may still use. It is empty if they have none yet.
    pub previous_secret: Option<Vec<u8>>,
    /// This node.
    pub node_id: NodeId,
    /// This node's incarnation, which increases with every start.
    pub start_number: u64,
    /// The history of this node's directory.
    pub lineage: Lineage,
    /// The host that this node announced at startup. The member list has the current one.
    pub host: String,
    /// The bus port that this node announced at startup.
    pub cluster_port: u16,
    /// Whether clients need a password on this node, or on another node of its cluster.
    pub has_password: AtomicBool,
}

impl Identity {
    pub(super) fn has_password(&self) -> bool {
        self.has_password.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
impl Identity {
    /// The identity of a node whose id consists of the byte `node`.
    pub(crate) fn of_node(node: u8) -> Identity {
        Identity {
            cluster_name: "town".into(),
            secret: b"sesame".to_vec(),
            previous_secret: None,
            lineage: Default::default(),
            node_id: NodeId([node; 20]),
            start_number: 1,
            host: "127.0.0.1".into(),
            cluster_port: 0,
            has_password: AtomicBool::new(false),
        }
    }
}

/// Size limits and timeouts. The defaults are for production; tests and simulations reduce them.
#[derive(Clone, Debug)]
pub struct Limits {
    /// The maximum frame size after the handshake. It fits Redis's largest value of 512 MiB, plus metadata.
    pub frame_bytes_max: usize,
    /// Longest frame of the handshake.
    pub handshake_bytes_max: usize,
    /// `Link::writable` waits above this many unsent bytes.
    pub queue_bytes: usize,
    /// The hard limit on unsent bytes, above which new frames are refused. It must be at least `queue_bytes`.
    pub queue_bytes_max: usize,
    /// An inbound link is not read while its unanswered calls and unsent responses exceed this size.
    pub load_bytes_max: usize,
    /// The maximum number of concurrent inbound handshakes.
    pub handshakes_max: usize,
    /// Time to connect and finish the handshake.
    pub handshake: Duration,
    /// The initial and maximum delay between connection attempts. The delay doubles after each attempt.
    pub pause: (Duration, Duration),
    /// If a link was up for at least this long, it reconnects without a delay.
    pub steady: Duration,
    /// How often pending calls are checked for timeouts.
    pub sweep: Duration,
    /// If a call has timed out and nothing has arrived for this long, the link is considered dead and reconnects.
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

/// Monotonic counters for all inbound and outbound links of a node.
#[derive(Debug, Default)]
pub struct PeerStats {
    /// Frames received after the handshake.
    pub frames_in: AtomicU64,
    /// Frames that failed a check; each closed its link.
    pub frames_corrupt: AtomicU64,
    /// Responses that were dropped because the caller was not reading, or because they exceeded the frame limit.
    pub answers_dropped: AtomicU64,
    /// Calls and one-way messages that were refused because the peer was not reading, or because they exceeded the
    /// frame limit.
    pub sends_refused: AtomicU64,
    /// Handshakes, in or out, that one side ended with a refusal.
    pub handshakes_refused: AtomicU64,
}

impl PeerStats {
    pub fn add(counter: &AtomicU64, amount: usize) {
        counter.fetch_add(amount as u64, Ordering::Relaxed);
    }

    pub fn read(counter: &AtomicU64) -> u64 {
        counter.load(Ordering::Relaxed)
    }
}

/// Shared by all links and the listener of one node.
pub struct PeerSettings {
    pub identity: Identity,
    pub limits: Limits,
    /// The traffic and error counters.
    pub stats: PeerStats,
    /// The connections from other nodes.
    pub inbound: InboundConnections,
    /// The inferred address of this node.
    pub own_address: OwnAddress,
    /// The memory for large values.
    pub memory: Arc<Memory>,
    pub tls: Arc<Tls>,
    /// Whether to refuse nodes on other machines when there is no secret.
    pub protected_mode: AtomicBool,
    /// The nodes that the member list names.
    members: ArcSwap<BTreeSet<NodeId>>,
    /// The nodes that were removed from the cluster, and are refused permanently.
    removed: ArcSwap<BTreeSet<NodeId>>,
    /// The nodes whose removal an operator has forced.
    forced_out: Mutex<BTreeSet<NodeId>>,
    /// What this node and the others know about each other's directories.
    pub witness: SharedWitness,
    /// Whether this node reports no progress, so that its callers time out. Its work may be stuck on a stalled disk.
    pub withholds_progress: AtomicBool,
    /// The protocol level that every node is known to have reached, including the unreachable ones.
    pub confirmed_level: Arc<AtomicU32>,
    /// The highest protocol level that another node of the cluster has reported.
    pub highest_level: AtomicU32,
    random: Mutex<StdRng>,
}

impl PeerSettings {
    /// Settings whose nonces and pauses come from `seed`. Outside simulations the seed has to be unguessable: see
    /// [`PeerSettings::random_seed`].
    pub fn new(identity: Identity, limits: Limits, memory: Arc<Memory>, seed: [u8; 32]) -> PeerSettings {
        let random = Mutex::new(StdRng::from_seed(seed));
        let (stats, inbound, own_address, tls, protected_mode) = Default::default();
        let (removed, witness, withholds_progress) = Default::default();
        PeerSettings {
            identity,
            limits,
            stats,
            inbound,
            own_address,
            memory,
            tls,
            protected_mode,
            members: ArcSwap::default(),
            removed,
            forced_out: Mutex::default(),
            witness,
            withholds_progress,
            confirmed_level: Arc::default(),
            highest_level: AtomicU32::new(0),
            random,
        }
    }

    /// Sets the nodes that the member list names.
    pub fn set_members(&self, nodes: BTreeSet<NodeId>) {
        self.members.store(Arc::new(nodes));
    }

    /// Whether the member list names a node.
    pub(super) fn is_member(&self, node: &NodeId) -> bool {
        self.members.load().contains(node)
    }

    /// Sets the removed nodes, and closes their inbound connections.
    pub fn remove(&self, nodes: &BTreeSet<NodeId>) {
        if **self.removed.load() != *nodes {
            self.removed.store(Arc::new(nodes.clone()));
            nodes.iter().for_each(|node| self.inbound.close(*node));
            self.witness.forget(nodes);
        }
    }

    /// Whether a node was removed from the cluster.
    pub(super) fn is_removed(&self, node: &NodeId) -> bool {
        self.removed.load().contains(node)
    }

    /// Sets the nodes whose removal was forced.
    pub fn set_forced_out(&self, nodes: BTreeSet<NodeId>) {
        *self.forced_out.lock() = nodes;
    }

    /// Whether a node's removal was forced.
    pub fn is_forced_out(&self, node: &NodeId) -> bool {
        self.forced_out.lock().contains(node)
    }

    /// A seed from the operating system.
    pub fn random_seed() -> [u8; 32] {
        crate::runtime::env::random_bytes()
    }

    /// Whether protected mode refuses this peer. A node on another machine cannot prove its identity without either a
    /// cluster secret or a TLS certificate.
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

    /// A random factor from 0.5 to 1, which keeps nodes from reconnecting in lockstep.
    pub(super) fn jitter(&self) -> f64 {
        self.random.lock().random_range(0.5..1.0)
    }
}
