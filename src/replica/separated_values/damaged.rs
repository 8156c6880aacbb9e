//! The keys whose values are stored in a blob file and were found to be damaged.

use crate::domain::key::StorageKey;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};

/// So many keys with a damaged value are remembered; others are found again when they are read.
const DAMAGED_MAX: usize = 4096;

/// Keys of which a large value is lost or damaged.
#[derive(Debug, Default)]
pub(in crate::replica) struct DamagedValues {
    /// Looked at first: there are hardly ever any.
    count: AtomicUsize,
    keys: Mutex<BTreeSet<StorageKey>>,
}

impl DamagedValues {
    pub(in crate::replica) fn has(&self, key: &StorageKey) -> bool {
        self.count.load(Ordering::Acquire) > 0 && self.keys.lock().contains(key)
    }

    pub(super) fn add(&self, key: &StorageKey) {
        let mut keys = self.keys.lock();
        if keys.len() < DAMAGED_MAX {
            keys.insert(key.clone());
        }
        self.count.store(keys.len(), Ordering::Release);
    }

    /// Another copy has taken its place.
    pub(in crate::replica) fn remove(&self, key: &StorageKey) {
        if self.count.load(Ordering::Acquire) > 0 {
            let mut keys = self.keys.lock();
            keys.remove(key);
            self.count.store(keys.len(), Ordering::Release);
        }
    }
}
