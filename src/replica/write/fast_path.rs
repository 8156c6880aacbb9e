//! The replica's fast paths: a home node's most common reads and writes, performed on
//! [packed](crate::domain::object::packed) objects without decoding them.
//!
//! | Path | Handles |
//! |---|---|
//! | [`Replica::read_packed`] | a read of a small record |
//! | [`Replica::put_packed`] | a plain `SET` of a key that is absent or holds one string |
//! | [`Replica::edit_packed`] | commands that write a few named members into a small collection |
//! | [`Replica::merge_packed`] | an incoming copy that has seen all of the local one, which is stored as received |
//!
//! # Contract
//! Records, outcomes, Merkle trees and key counters are the same as on the general path; the tests run both. If
//! anything has expired, was flushed or may be garbage-collected, a fast path changes nothing and falls back to the
//! general path.

use super::edit::Change;
use super::{NotStored, Stored, Written};
use crate::domain::causality::{Actor, Context, Dot, Hlc};
use crate::domain::collection::{self, Collection, EncodedReply, Evaluation, Held, Kind, Member, Request, Write};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::domain::object::packed::{Packed, Totals, put_string, string_bytes};
use crate::domain::object::paged_bytes_min;
use crate::domain::object::record::{self, Record, whole_behind};
use crate::dynamo::message::operation::{Basis, EditResult, Edited, Put, Work};
use crate::replica::Replica;
use crate::replica::summary::backfill::state::Share;
use crate::replica::summary::slot_counter::KeyState;
use crate::runtime::memory_budget::BUDGETED_BYTES_MIN;
use crate::storage::commit::batch::Batch;
use crate::storage::key_value::KeyValue;
use crate::util::simulated::is_simulated;
use bytes::Bytes;
use smallvec::SmallVec;

/// The maximum number of names in an edit, because each one takes a linear search through the members.
const NAMES_MAX: usize = 16;

/// The members that commands have put, each name once.
type Puts = SmallVec<[Member; 1]>;

impl Replica {
    /// The record that [`Replica::read_as_home`] would decode, if there is one, and what `look` finds in it.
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
        let new = self.noted(key, held, new, &totals);
        Some((Ok(Stored::whole(&new, context)), Some(new)))
    }

    /// The fast path of [`Replica::edit`], if the quorum read has found only the local record. The caller holds the
    /// key's lock.
    pub(super) fn edit_packed(
        &self,
        key: &StorageKey,
        old: &Bytes,
        Change { edit, reading, .. }: &Change<'_>,
        now_ms: u64,
    ) -> Option<Written> {
        let (Work::Run(requests), None) = (&edit.work, &edit.seen) else { return None };
        let names = |request: &Request| request.names().filter(|_| !request.frees_space).map(|names| names.len());
        let is_read = reading.object.is_empty()
            && reading.record.as_ref().is_none_or(|read| std::ptr::eq(&read[..], &old[..]) || read == old);
        if requests.iter().map(names).sum::<Option<usize>>()? > NAMES_MAX
            || !is_read
            || !self.can_evaluate(reading.gc_watermark)
        {
            return None;
        }
        // A packed object has a single expiry register, so this mutation needs the general path.
        let (kept, held) = self.current(key, old, now_ms).filter(|_| !is_broken(Mutation::NewMemberHasOwnExpiry))?;
        let (kind, mut puts, mut context) = (held.kind()?, Puts::new(), held.context());
        let mut told = Vec::with_capacity(requests.len());
        for request in requests {
            told.push(self.evaluate_packed(request, (old, &held, kind), &mut puts, now_ms)?);
        }
        let result = EditResult::Replies(told);
        let edited = |context: &Context| Box::new(Edited { result, context: context.clone(), entry: None });
        if puts.is_empty() {
            return Some((Err(NotStored::Unchanged(edited(&context))), None));
        }
        let actor = self.actor(kept, now_ms, held.highest()).ok()?;
        let mut members = SmallVec::<[_; 1]>::new();
        for member in puts {
            let dot = Dot { hlc: self.timestamp(now_ms, held.highest()).ok()?, actor };
            context.add(dot);
            members.push((dot, member));
        }
        // This stays far below the limits on collections, which the general path enforces.
        let bytes = Some(held.bytes_with(&members)).filter(|bytes| *bytes < 2 * paged_bytes_min())?;
        let mut totals = Totals::default();
        let new = whole_behind(key.as_bytes(), Some(actor.actor_epoch), bytes, |out| {
            totals = held.put_members(key, (kind, &members), &context, out);
        });
        let new = self.noted(key, Some(&held), new, &totals);
        let stored = Stored { edited: Some(edited(&context)), first: members[0].0.hlc, ..Stored::whole(&new, context) };
        Some((Ok(stored), Some(new)))
    }

    /// Evaluates a request on the stored members and the puts of earlier requests. Returns `None` if it makes any
    /// change other than a put.
    fn evaluate_packed(
        &self,
        request: &Request,
        (record, held, kind): (&Bytes, &Packed<'_>, Kind),
        puts: &mut Puts,
        now_ms: u64,
    ) -> Option<EncodedReply> {
        let mut members: Vec<Member> = Vec::new();
        for name in request.names()? {
            if members.iter().all(|member| member.name != name) {
                let stored = || Some(Member { value: record.slice_ref(held.value(name)?), name: name.clone() });
                members.extend(puts.iter().find(|put| put.name == name).cloned().or_else(stored));
            }
        }
        let selection = Held::Collection(Collection { kind, members }).into();
        let Evaluation { told, writes } = (self.evaluator.get()?.evaluate)(request, &selection, now_ms);
        for write in writes {
            let changes = match write {
                Write::Change(of, changes) if of == kind => changes,
                _ => return None,
            };
            for change in changes {
                let collection::Change::Put(member) = change else { return None };
                puts.retain(|put| put.name != member.name);
                puts.push(member);
            }
        }
        Some(told)
    }

    /// The fast path of [`Replica::merge_put`] on a home node. Returns whether it has stored the copy.
    pub(in crate::replica) fn merge_packed(
        &self,
        batch: &mut Batch,
        key: &StorageKey,
        (object, gc_watermark): (&[u8], Hlc),
        now_ms: u64,
    ) -> bool {
        self.trees.prefetch(key);
        let flushed = self.flushes.version();
        let Some(copy) = Packed::of(object).filter(|copy| self.is_packed_current(key, copy, now_ms)) else {
            return false;
        };
        if !self.can_evaluate(gc_watermark) || self.has_index(key) || self.damaged_values.has(key) {
            return false;
        }
        let merge = |old: Option<Bytes>| {
            let held = match &old {
                Some(old) => Some(self.current(key, old, now_ms)?),
                None => None,
            };
            let (kept, held) = held.as_ref().map_or((None, None), |(kept, held)| (*kept, Some(held)));
            let (settled, mut unseen) = (self.collectable_up_to(), SmallVec::<[Dot; 2]>::new());
            let is_newer = match (held, copy.register()) {
                (Some(held), _) => copy.supersedes(held, |dot| unseen.push(dot)),
                (None, (set, at)) => {
                    unseen.extend(copy.siblings().map(|sibling| sibling.dot));
                    at.is_none() || set > settled
                }
            };
            if !is_newer || unseen.first()?.hlc <= settled {
                return None;
            }
            self.observe_timestamp(now_ms, copy.highest(), || unseen.last().map(|dot| dot.actor.node));
            for dot in unseen.iter().filter(|dot| dot.actor.node != self.tag) {
                self.flushes.seen.raise(key.database(), dot.actor.node, dot.hlc);
            }
            let new = whole_behind(key.as_bytes(), kept, object.len(), |out| out.extend_from_slice(object));
            Some(self.noted(key, held, new, &copy.totals(key)))
        };
        batch.removing(false);
        let merged =
            self.store.update(batch, key.as_bytes(), |old| merge(old).map_or((false, None), |new| (true, Some(new))));
        self.drop_flushed_since(flushed, batch, key);
        // The general path will hit the same error and report it.
        merged.unwrap_or(false)
    }

    /// Returns a record's actor epoch and packed object, unless something in it has expired or was flushed.
    #[inline]
    fn current<'a>(&self, key: &StorageKey, record: &'a [u8], now_ms: u64) -> Option<(Option<Hlc>, Packed<'a>)> {
        record::packed(record).filter(|(_, held)| self.is_packed_current(key, held, now_ms))
    }

    fn is_packed_current(&self, key: &StorageKey, object: &Packed<'_>, now_ms: u64) -> bool {
        object.register().1.is_none_or(|at| at > now_ms) && self.flushes.spares(key.database(), object.lowest())
    }

    /// Like [`Replica::note_change`]. `new` holds the key followed by the record, and is returned in the store's form.
    fn noted(&self, key: &StorageKey, before: Option<&Packed<'_>>, new: Bytes, after: &Totals) -> KeyValue {
        let new = KeyValue::new(new, key.as_bytes().len());
        let decoded = || Record::decode(&new.shared_value().unwrap_or_default()).unwrap_or_default().object;
        if self.backfill.counts_share(key, || Share::with(&decoded(), after.digest)) {
            let was = before.map(|before| KeyState::until(before.register().1)).unwrap_or_default();
            self.counts.change(key, was, KeyState::until(after.expiry));
            self.trees.replace(key, before.map(|before| before.digest(key)).unwrap_or_default(), after.digest);
        }
        if after.may_have_garbage() {
            self.gc_candidates.note_from(key, after.collectable_from(self.clock.drift_ms_max()));
        }
        new
    }
}

#[cfg(test)]
mod tests;
