//! The keys and slots that may be damaged and are waiting to be checked.

use crate::domain::key::{Slots, StorageKey};
use parking_lot::Mutex;
use std::collections::BTreeSet;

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
