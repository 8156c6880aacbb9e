//! Reads the pages of large collections, and retains removed pages for readers of an earlier snapshot.
//!
//! # Contract
//! - A reader takes a [pin](Pages::pin) under the key's lock. A writer calls [`PageStore::keep_for_readers`] under the
//!   same lock before it removes pages.
//! - The data retained for one reader never exceeds the size of the collection when that reader started.
//! - A [transfer](PagesOf::pin_for_transfer) may take minutes, so write-backs leave its pages on disk. If the
//!   collection is replaced meanwhile, the transfer retains only a bounded part of it, and fails when it needs more.

use super::delta_chain::{page_key, page_number};
use crate::storage::commit::pending_writes::PendingWrites;
use crate::storage::engine::{Engine, Keyspace};
use crate::storage::error::StorageError;
use crate::util::btree::Pages;
use bytes::Bytes;
use foldhash::HashMap;
use parking_lot::Mutex;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock, Weak};

/// The maximum size of the removed pages that are retained for one transfer.
const TRANSFER_BYTES_MAX: u64 = 16 << 20;

/// A page of this size takes nearly all of its buffer, so a copy would save no memory.
const UNCOPIED_BYTES_MIN: usize = 1 << 20;

/// The pages of all collections.
pub(in crate::storage::commit) struct PageStore {
    engine: Arc<dyn Engine>,
    pending_writes: Arc<PendingWrites>,
    readers: Mutex<Vec<Weak<PagesOf>>>,
    /// The names of the collections that are being [staged](super::staging).
    pub staged: Mutex<Vec<u64>>,
    /// Whether there may be staged pages that nothing will use.
    pub has_abandoned: AtomicBool,
    /// The number of pages read.
    pub read: AtomicU64,
    pub written: AtomicU64,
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
    pub name: u64,
    /// All pages have lower numbers than this.
    pub next: AtomicU64,
    /// Shared with the pins, so that the next writer learns of a failure that a reader found.
    failure: Arc<OnceLock<Failure>>,
    /// In a pin, the pages that have been removed since it was taken.
    kept: Mutex<HashMap<u64, Result<Option<Bytes>, StorageError>>>,
    /// In the pin of a transfer, the size of those pages.
    transfer_bytes: Option<AtomicU64>,
}

impl PageStore {
    pub fn new(engine: Arc<dyn Engine>, pending_writes: Arc<PendingWrites>) -> Arc<PageStore> {
        Arc::new(PageStore {
            engine,
            pending_writes,
            readers: Mutex::default(),
            staged: Mutex::default(),
            has_abandoned: true.into(),
            read: 0.into(),
            written: 0.into(),
        })
    }

    /// Returns the pages of the collection `name`, whose numbers are below `next`.
    pub fn of(self: &Arc<Self>, key: &[u8], name: u64, next: u64) -> Arc<PagesOf> {
        let (store, key) = (self.clone(), Bytes::copy_from_slice(key));
        Arc::new(PagesOf {
            store,
            key,
            name,
            next: next.into(),
            failure: Arc::default(),
            transfer_bytes: None,
            kept: Mutex::default(),
        })
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let page = self.pending_writes.look(key).map_or_else(|| self.engine.get(Keyspace::Objects, key), Ok)?;
        // Copy the page, so that cached members do not keep one of the engine's blocks alive.
        Ok(page.map(|page| if page.len() < UNCOPIED_BYTES_MIN { Bytes::copy_from_slice(&page) } else { page }))
    }

    /// Retains pages for the collection's pinned readers. Call it before the `removed` keys are deleted.
    pub fn keep_for_readers(&self, key: &[u8], removed: &[Bytes]) {
        let readers: Vec<_> = self.readers.lock().iter().filter_map(Weak::upgrade).collect();
        let readers: Vec<_> = readers.into_iter().filter(|reader| reader.key == key).collect();
        for page in removed {
            let mut bytes = None;
            for reader in readers.iter().filter(|reader| !reader.has_overflowed()) {
                if let Some(number) = page_number(page, reader.name).filter(|own| *own < reader.next.load(Relaxed)) {
                    let bytes = bytes.get_or_insert_with(|| self.get(page)).clone();
                    if let (Some(total), Ok(Some(page))) = (&reader.transfer_bytes, &bytes) {
                        total.fetch_add(page.len() as u64, Relaxed);
                    }
                    reader.kept.lock().entry(number).or_insert(bytes);
                }
            }
        }
    }
}

impl PagesOf {
    pub fn key(&self, number: u64) -> Bytes {
        page_key(&self.key, self.name, number)
    }

    pub fn failure(&self) -> Option<&Failure> {
        self.failure.get()
    }

    /// Like [`Pages::pin`], for a reader that sends the whole collection to another node or to a backup.
    pub fn pin_for_transfer(&self) -> Arc<dyn Pages> {
        self.new_pin(Some(0.into()))
    }

    /// Whether a transfer is reading this collection.
    pub fn is_in_transfer(&self) -> bool {
        let readers = self.store.readers.lock();
        readers.iter().filter_map(Weak::upgrade).any(|pin| pin.transfer_bytes.is_some() && pin.name == self.name)
    }

    fn has_overflowed(&self) -> bool {
        self.transfer_bytes.as_ref().is_some_and(|bytes| bytes.load(Relaxed) > TRANSFER_BYTES_MAX)
    }

    fn new_pin(&self, transfer_bytes: Option<AtomicU64>) -> Arc<dyn Pages> {
        let pin = Arc::new(PagesOf {
            store: self.store.clone(),
            key: self.key.clone(),
            name: self.name,
            next: self.next.load(Relaxed).into(),
            failure: self.failure.clone(),
            kept: Mutex::default(),
            transfer_bytes,
        });
        let mut readers = self.store.readers.lock();
        if readers.len() == readers.capacity() {
            readers.retain(|reader| reader.strong_count() > 0);
        }
        readers.push(Arc::downgrade(&pin));
        pin
    }
}

impl Pages for PagesOf {
    fn read(&self, number: u64) -> Option<Bytes> {
        self.store.read.fetch_add(1, Relaxed);
        // Check the store first, because a page is added to `kept` before it is removed from the store.
        let stored = self.store.get(&self.key(number));
        let page = self.kept.lock().get(&number).cloned().unwrap_or(stored);
        if matches!(page, Ok(None)) && self.has_overflowed() {
            return None;
        }
        let page = page.map_err(Failure::Unreadable).and_then(|page| page.ok_or(Failure::Damaged));
        page.map_err(|failure| self.failure.set(failure)).ok()
    }

    fn note_damage(&self) {
        let _ = self.failure.set(Failure::Damaged);
    }

    fn pin(&self) -> Arc<dyn Pages> {
        self.new_pin(None)
    }
}

impl std::fmt::Debug for PagesOf {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "the pages of {:?}", self.key)
    }
}
