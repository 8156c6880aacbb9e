//! Merges a [difference](crate::domain::object::indexed::difference) from another replica into a large collection.
//!
//! # Contract
//! The result equals that of [`Replica::merge`] with the whole collection that the difference was computed from. A
//! small difference is stored as one more delta. A [large](is_large_share) one is stored as a new record, which is
//! built without holding the key's lock.

use super::keyed;
use crate::domain::causality::{Context, Hlc, NodeTag};
use crate::domain::key::StorageKey;
use crate::domain::object::Sibling;
use crate::domain::object::delta::Delta;
use crate::domain::object::indexed::Indexed;
use crate::domain::object::indexed::difference::{Difference, Outline};
use crate::domain::object::record::inline_collection_bytes_max;
use crate::domain::object::summary::Summary;
use crate::domain::object::value::Held;
use crate::replica::Replica;
use crate::replica::clock::wall_ms;
use crate::replica::summary::share::Share;
use crate::storage::commit::batch::Batch;
use crate::storage::key_value::KeyValue;

/// Whether a difference of this size is cheaper to merge by rewriting the collection than by changing it in place.
pub fn is_large_share(bytes: usize, collection_bytes: usize) -> bool {
    bytes > inline_collection_bytes_max().max(collection_bytes / 16)
}

/// An incoming difference, with the parameters for merging it.
#[derive(Clone)]
struct Arriving<'a> {
    asked: &'a Outline,
    difference: Difference,
    gc_watermark: Hlc,
    home: Option<NodeTag>,
}

impl Replica {
    /// Builds the outline from which another replica computes a difference; `None` if the key has no index. This reads
    /// every member.
    pub fn outline(&self, key: &StorageKey) -> Option<Outline> {
        self.own_snapshot(key)?.outline(key)
    }

    /// Like [`Replica::merge`], for another replica's response to an [outline](Replica::outline). Returns the summary
    /// of the merged collection, or `None` if the whole copy is needed and nothing was changed.
    pub fn merge_difference(
        &self,
        batch: &mut Batch,
        key: &StorageKey,
        (asked, difference): (&Outline, Difference),
        gc_watermark: Hlc,
        home: Option<NodeTag>,
    ) -> Option<Summary> {
        self.hear(&difference.part);
        let flushed = self.flushes.version();
        let oldest = difference.part.siblings.first();
        let is_flushed = oldest.is_some_and(|oldest| !self.flushes.spares(key.database(), oldest.dot.hlc));
        if is_flushed || (home.is_none() && !self.can_evaluate(gc_watermark)) {
            return None;
        }
        let (bytes, arriving) = (difference.part.encoded_bytes(), Arriving { asked, difference, gc_watermark, home });
        let is_much = is_large_share(bytes, self.paged_bytes(key));
        let made = is_much.then(|| self.merge_without_lock(key, arriving.clone())).flatten();
        let _held = self.hints.hold(key, home);
        let summary = made.and_then(|made| self.store_made(batch, key, made)).or_else(|| {
            let merged = self.store.edit_indexed(batch, key.as_bytes(), |indexed| {
                let before = Share::of_index(key, indexed);
                let deltas = self.take_difference(key, indexed, arriving)?;
                self.note_changes(key, (&before, indexed), &deltas)?;
                Some((indexed.summary(key), deltas))
            });
            merged.ok()?
        })?;
        self.drop_flushed_since(flushed, batch, key);
        self.note_hint(batch, key, home, bytes, home.map_or(0, |_| wall_ms()));
        Some(summary)
    }

    /// Unlike [`Replica::snapshot_indexed`], this also works during a rebuild, because the snapshot serves no reads.
    fn own_snapshot(&self, key: &StorageKey) -> Option<Indexed> {
        let now_ms = self.clock.now_ms();
        let snapshot = |indexed: &Indexed| self.is_current(key, indexed, now_ms).then(|| indexed.snapshot());
        self.store.read_indexed(key.as_bytes(), snapshot).ok()??
    }

    /// Applies a difference to an index, and returns the deltas.
    fn take_difference(&self, key: &StorageKey, indexed: &mut Indexed, arriving: Arriving<'_>) -> Option<Vec<Delta>> {
        let Arriving { asked, mut difference, gc_watermark, home } = arriving;
        let (own_gc_watermark, past) = (if home.is_none() { self.gc_watermark() } else { Hlc(0) }, indexed.past());
        let is_old = gc_watermark < own_gc_watermark && difference.part.has_forgotten(own_gc_watermark, &past);
        if is_old || !self.is_current(key, indexed, self.clock.now_ms()) {
            return None;
        }
        if indexed.highest().max(difference.summary.seen.highest()) <= own_gc_watermark {
            // As in `Object::drop_reaped`: home nodes that collect garbage at different times would otherwise exchange
            // tombstones forever.
            let is_kept =
                |one: &Sibling<Held>| one.value.is_some() || one.is_counter_tombstone() || past.siblings.contains(one);
            difference.part.siblings.retain(is_kept);
        }
        self.drop_settled(&mut difference.part, &past);
        indexed.merge_difference(key, asked, difference)
    }

    /// Builds the merged record without holding the key's lock. Returns `None` if that fails or nothing would change.
    fn merge_without_lock(&self, key: &StorageKey, arriving: Arriving<'_>) -> Option<Made> {
        let seen = self.own_snapshot(key)?;
        let mut indexed = Indexed::of(seen.record()?)?;
        let deltas = self.take_difference(key, &mut indexed, arriving).filter(|deltas| !deltas.is_empty())?;
        Some(Made { seen: version(key, &seen), record: keyed(key, &indexed.record()?), indexed, deltas })
    }

    /// Stores a prepared record. If the collection has changed meanwhile, returns `None` and leaves it as it is.
    fn store_made(&self, batch: &mut Batch, key: &StorageKey, made: Made) -> Option<Summary> {
        let Made { seen, record, indexed, deltas } = made;
        let summary = indexed.summary(key);
        let is_meant = |own: &Indexed, new: &Indexed| {
            version(key, own) == seen && self.note_changes(key, (&Share::of_index(key, own), new), &deltas).is_some()
        };
        self.store.replace_with_index(batch, (record, indexed), is_meant).ok()?.then_some(summary)
    }
}

/// The state that is compared to detect a change to a collection.
type Version = (Summary, Context, Option<Hlc>);

fn version(key: &StorageKey, indexed: &Indexed) -> Version {
    (indexed.summary(key), indexed.context().clone(), indexed.actor_epoch())
}

/// The result of applying a difference to a snapshot of a collection.
struct Made {
    seen: Version,
    record: KeyValue,
    indexed: Indexed,
    deltas: Vec<Delta>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::policy::Conflict;
    use crate::replica::tests::{committed, key};
    use crate::replica::write::merge::tests::{FIELDS, edited, hash, holding};
    use crate::replica::write::overwrite::tests::held;
    use crate::storage::commit::paged::deltas::IndexState;

    #[test]
    fn a_large_difference_becomes_a_new_indexed_record_unless_a_write_intervenes() {
        let own = hash(1, FIELDS);
        let more: Vec<_> = (FIELDS - 9..3 * FIELDS).map(|field| (field, field >= FIELDS)).collect();
        let (theirs, later) = (edited(own.clone(), 2, &more), edited(own.clone(), 3, &[(7, false)]));
        for is_overtaken in [false, true] {
            let replica = holding(&own);
            let merge = |copy| {
                committed(&replica, |batch| replica.merge(batch, &key(), copy, Hlc(1), Conflict::Siblings, None))
            };
            let asked = replica.outline(&key()).unwrap();
            let difference =
                Indexed::of_object(&theirs.clone().into_held(), None).unwrap().difference(&key(), &asked).unwrap();
            let arriving = Arriving { asked: &asked, difference, gc_watermark: Hlc(1), home: None };
            let made = replica.merge_without_lock(&key(), arriving).unwrap();
            if is_overtaken {
                merge(later.clone()).unwrap();
            }
            assert_eq!(committed(&replica, |batch| replica.store_made(batch, &key(), made)).is_none(), is_overtaken);
            assert!(matches!(replica.index_state(&key()), IndexState::Warm(_)));
            assert!(held(&replica) == *if is_overtaken { &later } else { &theirs });
            // Later deltas are appended after the new record.
            [later.clone(), theirs.clone()].into_iter().try_for_each(merge).unwrap();
            let both = theirs.merged(later.clone(), Conflict::Siblings);
            let stored = replica.store.get(key().as_bytes()).unwrap().unwrap();
            assert!(held(&replica) == both && crate::domain::object::record::Record::decode_whole(&stored) == Ok(both));
        }
    }
}
