//! Decides how a home node votes on another node's draft.

use crate::domain::causality::Hlc;
use crate::domain::object::summary::Summary;
use crate::dynamo::message::data::{Refusal, Response};
use crate::dynamo::quorum::draft::{Vote, is_superseded, may_accept};

/// What a voter knows about a key, apart from its copy. The default allows a vote.
#[derive(Clone, Copy, Debug, Default)]
pub struct Obstacles {
    /// The draft renews something that has expired since.
    pub is_late: bool,
    /// The key has a lock, a direct write, an open draft or a [lost vote](super::lost_vote) at this node.
    pub is_taken: bool,
    /// This node may have lost writes and locks in a power failure.
    pub is_unsure: bool,
    /// The draft's node has withdrawn it.
    pub is_withdrawn: bool,
}

impl Obstacles {
    /// Refuses an offer, or lets the node accept it if it has the draft's base.
    #[inline]
    pub fn check(self) -> Result<(), Refusal> {
        match self {
            Obstacles { is_late: true, .. } => Err(Refusal::Old),
            Obstacles { is_unsure: true, .. } => Err(Refusal::Rebuilding),
            // A first offer may belong to a new draft on the base of the withdrawn one, and then deserves a second.
            Obstacles { is_taken: true, .. } | Obstacles { is_withdrawn: true, .. } => Err(Refusal::Locked),
            _ => Ok(()),
        }
    }
}

/// The vote for which the response to an offer stands.
pub fn vote_of(response: &Response) -> Vote {
    match response {
        Response::Same | Response::Applied { .. } => Vote::Accepted,
        Response::Refused(Refusal::Storage) => Vote::Unknown,
        Response::Refused(Refusal::Ahead | Refusal::Locked | Refusal::Lacks | Refusal::Large) => Vote::Deferred,
        _ => Vote::Refused,
    }
}

/// The second offer of a draft, beside a copy that does not contain the draft.
#[derive(Clone, Copy, Debug)]
pub struct SecondOffer<'a> {
    pub base: &'a Summary,
    /// The part of the copy that the draft must have seen. It has the digest of the whole copy.
    pub ordered: &'a Summary,
    /// The part of the copy that can have superseded the draft.
    pub deciding: &'a Summary,
    /// See [`Reoffer::is_traceable`](crate::dynamo::message::failover::Reoffer::is_traceable).
    pub is_traceable: bool,
    /// The GC watermark of the draft's node.
    pub collected: Hlc,
}

impl SecondOffer<'_> {
    /// Returns the vote, unless the copy allows an acceptance.
    pub fn check(self) -> Result<(), Vote> {
        let SecondOffer { base, ordered, deciding, is_traceable, collected } = self;
        if is_traceable && ordered.digest != base.digest && is_superseded(deciding, base, collected) {
            return Err(Vote::Superseded);
        }
        may_accept(ordered, base, collected).then_some(()).ok_or(Vote::Refused)
    }
}
