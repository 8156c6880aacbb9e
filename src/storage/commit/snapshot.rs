//! A read-only store over a snapshot of the engine, so that the ordinary read paths also work on snapshots.

use std::sync::Arc;

use bytes::Bytes;

use super::store::{Store, StoreSettings};
use crate::domain::object::value::BlobValue;
use crate::storage::data_dir::commit_id::CommitId;
use crate::storage::engine::{Engine, Keyspace, ObjectSnapshot, Visit, Write};
use crate::storage::error::StorageError;

/// A snapshot gets `1 / INDEX_SHARE` of the live store's memory for indexes, because it reads each collection only
/// once.
const INDEX_SHARE: u64 = 8;

impl Store {
    /// Returns a read-only store with the objects that are committed now. Waits for a running commit.
    pub fn snapshot(&self) -> Result<Store, StorageError> {
        let engine = Arc::new(ReadOnlyEngine(self.shared.engine.snapshot()?));
        let index_bytes = self.shared.settings.index_bytes / INDEX_SHARE;
        let settings = StoreSettings { inline: true, index_bytes, ..StoreSettings::default() };
        let store = Store::new(engine, settings, None, CommitId::default()).map_err(StorageError::read)?;
        store.shared.announce_stop();
        Ok(store)
    }

    /// [Detaches](ObjectSnapshot::detach) a store that [`Store::snapshot`] has returned. May take a few seconds.
    pub fn detach_snapshot(&self) {
        self.shared.engine.detach_snapshot();
    }
}

/// An engine that has the objects of a snapshot, and no hints or metadata.
struct ReadOnlyEngine(Box<dyn ObjectSnapshot>);

impl Engine for ReadOnlyEngine {
    fn get(&self, space: Keyspace, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        if space == Keyspace::Objects { self.0.get(key) } else { Ok(None) }
    }

    fn scan(&self, space: Keyspace, from: &[u8], to: Option<&[u8]>, visit: &mut Visit<'_>) -> Result<(), StorageError> {
        if space == Keyspace::Objects && to.is_none_or(|to| from < to) { self.0.scan(from, to, visit) } else { Ok(()) }
    }

    fn detach_snapshot(&self) {
        self.0.detach();
    }

    fn value(&self, blob: &BlobValue) -> Result<Option<Bytes>, StorageError> {
        self.0.value(blob)
    }

    fn commit(&self, _writes: &[Write], _sync: bool) -> Result<(), StorageError> {
        Err(StorageError::Stopped)
    }

    fn sync(&self) -> Result<(), StorageError> {
        Ok(())
    }

    fn disk_bytes(&self) -> u64 {
        0
    }
}
