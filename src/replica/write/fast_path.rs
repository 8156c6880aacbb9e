//! The replica's fast paths: a home node's most common reads and writes, performed on
//! [packed](crate::domain::object::packed) objects without decoding them.
//!
//! | Path | Handles |
//! |---|---|
//! | [`Replica::read_packed`] | a read of a small record |
//! | [`Replica::put_packed`] | a plain `SET` of a key that is absent or holds one string |
//! | [`Replica::update_packed`] | `SET NX` and similar commands on such a key |
//! | [`Replica::edit_packed`] | commands that write a few named members or their deadlines into a small collection |
//! | [`Replica::merge_packed`] | an incoming copy that has seen all of the local one, which is stored as received |
//! | [`Replica::accept_packed`] | a draft whose base is the local copy, which is checked and stored with one lookup |
//! | [`Replica::merge_deletion`] | an incoming tombstone that has seen all of the local copy |
//!
//! # Contract
//! Records, outcomes, Merkle trees and key counters are the same as on the general path; the tests run both. If
//! anything has expired, was flushed or may be garbage-collected, a fast path changes nothing and falls back to the
//! general path.

use super::edit::Change;
use super::update::unchanged;
use super::{NotStored, Stored, Written};
use crate::domain::causality::{Actor, Context, Dot, Hlc};
use crate::domain::collection::{
    self, AccessPattern, Collection, EncodedReply, Evaluation, Held, Kind, Member, Request, Write,
};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::domain::object::digest::Digest;
use crate::domain::object::field_expiry::FieldExpiry;
use crate::domain::object::packed::{Packed, PackedEdit, Totals, put_string, string_bytes};
use crate::domain::object::record::{self, whole_behind};
use crate::domain::object::summary::Summary;
use crate::domain::object::value::Held as StoredValue;
use crate::domain::object::{Object, Sibling, paged_bytes_min, patch};
use crate::domain::update::{self, Content, Evaluated, Update};
use crate::dynamo::message::operation::{Basis, EditResult, Edited, Put, Work};
use crate::replica::Replica;
use crate::replica::summary::share::Share;

use crate::runtime::memory_budget::BUDGETED_BYTES_MIN;
use crate::storage::commit::batch::Batch;
use crate::storage::key_value::KeyValue;
use crate::util::codec::diff::Copies;
use crate::util::simulated::is_simulated;
use bytes::Bytes;
use smallvec::SmallVec;

/// The maximum number of names in an edit, because each one takes a linear search through the members.
const NAMES_MAX: usize = 16;

/// The changes made by the commands so far, with at most one entry per member name.
#[derive(Default)]
struct Pending {
    /// The members that were put, and their deadlines.
    puts: SmallVec<[(Member, Option<u64>); 1]>,
    /// The new deadlines of stored fields.
    deadlines: Vec<(Bytes, Option<u64>)>,
}

impl Pending {
    /// A member and its deadline, as the next command sees them.
    #[inline]
    fn member(&self, name: &Bytes, record: &Bytes, held: &Packed<'_>) -> Option<(Member, Option<u64>)> {
        self.puts.iter().find(|(put, _)| put.name == name).cloned().or_else(|| {
            let (value, stored) = held.member(name)?;
            let deadline = self.deadlines.iter().find(|(own, _)| own == name).map_or(stored, |(_, new)| *new);
            Some((Member { name: name.clone(), value: record.slice_ref(value) }, deadline))
        })
    }

    /// Adds a change, or returns `None` if it needs the general path.
    #[inline]
    fn add(&mut self, change: collection::Change) -> Option<()> {
        let deadline = change.deadline();
        match change {
            collection::Change::Put(member) | collection::Change::PutExpiring(member, _) => {
                self.deadlines.retain(|(name, _)| *name != member.name);
                self.puts.retain(|(put, _)| put.name != member.name);
                self.puts.push((member, deadline));
            }
            collection::Change::Expire(name, _) => match self.puts.iter_mut().find(|(put, _)| put.name == name) {
                Some((_, own)) => *own = deadline,
                None => {
                    self.deadlines.retain(|(own, _)| *own != name);
                    self.deadlines.push((name, deadline));
                }
            },
            _ => return None,
        }
        Some(())
    }
}

/// The data needed to update the Merkle trees and key counters for a new packed record.
#[derive(Clone, Copy)]
pub(super) struct PackedChange {
    pub(super) before: Share,
    pub(super) after: Totals,
}

impl PackedChange {
    #[inline]
    fn new(key: &StorageKey, before: Option<&Packed<'_>>, after: Totals) -> PackedChange {
        PackedChange { before: before.map(|held| Share::of_packed(&held.totals(key))).unwrap_or_default(), after }
    }
}

impl Replica {
    /// Returns the record that [`Replica::read_as_home`] would decode, if there is one, and the result of calling
    /// `look` on it.
    pub fn read_packed<T: Default>(
        &self,
        key: &StorageKey,
        look: impl FnOnce(&Packed<'_>) -> T,
    ) -> Option<(Option<Bytes>, T)> {
        if self.is_incomplete(key) || self.has_index(key) {
            return None;
        }
        let Some(record) = self.store.get_without_deltas(key.as_bytes()).ok()? else {
            return Some((None, T::default()));
        };
        let (_, held) = (record.len() < BUDGETED_BYTES_MIN).then(|| record::packed(&record))??;
        let found = self.flushes.spares(key.database(), held.lowest()).then(|| look(&held))?;
        Some((Some(record), found))
    }

    /// The fast path of [`Replica::put`]. The caller holds the key's lock.
    pub(super) fn put_packed(&self, key: &StorageKey, old: Option<&Bytes>, put: &Put, now_ms: u64) -> Option<Written> {
        self.build_put(key, old, put, now_ms, |change| self.note_packed(key, change))
    }

    /// Builds the record of a put, and passes it to `note`.
    #[inline]
    pub(super) fn build_put(
        &self,
        key: &StorageKey,
        old: Option<&Bytes>,
        put: &Put,
        now_ms: u64,
        note: impl FnOnce(PackedChange),
    ) -> Option<Written> {
        let Put { value: Some(value), expiry, basis: Basis::Local, id: None } = put else { return None };
        let held = match old {
            Some(old) => Some(self.current(key, old, now_ms).filter(|(_, held)| held.kind().is_none())?),
            None => None,
        };
        let (kept, held) = held.as_ref().map_or((None, None), |(kept, held)| (*kept, Some(held)));
        let (hlc, actor_epoch) = self.name(kept, now_ms, held.map(Packed::highest).unwrap_or_default()).ok()?;
        let dot = Dot { hlc, actor: Actor { node: self.tag, actor_epoch } };
        if is_simulated() {
            crate::replica::inspection::note_overwritten(key, dot, put, held);
        }
        let (mut context, mut totals) = (held.map(Packed::context).unwrap_or_default(), Totals::default());
        context.add(dot);
        let new = whole_behind(key.as_bytes(), Some(actor_epoch), string_bytes(value, &context), |out| {
            totals = put_string(key, (dot, value, *expiry), &context, out);
        });
        let new = KeyValue::new(new, key.as_bytes().len());
        note(PackedChange::new(key, held, totals));
        Some((Ok(Stored::whole(&new, context)), Some(new)))
    }

    /// The fast path of [`Replica::edit`] for conditional puts, if no other copy was read. The caller holds the key's
    /// lock.
    pub(super) fn update_packed(
        &self,
        key: &StorageKey,
        old: Option<&Bytes>,
        Change { edit, reading, .. }: &Change<'_>,
        now_ms: u64,
    ) -> Option<Written> {
        let (Work::Update(requests), None, None) = (&edit.work, &edit.seen, &reading.record) else { return None };
        if requests.iter().any(|request| request.needs_value || request.frees_space)
            || !reading.object.is_empty()
            || !self.can_evaluate(reading.gc_watermark)
        {
            return None;
        }
        let mut state = update::KeyState::default();
        if let Some(old) = old {
            let (_, held) = self.current(key, old, now_ms).filter(|(_, held)| held.kind().is_none())?;
            (state.content, state.expiry) = (Content::String(Bytes::new()), held.register().1);
        }
        let Evaluated { replies, update } = self.evaluate_on(state, requests, now_ms).ok()?;
        let put = match update {
            Update::Keep => return Some((Err(unchanged(replies)), None)),
            Update::Put(value, expiry) => Put { value: Some(value), expiry, basis: Basis::Local, id: None },
            _ => return None,
        };
        let mut written = self.put_packed(key, old, &put, now_ms)?;
        if let Ok(stored) = &mut written.0 {
            let result = EditResult::Replies(replies);
            stored.edited = Some(Box::new(Edited { result, context: stored.context.clone(), entry: None }));
        }
        Some(written)
    }

    /// The fast path of [`Replica::edit`], if the quorum read has found only the local record. The caller holds the
    /// key's lock.
    pub(super) fn edit_packed(
        &self,
        key: &StorageKey,
        old: &Bytes,
        change: &Change<'_>,
        now_ms: u64,
    ) -> Option<Written> {
        self.build_edit(key, old, change, now_ms, None, |change| self.note_packed(key, change))
    }

    /// Builds the record of an edit, and passes it to `note`. `copies` receives the unchanged ranges of the object.
    #[inline]
    pub(super) fn build_edit(
        &self,
        key: &StorageKey,
        old: &Bytes,
        Change { edit, reading, .. }: &Change<'_>,
        now_ms: u64,
        copies: Option<&mut Copies>,
        note: impl FnOnce(PackedChange),
    ) -> Option<Written> {
        let (Work::Run(requests), None) = (&edit.work, &edit.seen) else { return None };
        let removes = |request: &Request| request.frees_space && !matches!(request.needs, AccessPattern::Fields { .. });
        let names = |request: &Request| request.names().filter(|_| !removes(request)).map(|names| names.len());
        let is_read = reading.object.is_empty()
            && reading.record.as_ref().is_none_or(|read| std::ptr::eq(&read[..], &old[..]) || read == old);
        if requests.iter().map(names).sum::<Option<usize>>()? > NAMES_MAX
            || !is_read
            || !self.can_evaluate(reading.gc_watermark)
        {
            return None;
        }
        // A packed object has a single expiry register, so the injected fault `NewMemberHasOwnExpiry` needs the general
        // path.
        let (kept, held) = self.current(key, old, now_ms).filter(|_| !is_broken(Mutation::NewMemberHasOwnExpiry))?;
        let (kind, mut pending, mut context) = (held.kind()?, Pending::default(), held.context());
        let mut replies = Vec::with_capacity(requests.len());
        for request in requests {
            replies.push(self.evaluate_packed((key, request), (old, &held, kind), &mut pending, now_ms)?);
        }
        let result = EditResult::Replies(replies);
        let edited = |context: &Context| Box::new(Edited { result, context: context.clone(), entry: None });
        if pending.puts.is_empty() && pending.deadlines.is_empty() {
            return Some((Err(NotStored::Unchanged(edited(&context))), None));
        }
        let actor = self.actor(kept, now_ms, held.highest()).ok()?;
        let (mut puts, mut expiries) = (SmallVec::<[_; 1]>::new(), Vec::new());
        if !pending.deadlines.is_empty() {
            let hlc = self.timestamp(now_ms, held.highest()).ok()?;
            context.add(Dot { hlc, actor });
            expiries = pending.deadlines.into_iter().map(|(name, at)| (name, FieldExpiry::new(hlc, at))).collect();
        }
        for (member, deadline) in pending.puts {
            let dot = Dot { hlc: self.timestamp(now_ms, held.highest()).ok()?, actor };
            context.add(dot);
            puts.push((dot, member, deadline));
        }
        let changes = PackedEdit { kind, puts: &puts, expiries: &expiries };
        let first = changes.expiries.first().map_or_else(|| changes.puts[0].0.hlc, |(_, register)| register.set);
        // This stays far below the limits on collections, which the general path enforces.
        let bytes = Some(held.bytes_with(&changes)).filter(|bytes| *bytes < 2 * paged_bytes_min())?;
        let mut totals = Totals::default();
        let new = whole_behind(key.as_bytes(), Some(actor.actor_epoch), bytes, |out| {
            totals = held.put_members(key, &changes, &context, out, copies);
        });
        let new = KeyValue::new(new, key.as_bytes().len());
        note(PackedChange::new(key, Some(&held), totals));
        let stored = Stored { edited: Some(edited(&context)), first, ..Stored::whole(&new, context) };
        Some((Ok(stored), Some(new)))
    }

    /// Evaluates a request on the stored members and the changes of earlier requests. Returns `None` if it makes any
    /// change other than a put or a deadline.
    fn evaluate_packed(
        &self,
        (key, request): (&StorageKey, &Request),
        (record, held, kind): (&Bytes, &Packed<'_>, Kind),
        pending: &mut Pending,
        now_ms: u64,
    ) -> Option<EncodedReply> {
        let (mut members, mut deadlines) = (Vec::<Member>::new(), Vec::new());
        for name in request.names()? {
            if members.iter().all(|member| member.name != name)
                && let Some((member, deadline)) = pending.member(name, record, held)
            {
                members.push(member);
                if let Some(deadline) = deadline {
                    deadlines.push((name.clone(), deadline));
                }
            }
        }
        let selection =
            Held::Collection(Collection { kind, members, deadlines: deadlines.into_iter().collect() }).into();
        let Evaluation { reply, mut writes } = (self.evaluator.get()?.evaluate)(request, &selection, now_ms);
        self.make_mergeable(key.database(), request, &mut writes);
        for write in writes {
            let changes = match write {
                Write::Change(of, changes) if of == kind => changes,
                _ => return None,
            };
            for change in changes {
                pending.add(change)?;
            }
        }
        Some(reply)
    }

    /// The fast path of [`Replica::merge_put`] on a home node. Returns whether it has stored the copy.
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
            let PackedChange { before, .. } = PackedChange::new(key, held, Totals::default());
            if base.is_some_and(|base| base != before.digest) {
                return None;
            }
            let mut patched = None;
            let copy = match &whole {
                Some(copy) => copy,
                None => &record::packed_unchecked(patched.insert(self.patched(key, (kept, held?), object)?).value()?)?,
            };
            let (settled, mut unseen) = (self.collectable_up_to(), SmallVec::<[(Hlc, _); 2]>::new());
            let is_newer = match (held, copy.register()) {
                (Some(held), _) => copy.supersedes(held, base.is_some(), |hlc, writer| unseen.push((hlc, writer))),
                (None, (set, at)) => {
                    unseen.extend(copy.siblings().map(|sibling| (sibling.dot.hlc, sibling.writer)));
                    at.is_none() || set > settled
                }
            };
            if !is_newer || unseen.first()?.0 <= settled || !self.is_packed_current(key, copy, now_ms) || !admit() {
                return None;
            }
            self.observe_timestamp(now_ms, copy.highest(), || unseen.last().map(|(_, writer)| *writer));
            for (hlc, writer) in unseen.iter().filter(|(_, writer)| *writer != self.tag) {
                self.flushes.seen.raise(key.database(), *writer, *hlc);
            }
            let change = PackedChange { before, after: copy.totals(key) };
            let new = patched.unwrap_or_else(|| {
                let new = whole_behind(key.as_bytes(), kept, object.len(), |out| out.extend_from_slice(object));
                KeyValue::new(new, key.as_bytes().len())
            });
            self.note_packed(key, change);
            Some(new)
        };
        batch.removing(false);
        let merged =
            self.store.update(batch, key.as_bytes(), |old| merge(old).map_or((false, None), |new| (true, Some(new))));
        self.drop_flushed_since(flushed, batch, key);
        // The general path will hit the same error and report it.
        merged.unwrap_or(false)
    }

    /// The record that results from patching an object, with the given actor epoch.
    fn patched(&self, key: &StorageKey, (epoch, old): (Option<Hlc>, &Packed<'_>), patch: &[u8]) -> Option<KeyValue> {
        self.store.expect_edit(key.as_bytes());
        let mut applied = None;
        let new = whole_behind(key.as_bytes(), epoch, patch::expanded_bytes(patch)?, |out| {
            applied = patch::apply_into(old.bytes(), patch, out);
        });
        applied.map(|()| KeyValue::new(new, key.as_bytes().len()))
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
            self.update_summaries(key, &Share::of_packed(&held.totals(key)), &Share::of(key, copy));
            self.gc_candidates.note_freed(held.siblings().map(|sibling| sibling.value.len()).sum());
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
        (held.first_field_deadline().is_none() && self.flushes.spares(key.database(), held.lowest()))
            .then(|| held.summary(key))
    }

    /// Returns a record's actor epoch and packed object, unless something in it has expired or was flushed.
    #[inline]
    fn current<'a>(&self, key: &StorageKey, record: &'a [u8], now_ms: u64) -> Option<(Option<Hlc>, Packed<'a>)> {
        record::packed(record).filter(|(_, held)| self.is_packed_current(key, held, now_ms))
    }

    fn is_packed_current(&self, key: &StorageKey, object: &Packed<'_>, now_ms: u64) -> bool {
        object.first_deadline().is_none_or(|at| at > now_ms) && self.flushes.spares(key.database(), object.lowest())
    }

    /// Like [`Replica::note_change`], for a packed record.
    pub(super) fn note_packed(&self, key: &StorageKey, change: PackedChange) {
        self.update_summaries(key, &change.before, &Share::of_packed(&change.after));
    }
}

#[cfg(test)]
mod tests;
