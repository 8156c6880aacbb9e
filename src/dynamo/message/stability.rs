//! The reports that nodes exchange about their watermarks ([`crate::dynamo::stability`]).
//!
//! A report is sent as [`Control::Report`](super::control::Control::Report) and has no response. To ask a node to fsync
//! everything that it has received, a peer sends [`RequestKind::Durable`](super::data_plane::RequestKind::Durable).
//! That request and its response are both empty; only the arrival of the response matters. The node responds after the
//! fsync, and after the requests that it was running have finished.

use crate::domain::causality::{Hlc, NodeTag};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A node's progress in the round that follows a change of nodes, incarnations or policies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Stage {
    /// Messages from older incarnations may still be in transit to the node.
    Draining,
    /// No messages from older incarnations are in transit to it.
    Closed,
    /// It has completed an exchange with every home node, and all of them have fsynced.
    Compared,
}

/// A node's watermark and its progress in the stability round.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// Identifies the nodes, incarnations and policies that the stage refers to.
    pub tag: u64,
    /// The node's progress in the round.
    pub stage: Stage,
    /// Every write that the node has coordinated up to this timestamp is on the disks of all home nodes.
    pub watermark: Hlc,
    /// The highest cluster watermark that the node has saved.
    pub gc_watermark: Hlc,
}

/// How far the nodes have come in a [resumable round](crate::dynamo::stability::resumable).
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RoundProgress {
    /// The fingerprint of the ring.
    pub ring: u64,
    /// A round replaces those with lower numbers.
    pub number: u64,
    /// The nodes that have joined.
    pub nodes: BTreeMap<NodeTag, Participation>,
}

/// One node's part in a resumable round.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Participation {
    /// All timestamps that the node has issued since it joined are higher.
    pub cutoff: Hlc,
    /// A random number, which reveals that a node has joined twice.
    pub nonce: u64,
    /// The number of stages that it has finished.
    pub finished: u8,
}
