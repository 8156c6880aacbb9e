//! The committer: accepts submitted batches, chooses the thread or task that commits them, and makes sure that it runs.
//!
//! | Committed by | When | Why |
//! |---|---|---|
//! | the submitting caller | always, if there are no threads ([`StoreSettings::inline`](super::settings::StoreSettings::inline)) | simulation |
//! | a task on the serving runtime (the *inline committer*) | for light work, while the engine would not block | two thread switches are a third of the cost of a single `SET`, and waking a task costs a hundredth of that |
//! | the commit thread | for all other work, and always if that task is not running | it is allowed to block on the disk |
//!
//! # Contract
//! - Only [`Committer::enqueue`] and [`Committer::may_commit_inline`] make this choice.
//! - A thread or task holds the group commit lock while it takes submissions from the queue, commits all of them and
//!   queues their outcomes. Commits therefore stay in submission order, and so do the outcomes that need no fsync.
//! - The inline committer first yields to all ready tasks, so that their batches form one group, as in one iteration of
//!   Redis's event loop. If it may not commit that group, it wakes the commit thread.
//! - If every commit needs an fsync (`appendfsync always`), the task writes a group, hands the fsync to another thread,
//!   and completes the group when that thread signals it. It keeps writing later groups meanwhile.
//! - An inline commit that still takes [`SLOW`] or longer was blocked by the disk, so the commit thread does all the
//!   work for the next second. It also does so when there is no runtime, or once the task ends.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::runtime::env::simulation;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::group_commit::GroupCommit;
use super::io_worker::{self, IoWorker, Next, Starter};
use super::queue::{Completion, Parts, Queue, Submission};
use super::settings::{Done, Fsync};
use super::shared::Shared;
use crate::runtime::env::{Instant, yield_to_ready};
use crate::storage::data_dir::commit_id::CommitId;
use crate::storage::error::StorageError;

/// A group exceeds this size by at most one submission, so that one commit does not fill a memtable.
const GROUP_BYTES_MAX: u64 = 8 << 20;

/// A commit that takes this long was blocked by the disk. Other commits are faster, even on a busy machine.
const SLOW: Duration = Duration::from_millis(20);

/// How long the inline committer pauses after a slow commit.
const REST: Duration = Duration::from_secs(1);

/// The maximum number of times that the task yields to ready tasks before it commits their batches.
const PASSES_MAX: usize = 4;

/// Whether the inline committer runs, and what wakes it.
#[derive(Default)]
pub(super) struct InlineState {
    is_running: AtomicBool,
    wake: Notify,
    /// Held while a serving thread writes to a file, so that a hung disk blocks only one of them.
    writing: Mutex<()>,
}

impl InlineState {
    /// Lets a serving thread write to a file, unless the write of another one is blocked.
    pub(super) fn try_write(&self) -> Option<MutexGuard<'_, ()>> {
        self.writing.try_lock_for(Duration::from_micros(500))
    }
}

/// Queues submitted batches and arranges for them to be committed.
pub(super) struct Committer {
    pub shared: Arc<Shared>,
    pub queue: Queue,
    pub group_commit: Mutex<GroupCommit>,
    pub inline: InlineState,
    pub io_worker: Arc<IoWorker>,
    finished: AtomicBool,
}

impl Committer {
    /// Creates a committer that continues after batch `last`. `dirty` means that this batch may not be fsynced. With
    /// `has_threads`, one thread must call [`Committer::run`] and [`io_worker::THREADS`] others must call
    /// [`Committer::run_io`].
    pub(super) fn new(shared: Arc<Shared>, last: CommitId, dirty: bool, has_threads: bool) -> Committer {
        let io_worker = Arc::new(IoWorker::new(has_threads));
        Committer {
            shared,
            queue: Queue::default(),
            group_commit: Mutex::new(GroupCommit::new(last, dirty, io_worker.clone())),
            inline: InlineState::default(),
            io_worker,
            finished: AtomicBool::new(false),
        }
    }

    /// Whether the inline committer may commit now: the engine expects not to block, and an I/O thread is available if
    /// the commit needs an fsync. A periodic fsync has much to write, and could block the commit.
    fn may_commit_inline(&self, group_commit: &GroupCommit) -> bool {
        let is_possible = match self.shared.fsync() {
            Fsync::Always => self.io_worker.has_threads,
            Fsync::EverySec | Fsync::No => !group_commit.has_running_fsync(),
        };
        is_possible && self.shared.engine.can_commit_inline()
    }

    /// Accepts a batch. `done` is called with its outcome.
    pub(super) fn submit(&self, parts: Parts, sync: bool, done: Done) {
        self.shared.counters.queued_bytes.fetch_add(parts.bytes, Ordering::AcqRel);
        let submission = Submission { parts, sync, done: Completion::new(done) };
        if let Some(submission) = self.io_worker.keep(submission) {
            self.enqueue(submission);
        }
    }

    /// Passes a submission to the thread or task that should commit it.
    fn enqueue(&self, submission: Submission) {
        let refused = if self.shared.settings.inline {
            self.commit_here(submission)
        } else if submission.is_light() && self.has_inline() {
            let refused = self.queue.push_light(submission);
            self.wake_inline();
            refused
        } else {
            self.queue.push(submission)
        };
        if let Some(refused) = refused {
            self.shared.counters.queued_bytes.fetch_sub(refused.parts.bytes, Ordering::AcqRel);
            self.shared.meta.end(&refused.parts.meta);
            refused.done.deliver(Err(StorageError::Stopped));
        }
    }

    fn commit_here(&self, submission: Submission) -> Option<Submission> {
        if self.queue.is_closed() {
            return Some(submission);
        }
        let mut group_commit = self.group_commit.lock();
        group_commit.commit(&self.shared, &mut vec![submission], Starter::CommitThread);
        drop(group_commit);
        self.shared.outcomes.deliver();
        None
    }

    /// Whether the inline committer runs.
    fn has_inline(&self) -> bool {
        self.inline.is_running.load(Ordering::Acquire)
    }

    /// Wakes the inline committer, or the commit thread if the inline committer is not running.
    fn wake_inline(&self) {
        self.inline.wake.notify_one();
        // The inline committer may have exited just before this work arrived, so the commit thread has to take over.
        if !self.has_inline() {
            self.queue.wake();
        }
    }

    /// Runs the commit thread.
    pub(super) fn run(&self) {
        if catch_unwind(AssertUnwindSafe(|| self.run_committer())).is_err() {
            self.give_up();
        }
        self.io_worker.close();
    }

    /// Cleans up after a panic on the commit thread, so that no caller waits forever. The batches that it was
    /// committing have already failed. This fails the queued ones and refuses new ones.
    fn give_up(&self) {
        tracing::error!(
            "a commit panicked; this node cannot write until it is restarted; restart it and report this bug"
        );
        self.shared.broken.store(true, Ordering::Release);
        self.io_worker.refuse_blobs();
        self.queue.close();
        // Batches may be waiting for an fsync.
        let _ = catch_unwind(AssertUnwindSafe(|| self.group_commit.lock().drain(&self.shared)));
        let mut waiting = Vec::new();
        self.queue.take(&mut waiting);
        waiting.into_iter().for_each(|submission| submission.done.deliver(Err(StorageError::Poisoned)));
        self.shared.outcomes.deliver();
        self.shared.room.notify_waiters();
    }

    fn run_committer(&self) {
        let shared = &*self.shared;
        let mut taken = Vec::new();
        let mut group = Vec::new();
        loop {
            let until = self.group_commit.lock().wake_at(shared);
            self.queue.wait(until);
            let mut group_commit = self.group_commit.lock();
            group_commit.end_fsyncs(shared);
            if !self.queue.take(&mut taken) {
                break;
            }
            self.commit_all(&mut group_commit, &mut taken, &mut group);
            drop(group_commit);
            shared.outcomes.deliver();
            self.group_commit.lock().upkeep(shared);
            shared.outcomes.deliver();
        }
        self.group_commit.lock().drain(shared);
        shared.outcomes.deliver();
        self.finish();
    }

    /// Runs one thread of the background I/O worker.
    pub(super) fn run_io(&self) {
        while let Some(next) = self.io_worker.next() {
            match next {
                Next::Fsync(number, task) => {
                    let result = catch_unwind(AssertUnwindSafe(|| task.run(&self.shared)));
                    let result = result.unwrap_or(Err(StorageError::Poisoned));
                    match self.io_worker.finish(number, result, &self.shared.fsyncs) {
                        true => self.wake_inline(),
                        false => self.queue.wake(),
                    }
                }
                Next::Upkeep => {
                    let _ = catch_unwind(AssertUnwindSafe(|| io_worker::upkeep(&self.shared)));
                    self.io_worker.upkeep_ended();
                }
                Next::Blobs(submission) => {
                    let has_meta = !submission.parts.meta.is_empty();
                    // Panics can be ignored here. A panic in the blob write happens again in the commit, which reports
                    // it. A panic in `enqueue` comes from the callback of a refused submission.
                    let _ = catch_unwind(AssertUnwindSafe(|| io_worker::write_blobs_ahead(&self.shared, &submission)));
                    let _ = catch_unwind(AssertUnwindSafe(|| self.enqueue(submission)));
                    if self.io_worker.blobs_written(has_meta) {
                        self.queue.close();
                    }
                }
            }
        }
    }

    /// Replaces the commit thread in a simulation. Dropping this task has the same effect as killing the process.
    pub(super) async fn run_as_task(self: Arc<Self>) {
        const PAUSE_MS_MAX: u64 = 4;
        /// Drops the queued submissions without notifying them. Their callbacks would otherwise keep the store alive.
        struct Killed<'a>(&'a Committer);
        impl Drop for Killed<'_> {
            fn drop(&mut self) {
                let mut waiting = Vec::new();
                self.0.queue.take(&mut waiting);
                waiting.into_iter().for_each(|submission| submission.done.forget());
                self.0.group_commit.lock().forget_waiters();
            }
        }
        let _killed = Killed(&self);
        let mut fsync_end = tokio::time::Instant::now();
        while !self.queue.is_closed() {
            tokio::time::sleep(simulation::some_time(PAUSE_MS_MAX)).await;
            let now = tokio::time::Instant::now();
            self.group_commit.lock().defers_fsyncs = now < fsync_end;
            self.commit_waiting();
            let mut group_commit = self.group_commit.lock();
            group_commit.upkeep(&self.shared);
            if !std::mem::take(&mut group_commit.defers_fsyncs) {
                fsync_end = now + simulation::fsync_time().unwrap_or_default();
            }
            drop(group_commit);
            self.shared.outcomes.deliver();
        }
    }

    /// Commits the queued submissions on the caller's thread.
    pub(super) fn commit_waiting(&self) {
        let mut taken = Vec::new();
        let mut group_commit = self.group_commit.lock();
        self.queue.take(&mut taken);
        self.commit_all(&mut group_commit, &mut taken, &mut Vec::new());
        drop(group_commit);
        self.shared.outcomes.deliver();
    }

    /// Commits `taken` in groups of bounded size. Leaves both vectors empty.
    fn commit_all(&self, group_commit: &mut GroupCommit, taken: &mut Vec<Submission>, group: &mut Vec<Submission>) {
        let mut bytes = 0;
        for submission in taken.drain(..) {
            bytes += submission.parts.bytes;
            group.push(submission);
            if bytes > GROUP_BYTES_MAX {
                group_commit.commit(&self.shared, group, Starter::CommitThread);
                // Deliver the outcomes now, so that this group's submitters do not wait for the next group.
                self.shared.outcomes.deliver();
                bytes = 0;
            }
        }
        if !group.is_empty() {
            group_commit.commit(&self.shared, group, Starter::CommitThread);
        }
    }

    /// Refuses new submissions. Those already accepted are still committed.
    pub(super) fn close(&self) {
        if self.io_worker.refuse_blobs() {
            self.queue.close();
        }
    }

    /// Runs the final fsync if the store was asked to stop. Only the first call has an effect.
    pub(super) fn finish(&self) {
        if !self.finished.swap(true, Ordering::AcqRel) && self.shared.is_stopping() {
            // The stop is not clean if writes are still pending: they will never be committed, although they may have
            // been read or sent to other nodes.
            let failures = self.shared.counters.failures.load(Ordering::Acquire);
            let clean = failures == 0 && self.shared.pending_writes.len() == 0;
            self.group_commit.lock().finish(&self.shared, clean);
        }
    }
}

/// Marks the inline committer as running until this guard is dropped.
struct Running<'a>(&'a Committer);

impl Running<'_> {
    fn begin(committer: &Committer) -> Running<'_> {
        committer.inline.is_running.store(true, Ordering::Release);
        Running(committer)
    }
}

impl Drop for Running<'_> {
    /// Hands the queued submissions to the commit thread.
    fn drop(&mut self) {
        self.0.inline.is_running.store(false, Ordering::Release);
        if std::thread::panicking() {
            tracing::error!(
                "a commit panicked; this node cannot write until it is restarted; restart it and report this bug"
            );
            self.0.shared.broken.store(true, Ordering::Relaxed);
        }
        self.0.queue.wake();
    }
}

impl Committer {
    /// Runs the inline committer until the future is dropped.
    pub(super) async fn run_inline(self: Arc<Self>) {
        loop {
            self.run_until_slow().await;
            tokio::time::sleep(REST).await;
        }
    }

    async fn run_until_slow(&self) {
        let _running = Running::begin(self);
        let mut group = Vec::new();
        let mut took = Duration::ZERO;
        while took < SLOW {
            self.inline.wake.notified().await;
            self.end_fsyncs();
            self.gather().await;
            let begun = Instant::now();
            if !self.commit_light(&mut group) {
                self.queue.wake();
            }
            took = begun.elapsed();
            self.shared.outcomes.deliver();
        }
    }

    /// Completes the groups whose fsyncs have finished.
    fn end_fsyncs(&self) {
        // The commit thread holds the lock, but may have looked for results already.
        let Some(mut group_commit) = self.group_commit.try_lock() else { return self.queue.wake() };
        if group_commit.end_fsyncs(&self.shared) {
            drop(group_commit);
            self.shared.outcomes.deliver();
        }
    }

    /// Yields to ready tasks for as long as they submit more batches.
    async fn gather(&self) {
        let mut waiting = 0;
        for _ in 0..PASSES_MAX {
            yield_to_ready().await;
            let now = self.queue.waiting();
            if now == std::mem::replace(&mut waiting, now) {
                return;
            }
        }
    }

    /// Commits the queued submissions if they are light. Returns false if the commit thread must be woken.
    fn commit_light(&self, group: &mut Vec<Submission>) -> bool {
        let Some(_writing) = self.inline.try_write() else { return false };
        let Some(mut group_commit) = self.group_commit.try_lock() else { return false };
        if !self.may_commit_inline(&group_commit) || !self.queue.take_light(group) {
            return false;
        }
        let due = group_commit.wake_at(&self.shared);
        if !group.is_empty() {
            group_commit.commit(&self.shared, group, Starter::InlineCommitter);
        }
        // Earlier groups may have been waiting for an fsync to end.
        group_commit.serve_waiters(&self.shared, Starter::InlineCommitter);
        // The commit thread is sleeping until the old deadline, so it must be woken for an earlier one.
        let is_earlier = |now: Instant| due.is_none_or(|before| now < before);
        !group_commit.wake_at(&self.shared).is_some_and(is_earlier) && !group_commit.needs_commit_thread(&self.shared)
    }
}

#[cfg(test)]
mod tests;
