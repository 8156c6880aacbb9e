//! Reads the pages of large collections, and retains removed pages for readers of an earlier snapshot.
//!
//! # Contract
//! - A reader takes a [pin](Pages::pin) under the key's lock. A writer calls [`PageStore::keep_for_readers`] under the
//!   same lock before it removes pages.
//! - The data retained for one reader never exceeds the size of the collection when that reader started.

use super::delta_chain::{page_key, page_number};
use crate::storage::commit::pending_writes::PendingWrites;
use crate::storage::engine::{Engine, Keyspace};
use crate::storage::error::StorageError;
use crate::util::btree::Pages;
use bytes::Bytes;
use foldhash::HashMap;
use parking_lot::Mutex;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock, Weak};

/// The pages of all collections.
pub(in crate::storage::commit) struct PageStore {
    engine: Arc<dyn Engine>,
    pending_writes: Arc<PendingWrites>,
    readers: Mutex<Vec<Weak<PagesOf>>>,
    /// The number of pages read.
    pub(in crate::storage::commit) read: AtomicU64,
    pub(in crate::storage::commit) written: AtomicU64,
}

/// Why a page could not be read.
#[derive(Clone, Debug)]
pub(in crate::storage::commit) enum Failure {
    /// The page is missing or corrupted.
    Damaged,
    Unreadable(StorageError),
}

/// The pages of one collection.
pub(in crate::storage::commit) struct PagesOf {
    store: Arc<PageStore>,
    key: Bytes,
    pub(in crate::storage::commit) name: u64,
    /// All pages have lower numbers than this.
    pub(in crate::storage::commit) next: AtomicU64,
    /// Shared with the pins, so that the next writer learns of a failure that a reader found.
    failure: Arc<OnceLock<Failure>>,
    /// In a pin, the pages that have been removed since it was taken.
    kept: Mutex<HashMap<u64, Result<Option<Bytes>, StorageError>>>,
}

impl PageStore {
    pub(in crate::storage::commit) fn new(
        engine: Arc<dyn Engine>,
        pending_writes: Arc<PendingWrites>,
    ) -> Arc<PageStore> {
        Arc::new(PageStore { engine, pending_writes, readers: Mutex::default(), read: 0.into(), written: 0.into() })
    }

    /// Returns the pages of the collection `name`, whose numbers are below `next`.
    pub(in crate::storage::commit) fn of(self: &Arc<Self>, key: &[u8], name: u64, next: u64) -> Arc<PagesOf> {
        let (store, key) = (self.clone(), Bytes::copy_from_slice(key));
        Arc::new(PagesOf { store, key, name, next: next.into(), failure: Arc::default(), kept: Mutex::default() })
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let page = self.pending_writes.look(key).map_or_else(|| self.engine.get(Keyspace::Objects, key), Ok)?;
        // Copy the page, so that cached members do not keep one of the engine's blocks alive.
        Ok(page.map(|page| Bytes::copy_from_slice(&page)))
    }

    /// Retains pages for the collection's pinned readers. Call it before the `removed` keys are deleted.
    pub(in crate::storage::commit) fn keep_for_readers(&self, key: &[u8], removed: &[Bytes]) {
        let readers: Vec<_> = self.readers.lock().iter().filter_map(Weak::upgrade).collect();
        let readers: Vec<_> = readers.into_iter().filter(|reader| reader.key == key).collect();
        for page in removed {
            let mut bytes = None;
            for reader in &readers {
                if let Some(number) = page_number(page, reader.name).filter(|own| *own < reader.next.load(Relaxed)) {
                    let bytes = bytes.get_or_insert_with(|| self.get(page)).clone();
                    reader.kept.lock().entry(number).or_insert(bytes);
                }
            }
        }
    }
}

impl PagesOf {
    pub(in crate::storage::commit) fn key(&self, number: u64) -> Bytes {
        page_key(&self.key, self.name, number)
    }

    pub(in crate::storage::commit) fn failure(&self) -> Option<&Failure> {
        self.failure.get()
    }
}

impl Pages for PagesOf {
    fn read(&self, number: u64) -> Option<Bytes> {
        self.store.read.fetch_add(1, Relaxed);
        // Check the store first, because a page is added to `kept` before it is removed there.
        let stored = self.store.get(&self.key(number));
        let page = self.kept.lock().get(&number).cloned().unwrap_or(stored);
        let page = page.map_err(Failure::Unreadable).and_then(|page| page.ok_or(Failure::Damaged));
        page.map_err(|failure| self.failure.set(failure)).ok()
    }

    fn note_damage(&self) {
        let _ = self.failure.set(Failure::Damaged);
    }

    fn pin(&self) -> Arc<dyn Pages> {
        let pin = Arc::new(PagesOf {
            store: self.store.clone(),
            key: self.key.clone(),
            name: self.name,
            next: self.next.load(Relaxed).into(),
            failure: self.failure.clone(),
            kept: Mutex::default(),
        });
        let mut readers = self.store.readers.lock();
        if readers.len() == readers.capacity() {
            readers.retain(|reader| reader.strong_count() > 0);
        }
        readers.push(Arc::downgrade(&pin));
        pin
    }
}

impl std::fmt::Debug for PagesOf {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "the pages of {:?}", self.key)
    }
}
