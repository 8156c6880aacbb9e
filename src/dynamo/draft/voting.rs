//! Decides how a home node votes on another node's draft.

use crate::domain::causality::Hlc;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::object::summary::Summary;
use crate::dynamo::draft::votes::{Vote, is_superseded, may_accept};
use crate::dynamo::message::data::{Refusal, Response};

/// What a voter knows about a key, apart from its copy. The default allows a vote.
#[derive(Clone, Copy, Debug, Default)]
pub struct Obstacles {
    /// The draft renews something that has expired since.
    pub is_late: bool,
    /// The key has a lock, a direct write, an open draft or a [lost vote](super::recovery) at this node.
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

    /// The vote against an offer, if there is an obstacle. A withdrawal is final for a second offer, whose node would
    /// otherwise wait forever for this one to accept it.
    pub fn objection(self, is_second: bool) -> Option<Vote> {
        let refusal = self.check().err()?;
        Some(if is_second && self.is_withdrawn { Vote::Refused } else { vote_of(&Response::Refused(refusal)) })
    }
}

/// The vote for which the response to an offer stands.
pub fn vote_of(response: &Response) -> Vote {
    match response {
        _ if is_broken(Mutation::VotesWithoutAcceptance) => Vote::Accepted,
        Response::Same | Response::Applied { .. } => Vote::Accepted,
        Response::Refused(Refusal::Storage) => Vote::Unknown,
        Response::Refused(Refusal::Ahead | Refusal::Locked | Refusal::Lacks | Refusal::Large) => Vote::Deferred,
        _ => Vote::Refused,
    }
}

/// One key of a draft's second offer, beside the voter's copy.
#[derive(Clone, Copy, Debug)]
pub struct SecondOffer<'a> {
    pub base: &'a Summary,
    /// The part of the copy that the draft must have seen. It has the digest of the whole copy.
    pub ordered: &'a Summary,
    /// The part of the copy that can have superseded the draft.
    pub deciding: &'a Summary,
    /// Whether the draft writes the key, rather than only reading it.
    pub is_written: bool,
    /// See [`Reoffer::is_traceable`](crate::dynamo::message::transaction::Reoffer::is_traceable).
    pub is_traceable: bool,
    /// Whether the copy contains the draft's write.
    pub has_mark: bool,
    /// Whether a voter has checked the base. It has held the key since, so only a transaction can have overtaken the
    /// draft. Any other write is concurrent with it.
    pub is_checked: bool,
    /// The GC watermark of the draft's node.
    pub collected: Hlc,
}

/// What the copies of a voter allow it to do with a second offer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Store the writes that it lacks. Some node has accepted the draft, and repair has brought part of it.
    Complete,
    /// Accept the draft, unless there are [obstacles](Obstacles).
    Accept,
    /// Store nothing, and cast this vote.
    Reject(Vote),
}

/// Compares all keys of a second offer. Only a written key can prove that the draft has lost, because one that it has
/// merely read may have changed after another node accepted it.
pub fn check_all<'a>(keys: impl Iterator<Item = SecondOffer<'a>>) -> Verdict {
    let mut verdict = Verdict::Accept;
    for SecondOffer { base, ordered, deciding, is_written, is_traceable, has_mark, is_checked, collected } in keys {
        let can_prove = is_traceable && (is_written || is_broken(Mutation::ReadKeyProvesLoss));
        let is_overtaken = ordered.digest != base.digest && is_superseded(deciding, base, collected);
        let is_acceptable = match is_checked {
            true => !is_overtaken || is_broken(Mutation::CheckedDraftIgnoresTransactions),
            false => may_accept(ordered, base, collected),
        };
        if has_mark && !is_broken(Mutation::DraftStaysPartial) {
            return Verdict::Complete;
        } else if can_prove && is_overtaken && !is_acceptable {
            verdict = Verdict::Reject(Vote::Superseded);
        } else if verdict == Verdict::Accept
            && !is_acceptable
            && (is_written || !is_broken(Mutation::ReadKeysUnchecked))
        {
            verdict = Verdict::Reject(Vote::Refused);
        }
    }
    verdict
}
