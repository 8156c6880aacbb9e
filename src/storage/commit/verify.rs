//! The store's part in finding and removing damaged data: the engine's checks and repairs, and the pages of large
//! collections.

use std::ops::ControlFlow;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::batch::Batch;
use super::paged::delta_chain::{key_after, record_of};
use super::paged::pages::Failure;
use super::store::Store;
use crate::domain::key::Slots;
use crate::domain::object::record::is_root;
use crate::storage::damage::ReportLoss;
use crate::storage::engine::{Engine, Keyspace};
use crate::storage::error::StorageError;
use crate::storage::key_value::KeyValue;
use crate::storage::reopen::count_hints;
use crate::util::btree::Pages;
use crate::util::codec::unseal;

impl Store {
    /// Returns the engine, for read-only checks.
    pub fn engine(&self) -> &dyn Engine {
        &*self.shared.engine
    }

    /// Runs [`Engine::repair`], and then invalidates the indexes in memory, which may hold entries that the engine
    /// dropped.
    pub fn repair(&self, report: &mut ReportLoss<'_>) -> Result<(), StorageError> {
        self.shared.engine.repair(&mut |slots, discard| {
            report(slots, &mut || {
                let discarded = discard();
                self.shared.counters.losses.fetch_add(1, Ordering::Release);
                discarded
            })
        })
    }

    /// Counts the hints again after the engine has dropped some. Commits wait meanwhile.
    pub fn recount_hints(&self) -> Result<(), StorageError> {
        let _no_commit = self.committer.group_commit.lock();
        self.shared.counters.hints_are(count_hints(self.engine())?);
        Ok(())
    }

    /// Reads the pages of a paged collection one at a time and returns their total size, or `None` if one of them
    /// or a delta block is missing or damaged. Returns zero for a key that holds no paged collection.
    pub fn verify_pages(&self, key: &[u8]) -> Result<Option<u64>, StorageError> {
        let shared = &*self.shared;
        let unchanged = shared.pending_writes.lock(key);
        let Some(record) = shared.newest(key)?.filter(|record| is_root(record)) else { return Ok(Some(0)) };
        let Some(stored) = shared.stored(key, &record)? else { return Ok(None) };
        let pinned = stored.pages.pin();
        drop(unchanged);
        let numbers = stored.root(pinned.clone()).and_then(|root| root.pages());
        let size = |sealed: &Bytes| unseal(sealed).ok().map(|_| sealed.len() as u64);
        let numbers = numbers.filter(|_| stored.chain.blocks.iter().all(|block| size(block).is_some()));
        let bytes = numbers.and_then(|all| all.into_iter().map(|number| size(&pinned.read(number)?)).sum());
        match stored.pages.failure() {
            Some(Failure::Unreadable(error)) => Err(error.clone()),
            _ => Ok(bytes),
        }
    }

    /// Removes the pages and delta blocks in these slots whose record was lost.
    pub fn remove_orphaned_parts(&self, batch: &mut Batch, slots: Slots) -> Result<(), StorageError> {
        let shared = &*self.shared;
        let (from, to) = slots.range();
        let mut from = Bytes::copy_from_slice(&from);
        loop {
            let mut owner = None;
            shared.engine.scan(Keyspace::Objects, &from, to.as_ref().map(|to| &to[..]), &mut |key, _| {
                owner = record_of(key).map(Bytes::copy_from_slice);
                if owner.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            })?;
            let Some(key) = owner else { return Ok(()) };
            self.begin_edit(batch, &key)?;
            let changing = shared.pending_writes.lock(&key);
            if shared.newest(&key)?.is_none() {
                let parts = shared.search_behind(&key)?;
                shared.indexes.changed(&key, None);
                batch.parts.touch(key.len(), changing.put_with(KeyValue::removed(&key), parts));
            }
            from = key_after(&key);
        }
    }
}
