//! Delta chains: blocks of [deltas](crate::object::delta) behind the records of long collections, and the indexes by which those are changed.
//!
//! # Contract
//! - Whoever reads a record gets what it and its blocks say together; nobody outside of this module sees a block.
//! - A block is changed only under the lock of its record's key. A batch that touches it also touches all uncommitted ones before it, and the record:
//!   so a commit never has one without what it builds on.
//! - A record that is replaced or removed takes its blocks along, in the same commit ([`PendingWrites`](super::pending_writes)).
//! - No change waits until a long collection is written anew: that happens [little by little](super::delta_compaction).
//! - An index is only a cache. It goes when somebody else changes the record, and when a commit has failed since it was made.

use super::batch::Batch;
use super::delta_chain::{Chain, SUFFIX_BYTES, Strays, block_key, note_key, record_of};
use super::delta_writer::{Open, Written};
use super::indexes::{CHANGES_UNFIT, QUICK_BYTES_MAX, Slot};
pub use super::indexes::{IndexState, Skip};
use super::shared::Shared;
use super::store::Store;
use crate::object::delta::{self, Delta};
use crate::object::indexed::Indexed;
use crate::object::record::{Record, is_long_collection};
use crate::storage::engine::{Keyspace, check_key};
use crate::storage::error::StorageError;
use crate::storage::key_value::KeyValue;
use bytes::Bytes;
use std::ops::ControlFlow;
use std::sync::atomic::Ordering;

/// As [`Visit`](crate::storage::engine::Visit), where some values are not shown.
pub type VisitSome<'a> = dyn FnMut(&[u8], Option<&[u8]>) -> ControlFlow<()> + 'a;

impl Shared {
    /// The blocks behind a record, committed or not. Under the key's lock.
    pub(super) fn chain(&self, key: &[u8], record: &[u8]) -> Result<Chain, StorageError> {
        Chain::read(key, record, |block| self.newest(block))
    }

    /// What lies behind the record beside this chain. Under the key's lock.
    pub(super) fn strays(&self, key: &[u8], chain: &Chain) -> Result<Option<Strays>, StorageError> {
        Strays::read(key, chain.hash, |block| self.newest(block))
    }

    /// The index of a collection; `None` if it is not long, or not to be indexed. Under the key's lock.
    fn open(&self, key: &[u8]) -> Result<Option<Box<Open>>, StorageError> {
        // Before anything is read: what a commit that fails from now on takes back may be in it.
        let losses = self.counters.losses.load(Ordering::Acquire);
        match self.indexes.take(key) {
            Some(Slot::Open(open)) if open.losses == losses => return Ok(Some(open)),
            Some(Slot::Unfit(_)) | None => return Ok(None),
            Some(_) => {}
        }
        Ok(self.loaded(key, self.load(key, losses)?))
    }

    /// Reads and indexes a collection; `None` if it is not long. It counts only if nobody has changed the key meanwhile.
    fn load(&self, key: &[u8], losses: u64) -> Result<Option<Slot>, StorageError> {
        let Some(record) = self.newest(key)?.filter(|record| is_long_collection(record)) else { return Ok(None) };
        let chain = self.chain(key, &record)?;
        let Some(indexed) = chain.replay(&record).ok().and_then(Indexed::of) else {
            return Ok(Some(Slot::Unfit(CHANGES_UNFIT)));
        };
        let strays = self.strays(key, &chain)?;
        Ok(Some(Slot::Open(Box::new(Open::new(indexed, losses, &record, &chain, strays)))))
    }

    /// The index that was loaded; or remembers that there is none. Under the key's lock.
    fn loaded(&self, key: &[u8], slot: Option<Slot>) -> Option<Box<Open>> {
        match slot {
            Some(Slot::Open(open)) => return Some(open),
            Some(slot) => drop(self.indexes.change(|slots| slots.put(key, slot))),
            None => self.indexes.changed(key, None),
        }
        None
    }

    /// Has a batch complete only after what is uncommitted under a key. Whether there is something.
    fn wait_for(&self, batch: &mut Batch, key: &[u8]) -> bool {
        let uncommitted = self.pending_writes.entry_of(key);
        uncommitted.map(|(entry_id, bytes)| batch.parts.wait_for(entry_id, bytes)).is_some()
    }

    /// What a batch builds on must not be committed later: the record, and of some chains the blocks below a number. None of those was committed without
    /// all before it.
    fn wait_for_chain(&self, batch: &mut Batch, key: &[u8], chains: &[(u64, u32)]) {
        let mut is_ahead = chains.len() > 1;
        for (hash, below) in chains {
            (0..*below).rev().take_while(|number| self.wait_for(batch, &block_key(key, *hash, *number))).for_each(drop);
        }
        is_ahead |= self.wait_for(batch, key);
        if is_ahead {
            self.wait_for(batch, &note_key(key));
        }
    }

    /// Whether the blocks behind the record with this hash would take long to read.
    fn has_long_chain(&self, key: &[u8], hash: u64) -> Result<bool, StorageError> {
        let (mut number, mut bytes) = (0, 0);
        while bytes <= QUICK_BYTES_MAX
            && let Some(block) = self.committed(&block_key(key, hash, number))?
        {
            (number, bytes) = (number + 1, bytes + block.len());
        }
        Ok(bytes > QUICK_BYTES_MAX)
    }

    /// A record that is committed, with its blocks; `None` if it is gone.
    fn committed_whole(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let mut record = self.committed(key)?;
        loop {
            let Some(long) = record.as_ref().filter(|record| is_long_collection(record)) else { return Ok(record) };
            let chain = Chain::read(key, long, |block| self.committed(block))?;
            // Its blocks go with it: they were all there if it still is.
            let now = self.committed(key)?;
            if now.as_ref() == Some(long) {
                return Ok(now.map(|record| chain.whole(record)));
            }
            record = now;
        }
    }
}

impl Store {
    /// Whether [`Store::read_indexed`] and [`Store::edit_indexed`] may be worth a try.
    pub fn has_index(&self, key: &[u8]) -> bool {
        self.shared.indexes.has(key)
    }

    /// How soon they would be done. Reads the record of a key of which nothing is remembered.
    pub fn index_state(&self, key: &[u8]) -> IndexState {
        self.shared.indexes.state(key).unwrap_or_else(|| match self.shared.newest(key) {
            Ok(Some(record)) if is_long_collection(&record) => IndexState::Cold,
            _ => IndexState::None,
        })
    }

    /// About how many bytes a long collection has that was used lately; zero for all other keys.
    pub fn long_bytes(&self, key: &[u8]) -> usize {
        self.shared.indexes.long_bytes(key)
    }

    /// Makes the index of a long collection without holding any lock meanwhile; in vain if somebody changes the collection.
    pub fn load_index(&self, key: &[u8]) -> Result<(), StorageError> {
        let shared = &*self.shared;
        let losses = shared.counters.losses.load(Ordering::Acquire);
        let unchanged = shared.pending_writes.lock(key);
        let Some(ticket) = shared.indexes.begin_loading(key) else { return Ok(()) };
        drop(unchanged);
        let slot = shared.load(key, losses)?;
        let _unchanged = shared.pending_writes.lock(key);
        if shared.indexes.is_loading(key, ticket)
            && let Some(open) = shared.loaded(key, slot)
        {
            shared.indexes.keep(key, open);
        }
        Ok(())
    }

    /// Reads a long collection by its index. `None` if there is no such thing.
    pub fn read_indexed<T>(&self, key: &[u8], read: impl FnOnce(&mut Indexed) -> T) -> Result<Option<T>, StorageError> {
        let _unchanged = self.shared.pending_writes.lock(key);
        let Some(mut open) = self.shared.open(key)? else { return Ok(None) };
        let answer = read(&mut open.indexed);
        self.shared.indexes.keep(key, open);
        Ok(Some(answer))
    }

    /// The record of a long collection that has an index now. `None` if it is to be read from its bytes.
    pub fn indexed_record(&self, key: &[u8]) -> Option<Record> {
        if !self.shared.indexes.is_open(key) {
            return None;
        }
        // Others may go on with it meanwhile.
        let indexed = self.read_indexed(key, |indexed| indexed.clone()).ok().flatten()?;
        Some(indexed.record())
    }

    /// Changes a long collection by its index, as [`Store::edit`] does otherwise. `edit` gives an answer and what it has changed; or none, and nothing was changed, whatever
    /// it has done to the index. `None` if that, or there is no such collection.
    pub fn edit_indexed<T>(
        &self,
        batch: &mut Batch,
        key: &[u8],
        edit: impl FnOnce(&mut Indexed) -> Option<(T, Vec<Delta>)>,
    ) -> Result<Option<T>, StorageError> {
        let shared = &*self.shared;
        check_key(key)?;
        self.begin_edit(batch)?;
        let changing = shared.pending_writes.lock(key);
        let Some(mut open) = shared.open(key)? else { return Ok(None) };
        let changes = open.indexed.changes();
        let Some((answer, deltas)) = edit(&mut open.indexed) else {
            if open.indexed.changes() == changes {
                shared.indexes.keep(key, open);
            }
            return Ok(None);
        };
        if deltas.is_empty() {
            let (hash, number) = open.place();
            shared.wait_for_chain(batch, key, &[(hash, number + 1)]);
            shared.indexes.keep(key, open);
            return Ok(Some(answer));
        }
        if open.is_due_at_once() {
            let record = open.indexed.record().encode_behind(key);
            let keyed = KeyValue::new(record, key.len());
            let (value, bytes) = (keyed.shared_value().unwrap_or_default(), keyed.bytes());
            batch.parts.touch(changing.put_with(keyed, open.keys(key)), bytes);
            if is_long_collection(&value) {
                let chain = Chain { hash: delta::hash(&value), blocks: Vec::new(), present: 0 };
                let Open { indexed, losses, .. } = *open;
                shared.indexes.keep(key, Box::new(Open::new(indexed, losses, &value, &chain, None)));
            } else {
                shared.indexes.changed(key, None);
            }
            return Ok(Some(answer));
        }
        let is_committed = |key: &[u8]| shared.pending_writes.entry_of(key).is_none();
        let is_settled = open.has_upkeep() && is_committed(key) && is_committed(&note_key(key));
        let Written { behind, record, below, above } = open.write(key, &deltas, is_settled);
        for keyed in behind {
            let bytes = keyed.bytes();
            batch.parts.touch(shared.pending_writes.put_behind(keyed), bytes);
        }
        if let Some(keyed) = record {
            let bytes = keyed.bytes();
            batch.parts.touch(changing.put_with(keyed, Vec::new()), bytes);
        }
        shared.wait_for_chain(batch, key, &below);
        if let Some((hash, number)) = above {
            (number..).take_while(|number| shared.wait_for(batch, &block_key(key, hash, *number))).for_each(drop);
        }
        shared.indexes.keep(key, open);
        Ok(Some(answer))
    }

    /// Puts another record in the place of a long collection that has an index now, without reading what is stored of it. `replace` gives an answer and
    /// that record; or none, and nothing was changed. `None` if that, or there is no such collection.
    pub fn replace_indexed<T>(
        &self,
        batch: &mut Batch,
        key: &[u8],
        replace: impl FnOnce(&Indexed) -> Option<(T, KeyValue)>,
    ) -> Result<Option<T>, StorageError> {
        let shared = &*self.shared;
        if !shared.indexes.is_open(key) {
            return Ok(None);
        }
        self.begin_edit(batch)?;
        let changing = shared.pending_writes.lock(key);
        let Some(open) = shared.open(key)? else { return Ok(None) };
        let Some((answer, keyed)) = replace(&open.indexed) else {
            shared.indexes.keep(key, open);
            return Ok(None);
        };
        let bytes = keyed.bytes();
        shared.indexes.changed(key, keyed.value().filter(|value| is_long_collection(value)).map(<[u8]>::len));
        batch.parts.touch(changing.put_with(keyed, open.keys(key)), bytes);
        open.discard();
        Ok(Some(answer))
    }

    /// As [`Store::scan`], of objects. Where no value is shown the visitor may call the store, and ask the index.
    pub fn scan_objects(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        skip: Skip,
        visit: &mut VisitSome<'_>,
    ) -> Result<(), StorageError> {
        let mut from = Bytes::copy_from_slice(from);
        loop {
            let mut long = None;
            self.shared.engine.scan(Keyspace::Objects, &from, to, &mut |key, value| {
                if record_of(key).is_some() {
                    return ControlFlow::Continue(());
                }
                if is_long_collection(value) {
                    let hash = (skip == Skip::Slow && value.len() <= QUICK_BYTES_MAX).then(|| delta::hash(value));
                    long = Some((Bytes::copy_from_slice(key), hash));
                    return ControlFlow::Break(());
                }
                visit(key, Some(value))
            })?;
            // The engine must not be called while it scans.
            let Some((key, hash)) = long else { return Ok(()) };
            let is_skipped = (skip != Skip::Nothing && self.shared.indexes.is_open(&key))
                || (skip == Skip::Slow && hash.map_or(Ok(true), |hash| self.shared.has_long_chain(&key, hash))?);
            let flow = if is_skipped {
                visit(&key, None)
            } else {
                self.shared
                    .committed_whole(&key)?
                    .map_or(ControlFlow::Continue(()), |record| visit(&key, Some(&record)))
            };
            if flow.is_break() {
                return Ok(());
            }
            // No other key begins as this one does: behind all that lies behind it.
            from = Bytes::from([&key[..], &[u8::MAX; SUFFIX_BYTES + 1]].concat());
        }
    }
}

#[cfg(test)]
mod tests;
