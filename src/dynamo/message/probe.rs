//! Probes, with which nodes agree on the [first home](crate::dynamo::first_home) of each key.
//!
//! ```text
//! request   0 (data), 11 (probe), a Probe (postcard)
//! response  a ProbeReply (postcard); empty if the node is still starting
//! ```

use super::data_plane::{DATA, RequestKind};
use crate::domain::causality::NodeTag;
use crate::util::codec::Damaged;
use serde::{Deserialize, Serialize};

/// The facts about a node that decide for which keys it is the first home.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The node's start number.
    pub incarnation: u64,
    /// Rises with every change within an incarnation, so that a delayed message cannot undo a later one.
    pub serial: u64,
    /// The digest of the node's ring configuration.
    pub ring: u64,
    /// False while the node is rebuilding, refuses writes, is about to stop, or has given up its [`Role`] as first home
    /// node.
    pub is_available: bool,
}

/// Whether a node has given up its role as first home because it is slow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Role {
    /// Whether the node leaves its keys to their other home nodes.
    pub has_stepped_back: bool,
    /// Whether `has_stepped_back` is about to change, or has just changed.
    pub is_changing: bool,
}

/// A responder's role, and its observations of the node that sent the probe.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Feedback {
    pub role: Role,
    /// Whether the sender responds much more slowly than the responder's other peers.
    pub is_slow: bool,
    /// Whether the responder has run writes without the sender's lease since it last granted one.
    pub was_skipped: bool,
}

/// Asks a node for its status and for a lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probe {
    pub status: Status,
    /// Nodes that are slow to answer the sender. The receiver probes them too, so that both timeouts run in parallel.
    pub suspects: Vec<NodeTag>,
    /// For how many milliseconds the sender will rely on the lease.
    pub lease_ms: u64,
    /// Whether a request has just used the sender's leases.
    pub is_in_use: bool,
}

/// The response to a [`Probe`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeReply {
    pub status: Status,
    /// Whether the responder has stopped writing the keys that the two statuses assign to the sender.
    pub is_granted: bool,
    /// The responder's role, and its observations of the sender.
    pub feedback: Feedback,
    /// Whether the responder cannot call its peers, and so cannot finish the requests that were forwarded to it.
    pub cannot_call: bool,
    /// Like `is_granted`, but only for the keys that both nodes place alike, even if their rings differ.
    pub grants_unmoved_keys: bool,
    /// Whether a vote has decided the responder's ring.
    pub is_ring_voted: bool,
}

impl Probe {
    pub fn body(&self) -> Vec<u8> {
        postcard::to_extend(self, vec![DATA, RequestKind::Probe as u8]).unwrap_or_default()
    }

    /// Reads a request without its first two bytes.
    pub fn read(body: &[u8]) -> Result<Probe, Damaged> {
        postcard::from_bytes(body).map_err(|_| Damaged::Malformed("probe"))
    }
}

impl ProbeReply {
    pub fn body(&self) -> Vec<u8> {
        postcard::to_allocvec(self).unwrap_or_default()
    }

    pub fn read(body: &[u8]) -> Option<ProbeReply> {
        postcard::from_bytes(body).ok()
    }
}
