//! Remembers which strings are being edited rather than replaced, so that the engine compares only those with their old
//! values.
//!
//! # Contract
//! The set has a fixed size and may forget any key. Forgetting a key only causes the key's next value to be written
//! whole.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use xxhash_rust::xxh3::xxh3_64;

const SLOTS: usize = 8192;

/// A direct-mapped set of key hashes.
pub(super) struct EditedKeys(Box<[AtomicU64]>);

impl Default for EditedKeys {
    fn default() -> EditedKeys {
        EditedKeys((0..SLOTS).map(|_| AtomicU64::new(0)).collect())
    }
}

impl EditedKeys {
    pub(super) fn insert(&self, key: &[u8]) {
        let (slot, hash) = self.slot(key);
        slot.store(hash, Relaxed);
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        let (slot, hash) = self.slot(key);
        slot.load(Relaxed) == hash
    }

    pub(super) fn remove(&self, key: &[u8]) {
        self.slot(key).0.store(0, Relaxed);
    }

    fn slot(&self, key: &[u8]) -> (&AtomicU64, u64) {
        let hash = xxh3_64(key);
        (&self.0[hash as usize % SLOTS], hash)
    }
}
