//! Finds and collects garbage, using a [due time](state) for each Merkle leaf that may hold a tombstone, an expiry
//! or a long context.
//!
//! # Contract
//! - A leaf that is not due holds no collectable garbage. The exception is a leaf that a
//!   [backfill](crate::replica::summary::backfill) has not reached yet, so the collector waits for the backfill.
//! - [`Object::collect_garbage`] decides what to remove. The record, the key counters and the Merkle trees change
//!   atomically under the key's lock. Deleting a record also discards the actor under which this node wrote the key.

pub mod state;

use crate::domain::causality::{Dot, Hlc};
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::field_expiry::earlier;
use crate::domain::object::gc::GcBounds;
use crate::domain::object::indexed::Indexed;
use crate::domain::object::record::Record;
use crate::dynamo::merkle::tree::{LEAF_BITS, Run};
use crate::replica::Replica;
use crate::replica::write::keyed;
use crate::storage::commit::batch::{Batch, Edit};
use crate::storage::commit::paged::deltas::Skip;
use crate::storage::error::StorageError;
use bytes::Bytes;
use std::ops::ControlFlow;
use std::sync::atomic::Ordering;

/// The maximum number of records that one scan changes.
const REAPED_MAX: usize = 512;
/// The maximum number of [steps](Indexed::collect_fields) that one pass spends on removing a hash's expired fields.
const FIELD_STEPS_MAX: usize = 512;

/// Starting a scan costs about as much as reading this many records. A scan therefore continues across a gap between
/// marked leaves if the gap holds fewer records.
const GAP_RECORDS_MAX: u64 = 16;

/// Scans some leaves that are near each other.
type ScanNear<'a> = dyn FnMut(&[u32]) -> Result<(), StorageError> + 'a;

/// The result of reaping some leaves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reaped {
    /// Records changed or deleted.
    pub records: u64,
    /// Bytes read.
    pub bytes: u64,
}

impl Replica {
    /// Marks every non-empty leaf, because a clean shutdown does not save the marks. After an unclean one, the backfill
    /// sets them.
    pub fn mark_all_gc_candidates(&self) {
        for (database, leaf) in self.trees.leaves_held() {
            self.gc_candidates.mark(database, leaf);
        }
    }

    /// Collects the garbage in the given marked leaves, which must be in ascending order. `may` selects the keys that
    /// may be reaped, namely those of which this node is a complete home node. A leaf that still holds garbage gets
    /// a new due time. Reads the disk.
    pub fn reap(
        &self,
        database: u8,
        leaves: &[u32],
        below: &GcBounds<'_>,
        may: &dyn Fn(&StorageKey) -> bool,
    ) -> Result<(Batch, Reaped), StorageError> {
        leaves.iter().for_each(|leaf| self.gc_candidates.unmark(database, *leaf));
        let (mut batch, mut reaped) = (Batch::freeing_space(), Reaped::default());
        self.scan_unmarked(database, leaves, &mut |mut near| {
            while !near.is_empty() {
                near = self.reap_range(&mut batch, &mut reaped, (database, near), below, may)?;
            }
            Ok(())
        })?;
        Ok((batch, reaped))
    }

    /// Calls `scan` for each group of nearby leaves, whose due times the caller has just cleared. No write is missed:
    /// the scan sees it, or its leaf is marked again. After an error, all the leaves are marked again.
    pub(super) fn scan_unmarked(
        &self,
        database: u8,
        leaves: &[u32],
        scan: &mut ScanNear<'_>,
    ) -> Result<(), StorageError> {
        let (Some(first), Some(last)) = (leaves.first(), leaves.last()) else { return Ok(()) };
        let settled = self.store.commit_barrier();
        // These writes may have set their due times before the caller cleared them, and the scan cannot see them yet.
        let (from, to) = Run::range_of_leaves(*first, last - first + 1);
        let uncommitted = self.store.changed_keys(&from, to.as_ref().map(|to| to.as_slice()));
        for key in uncommitted.into_iter().filter_map(StorageKey::from_bytes) {
            let leaf = Run::leaf_of(key.token());
            if key.database() == database && leaves.binary_search(&leaf).is_ok() {
                self.gc_candidates.mark(database, leaf);
            }
        }
        let records = self.live_keys() + self.gc_candidates.tombstones().max(0).unsigned_abs();
        let gap_max = (GAP_RECORDS_MAX << LEAF_BITS) / records.max(1);
        let mut groups = leaves.chunk_by(|leaf, next| u64::from(next - leaf - 1) <= gap_max);
        let result = settled.and_then(|()| groups.try_for_each(scan));
        if result.is_err() {
            leaves.iter().for_each(|leaf| self.gc_candidates.mark(database, *leaf));
        }
        result
    }

    /// Reaps the given leaves, which are in ascending order, with one scan, and marks those that still hold garbage.
    /// Returns the leaves that the scan has not reached.
    fn reap_range<'a>(
        &self,
        batch: &mut Batch,
        reaped: &mut Reaped,
        (database, leaves): (u8, &'a [u32]),
        below: &GcBounds<'_>,
        may: &dyn Fn(&StorageKey) -> bool,
    ) -> Result<&'a [u32], StorageError> {
        let (Some(first), Some(last)) = (leaves.first(), leaves.last()) else { return Ok(leaves) };
        let mut collectable = Vec::new();
        let (from, to) = Run::range_of_leaves(*first, last - first + 1);
        self.store.scan_objects(&from, to.as_ref().map(|to| to.as_slice()), Skip::Indexed, &mut |key, value| {
            reaped.bytes += (key.len() + value.map_or(0, <[u8]>::len)) as u64;
            let key = StorageKey::from_bytes(Bytes::copy_from_slice(key))
                .filter(|key| key.database() == database && leaves.binary_search(&Run::leaf_of(key.token())).is_ok());
            let Some(key) = key else { return ControlFlow::Continue(()) };
            // A damaged record is left to anti-entropy.
            match value.map(|value| Record::decode(&Bytes::copy_from_slice(value))) {
                None => {
                    let (from, end_ms) = self.indexed_due_times(&key);
                    end_ms.into_iter().for_each(|end_ms| self.gc_candidates.note_expiry(&key, end_ms));
                    match from {
                        // The collection has changed recently, or has not expired yet.
                        Some(from) if from > below.gc_watermark => self.gc_candidates.note_from(&key, from, None),
                        Some(_) if may(&key) => collectable.push(key),
                        Some(_) => self.gc_candidates.revisit(&key, below),
                        None => {}
                    }
                }
                Some(Ok(Record { object, .. })) if object.may_have_garbage() => {
                    if may(&key) && object.clone().collect_garbage(below) {
                        collectable.push(key);
                    } else {
                        self.gc_candidates.note_after(&key, below, &object);
                    }
                }
                Some(_) => {}
            }
            if collectable.len() < REAPED_MAX { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        let mut reached = leaves.len();
        if let Some(key) = collectable.get(REAPED_MAX - 1) {
            // The rest of this key's leaf waits for the next pass.
            self.gc_candidates.mark(database, Run::leaf_of(key.token()));
            reached = leaves.partition_point(|leaf| *leaf <= Run::leaf_of(key.token()));
        }
        for key in collectable {
            reaped.records += u64::from(self.collect_garbage(batch, &key, below)?);
        }
        Ok(&leaves[reached..])
    }

    /// Returns [`Indexed::collectable_from`] and the first expiry of a large collection or its fields, or zeros if its
    /// index is unavailable.
    fn indexed_due_times(&self, key: &StorageKey) -> (Option<Hlc>, Option<u64>) {
        let times = self.store.read_indexed(key.as_bytes(), |indexed| {
            (indexed.collectable_from(), earlier(indexed.end(), indexed.first_field_deadline()))
        });
        times.ok().flatten().unwrap_or((Some(Hlc(0)), Some(0)))
    }

    /// Returns the keys in a range that have a sibling to drop. Such a sibling is causally stable at `gc_watermark`,
    /// and `may` returns true for it. Reads the disk.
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

    /// Removes the stable siblings that `may` selects, which every other home node has garbage-collected. A record is
    /// deleted if it has no siblings left and is entirely stable. Returns the number of removed siblings, once their
    /// removal is on disk.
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
            if self.lend(&key).and_then(|large| large.has_stable(gc_watermark, |dot| may(&key, dot))) == Some(false) {
                continue;
            }
            forgotten += self.store.edit(&mut batch, key.as_bytes(), |old| {
                let Some(Ok(mut record)) = old.as_ref().map(Record::decode) else { return (0, Edit::Keep) };
                let before = record.object.clone();
                let dropped = record.object.drop_stable(gc_watermark, |dot| may(&key, dot));
                if dropped == 0 {
                    return (0, Edit::Keep);
                }
                let is_removed = record.object.siblings.is_empty() && record.object.is_stable(gc_watermark);
                if is_removed {
                    record.object = Object::default();
                }
                self.note_change(&key, &before, &record.object);
                (dropped as u64, if is_removed { Edit::Remove } else { Edit::Put(keyed(&key, &record)) })
            })?;
        }
        self.stats.resurrections_refused.fetch_add(forgotten, Ordering::Relaxed);
        // Dropping the batch submits it. Fsync, because nothing would remove these siblings if a crash restored them
        // after the rebuild.
        drop(batch);
        self.store.sync()?;
        Ok(forgotten)
    }

    /// Removes the expired fields of a large hash, releasing the key's lock between steps. Returns whether there were
    /// any.
    fn collect_fields(&self, batch: &mut Batch, key: &StorageKey, below: &GcBounds<'_>) -> Result<bool, StorageError> {
        let step = |indexed: &mut Indexed| {
            self.expired.note_index(key, indexed, self.clock.now_ms());
            let before = indexed.summary(key);
            let deltas = vec![indexed.collect_fields(below)?];
            self.note_changes(key, (&before, indexed), &deltas)?;
            Some(((), deltas))
        };
        let mut steps = 0;
        while steps < FIELD_STEPS_MAX
            && self.has_index(key)
            && self.store.edit_indexed(batch, key.as_bytes(), step)?.is_some()
        {
            steps += 1;
        }
        Ok(steps > 0)
    }

    /// Collects one key's garbage, and records when the rest is due. Returns whether the record changed.
    fn collect_garbage(&self, batch: &mut Batch, key: &StorageKey, below: &GcBounds<'_>) -> Result<bool, StorageError> {
        if self.has_index(key)
            && let Some(remains) = self.clear_indexed(batch, key, |indexed| indexed.remains(below))?
        {
            self.stats.expired.fetch_add(1, Ordering::Relaxed);
            self.stats.tombstones_reaped.fetch_add(u64::from(remains.is_empty()), Ordering::Relaxed);
            return Ok(true);
        }
        let has_lost_fields = self.collect_fields(batch, key, below)?;
        let by_index = |indexed: &mut Indexed| {
            let too_early = indexed.removable_from(below).filter(|from| *from > below.gc_watermark);
            if let Some(from) = too_early.filter(|_| indexed.is_over(below.gc_watermark.ms())) {
                self.gc_candidates.note_from(key, from, None);
                return Some((false, Vec::new()));
            }
            let before = indexed.summary(key);
            let deltas = indexed.collect_garbage(below)?;
            self.note_changes(key, (&before, indexed), &deltas)?;
            indexed.collectable_from().into_iter().for_each(|from| self.gc_candidates.note_from(key, from, None));
            Some((has_lost_fields || !deltas.is_empty(), deltas))
        };
        if self.has_index(key)
            && let Some(is_changed) = self.store.edit_indexed(batch, key.as_bytes(), by_index)?
        {
            return Ok(is_changed);
        }
        self.store.edit(batch, key.as_bytes(), |old| {
            let Some(Ok(mut record)) = old.as_ref().map(Record::decode) else { return (false, Edit::Keep) };
            let before = record.object.clone();
            if !record.object.collect_garbage(below) {
                self.gc_candidates.note_after(key, below, &record.object);
                return (false, Edit::Keep);
            }
            // This also records when the remaining garbage is due.
            self.note_change(key, &before, &record.object);
            if before.has_value() && !record.object.has_value() {
                self.stats.expired.fetch_add(1, Ordering::Relaxed);
            }
            if record.object.is_empty() {
                self.stats.tombstones_reaped.fetch_add(1, Ordering::Relaxed);
                return (true, Edit::Remove);
            }
            (true, Edit::Put(keyed(key, &record)))
        })
    }
}
