//! Messages about a ring change: each node's progress, and the votes ([`crate::dynamo::gossip::vote`]).
//!
//! All of them are sent inside [`Control`](super::control::Control).

use crate::domain::causality::NodeTag;
use crate::domain::ring_config::Configuration;
use crate::domain::ring_config::desired_state::DesiredState;
use serde::{Deserialize, Serialize};

/// The longest [`Progress::trouble`] in bytes.
pub const TROUBLE_BYTES_MAX: usize = 200;

/// How far a member is in the change under way.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The configuration that all of this is about.
    pub version: u64,
    /// No request that began under an earlier version runs there any more.
    pub knows: bool,
    /// It has, fsynced, all that it is home of in the ring that the cluster is on its way to.
    pub complete: bool,
    /// It keeps nothing that is not its own by the ring read by.
    pub empty: bool,
    /// How many partitions are to be copied to it.
    pub partitions: u32,
    /// How many of them are.
    pub partitions_done: u32,
    /// About how many bytes those are; 0: not known.
    pub bytes: u64,
    /// How many have come.
    pub bytes_done: u64,
    /// How many come each second.
    pub bytes_per_s: u64,
    /// Of how many partitions it still keeps copies that are not its own.
    pub to_hand_over: u32,
    /// Why it does not go on; empty: it does. At most [`TROUBLE_BYTES_MAX`].
    pub trouble: String,
}

/// A member's progress, and which configuration it means.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeReport {
    /// The digest of the configuration: two of one version may differ, if two clusters have grown from one.
    pub digest: u64,
    /// How far it is.
    pub progress: Progress,
}

/// The number of a proposal; the greater one goes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Ballot {
    /// Rises with each try.
    pub round: u64,
    /// Who proposes.
    pub by: NodeTag,
}

impl Default for Ballot {
    /// Below every other.
    fn default() -> Ballot {
        Ballot { round: 0, by: NodeTag(0) }
    }
}

/// What is voted about: the next configuration, and the wishes that it fulfils. Who hears of the one must not lack the other,
/// or it would propose to take them back.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    /// The next configuration.
    pub configuration: Configuration,
    /// What its proposer knew to be wished for.
    pub desired_state: DesiredState,
}

/// A question to a voter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoteRequest {
    /// The version that is to be decided.
    pub version: u64,
    /// The digest of the configuration before it.
    pub before: u64,
    /// The proposal's number.
    pub ballot: Ballot,
    /// What is to be accepted; `None`: the voter is asked to promise that it accepts nothing with a lower number.
    pub proposal: Option<Proposal>,
}

/// A voter's answer. It is on its disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VoteResponse {
    /// Nothing with a lower number will be accepted; this was accepted before, with its number.
    Promised(Option<Box<(Ballot, Proposal)>>),
    /// It is accepted.
    Accepted,
    /// A promise was given for this number.
    Outbid(Ballot),
    /// That version is decided already.
    Decided,
    /// The voter does not know the configuration before it yet.
    Behind,
}
