//! Counts the tombstones and the deleted bytes.

use crate::domain::key::StorageKey;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};

/// About how much disk space a tombstone with a short key takes.
const TOMBSTONE_BYTES: u64 = 100;

/// The maximum number of keys that wait for their expiry to be cleared. The reaper finds the others again.
const KEPT_MAX: usize = 1 << 15;

/// The amount of data that waits for garbage collection.
#[derive(Debug, Default)]
pub struct GcCandidates {
    tombstones: AtomicI64,
    freed_bytes: AtomicU64,
    has_handed_over: AtomicBool,
    resting: AtomicBool,
    kept_by_expiry: Mutex<Vec<StorageKey>>,
}

impl GcCandidates {
    /// Records that values of this size were deleted.
    pub(in crate::replica) fn note_freed(&self, bytes: usize) {
        self.freed_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// The size of the values that were deleted since the last call. They stay on disk until a compaction.
    pub fn take_freed_bytes(&self) -> u64 {
        self.freed_bytes.swap(0, Ordering::Relaxed)
    }

    /// Records that this node has deleted the partitions that a ring change has moved away.
    pub fn note_handover(&self) {
        self.has_handed_over.store(true, Ordering::Relaxed);
    }

    /// Whether a handover has ended since the last call.
    pub fn take_handover(&self) -> bool {
        self.has_handed_over.swap(false, Ordering::Relaxed)
    }

    pub(in crate::replica) fn note_kept_by_expiry(&self, key: &StorageKey) {
        let mut keys = self.kept_by_expiry.lock();
        if keys.len() < KEPT_MAX {
            keys.push(key.clone());
        }
    }

    /// Takes the deleted collections whose tombstones only their former expiry keeps.
    pub fn take_kept_by_expiry(&self) -> Vec<StorageKey> {
        std::mem::take(&mut self.kept_by_expiry.lock())
    }

    /// Pauses or resumes the reaper.
    pub fn set_resting(&self, resting: bool) {
        self.resting.store(resting, Ordering::Relaxed);
    }

    /// Whether the reaper is paused.
    pub fn is_resting(&self) -> bool {
        self.resting.load(Ordering::Relaxed)
    }

    /// The number of deleted keys that still have a tombstone.
    pub fn tombstones(&self) -> i64 {
        self.tombstones.load(Ordering::Relaxed)
    }

    /// About how much disk space the tombstones take.
    pub fn tombstone_bytes(&self) -> u64 {
        self.tombstones().max(0).unsigned_abs() * TOMBSTONE_BYTES
    }

    pub(in crate::replica) fn add_tombstones(&self, tombstones: i64) {
        if tombstones != 0 {
            self.tombstones.fetch_add(tombstones, Ordering::Relaxed);
        }
    }

    pub(in crate::replica) fn set_tombstones(&self, tombstones: i64) {
        self.tombstones.store(tombstones, Ordering::Relaxed);
    }
}
