//! Merges another replica's copy into this node's copy.
//!
//! # Contract
//! - If either copy is a collection that is large enough to be [slow](inline_collection_bytes_max) to merge, its
//!   members are processed without holding the key's lock, which other keys share. The merge still occupies the
//!   caller's thread, and may wait for another slow merge.
//! - If this node already holds the collection, a slow merge applies the copy as a
//!   [difference](crate::domain::object::indexed::difference). Otherwise it builds the new record first, and stores it
//!   only if the old record has not changed.
//! - A slow copy is not fully decoded if the key has no value, or holds a collection with the same history. It is read
//!   from its [encoding](crate::domain::object::indexed::encoded) and turned directly into pages or a difference.
//! - The result equals that of merging under the lock, which handles all remaining cases; the tests run both.

use super::keyed;
use crate::domain::causality::{Hlc, NodeTag};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::domain::object::indexed::Indexed;
use crate::domain::object::indexed::difference::{Difference, Outline};
use crate::domain::object::indexed::encoded::Encoded;
use crate::domain::object::indexed::pieces::whole_bytes_max;
use crate::domain::object::record::{Record, inline_collection_bytes_max, is_large_collection, is_slow_collection};
use crate::domain::object::summary::Summary;
use crate::domain::object::tracked::has_tracked;
use crate::domain::object::value::{Held, Metadata, Value};
use crate::domain::object::{Object, delta};
use crate::domain::policy::Conflict;
use crate::replica::clock::wall_ms;
use crate::replica::summary::share::Share;
use crate::replica::{Refusal, Replica, refusal};
use crate::storage::commit::batch::Batch;
use crate::storage::error::StorageError;
use crate::storage::key_value::KeyValue;
use bytes::Bytes;

/// A copy of at least this age counts as [late](crate::replica::OnLateCopy). A younger copy has merely arrived ahead of
/// the normal replication of the same write.
const LATE_MS: u64 = 1000;

/// A copy that comes from another node.
enum Incoming {
    Whole(Object<Held>),
    Metadata(Metadata),
}

/// The rules for merging one copy.
#[derive(Clone, Copy)]
pub(super) struct Terms {
    /// The GC watermark of the copy's source when the copy was read.
    pub(super) gc_watermark: Hlc,
    /// Whether the coordinator that sends the copy has just written it.
    pub(super) is_put: bool,
    pub(super) conflict: Conflict,
    /// The home node for which this node acts as a fallback node.
    pub(super) home: Option<NodeTag>,
}

/// The state of a record before and after a merge that changed it.
struct Merged {
    before: Object<Held>,
    after: Record,
}

impl Replica {
    /// Merges another replica's copy. The copy replaces a damaged record, whose slot is then rebuilt. `gc_watermark` is
    /// the source's watermark when it read the copy. If this home node's own watermark is higher, the copy may contain
    /// data that was garbage-collected here. The merge then fails with [`Refusal::Old`] and changes nothing.
    pub fn merge(
        &self,
        batch: &mut Batch,
        key: &StorageKey,
        object: Object,
        gc_watermark: Hlc,
        conflict: Conflict,
        home: Option<NodeTag>,
    ) -> Result<(), Refusal> {
        self.merge_whole(batch, key, object, Terms { gc_watermark, is_put: false, conflict, home })
    }

    /// Like [`Replica::merge`], for a copy that is still encoded. This takes much less memory for a large collection.
    /// Fails with [`Refusal::Malformed`] if the copy cannot be decoded.
    ///
    /// `is_put` means that a coordinator has just written the copy. A new write must be above every watermark.
    /// Otherwise a node could mistake it for garbage-collected data, or could garbage-collect a later write that
    /// supersedes it before all replicas have that later write. Home and fallback nodes refuse a write that is too old
    /// with [`Refusal::Behind`], and change nothing.
    pub fn merge_encoded(
        &self,
        batch: &mut Batch,
        key: &StorageKey,
        object: &Bytes,
        (gc_watermark, is_put): (Hlc, bool),
        conflict: Conflict,
        home: Option<NodeTag>,
    ) -> Result<(), Refusal> {
        self.merge_bytes(batch, key, object, Terms { gc_watermark, is_put, conflict, home })
    }

    /// Like [`Replica::merge_encoded`], for a copy without its values. Fails with [`Refusal::Lacks`], and changes
    /// nothing, if this node lacks one of them.
    pub fn merge_metadata(
        &self,
        batch: &mut Batch,
        key: &StorageKey,
        head: Metadata,
        (gc_watermark, is_put): (Hlc, bool),
        conflict: Conflict,
        home: Option<NodeTag>,
    ) -> Result<(), Refusal> {
        let terms = Terms { gc_watermark, is_put, conflict, home };
        self.begin_merge(batch, key, &head, terms)?;
        let bytes = head.encoded_bytes() + head.value_bytes();
        self.merge_locked(batch, key, (Incoming::Metadata(head), bytes), terms)
    }

    /// Accepts a copy without reading its members if the local copy already includes it. `includes_it` decides that
    /// from the local copy's summary. In that case, the batch waits for the local copy's commit and adds a hint for
    /// `home`.
    pub fn merge_included(
        &self,
        batch: &mut Batch,
        key: &StorageKey,
        home: Option<NodeTag>,
        includes_it: impl Fn(&Summary) -> bool,
    ) -> Result<bool, StorageError> {
        let is_indexed = self.inspect_index(key, |_| ()).is_some();
        let _held = self.hints.hold(key, home);
        let own = match is_indexed {
            true => self.store.edit_indexed(batch, key.as_bytes(), |own| Some((own.summary(key), Vec::new())))?,
            false => self.store.update(batch, key.as_bytes(), |own| {
                (own.and_then(|own| Record::decode(&own).ok()).map(|own| Summary::of(&own.object, key)), None)
            })?,
        };
        let is_included = own.as_ref().is_some_and(includes_it);
        if is_included {
            self.note_hint(batch, key, home, self.paged_bytes(key), wall_ms());
        }
        Ok(is_included)
    }

    fn merge_whole(&self, batch: &mut Batch, key: &StorageKey, object: Object, terms: Terms) -> Result<(), Refusal> {
        if object.encoded_bytes() <= inline_collection_bytes_max() || !object.has_members() {
            return self.merge_decoded(batch, key, object.into_held(), terms);
        }
        let encoded = object.to_bytes();
        drop(object);
        self.merge_bytes(batch, key, &encoded, terms)
    }

    fn merge_bytes(&self, batch: &mut Batch, key: &StorageKey, object: &Bytes, terms: Terms) -> Result<(), Refusal> {
        let lane = || &self.slow_merges[key.token().0 as usize % self.slow_merges.len()];
        let turn = is_slow_collection(object).then(|| lane().lock());
        if turn.is_some() && self.merge_without_decoding(batch, key, object, terms)? {
            return Ok(());
        }
        // Another node's blob references would be meaningless here.
        let copy = Object::<Held>::decode(object).ok().filter(|copy| copy.apart().next().is_none());
        let copy = copy.ok_or(Refusal::Malformed)?;
        if terms.is_put && terms.home.is_none() && self.merge_deletion(batch, key, (&copy, object), terms.gc_watermark)
        {
            return Ok(());
        }
        self.merge_decoded(batch, key, copy, terms)
    }

    /// Runs the checks and bookkeeping that precede every merge. Fails if the copy must be refused.
    pub(super) fn begin_merge<V: Value>(
        &self,
        batch: &mut Batch,
        key: &StorageKey,
        copy: &Object<V>,
        terms: Terms,
    ) -> Result<(), Refusal> {
        self.hear(copy);
        if terms.home.is_none() && !self.can_evaluate(terms.gc_watermark) {
            return Err(Refusal::Rebuilding);
        }
        if !terms.is_put && copy.highest().ms() + LATE_MS < self.clock.now_ms() {
            self.report_late_copy(key);
        }
        batch.removing(self.may_use_reserve(key, copy, terms.is_put));
        Ok(())
    }

    /// Merges a slow collection directly from its encoding. Returns false, and changes nothing, if it has to be
    /// decoded.
    #[cold]
    fn merge_without_decoding(
        &self,
        batch: &mut Batch,
        key: &StorageKey,
        object: &Bytes,
        terms: Terms,
    ) -> Result<bool, Refusal> {
        let (flushed, now_ms) = (self.flushes.version(), self.clock.now_ms());
        let Some(mut copy) = Encoded::read(object).filter(|copy| self.is_current(key, copy.header(), now_ms)) else {
            return Ok(false);
        };
        self.begin_merge(batch, key, copy.sample(), terms)?;
        if self.paged_bytes(key) > inline_collection_bytes_max() {
            // A copy that shares no history with the local one probably replaces it, and that is slow to do as a
            // difference.
            let is_related = |own: &Outline| copy.sample().siblings.iter().any(|one| own.context.covers(&one.dot));
            let difference = |own: &Outline| is_related(own).then(|| copy.difference(key, own))?;
            return Ok(self.merge_as_difference(batch, key, (copy.sample(), difference), terms).is_some());
        }
        if self.store.has_index(key.as_bytes()) || self.damaged_values.has(key) {
            return Ok(false);
        }
        let old = self
            .store
            .get_without_deltas(key.as_bytes())
            .map_err(|error| refusal("could not read a record", &error))?;
        // If the key was deleted before any of the incoming members were written, the deletion cannot affect them.
        let is_superseded = |Record { object, .. }: Record| {
            !object.has_value()
                && object.context.highest() < copy.header().lowest()
                && object.lifetime <= copy.header().past().lifetime
        };
        if old.as_ref().is_some_and(|old| is_large_collection(old) || !Record::decode(old).is_ok_and(is_superseded)) {
            return Ok(false);
        }
        // Merging the sample is enough: it is refused whenever the whole copy would be, and a merge drops the same
        // tombstones from both.
        let Ok(Some(Merged { before, after })) =
            self.merged(key, old.as_ref(), Incoming::Whole(copy.sample().clone()), terms)
        else {
            return Ok(false);
        };
        if after.object != *copy.sample() {
            copy.drop_tombstones();
        }
        if after.object != *copy.sample() {
            return Ok(false);
        }
        copy.set_actor_epoch(after.actor_epoch);
        let digest = copy.summary(key).digest;
        let note = || self.note_change_from(key, (&before, Share::of(key, &before)), (&after.object, Some(digest)));
        let _held = self.hints.hold(key, terms.home);
        let stored = self.store.put_paged(batch, key.as_bytes(), (&copy, delta::hash(object)), old, note);
        if !stored.map_err(|error| refusal("could not store a copy", &error))? {
            return Ok(false);
        }
        self.drop_flushed_since(flushed, batch, key);
        self.note_hint(batch, key, terms.home, object.len(), terms.home.map_or(0, |_| wall_ms()));
        Ok(true)
    }

    /// The caller holds the key's lock in `slow_merges` if the copy is a slow collection.
    fn merge_decoded(
        &self,
        batch: &mut Batch,
        key: &StorageKey,
        copy: Object<Held>,
        terms: Terms,
    ) -> Result<(), Refusal> {
        self.begin_merge(batch, key, &copy, terms)?;
        let terms =
            if is_broken(Mutation::MergeDropsSibling) { Terms { conflict: Conflict::Newest, ..terms } } else { terms };
        let bytes = copy.encoded_bytes();
        let is_slow = bytes > inline_collection_bytes_max() && copy.has_members();
        let is_large = self.paged_bytes(key) > whole_bytes_max();
        if is_large && !terms.is_put && !self.is_incomplete(key) {
            let theirs = Summary::of(&copy, key);
            if self.merge_included(batch, key, terms.home, |own| own.includes(&theirs) && !theirs.includes(own))
                == Ok(true)
            {
                return Ok(());
            }
        }
        // A copy from a node that has never seen this collection removes nothing, so a difference is much smaller.
        let is_unseen =
            |own: &Indexed| own.context().entries().iter().all(|(actor, _)| copy.context.get(actor).is_none());
        let only_adds = is_large && copy.has_members() && self.inspect_index(key, is_unseen) == Some(true);
        if self.has_index(key)
            && terms.home.is_none()
            && !only_adds
            && self.merge_over_index(batch, key, &copy, terms.conflict)
        {
            return Ok(());
        }
        if self.paged_bytes(key) > inline_collection_bytes_max() {
            let is_current = |other: &Indexed| self.is_current(key, other, self.clock.now_ms());
            let difference = |own: &Outline| Indexed::of_object(&copy, None).filter(is_current)?.difference(key, own);
            if self.merge_as_difference(batch, key, (&copy, difference), terms).is_some() {
                return Ok(());
            }
        } else if is_slow {
            let seen = self.store.get(key.as_bytes()).map_err(|error| refusal("could not read a record", &error))?;
            return self.merge_beforehand(batch, key, seen, (copy, bytes), terms);
        }
        self.merge_locked(batch, key, (Incoming::Whole(copy), bytes), terms)
    }

    /// Merges a copy into a large collection by applying their difference. Returns `None`, and changes nothing, if the
    /// whole collections have to be merged.
    #[cold]
    fn merge_as_difference(
        &self,
        batch: &mut Batch,
        key: &StorageKey,
        (copy, difference): (&Object<Held>, impl FnOnce(&Outline) -> Option<Difference>),
        terms: Terms,
    ) -> Option<()> {
        if terms.is_put && copy.is_stable(self.collectable_up_to()) {
            return None;
        }
        self.store.load_index(key.as_bytes()).ok()?;
        let outline = self.outline(key)?;
        let difference = difference(&outline)?;
        self.merge_difference(batch, key, (&outline, difference), terms.gc_watermark, terms.home).map(drop)
    }

    /// Builds the new record from the `seen` one without holding the key's lock (optimistic concurrency control).
    #[cold]
    fn merge_beforehand(
        &self,
        batch: &mut Batch,
        key: &StorageKey,
        seen: Option<Bytes>,
        (copy, bytes): (Object<Held>, usize),
        terms: Terms,
    ) -> Result<(), Refusal> {
        let flushed = self.flushes.version();
        let merged = self.merged(key, seen.as_ref(), Incoming::Whole(copy.clone()), terms)?;
        let made = merged.as_ref().map(|merged @ Merged { before, after }| {
            (merged, Share::of(key, before), after.object.digest(key), keyed(key, after))
        });
        let stored = self.store_merged(batch, key, (terms.home, bytes, flushed), |old| match made {
            _ if old != seen => (Err(Refusal::Lacks), None),
            None => (Ok(()), None),
            Some((Merged { before, after }, share, new_digest, keyed)) => {
                self.note_change_from(key, (before, share), (&after.object, Some(new_digest)));
                self.damaged_values.remove(key);
                (Ok(()), Some(keyed))
            }
        });
        match stored {
            Err(Refusal::Lacks) => self.merge_locked(batch, key, (Incoming::Whole(copy), bytes), terms),
            stored => stored,
        }
    }

    fn merge_locked(
        &self,
        batch: &mut Batch,
        key: &StorageKey,
        (copy, bytes): (Incoming, usize),
        terms: Terms,
    ) -> Result<(), Refusal> {
        self.store_merged(batch, key, (terms.home, bytes, self.flushes.version()), |old| {
            match self.merged(key, old.as_ref(), copy, terms) {
                Ok(Some(Merged { before, after })) => {
                    self.note_change(key, &before, &after.object);
                    self.damaged_values.remove(key);
                    (Ok(()), Some(keyed(key, &after)))
                }
                unchanged => (unchanged.map(drop), None),
            }
        })
    }

    /// Changes a record, and adds a hint of `bytes` if the copy is kept for a `home` node. `flushed` is the version of
    /// the flush vectors from before the merge.
    fn store_merged(
        &self,
        batch: &mut Batch,
        key: &StorageKey,
        (home, bytes, flushed): (Option<NodeTag>, usize, u64),
        change: impl FnOnce(Option<Bytes>) -> (Result<(), Refusal>, Option<KeyValue>),
    ) -> Result<(), Refusal> {
        let _held = self.hints.hold(key, home);
        self.store
            .update(batch, key.as_bytes(), change)
            .map_err(|error| refusal("could not store a copy", &error))??;
        self.drop_flushed_since(flushed, batch, key);
        // Only a hint needs the time.
        self.note_hint(batch, key, home, bytes, home.map_or(0, |_| wall_ms()));
        Ok(())
    }

    /// Removes the counter tombstones that `held` lacks because this node has collected them or would do so. Otherwise,
    /// home nodes that collect at different times would send them back and forth.
    pub(super) fn drop_settled(&self, copy: &mut Object<Held>, held: &Object<Held>) {
        if has_tracked(&copy.context) {
            let settled = self.settled_watermark();
            copy.siblings
                .retain(|sibling| !sibling.is_settled_tombstone(settled) || held.sibling(&sibling.dot).is_some());
        }
    }

    /// Merges a copy with a record. Returns `None` if the record does not change.
    fn merged(
        &self,
        key: &StorageKey,
        old: Option<&Bytes>,
        copy: Incoming,
        Terms { gc_watermark, is_put, conflict, home }: Terms,
    ) -> Result<Option<Merged>, Refusal> {
        let own_gc_watermark = if home.is_none() { self.gc_watermark() } else { Hlc(0) };
        let read = old.map(Record::decode).transpose();
        let damaged =
            read.as_ref().map_err(|damage| self.note_damage(key, damage)).is_err() || self.damaged_values.has(key);
        let mut record = read.ok().flatten().filter(|_| !damaged).unwrap_or_default();
        let with_flushed = self.flushes.drop_flushed_keeping(key.database(), &mut record.object);
        let mut object = match copy {
            Incoming::Whole(object) => object,
            Incoming::Metadata(head) => record.object.with_values(head).ok_or(Refusal::Lacks)?,
        };
        self.flushes.drop_flushed(key.database(), &mut object);
        let (held, stored) = (&record.object, with_flushed.as_ref().unwrap_or(&record.object));
        let is_behind = is_put && object.is_stable(self.collectable_up_to()) && held.would_change(&object);
        let is_behind = is_behind && !crate::replica::accepts_stable_timestamps();
        if is_behind {
            return Err(Refusal::Behind);
        }
        let is_old = gc_watermark < own_gc_watermark && object.has_forgotten(own_gc_watermark, held);
        let is_old = is_old && !is_broken(Mutation::OldCopiesTaken);
        if is_old {
            return Err(Refusal::Old);
        }
        let without_counts = is_broken(Mutation::CountsReplaced).then(|| {
            let mut held = held.clone();
            let shared =
                held.siblings.iter_mut().filter(|own| object.siblings.iter().any(|other| other.dot == own.dot));
            shared.for_each(|sibling| sibling.increments.clear());
            held
        });
        let held = without_counts.as_ref().unwrap_or(held);
        let mut merged = held.merged(object, conflict);
        if merged.has_members() {
            merged.end_expired(self.clock.now_ms());
        }
        if merged.may_have_garbage() {
            merged.drop_reaped(own_gc_watermark, self.clock.expiry_margin_ms(own_gc_watermark), stored);
            self.drop_settled(&mut merged, stored);
        }
        let brings_only_past = stored.siblings.is_empty()
            && !merged.has_value()
            && merged.is_garbage(own_gc_watermark, self.clock.expiry_margin_ms(own_gc_watermark));
        if !damaged && ((merged == *stored && old.is_some()) || brings_only_past) {
            return Ok(None);
        }
        if damaged {
            self.report_replaced(key).map_err(|error| refusal("could not replace a damaged record", &error))?;
        }
        let after = Record { actor_epoch: record.actor_epoch, object: merged };
        Ok(Some(Merged { before: with_flushed.unwrap_or(record.object), after }))
    }
}

#[cfg(test)]
pub(super) mod tests;
