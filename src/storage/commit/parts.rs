//! The contents of a write batch: the object entries that it touched, and its changes to the other keyspaces.

use smallvec::SmallVec;

use super::pending_writes::EntryId;
use crate::storage::engine::{Write, check_key};
use crate::storage::error::StorageError;

/// The contents of a batch.
#[derive(Default)]
pub(super) struct Parts {
    /// The objects that the batch changed, or read while they were uncommitted.
    pub touched: SmallVec<[EntryId; 1]>,
    /// Changes to the other keyspaces.
    pub meta: Vec<Write>,
    /// The total size, for backpressure.
    pub bytes: u64,
    /// The part of that size which edits have copied from the previous values.
    pub unchanged_bytes: u64,
    /// The size of the largest object.
    pub largest_bytes: usize,
    /// The store's count of failed groups before the first edit.
    pub failures_seen: Option<u64>,
    /// Whether the batch frees space, which exempts it from the minimum free space.
    pub frees_space: bool,
    /// If its fsync may be [delayed](super::batch::Batch::unhurried), the least delay in milliseconds.
    pub fsync_delay_ms: Option<u8>,
    /// The error of an invalid change, which fails the whole batch.
    pub refused: Option<Box<StorageError>>,
}

/// The overhead of a change, in addition to its key and value.
const OVERHEAD_BYTES: u64 = 96;

impl Parts {
    pub(super) fn is_empty(&self) -> bool {
        self.touched.is_empty() && self.meta.is_empty() && self.refused.is_none()
    }

    /// Estimates the work of the commit. Unchanged bytes count too, because a new log segment needs whole values.
    pub(super) fn logged_bytes(&self) -> u64 {
        self.bytes - self.unchanged_bytes / 4 * 3
    }

    /// Adds an object. `bytes` is the size of its key and value.
    pub(super) fn touch(&mut self, entry_id: EntryId, bytes: usize) {
        self.bytes += OVERHEAD_BYTES + bytes as u64;
        self.largest_bytes = self.largest_bytes.max(bytes);
        self.touched.push(entry_id);
    }

    /// Makes the batch wait until another batch's object, of size `bytes`, is committed.
    pub(super) fn wait_for(&mut self, entry_id: EntryId, bytes: usize) {
        self.bytes += bytes as u64;
        self.touched.push(entry_id);
    }

    /// Adds a write of a hint or metadata. Returns false if its key is invalid.
    pub(super) fn put_meta(&mut self, write: Write) -> bool {
        if let Err(error) = check_key(write.key()) {
            self.refused = Some(error.into());
            return false;
        }
        self.bytes += OVERHEAD_BYTES + write.keyed.bytes() as u64;
        self.meta.push(write);
        true
    }
}
