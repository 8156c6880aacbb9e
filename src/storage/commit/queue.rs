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
use crate::storage::engine::Keyspace;

use parking_lot::{Condvar, Mutex};

use super::parts::Parts;
use super::settings::{Committed, Done};
use crate::storage::error::StorageError;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// The maximum total size of light work. Committing this much takes two milliseconds.
const LIGHT_BYTES_MAX: u64 = 1 << 20;

/// A larger record takes milliseconds to write, so the I/O worker writes it before the commit.
pub(super) const INLINE_RECORD_BYTES_MAX: usize = 1 << 20;

/// A submitted batch.
pub(super) struct Submission {
    pub parts: Parts,
    pub sync: bool,
    pub done: Completion,
}

/// The callback for a batch's outcome. If a panic drops it, it reports an error so that the submitter does not hang.
pub(super) struct Completion(Option<Done>);

impl Completion {
    pub(super) fn new(done: Done) -> Completion {
        Completion(Some(done))
    }

    pub(super) fn deliver(mut self, outcome: Result<Committed, StorageError>) {
        if let Some(done) = self.0.take() {
            done(outcome);
        }
    }

    /// Drops the callback without calling it.
    pub(super) fn forget(mut self) {
        drop(self.0.take());
    }
}

impl Drop for Completion {
    fn drop(&mut self) {
        if let Some(done) = self.0.take() {
            let why = "the thread that was committing it panicked".to_owned();
            // The thread may already be unwinding, so a second panic must not escape.
            let _ = catch_unwind(AssertUnwindSafe(|| done(Err(StorageError::Write { why }))));
        }
    }
}

impl Submission {
    /// Whether the submission can be committed in microseconds: it is small and needs neither an fsync nor an engine
    /// lookup (a hint needs a lookup). An empty submission is not light, because its submitter may be blocking on it.
    pub(super) fn is_light(&self) -> bool {
        let (Parts { touched, meta, .. }, bytes) = (&self.parts, self.parts.logged_bytes());
        // Pages and deltas of large collections are metadata too, but they come with an object.
        let is_note = touched.is_empty() && meta.iter().all(|write| write.space == Keyspace::Meta);
        !self.sync && (if meta.is_empty() { !touched.is_empty() } else { is_note }) && bytes <= LIGHT_BYTES_MAX
    }

    /// Whether one of the records is large enough to be slow to write.
    pub(super) fn is_large(&self) -> bool {
        self.parts.largest_bytes > INLINE_RECORD_BYTES_MAX
    }
}

#[derive(Default)]
pub(super) struct Queue {
    state: Mutex<State>,
    wake: Condvar,
}

#[derive(Default)]
struct State {
    waiting: Vec<Submission>,
    waiting_bytes: u64,
    /// Whether a queued submission needs the commit thread.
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
        self.waiting_bytes += submission.parts.logged_bytes();
        self.waiting.push(submission);
        None
    }

    fn take(&mut self, taken: &mut Vec<Submission>) {
        std::mem::swap(taken, &mut self.waiting);
        (self.waiting_bytes, self.heavy) = (0, false);
    }
}

impl Queue {
    /// Queues a submission and wakes the commit thread. Returns the submission if the queue is closed.
    pub(super) fn push(&self, submission: Submission) -> Option<Submission> {
        let mut state = self.state.lock();
        let refused = state.put(submission);
        state.heavy = true;
        self.wake_if_asleep(state);
        refused
    }

    /// Like [`Queue::push`], but does not wake the commit thread.
    pub(super) fn push_light(&self, submission: Submission) -> Option<Submission> {
        self.state.lock().put(submission)
    }

    /// Wakes the commit thread.
    pub(super) fn wake(&self) {
        let mut state = self.state.lock();
        state.nudged = true;
        self.wake_if_asleep(state);
    }

    /// Refuses further submissions.
    pub(super) fn close(&self) {
        let mut state = self.state.lock();
        state.closed = true;
        self.wake_if_asleep(state);
    }

    pub(super) fn is_closed(&self) -> bool {
        self.state.lock().closed
    }

    /// Blocks until the commit thread has work or the deadline passes.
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

    /// Returns the number of queued submissions.
    pub(super) fn waiting(&self) -> usize {
        self.state.lock().waiting.len()
    }

    /// Moves all submissions into the empty `taken`. Returns false if the queue is closed and was empty.
    pub(super) fn take(&self, taken: &mut Vec<Submission>) -> bool {
        let mut state = self.state.lock();
        state.take(taken);
        !(state.closed && taken.is_empty())
    }

    /// Moves all submissions into the empty `taken` if together they are light. Otherwise returns false.
    pub(super) fn take_light(&self, taken: &mut Vec<Submission>) -> bool {
        let mut state = self.state.lock();
        if state.heavy || state.waiting_bytes > LIGHT_BYTES_MAX {
            return false;
        }
        state.take(taken);
        true
    }

    fn wake_if_asleep(&self, mut state: parking_lot::MutexGuard<'_, State>) {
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
    fn take_light_succeeds_only_if_the_whole_queue_is_light() {
        let (queue, mut taken) = (Queue::default(), Vec::new());
        let sizes = |taken: &mut Vec<Submission>| taken.drain(..).map(|one| one.parts.bytes).collect::<Vec<_>>();
        queue.push_light(bytes(1));
        queue.push_light(bytes(LIGHT_BYTES_MAX - 1));
        assert!(queue.take_light(&mut taken));
        assert_eq!(sizes(&mut taken), [1, LIGHT_BYTES_MAX - 1]);

        queue.push_light(bytes(2));
        queue.push_light(bytes(LIGHT_BYTES_MAX - 1));
        assert!(!queue.take_light(&mut taken) && taken.is_empty(), "the total is too large");
        assert!(queue.take(&mut taken));
        assert_eq!(sizes(&mut taken), [2, LIGHT_BYTES_MAX - 1]);

        let mut edits = bytes(2 * LIGHT_BYTES_MAX);
        edits.parts.unchanged_bytes = edits.parts.bytes;
        queue.push_light(edits);
        assert!(queue.take_light(&mut taken), "edits log little of their records");
        taken.clear();

        queue.push_light(bytes(3));
        queue.push(bytes(4));
        queue.push_light(bytes(5));
        assert!(!queue.take_light(&mut taken) && taken.is_empty(), "one batch needs the commit thread");
        assert!(queue.take(&mut taken));
        assert_eq!(sizes(&mut taken), [3, 4, 5]);
        assert!(queue.take_light(&mut taken) && taken.is_empty());

        queue.close();
        assert!(queue.push(bytes(6)).is_some() && queue.push_light(bytes(6)).is_some());
        assert!(!queue.take(&mut taken));
    }
}
