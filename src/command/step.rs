//! A command as a state machine. Each step either replies, or names the reads and writes that must run next and the
//! continuation that receives their outcomes.

use crate::domain::allowance::{Claim, Refused};
use crate::dynamo::message::operation::{Operation, Outcome};
use crate::resp::reply::Reply;
use smallvec::SmallVec;
use std::future::Future;
use std::pin::Pin;

/// The operations of one step; most commands have one.
pub type Operations = SmallVec<[Operation; 1]>;

/// What became of them, in the same order.
pub type Outcomes = SmallVec<[Outcome; 1]>;

/// What a command does next.
pub enum Step {
    /// It is done.
    Reply(Reply),
    /// Run these operations, then go on with their outcomes. Whatever keys the command may touch later, its first such step
    /// names ([`super::run::scheduler`]). An [`Outcome::Raced`] reaches no [`Then`] but
    /// [`Then::Committed`]: the runner starts the whole command again instead.
    Ask(Operations, Then),
    /// Something of the whole cluster or of time (WAIT, DBSIZE, DYN.EXPLAIN …). Runs after all earlier commands of the
    /// connection have been answered; nothing later is started meanwhile. As a later step it only reckons (LCS): it touches
    /// nothing that others do.
    Wait(Waiting),
    /// As [`Step::Wait`], but what comes later is started as soon as this has begun: its reply comes when it may
    /// (PUBLISH: what was sent is on its way in order, and who received it is known a little later).
    Start(Box<dyn FnOnce() -> Waiting + Send>),
}

impl Step {
    /// The same step, which keeps a claim until its operations have run.
    pub fn holding(self, claim: Claim) -> Step {
        match self {
            Step::Ask(operations, then) if !claim.is_empty() => Step::Ask(operations, then.holding(claim)),
            step => step,
        }
    }

    /// Whether the command has to wait for memory and start again.
    pub fn is_deferred(&self) -> bool {
        matches!(self, Step::Reply(Reply::Error(line)) if line == Refused::Deferred.line())
    }
}

/// A reply to come.
pub type Waiting = Pin<Box<dyn Future<Output = Reply> + Send>>;

/// How a command goes on. The number is the coordinator's wall clock in Unix milliseconds, one reading for the round.
///
/// One that answers cannot ask again: by that [`super::run::scheduler`] knows a command's last step when it sees it, and lets what
/// comes after it go along. What may go on keeps the keys of its first step to itself until it is done.
pub enum Then {
    /// Answers, without anything to remember: no allocation on the hot path.
    Plain(fn(Outcomes, u64) -> Reply),
    /// Answers, with what the command remembers.
    Answer(Box<dyn FnOnce(Outcomes, u64) -> Reply + Send>),
    /// May go on, with what the command remembers.
    With(Box<dyn FnOnce(Outcomes, u64) -> Step + Send>),
    /// As [`Then::With`], and with every outcome, [`Outcome::Raced`] included: it has changed something already, so it must not
    /// begin again, and says itself how it goes on.
    Committed(Box<dyn FnOnce(Outcomes, u64) -> Step + Send>),
}

impl Then {
    /// Goes on.
    pub fn run(self, outcomes: Outcomes, now_ms: u64) -> Step {
        match self {
            Then::Plain(then) => Step::Reply(then(outcomes, now_ms)),
            Then::Answer(then) => Step::Reply(then(outcomes, now_ms)),
            Then::With(then) | Then::Committed(then) => then(outcomes, now_ms),
        }
    }

    fn holding(self, claim: Claim) -> Then {
        fn keeping<T>(claim: Claim, then: impl FnOnce(Outcomes, u64) -> T) -> impl FnOnce(Outcomes, u64) -> T {
            move |outcomes, now_ms| {
                drop(claim);
                then(outcomes, now_ms)
            }
        }
        match self {
            Then::Plain(then) => Then::Answer(Box::new(keeping(claim, then))),
            Then::Answer(then) => Then::Answer(Box::new(keeping(claim, then))),
            Then::With(then) => Then::With(Box::new(keeping(claim, then))),
            Then::Committed(then) => Then::Committed(Box::new(keeping(claim, then))),
        }
    }

    /// Whether the command is answered after this, whatever the outcomes (a race begins it again).
    pub fn answers(&self) -> bool {
        matches!(self, Then::Plain(_) | Then::Answer(_))
    }
}
