//! The messages about elements that a blocking pop has removed, encoded with postcard.
//!
//! None of them has a response, and any may be lost. A *holder* of elements therefore repeats its inquiry:
//!
//! ```text
//! holder --Inquire--> executor --Offer--> owner --Want--> holder --Return--> owner
//! ```
//!
//! A node that knows that the pop is settled ends this chain with `Forget`.

use super::data_plane::{DATA, RequestKind};
use super::transaction::{GroupHeader, encode};
use crate::domain::causality::NodeTag;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The prefix under which a node logs the pops of its own clients.
pub const OWN_POPS_PREFIX: &[u8] = b"delivery/layout1/";

/// Identifies one attempt of a blocking pop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PopId {
    /// The client's node.
    pub origin: NodeTag,
    /// A random number for each start of that node.
    pub process: u64,
    /// Counts the attempts of that process.
    pub number: u64,
}

/// A pop that has found elements.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Pop {
    /// The attempt.
    pub id: PopId,
    /// The group in which it commits, or `None` on a single node.
    pub group: Option<GroupHeader>,
}

impl Pop {
    /// The node that has run the pop.
    pub fn executor(&self) -> NodeTag {
        self.group.as_ref().map_or(self.id.origin, |group| group.id.executor)
    }

    /// The nodes that vote on its commit, apart from the executor.
    pub fn other_acceptors(&self) -> impl Iterator<Item = NodeTag> {
        self.group.iter().flat_map(|group| group.acceptors.iter().copied()).filter(|node| *node != self.executor())
    }

    /// The only node that may put the elements back. It is the client's node for as long as that exists.
    pub fn owner(&self, exists: impl Fn(NodeTag) -> bool) -> Option<NodeTag> {
        [self.id.origin, self.executor()].into_iter().chain(self.other_acceptors()).find(|node| exists(*node))
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Message {
    /// Makes an acceptor of release 0.8 log the encoded elements. Later ones get them with the proposal.
    Hold(Pop, Bytes),
    /// Makes a holder delete the elements. The executor passes it on to the acceptors.
    Forget(PopId),
    /// Tells the executor that this holder still has the elements.
    Inquire(Pop, NodeTag),
    /// Tells the owner that this holder still has the elements, and that the pop may have been committed.
    Offer(Pop, NodeTag),
    /// Asks a holder for the elements.
    Want(PopId),
    /// Gives the owner the encoded elements.
    Return(Pop, Bytes),
}

impl Message {
    /// Encodes the message as the body of a frame.
    pub fn body(&self) -> Vec<u8> {
        encode(&(DATA, RequestKind::Pop as u8, self))
    }
}
