//! The commit queue: submitted batches in first-in, first-out order.
//!
//! # Contract
//! - Submissions leave in arrival order. A thread or task that takes submissions commits them before any more are
//!   taken.
//! - A submission for the commit thread wakes that thread only if it is asleep, so a busy store pays for a lock but no
//!   system call. *Light* submissions do not wake it; the submitter must arrange for them to be committed.
//! - The queue accepts nothing after [`close`](Queue::close).
//! - Submitters keep the queue bounded by awaiting
//!   [`Store::wait_for_capacity`](super::store::Store::wait_for_capacity).

use crate::runtime::env::Instant;

use parking_lot::{Condvar, Mutex};

use super::parts::Parts;
use super::settings::{Committed, Done};
use crate::storage::error::StorageError;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// More than this, together, is no light work: it takes two milliseconds.
const LIGHT_BYTES_MAX: u64 = 1 << 20;

/// A larger record takes milliseconds to write, so the I/O worker writes it before the commit.
pub(super) const INLINE_RECORD_BYTES_MAX: usize = 1 << 20;

/// A batch on its way.
pub(super) struct Submission {
    pub parts: Parts,
    pub sync: bool,
    pub done: Completion,
}

/// Who is to be told what became of a batch. Should a thread end by a panic that has it in hand, they are told so: nobody else
/// would wake them.
pub(super) struct Completion(Option<Done>);

impl Completion {
    pub(super) fn new(done: Done) -> Completion {
        Completion(Some(done))
    }

    pub(super) fn tell(mut self, outcome: Result<Committed, StorageError>) {
        if let Some(done) = self.0.take() {
            done(outcome);
        }
    }

    /// Nobody is there any more to be told.
    pub(super) fn forget(mut self) {
        drop(self.0.take());
    }
}

impl Drop for Completion {
    fn drop(&mut self) {
        if let Some(done) = self.0.take() {
            let why = "the thread that was committing it panicked".to_owned();
            // Perhaps that thread is just ending: a second panic must not leave here.
            let _ = catch_unwind(AssertUnwindSafe(|| done(Err(StorageError::Write { why }))));
        }
    }
}

impl Submission {
    /// To commit it takes microseconds, as far as it depends on the submission: nothing is forced to disk, and nothing looked
    /// up in the engine, as for a hint. One without changes is not: its submitter may block until it is told.
    pub(super) fn is_light(&self) -> bool {
        let Parts { touched, meta, bytes, .. } = &self.parts;
        !self.sync && !touched.is_empty() && meta.is_empty() && *bytes <= LIGHT_BYTES_MAX
    }

    /// One of its records takes the disk long.
    pub(super) fn is_large(&self) -> bool {
        self.parts.largest_bytes > INLINE_RECORD_BYTES_MAX
    }
}

/// The queue.
#[derive(Default)]
pub(super) struct Queue {
    state: Mutex<State>,
    wake: Condvar,
}

#[derive(Default)]
struct State {
    waiting: Vec<Submission>,
    waiting_bytes: u64,
    /// Something that waits is for the thread.
    heavy: bool,
    asleep: bool,
    nudged: bool,
    closed: bool,
}

impl State {
    fn put(&mut self, submission: Submission) -> Option<Submission> {
        if self.closed {
            return Some(submission);
        }
        self.waiting_bytes += submission.parts.bytes;
        self.waiting.push(submission);
        None
    }

    fn take(&mut self, taken: &mut Vec<Submission>) {
        std::mem::swap(taken, &mut self.waiting);
        (self.waiting_bytes, self.heavy) = (0, false);
    }
}

impl Queue {
    /// Puts a submission in for the commit thread; gives it back when the queue is closed.
    pub(super) fn push(&self, submission: Submission) -> Option<Submission> {
        let mut state = self.state.lock();
        let refused = state.put(submission);
        state.heavy = true;
        self.rouse(state);
        refused
    }

    /// As [`Queue::push`], but nobody is told.
    pub(super) fn push_light(&self, submission: Submission) -> Option<Submission> {
        self.state.lock().put(submission)
    }

    /// Makes the commit thread look round.
    pub(super) fn wake(&self) {
        let mut state = self.state.lock();
        state.nudged = true;
        self.rouse(state);
    }

    /// Lets nothing in any more.
    pub(super) fn close(&self) {
        let mut state = self.state.lock();
        state.closed = true;
        self.rouse(state);
    }

    /// Whether nothing is let in any more.
    pub(super) fn is_closed(&self) -> bool {
        self.state.lock().closed
    }

    /// Sleeps until there is something for the thread to see to, at the longest `until`.
    pub(super) fn wait(&self, until: Option<Instant>) {
        let mut state = self.state.lock();
        if !state.heavy && !state.nudged && !state.closed {
            state.asleep = true;
            match until {
                Some(until) => drop(self.wake.wait_for(&mut state, until.saturating_duration_since(Instant::now()))),
                None => self.wake.wait(&mut state),
            }
            state.asleep = false;
        }
        state.nudged = false;
    }

    /// How many submissions there are.
    pub(super) fn waiting(&self) -> usize {
        self.state.lock().waiting.len()
    }

    /// Takes everything into the empty `taken`. Returns false when nothing will ever come again.
    pub(super) fn take(&self, taken: &mut Vec<Submission>) -> bool {
        let mut state = self.state.lock();
        state.take(taken);
        !(state.closed && taken.is_empty())
    }

    /// Takes everything into the empty `taken`, if all of it together is light. Returns false when it is not.
    pub(super) fn take_light(&self, taken: &mut Vec<Submission>) -> bool {
        let mut state = self.state.lock();
        if state.heavy || state.waiting_bytes > LIGHT_BYTES_MAX {
            return false;
        }
        state.take(taken);
        true
    }

    fn rouse(&self, mut state: parking_lot::MutexGuard<'_, State>) {
        let asleep = std::mem::take(&mut state.asleep);
        drop(state);
        if asleep {
            self.wake.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(bytes: u64) -> Submission {
        Submission { parts: Parts { bytes, ..Parts::default() }, sync: false, done: Completion::new(Box::new(|_| ())) }
    }

    #[test]
    fn light_work_is_taken_as_such_only_together_and_alone() {
        let (queue, mut taken) = (Queue::default(), Vec::new());
        let sizes = |taken: &mut Vec<Submission>| taken.drain(..).map(|one| one.parts.bytes).collect::<Vec<_>>();
        queue.push_light(bytes(1));
        queue.push_light(bytes(LIGHT_BYTES_MAX - 1));
        assert!(queue.take_light(&mut taken));
        assert_eq!(sizes(&mut taken), [1, LIGHT_BYTES_MAX - 1]);

        queue.push_light(bytes(2));
        queue.push_light(bytes(LIGHT_BYTES_MAX - 1));
        assert!(!queue.take_light(&mut taken) && taken.is_empty(), "too much");
        assert!(queue.take(&mut taken));
        assert_eq!(sizes(&mut taken), [2, LIGHT_BYTES_MAX - 1]);

        queue.push_light(bytes(3));
        queue.push(bytes(4));
        queue.push_light(bytes(5));
        assert!(!queue.take_light(&mut taken) && taken.is_empty(), "one of them is for the thread");
        assert!(queue.take(&mut taken));
        assert_eq!(sizes(&mut taken), [3, 4, 5]);
        assert!(queue.take_light(&mut taken) && taken.is_empty());

        queue.close();
        assert!(queue.push(bytes(6)).is_some() && queue.push_light(bytes(6)).is_some());
        assert!(!queue.take(&mut taken));
    }
}
