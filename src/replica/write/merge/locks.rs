//! The locks that let only one slow merge of a key run at a time.

use crate::domain::key::StorageKey;
use parking_lot::{Mutex, MutexGuard};

/// The maximum number of concurrent slow merges.
const LANES: usize = 32;

/// Serializes the merges when several home nodes send the same collection at once. The first copy becomes the record,
/// and the others are merged into it as differences.
#[derive(Default)]
pub(in crate::replica) struct SlowMerges([Mutex<()>; LANES]);

impl SlowMerges {
    /// Acquires the striped lock for this key. Take this lock before any other.
    pub(super) fn turn(&self, key: &StorageKey) -> MutexGuard<'_, ()> {
        self.0[key.token().0 as usize % LANES].lock()
    }
}
