//! The contents of a write batch: the object entries that it touched, and its changes to the other keyspaces.

use smallvec::SmallVec;

use super::pending_writes::EntryId;
use crate::storage::engine::{Write, check_key};
use crate::storage::error::StorageError;

/// What a batch is made of.
#[derive(Default)]
pub(super) struct Parts {
    /// Objects that were changed, or seen uncommitted.
    pub touched: SmallVec<[EntryId; 2]>,
    /// Changes to the other keyspaces.
    pub meta: Vec<Write>,
    /// The size of all this, for back-pressure.
    pub bytes: u64,
    /// The largest object.
    pub largest_bytes: usize,
    /// The store's count of failed groups before the first edit.
    pub failures_seen: Option<u64>,
    /// It makes room: the floor of free space does not hold for it.
    pub frees_space: bool,
    /// A change that cannot be made: the whole batch is refused.
    pub refused: Option<StorageError>,
}

/// What a change costs beside its key and value.
const OVERHEAD_BYTES: u64 = 96;

impl Parts {
    pub(super) fn is_empty(&self) -> bool {
        self.touched.is_empty() && self.meta.is_empty() && self.refused.is_none()
    }

    /// Adds an object whose key and value have so many bytes.
    pub(super) fn touch(&mut self, entry_id: EntryId, bytes: usize) {
        self.bytes += OVERHEAD_BYTES + bytes as u64;
        self.largest_bytes = self.largest_bytes.max(bytes);
        self.touched.push(entry_id);
    }

    /// Has the batch complete only after an object of somebody else, of so many bytes, is committed.
    pub(super) fn wait_for(&mut self, entry_id: EntryId, bytes: usize) {
        self.bytes += bytes as u64;
        self.touched.push(entry_id);
    }

    /// Gives whether the change can be made.
    pub(super) fn put_meta(&mut self, write: Write) -> bool {
        if let Err(error) = check_key(write.key()) {
            self.refused = Some(error);
            return false;
        }
        self.bytes += OVERHEAD_BYTES + write.keyed.bytes() as u64;
        self.meta.push(write);
        true
    }
}
