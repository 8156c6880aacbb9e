//! Edits a large collection through its [index](crate::domain::object::indexed), touching only the members that the
//! command needs.
//!
//! # Contract
//! - The outcome, timestamps, Merkle trees and key counters are the same as on the decoded record, which serves every
//!   command that needs the whole collection.
//! - A command that deletes or replaces the key [overwrites](super::overwrite) it.
//! - The other home nodes receive only the changes, not the collection. A node that has missed an earlier change, or
//!   lacks the base of a patch, refuses them ([`Refusal::Lacks`]) and has to [catch up](Replica::merge_difference).

use super::edit::{Size, TOO_LONG, replaces_unknown};
use super::{NotStored, Stored, keyed};
use crate::domain::causality::{Actor, Context, Dot, Hlc, NodeTag};
use crate::domain::collection::{
    Change, EncodedReply, Evaluation, Evaluator, Kind, MEMBER_BYTES, Member, Request, Write,
};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::domain::object::changes::{read_patched_changes, resolve};
use crate::domain::object::counter::Entry;
use crate::domain::object::delta::{Delta, PatchedDelta};
use crate::domain::object::edit::{NotEdited, Settlement};
use crate::domain::object::indexed::Indexed;
use crate::domain::object::indexed::in_place::Unlogged;
use crate::domain::object::record::Record;
use crate::domain::object::value::Held;
use crate::domain::object::{Object, paged_bytes_min};
use crate::dynamo::message::data::Refusal;
use crate::dynamo::message::operation::{Edit, Edited, Failure, NewExpiry, Work};
use crate::replica::clock::wall_ms;
use crate::replica::patch::encode_for_replicas;
use crate::replica::summary::due_index::Consumer;
use crate::replica::summary::share::Share;
use crate::replica::{Replica, refusal};
use crate::runtime::offload;
use crate::storage::commit::batch::Batch;
use bytes::Bytes;
use std::collections::BTreeSet;

/// The number of members after which an edit starts another delta. A commit can pause only between deltas.
const DELTA_MEMBERS: usize = 1024;

/// Why nothing was changed.
pub(super) enum Stop {
    /// The edit needs the whole collection.
    NeedsAll,
    /// The collection would be too large.
    Full,
    /// The clock lease has run out.
    ClockSpent,
    /// Another write has changed the key since the command read it.
    Raced,
}

impl From<NotEdited> for Stop {
    fn from(why: NotEdited) -> Stop {
        match why {
            NotEdited::ClockSpent => Stop::ClockSpent,
            NotEdited::PositionFull | NotEdited::SiblingsFull(_) => Stop::NeedsAll,
        }
    }
}

struct IndexEdit<'a> {
    replica: &'a Replica,
    database: u8,
    indexed: &'a mut Indexed,
    now_ms: u64,
    done: IndexChanges,
    /// The changes after the last delta that have not been turned into a delta yet.
    unlogged: Unlogged,
    /// Whether the last write may be [planned](Indexed::plan) instead of applied.
    may_plan: bool,
}

/// What an edit has done to an index.
#[derive(Default)]
pub(super) struct IndexChanges {
    /// The replies of the edit's commands.
    pub(super) replies: Vec<EncodedReply>,
    pub(super) deltas: Vec<Delta>,
    /// One more delta, which the index does not contain yet.
    pub(super) planned: Option<Delta>,
    /// The edit's first timestamp.
    first: Option<Hlc>,
    /// The counter entry that the edit added to last.
    pub(super) entry: Option<Entry>,
}

impl Replica {
    /// Applies an edit on a home node that has found no other replica to be ahead. Returns `None` if the whole
    /// collection is needed, and nothing was changed. The changes are encoded for other nodes only if `is_replicated`.
    pub fn edit_indexed(
        &self,
        batch: &mut Batch,
        key: &StorageKey,
        edit: &Edit,
        is_replicated: bool,
        now_ms: u64,
    ) -> Option<Result<Stored, NotStored>> {
        if !edit.uses_index() || self.is_incomplete(key) {
            return None;
        }
        batch.removing(edit.frees_space());
        if edit.work.deletes() {
            return self.delete_indexed(batch, key, edit.seen.as_ref(), now_ms);
        }
        if edit.work.replaces() {
            return self.replace_indexed(batch, key, edit, now_ms);
        }
        let flushed = self.flushes.version();
        let mut stop = Stop::NeedsAll;
        let edited = self.store.edit_indexed(batch, key.as_bytes(), |indexed| {
            if !self.is_current(key, indexed, now_ms) {
                return None;
            }
            if edit.seen.as_ref().is_some_and(|seen| seen.is_touched_by(&indexed.watch_version(key, now_ms))) {
                stop = Stop::Raced;
                return None;
            }
            self.queue_expired_fields(key, indexed, now_ms);
            let (before, share) = (indexed.summary(key), Share::of_index(key, indexed));
            let IndexChanges { replies, deltas, first, entry, .. } =
                self.edit_index((key, indexed), &edit.work, false, now_ms).map_err(|why| stop = why).ok()?;
            self.note_changes(key, (&share, indexed), &deltas)?;
            let (result, context) = (edit.work.result(replies, !deltas.is_empty()), indexed.context().clone());
            let edited = Box::new(Edited { result, context: context.clone(), entry });
            let Some(last) = deltas.last() else { return Some((Err(NotStored::Unchanged(edited)), deltas)) };
            let sent = if matches!(edit.work, Work::Expire(_)) { std::slice::from_ref(last) } else { &deltas };
            let changes = is_replicated.then(|| encode_for_replicas(&before, sent));
            // If nearly all members were removed, the remaining collection is smaller than the changes.
            let changes = changes.filter(|changes| changes.len() < indexed.bytes().max(paged_bytes_min()));
            let (newest, first) = (last.written.newest(), first.unwrap_or_default());
            Some((Ok(Stored { changes, newest, context, edited: Some(edited), first, ..Stored::default() }), deltas))
        });
        self.drop_flushed_since(flushed, batch, key);
        Some(match edited {
            Err(error) => Err(Failure::Storage(error.to_string()).into()),
            Ok(None) => match stop {
                Stop::ClockSpent => Err(Failure::ClockSpent.into()),
                Stop::Raced => Err(NotStored::Raced),
                Stop::NeedsAll | Stop::Full => return None,
            },
            Ok(Some(stored)) => stored,
        })
    }

    /// Does work on an index. After an error, the index has to be discarded if it has [changed](Indexed::changes).
    /// With `may_plan`, the write of a single command may only be [planned](Indexed::plan).
    #[inline]
    pub(super) fn edit_index(
        &self,
        (key, indexed): (&StorageKey, &mut Indexed),
        work: &Work,
        may_plan: bool,
        now_ms: u64,
    ) -> Result<IndexChanges, Stop> {
        let evaluator = *self.evaluator.get().ok_or(Stop::NeedsAll)?;
        let commands = if let Work::Run(requests) = work { requests.len() } else { 1 };
        let may_plan = may_plan && commands == 1;
        let unlogged = if may_plan { Unlogged::default() } else { Unlogged::with_capacity(commands) };
        let (database, done) = (key.database(), IndexChanges::default());
        let mut editing = IndexEdit { replica: self, database, indexed, now_ms, done, unlogged, may_plan };
        let replies: Result<Vec<EncodedReply>, Stop> = match work {
            Work::Run(requests) => requests.iter().map(|request| editing.run(request, evaluator)).collect(),
            Work::Write { writes, .. } => editing.write(writes).map(|()| Vec::new()),
            Work::Update(_) => Err(Stop::NeedsAll),
            Work::Expire(expiry) => editing.expire(*expiry).map(|()| Vec::new()),
            Work::Resolve { kind, member, seen, settlement } => {
                editing.settle((*kind, member), (seen, settlement)).map(|()| Vec::new())
            }
        };
        let IndexEdit { indexed, mut done, unlogged, .. } = editing;
        done.deltas.extend(indexed.delta_of(unlogged));
        Ok(IndexChanges { replies: replies?, ..done })
    }

    /// Like [`Replica::merge_encoded`] for a put, but takes deltas instead of an object. [`Refusal::Lacks`] means that
    /// this node lacks part of their base state, and nothing was changed.
    pub fn merge_changes(
        &self,
        batch: &mut Batch,
        key: &StorageKey,
        changes: &Bytes,
        gc_watermark: Hlc,
        home: Option<NodeTag>,
    ) -> Result<(), Refusal> {
        let (before, deltas) = read_patched_changes(changes).map_err(|_| Refusal::Malformed)?;
        if home.is_none() && !self.can_evaluate(gc_watermark) {
            return Err(Refusal::Rebuilding);
        }
        deltas.iter().for_each(|delta| self.hear(delta.unpatched()));
        let timestamps = || deltas.iter().map(PatchedDelta::newest);
        let settled = self.collectable_up_to();
        if timestamps().max().is_none_or(|newest| newest <= settled) {
            return Err(Refusal::Behind);
        }
        // Tombstones are exempt, because a new expiry carries the existing ones, however old they are.
        let is_settled = |sibling: &crate::domain::object::Sibling<Held>| {
            sibling.value.is_some()
                && sibling.dot.hlc.max(sibling.field_expiry.set) <= settled
                && sibling.increments.iter().all(|(_, hlc, _)| *hlc <= settled)
        };
        if deltas.iter().flat_map(PatchedDelta::siblings).any(is_settled) {
            return Err(Refusal::Lacks);
        }
        let now_ms = self.clock.now_ms();
        // A field that only gets a new deadline takes no more space.
        let values = || deltas.iter().flat_map(PatchedDelta::siblings).filter(|sibling| sibling.value.is_some());
        batch.removing(
            values().all(|field| before.seen.covers(&field.dot) && field.field_expiry.set > before.seen.highest()),
        );
        if let ([delta], None) = (&deltas[..], home)
            && self.merge_delta(batch, key, (before.digest, delta), now_ms)
        {
            return Ok(());
        }
        let apply = |indexed: &mut Indexed| {
            if !self.is_current(key, indexed, now_ms) {
                return None;
            }
            self.queue_expired_fields(key, indexed, now_ms);
            let (own, share) = (indexed.summary(key), Share::of_index(key, indexed));
            let before = if is_broken(Mutation::ChangesAppliedUnseen) { own.clone() } else { before };
            let deltas = resolve(deltas, indexed.context(), &|name| indexed.base(name))?;
            let mut lifetimes = deltas.iter().map(|delta| delta.written.lifetime);
            let is_slow = lifetimes.any(|new| new > own.newest && is_slow_to_expire(indexed, new.1, now_ms));
            let deltas = offload::run_if(is_slow, || indexed.apply(key, &before, deltas))?;
            self.note_changes(key, (&share, indexed), &deltas)?;
            Some(((), deltas))
        };
        let _held = self.hints.hold(key, home);
        let flushed = self.flushes.version();
        let applied = match self.has_index(key) {
            true => self.store.edit_indexed(batch, key.as_bytes(), apply),
            // The local copy is small, and differs from the base or is about to become paged.
            false => self.store.update(batch, key.as_bytes(), |old| {
                // A large copy may have arrived during the wait for the lock. Its index must not be built here.
                let record = old.filter(|_| !self.has_index(key)).and_then(|old| Record::decode(&old).ok());
                let Some(mut indexed) = record.and_then(Indexed::of) else { return (None, None) };
                match apply(&mut indexed).and_then(|_| indexed.record()) {
                    Some(record) => (Some(()), Some(keyed(key, &record))),
                    None => (None, None),
                }
            }),
        };
        self.drop_flushed_since(flushed, batch, key);
        match applied {
            Err(error) => return Err(refusal("could not store changes to a collection", &error)),
            Ok(None) => return Err(Refusal::Lacks),
            Ok(Some(())) => {}
        }
        self.note_hint(batch, key, home, changes.len(), if home.is_some() { wall_ms() } else { 0 });
        Ok(())
    }

    /// Updates the Merkle trees and key counts after a large collection has changed. The caller holds the key's lock.
    /// Returns `None` if a page was missing, in which case the changes are discarded.
    pub(in crate::replica) fn note_changes(
        &self,
        key: &StorageKey,
        (before, indexed): (&Share, &Indexed),
        deltas: &[Delta],
    ) -> Option<()> {
        if deltas.is_empty() {
            return Some(());
        }
        // Finding the deadlines may read a page too.
        let after = Some(Share::of_index(key, indexed)).filter(|_| !indexed.has_failed())?;
        self.update_summaries(key, before, &after);
        // The deadline tree omits the earlier deadlines of a field with siblings.
        if self.expired.is_watched()
            && let Some(at_ms) = deltas.iter().filter_map(|delta| delta.written.first_field_deadline()).min()
            && indexed.first_field_deadline().is_none_or(|first_ms| at_ms < first_ms)
        {
            self.remind(Consumer::Events, at_ms, key);
        }
        for Delta { written, .. } in deltas {
            self.flushes.seen.note(key.database(), written, self.tag);
        }
        Some(())
    }
}

fn is_slow_to_expire(indexed: &Indexed, at: Option<u64>, now_ms: u64) -> bool {
    offload::is_large(indexed.len(), 0) && indexed.expiry_visits_all(at, now_ms)
}

impl IndexEdit<'_> {
    fn run(&mut self, request: &Request, evaluator: Evaluator) -> Result<EncodedReply, Stop> {
        let evaluation = self.indexed.evaluate(request, evaluator, self.now_ms);
        let _claim = match request.allowance.claim(if evaluation.is_none() { self.indexed.decoded_bytes() } else { 0 })
        {
            Ok(claim) => claim,
            Err(refused) => return Ok(Err(refused.line().to_owned())),
        };
        let on_whole = || Some((evaluator.evaluate)(request, &self.indexed.held(self.now_ms)?.into(), self.now_ms));
        let Evaluation { reply, mut writes } = evaluation.or_else(on_whole).ok_or(Stop::NeedsAll)?;
        if request.frees_space && reply.is_ok() {
            writes.extend(self.replica.expired_removals_indexed(self.indexed, request, self.now_ms));
        }
        if writes.is_empty() {
            return Ok(reply);
        }
        self.replica.make_mergeable(self.database, request, &mut writes, |_, name| self.indexed.has_rival(name));
        match self.write(&writes) {
            Ok(()) => Ok(reply),
            Err(Stop::Full) => Ok(Err(TOO_LONG.to_owned())),
            Err(stop) => Err(stop),
        }
    }

    /// The actor under which this node writes.
    fn actor(&self) -> Result<Actor, Stop> {
        self.replica
            .actor(self.indexed.actor_epoch(), self.now_ms, self.indexed.highest())
            .map_err(|_| Stop::ClockSpent)
    }

    fn timestamp(&self) -> Result<Hlc, Stop> {
        self.replica.timestamp(self.now_ms, self.indexed.highest()).map_err(|_| Stop::ClockSpent)
    }

    fn expire(&mut self, expiry: NewExpiry) -> Result<(), Stop> {
        let at = expiry.at();
        let dot = Dot { actor: self.actor()?, hlc: self.timestamp()? };
        let is_slow = is_slow_to_expire(self.indexed, at, self.now_ms);
        self.done.deltas = offload::run_if(is_slow, || self.indexed.expire(dot, at)).ok_or(Stop::NeedsAll)?;
        self.done.first = Some(dot.hlc);
        Ok(())
    }

    fn settle(&mut self, (kind, member): (Kind, &Member), terms: (&Context, &Settlement)) -> Result<(), Stop> {
        let is_plain = kind == self.indexed.kind()
            && !replaces_unknown(kind, terms.0, self.indexed.context())
            && self.replica.check_settlement(self.indexed.context(), terms, self.now_ms).is_ok()
            && self.size().has_room(member.name.len() + member.value.len() + MEMBER_BYTES);
        let before = self.indexed.part_with(BTreeSet::from([&member.name[..]])).filter(|_| is_plain);
        let (before, actor, highest) = (before.ok_or(Stop::NeedsAll)?, self.actor()?, self.indexed.highest());
        let (replica, now_ms, mut after) = (self.replica, self.now_ms, before.clone());
        let mut timestamp = |above: Hlc| replica.timestamp(now_ms, above.max(highest)).ok();
        let mut editor = replica.editor(self.database, actor, now_ms, &mut timestamp);
        after.settle_member((kind, member), terms, replica.sibling_limits(), &mut editor)?;
        // If all untouched fields have expired, a removal may have deleted the key.
        if !after.has_members() {
            return Err(Stop::NeedsAll);
        }
        self.done.first = Some(after.newest());
        self.done.deltas.push(self.indexed.take(actor.actor_epoch, &before, after).ok_or(Stop::NeedsAll)?);
        Ok(())
    }

    fn size(&self) -> Size {
        Size { bytes: self.indexed.bytes(), members: self.indexed.len() }
    }

    fn write(&mut self, writes: &[Write]) -> Result<(), Stop> {
        match writes {
            [write @ Write::Change(kind, changes)]
                if changes.len() > DELTA_MEMBERS && self.size().has_room(write.bytes()) && self.can_split(changes) =>
            {
                let mut pieces = changes.chunks(DELTA_MEMBERS).map(|piece| [Write::Change(*kind, piece.to_vec())]);
                offload::run_if(offload::is_large(changes.len(), 0), || {
                    pieces.try_for_each(|piece| self.write_piece(&piece))
                })
                // The index already has the earlier pieces, so it must not be used for further commands.
                .map_err(|stop| if matches!(stop, Stop::Full) { Stop::NeedsAll } else { stop })
            }
            // An increment cannot be applied in place, but the write that follows it may.
            [first @ Write::Change(_, changes), second]
                if matches!(changes[..], [Change::Add(..)]) && self.size().has_room(first.bytes() + second.bytes()) =>
            {
                self.write_piece(&writes[..1])?;
                self.write(&writes[1..]).map_err(|stop| if matches!(stop, Stop::Full) { Stop::NeedsAll } else { stop })
            }
            [write] if self.may_plan && self.plan(write)? => Ok(()),
            _ => self.write_piece(writes),
        }
    }

    /// Tries to [plan](Indexed::plan) the edit's last write, and returns whether it has.
    fn plan(&mut self, write: &Write) -> Result<bool, Stop> {
        if !self.size().has_room(write.bytes()) {
            return Ok(false);
        }
        let (replica, actor, now_ms) = (self.replica, self.actor()?, self.now_ms);
        let mut timestamp = |above: Hlc| replica.timestamp(now_ms, above).ok();
        let mut editor = replica.editor(self.database, actor, now_ms, &mut timestamp);
        self.done.planned = self.indexed.plan(write, &mut editor);
        if self.done.planned.is_some() {
            self.indexed.set_actor_epoch(Some(actor.actor_epoch));
        }
        Ok(self.done.planned.is_some())
    }

    /// Whether changes have the same effect in pieces: none depends on another, and the collection never becomes empty.
    fn can_split(&self, changes: &[Change]) -> bool {
        let removals = changes.iter().filter(|change| matches!(change, Change::Remove(_))).count();
        removals < self.indexed.live_len(self.now_ms)
            && !changes
                .iter()
                .any(|change| matches!(change, Change::Add(..) | Change::Insert { .. } | Change::PutSibling(..)))
    }

    fn write_piece(&mut self, writes: &[Write]) -> Result<(), Stop> {
        if self.unlogged.siblings() >= DELTA_MEMBERS {
            self.done.deltas.extend(self.indexed.delta_of(std::mem::take(&mut self.unlogged)));
        }
        let (actor, highest, size) = (self.actor()?, self.indexed.highest(), self.size());
        let (replica, now_ms, first) = (self.replica, self.now_ms, &mut self.done.first);
        let mut timestamp = |above: Hlc| {
            let timestamp = replica.timestamp(now_ms, above.max(highest)).ok()?;
            first.get_or_insert(timestamp);
            Some(timestamp)
        };
        let mut editor = replica.editor(self.database, actor, now_ms, &mut timestamp);
        if let [write] = writes
            && size.has_room(write.bytes())
            && self.indexed.edit_in_place(write, &mut editor, &mut self.unlogged)?
        {
            return Ok(());
        }
        self.done.deltas.extend(self.indexed.delta_of(std::mem::take(&mut self.unlogged)));
        let before = self.indexed.part(writes).ok_or(Stop::NeedsAll)?;
        let mut after: Object<Held> = before.clone();
        let edited = after.edit_all(writes, None, &mut editor)?;
        // If all untouched fields have expired, the writes may have deleted or recreated the key.
        if after.lifetime != before.lifetime || !after.has_members() {
            return Err(Stop::NeedsAll);
        }
        let members = |part: &Object<Held>| part.siblings.iter().filter(|sibling| sibling.name.is_some()).count();
        let size_after = Size {
            bytes: (size.bytes + after.encoded_bytes()).saturating_sub(before.encoded_bytes()),
            members: (size.members + members(&after)).saturating_sub(members(&before)),
        };
        // A tombstone may be larger than the member that it replaces.
        if size_after.outgrows(size) && !writes.iter().all(Write::frees_space) {
            return Err(Stop::Full);
        }
        self.done.entry = edited.entry.or(self.done.entry);
        if edited.is_changed {
            self.done.deltas.push(self.indexed.take(actor.actor_epoch, &before, after).ok_or(Stop::NeedsAll)?);
        }
        Ok(())
    }
}

#[cfg(test)]
pub(super) mod tests;
