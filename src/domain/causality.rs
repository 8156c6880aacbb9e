//! Causality: dots, version vectors and hybrid logical clocks (Dynamo paper §4.4).
//!
//! Every write has a unique identifier, its *dot*, which consists of the writer and the writer's clock. A *context*
//! records what a reader has seen: the highest clock value for each writer. A context *covers* a dot if its entry for
//! the dot's writer is at least as high as the dot's clock. All of Dynamo's versioning is built on these two ideas.
//!
//! # Contract
//! - An [`Hlc`] is 48 bits of Unix milliseconds followed by a 16-bit counter. [`clock::HybridClock`] issues strictly
//!   increasing values on one node, even across restarts.
//! - An [`Actor`] is the (node, epoch) under which one node writes one key; see "An actor never outlives what it wrote"
//!   in docs/design.md.
//! - A [`Context`] is a version vector. Its text form is opaque to clients, versioned and checksummed ([`token`]).

pub mod clock;
pub mod context;
pub mod token;
#[cfg(test)]
pub(crate) mod lattice;

pub use clock::{Hlc, HybridClock};
pub use context::Context;

use serde::{Deserialize, Serialize};

/// A node's permanent identifier: 160 random bits, printed as 40 hex digits as in Redis Cluster.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeId(pub [u8; 20]);

impl NodeId {
    /// The first 64 bits, which identify the node in actors and hints. Membership rejects duplicate tags.
    pub fn tag(&self) -> NodeTag {
        let mut head = [0; 8];
        head.copy_from_slice(&self.0[..8]);
        NodeTag(u64::from_be_bytes(head))
    }

    /// Reads 40 hex digits.
    pub fn parse(text: &str) -> Option<NodeId> {
        hex::FromHex::from_hex(text).ok().map(NodeId)
    }
}

impl std::fmt::Display for NodeId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl std::fmt::Debug for NodeId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{self}")
    }
}

/// The first 64 bits of a [`NodeId`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeTag(pub u64);

impl std::fmt::Display for NodeTag {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// The identity under which one node writes one key: the node, and the HLC at which it started writing that key.
/// [Transactions](crate::domain::object::request) and [request IDs](crate::domain::object::request_ids) give the fields
/// other meanings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Actor {
    pub node: NodeTag,
    /// When the node started writing the key.
    pub actor_epoch: Hlc,
}

/// The unique identifier of a write. It is never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Dot {
    /// The write's timestamp. It is the first field so that dots sort by time, with the actor breaking ties. This order
    /// decides which sibling `GET` returns.
    pub hlc: Hlc,
    /// The writer.
    pub actor: Actor,
}

#[cfg(test)]
mod tests {
    use super::NodeId;

    #[test]
    fn node_id_consists_of_hex_digits() {
        assert_eq!(NodeId::parse(&"0f".repeat(20)), Some(NodeId([15; 20])));
        assert_eq!(NodeId::parse(&"+f".repeat(20)), None);
    }
}
