//! The locks that let only one slow merge of a key run at a time.

use crate::domain::key::StorageKey;
use parking_lot::{Mutex, MutexGuard};

/// So many slow copies may be merged at a time.
const LANES: usize = 32;

/// Several homes may send a copy of one collection at a time: the first becomes the record, the others go into it as differences.
#[derive(Default)]
pub(in crate::replica) struct SlowMerges([Mutex<()>; LANES]);

impl SlowMerges {
    /// Taken before any other lock.
    pub(super) fn turn(&self, key: &StorageKey) -> MutexGuard<'_, ()> {
        self.0[key.token().0 as usize % LANES].lock()
    }
}
