//! Decides what becomes of the operations that a round has not run, and when their batch gives up.

use super::Time;
use crate::domain::causality::NodeTag;
use crate::domain::key::Token;
use crate::dynamo::first_home::TICK;
use crate::dynamo::message::operation::{Failure, Outcome};
use foldhash::HashMap;
use smallvec::SmallVec;
use std::time::Duration;

/// How many times an operation is planned again because its coordinator was unreachable or had no clock lease.
const PLACINGS_MAX: u8 = 4;

/// How long a forwarded write waits for memory at its first home.
const MEMORY_WAIT_MAX: Duration = Duration::from_secs(60);

/// The longest pause between two attempts of such a write.
const MEMORY_PAUSE_MAX: Duration = Duration::from_millis(500);

/// What an operation needs before it can run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// The locks of a majority.
    Transaction,
    /// Its origin's permission to write without a record.
    Claim,
    /// A majority of its home nodes, or a peer that confirms a network partition.
    Contact,
    /// A comparison of this node's copy, which may have lost writes or votes, with the others.
    Comparison,
}

/// Why an operation has not run. None of these has had an effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// This node has not started the write, and never will.
    WriteRefused(NodeTag),
    /// This node has not answered the read. The flag says whether the other nodes can do without it.
    ReadRefused(NodeTag, bool),
    /// The clock lease has run out.
    Unleased,
    /// The leases changed while the operation waited for a draft.
    Unassigned,
    /// The operation got no draft, or its draft has lost.
    Declined,
    /// The disk hangs with the note of the operation's draft, which no other node has seen. A later write of the key
    /// supersedes that note. Without one, a restart may still finish the draft.
    Unlogged,
    /// The first home has no memory for the write.
    NoMemory,
    /// The operation has to wait for other work on its key, and gets this failure if that takes too long.
    Postponed(Failure),
    /// The round could not provide this.
    Needs(Need),
    /// The transaction has found no majority, and the database is best-effort.
    Partitioned,
    /// The origin has stopped waiting.
    ClaimDenied,
}

/// What an operation does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stage {
    /// It goes to another node.
    Placing,
    /// It waits for a new clock lease.
    Leasing,
    /// It is planned again once its key's open draft has closed.
    Drafting(Failure),
    /// It goes to the same node again after a pause.
    AwaitingMemory,
    /// It runs again after a pause, in which links may return.
    Connecting,
    /// It runs again after this node has compared its copy.
    Comparing,
    /// It runs without a record if its origin agrees.
    Claiming,
    /// It runs as a transaction.
    Locking,
    /// It is stored without a majority's decision.
    Direct,
    /// It has failed.
    Done(Failure),
}

impl Stage {
    /// The failure of an operation that gets no further.
    pub fn failure(&self) -> Failure {
        match self {
            Stage::Placing => Failure::ForwardLost,
            Stage::Leasing => Failure::ClockSpent,
            Stage::AwaitingMemory => Failure::NoMemory,
            Stage::Connecting | Stage::Comparing => Failure::ValueUnknown,
            Stage::Claiming | Stage::Locking | Stage::Direct => Failure::Busy,
            Stage::Drafting(failure) | Stage::Done(failure) => failure.clone(),
        }
    }
}

/// The time limits, which depend on the distance between the nodes.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The time for one round.
    pub round: Duration,
    /// The longest wait for a key.
    pub lock_wait: Duration,
    /// The longest wait for a majority.
    pub partition_wait: Duration,
}

/// A reason to move the deadline.
#[derive(Clone, Copy, Debug)]
pub enum Delay<T> {
    /// A wait with a bound of its own has taken this long.
    Waited(Duration),
    /// The operations start over at this time, and may take this long.
    Restarted(T, Duration),
}

/// When the next round starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextRound {
    /// Never, so the remaining operations fail.
    Never,
    /// At once.
    Now,
    /// After this pause and the open drafts of its keys. It then starts over.
    After(Duration),
}

/// The key of an operation, and whether the operation writes it.
pub type Access = (Token, bool);

/// The state that the rounds of a batch share.
#[derive(Debug)]
pub struct Attempts<T> {
    /// The nodes that have refused an operation.
    pub avoid: SmallVec<[NodeTag; 4]>,
    /// The nodes that have refused a write. A node that has refused only a read is still the first home of its keys.
    pub not_writing: SmallVec<[NodeTag; 4]>,
    /// It never moves back, and only [`Attempts::allow`] moves it.
    deadline: T,
    has_origin: bool,
    /// The number of the current round, from zero.
    round: u32,
    /// The round that gets no drafts.
    undrafted_round: Option<u32>,
    /// The round that a claim covers, and when this node asked for it.
    claim: Option<(u32, T)>,
    /// The first round that has needed a comparison.
    compared_round: Option<u32>,
    placings: u8,
    /// When the first round ended.
    since: Option<T>,
}

impl<T: Time> Attempts<T> {
    /// Starts the first round. `has_origin` says that another node has forwarded the batch.
    #[inline]
    pub fn new(deadline: T, has_origin: bool) -> Attempts<T> {
        let (avoid, not_writing, round, undrafted_round, claim, compared_round, placings, since) = Default::default();
        Attempts {
            avoid,
            not_writing,
            deadline,
            has_origin,
            round,
            undrafted_round,
            claim,
            compared_round,
            placings,
            since,
        }
    }

    /// When the current round has to end.
    pub fn deadline(&self) -> T {
        self.deadline
    }

    /// Moves the deadline.
    #[inline]
    pub fn allow(&mut self, delay: Delay<T>) {
        self.deadline = match delay {
            Delay::Waited(time) => self.deadline + time,
            Delay::Restarted(now, time) => self.deadline.max(now + time),
        };
    }

    /// Whether no operation has been planned again yet.
    pub fn is_first_round(&self) -> bool {
        self.round == 0
    }

    /// Whether the current round may use drafts.
    pub fn may_draft(&self) -> bool {
        self.undrafted_round != Some(self.round)
    }

    /// Whether the current round looks for first homes. As a last resort, everything runs on this node.
    pub fn may_forward(&self) -> bool {
        self.placings < PLACINGS_MAX
    }

    /// Records that the origin has granted a claim for which this node asked at the given time.
    pub fn claimed(&mut self, asked: T) {
        self.claim = Some((self.round + 1, asked));
    }

    /// Whether the current round may write without records. An old claim does not show that the origin is still waiting.
    pub fn is_claimed(&self, now: T, limits: Limits) -> bool {
        self.claim.is_some_and(|(round, asked)| round == self.round && now - asked < limits.round)
    }

    /// Decides what an operation does next.
    pub fn step(&mut self, event: Event, now: T, limits: Limits) -> Stage {
        let waited = now - *self.since.get_or_insert(now);
        match event {
            Event::WriteRefused(node) => {
                self.not_writing.extend((!self.not_writing.contains(&node)).then_some(node));
                self.place_elsewhere(node, now, limits.round)
            }
            Event::ReadRefused(node, true) => self.place_elsewhere(node, now, limits.round),
            Event::ReadRefused(node, false) => self.place_elsewhere(node, self.deadline, Duration::ZERO),
            Event::Unleased => Stage::Leasing,
            Event::NoMemory => Stage::AwaitingMemory,
            Event::Postponed(failure) => Stage::Drafting(failure),
            // The write gets one more chance of a draft. If the leases keep changing, a transaction needs none.
            Event::Unassigned if self.is_first_round() => Stage::Drafting(Failure::Busy),
            Event::Unassigned | Event::Declined | Event::Unlogged => self.without_draft(Stage::Drafting(Failure::Busy)),
            Event::Needs(Need::Transaction) => self.without_draft(Stage::Locking),
            Event::Needs(Need::Claim) => self.without_draft(Stage::Claiming),
            Event::Needs(Need::Comparison) if *self.compared_round.get_or_insert(self.round) == self.round => {
                self.without_draft(Stage::Comparing)
            }
            // The origin can try a node that is better connected.
            Event::Needs(_) if self.has_origin && self.may_forward() => Stage::Done(Failure::NotHome),
            Event::Needs(_) if waited >= limits.partition_wait => Stage::Done(Failure::ValueUnknown),
            Event::Needs(Need::Comparison) => self.without_draft(Stage::Comparing),
            Event::Needs(Need::Contact) => self.without_draft(Stage::Connecting),
            Event::Partitioned => self.without_draft(Stage::Direct),
            Event::ClaimDenied => Stage::Done(Failure::NotHome),
        }
    }

    /// Finding out that a node has failed may have used up the time, so the operation can get more.
    fn place_elsewhere(&mut self, node: NodeTag, from: T, time: Duration) -> Stage {
        self.avoid.extend((!self.avoid.contains(&node)).then_some(node));
        self.allow(Delay::Restarted(from, time));
        Stage::Placing
    }

    fn without_draft(&mut self, stage: Stage) -> Stage {
        self.undrafted_round = Some(self.round + 1);
        stage
    }

    /// Of the `waiting` operations, returns the positions of those that could no longer run in their key's order. Their
    /// outcomes are final. One that a later operation has overtaken keeps its provisional failure. One that follows an
    /// operation that goes back to the origin goes back too.
    pub fn out_of_order(&self, batch: &[Access], waiting: &[usize], outcomes: &mut [Outcome]) -> Vec<usize> {
        let (mut last_success, mut first_sent_back) = (HashMap::default(), HashMap::default());
        for (at, (access, outcome)) in batch.iter().zip(&*outcomes).enumerate() {
            match outcome {
                Outcome::Failed(failure) if failure.may_try_elsewhere() && waiting.binary_search(&at).is_err() => {
                    first_sent_back.entry(access.0).or_insert(at);
                }
                Outcome::Failed(_) | Outcome::Raced | Outcome::Deferred => {}
                _ => _ = last_success.insert(*access, at),
            }
        }
        let ends = |at: &usize| {
            let (key, writes) = batch[*at];
            if self.has_origin && first_sent_back.get(&key).is_some_and(|first| first < at) {
                outcomes[*at] = Outcome::Failed(Failure::NotHome);
                return true;
            }
            last_success.get(&(key, true)) > Some(at) || (writes && last_success.get(&(key, false)) > Some(at))
        };
        waiting.iter().copied().filter(ends).collect()
    }

    /// Decides when the operations in these stages run again.
    pub fn next_round<'a>(&mut self, stages: impl Iterator<Item = &'a Stage>, now: T, limits: Limits) -> NextRound {
        let (waited, mut is_placing, mut lacks_memory) = (now - *self.since.get_or_insert(now), false, false);
        for stage in stages {
            assert!(!matches!(stage, Stage::Done(_)), "an operation that has failed does not run again");
            is_placing |= matches!(stage, Stage::Placing | Stage::Leasing);
            lacks_memory |= *stage == Stage::AwaitingMemory;
        }
        self.round += 1;
        self.placings += u8::from(is_placing);
        match (is_placing, lacks_memory) {
            (true, _) if self.placings <= PLACINGS_MAX && now < self.deadline => NextRound::Now,
            (false, true) if waited < MEMORY_WAIT_MAX => NextRound::After((waited / 2).clamp(TICK, MEMORY_PAUSE_MAX)),
            (false, false) if waited < limits.lock_wait => NextRound::After(Duration::ZERO),
            _ => NextRound::Never,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const LIMITS: Limits =
        Limits { round: SECOND, lock_wait: Duration::from_secs(5), partition_wait: Duration::from_secs(2) };

    /// Repeats an event once a second. Returns the number of rounds and the final failure.
    fn persist(event: Event, has_origin: bool) -> (u32, Failure) {
        let mut attempts = Attempts::new(SECOND, has_origin);
        let ended = (1..100).find_map(|round| {
            let stage = attempts.step(event.clone(), round * SECOND, LIMITS);
            let is_over = matches!(stage, Stage::Done(_))
                || attempts.next_round([&stage].into_iter(), round * SECOND, LIMITS) == NextRound::Never;
            is_over.then(|| (round, stage.failure()))
        });
        ended.expect("every wait has a bound")
    }

    #[test]
    fn each_setback_ends_with_its_own_failure() {
        for (event, has_origin, expected) in [
            (Event::WriteRefused(NodeTag(1)), false, (5, Failure::ForwardLost)),
            (Event::ReadRefused(NodeTag(1), false), false, (1, Failure::ForwardLost)),
            (Event::Declined, false, (6, Failure::Busy)),
            (Event::NoMemory, false, (61, Failure::NoMemory)),
            (Event::Needs(Need::Contact), false, (3, Failure::ValueUnknown)),
            (Event::Needs(Need::Contact), true, (1, Failure::NotHome)),
            (Event::Needs(Need::Comparison), false, (3, Failure::ValueUnknown)),
            (Event::Needs(Need::Comparison), true, (2, Failure::NotHome)),
        ] {
            assert_eq!(persist(event.clone(), has_origin), expected, "{event:?}");
        }
    }

    #[test]
    fn an_operation_never_runs_after_a_later_one_on_its_key() {
        let (read, write, other) = ((Token(1), false), (Token(1), true), (Token(2), true));
        let ended = |batch: [Access; 2]| {
            let mut outcomes = [Outcome::Failed(Failure::Busy), Outcome::Sequence(Vec::new())];
            Attempts::new(SECOND, false).out_of_order(&batch, &[0], &mut outcomes) == [0]
        };
        assert!(ended([write, write]) && ended([write, read]) && ended([read, write]));
        assert!(!ended([read, read]) && !ended([write, other]));
    }

    #[test]
    fn an_operation_follows_an_earlier_one_on_its_key_back_to_the_origin() {
        let batch = [(Token(1), true), (Token(2), true), (Token(1), true)];
        let mut outcomes = [Failure::Storage("full".into()), Failure::Busy, Failure::Busy].map(Outcome::Failed);
        assert!(Attempts::new(SECOND, false).out_of_order(&batch, &[1, 2], &mut outcomes).is_empty());
        assert_eq!(Attempts::new(SECOND, true).out_of_order(&batch, &[1, 2], &mut outcomes), [2]);
        assert!(matches!(outcomes[2], Outcome::Failed(Failure::NotHome)));
    }

    #[test]
    fn a_claim_covers_only_the_next_round_and_only_while_it_is_fresh() {
        let mut attempts = Attempts::new(SECOND, true);
        let stage = attempts.step(Event::Needs(Need::Claim), SECOND, LIMITS);
        attempts.claimed(SECOND);
        attempts.next_round([&stage].into_iter(), SECOND, LIMITS);
        assert!(attempts.is_claimed(SECOND, LIMITS) && !attempts.may_draft());
        assert!(!attempts.is_claimed(2 * SECOND, LIMITS));
        attempts.next_round([&stage].into_iter(), SECOND, LIMITS);
        assert!(!attempts.is_claimed(SECOND, LIMITS) && attempts.may_draft());
    }
}
