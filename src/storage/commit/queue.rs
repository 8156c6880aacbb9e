//! The commit queue: submitted batches in first-in, first-out order, and their [outcomes](Outcomes) on the way back.
//!
//! # Contract
//! - Submissions leave in arrival order. A thread or task that takes submissions commits them before any more are
//!   taken.
//! - A submission for the commit thread wakes that thread only if it is asleep, so a busy store pays for a lock but no
//!   system call. *Light* submissions do not wake it; the submitter must arrange for them to be committed.
//! - The queue accepts nothing after [`close`](Queue::close).
//! - Submitters keep the queue bounded by awaiting
//!   [`Store::wait_for_capacity`](super::store::Store::wait_for_capacity).

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};

use parking_lot::{Condvar, Mutex};
use smallvec::SmallVec;

use super::pending_writes::EntryId;
use super::settings::{Committed, Done};
use super::unsynced::Marks;
use crate::runtime::env::Instant;
use crate::storage::engine::{Keyspace, Write, check_key};
use crate::storage::error::StorageError;

/// The maximum total size of light work. Committing this much takes two milliseconds.
const LIGHT_BYTES_MAX: u64 = 1 << 20;

/// A larger record takes milliseconds to write, so the I/O worker writes it before the commit.
pub(super) const INLINE_RECORD_BYTES_MAX: usize = 1 << 20;

/// The contents of a batch: the object entries that it touched, and its changes to the other keyspaces.
#[derive(Default)]
pub(super) struct Parts {
    /// The objects that the batch changed, or read while they were uncommitted.
    pub touched: SmallVec<[EntryId; 1]>,
    /// Changes to the other keyspaces.
    pub meta: Vec<Write>,
    /// The total size, for backpressure.
    pub bytes: u64,
    /// The part of that size which edits have copied from the previous values.
    pub unchanged_bytes: u64,
    /// The size of the largest object.
    pub largest_bytes: usize,
    /// The store's count of failed groups before the first edit.
    pub failures_seen: Option<u64>,
    /// Whether the batch frees space, which exempts it from the minimum free space.
    pub frees_space: bool,
    /// If its fsync may be [delayed](super::batch::Batch::unhurried), the least delay in milliseconds.
    pub fsync_delay_ms: Option<u8>,
    /// Whether no reply depends on the batch, so that it needs no fsync even under `appendfsync always`.
    pub is_background: bool,
    /// How many of the metadata writes are [notes](super::store::Store::put_note).
    pub notes: usize,
    /// Whether the batch only [waits](super::batch::Batch::barrier) for the earlier ones.
    pub is_barrier: bool,
    /// The changed keys, if their readers have to wait for the fsync.
    pub marks: Option<Marks>,
    /// The error of an invalid change, which fails the whole batch.
    pub refused: Option<Box<StorageError>>,
}

/// The overhead of a change, in addition to its key and value.
const OVERHEAD_BYTES: u64 = 96;

impl Parts {
    pub(super) fn is_empty(&self) -> bool {
        self.touched.is_empty() && self.meta.is_empty() && self.refused.is_none()
    }

    /// Estimates the work of the commit. Unchanged bytes count too, because a new log segment needs whole values.
    pub(super) fn logged_bytes(&self) -> u64 {
        self.bytes - self.unchanged_bytes / 4 * 3
    }

    /// Adds an object. `bytes` is the size of its key and value.
    pub(super) fn touch(&mut self, bytes: usize, entry_id: EntryId) {
        self.bytes += OVERHEAD_BYTES + bytes as u64;
        self.largest_bytes = self.largest_bytes.max(bytes);
        self.touched.push(entry_id);
    }

    /// Makes the batch wait until another batch's object, of size `bytes`, is committed.
    pub(super) fn wait_for(&mut self, bytes: usize, entry_id: EntryId) {
        self.bytes += bytes as u64;
        self.touched.push(entry_id);
    }

    /// Adds a write of a hint or metadata. Returns false if its key is invalid.
    pub(super) fn put_meta(&mut self, write: Write) -> bool {
        if let Err(error) = check_key(write.key()) {
            self.refused = Some(error.into());
            return false;
        }
        self.bytes += OVERHEAD_BYTES + write.keyed.bytes() as u64;
        self.meta.push(write);
        true
    }
}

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
        let (Parts { touched, meta, notes, is_barrier, .. }, bytes) = (&self.parts, self.parts.logged_bytes());
        // Pages and deltas of large collections are metadata too, but they come with an object.
        let is_note = touched.is_empty() && meta.iter().all(|write| write.space == Keyspace::Meta);
        let is_small =
            if meta.is_empty() { *is_barrier || !touched.is_empty() } else { is_note || meta.len() == *notes };
        !self.sync && is_small && bytes <= LIGHT_BYTES_MAX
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

/// A submitter's callback and its result, to be delivered after all locks are released.
pub(super) type Outcome = (Completion, Result<Committed, StorageError>);

/// The outcomes that have not reached their submitters yet. One thread at a time delivers them, first in, first out,
/// without holding any lock that a commit needs.
#[derive(Default)]
pub(super) struct Outcomes {
    waiting: Mutex<VecDeque<Outcome>>,
    /// The outcomes being delivered, locked by the delivering thread. Empty at other times.
    delivering: Mutex<VecDeque<Outcome>>,
}

impl Outcomes {
    /// Queues the outcomes of a group. The caller must then call [`Outcomes::deliver`].
    pub(super) fn add(&self, outcomes: impl Iterator<Item = Outcome>) {
        self.waiting.lock().extend(outcomes);
    }

    /// Delivers the queued outcomes in order. If another thread is already delivering, this returns at once,
    /// because that thread checks the queue again before it stops.
    pub(super) fn deliver(&self) {
        while let Some(mut delivering) = self.delivering.try_lock() {
            std::mem::swap(&mut *delivering, &mut *self.waiting.lock());
            for (done, outcome) in delivering.drain(..) {
                // A panic in one callback must not stop the thread that all commits depend on.
                if catch_unwind(AssertUnwindSafe(|| done.deliver(outcome))).is_err() {
                    tracing::error!(
                        "a completion callback panicked after a commit; the commit is not affected; \
                        please report this bug"
                    );
                }
            }
            drop(delivering);
            if self.waiting.lock().is_empty() {
                return;
            }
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
