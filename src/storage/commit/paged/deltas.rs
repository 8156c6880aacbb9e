//! Large collections in the store: the pages and [delta](crate::domain::object::delta) blocks stored after their
//! records, and the B+ trees (indexes) through which they are changed.
//!
//! # Contract
//! - Reading a record returns the combination of the record, its pages and its blocks. Callers never see a page or a
//!   block.
//! - Pages and blocks are written only under the lock of their record's key. A batch that touches a block also touches
//!   the record and all earlier uncommitted blocks, so a block is never committed without its dependencies. The same
//!   rule applies to pages.
//! - When a record is replaced or removed, the pages and blocks that only it needs are removed in the same commit
//!   ([`PendingWrites`](crate::storage::commit::pending_writes)). If a new root makes many of them obsolete, a note
//!   lists them until they have been removed.
//! - A change never waits for pages to be written; they are written [incrementally](super::delta_writer).
//! - An index is only a cache. It is dropped if the record is changed by other means, if a commit has failed since the
//!   index was built, or if one of its pages cannot be read.

use super::catalog;
use super::delta_chain::{note_key, page_key};
use super::delta_writer::{Open, Written, piece_bytes};
use super::indexes::{CHANGES_UNFIT, Slot};
pub use super::indexes::{IndexState, QUICK_BYTES_MAX, Skip};
use super::pages::Failure;
use super::whole::Stored;
use crate::domain::object::delta::Delta;
use crate::domain::object::indexed::Indexed;
use crate::domain::object::indexed::encoded::Encoded;
use crate::domain::object::indexed::root::Layout;
use crate::domain::object::record::{Record, is_large_collection, is_root};
use crate::storage::commit::batch::Batch;
use crate::storage::commit::pending_writes::KeyLock;
use crate::storage::commit::shared::Shared;
use crate::storage::commit::store::Store;
use crate::storage::engine::{Keyspace, check_key};
use crate::storage::error::StorageError;
use crate::storage::key_value::KeyValue;
use bytes::Bytes;
use std::sync::atomic::Ordering;

impl Shared {
    /// Takes or loads a collection's index. Returns `None` if it is small or cannot be indexed. Requires the key's
    /// lock.
    pub(super) fn open(&self, key: &[u8]) -> Result<Option<Box<Open>>, StorageError> {
        // Read the loss count first, because a commit that fails later may roll back data that the index is built from.
        let losses = self.counters.losses.load(Ordering::Acquire);
        match self.indexes.take(key) {
            Some(Slot::Open(open)) if matches!(open.pages.failure(), Some(Failure::Damaged)) => {
                self.indexes.note_damage(key);
                return Ok(None);
            }
            Some(Slot::Open(open)) if open.losses == losses && open.pages.failure().is_none() => return Ok(Some(open)),
            Some(Slot::Open(open)) => self.indexes.discard(key, open),
            Some(Slot::Unfit(_)) | None => return Ok(None),
            Some(_) => {}
        }
        Ok(self.loaded(key, self.load(key, losses)?))
    }

    /// Builds a collection's index, or returns `None` if it is small. The result is valid only if the key did not
    /// change meanwhile.
    fn load(&self, key: &[u8], losses: u64) -> Result<Option<Slot>, StorageError> {
        let Some(record) = self.newest(key)?.filter(|record| is_large_collection(record)) else { return Ok(None) };
        let Some(stored) = self.stored(key, &record)? else { return Ok(Some(Slot::DAMAGED)) };
        let Some(indexed) = stored.index(self.indexes.budget() / 2) else {
            return match stored.pages.failure() {
                Some(Failure::Unreadable(error)) => Err(error.clone()),
                Some(Failure::Damaged) => Ok(Some(Slot::DAMAGED)),
                None => Ok(Some(Slot::Unfit(CHANGES_UNFIT))),
            };
        };
        Ok(Some(Slot::Open(self.opened(key, stored, indexed, losses)?)))
    }

    /// Prepares the index of a stored collection for changes.
    fn opened(&self, key: &[u8], stored: Stored, indexed: Indexed, losses: u64) -> Result<Box<Open>, StorageError> {
        let strays = self.strays(key, &stored)?;
        stored.pages.next.store(strays.next_page, Ordering::Relaxed);
        Ok(Box::new(Open::new(indexed, stored.pages, losses, &stored.chain, strays)))
    }

    /// Returns the loaded index, or records in the cache that there is none. Requires the key's lock.
    fn loaded(&self, key: &[u8], slot: Option<Slot>) -> Option<Box<Open>> {
        match slot {
            Some(Slot::Open(open)) => return Some(open),
            Some(slot) => drop(self.indexes.change(|slots| slots.put(key, slot))),
            None => self.indexes.changed(key, None),
        }
        None
    }

    /// Returns an index to the cache, unless one of its pages has failed. Requires the key's lock.
    pub(super) fn keep(&self, key: &[u8], open: Box<Open>) {
        match open.pages.failure() {
            None => self.indexes.keep(key, open),
            Some(Failure::Damaged) => self.indexes.note_damage(key),
            Some(Failure::Unreadable(_)) => self.indexes.discard(key, open),
        }
    }

    /// Makes a batch wait for the pending writes of `keys`. `keys` are ordered newest first, so this stops at the first
    /// committed key: all the keys after it are committed too.
    pub fn wait_for(&self, batch: &mut Batch, keys: impl IntoIterator<Item = impl AsRef<[u8]>>) {
        let uncommitted = keys.into_iter().map_while(|key| self.pending_writes.entry_of(key.as_ref()));
        uncommitted.for_each(|(entry_id, bytes)| batch.parts.wait_for(bytes, entry_id));
    }

    /// Makes a batch wait for the uncommitted pages of a root. Only the root of a [new collection](Store::put_paged)
    /// has any.
    pub fn wait_for_pages(&self, batch: &mut Batch, key: &[u8], layout: &Layout) {
        self.wait_for(batch, (0..layout.next_page).rev().map(|number| page_key(key, layout.name, number)));
    }

    /// Makes a batch wait for the data that it builds on: the record and its note, pages and blocks.
    fn wait_for_chain(&self, batch: &mut Batch, key: &[u8], open: &Open) {
        self.wait_for(batch, open.blocks(key));
        if self.pending_writes.entry_of(key).is_some() {
            self.wait_for(batch, [key]);
            self.wait_for(batch, [note_key(key, &open.layout)]);
            self.wait_for_pages(batch, key, &open.layout);
        }
    }

    /// Returns an [`IsCommitted`](super::delta_writer::IsCommitted) check for an index built at the given loss count.
    fn is_committed(&self, losses: u64) -> impl Fn(&[u8]) -> bool {
        // The order matters: a failed commit is counted before its entries are removed.
        move |key| self.pending_writes.entry_of(key).is_none() && self.counters.losses.load(Ordering::Acquire) == losses
    }
}

impl Store {
    /// Whether [`Store::read_indexed`] and [`Store::edit_indexed`] may find an index for this key.
    pub fn has_index(&self, key: &[u8]) -> bool {
        self.shared.indexes.has(key)
    }

    /// Returns how quickly a key's index can be used. Reads the record if the cache does not know the key.
    pub fn index_state(&self, key: &[u8]) -> IndexState {
        self.shared.indexes.state(key, || self.has_slow_reads()).unwrap_or_else(|| match self.shared.newest(key) {
            Ok(Some(record)) if is_large_collection(&record) => IndexState::Cold,
            _ => IndexState::None,
        })
    }

    /// Returns the approximate size of a recently used large collection, or zero for any other key.
    pub fn paged_bytes(&self, key: &[u8]) -> usize {
        self.shared.indexes.paged_bytes(key)
    }

    /// Builds the index of a large collection without holding the key's lock, and discards it if the collection changes
    /// meanwhile. Waits if another thread is already loading it.
    pub fn load_index(&self, key: &[u8]) -> Result<(), StorageError> {
        let shared = &*self.shared;
        if shared.indexes.is_open(key) {
            return Ok(());
        }
        let _turn = shared.indexes.turn_to_load(key);
        let losses = shared.counters.losses.load(Ordering::Acquire);
        let unchanged = shared.pending_writes.lock_narrowly(key);
        let Some(ticket) = shared.indexes.begin_loading(key) else { return Ok(()) };
        drop(unchanged);
        let slot = shared.load(key, losses)?;
        let _unchanged = shared.pending_writes.lock_narrowly(key);
        if shared.indexes.is_loading(key, ticket)
            && let Some(open) = shared.loaded(key, slot)
        {
            shared.keep(key, open);
        }
        Ok(())
    }

    /// Reads a large collection through its index. Returns `None` if the key has no index or a page was missing.
    pub fn read_indexed<T>(&self, key: &[u8], read: impl FnOnce(&Indexed) -> T) -> Result<Option<T>, StorageError> {
        let _unchanged = self.shared.pending_writes.lock_narrowly(key);
        let Some(open) = self.shared.open(key)? else { return Ok(None) };
        let answer = Some(read(&open.indexed)).filter(|_| !open.indexed.has_failed());
        self.shared.keep(key, open);
        Ok(answer)
    }

    /// Takes a snapshot from which a large collection can be read in pieces. Returns `None` if the key has no index.
    pub fn snapshot_for_transfer(&self, key: &[u8]) -> Result<Option<Indexed>, StorageError> {
        self.load_index(key)?;
        let _unchanged = self.shared.pending_writes.lock_narrowly(key);
        let Some(open) = self.shared.open(key)? else { return Ok(None) };
        let snapshot = open.snapshot_for_transfer();
        self.shared.keep(key, open);
        Ok(Some(snapshot))
    }

    /// Builds a large collection's record from its cached index. On `None`, the caller must decode the stored record.
    pub fn indexed_record(&self, key: &[u8]) -> Option<Record> {
        if !self.shared.indexes.is_open(key) {
            return None;
        }
        // The snapshot lets other threads keep changing the collection.
        self.read_indexed(key, Indexed::snapshot).ok()??.record()
    }

    /// Like [`Store::edit`], but changes a large collection through its index. `edit` returns a result and its deltas,
    /// or `None` to discard its changes. This returns `None` if `edit` does, if the key has no index, or if the index
    /// [has failed](Indexed::has_failed).
    pub fn edit_indexed<T>(
        &self,
        batch: &mut Batch,
        key: &[u8],
        edit: impl FnOnce(&mut Indexed) -> Option<(T, Vec<Delta>)>,
    ) -> Result<Option<T>, StorageError> {
        let shared = &*self.shared;
        check_key(key)?;
        self.begin_edit(batch, key)?;
        let changing = shared.pending_writes.lock_narrowly(key);
        let Some(mut open) = shared.open(key)? else { return Ok(None) };
        let changes = open.indexed.changes();
        let Some((answer, deltas)) = edit(&mut open.indexed).filter(|_| !open.indexed.has_failed()) else {
            match open.indexed.changes() == changes || open.indexed.has_failed() {
                true => shared.keep(key, open),
                false => shared.indexes.discard(key, open),
            }
            return Ok(None);
        };
        shared.wait_for_chain(batch, key, &open);
        if deltas.is_empty() {
            shared.keep(key, open);
        } else if let Some(short) = open.is_wasteful().then(|| open.short_record(key)).flatten() {
            self.replace_open(batch, &changing, open, short);
        } else {
            let before = open.layout;
            let written =
                open.write(key, &deltas, shared.indexes.is_under_pressure(), &shared.is_committed(open.losses));
            self.put_written(batch, &changing, key, (&before, &open), written);
            shared.keep(key, open);
        }
        Ok(Some(answer))
    }

    /// Stores a collection directly as pages under a root, provided that the key's record is still `old`. That record
    /// must hold no value. `name` must differ between collections with different pages. `stored` is called under the
    /// key's lock. Returns false if nothing was changed.
    pub fn put_paged(
        &self,
        batch: &mut Batch,
        key: &[u8],
        (collection, name): (&Encoded<'_>, u64),
        old: Option<Bytes>,
        stored: impl FnOnce(),
    ) -> Result<bool, StorageError> {
        let shared = &*self.shared;
        check_key(key)?;
        // A pending removal could still delete pages with the same name.
        let is_vacant =
            || Ok::<_, StorageError>(shared.pending_writes.entry_of(key).is_none() && shared.committed(key)? == old);
        if !is_vacant()? {
            return Ok(false);
        }
        let (mut layout, mut pages) =
            (Layout { name, first_block: 0, before: name, next_page: 0, bytes: 0 }, Vec::new());
        let root = collection.write_pages(&mut layout, &mut |page| {
            let key = page_key(key, name, page.number);
            pages.push(KeyValue::new(page.sealed_behind(&key).into(), key.len()));
        });
        let Some(root) = root else { return Ok(false) };
        self.begin_edit(batch, key)?;
        let changing = shared.pending_writes.lock_narrowly(key);
        if !is_vacant()? {
            return Ok(false);
        }
        stored();
        shared.mark_unsynced(&mut batch.parts, key);
        shared.pages.written.fetch_add(pages.len() as u64, Ordering::Relaxed);
        for page in pages {
            batch.parts.touch(page.bytes(), shared.pending_writes.put_behind(page));
        }
        if let Some((name, value)) = catalog::change(key, None, Some(&layout)) {
            self.put_meta(batch, Keyspace::Meta, name, value);
        }
        shared.indexes.changed(key, Some(layout.bytes));
        let root = KeyValue::copied(key, root);
        batch.parts.touch(root.bytes(), changing.put_with(root, Vec::new()));
        Ok(true)
    }

    /// Takes the keys that are waiting for a [write-back](Store::write_back). A key is queued again while it needs one.
    pub fn take_dirty_keys(&self) -> Vec<Bytes> {
        self.shared.indexes.take_queue()
    }

    /// Advances the write-back of a quiet collection: writes some pages or the root, or removes obsolete keys. Returns
    /// whether to call it again once the batch is committed. Reads the disk.
    pub fn write_back(&self, batch: &mut Batch, key: &[u8]) -> Result<bool, StorageError> {
        let shared = &*self.shared;
        if self.has_index(key) {
            self.load_index(key)?;
        }
        let may_write = self.begin_edit(batch, key).is_ok();
        let changing = shared.pending_writes.lock_narrowly(key);
        let Some(mut open) = shared.open(key)? else { return Ok(false) };
        open.is_queued = false;
        if !may_write || !(open.may_remove_obsolete() || open.may_write_back(shared.indexes.is_under_pressure())) {
            shared.keep(key, open);
            return Ok(false);
        }
        shared.wait_for_chain(batch, key, &open);
        if let Some(short) = open.short_record(key) {
            self.replace_open(batch, &changing, open, short);
            return Ok(false);
        }
        let before = open.layout;
        let (is_committed, has_obsolete) = (shared.is_committed(open.losses), open.may_remove_obsolete());
        let written = match has_obsolete {
            true => Written { removed: open.take_obsolete(key, &is_committed), ..Written::default() },
            false => open.write_back(key, piece_bytes(), &is_committed),
        };
        let has_more = open.may_remove_obsolete() || (!has_obsolete && written.root.is_none());
        self.put_written(batch, &changing, key, (&before, &open), written);
        shared.keep(key, open);
        Ok(has_more)
    }

    /// Adds the writes to a batch. `before` is the record's previous layout.
    fn put_written(
        &self,
        batch: &mut Batch,
        changing: &KeyLock<'_>,
        key: &[u8],
        (before, open): (&Layout, &Open),
        Written { block, note, removed, pages, first_page, root }: Written,
    ) {
        let shared = &*self.shared;
        shared.mark_unsynced(&mut batch.parts, key);
        if !pages.is_empty() {
            shared.wait_for(batch, (0..first_page).rev().map(|number| open.pages.key(number)));
            shared.pages.written.fetch_add(pages.len() as u64, Ordering::Relaxed);
        }
        if !removed.is_empty() {
            shared.pages.keep_for_readers(key, &removed);
        }
        if let Some(block) = block {
            batch.parts.touch(block.bytes(), shared.pending_writes.put_block(changing, block));
        }
        for keyed in note.into_iter().chain(pages).chain(removed.iter().map(KeyValue::removed)) {
            batch.parts.touch(keyed.bytes(), shared.pending_writes.put_behind(keyed));
        }
        if let Some((root, gone)) = root {
            self.leave_layout(batch, key, (before, Some(&open.layout)), &gone);
            batch.parts.touch(root.bytes(), changing.put_with(root, gone));
        }
    }

    /// Prepares for replacing a large collection's record: retains the `gone` pages for readers and updates the
    /// catalog.
    pub(in crate::storage::commit) fn leave_layout(
        &self,
        batch: &mut Batch,
        key: &[u8],
        (before, after): (&Layout, Option<&Layout>),
        gone: &[Bytes],
    ) {
        self.shared.pages.keep_for_readers(key, gone);
        if let Some((name, value)) = catalog::change(key, Some(before), after) {
            self.put_meta(batch, Keyspace::Meta, name, value);
        }
    }

    /// Replaces a large collection without reading its members. `replace` returns a result and the new record, or
    /// `None` to change nothing. This returns `None` if `replace` does, if the key has no large collection, or if its
    /// index would be slow to build.
    pub fn replace_indexed<T>(
        &self,
        batch: &mut Batch,
        key: &[u8],
        replace: impl FnOnce(&Indexed) -> Option<(T, KeyValue)>,
    ) -> Result<Option<T>, StorageError> {
        let shared = &*self.shared;
        if !shared.indexes.is_open(key) && !shared.newest(key)?.is_some_and(|record| is_root(&record)) {
            return Ok(None);
        }
        self.begin_edit(batch, key)?;
        let changing = shared.pending_writes.lock_narrowly(key);
        let Some(open) = shared.open(key)? else { return Ok(None) };
        let Some((answer, keyed)) = replace(&open.indexed) else {
            shared.keep(key, open);
            return Ok(None);
        };
        self.replace_open(batch, &changing, open, keyed);
        Ok(Some(answer))
    }

    /// Replaces an indexed collection with a new record and its matching index, if `is_meant` accepts the old and new
    /// indexes. Returns whether it did. Supplying the index saves the next command from building it under the key's
    /// lock.
    pub fn replace_with_index(
        &self,
        batch: &mut Batch,
        (keyed, mut indexed): (KeyValue, Indexed),
        is_meant: impl FnOnce(&Indexed, &Indexed) -> bool,
    ) -> Result<bool, StorageError> {
        let (shared, key) = (&*self.shared, keyed.shared_key());
        let Some(record) = keyed.shared_value().filter(|record| is_large_collection(record)) else { return Ok(false) };
        self.begin_edit(batch, &key)?;
        let changing = shared.pending_writes.lock_narrowly(&key);
        let Some(open) = shared.open(&key)? else { return Ok(false) };
        if !is_meant(&open.indexed, &indexed) {
            shared.keep(&key, open);
            return Ok(false);
        }
        let losses = open.losses;
        self.replace_open(batch, &changing, open, keyed);
        // An error can be ignored here, because the next read of the key reports it.
        if let Ok(Some(stored)) = shared.stored(&key, &record)
            && stored.chain.blocks.is_empty()
        {
            indexed.keep_in(stored.pages.clone());
            shared.opened(&key, stored, indexed, losses).into_iter().for_each(|open| shared.keep(&key, open));
        }
        Ok(true)
    }

    fn replace_open(&self, batch: &mut Batch, changing: &KeyLock<'_>, open: Box<Open>, keyed: KeyValue) {
        let (shared, key) = (&*self.shared, keyed.shared_key());
        shared.mark_unsynced(&mut batch.parts, &key);
        // Keys that cannot be listed stay on disk, but no record refers to them any more.
        let gone = open.keys(&key).or_else(|| shared.search_behind(&key).ok()).unwrap_or_default();
        self.leave_layout(batch, &key, (&open.layout, None), &gone);
        shared.indexes.changed(&key, keyed.value().filter(|value| is_large_collection(value)).map(<[u8]>::len));
        batch.parts.touch(keyed.bytes(), changing.put_with(keyed, gone));
        open.discard();
    }
}

#[cfg(test)]
mod tests;
