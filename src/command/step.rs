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

/// The outcomes of a step's operations, in the same order.
pub type Outcomes = SmallVec<[Outcome; 1]>;

/// What a command does next.
pub enum Step {
    /// The command has finished with this reply.
    Reply(Reply),
    /// Runs these operations, and continues with their outcomes. The first such step must name every key that the
    /// command may use later ([`super::run::scheduler`]). Only [`Then::Committed`] receives an [`Outcome::Raced`]; for
    /// any other [`Then`], the runner restarts the command.
    Ask(Operations, Then),
    /// Work that involves the whole cluster or a delay, such as WAIT, DBSIZE or DYN.EXPLAIN. It runs after all earlier
    /// commands of the connection have their replies, and blocks the later ones. After a command's first step, it may
    /// only compute (as LCS does), and must not touch shared state.
    Wait(Waiting),
    /// Like [`Step::Wait`], but later commands wait at most for its start. PUBLISH uses it to send messages
    /// in order without waiting for the number of receivers.
    Start(Box<dyn FnOnce() -> Waiting + Send>),
}

impl Step {
    /// A [`Step::Wait`] whose error becomes the reply.
    pub fn try_wait(work: impl Future<Output = Result<Reply, Reply>> + Send + 'static) -> Step {
        Step::Wait(Box::pin(async move { work.await.unwrap_or_else(|error| error) }))
    }

    /// Makes the step keep a memory claim until its operations have run.
    pub fn holding(self, claim: Claim) -> Step {
        match self {
            Step::Ask(operations, then) if !claim.is_empty() => {
                Step::Ask(operations, then.wrapped(move |_, _| drop(claim), |step| step))
            }
            step => step,
        }
    }

    /// Declares that the step's continuation always replies, so that later writes of its key need not wait for it.
    pub fn into_last(self) -> Step {
        let Step::Ask(operations, Then::With(then)) = self else { return self };
        Step::Ask(operations, Then::last(then))
    }

    /// Whether the command has to wait for memory and start again.
    pub fn is_deferred(&self) -> bool {
        matches!(self, Step::Reply(Reply::Error(line)) if line == Refused::Deferred.line())
    }
}

/// A pending reply.
pub type Waiting = Pin<Box<dyn Future<Output = Reply> + Send>>;

/// The continuation of a command. Its second parameter is the coordinator's wall clock in Unix milliseconds, which is
/// read once per round.
///
/// A continuation that returns a reply cannot request more operations. [`super::run::scheduler`] can therefore
/// recognize a command's last step, and let later commands share its round. Any other command holds the keys of its
/// first step until it finishes.
pub enum Then {
    /// Replies without captured state, which avoids an allocation on the hot path.
    Plain(fn(Outcomes, u64) -> Reply),
    /// Replies using captured state.
    Answer(Box<dyn FnOnce(Outcomes, u64) -> Reply + Send>),
    /// Returns the next step, using captured state.
    With(Box<dyn FnOnce(Outcomes, u64) -> Step + Send>),
    /// Like [`Then::With`], but also receives [`Outcome::Raced`]. The command has already changed something, so it must
    /// handle a race itself instead of restarting.
    Committed(Box<dyn FnOnce(Outcomes, u64) -> Step + Send>),
}

impl Then {
    /// A [`Then::Answer`] whose error becomes the reply.
    pub fn try_answer(then: impl FnOnce(Outcomes, u64) -> Result<Reply, Reply> + Send + 'static) -> Then {
        Then::Answer(Box::new(move |outcomes, now_ms| then(outcomes, now_ms).unwrap_or_else(|error| error)))
    }

    /// A [`Then::With`] whose error becomes the reply.
    pub fn try_with(then: impl FnOnce(Outcomes, u64) -> Result<Step, Reply> + Send + 'static) -> Then {
        Then::With(Box::new(move |outcomes, now_ms| then(outcomes, now_ms).unwrap_or_else(Step::Reply)))
    }

    /// Runs the continuation.
    pub fn run(self, outcomes: Outcomes, now_ms: u64) -> Step {
        match self {
            Then::Plain(then) => Step::Reply(then(outcomes, now_ms)),
            Then::Answer(then) => Step::Reply(then(outcomes, now_ms)),
            Then::With(then) | Then::Committed(then) => then(outcomes, now_ms),
        }
    }

    /// Calls `before` ahead of the continuation. If the continuation returns a step, `after` may replace that step.
    pub fn wrapped(
        self,
        before: impl FnOnce(&mut Outcomes, u64) + Send + 'static,
        after: impl FnOnce(Step) -> Step + Send + 'static,
    ) -> Then {
        let (answers, is_committed) = (self.answers(), matches!(self, Then::Committed(_)));
        let run = move |mut outcomes: Outcomes, now_ms: u64| {
            before(&mut outcomes, now_ms);
            self.run(outcomes, now_ms)
        };
        if answers {
            return Then::last(run);
        }
        let run = Box::new(move |outcomes: Outcomes, now_ms: u64| after(run(outcomes, now_ms)));
        if is_committed { Then::Committed(run) } else { Then::With(run) }
    }

    /// A continuation whose step is always a reply.
    fn last(then: impl FnOnce(Outcomes, u64) -> Step + Send + 'static) -> Then {
        Then::Answer(Box::new(move |outcomes, now_ms| match then(outcomes, now_ms) {
            Step::Reply(reply) => reply,
            _ => unreachable!("the last step of a command replies"),
        }))
    }

    /// Whether the command is certain to reply after this step, unless a race restarts it.
    pub fn answers(&self) -> bool {
        matches!(self, Then::Plain(_) | Then::Answer(_))
    }
}
