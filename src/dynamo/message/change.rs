//! Messages about a ring change: each node's progress, and the votes ([`crate::dynamo::gossip::vote`]).
//!
//! All of them are sent inside [`Control`](super::control::Control).

use crate::domain::causality::{NodeId, NodeTag};
use crate::domain::ring_config::Configuration;
use crate::domain::ring_config::desired_state::DesiredState;
use serde::{Deserialize, Serialize};

/// The longest [`Progress::trouble`] in bytes.
pub const TROUBLE_BYTES_MAX: usize = 200;

/// A node's progress in the current ring change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The version of the configuration that this report refers to.
    pub version: u64,
    /// Whether all the node's requests that began under an earlier version have ended.
    pub knows: bool,
    /// Whether the node has copied and fsynced all its partitions in the target ring.
    pub complete: bool,
    /// Whether the node stores only the partitions that it owns in the ring that serves reads.
    pub empty: bool,
    /// The number of partitions that the node has to copy.
    pub partitions: u32,
    /// How many of them have been copied.
    pub partitions_done: u32,
    /// The approximate size of the partitions to copy; 0 if unknown.
    pub bytes: u64,
    /// The bytes received so far.
    pub bytes_done: u64,
    /// The bytes received per second.
    pub bytes_per_s: u64,
    /// The number of partitions that it no longer owns but still has copies of.
    pub to_hand_over: u32,
    /// Why the node is stalled, or empty if it is not. It has at most [`TROUBLE_BYTES_MAX`] bytes.
    pub trouble: String,
}

/// A node's progress, and the configuration that it refers to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeReport {
    /// The digest of the configuration. Two configurations of the same version can differ if a cluster has split.
    pub digest: u64,
    pub progress: Progress,
}

/// The number of a proposal. A higher one takes precedence, and the default is the lowest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Ballot {
    /// Increases with each attempt.
    pub round: u64,
    /// The proposer.
    pub by: NodeTag,
}

/// The subject of a vote: the next configuration, and the requested changes that it fulfils. They travel together,
/// because a node that had only the configuration would propose to undo the changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    pub configuration: Configuration,
    /// The requested changes that its proposer knew of.
    pub desired_state: DesiredState,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoteRequest {
    /// The version that is to be decided.
    pub version: u64,
    /// The digest of the configuration before it.
    pub before: u64,
    /// The proposal's number.
    pub ballot: Ballot,
    /// The proposal to accept. With `None`, the voter is asked to promise not to accept a lower ballot.
    pub proposal: Option<Proposal>,
}

/// A voter's response, which it has already saved to disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VoteResponse {
    /// The voter will accept no lower ballot. This includes the proposal that it has accepted before, if any.
    Promised(Option<Box<(Ballot, Proposal)>>),
    /// The voter has accepted the proposal.
    Accepted,
    /// The voter has already promised this ballot.
    Outbid(Ballot),
    /// That version is decided already.
    Decided,
    /// The voter does not know the previous configuration yet.
    Behind,
}

/// What a node contributes to the decision to [forget a dead node automatically](crate::dynamo::gossip::healing).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutageReport {
    /// The node that this one cannot reach, if there is exactly one.
    pub missing: Option<NodeId>,
    /// Whether self-healing is enabled here, and that node has been missing for the configured time.
    pub is_overdue: bool,
    /// The size of this node's store.
    pub used_bytes: u64,
    /// By how much the store can grow before it refuses writes.
    pub spare_bytes: u64,
}

/// What one node knows about an outage and about its own copies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Observation {
    /// The outage, and the node's disk space.
    pub report: OutageReport,
    /// A second node that is down. It has the higher id.
    pub also_missing: Option<NodeId>,
    /// Whether the node may lack writes that it has acknowledged.
    pub is_incomplete: bool,
}
