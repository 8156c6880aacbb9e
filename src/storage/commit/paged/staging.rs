//! Staging: writes the pages of a new copy of a collection in many small commits, while the key keeps its old record.
//! One last commit [installs](Staging::install) the root, so readers and crash recovery see either copy as a whole.
//!
//! # Contract
//! A marker in [`Keyspace::Meta`] is committed before the first page, and is removed with the last commit. The store
//! uses the marker to find and [remove](Store::remove_abandoned_pages) pages that an error or a crash has left behind.
//!
//! ```text
//! marker   "staged:" | the record's key | the collection's name (u64, big-endian)
//! ```

use super::catalog;
use super::delta_chain::page_key;
use crate::domain::object::indexed::Indexed;
use crate::domain::object::indexed::builder::{Built, FIRST_SCRATCH_PAGE};
use crate::domain::object::indexed::pieces::whole_bytes_max;
use crate::domain::object::indexed::root::Layout;
use crate::domain::object::record::{is_large_collection, is_root, is_whole};
use crate::runtime::env::random_u64;
use crate::storage::commit::batch::Batch;
use crate::storage::commit::store::Store;
use crate::storage::engine::{Keyspace, check_key};
use crate::storage::error::StorageError;
use crate::storage::key_value::KeyValue;
use crate::util::btree::{Pages, Unwritten};
use bytes::Bytes;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

const PREFIX: &[u8] = b"staged:";
/// The number of pages that one commit removes.
const REMOVED_AT_ONCE: usize = 512;
/// A commit waits up to ten seconds for the flushes of memtables to catch up.
const FLUSH_POLLS_MAX: usize = 2000;
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(5);

fn marker(key: &[u8], name: u64) -> Bytes {
    [PREFIX, key, &name.to_be_bytes()].concat().into()
}

/// What a key holds when a staged copy is about to replace it.
pub enum Replaced<'a> {
    /// A large collection.
    Indexed(&'a Indexed),
    /// Any other record, or none.
    Record(Option<&'a Bytes>),
}

/// The pages of a copy that is not visible yet. All methods block on the disk.
pub struct Staging {
    store: Arc<Store>,
    key: Bytes,
    /// The [name](Layout::name) of the new copy.
    pub name: u64,
    /// The store's loss count before the first page.
    losses: u64,
    /// The uncommitted pages, and their size.
    batch: Batch,
    bytes: usize,
    result: Result<(), StorageError>,
}

impl Staging {
    /// Starts a new copy of a key.
    pub fn begin(store: &Arc<Store>, key: &[u8]) -> Result<Staging, StorageError> {
        check_key(key)?;
        let (key, name, losses) = (Bytes::copy_from_slice(key), random_u64(), store.losses());
        store.shared.pages.staged.lock().push(name);
        let mut staging =
            Staging { store: store.clone(), key, name, losses, batch: Batch::new(), bytes: 0, result: Ok(()) };
        store.begin_edit(&mut staging.batch, &staging.key)?;
        store.put_meta(&mut staging.batch, Keyspace::Meta, marker(&staging.key, name), Some(Bytes::new()));
        staging.commit()?;
        Ok(staging)
    }

    /// Reads the pages that have been written, whether or not they are committed.
    pub fn pages(&self) -> Arc<dyn Pages> {
        self.store.shared.pages.of(&self.key, self.name, u64::MAX)
    }

    /// Writes a page. The next [`Staging::commit`] reports any error.
    pub fn write(&mut self, page: Unwritten) {
        self.result = self.result.clone().and_then(|()| self.try_write(page));
    }

    fn try_write(&mut self, page: Unwritten) -> Result<(), StorageError> {
        self.store.begin_edit(&mut self.batch, &self.key)?;
        let key = page_key(&self.key, self.name, page.number);
        let page = KeyValue::new(page.sealed_behind(&key).into(), key.len());
        let bytes = page.bytes();
        // No other writer knows this name, so the key's lock is not needed.
        self.batch.parts.touch(bytes, self.store.shared.pending_writes.put_behind(page));
        self.store.shared.pages.written.fetch_add(1, Ordering::Relaxed);
        self.bytes += bytes;
        if self.bytes >= whole_bytes_max() / 2 { self.commit() } else { Ok(()) }
    }

    /// Waits until all pages so far are committed.
    pub fn commit(&mut self) -> Result<(), StorageError> {
        self.bytes = 0;
        self.result.clone()?;
        // A write stall would fail the clients' writes, and the whole transfer would have to start over.
        for _ in (0..FLUSH_POLLS_MAX).take_while(|_| self.store.shared.engine.is_behind()) {
            std::thread::sleep(FLUSH_POLL_INTERVAL);
        }
        self.store.wait(std::mem::take(&mut self.batch), false)
    }

    /// Commits all pages, and removes the scratch pages among them.
    pub fn remove_scratch(&mut self) -> Result<(), StorageError> {
        self.commit()?;
        self.store.remove_pages(&self.key, self.name, FIRST_SCRATCH_PAGE)
    }

    /// Makes the staged copy the key's record, if `accepts` agrees under the key's lock. Returns whether it did.
    /// [Remove the scratch pages](Staging::remove_scratch) first.
    pub fn install(
        self,
        batch: &mut Batch,
        built: &Built,
        accepts: impl FnOnce(Replaced<'_>) -> bool,
    ) -> Result<bool, StorageError> {
        let (store, shared, key) = (&*self.store, &*self.store.shared, &self.key[..]);
        store.load_index(key)?;
        store.begin_edit(batch, key)?;
        let changing = shared.pending_writes.lock(key);
        let (old, root) = (shared.newest(key)?, KeyValue::copied(key, built.root.clone()));
        let (mut layout, mut gone) = (None, Vec::new());
        if store.losses() != self.losses {
            return Ok(false);
        } else if old.as_deref().is_some_and(is_large_collection) {
            let Some(open) = shared.open(key)? else { return Ok(false) };
            let Some(keys) = open.keys(key).filter(|_| accepts(Replaced::Indexed(&open.indexed))) else {
                shared.keep(key, open);
                return Ok(false);
            };
            (layout, gone) = (Some(open.layout), keys);
            shared.pages.keep_for_readers(key, &gone);
            open.discard();
        } else if !accepts(Replaced::Record(old.as_ref())) {
            return Ok(false);
        } else if let Some(with_blobs) = old.filter(|old| !is_whole(old)) {
            shared.engine.replaced(key, &with_blobs, root.shared_value().as_ref());
        }
        if let Some((name, value)) = catalog::change(key, layout.as_ref(), Some(&built.layout)) {
            store.put_meta(batch, Keyspace::Meta, name, value);
        }
        store.put_meta(batch, Keyspace::Meta, marker(key, self.name), None);
        shared.mark_unsynced(&mut batch.parts, key);
        shared.indexes.changed(key, Some(built.layout.bytes));
        batch.parts.touch(root.bytes(), changing.put_with(root, gone));
        Ok(true)
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        drop(std::mem::take(&mut self.batch));
        let pages = &self.store.shared.pages;
        pages.staged.lock().retain(|name| *name != self.name);
        pages.has_abandoned.store(true, Ordering::Release);
    }
}

impl Store {
    /// Whether [`Store::remove_abandoned_pages`] may have work to do.
    pub fn may_have_abandoned_pages(&self) -> bool {
        self.shared.pages.has_abandoned.load(Ordering::Acquire)
    }

    /// Removes the pages of the staged copies that were never installed. Blocks on the disk.
    pub fn remove_abandoned_pages(&self) -> Result<(), StorageError> {
        let (has_abandoned, mut markers) = (&self.shared.pages.has_abandoned, Vec::<(Vec<u8>, u64)>::new());
        has_abandoned.store(false, Ordering::Release);
        let listed = self.scan_meta(PREFIX, |marker, _| {
            let parts = marker[PREFIX.len()..].split_last_chunk::<8>();
            markers.extend(parts.map(|(key, name)| (key.to_vec(), u64::from_be_bytes(*name))));
        });
        markers.retain(|(_, name)| !self.shared.pages.staged.lock().contains(name));
        let removed = listed.and_then(|()| markers.iter().try_for_each(|(key, name)| self.remove_staged(key, *name)));
        removed.inspect_err(|_| has_abandoned.store(true, Ordering::Release))
    }

    fn remove_staged(&self, key: &[u8], name: u64) -> Result<(), StorageError> {
        self.commit_barrier()?;
        // The copy may be installed although its marker exists, because another batch can commit the root before the
        // marker's removal is committed.
        let is_its_root = |record: Bytes| is_root(&record) && Layout::of(&record).is_ok_and(|own| own.name == name);
        if !self.shared.newest(key)?.is_some_and(is_its_root) && !self.shared.committed(key)?.is_some_and(is_its_root) {
            self.remove_pages(key, name, 0)?;
        }
        let mut batch = Batch::freeing_space();
        self.put_meta(&mut batch, Keyspace::Meta, marker(key, name), None);
        self.wait(batch, false)
    }

    /// Removes the committed pages of a staged copy whose numbers are `first` or higher.
    fn remove_pages(&self, key: &[u8], name: u64, first: u64) -> Result<(), StorageError> {
        let (mut from, to) = (page_key(key, name, first), page_key(key, name, u32::MAX.into()));
        loop {
            let (mut pages, mut batch) = (Vec::new(), Batch::freeing_space());
            self.shared.engine.scan(Keyspace::Objects, &from, Some(&to), &mut |page, _| {
                pages.push(Bytes::copy_from_slice(page));
                if pages.len() < REMOVED_AT_ONCE { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            })?;
            let Some(last) = pages.last() else { return Ok(()) };
            self.begin_edit(&mut batch, key)?;
            for page in &pages {
                batch.parts.touch(page.len(), self.shared.pending_writes.put_behind(KeyValue::removed(page)));
            }
            self.wait(batch, false)?;
            from = last.clone();
        }
    }
}
