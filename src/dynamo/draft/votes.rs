//! Counts the votes on a [draft](super) at its drafter.
//!
//! A voter accepts a draft only if its copies equal the bases. One acceptance therefore proves what a read at R = 2 would
//! have, and also counts toward W.
//!
//! A draft that a silent node may have accepted is *in doubt*. It cannot be discarded, because that node would finish it,
//! so it is offered again until some node accepts it or proves that it has lost.

use crate::domain::causality::Hlc;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::object::request::TRANSACTIONS;
use crate::domain::object::summary::Summary;
pub use crate::dynamo::message::transaction::Vote;
use smallvec::SmallVec;

/// With more voters than this, a transaction can find a majority without a draft's node and one of its voters, and so
/// cannot [supersede](is_superseded) the draft.
pub const TRACEABLE_VOTERS_MAX: u8 = 4;

/// How strongly a draft depends on its base (the copy that it was computed from), ordered from least to most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Effect {
    /// The draft changes nothing.
    None,
    /// The draft replaces the value, so a stale base only leaves a sibling behind.
    Overwrites,
    /// The draft has its intended effect even if the base was stale.
    Merges,
    /// The draft is valid only if the base was current.
    Computes,
}

/// What the first home node does with a draft.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Store the draft, and reply once W nodes have it.
    Commit,
    /// Replicate the draft like a write whose read has reached only fallback nodes. The replies of reads are not valid.
    CommitUnchecked,
    /// Discard the draft, and run the commands again in a transaction.
    Retry,
    /// Discard the draft, and report an unknown outcome. The write survives only if another node has checked and
    /// accepted the draft.
    Abandon,
}

/// The votes of the home nodes to which a draft was offered.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Votes(SmallVec<[Voter; 2]>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Voter {
    node: u16,
    /// The response to the latest offer.
    vote: Vote,
    has_responded: bool,
    /// Whether an offer has gone unanswered. A later refusal does not show what became of it.
    may_have_stored: bool,
}

impl Voter {
    fn standing(&self) -> Vote {
        match self.vote {
            Vote::Deferred | Vote::Refused if self.may_have_stored => Vote::Unknown,
            Vote::Deferred => Vote::Refused,
            vote => vote,
        }
    }
}

impl Votes {
    /// Starts with a pending vote for each node.
    pub fn new(nodes: impl Iterator<Item = u16>) -> Votes {
        let voter = |node| Voter { node, vote: Vote::Pending, has_responded: false, may_have_stored: false };
        Votes(nodes.map(voter).collect())
    }

    /// The current home nodes that got no first offer, if no voter can decide because each is late or has refused.
    pub fn late_nodes(&self, homes: impl Iterator<Item = u16>, is_current: impl Fn(u16) -> bool) -> SmallVec<[u16; 2]> {
        let can_decide = self.0.iter().any(|voter| voter.vote != Vote::Refused && is_current(voter.node));
        homes.filter(|node| !can_decide && is_current(*node) && self.nodes().all(|voter| voter != *node)).collect()
    }

    /// Adds one of the [late nodes](Votes::late_nodes), which may then get a second offer.
    pub fn invite(&mut self, node: u16) {
        self.0.push(Voter { node, vote: Vote::Deferred, has_responded: true, may_have_stored: false });
    }

    pub fn nodes(&self) -> impl Iterator<Item = u16> {
        self.0.iter().map(|voter| voter.node)
    }

    /// Records a node's response to its latest offer.
    pub fn record(&mut self, node: u16, vote: Vote) {
        for voter in self.0.iter_mut().filter(|voter| voter.node == node) {
            (voter.vote, voter.has_responded) = (vote, true);
            voter.may_have_stored |= vote == Vote::Unknown;
        }
    }

    /// The result of all offers to a node. It is never [`Vote::Deferred`].
    pub fn of(&self, node: u16) -> Vote {
        self.0.iter().find(|voter| voter.node == node).map_or(Vote::Refused, Voter::standing)
    }

    /// The number of voters for which [`Votes::of`] returns this.
    pub fn count(&self, vote: Vote) -> u8 {
        self.0.iter().filter(|voter| voter.standing() == vote).count() as u8
    }

    /// The decision, once the votes so far allow one. A draft that changes nothing needs no vote of its drafter.
    pub fn decision(&self, effect: Effect, has_drafter_voted: bool) -> Option<Decision> {
        let is_counted = has_drafter_voted || effect == Effect::None || is_broken(Mutation::OneVoteChooses);
        match effect {
            _ if self.count(Vote::Accepted) + u8::from(is_counted) >= 2 => Some(Decision::Commit),
            _ if self.count(Vote::Accepted) > 0 => None,
            _ if self.count(Vote::Superseded) > 0 => Some(Decision::Retry),
            Effect::None if self.count(Vote::Refused) > 0 || self.count(Vote::Pending) == 0 => Some(Decision::Retry),
            _ => (usize::from(self.count(Vote::Refused)) == self.0.len()).then_some(Decision::Retry),
        }
    }

    /// The nodes that get another offer of an undecided draft. Their votes become pending.
    pub fn reoffer(&mut self, responds: impl Fn(u16) -> bool) -> SmallVec<[u16; 2]> {
        let may_hold = |voter: &Voter| voter.may_have_stored || !voter.has_responded || voter.vote == Vote::Accepted;
        let is_in_doubt = self.0.iter().any(may_hold);
        let mut nodes = SmallVec::new();
        for voter in &mut self.0 {
            if is_in_doubt && matches!(voter.vote, Vote::Deferred | Vote::Unknown) && responds(voter.node) {
                voter.vote = Vote::Pending;
                nodes.push(voter.node);
            }
        }
        nodes
    }

    /// Whether a draft that stays in doubt may be [committed unchecked](Decision::CommitUnchecked) in a best-effort
    /// database. Otherwise it has to be abandoned.
    pub fn allows_unchecked(&self, effect: Effect) -> bool {
        effect == Effect::Overwrites || (effect == Effect::Merges && self.count(Vote::Refused) == 0)
    }
}

/// Whether a node with the copy `own` may accept a second offer: it has nothing that the draft's base lacks, apart from
/// garbage up to `collected`.
pub fn may_accept(own: &Summary, base: &Summary, collected: Hlc) -> bool {
    base.includes(own) || (base.includes_above(own, collected) && own.newest <= base.newest.max((collected, None)))
}

/// Whether a copy that has not seen a draft has a transaction that the draft's base lacks. That transaction has locked both
/// voters, and would have seen the draft if either had accepted it.
pub fn is_superseded(own: &Summary, base: &Summary, collected: Hlc) -> bool {
    let mut entries = own.seen.entries().iter();
    entries.any(|(actor, hlc)| actor.node == TRANSACTIONS && *hlc > collected && base.seen.get(actor) < Some(*hlc))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn votes(cast: [Vote; 2]) -> Votes {
        let mut votes = Votes::new(0..2);
        (0..).zip(cast).filter(|(_, vote)| *vote != Vote::Pending).for_each(|(node, vote)| votes.record(node, vote));
        votes
    }

    #[test]
    fn any_two_votes_commit() {
        for other in [Vote::Pending, Vote::Refused, Vote::Unknown] {
            let decisions = [true, false].map(|own| votes([other, Vote::Accepted]).decision(Effect::Computes, own));
            assert_eq!(decisions, [Some(Decision::Commit), None]);
        }
        assert_eq!(votes([Vote::Accepted; 2]).decision(Effect::Computes, false), Some(Decision::Commit));
    }

    #[test]
    fn write_runs_again_only_if_no_node_can_have_stored_it() {
        for effect in [Effect::Overwrites, Effect::Merges, Effect::Computes] {
            assert_eq!(votes([Vote::Refused, Vote::Deferred]).decision(effect, true), Some(Decision::Retry));
            assert_eq!(votes([Vote::Refused, Vote::Pending]).decision(effect, true), None);
            let mut votes = votes([Vote::Refused, Vote::Unknown]);
            assert_eq!(votes.reoffer(|_| true)[..], [1]);
            votes.record(1, Vote::Refused);
            assert_eq!((votes.decision(effect, true), votes.reoffer(|_| true).len()), (None, 0));
        }
    }

    #[test]
    fn offers_stop_once_the_doubt_is_gone() {
        let mut votes = votes([Vote::Deferred, Vote::Pending]);
        assert_eq!(votes.reoffer(|_| true)[..], [0]);
        votes.record(1, Vote::Deferred);
        assert!(votes.reoffer(|_| true).is_empty());
    }

    #[test]
    fn only_mergeable_writes_commit_when_no_voter_responds() {
        let effects = [Effect::Overwrites, Effect::Merges, Effect::Computes];
        assert_eq!(effects.map(|effect| votes([Vote::Unknown; 2]).allows_unchecked(effect)), [true, true, false]);
    }
}
