//! The scheduler's record of an unfinished command.

use crate::command::step::{Operations, Then};
use crate::domain::key::Token;
use crate::dynamo::message::operation::{Operation, Outcome};
use smallvec::SmallVec;
use std::ops::Range;

/// Identifies a key by its token and stored database. A collision only makes two keys wait for each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Place(Token, u8);

impl Place {
    pub fn of(operation: &Operation) -> Place {
        Place(operation.key.token(), operation.key.database())
    }
}

/// The keys of a command's first step.
pub type Declared = SmallVec<[Place; 1]>;

/// A command that is not done.
pub struct Task {
    pub number: usize,
    pub operations: Operations,
    /// The keys that it holds until it replies. This is empty for a single-step command, which holds the keys of its
    /// operations.
    pub declared: Declared,
    pub then: Then,
    pub access: Access,
    pub reads_only: bool,
    pub is_signal: bool,
    /// Whether it keeps its place among the commands on other keys too.
    pub is_ordered: bool,
    /// Whether it runs in a sequence in the current round.
    pub is_sequenced: bool,
    /// What the command read in a sequence before it had to wait for memory. A new read would see the later writes.
    pub pinned: Option<Box<Outcome>>,
    pub attempts: u16,
}

/// Whether a step can share a round with other steps on the same keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// The command only reads, or is certain to reply after this step, so later commands may share its round.
    SurelyDone,
    /// The step is an increment, which may share its round with other increments.
    Adds,
    /// The step is a single-key edit, which may share its round with other edits.
    Edits,
    /// The step is an update, which may share its round with other updates.
    Updates,
    /// No other step on its keys may share its round.
    Alone,
}

/// Where a task's outcomes are among those of its round.
pub enum Share {
    /// The outcomes of this range of operations.
    Own(Range<usize>),
    /// This task's increments or requests within an operation that several tasks share.
    Amounts { operation: usize, amounts: Range<usize> },
    /// This task's increments or requests within one step of a sequence.
    Step { operation: usize, step: usize, part: Range<usize> },
}
