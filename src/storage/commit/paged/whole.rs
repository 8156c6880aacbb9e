//! Operations on a whole large collection: reads its record, pages and blocks as one record, or lists their keys for
//! removal.

use super::delta_chain::{Chain, Strays, block_key, key_after, page_number, record_of};
use super::pages::{Failure, PagesOf};
use crate::domain::object::delta;
use crate::domain::object::indexed::Indexed;
use crate::domain::object::indexed::root::Layout;
use crate::domain::object::record::{Record, is_large_collection, is_root};
use crate::storage::commit::shared::Shared;
use crate::storage::engine::Keyspace;
use crate::storage::error::StorageError;
use crate::util::btree::Pages;
use bytes::Bytes;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// An invalid record that represents a collection with any damaged part.
const DAMAGED: Bytes = Bytes::from_static(&[0]);

/// A snapshot of a collection's stored record, blocks and pages.
pub(in crate::storage::commit) struct Stored {
    record: Bytes,
    pub chain: Chain,
    pub pages: Arc<PagesOf>,
}

impl Stored {
    /// Reads the index from the root record, without applying the deltas.
    pub fn root(&self, pages: Arc<dyn Pages>) -> Option<Indexed> {
        Indexed::read(&self.record, pages).inspect_err(|_| self.pages.note_damage()).ok()
    }

    /// Builds the index. Returns `None` if the collection cannot be indexed or a page has [failed](PagesOf::failure).
    /// The deltas may touch every page, so at most about `cached_bytes` of pages are kept in memory.
    pub fn index(&self, cached_bytes: usize) -> Option<Indexed> {
        if !is_root(&self.record) {
            let record = delta::replay(Record::decode(&self.record).ok()?, &self.chain.blocks);
            let mut indexed = Indexed::of(record.ok()?)?;
            indexed.keep_in(self.pages.clone());
            return Some(indexed);
        }
        let mut indexed = self.root(self.pages.clone())?;
        for block in &self.chain.blocks {
            let deltas = delta::read_block(block).inspect_err(|_| self.pages.note_damage()).ok()?;
            deltas.into_iter().try_for_each(|delta| indexed.redo(delta))?;
            if let Some(excess @ 1..) = indexed.clean_bytes().checked_sub(cached_bytes) {
                indexed.evict(excess, u64::MAX);
            }
        }
        Some(indexed)
    }

    /// Combines the record, `pages` and the deltas into one encoded record.
    fn whole(&self, pages: Arc<dyn Pages>) -> Option<Bytes> {
        let record = match is_root(&self.record) {
            true => self.root(pages)?.record()?,
            false if self.chain.blocks.is_empty() => return Some(self.record.clone()),
            false => Record::decode(&self.record).ok()?,
        };
        Some(delta::replay(record, &self.chain.blocks).ok()?.encode())
    }

    /// Returns the keys of the blocks, newest first.
    pub fn blocks(&self, key: &[u8]) -> impl Iterator<Item = Bytes> {
        let Chain { layout, end, .. } = &self.chain;
        (layout.first_block..*end).rev().map(move |number| block_key(key, layout.name, number))
    }
}

impl Shared {
    /// Reads a large collection's blocks, including uncommitted ones. Returns `None` if the record is damaged. The
    /// result is consistent only under the key's lock.
    pub fn stored(&self, key: &[u8], record: &Bytes) -> Result<Option<Stored>, StorageError> {
        let Ok(layout) = Layout::of(record) else { return Ok(None) };
        let chain = Chain::read(key, layout, &|block| self.newest(block))?;
        Ok(Some(Stored { record: record.clone(), chain, pages: self.pages.of(key, layout.name, layout.next_page) }))
    }

    pub fn strays(&self, key: &[u8], stored: &Stored) -> Result<Strays, StorageError> {
        Strays::read(key, &stored.chain.layout, &|stray| self.newest(stray))
    }

    /// Assembles a collection into one record. Requires the key's lock, or pages that were pinned under it.
    pub fn whole(
        &self,
        key: &[u8],
        stored: Option<&Stored>,
        pinned: Option<Arc<dyn Pages>>,
    ) -> Result<Bytes, StorageError> {
        let whole = stored.and_then(|stored| stored.whole(pinned.unwrap_or_else(|| stored.pages.clone())));
        match (whole, stored.and_then(|stored| stored.pages.failure())) {
            (Some(whole), _) => Ok(whole),
            (None, Some(Failure::Unreadable(error))) => Err(error.clone()),
            (None, _) => {
                // Record the damage, because the root alone would look intact.
                self.indexes.note_damage(key);
                Ok(DAMAGED)
            }
        }
    }

    /// Returns a key's newest record, with all members of a large collection. Writers can continue while it is
    /// assembled.
    pub fn newest_whole(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        // The blocks can be twice as large as the members, so read them before taking the lock.
        let losses = || self.counters.losses.load(Ordering::Acquire);
        let (losses_before, before) = (losses(), self.newest(key)?);
        let Some(before) = before.as_ref().filter(|record| is_large_collection(record)) else { return Ok(before) };
        let read = self.stored(key, before)?;
        let unchanged = self.pending_writes.lock(key);
        let record = self.newest(key)?;
        let Some(long) = record.as_ref().filter(|record| is_large_collection(record)) else { return Ok(record) };
        let stored = match read.filter(|_| long == before && losses() == losses_before) {
            Some(read) => Some(Stored { chain: read.chain.read_on(key, &|block| self.newest(block))?, ..read }),
            None => self.stored(key, long)?,
        };
        if let Some(Stored { chain, .. }) = &stored {
            self.indexes.note(key, chain.layout.bytes + chain.bytes());
        }
        let pinned = stored.as_ref().filter(|_| is_root(long)).map(|stored| stored.pages.pin());
        drop(unchanged);
        self.whole(key, stored.as_ref(), pinned).map(Some)
    }

    /// Returns the keys of all of a record's blocks and pages. Requires the key's lock.
    pub fn keys_behind(&self, key: &[u8], stored: Option<&Stored>) -> Result<Vec<Bytes>, StorageError> {
        let Some(stored) = stored else { return self.search_behind(key) };
        let Strays { mut keys, obsolete, .. } = self.strays(key, stored)?;
        keys.extend(obsolete.into_iter().chain(stored.blocks(key)));
        if is_root(&stored.record) {
            let pages = stored.root(stored.pages.clone()).and_then(|root| root.pages());
            let Some(pages) = pages else { return self.search_behind(key) };
            keys.extend(pages.into_iter().map(|number| stored.pages.key(number)));
        }
        Ok(keys)
    }

    /// Finds a record's blocks and pages by scanning, for when the record or a branch page is damaged.
    pub fn search_behind(&self, key: &[u8]) -> Result<Vec<Bytes>, StorageError> {
        // List the pending writes first, because they may be committed at any moment.
        let mut keys = self.pending_writes.keys();
        self.engine.scan(Keyspace::Objects, key, Some(&key_after(key)), &mut |behind, _| {
            keys.push(Bytes::copy_from_slice(behind));
            ControlFlow::Continue(())
        })?;
        keys.retain(|behind| record_of(behind) == Some(key));
        let staged = self.pages.staged.lock().clone();
        keys.retain(|behind| staged.iter().all(|name| page_number(behind, *name).is_none()));
        keys.sort_unstable();
        keys.dedup();
        Ok(keys)
    }
}
