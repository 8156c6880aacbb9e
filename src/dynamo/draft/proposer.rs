//! One [draft](super) at its drafter, from its evaluation until its last vote.

use super::votes::{Decision, Effect, Vote, Votes};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::dynamo::plain_write::attempts::Limits;
use smallvec::SmallVec;
use std::time::Duration;

/// The stages, in order. A draft may skip some, but never goes back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Stage {
    /// The note is on its way to the log, and no other node knows of the draft.
    Logging,
    /// The first offers have been sent.
    Voting,
    /// The draft may be in doubt, so the driver polls it.
    Settling,
    /// The draft will be stored without an acceptance if the origins of its writes agree.
    Claiming,
    /// The draft has lost, but a restart would offer it again until an fsync has removed its note.
    Voiding,
    /// The draft is committed, and this node is writing it to its log.
    Storing,
    /// Only votes are outstanding.
    Collecting,
    /// Nothing is left to do.
    Done,
}

/// What has become of a draft.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Outcome {
    /// It has taken effect.
    Committed,
    /// It never takes effect, so its commands may run again.
    Void,
    /// It may still take effect.
    Unknown,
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
    /// The note would survive a kill, so the driver sends the first offers.
    Logged {
        /// Whether it is also as durable as it has to be. Otherwise [`Event::Synced`] follows.
        has_voted: bool,
    },
    /// The store has refused the note.
    NotLogged,
    /// Whether the fsync of a note that was offered early has succeeded.
    Synced(bool),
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
    /// Whether the note's removal was fsynced in time.
    Voided(bool),
    /// Whether this node's commit has succeeded.
    Stored(bool),
    /// The driver cannot continue.
    Interrupted,
}

/// What the driver has to do.
#[derive(Debug, Default, PartialEq)]
pub struct Effects {
    /// Hand the note over to [recovery](super::recovery). This comes before the keys are released.
    pub loses_vote: bool,
    /// Store the draft if it is committed, and release its keys.
    pub outcome: Option<Outcome>,
    /// Remove the note, with an fsync.
    pub voids: bool,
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
    /// This node's vote. It is pending until the note's fsync has ended, and changes only once.
    own_vote: Vote,
    /// It is set exactly from [`Stage::Storing`] on, and never changes.
    outcome: Option<Outcome>,
    /// Whether the draft has got as far as [`Stage::Voting`].
    was_offered: bool,
    /// Whether this node's log has the result. Only a committed draft is stored.
    is_stored: bool,
}

impl Draft {
    pub fn new(effect: Effect, votes: Votes) -> Draft {
        let (stage, own_vote) = (Stage::Logging, Vote::Pending);
        Draft { stage, effect, votes, own_vote, outcome: None, was_offered: false, is_stored: false }
    }

    pub fn stage(&self) -> Stage {
        self.stage
    }

    /// Whether the draft is undecided.
    pub fn is_open(&self) -> bool {
        self.stage < Stage::Voiding
    }

    /// The draft holds its keys until it has an outcome.
    pub fn outcome(&self) -> Option<Outcome> {
        self.outcome
    }

    /// Whether another node may know of the draft. If not, only a restart can finish it, and only while its bases are current.
    pub fn was_offered(&self) -> bool {
        self.was_offered
    }

    /// The votes so far.
    pub fn votes(&self) -> &Votes {
        &self.votes
    }

    /// Whether this node's own vote is durable.
    pub fn has_voted(&self) -> bool {
        self.own_vote == Vote::Accepted
    }

    /// Whether the draft is committed although no voter has checked its base.
    pub fn is_unchecked(&self) -> bool {
        self.outcome == Some(Outcome::Committed) && self.votes.count(Vote::Accepted) == 0
    }

    /// The voters that have the draft, or may have it.
    pub fn holders(&self) -> impl Iterator<Item = u16> {
        self.votes.nodes().filter(|node| self.votes.of(*node) != Vote::Refused)
    }

    /// Whether this node counts toward W. Its note alone does not, because a recovery may withdraw an undecided draft.
    pub fn has_own_copy(&self) -> bool {
        self.has_voted() && (self.is_stored || is_broken(Mutation::RepliesBeforeStore))
    }

    /// The number of nodes that are known to have the draft.
    pub fn acknowledged(&self) -> u8 {
        self.votes.count(Vote::Accepted) + u8::from(self.has_own_copy())
    }

    /// Whether an operation with this write quorum can get its reply.
    pub fn satisfies(&self, w: u8) -> bool {
        self.outcome == Some(Outcome::Committed) && (self.effect == Effect::None || self.acknowledged() >= w)
    }

    #[inline]
    pub fn step(&mut self, event: Event<'_>) -> Effects {
        let (before, mut effects) = (self.stage, Effects::default());
        match (self.stage, event) {
            (Stage::Logging, Event::Logged { has_voted }) => {
                (self.stage, self.was_offered) = (Stage::Voting, true);
                if has_voted || self.effect == Effect::None {
                    self.own_vote = Vote::Accepted;
                }
            }
            (Stage::Logging, Event::NotLogged) => self.end(Outcome::Void, &mut effects),
            (Stage::Logging, Event::Interrupted) => self.decide(Decision::Retry, &mut effects),
            (Stage::Logging, _) => unreachable!("a draft is offered only after it has been logged"),
            (_, Event::Synced(is_synced)) if self.own_vote == Vote::Pending => {
                self.own_vote = if is_synced { Vote::Accepted } else { Vote::Unknown };
                self.count_votes(&mut effects);
            }
            (_, Event::Voted(node, vote)) => {
                self.votes.record(node, vote);
                self.count_votes(&mut effects);
            }
            (_, Event::Overdue) => self.settle(&mut effects),
            (Stage::Settling, Event::Invited(node)) => self.votes.invite(node),
            (Stage::Settling, Event::Polled(poll)) => self.poll(poll, &mut effects),
            (Stage::Claiming, Event::Claimed(true)) => self.decide(Decision::CommitUnchecked, &mut effects),
            (_, Event::Claimed(false) | Event::Interrupted) if self.is_open() => {
                self.decide(Decision::Abandon, &mut effects)
            }
            (Stage::Voiding, Event::Voided(true)) => self.end(Outcome::Void, &mut effects),
            (Stage::Voiding, Event::Voided(false)) => self.end(Outcome::Unknown, &mut effects),
            (Stage::Storing, Event::Stored(is_stored)) => {
                (self.stage, self.is_stored, effects.loses_vote) = (Stage::Collecting, is_stored, !is_stored);
            }
            (_, Event::Stored(_)) => unreachable!("a draft is stored once, and only if it is committed"),
            (_, Event::Voided(_)) => unreachable!("a note is removed once, and only if its draft has lost"),
            // The remaining events come from timers and tasks that a decision has overtaken.
            _ => {}
        }
        if self.stage == Stage::Collecting && self.votes.count(Vote::Pending) == 0 && self.own_vote != Vote::Pending {
            let has_copy = self.is_stored && self.has_voted();
            (self.stage, effects.replicates, effects.fails) = (Stage::Done, has_copy, !has_copy);
        }
        assert!(self.stage >= before, "a draft never goes back");
        assert_eq!(self.outcome.is_some(), self.stage >= Stage::Storing, "a draft ends with an outcome");
        effects
    }

    fn count_votes(&mut self, effects: &mut Effects) {
        if !self.is_open() {
            return;
        }
        // In the usual case, the first two votes arrive while no node has refused or failed.
        let is_orderly = |vote| matches!(vote, Vote::Accepted | Vote::Pending);
        match self.votes.decision(self.effect, self.has_voted()) {
            Some(decision) => self.decide(decision, effects),
            None if is_orderly(self.own_vote) && self.votes.nodes().all(|node| is_orderly(self.votes.of(node))) => {}
            None => self.settle(effects),
        }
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
        // A voter stores a second offer at once, so another vote has to be durable already.
        let has_vote =
            self.has_voted() || self.votes.count(Vote::Accepted) > 0 || is_broken(Mutation::ReoffersBeforeVote);
        if poll.elapsed < offers_end && has_vote {
            effects.reoffers = self.votes.reoffer(poll.responds);
        }
        let may_commit = poll.may_go_unchecked && self.has_voted() && self.votes.allows_unchecked(self.effect);
        // A broken link may return, and an origin that is recovering the draft relies on this node's vote.
        let mut patience = if poll.cannot_call { poll.limits.partition_wait } else { poll.limits.round };
        // A node that got no offer may be just returning, and this node's own fsync may only be slow.
        if (self.votes.nodes().count() < poll.other_homes && !poll.cannot_call) || self.own_vote == Vote::Pending {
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
        let (writes, accepted) = (self.effect != Effect::None, self.votes.count(Vote::Accepted));
        match decision {
            Decision::Commit | Decision::CommitUnchecked => {
                assert!(accepted > 0 || decision == Decision::CommitUnchecked, "a voter has checked a chosen draft");
                self.end(Outcome::Committed, effects);
                self.stage = if writes { Stage::Storing } else { Stage::Done };
            }
            Decision::Retry if writes => {
                assert!(accepted == 0 || is_broken(Mutation::DraftInDoubtRetried), "no node holds a void draft");
                (self.stage, effects.voids) = (Stage::Voiding, true);
            }
            Decision::Abandon if writes => {
                self.end(Outcome::Unknown, effects);
                effects.loses_vote = true;
            }
            Decision::Retry | Decision::Abandon => self.end(Outcome::Void, effects),
        }
    }

    fn end(&mut self, outcome: Outcome, effects: &mut Effects) {
        (self.stage, self.outcome) = (Stage::Done, Some(outcome));
        (effects.outcome, effects.fails) = (Some(outcome), outcome == Outcome::Unknown);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offered(effect: Effect, cast: &[Vote]) -> Draft {
        let mut draft = Draft::new(effect, Votes::new(0..2));
        draft.step(Event::Logged { has_voted: true });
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
        for (is_granted, outcome) in [(true, Outcome::Committed), (false, Outcome::Unknown)] {
            let mut draft = offered(Effect::Merges, &[Vote::Unknown; 2]);
            assert_eq!(draft.step(polled(0)), Effects { claims: true, ..Effects::default() });
            assert_eq!(draft.step(Event::Claimed(is_granted)).outcome, Some(outcome));
        }
    }

    #[test]
    fn the_slowest_of_three_disks_never_counts() {
        let events = [Event::Synced(true), Event::Voted(0, Vote::Accepted), Event::Voted(1, Vote::Accepted)];
        for (first, second) in [(0, 1), (1, 0), (1, 2)] {
            let mut draft = Draft::new(Effect::Computes, Votes::new(0..2));
            draft.step(Event::Logged { has_voted: false });
            assert_eq!(draft.step(events[first]), Effects::default());
            assert_eq!(draft.step(events[second]).outcome, Some(Outcome::Committed));
            draft.step(Event::Stored(true));
            assert!(draft.satisfies(2) && !draft.satisfies(3));
        }
    }

    #[test]
    fn a_refused_draft_runs_again_only_once_its_note_is_gone() {
        for (is_removed, outcome) in [(true, Outcome::Void), (false, Outcome::Unknown)] {
            let mut draft = offered(Effect::Computes, &[Vote::Refused; 2]);
            assert_eq!((draft.stage(), draft.outcome()), (Stage::Voiding, None));
            assert_eq!(draft.step(Event::Voided(is_removed)).outcome, Some(outcome));
        }
    }
}
