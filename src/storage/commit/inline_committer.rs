//! The inline committer: a task of the serving runtime that commits small batches without a thread switch.
//!
//! To have a batch committed by a thread takes two changes of threads, a third of what a single SET costs; a task is woken for a hundredth
//! of that.
//!
//! # Contract
//! - It commits only what the [committer](super::committer) lets it commit now. Else it wakes the commit thread.
//! - Where every commit takes a sync ([`Fsync::Always`]) it writes a group, sends somebody to sync it, and ends it when that one
//!   rings. What comes meanwhile makes the next group.
//! - It lets all tasks that are ready go first, so that what they submit makes one group, as in a pass of Redis' event loop.
//! - A commit that took [`SLOW`] all the same was held up by a disk: for a second all is left to the thread.
//! - Where it is not there (no runtime, or it has ended), and when it goes, the thread does everything.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::runtime::env::{Instant, yield_to_ready};

use super::committer::Committer;
use super::queue::Submission;
use super::settings::Fsync;

/// Longer than a commit takes, even on a busy machine.
const SLOW: Duration = Duration::from_millis(20);

/// How long the inline committer stays away after a slow commit.
const REST: Duration = Duration::from_secs(1);

/// How often those who are ready go first, at most, before what they have brought is committed.
const PASSES_MAX: usize = 4;

/// While it lives, the inline committer is there.
struct Running<'a>(&'a Committer);

impl Running<'_> {
    fn begin(committer: &Committer) -> Running<'_> {
        committer.inline.is_there.store(true, Ordering::Release);
        Running(committer)
    }
}

impl Drop for Running<'_> {
    /// What was brought up to here is the thread's.
    fn drop(&mut self) {
        self.0.inline.is_there.store(false, Ordering::Release);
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
    /// The inline committer's life; it ends when it is dropped.
    pub(super) async fn run_inline(self: Arc<Self>) {
        loop {
            self.run_until_slow().await;
            tokio::time::sleep(REST).await;
        }
    }

    async fn run_until_slow(&self) {
        let _there = Running::begin(self);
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
            self.shared.outcomes.tell();
        }
    }

    /// Ends the group that has been synced, if there is one. Returns false when it is not synced yet.
    fn end_synced(&self) -> bool {
        // Who else has the book ends it himself.
        let Some(mut group_commit) = self.group_commit.try_lock().filter(|group_commit| group_commit.holds_group())
        else {
            return true;
        };
        if !self.io_worker.is_done() {
            return false;
        }
        group_commit.end_held(&self.shared);
        group_commit.write_commit_id(&self.shared);
        drop(group_commit);
        self.shared.outcomes.tell();
        true
    }

    /// Lets tasks that are ready go first, as long as they bring more.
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

    /// Commits what waits, if that is light work now. Returns false when there is something for the thread to see to.
    fn commit_light(&self, group: &mut Vec<Submission>) -> bool {
        let Some(mut group_commit) = self.group_commit.try_lock() else { return false };
        let fsync = self.shared.fsync();
        if !self.may_commit_inline(&group_commit, fsync) || !self.queue.take_light(group) {
            return false;
        }
        if group.is_empty() {
            return true;
        }
        if fsync == Fsync::Always {
            group_commit.begin(&self.shared, group);
            return true;
        }
        let due = group_commit.wake_at(&self.shared);
        group_commit.commit(&self.shared, group);
        // The thread sleeps until what was due before.
        group_commit.wake_at(&self.shared) == due
    }
}

#[cfg(test)]
mod tests;
