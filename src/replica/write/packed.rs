//! A home node's reads, writes and merges of [packed](crate::domain::object::packed) records, which are not decoded.
//!
//! # Contract
//! Records, outcomes, Merkle trees and key counters are the same as after decoding; the tests run both. If the
//! key has expired, or anything was flushed or may be garbage-collected, these functions change nothing, and the record
//! is decoded.

use super::increment::Reading;
use super::update::unchanged;
use super::{Stored, WriteTerms, Written};
use crate::domain::causality::{Context, Dot, Hlc};
use crate::domain::collection::{EncodedReply, Query, Request};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::domain::object::counter::Entry;
use crate::domain::object::delta::PatchedDelta;
use crate::domain::object::digest::Digest;
use crate::domain::object::packed::part::{Spliced, Untouched};
use crate::domain::object::packed::string::SoleString;
use crate::domain::object::packed::{Packed, Totals};
use crate::domain::object::record::{self, Record, summed_behind, whole_behind};
use crate::domain::object::request::actor_of;
use crate::domain::object::summary::Summary;
use crate::domain::object::value::Held as StoredValue;
use crate::domain::object::{Object, Sibling, paged_bytes_min, patch};
use crate::domain::update::{self, Content, Evaluated, Update};
use crate::dynamo::message::operation::{Basis, Counted, Edit, EditResult, Edited, Put, Work};
use crate::replica::Replica;
use crate::replica::summary::share::Share;
use crate::runtime::memory_budget::BUDGETED_BYTES_MIN;
use crate::storage::commit::batch::Batch;
use crate::storage::key_value::KeyValue;
use crate::util::codec::diff::Copies;
use crate::util::simulated::is_simulated;
use bytes::Bytes;
use smallvec::SmallVec;

/// What a new record changes in the Merkle trees and key counters.
#[derive(Clone, Copy)]
pub(super) struct PackedChange {
    pub(super) before: Share,
    pub(super) after: Share,
    /// The size of the old values, if none remains.
    freed_bytes: usize,
}

impl PackedChange {
    #[inline]
    fn new(before: Share, after: &Totals) -> PackedChange {
        PackedChange { before, after: Share::of_packed(after), freed_bytes: 0 }
    }
}

#[inline]
fn share(key: &StorageKey, held: Option<&Packed<&[u8]>>) -> Share {
    held.map(|held| Share::of_packed(&held.totals(key))).unwrap_or_default()
}

/// A key that is absent or holds one string.
struct OldString<'a> {
    held: Option<Packed<&'a [u8]>>,
    /// The epoch of the actor to write under, if there is one.
    epoch: Option<Hlc>,
}

impl OldString<'_> {
    #[inline]
    fn highest(&self) -> Hlc {
        self.held.as_ref().map(Packed::highest).unwrap_or_default()
    }

    /// Builds the record in which `write` has left `new`. An increment does not enter the context.
    #[inline]
    fn replace(
        &self,
        key: &StorageKey,
        (new, write, is_increment): (&SoleString<'_>, Dot, bool),
        note: impl FnOnce(PackedChange, Copies),
    ) -> (Stored, KeyValue) {
        let (mut context, mut totals): (Context, _) =
            (self.held.as_ref().map(Packed::context).unwrap_or_default(), Totals::default());
        context.add(if is_increment { new.dot } else { write });
        let keyed = whole_behind(key.as_bytes(), Some(write.actor.actor_epoch), new.bytes(&context), |out| {
            totals = new.encode(key, (&context, write.hlc), out);
        });
        let keyed = KeyValue::new(keyed, key.as_bytes().len());
        note(PackedChange::new(share(key, self.held.as_ref()), &totals), Copies::default());
        (Stored::whole(&keyed, context), keyed)
    }
}

impl Replica {
    /// Returns the record that [`Replica::read_as_home`] would decode, if there is one, and the result of calling
    /// `look` on it.
    pub fn read_packed<T: Default>(
        &self,
        key: &StorageKey,
        look: impl FnOnce(&Bytes, &Packed<&[u8]>) -> T,
    ) -> Option<(Option<Bytes>, T)> {
        if self.is_incomplete(key) || self.has_index(key) {
            return None;
        }
        let Some(record) = self.store.get_without_deltas(key.as_bytes()).ok()? else {
            return Some((None, T::default()));
        };
        let (_, held) = (record.len() < BUDGETED_BYTES_MIN).then(|| record::packed(&record))??;
        let found = self.flushes.spares(key.database(), held.lowest()).then(|| look(&record, &held))?;
        drop(held);
        Some((Some(record), found))
    }

    #[inline]
    fn old_string<'a>(&self, key: &StorageKey, old: Option<&'a Bytes>, terms: WriteTerms) -> Option<OldString<'a>> {
        let Some(old) = old else { return Some(OldString { held: None, epoch: terms.epoch }) };
        let (kept, held) = self.current(key, old, terms.now_ms).filter(|(_, held)| held.kind().is_none())?;
        Some(OldString { held: Some(held), epoch: terms.epoch.or(kept) })
    }

    /// The timestamp and the actor of the next write to a string.
    #[inline]
    fn next_write(&self, old: &OldString<'_>, now_ms: u64) -> Option<Dot> {
        let (hlc, actor_epoch) = self.name(old.epoch, now_ms, old.highest()).ok()?;
        Some(Dot { hlc, actor: actor_of(self.tag, actor_epoch) })
    }

    /// Evaluates a plain `SET` of a key that is absent or holds one string.
    #[inline]
    pub(super) fn put_string(
        &self,
        (key, old): (&StorageKey, Option<&Bytes>),
        put: &Put,
        terms: WriteTerms,
        note: impl FnOnce(PackedChange, Copies),
    ) -> Option<Written> {
        let Put { value: Some(value), expiry, basis: Basis::Local, id: None } = put else { return None };
        let old = self.old_string(key, old, terms)?;
        let write = self.next_write(&old, terms.now_ms)?;
        let new = self.overwriting((key, &old), write, value, *expiry);
        let (stored, new) = old.replace(key, (&new, write, false), note);
        Some((Ok(stored), Some(new)))
    }

    /// The sibling that a write puts in place of the old one.
    #[inline]
    fn overwriting<'a>(
        &self,
        (key, old): (&StorageKey, &OldString<'_>),
        write: Dot,
        value: &'a [u8],
        expiry: Option<u64>,
    ) -> SoleString<'a> {
        if is_simulated() {
            crate::replica::inspection::note_overwritten(key, write, (value, expiry), old.held.as_ref());
        }
        SoleString::new(write, self.tag, value, expiry)
    }

    /// Evaluates `SET NX`, `EXPIRE` and similar commands on such a key, if no other copy was read.
    pub(super) fn update_string(
        &self,
        (key, old): (&StorageKey, Option<&Bytes>),
        edit: &Edit,
        (reading, terms @ WriteTerms { now_ms, .. }): (&Reading, WriteTerms),
        note: impl FnOnce(PackedChange, Copies),
    ) -> Option<Written> {
        let (Work::Update(requests), None) = (&edit.work, &edit.seen) else { return None };
        let needs_decoding = |request: &update::Request| {
            request.needs_value || (request.frees_space && !self.sets_deadline(&request.arguments))
        };
        if requests.iter().any(needs_decoding) || !reading.is_only(old) || !self.can_evaluate(reading.gc_watermark) {
            return None;
        }
        let (old, mut state) = (self.old_string(key, old, terms)?, update::KeyState::default());
        if let Some(held) = &old.held {
            (state.content, state.expiry) = (Content::String(Bytes::new()), held.register().1);
        }
        let Evaluated { replies, update, .. } = self.evaluate_on(state, requests, now_ms).ok()?;
        // As in a decoded edit, a new actor takes a timestamp of its own.
        let next_write = || {
            let actor = self.actor(old.epoch, now_ms, old.highest()).ok()?;
            Some(Dot { hlc: self.timestamp(now_ms, old.highest()).ok()?, actor })
        };
        let (write, new) = match &update {
            Update::Keep => return Some((Err(unchanged(replies)), None)),
            Update::Put(value, expiry) => {
                next_write().map(|write| (write, self.overwriting((key, &old), write, value, *expiry)))?
            }
            Update::Expire(expiry) => {
                let held = old.held.as_ref()?;
                if held.value_bytes() >= patch::patched_bytes_min() {
                    self.store.expect_edit(key.as_bytes());
                }
                let (mut new, write) = (held.sole_string(), next_write()?);
                new.register = (write.hlc, *expiry);
                (write, new)
            }
            _ => return None,
        };
        let (mut stored, new) = old.replace(key, (&new, write, false), note);
        let result = EditResult::Replies(replies);
        stored.edited = Some(Box::new(Edited { result, context: stored.context.clone(), entry: None }));
        Some((Ok(stored), Some(new)))
    }

    /// Evaluates `INCR` and similar commands on such a key at a complete home node, if no other copy was read.
    pub(super) fn increment_string(
        &self,
        (key, old): (&StorageKey, Option<&Bytes>),
        amounts: &[i64],
        (reading, terms): (&Reading, WriteTerms),
        note: impl FnOnce(PackedChange, Copies),
    ) -> Option<Written> {
        let is_read = terms.at_home && reading.is_only(old) && self.can_evaluate(reading.gc_watermark);
        let is_tracked = self.tracks_increments(key.database());
        if !is_read || is_tracked || self.is_incomplete(key) || is_broken(Mutation::CountsUnderOldName) {
            return None;
        }
        let old = self.old_string(key, old, terms)?;
        let write = self.next_write(&old, terms.now_ms)?;
        let mut new = old.held.as_ref().map_or_else(|| SoleString::counter(write, self.tag), Packed::sole_string);
        let numbers = new.increment(amounts, write)?;
        let (is_revision, mut digits) = (self.is_ordered(key.database()), itoa::Buffer::new());
        if is_revision {
            let value = digits.format(numbers.iter().rev().find_map(|number| *number)?).as_bytes();
            new = self.overwriting((key, &old), write, value, new.register.1);
        }
        let entry = Entry { sibling: new.dot, actor: write.actor, hlc: write.hlc };
        let (mut stored, new) = old.replace(key, (&new, write, !is_revision), note);
        stored.counted = Some(Box::new(Counted { numbers, context: stored.context.clone(), entry }));
        Some((Ok(stored), Some(new)))
    }

    /// Runs an edit on the [part](crate::domain::object::packed::part) of a packed collection that it needs, if the
    /// quorum read has found only this record.
    pub(super) fn edit_part(
        &self,
        (key, old): (&StorageKey, &Bytes),
        edit: &Edit,
        (reading, terms @ WriteTerms { at_home, epoch, now_ms, .. }): (&Reading, WriteTerms),
        note: impl FnOnce(PackedChange, Copies),
    ) -> Option<Written> {
        // The limits on collections are checked on the part alone, so the result has to stay far below them.
        let needs_all =
            edit.seen.is_some() || matches!(edit.work, Work::Resolve { .. }) || edit.bytes() >= paged_bytes_min();
        if !reading.is_only(Some(old)) || needs_all || !at_home || self.is_incomplete(key) {
            return None;
        }
        let (actor_epoch, held) = self.current(key, old, now_ms).filter(|(_, held)| held.kind().is_some())?;
        let before = share(key, Some(&held));
        let (object, mut rest) = held.split(old, now_ms);
        let reading = Reading { gc_watermark: reading.gc_watermark, of_home: reading.of_home, ..Reading::default() };
        let mut part = Record { actor_epoch: epoch.or(actor_epoch), object };
        let made = match self.apply_edit((key, &mut part, Some(&mut rest)), edit, reading, terms) {
            Ok(edited) => edited,
            Err(refused) => return Some((Err(refused), None)),
        };
        let (new, change, copies) = self.splice((key, old), before, &rest, &part)?;
        note(change, copies);
        let Stored { object, bytes, context, .. } = Stored::whole(&new, part.object.context);
        Some((Ok(Stored { object, bytes, context, ..made }), Some(new)))
    }

    /// Builds the record of an edited collection. Also returns the ranges of the old object that it has kept.
    #[inline]
    fn splice(
        &self,
        (key, old): (&StorageKey, &Bytes),
        before: Share,
        rest: &Untouched,
        part: &Record,
    ) -> Option<(KeyValue, PackedChange, Copies)> {
        let Spliced { keyed, totals, copies } = rest.splice(key, part);
        let new = KeyValue::new(keyed, key.as_bytes().len()).spliced_from(old, &copies);
        let change = match totals {
            Some(totals) => PackedChange::new(before, &totals),
            None => {
                let whole = Record::decode_unchecked(&new.shared_value()?).ok()?.object;
                let freed_bytes = if whole.has_value() { 0 } else { record::packed_unchecked(old)?.value_bytes() };
                PackedChange { before, after: Share::of(key, &whole), freed_bytes }
            }
        };
        Some((new, change, copies))
    }

    /// Like [`Replica::merge_changes`], if a home node's copy has the digest `base`. Returns whether it has stored the delta.
    pub(super) fn merge_delta(
        &self,
        batch: &mut Batch,
        key: &StorageKey,
        (base, delta): (Digest, &PatchedDelta),
        now_ms: u64,
    ) -> bool {
        if self.has_index(key) || delta.has_patches() {
            return false;
        }
        let flushed = self.flushes.version();
        let merge = |old: Bytes| {
            let (actor_epoch, held) = self.current(key, &old, now_ms).filter(|(_, held)| held.kind().is_some())?;
            let before = Some(share(key, Some(&held))).filter(|before| before.digest == base)?;
            let (object, mut rest) = held.split(&old, now_ms);
            let part = Record { actor_epoch, object: rest.apply(object, delta.clone().resolve(&|_| None)?)? };
            let (new, change, _) = self.splice((key, &old), before, &rest, &part)?;
            self.note_packed(key, change);
            self.flushes.seen.note(key.database(), delta.unpatched(), self.tag);
            Some(new)
        };
        let merged = self
            .store
            .update(batch, key.as_bytes(), |old| old.and_then(merge).map_or((false, None), |new| (true, Some(new))));
        self.drop_flushed_since(flushed, batch, key);
        merged.unwrap_or(false)
    }

    /// Evaluates a read-only command on a packed collection, as of `at_ms`. Returns `None` if the record has to be decoded.
    pub fn answer_packed(
        &self,
        record: &Bytes,
        held: &Packed<&[u8]>,
        request: &Request,
        at_ms: u64,
    ) -> Option<EncodedReply> {
        (held.is_live(at_ms) && request.query == Query::Command)
            .then(|| held.answer(record, request, self.evaluator.get()?, at_ms))?
    }

    /// Like [`Replica::merge_encoded`], for a put that has seen all of a home node's copy. Returns whether it has
    /// stored it.
    pub(in crate::replica) fn merge_packed(
        &self,
        batch: &mut Batch,
        key: &StorageKey,
        copy: (&[u8], Hlc),
        now_ms: u64,
    ) -> bool {
        self.store_packed(batch, key, copy, None, now_ms, &|| true)
    }

    /// Stores a draft, which is an object or a patch, if the local copy has the digest `base` and `admit` then agrees.
    /// Returns whether it has. `admit` runs under the key's lock, when nothing else can refuse the draft any more.
    pub(in crate::replica) fn accept_packed(
        &self,
        batch: &mut Batch,
        key: &StorageKey,
        (draft, gc_watermark): (&[u8], Hlc),
        base: Digest,
        now_ms: u64,
        admit: &dyn Fn() -> bool,
    ) -> bool {
        patch::expanded_bytes(draft).unwrap_or(draft.len()) < BUDGETED_BYTES_MIN
            && !self.is_incomplete(key)
            && self.store_packed(batch, key, (draft, gc_watermark), Some(base), now_ms, admit)
    }

    /// Stores a copy as it was received. It may be a patch only if it has a `base`.
    fn store_packed(
        &self,
        batch: &mut Batch,
        key: &StorageKey,
        (object, gc_watermark): (&[u8], Hlc),
        base: Option<Digest>,
        now_ms: u64,
        admit: &dyn Fn() -> bool,
    ) -> bool {
        self.trees.prefetch(key);
        let (flushed, whole) = (self.flushes.version(), Packed::of(object));
        if whole.is_none() && !(base.is_some() && patch::is_patch(object)) {
            return false;
        }
        if !self.can_evaluate(gc_watermark) || self.has_index(key) || self.damaged_values.has(key) {
            return false;
        }
        let merge = |old: Option<Bytes>| {
            let held = match &old {
                Some(old) => Some(self.current(key, old, now_ms)?),
                None => None,
            };
            let (kept, held) = held.as_ref().map_or((None, None), |(kept, held)| (*kept, Some(held)));
            let before = share(key, held);
            if base.is_some_and(|base| base != before.digest) {
                return None;
            }
            let mut patched = Vec::new();
            let copy = match &whole {
                Some(copy) => copy,
                None => {
                    self.store.expect_edit(key.as_bytes());
                    patched.reserve(patch::expanded_bytes(object)?);
                    patch::apply_into(held?.bytes(), object, &mut patched)?;
                    &Packed::of(&patched)?
                }
            };
            let (settled, mut unseen) = (self.collectable_up_to(), SmallVec::<[(Hlc, _); 2]>::new());
            let is_newer = match (held, copy.register()) {
                (Some(held), _) => copy.supersedes(held, base.is_some(), |hlc, writer| unseen.push((hlc, writer))),
                (None, (set, at)) => {
                    unseen.extend(copy.writes());
                    at.is_none() || set > settled
                }
            };
            // A draft may add no sibling, but only an increment or a deadline.
            let oldest = unseen.first().map(|(hlc, _)| *hlc).or_else(|| base.map(|_| copy.highest()))?;
            if !is_newer || oldest <= settled || !self.is_packed_current(key, copy, now_ms) || !admit() {
                return None;
            }
            self.observe_timestamp(now_ms, copy.highest(), || unseen.last().map(|(_, writer)| *writer));
            for (hlc, writer) in unseen.iter().filter(|(_, writer)| *writer != self.tag) {
                self.flushes.seen.raise(key.database(), *writer, *hlc);
            }
            held.inspect(|held| copy.derive_sum(held));
            let change = PackedChange::new(before, &copy.totals(key));
            let (header, bytes) = ((kept, copy.sum()), copy.bytes());
            let new = summed_behind(key.as_bytes(), header, bytes.len(), |out| out.extend_from_slice(bytes));
            self.note_packed(key, change);
            let new = KeyValue::new(new, key.as_bytes().len());
            Some(match (&old, &whole) {
                (Some(old), None) => new.spliced_from(old, &patch::copies(object)),
                _ => new,
            })
        };
        batch.removing(false);
        let merged =
            self.store.update(batch, key.as_bytes(), |old| merge(old).map_or((false, None), |new| (true, Some(new))));
        self.drop_flushed_since(flushed, batch, key);
        // The general path will hit the same error and report it.
        merged.unwrap_or(false)
    }

    /// Like [`Replica::merge_packed`], for a copy that is a single tombstone.
    pub(super) fn merge_deletion(
        &self,
        batch: &mut Batch,
        key: &StorageKey,
        (copy, encoded): (&Object<StoredValue>, &[u8]),
        gc_watermark: Hlc,
    ) -> bool {
        let [Sibling { dot, value: None, name: None, .. }] = copy.siblings[..] else { return false };
        self.trees.prefetch(key);
        let (flushed, now_ms) = (self.flushes.version(), self.clock.now_ms());
        if !self.can_evaluate(gc_watermark) || self.has_index(key) || self.damaged_values.has(key) {
            return false;
        }
        let merge = |old: Bytes| {
            let (kept, held) = self.current(key, &old, now_ms)?;
            let is_new = dot.hlc > held.highest() && dot.hlc > self.collectable_up_to();
            if !is_new || !held.is_seen_by(copy) {
                return None;
            }
            self.observe_timestamp(now_ms, copy.highest(), || copy.latest_writer());
            self.update_summaries(key, &share(key, Some(&held)), &Share::of(key, copy));
            self.gc_candidates.note_freed(held.value_bytes());
            self.flushes.seen.note(key.database(), copy, self.tag);
            let new = whole_behind(key.as_bytes(), kept, encoded.len(), |out| out.extend_from_slice(encoded));
            Some(KeyValue::new(new, key.as_bytes().len()))
        };
        batch.removing(true);
        let merged = self
            .store
            .update(batch, key.as_bytes(), |old| old.and_then(merge).map_or((false, None), |new| (true, Some(new))));
        self.drop_flushed_since(flushed, batch, key);
        merged.unwrap_or(false)
    }

    /// The [summary](Summary::with_string_expiry) of a packed record that has no field deadlines.
    pub fn summarize_packed(&self, key: &StorageKey, record: &[u8]) -> Option<Summary> {
        let (_, held) = record::packed(record)?;
        (!held.has_field_deadlines() && self.flushes.spares(key.database(), held.lowest())).then(|| held.summary(key))
    }

    /// Returns a record's actor epoch and packed object, unless the key has expired or something in it was flushed.
    #[inline]
    pub(super) fn current<'a>(
        &self,
        key: &StorageKey,
        record: &'a [u8],
        now_ms: u64,
    ) -> Option<(Option<Hlc>, Packed<&'a [u8]>)> {
        record::packed(record).filter(|(_, held)| self.is_packed_current(key, held, now_ms))
    }

    fn is_packed_current(&self, key: &StorageKey, object: &Packed<&[u8]>, now_ms: u64) -> bool {
        // Only the change of a decoded record reports the expired fields that it may erase.
        let reports_expiry = object.has_expired_fields(now_ms) && self.expired.is_watched();
        object.is_live(now_ms) && !reports_expiry && self.flushes.spares(key.database(), object.lowest())
    }

    /// Like [`Replica::note_change`], for a packed record.
    pub(super) fn note_packed(&self, key: &StorageKey, change: PackedChange) {
        self.update_summaries(key, &change.before, &change.after);
        if change.freed_bytes > 0 {
            self.gc_candidates.note_freed(change.freed_bytes);
        }
    }
}

#[cfg(test)]
mod tests;
