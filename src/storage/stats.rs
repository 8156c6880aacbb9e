//! The store's counters. The commit thread updates them, and any thread can read them.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::engine::Background;

/// A snapshot of the store's statistics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreStats {
    /// Bytes submitted and not yet committed.
    pub queued_bytes: u64,
    /// Keys changed and not yet committed.
    pub uncommitted_keys: u64,
    /// Batches submitted.
    pub submissions: u64,
    /// Engine commits.
    pub commits: u64,
    /// Keys in the last commit.
    pub commit_keys_last: u64,
    /// Keys in the largest commit.
    pub commit_keys_most: u64,
    /// Groups that failed.
    pub failures: u64,
    pub syncs: u64,
    /// Fsyncs that failed.
    pub sync_failures: u64,
    /// The duration of the last fsync, in microseconds.
    pub sync_last_us: u64,
    /// The number of the last engine batch.
    pub number: u64,
    /// The number of the last fsynced batch.
    pub durable_number: u64,
    /// The engine's size on disk at the last check.
    pub disk_bytes: u64,
    /// Hints the engine holds; `None` if they are still being counted.
    pub hints: Option<u64>,
    /// The free disk space at the last check, or `u64::MAX` if it is unknown.
    pub free_bytes: u64,
    /// Whether edits are refused because the disk is full.
    pub disk_full: bool,
    /// Whether edits are refused because the engine failed.
    pub broken: bool,
    /// Commits that had to wait for a memtable flush.
    pub stalls: u64,
    /// The total duration of write stalls, in microseconds.
    pub stalled_us: u64,
    /// What the engine does in the background.
    pub background: Background,
    /// Times the engine was opened again after a disk error.
    pub recoveries: u64,
    /// The memory used by the indexes of large collections.
    pub index_bytes: u64,
    /// Indexes evicted to stay within the memory budget.
    pub indexes_evicted: u64,
    /// Pages of large collections that were read.
    pub pages_read: u64,
    /// Pages of large collections that were written.
    pub pages_written: u64,
}

#[derive(Default)]
pub(super) struct Counters {
    pub queued_bytes: AtomicU64,
    pub submissions: AtomicU64,
    /// Groups that failed, counted before their pending writes are removed.
    pub losses: AtomicU64,
    pub failures: AtomicU64,
    pub object_failures: AtomicU64,
    pub sync_failures: AtomicU64,
    pub durable_number: AtomicU64,
    commits: AtomicU64,
    commit_keys_last: AtomicU64,
    commit_keys_most: AtomicU64,
    syncs: AtomicU64,
    sync_last_us: AtomicU64,
    /// The duration of the longest fsync since this value was last taken.
    pub sync_most_us: AtomicU64,
    number: AtomicU64,
    pub disk_bytes: AtomicU64,
    /// The net change in hints since the store was opened, plus the initial count once it is known.
    hints: AtomicU64,
    hints_found: Mutex<bool>,
    pub recoveries: AtomicU64,
}

impl Counters {
    /// Creates the counters for an engine whose last batch is `number`. `dirty` means that this batch may not be
    /// fsynced.
    pub(super) fn starting_at(number: u64, dirty: bool) -> Counters {
        Counters {
            number: AtomicU64::new(number),
            durable_number: AtomicU64::new(number.saturating_sub(u64::from(dirty))),
            ..Counters::default()
        }
    }

    /// Reads the counters. The other fields of the result keep their defaults.
    pub(super) fn read(&self) -> StoreStats {
        let read = |counter: &AtomicU64| counter.load(Ordering::Acquire);
        StoreStats {
            queued_bytes: read(&self.queued_bytes),
            submissions: read(&self.submissions),
            commits: read(&self.commits),
            commit_keys_last: read(&self.commit_keys_last),
            commit_keys_most: read(&self.commit_keys_most),
            failures: read(&self.failures),
            syncs: read(&self.syncs),
            sync_failures: read(&self.sync_failures),
            sync_last_us: read(&self.sync_last_us),
            number: read(&self.number),
            durable_number: read(&self.durable_number),
            disk_bytes: read(&self.disk_bytes),
            hints: self.hints_found.lock().then(|| read(&self.hints)),
            recoveries: read(&self.recoveries),
            ..StoreStats::default()
        }
    }

    /// Updates the hint count in one step, so that readers see no intermediate value.
    pub(super) fn hints_changed(&self, added: u64, removed: u64) {
        self.hints.fetch_add(added.wrapping_sub(removed), Ordering::AcqRel);
    }

    /// Replaces the hint count after a full count.
    pub(super) fn hints_are(&self, hints: u64) {
        let mut found = self.hints_found.lock();
        self.hints.store(hints, Ordering::Release);
        *found = true;
    }

    /// Adds the number of hints found at open, unless a full count has already been made.
    pub(super) fn hints_found(&self, hints: u64) {
        let mut found = self.hints_found.lock();
        if !std::mem::replace(&mut *found, true) {
            self.hints.fetch_add(hints, Ordering::AcqRel);
        }
    }

    pub(super) fn committed(&self, number: u64, keys: u64) {
        self.number.store(number, Ordering::Release);
        self.commits.fetch_add(1, Ordering::Relaxed);
        self.commit_keys_last.store(keys, Ordering::Relaxed);
        self.commit_keys_most.fetch_max(keys, Ordering::Relaxed);
    }

    pub(super) fn synced(&self, number: u64, took: Duration) {
        self.durable_number.fetch_max(number, Ordering::Release);
        self.syncs.fetch_add(1, Ordering::Relaxed);
        self.sync_last_us.store(took.as_micros() as u64, Ordering::Relaxed);
        self.sync_most_us.fetch_max(took.as_micros() as u64, Ordering::Relaxed);
    }
}
