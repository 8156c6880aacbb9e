//! The background I/O worker: threads that perform slow disk operations so that commits do not wait for them.
//!
//! Up to [`FSYNCS_MAX`] threads fsync the log. Another does the [`upkeep`] that is due every second, and the last one
//! writes large values to blob files before their batch is queued.
//!
//! # Contract
//! - The result of each [`FsyncTask`] is reported once, in the order in which the tasks were started. A panic in one
//!   counts as a failed fsync.
//! - Large values are written one at a time, in submission order. Light work ([`Submission::is_light`]) may overtake
//!   them, unless that would reorder two changes of metadata. All other submissions stay behind them, so a caller that
//!   waits for everything submitted so far also waits for these values.
//! - The threads never wait for each other.
//! - Without threads, the caller runs the task itself, and no values are written ahead of their commit.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::{Condvar, Mutex};

use crate::runtime::env::Instant;

use super::queue::{INLINE_RECORD_BYTES_MAX, Submission};
use super::settings::Fsync;
use super::shared::Shared;
use crate::storage::data_dir::commit_id::CommitId;
use crate::storage::engine::FSYNCS_MAX;
use crate::storage::error::StorageError;
use crate::storage::io_gauge::IoGauge;

/// The number of I/O threads: one for each fsync, and one for each other kind of work.
pub(super) const THREADS: usize = FSYNCS_MAX + 2;

/// What has started an fsync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Starter {
    /// The inline committer, which is also woken for the result. The commit thread is woken in the other cases.
    InlineCommitter,
    /// The commit thread, or the caller in a store without threads.
    CommitThread,
    /// The timer, for commits that nothing waits for.
    Timer,
}

/// A request to fsync the log.
#[derive(Clone, Copy, Debug)]
pub(super) struct FsyncTask {
    /// The last batch that it covers. This id is already in the log.
    pub commit_id: CommitId,
    pub begun: Instant,
    pub starter: Starter,
}

impl FsyncTask {
    pub(super) fn run(self, shared: &Shared) -> Result<(), StorageError> {
        shared.engine.sync().inspect(|()| save_commit_id(shared, self.commit_id))
    }
}

/// Writes the id of a commit that this incarnation has fsynced to the commit id file. [`upkeep`] fsyncs the file later,
/// which is safe because it may lag behind the engine.
pub(super) fn save_commit_id(shared: &Shared, commit_id: CommitId) {
    if let Some(data_dir) = &shared.data_dir
        && let Err(error) = data_dir.write_commit_id(commit_id)
    {
        tracing::warn!(%error, "could not write the commit id; will retry at the next fsync; check this node's disk");
    }
}

/// Fsyncs the commit id file, reclaims the space of replaced values and checks the free space. Runs once a second.
pub(super) fn upkeep(shared: &Shared) {
    if let Some(data_dir) = &shared.data_dir
        && let Err(error) = data_dir.sync_commit_id()
    {
        tracing::warn!(%error, "could not fsync the commit id; will retry; check this node's disk");
    }
    if let Err(error) = shared.engine.tidy() {
        tracing::warn!(%error, "could not reclaim the space of replaced values; will retry; check this node's disk");
    }
    shared.check_disk();
}

/// Writes the large values of a submission to blob files.
pub(super) fn write_blobs_ahead(shared: &Shared, submission: &Submission) {
    let touched = submission.parts.touched.iter().filter(|_| submission.is_large());
    let records = touched.filter_map(|entry_id| shared.pending_writes.peek(*entry_id));
    let sync = submission.sync || shared.fsync() == Fsync::Always;
    records
        .filter(|record| record.bytes() > INLINE_RECORD_BYTES_MAX)
        .for_each(|record| shared.engine.write_blobs_ahead(&record, sync));
}

/// The next job of an I/O thread.
pub(super) enum Next {
    /// Run an fsync, and report its result under this number.
    Fsync(u64, FsyncTask),
    Upkeep,
    /// Write a submission's large values, then queue it.
    Blobs(Submission),
}

/// The work queue of the I/O threads.
#[derive(Default)]
pub(super) struct IoWorker {
    /// Whether tasks run on background threads instead of the caller's.
    pub has_threads: bool,
    /// The number of submissions that the worker holds. Submitters check it before they take the lock.
    waiting: AtomicUsize,
    /// How many of those change metadata.
    waiting_with_meta: AtomicUsize,
    state: Mutex<State>,
    /// Signalled when work arrives.
    work_arrived: Condvar,
    /// Signalled when an fsync finishes.
    ended: Condvar,
}

/// An fsync whose result has not been taken yet.
struct Slot {
    task: FsyncTask,
    is_started: bool,
    /// Whether the inline committer is woken for the result, instead of the commit thread.
    wakes_inline: bool,
    result: Option<Result<(), StorageError>>,
}

#[derive(Default)]
struct State {
    /// The fsyncs, oldest first. There are at most [`FSYNCS_MAX`].
    fsyncs: VecDeque<Slot>,
    /// The number of the first of them.
    first_fsync: u64,
    wants_upkeep: bool,
    runs_upkeep: bool,
    blobs: VecDeque<Submission>,
    writes_blobs: bool,
    /// Whether new submissions are refused.
    refuses_blobs: bool,
    closed: bool,
}

impl State {
    /// Whether the worker holds no submissions and accepts no more.
    fn is_drained(&self) -> bool {
        self.refuses_blobs && self.blobs.is_empty() && !self.writes_blobs
    }
}

impl IoWorker {
    /// Creates a worker. With `has_threads`, [`THREADS`] threads must run jobs until [`IoWorker::next`] returns `None`.
    pub(super) fn new(has_threads: bool) -> IoWorker {
        IoWorker { has_threads, ..IoWorker::default() }
    }

    /// Hands an fsync to the threads.
    pub(super) fn start_fsync(&self, task: FsyncTask, gauge: &IoGauge) {
        let wakes_inline = task.starter == Starter::InlineCommitter;
        let mut state = self.state.lock();
        assert!(state.fsyncs.len() < FSYNCS_MAX, "each fsync has a thread");
        state.fsyncs.push_back(Slot { task, is_started: false, wakes_inline, result: None });
        gauge.begin();
        drop(state);
        self.work_arrived.notify_one();
    }

    /// Makes the results of the running fsyncs wake the commit thread.
    pub(super) fn wake_commit_thread_for_fsyncs(&self) {
        self.state.lock().fsyncs.iter_mut().for_each(|slot| slot.wakes_inline = false);
    }

    /// Takes the result of the oldest fsync, if it has finished. With `waits`, it blocks until then.
    pub(super) fn fsync_result(&self, waits: bool) -> Option<Result<(), StorageError>> {
        let mut state = self.state.lock();
        while waits && state.fsyncs.front()?.result.is_none() {
            self.ended.wait(&mut state);
        }
        let result = state.fsyncs.front_mut()?.result.take()?;
        state.fsyncs.pop_front();
        state.first_fsync += 1;
        Some(result)
    }

    /// Starts the [`upkeep`], or repeats it after the one that is running.
    pub(super) fn start_upkeep(&self, shared: &Shared) {
        if !self.has_threads {
            return upkeep(shared);
        }
        self.state.lock().wants_upkeep = true;
        self.work_arrived.notify_one();
    }

    pub(super) fn upkeep_ended(&self) {
        self.state.lock().runs_upkeep = false;
    }

    /// Keeps a submission that has large values, or that must wait behind such a submission. Returns any other
    /// submission to the caller.
    pub(super) fn keep(&self, submission: Submission) -> Option<Submission> {
        let has_meta = !submission.parts.meta.is_empty();
        let has_to_wait = match submission.is_light() {
            true => has_meta && self.waiting_with_meta.load(Ordering::Acquire) > 0,
            false => submission.is_large() || self.waiting.load(Ordering::Acquire) > 0,
        };
        if !self.has_threads || !has_to_wait {
            return Some(submission);
        }
        let mut state = self.state.lock();
        if state.refuses_blobs {
            return Some(submission);
        }
        self.waiting.fetch_add(1, Ordering::AcqRel);
        self.waiting_with_meta.fetch_add(has_meta.into(), Ordering::AcqRel);
        state.blobs.push_back(submission);
        drop(state);
        self.work_arrived.notify_one();
        None
    }

    /// Refuses new submissions, and returns whether the worker is drained. If it still holds submissions,
    /// [`IoWorker::blobs_written`] returns true after the last one.
    pub(super) fn refuse_blobs(&self) -> bool {
        let mut state = self.state.lock();
        state.refuses_blobs = true;
        state.is_drained()
    }

    /// Waits for the next job. Returns `None` when the thread should exit.
    pub(super) fn next(&self) -> Option<Next> {
        let mut state = self.state.lock();
        loop {
            if let Some(at) = state.fsyncs.iter().position(|slot| !slot.is_started) {
                state.fsyncs[at].is_started = true;
                return Some(Next::Fsync(state.first_fsync + at as u64, state.fsyncs[at].task));
            }
            if !state.writes_blobs
                && let Some(submission) = state.blobs.pop_front()
            {
                state.writes_blobs = true;
                return Some(Next::Blobs(submission));
            }
            if state.closed {
                return None;
            }
            if !state.runs_upkeep && std::mem::take(&mut state.wants_upkeep) {
                state.runs_upkeep = true;
                return Some(Next::Upkeep);
            }
            self.work_arrived.wait(&mut state);
        }
    }

    /// Publishes the result of an fsync. Returns whether to wake the inline committer instead of the commit thread.
    pub(super) fn finish(&self, number: u64, result: Result<(), StorageError>, gauge: &IoGauge) -> bool {
        let mut state = self.state.lock();
        let at = (number - state.first_fsync) as usize;
        if state.fsyncs.range(..at).all(|earlier| earlier.result.is_some()) {
            gauge.end();
        }
        state.fsyncs[at].result = Some(result);
        if state.fsyncs.iter().any(|slot| slot.result.is_none()) {
            gauge.begin();
        }
        // A later fsync may have finished already, and its result is taken together with this one.
        let wakes_inline = state.fsyncs.range(at..).all(|slot| slot.wakes_inline);
        drop(state);
        self.ended.notify_all();
        wakes_inline
    }

    /// Records that a submission's blobs are written and that it is queued. Returns whether the worker is now drained.
    pub(super) fn blobs_written(&self, had_meta: bool) -> bool {
        self.waiting_with_meta.fetch_sub(had_meta.into(), Ordering::AcqRel);
        self.waiting.fetch_sub(1, Ordering::AcqRel);
        let mut state = self.state.lock();
        state.writes_blobs = false;
        state.is_drained()
    }

    /// Makes the threads exit after the remaining work.
    pub(super) fn close(&self) {
        self.state.lock().closed = true;
        self.work_arrived.notify_all();
    }
}
