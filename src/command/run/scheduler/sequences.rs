//! Finds the keys whose commands run as one [sequence](OperationKind::Sequence) instead of waiting for each other.

use super::task::{Access, Place, Share, Task};
use crate::dynamo::message::operation::{Operation, OperationKind};
use crate::replica::write::offer::LARGE_BYTES_MIN;
use foldhash::HashMap;

/// The maximum number of commands in a sequence. Each may copy its key, and the first home runs them without a pause.
const COMMANDS_MAX: usize = 256;

/// A command that has been declined this often no longer joins a sequence.
const ATTEMPTS_MAX: u16 = 3;

/// The sequences that the tasks of one round could form.
#[derive(Default)]
pub(super) struct Sequences<'a>(HashMap<Place, Candidate<'a>>);

#[derive(Default)]
struct Candidate<'a> {
    /// The first operation; `None` once no further task may join.
    first: Option<&'a Operation>,
    commands: usize,
    bytes: usize,
    /// Whether a task would have to wait without the sequence.
    is_needed: bool,
}

impl<'a> Sequences<'a> {
    /// Considers the next task, and returns whether it still has to wait. `may_join` says whether the host and the other
    /// keys allow it into a sequence.
    pub(super) fn add(&mut self, task: &'a Task, is_waiting: bool, may_join: bool) -> bool {
        if let [operation] = &task.operations[..]
            && may_join
            && task.then.answers()
            && task.access != Access::Alone
            && task.declared.is_empty()
            && task.attempts <= ATTEMPTS_MAX
            && !operation.is_backup_read()
        {
            let candidate = self
                .0
                .entry(Place::of(operation))
                .or_insert(Candidate { first: Some(operation), ..Candidate::default() });
            candidate.commands += 1;
            candidate.bytes += operation.kind.written_bytes();
            let is_alike =
                |first: &Operation| (&first.key, first.r, first.w) == (&operation.key, operation.r, operation.w);
            if candidate.first.is_some_and(is_alike)
                && candidate.commands <= COMMANDS_MAX
                && candidate.bytes < LARGE_BYTES_MIN
            {
                candidate.is_needed |= is_waiting;
                return false;
            }
        }
        let mut follows_sequence = false;
        for place in task.operations.iter().map(Place::of).chain(task.declared.iter().copied()) {
            let candidate = self.0.entry(place).or_default();
            candidate.first = None;
            follows_sequence |= candidate.is_needed;
        }
        is_waiting || follows_sequence
    }

    /// Whether a task that does not wait runs in a sequence.
    pub(super) fn includes(&self, task: &Task) -> bool {
        task.operations
            .first()
            .and_then(|operation| self.0.get(&Place::of(operation)))
            .is_some_and(|candidate| candidate.is_needed)
    }
}

/// Appends a step to the sequence at position `at` of a round, and creates that sequence if necessary.
pub(super) fn append(operations: &mut Vec<Operation>, at: usize, mut step: Operation) -> Share {
    if at == operations.len() {
        let kind = OperationKind::Sequence(Vec::new());
        operations.push(Operation { key: step.key.clone(), kind, r: step.r, w: step.w, local: Default::default() });
    }
    let OperationKind::Sequence(steps) = &mut operations[at].kind else {
        unreachable!("a sequence has its key to itself")
    };
    let part = steps.last_mut().and_then(|last| last.absorb(&mut step)).unwrap_or_else(|| {
        let part = 0..step.kind.parts();
        steps.push(step);
        part
    });
    Share::Step { operation: at, step: steps.len() - 1, part }
}
