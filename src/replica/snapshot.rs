//! Takes a snapshot of this node's copies, in the form of a second, read-only replica.

use super::Replica;
use crate::domain::causality::Hlc;
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::record::{Record, is_large_collection, is_whole};
use crate::storage::error::StorageError;
use std::sync::Arc;

impl Replica {
    /// Returns a replica with the copies that are committed now. Later writes, flushes and repairs do not affect it.
    /// Waits for a running commit. Fails during a rebuild, because the snapshot would stay incomplete.
    pub fn snapshot(&self) -> Result<Replica, StorageError> {
        let disruptions = || (self.flushes.version(), self.losses_found());
        let before = disruptions();
        if self.is_rebuilding() {
            return Err(StorageError::Read { why: "lost data is still being rebuilt".to_owned() });
        }
        let mut snapshot =
            Replica::new(Arc::new(self.store.snapshot()?), self.tag, self.clock.clone(), Hlc(0), u32::MAX);
        snapshot.apply_flush(&self.flush_vectors());
        snapshot.snapshot_databases = Some(std::array::from_fn(|database| !self.has_never_held(database as u8)));
        if disruptions() != before {
            return Err(StorageError::Read { why: "data was flushed or lost while the snapshot was taken".to_owned() });
        }
        Ok(snapshot)
    }

    /// Reads a copy with one lookup. Returns `None` if it is absent or damaged, or has blobs or pages.
    pub fn read_if_inline(&self, key: &StorageKey) -> Option<Object> {
        let record = self.store.get_without_deltas(key.as_bytes()).ok()?;
        let record = record.filter(|record| is_whole(record) && !is_large_collection(record))?;
        let mut object = Record::decode_whole(&record).ok()?;
        self.drop_flushed_siblings(key.database(), &mut object);
        Some(object)
    }
}
