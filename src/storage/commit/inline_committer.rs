//! The inline committer: a task on the serving runtime that commits small batches without a thread switch.
//!
//! Handing a batch to the commit thread takes two thread switches, a third of the cost of a single `SET`. Waking a task
//! costs a hundredth of that.
//!
//! # Contract
//! - The task commits only what the [committer](super::committer) currently allows. Otherwise it wakes the commit
//!   thread.
//! - If every commit needs an fsync (`appendfsync always`), the task writes a group, hands the fsync to another thread,
//!   and completes the group when that thread signals it. Batches that arrive in the meantime form the next group.
//! - It yields to all ready tasks first, so that their batches form one group, as in one iteration of Redis's event
//!   loop.
//! - A commit that still takes [`SLOW`] or longer was blocked by the disk, so the commit thread does all the work for
//!   the next second.
//! - The commit thread also does all the work if the task is not running: when there is no runtime, or once the task
//!   ends.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::runtime::env::{Instant, yield_to_ready};

use super::committer::Committer;
use super::io_worker::Starter;
use super::queue::Submission;

/// A commit that takes this long was blocked by the disk. Other commits are faster, even on a busy machine.
const SLOW: Duration = Duration::from_millis(20);

/// How long the inline committer pauses after a slow commit.
const REST: Duration = Duration::from_secs(1);

/// The maximum number of times that the task yields to ready tasks before it commits their batches.
const PASSES_MAX: usize = 4;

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
            if !self.end_synced() {
                continue;
            }
            self.gather().await;
            let begun = Instant::now();
            if !self.commit_light(&mut group) {
                self.queue.wake();
            }
            took = begun.elapsed();
            self.shared.outcomes.deliver();
        }
    }

    /// Completes the group whose fsync this task has started, if any. Returns false if that fsync is still running.
    fn end_synced(&self) -> bool {
        // If another thread holds the lock, that thread completes the group.
        let Some(mut group_commit) =
            self.group_commit.try_lock().filter(|group_commit| group_commit.has_inline_fsync())
        else {
            return true;
        };
        group_commit.end_fsync(&self.shared, false);
        if group_commit.has_inline_fsync() {
            return false;
        }
        drop(group_commit);
        self.shared.outcomes.deliver();
        true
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
        let fsync = self.shared.fsync();
        if !self.may_commit_inline(&group_commit, fsync) || !self.queue.take_light(group) {
            return false;
        }
        if group.is_empty() {
            return true;
        }
        let due = group_commit.wake_at(&self.shared);
        group_commit.commit(&self.shared, group, Starter::InlineCommitter);
        // The commit thread is sleeping until the old deadline, so it must be woken if this commit changed the
        // deadline.
        group_commit.has_inline_fsync() || group_commit.wake_at(&self.shared) == due
    }
}

#[cfg(test)]
mod tests;
