//! One key's [draft](crate::dynamo::quorum::draft) at its first home node, from its evaluation until its last vote.

use super::attempts::Limits;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::dynamo::quorum::draft::{Decision, Effect, Vote, Votes};
use smallvec::SmallVec;
use std::time::Duration;

/// The stages, in order. A draft may skip some, but never goes back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Stage {
    /// No other node knows of the draft, and a restart would forget it.
    Logging,
    /// The first offers have been sent.
    Voting,
    /// The draft may be in doubt, so the driver polls it.
    Settling,
    /// The draft will be stored without an acceptance if the origins of its writes agree.
    Claiming,
    /// The draft is committed, and this node is writing it to its log.
    Storing,
    /// Only votes are outstanding.
    Collecting,
    /// Nothing is left to do.
    Done,
}

/// What the driver knows when it polls a draft.
#[derive(Clone, Copy)]
pub struct Poll<'a> {
    /// The time since the first offers.
    pub elapsed: Duration,
    pub limits: Limits,
    /// Whether a voter is worth another offer.
    pub responds: &'a dyn Fn(u16) -> bool,
    /// Whether the database is best-effort, and has fallback nodes that could count toward W.
    pub may_go_unchecked: bool,
    /// Whether other nodes can call this one, but not the other way round.
    pub cannot_call: bool,
    /// The number of home nodes besides this one.
    pub other_homes: usize,
}

/// What has happened to a draft.
#[derive(Clone, Copy)]
pub enum Event<'a> {
    /// A restart would find the draft, so the driver sends the first offers.
    Logged,
    /// The draft could not be logged in time.
    NotLogged,
    /// A call to a voter has ended.
    Voted(u16, Vote),
    /// No voter has responded for a while.
    Overdue,
    /// A home node that got no first offer has been logged as a voter.
    Invited(u16),
    /// Time has passed.
    Polled(Poll<'a>),
    /// Whether all origins have granted the claim.
    Claimed(bool),
    /// Whether this node's commit has succeeded.
    Stored(bool),
    /// The driver cannot continue.
    Interrupted,
}

/// What the driver has to do.
#[derive(Debug, Default, PartialEq)]
pub struct Effects {
    /// Keep a [lost vote](super::lost_vote). This comes before the key is released.
    pub loses_vote: bool,
    /// Store or discard the draft, and release its key.
    pub decision: Option<Decision>,
    /// Start polling.
    pub polls: bool,
    /// Offer the draft again to these nodes.
    pub reoffers: SmallVec<[u16; 2]>,
    /// Claim the forwarded writes.
    pub claims: bool,
    /// Send the stored draft as an ordinary write to the nodes that lack it.
    pub replicates: bool,
    /// Report an unknown outcome for the writes that have no reply yet.
    pub fails: bool,
}

#[derive(Clone, Debug, PartialEq, Hash)]
pub struct Draft {
    stage: Stage,
    /// How strongly the draft depends on its base.
    pub effect: Effect,
    /// Every node that may get an offer is among the voters.
    votes: Votes,
    /// Whether this node's log has the result.
    is_stored: bool,
}

impl Draft {
    pub fn new(effect: Effect, votes: Votes) -> Draft {
        Draft { stage: Stage::Logging, effect, votes, is_stored: false }
    }

    pub fn stage(&self) -> Stage {
        self.stage
    }

    /// Whether the draft is undecided, and so holds its key.
    pub fn is_open(&self) -> bool {
        self.stage < Stage::Storing
    }

    /// The votes so far.
    pub fn votes(&self) -> &Votes {
        &self.votes
    }

    /// The voters that have the draft, or may have it.
    pub fn holders(&self) -> impl Iterator<Item = u16> {
        self.votes.nodes().filter(|node| self.votes.of(*node) != Vote::Refused)
    }

    /// The number of nodes that are known to have the draft.
    pub fn acknowledged(&self) -> u8 {
        self.votes.count(Vote::Accepted) + u8::from(self.is_stored)
    }

    /// Whether an operation with this write quorum can get its reply.
    pub fn satisfies(&self, w: u8) -> bool {
        match self.effect {
            Effect::None => self.acknowledged() > 0,
            _ => self.acknowledged() >= w,
        }
    }

    #[inline]
    pub fn step(&mut self, event: Event<'_>) -> Effects {
        let (before, mut effects) = (self.stage, Effects::default());
        match (self.stage, event) {
            (Stage::Logging, Event::Logged) => self.stage = Stage::Voting,
            (Stage::Logging, Event::NotLogged | Event::Interrupted) => self.decide(Decision::Retry, &mut effects),
            (Stage::Logging, _) => unreachable!("a draft is offered only after it has been logged"),
            (_, Event::Voted(node, vote)) => {
                self.votes.record(node, vote);
                match self.is_open().then(|| self.votes.decision(self.effect)).flatten() {
                    Some(decision) => self.decide(decision, &mut effects),
                    None => self.settle(&mut effects),
                }
            }
            (_, Event::Overdue) => self.settle(&mut effects),
            (Stage::Settling, Event::Invited(node)) => self.votes.invite(node),
            (Stage::Settling, Event::Polled(poll)) => self.poll(poll, &mut effects),
            (Stage::Claiming, Event::Claimed(true)) => self.decide(Decision::CommitUnchecked, &mut effects),
            (_, Event::Claimed(false) | Event::Interrupted) if self.is_open() => {
                self.decide(Decision::Abandon, &mut effects)
            }
            (Stage::Storing, Event::Stored(is_stored)) => {
                (self.stage, self.is_stored, effects.loses_vote) = (Stage::Collecting, is_stored, !is_stored);
            }
            (_, Event::Stored(_)) => unreachable!("a draft is stored once, and only if it is committed"),
            // The remaining events come from timers and tasks that a decision has overtaken.
            _ => {}
        }
        if self.stage == Stage::Collecting && self.votes.count(Vote::Pending) == 0 {
            (self.stage, effects.replicates, effects.fails) = (Stage::Done, self.is_stored, !self.is_stored);
        }
        assert!(self.stage >= before, "a draft never goes back");
        effects
    }

    fn settle(&mut self, effects: &mut Effects) {
        if self.stage == Stage::Voting && self.effect != Effect::None {
            (self.stage, effects.polls) = (Stage::Settling, true);
        }
    }

    fn poll(&mut self, poll: Poll<'_>, effects: &mut Effects) {
        if is_broken(Mutation::DraftInDoubtRetried) {
            return self.decide(Decision::Retry, effects);
        }
        let offers_end = poll.limits.lock_wait * 3 / 4;
        if poll.elapsed < offers_end {
            effects.reoffers = self.votes.reoffer(poll.responds);
        }
        let may_commit = poll.may_go_unchecked && self.votes.allows_unchecked(self.effect);
        // A broken link may return, and an origin that is recovering the draft relies on this node's vote.
        let mut patience = if poll.cannot_call { poll.limits.partition_wait } else { poll.limits.round };
        // A node that got no offer may be just returning. It can decide an open draft, but not a lost vote.
        if self.votes.nodes().count() < poll.other_homes && !poll.cannot_call {
            patience = patience.max(offers_end);
        }
        match self.votes.count(Vote::Pending) {
            0 if may_commit => (self.stage, effects.claims) = (Stage::Claiming, true),
            0 if poll.elapsed >= patience => self.decide(Decision::Abandon, effects),
            _ => {}
        }
    }

    fn decide(&mut self, decision: Decision, effects: &mut Effects) {
        assert!(self.is_open(), "a draft is decided once");
        debug_assert_eq!(decision == Decision::Commit, self.acknowledged() > 0, "exactly the accepted drafts commit");
        let (writes, is_committed) =
            (self.effect != Effect::None, matches!(decision, Decision::Commit | Decision::CommitUnchecked));
        self.stage = if writes && is_committed { Stage::Storing } else { Stage::Done };
        (effects.decision, effects.fails) = (Some(decision), decision == Decision::Abandon);
        effects.loses_vote = effects.fails && writes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offered(effect: Effect, cast: &[Vote]) -> Draft {
        let mut draft = Draft::new(effect, Votes::new(0..2));
        draft.step(Event::Logged);
        (0..).zip(cast).for_each(|(node, vote)| drop(draft.step(Event::Voted(node, *vote))));
        draft
    }

    /// A poll in a confirmed partition.
    fn polled(seconds: u64) -> Event<'static> {
        let [elapsed, round, partition_wait, lock_wait] = [seconds, 1, 2, 5].map(Duration::from_secs);
        let limits = Limits { round, partition_wait, lock_wait };
        Event::Polled(Poll {
            elapsed,
            limits,
            responds: &|_| false,
            may_go_unchecked: true,
            cannot_call: false,
            other_homes: 2,
        })
    }

    #[test]
    fn each_operation_waits_only_for_its_own_quorum() {
        let mut draft = offered(Effect::Computes, &[Vote::Accepted]);
        assert!(!draft.satisfies(2));
        assert!(!draft.step(Event::Stored(true)).replicates);
        assert!(draft.satisfies(2) && !draft.satisfies(3));
        assert!(draft.step(Event::Voted(1, Vote::Unknown)).replicates);
        let unstored = offered(Effect::Computes, &[Vote::Accepted; 2]);
        assert!(unstored.satisfies(2));
    }

    #[test]
    fn a_draft_that_only_others_may_have_leaves_a_lost_vote() {
        let mut draft = offered(Effect::Computes, &[Vote::Refused, Vote::Unknown]);
        assert_eq!(draft.step(polled(0)), Effects::default());
        assert!(draft.step(polled(1)).loses_vote);
        assert!(draft.holders().eq([1]));
        assert!(offered(Effect::Computes, &[Vote::Accepted]).step(Event::Stored(false)).loses_vote);
        assert!(!Draft::new(Effect::Computes, Votes::new(0..2)).step(Event::Interrupted).loses_vote);
    }

    #[test]
    fn a_draft_without_an_acceptance_commits_only_after_a_claim() {
        for (is_granted, decision) in [(true, Decision::CommitUnchecked), (false, Decision::Abandon)] {
            let mut draft = offered(Effect::Merges, &[Vote::Unknown; 2]);
            assert_eq!(draft.step(polled(0)), Effects { claims: true, ..Effects::default() });
            assert_eq!(draft.step(Event::Claimed(is_granted)).decision, Some(decision));
        }
    }
}
