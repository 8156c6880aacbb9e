//! Finds and collects garbage, using one candidate bit for each Merkle leaf that may hold a tombstone, an expiry or a
//! long context.
//!
//! # Contract
//! - A leaf whose bit is clear holds no garbage. The exception is a leaf that a
//!   [backfill](crate::replica::summary::backfill) has not reached yet, so the collector waits for the backfill.
//! - [`Object::collect_garbage`] decides what to remove. The record, the key counters and the Merkle trees change
//!   atomically under the key's lock. Deleting a record also discards the actor under which this node wrote the key.

pub mod state;

use crate::domain::causality::{Dot, Hlc};
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::gc::GcBounds;
use crate::domain::object::indexed::Indexed;
use crate::domain::object::record::Record;
use crate::dynamo::merkle::tree::Run;
use crate::replica::Replica;
use crate::replica::write::keyed;
use crate::storage::commit::batch::{Batch, Edit};
use crate::storage::commit::paged::deltas::Skip;
use crate::storage::error::StorageError;
use bytes::Bytes;
use std::ops::ControlFlow;
use std::sync::atomic::Ordering;

/// So many records of a leaf are changed at once.
const REAPED_MAX: usize = 512;

/// What came of one leaf.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reaped {
    /// Records changed or deleted.
    pub records: u64,
    /// Bytes read.
    pub bytes: u64,
}

impl Replica {
    /// Marks every leaf that holds anything: after a clean stop nobody knows which. After another the backfill marks them.
    pub fn mark_all_gc_candidates(&self) {
        for (database, leaf) in self.trees.leaves_held() {
            self.gc_candidates.mark(database, leaf);
        }
    }

    /// Forgets what is settled in some marked leaves, of the keys that `may` be reaped: those this node is a complete home of. A
    /// mark goes unless something is left to be forgotten later. Reads the disk.
    pub fn reap(
        &self,
        database: u8,
        leaves: &[u32],
        below: &GcBounds<'_>,
        may: &dyn Fn(&StorageKey) -> bool,
    ) -> Result<(Batch, Reaped), StorageError> {
        leaves.iter().for_each(|leaf| self.gc_candidates.unmark(database, *leaf));
        // Only now: who marks a leaf after this is found next time, and what was marked before is on the disk.
        let settled = self.store.commit_barrier();
        let (mut batch, mut reaped) = (Batch::new(), Reaped::default());
        let mut failed = settled.err();
        for leaf in leaves {
            let found = match failed {
                None => self.reap_leaf(&mut batch, &mut reaped, (database, *leaf), below, may),
                Some(_) => Ok(true),
            };
            if found.as_ref().copied().unwrap_or(true) {
                self.gc_candidates.mark(database, *leaf);
            }
            failed = failed.or(found.err());
        }
        failed.map_or(Ok((batch, reaped)), Err)
    }

    /// Whether something is left to be forgotten later.
    fn reap_leaf(
        &self,
        batch: &mut Batch,
        reaped: &mut Reaped,
        (database, leaf): (u8, u32),
        below: &GcBounds<'_>,
        may: &dyn Fn(&StorageKey) -> bool,
    ) -> Result<bool, StorageError> {
        let (mut collectable, mut left) = (Vec::new(), false);
        let (from, to) = Run::range_of_leaves(leaf, 1);
        self.store.scan_objects(&from, to.as_ref().map(|to| to.as_slice()), Skip::Indexed, &mut |key, value| {
            reaped.bytes += (key.len() + value.map_or(0, <[u8]>::len)) as u64;
            let key = StorageKey::from_bytes(Bytes::copy_from_slice(key)).filter(|key| key.database() == database);
            let Some(key) = key else { return ControlFlow::Continue(()) };
            let Some(value) = value else {
                match self.indexed_collectable_from(&key) {
                    // It is being changed, or was a moment ago, or has time left: nothing of it can be forgotten yet.
                    Some(from) if from > below.gc_watermark => {
                        left = true;
                        self.gc_candidates.expect(from);
                    }
                    Some(_) if may(&key) => collectable.push(key),
                    Some(_) => left = true,
                    None => {}
                }
                return ControlFlow::Continue(());
            };
            // A damaged record is for exchange to mend.
            let Ok(record) = Record::decode(&Bytes::copy_from_slice(value)) else { return ControlFlow::Continue(()) };
            if record.object.may_have_garbage() {
                let is_collectable = may(&key) && record.object.clone().collect_garbage(below);
                left |= !is_collectable;
                if is_collectable {
                    collectable.push(key);
                } else {
                    self.gc_candidates.expect_after(below, &record.object);
                }
            }
            if collectable.len() < REAPED_MAX { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        if collectable.len() == REAPED_MAX {
            left = true;
            self.gc_candidates.expect(below.gc_watermark);
        }
        for key in collectable {
            let (changed, may_have_garbage) = self.collect_garbage(batch, &key, below)?;
            reaped.records += u64::from(changed);
            left |= may_have_garbage;
        }
        Ok(left)
    }

    /// [`Indexed::collectable_from`] of a long collection; any watermark where its index cannot say.
    fn indexed_collectable_from(&self, key: &StorageKey) -> Option<Hlc> {
        self.store.read_indexed(key.as_bytes(), Indexed::collectable_from).ok().flatten().unwrap_or(Some(Hlc(0)))
    }

    /// The keys in a range with siblings that are settled below `gc_watermark` and `may` go. Reads the disk.
    pub fn settled(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        gc_watermark: Hlc,
        may: &dyn Fn(&StorageKey, &Dot) -> bool,
    ) -> Result<Vec<StorageKey>, StorageError> {
        self.store.commit_barrier()?;
        let mut keys = Vec::new();
        let has_settled = |key: &StorageKey, record: Bytes| {
            Record::decode(&record)
                .is_ok_and(|mut record| record.object.drop_stable(gc_watermark, |dot| may(key, dot)) > 0)
        };
        let mut indexed = Vec::new();
        self.store.scan_objects(from, to, Skip::Indexed, &mut |key, value| {
            match (StorageKey::from_bytes(Bytes::copy_from_slice(key)), value) {
                (Some(key), None) => indexed.push(key),
                (Some(key), Some(value)) if has_settled(&key, Bytes::copy_from_slice(value)) => keys.push(key),
                _ => {}
            }
            ControlFlow::Continue(())
        })?;
        for key in indexed {
            let snapshot = self.store.read_indexed(key.as_bytes(), Indexed::snapshot)?;
            let is_settled = match snapshot.and_then(|index| index.has_stable(gc_watermark, |dot| may(&key, dot))) {
                Some(is_settled) => is_settled,
                None => self.store.get(key.as_bytes())?.is_some_and(|record| has_settled(&key, record)),
            };
            keys.extend(is_settled.then_some(key));
        }
        Ok(keys)
    }

    /// Takes those siblings out of these records, forgotten by every other home; a record of which nothing unsettled is left
    /// goes whole. How many siblings there were; they are gone from the disk when this returns.
    pub fn forget_stable(
        &self,
        keys: Vec<StorageKey>,
        gc_watermark: Hlc,
        may: &dyn Fn(&StorageKey, &Dot) -> bool,
    ) -> Result<u64, StorageError> {
        if keys.is_empty() {
            return Ok(0);
        }
        let (mut batch, mut forgotten) = (Batch::freeing_space(), 0);
        for key in keys {
            forgotten += self.store.edit(&mut batch, key.as_bytes(), |old| {
                let Some(Ok(mut record)) = old.as_ref().map(Record::decode) else { return (0, Edit::Keep) };
                let before = record.object.clone();
                let dropped = record.object.drop_stable(gc_watermark, |dot| may(&key, dot));
                if dropped == 0 {
                    return (0, Edit::Keep);
                }
                let goes = record.object.siblings.is_empty() && record.object.is_stable(gc_watermark);
                if goes {
                    record.object = Object::default();
                }
                self.note_change(&key, &before, &record.object);
                (dropped as u64, if goes { Edit::Remove } else { Edit::Put(keyed(&key, &record)) })
            })?;
        }
        self.stats.resurrections_refused.fetch_add(forgotten, Ordering::Relaxed);
        // Submits it. Once this node is filled up, nobody looks for them again: they must not come back with a crash.
        drop(batch);
        self.store.sync()?;
        Ok(forgotten)
    }

    /// Whether the record changed, and whether there is still something to be forgotten later.
    fn collect_garbage(
        &self,
        batch: &mut Batch,
        key: &StorageKey,
        below: &GcBounds<'_>,
    ) -> Result<(bool, bool), StorageError> {
        let by_index = |indexed: &mut Indexed| {
            let before = indexed.summary(key);
            let deltas = indexed.collect_garbage(below)?;
            self.note_changes(key, (&before, indexed), &deltas)?;
            let left = indexed.collectable_from().inspect(|from| self.gc_candidates.expect(*from));
            Some(((!deltas.is_empty(), left.is_some()), deltas))
        };
        if self.has_index(key)
            && let Some(collected) = self.store.edit_indexed(batch, key.as_bytes(), by_index)?
        {
            return Ok(collected);
        }
        self.store.edit(batch, key.as_bytes(), |old| {
            let Some(Ok(mut record)) = old.as_ref().map(Record::decode) else { return ((false, false), Edit::Keep) };
            let before = record.object.clone();
            if !record.object.collect_garbage(below) {
                self.gc_candidates.expect_after(below, &record.object);
                return ((false, true), Edit::Keep);
            }
            self.note_change(key, &before, &record.object);
            if before.has_value() && !record.object.has_value() {
                self.stats.expired.fetch_add(1, Ordering::Relaxed);
            }
            if record.object.is_empty() {
                self.stats.tombstones_reaped.fetch_add(1, Ordering::Relaxed);
                return ((true, false), Edit::Remove);
            }
            let may_have_garbage = record.object.may_have_garbage();
            if may_have_garbage {
                self.gc_candidates.expect_after(below, &record.object);
            }
            ((true, may_have_garbage), Edit::Put(keyed(key, &record)))
        })
    }
}
