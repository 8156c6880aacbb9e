//! The keys and slots that may be damaged and are waiting to be checked, and the keys whose values in a blob file were
//! found to be damaged.

use crate::domain::key::{Slots, StorageKey};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The maximum number of keys or slot ranges that wait for a check. The next read or scrub finds the others again.
const WAITING_MAX: usize = 4096;

/// The checks that are due.
#[derive(Default)]
pub(in crate::replica) struct Suspects {
    /// Keys whose records could not be read.
    pub(super) keys: Mutex<BTreeSet<StorageKey>>,
    /// Slots that have lost entries, so that their collections may lack pages.
    pub(super) slots: Mutex<BTreeSet<Slots>>,
}

impl Suspects {
    pub(in crate::replica) fn add(&self, key: &StorageKey) {
        add(&self.keys, [key.clone()]);
    }
}

pub(super) fn add<T: Ord>(waiting: &Mutex<BTreeSet<T>>, more: impl IntoIterator<Item = T>) {
    let mut waiting = waiting.lock();
    let room = WAITING_MAX.saturating_sub(waiting.len());
    waiting.extend(more.into_iter().take(room));
}

/// The maximum number of damaged keys to remember. The others are found again when they are read.
const DAMAGED_MAX: usize = 4096;

/// The keys that have a lost or damaged large value.
#[derive(Debug, Default)]
pub(in crate::replica) struct DamagedValues {
    /// The number of keys. It is almost always zero, so checking it first avoids the lock.
    count: AtomicUsize,
    keys: Mutex<BTreeSet<StorageKey>>,
}

impl DamagedValues {
    pub(in crate::replica) fn has(&self, key: &StorageKey) -> bool {
        self.count.load(Ordering::Acquire) > 0 && self.keys.lock().contains(key)
    }

    pub(in crate::replica) fn add(&self, key: &StorageKey) {
        let mut keys = self.keys.lock();
        if keys.len() < DAMAGED_MAX {
            keys.insert(key.clone());
        }
        self.count.store(keys.len(), Ordering::Release);
    }

    /// Forgets a key after its damaged copy has been replaced.
    pub(in crate::replica) fn remove(&self, key: &StorageKey) {
        if self.count.load(Ordering::Acquire) > 0 {
            let mut keys = self.keys.lock();
            keys.remove(key);
            self.count.store(keys.len(), Ordering::Release);
        }
    }
}
