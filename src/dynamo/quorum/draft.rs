//! The quorum of a *draft*: a write that the first home has computed from its own copy, but has not stored yet.
//!
//! Another home node accepts and stores the draft only if its copy equals the one that the draft was computed from. One
//! acceptance therefore proves what a read at R = 2 would have, and also counts towards W.

use smallvec::SmallVec;

/// What a home node has done with a draft.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Vote {
    /// The node has not responded yet.
    Pending,
    /// The node has the same base, and has stored the draft.
    Accepted,
    /// The node has stored nothing, and never will.
    Refused,
    /// The draft did not leave this node.
    NotSent,
    /// The node may have stored the draft, or may still do so.
    Unknown,
}

/// How strongly a draft depends on its base (the copy that it was computed from), ordered from least to most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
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
    /// Discard the draft, and run the commands again after a quorum read.
    Retry,
    /// Discard the draft, and report an unknown outcome. The write survives only if another node has checked and
    /// accepted the draft.
    Abandon,
}

/// The votes of the home nodes to which a draft was offered.
#[derive(Clone, Debug)]
pub struct Votes(SmallVec<[(u16, Vote); 2]>);

impl Votes {
    /// Starts with a pending vote for each node.
    pub fn new(nodes: impl Iterator<Item = u16>) -> Votes {
        Votes(nodes.map(|node| (node, Vote::Pending)).collect())
    }

    /// The nodes that vote.
    pub fn nodes(&self) -> impl Iterator<Item = u16> {
        self.0.iter().map(|(node, _)| *node)
    }

    /// Records a node's vote.
    pub fn record(&mut self, node: u16, vote: Vote) {
        self.0.iter_mut().filter(|(voter, _)| *voter == node).for_each(|entry| entry.1 = vote);
    }

    /// A node's vote.
    pub fn of(&self, node: u16) -> Vote {
        self.0.iter().find(|(voter, _)| *voter == node).map_or(Vote::NotSent, |(_, vote)| *vote)
    }

    /// The number of nodes with this vote.
    pub fn count(&self, vote: Vote) -> u8 {
        self.0.iter().filter(|(_, cast)| *cast == vote).count() as u8
    }

    /// The decision, once enough nodes have voted.
    pub fn decision(&self, effect: Effect) -> Option<Decision> {
        Some(match effect {
            _ if self.count(Vote::Accepted) > 0 => Decision::Commit,
            Effect::None if self.count(Vote::Refused) > 0 => Decision::Retry,
            _ if self.count(Vote::Pending) > 0 => return None,
            _ if self.count(Vote::Unknown) == 0 => Decision::Retry,
            Effect::None => Decision::Retry,
            Effect::Overwrites => Decision::CommitUnchecked,
            Effect::Merges if self.count(Vote::Refused) == 0 => Decision::CommitUnchecked,
            Effect::Merges | Effect::Computes => Decision::Abandon,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decide(cast: [Vote; 2], effect: Effect) -> Option<Decision> {
        let mut votes = Votes::new(0..2);
        (0..).zip(cast).for_each(|(node, vote)| votes.record(node, vote));
        votes.decision(effect)
    }

    #[test]
    fn one_acceptance_commits() {
        for other in [Vote::Pending, Vote::Refused, Vote::Unknown] {
            assert_eq!(decide([other, Vote::Accepted], Effect::Computes), Some(Decision::Commit));
        }
    }

    #[test]
    fn edit_runs_again_only_if_no_node_can_have_stored_it() {
        for effect in [Effect::Merges, Effect::Computes] {
            assert_eq!(decide([Vote::Refused, Vote::NotSent], effect), Some(Decision::Retry));
            assert_eq!(decide([Vote::Refused, Vote::Pending], effect), None);
            assert_eq!(decide([Vote::Refused, Vote::Unknown], effect), Some(Decision::Abandon));
        }
    }

    #[test]
    fn only_mergeable_writes_commit_when_no_voter_responds() {
        assert_eq!(decide([Vote::Unknown; 2], Effect::Overwrites), Some(Decision::CommitUnchecked));
        assert_eq!(decide([Vote::Unknown; 2], Effect::Merges), Some(Decision::CommitUnchecked));
        assert_eq!(decide([Vote::Unknown; 2], Effect::Computes), Some(Decision::Abandon));
    }
}
