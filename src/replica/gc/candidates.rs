//! Collects the garbage of the keys that the [due index](crate::replica::summary::due_index) names.
//!
//! # Contract
//! - A key that is not due holds no collectable garbage. The exception is a key that a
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
use crate::domain::object::request_ids::is_archive;
use crate::domain::object::value::Held;
use crate::replica::Replica;
use crate::replica::summary::due::DueBefore;
use crate::replica::summary::due_index::Consumer;
use crate::replica::summary::share::Share;
use crate::replica::write::keyed;
use crate::storage::commit::batch::{Batch, Edit};
use crate::storage::commit::paged::deltas::Skip;
use crate::storage::error::StorageError;
use bytes::Bytes;
use std::ops::ControlFlow;
use std::sync::atomic::Ordering;

/// How long garbage waits that is kept for a reason other than the watermark, such as a request id.
const REVISIT_MS: u64 = 60_000;

/// The maximum number of [steps](Indexed::collect_fields) that one pass spends on removing a hash's expired fields.
const FIELD_STEPS_MAX: usize = 512;

/// The maximum number of keys that one call of [`Replica::settled`] returns.
const SETTLED_KEYS_MAX: usize = 256;

/// The result of reaping some keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reaped {
    /// Records changed or deleted.
    pub records: u64,
    /// Bytes read.
    pub bytes: u64,
    /// Whether more keys are due.
    pub has_more: bool,
}

/// The limits of what is due for collection.
pub fn collectable_before(gc_watermark: Hlc, drift_ms_max: u64) -> DueBefore {
    let expired = gc_watermark.ms().saturating_sub(drift_ms_max);
    [expired, expired, gc_watermark.0.saturating_add(1)]
}

impl Replica {
    /// Collects the garbage of a page of keys. `may` selects the keys that may be reaped, namely those of which this node
    /// is a complete home node. A key that still holds garbage gets a new due time. Reads the disk.
    pub fn reap(
        &self,
        below: &GcBounds<'_>,
        may: &dyn Fn(&StorageKey) -> bool,
    ) -> Result<(Batch, Reaped), StorageError> {
        let (mut batch, mut reaped) = (Batch::freeing_space().in_background(), Reaped::default());
        let before = collectable_before(below.gc_watermark, below.drift_ms_max);
        reaped.has_more = self.visit_due(Consumer::Reaper, before, &mut |key, record| {
            reaped.bytes += (key.as_bytes().len() + record.map_or(0, Bytes::len)) as u64;
            let from = match record.map(Record::decode) {
                None => self.store.read_indexed(key.as_bytes(), Indexed::collectable_from)?.unwrap_or(Some(Hlc(0))),
                Some(Ok(Record { object, .. })) => object.may_have_garbage().then_some(Hlc(0)),
                // A damaged record is left to anti-entropy.
                Some(Err(_)) => None,
            };
            match from {
                Some(from) if from > below.gc_watermark => self.reap_from(key, from),
                Some(_) if may(key) => reaped.records += u64::from(self.collect_garbage(&mut batch, key, below)?),
                Some(_) => self.reap_from(key, revisit_time(below)),
                None => {}
            }
            Ok(())
        })?;
        Ok((batch, reaped))
    }

    fn reap_from(&self, key: &StorageKey, gc_watermark: Hlc) {
        self.remind(Consumer::Reaper, gc_watermark.0, key);
    }

    /// Sets the due time of an object from which nothing could be removed.
    fn reap_later(&self, key: &StorageKey, below: &GcBounds<'_>, object: &Object<Held>) {
        if object.is_kept_by_expiry(below.gc_watermark.ms() + REVISIT_MS) && !is_archive(key) {
            // A write that has not seen the deletion must still get the expiry.
            if object.highest() > below.settled {
                return self.reap_from(key, Hlc(below.gc_watermark.0 + 1));
            }
            self.gc_candidates.note_kept_by_expiry(key);
        }
        let is_kept = object.collectable_from(below.drift_ms_max) <= below.gc_watermark;
        let next = object.collectable_after(below.gc_watermark, below.drift_ms_max);
        next.into_iter()
            .chain(is_kept.then(|| revisit_time(below)))
            .min()
            .into_iter()
            .for_each(|from| self.reap_from(key, from));
    }

    /// Returns the first keys in a range that have a sibling to drop, and the start of the rest of the range, if any. Such
    /// a sibling is causally stable at `gc_watermark`, and `may` returns true for it. Reads the disk.
    pub fn settled(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        gc_watermark: Hlc,
        may: &dyn Fn(&StorageKey, &Dot) -> bool,
    ) -> Result<(Vec<StorageKey>, Option<Bytes>), StorageError> {
        self.store.commit_barrier()?;
        let (mut keys, mut rest) = (Vec::new(), None);
        let has_settled = |key: &StorageKey, record: Bytes| {
            Record::decode(&record)
                .is_ok_and(|mut record| record.object.drop_stable(gc_watermark, |dot| may(key, dot)) > 0)
        };
        let mut indexed = Vec::new();
        self.store.scan_objects(from, to, Skip::Indexed, &mut |key, value| {
            if keys.len() + indexed.len() == SETTLED_KEYS_MAX {
                rest = Some(Bytes::copy_from_slice(key));
                return ControlFlow::Break(());
            }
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
        Ok((keys, rest))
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
        let (mut batch, mut forgotten) = (Batch::freeing_space().in_background(), 0);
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
        if forgotten > 0 {
            self.store.sync()?;
        }
        Ok(forgotten)
    }

    /// Removes the expired fields of a large hash, releasing the key's lock between steps. Returns whether there were
    /// any.
    fn collect_fields(&self, batch: &mut Batch, key: &StorageKey, below: &GcBounds<'_>) -> Result<bool, StorageError> {
        let step = |indexed: &mut Indexed| {
            self.queue_expired_fields(key, indexed, self.clock.now_ms());
            let before = Share::of_index(key, indexed);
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
                self.reap_from(key, from);
                return Some((false, Vec::new()));
            }
            let before = Share::of_index(key, indexed);
            let deltas = indexed.collect_garbage(below)?;
            self.note_changes(key, (&before, indexed), &deltas)?;
            indexed.collectable_from().into_iter().for_each(|from| self.reap_from(key, from));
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
                self.reap_later(key, below, &record.object);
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

/// The time is rounded, so that several reminders of one key merge.
fn revisit_time(below: &GcBounds<'_>) -> Hlc {
    Hlc::from_ms((below.gc_watermark.ms() / REVISIT_MS + 1) * REVISIT_MS)
}
