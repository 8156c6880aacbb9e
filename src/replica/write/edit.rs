//! Edits of collections: changes members under the key's lock, based on this node's copy merged with the result of the
//! quorum read.
//!
//! # Contract
//! - A command is evaluated and applied atomically. In a sequence of commands, each sees the changes of those before
//!   it.
//! - If a command would grow a collection beyond [`COLLECTION_BYTES_MAX`], it returns an error and leaves the
//!   collection unchanged.
//! - An increment never adds to a member that another node may have garbage-collected (see [`super::increment`]); that
//!   member is rewritten instead.

use super::increment::Reading;
use super::merging::increments_string;
use super::update::{unchanged, work_for};
use super::{NotStored, Stored, WriteTerms};
use crate::domain::causality::{Actor, Context, Dot, Hlc};
use crate::domain::collection::{
    Change, EncodedReply, Evaluation, Evaluator, Kind, MEMBER_BYTES, Query, Request, Write,
};
use crate::domain::key::StorageKey;
use crate::domain::object::changes::encode_changes;
use crate::domain::object::counter::Entry;
use crate::domain::object::delta::Delta;
use crate::domain::object::edit::{Edited, Editor, Effect, NotEdited, Settlement};
use crate::domain::object::packed::part::Untouched;
use crate::domain::object::patch::patched_bytes_min;
use crate::domain::object::record::Record;
use crate::domain::object::summary::Summary;
use crate::domain::object::value::Held;
use crate::domain::object::{Object, Register, Sibling, paged_bytes_min};
use crate::domain::update::{self, Evaluated, Update};
use crate::dynamo::message::operation::{self, Edit, Failure, NewExpiry, Work};
use crate::replica::Replica;
use crate::util::simulated::is_simulated;

/// The maximum size of a collection. The merge of two such copies after a network partition still fits into one frame.
pub const COLLECTION_BYTES_MAX: usize = 256 << 20;

/// The maximum number of members. An operation that needs all of them takes about a microsecond for each.
pub const COLLECTION_MEMBERS_MAX: usize = 3_000_000;

/// The error returned when a change would make a collection exceed one of these limits.
pub const TOO_LONG: &str = "ERR this collection would exceed 268435456 bytes or 3000000 members; nothing was changed; spread it over several keys";

/// The size of a collection.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Size {
    pub(super) bytes: usize,
    pub(super) members: usize,
}

impl Size {
    pub(super) fn of(object: &Object<Held>) -> Size {
        Size { bytes: object.encoded_bytes(), members: object.siblings.len() }
    }

    /// Whether the collection stays within the limits after writes of `added` [bytes](Write::bytes).
    pub(super) fn has_room(self, added: usize) -> bool {
        self.bytes + added <= COLLECTION_BYTES_MAX && self.members + added / MEMBER_BYTES <= COLLECTION_MEMBERS_MAX
    }

    /// Whether the collection has grown beyond a limit. A collection that already exceeded the limit may stay above it.
    pub(super) fn outgrows(self, before: Size) -> bool {
        self.bytes > COLLECTION_BYTES_MAX.max(before.bytes) || self.members > COLLECTION_MEMBERS_MAX.max(before.members)
    }
}

/// The error returned when too many inserts are nested at one list position.
pub const TOO_DEEP: &str = "ERR too many inserts are nested at one position of this list; nothing was changed; \
                            delete the list and write it again";

struct RecordEdit<'a> {
    replica: &'a Replica,
    key: &'a StorageKey,
    /// The whole object, or the part of it that is not in `rest`.
    object: &'a mut Object<Held>,
    rest: Option<&'a mut Untouched>,
    actor: Actor,
    now_ms: u64,
    /// A newly created collection supersedes the expiries up to this timestamp. This node may have garbage-collected
    /// the key's previous contents, while another replica still has them and their expiry.
    collected_up_to: Hlc,
    doubtful: &'a dyn Fn(&Sibling<Held>) -> bool,
    /// The first timestamp that the edit has used.
    first: Option<Hlc>,
    is_changed: bool,
    entry: Option<Entry>,
}

impl Replica {
    /// Sets the functions that evaluate commands. A second call changes nothing.
    pub fn set_evaluator(&self, evaluator: Evaluator) {
        let _ = self.evaluator.set(evaluator);
    }

    /// Recomputes the access pattern of a forwarded request, because the sender may have less information about the
    /// command than this node.
    pub fn find_access_pattern(&self, request: &mut Request) {
        if let (Query::Command, Some(evaluator)) = (request.query, self.evaluator.get()) {
            request.needs = (evaluator.needs)(&request.arguments);
        }
    }

    /// Checks that a [`Work::Resolve`] may run on a copy with this context.
    pub(super) fn check_settlement(
        &self,
        own: &Context,
        (seen, settlement): (&Context, &Settlement),
        now_ms: u64,
    ) -> Result<(), NotStored> {
        let highest = seen.highest().max(settlement.written.map_or(Hlc(0), |dot| dot.hlc));
        if highest > own.highest() && self.clock.is_from_future(highest, now_ms) {
            return Err(Failure::ContextFromFuture.into());
        }
        // W copies of a state that lacks the first attempt would prove nothing.
        if settlement.effect == Effect::Replicate && !own.descends(seen) { Err(NotStored::Raced) } else { Ok(()) }
    }

    /// Edits a decoded record, or its part if there is a `rest`. After an error, the record must be discarded. The
    /// result lacks the context, and the fields that need the record's encoding.
    pub(super) fn apply_edit(
        &self,
        (key, Record { actor_epoch, object }, rest): (&StorageKey, &mut Record, Option<&mut Untouched>),
        edit: &Edit,
        mut reading: Reading,
        terms @ WriteTerms { conflict, now_ms, .. }: WriteTerms,
    ) -> Result<Stored, NotStored> {
        let doubts = self.check_reading(key, &mut reading, object, terms)?;
        let doubtful = |sibling: &Sibling<Held>| doubts.as_ref().is_some_and(|doubts| doubts.has(sibling));
        if rest.is_none() {
            *object = std::mem::take(object).merge(reading.object.into_held(), conflict);
        }
        if edit.seen.as_ref().is_some_and(|seen| seen.is_touched(key, object, now_ms)) {
            return Err(NotStored::Raced);
        }
        let mut rivals = Vec::new();
        let (replies, decided) = match &edit.work {
            Work::Update(requests) if !self.counts_updates(key.database(), requests) => {
                let Evaluated { replies, update, is_edit } = self.evaluate_updates((key, object), requests, now_ms)?;
                if is_edit && self.is_ordered(key.database()) {
                    rivals = object.unread_rivals(now_ms);
                }
                let Some(work) = work_for(update) else { return Err(unchanged(replies)) };
                (Some(replies), Some(work))
            }
            _ => (None, None),
        };
        let work = decided.as_ref().unwrap_or(&edit.work);
        let actor = self.actor(*actor_epoch, now_ms, object.highest().max(highest_in(&rest)))?;
        if !object.has_members() && object.value_bytes() >= patched_bytes_min() && !work.deletes() && !work.clears() {
            self.store.expect_edit(key.as_bytes());
        }
        // The old state of a large collection is kept, so that other replicas can be sent only a delta.
        let is_whole = rest.is_some()
            || matches!(work, Work::Resolve { kind, seen, .. } if replaces_unknown(*kind, seen, &object.context));
        let before =
            (!is_whole && object.has_members() && object.encoded_bytes() >= paged_bytes_min()).then(|| object.clone());
        let mut editing = RecordEdit {
            replica: self,
            key,
            object,
            rest,
            actor,
            now_ms,
            // A fallback or incomplete node may be missing a collection that is live elsewhere, so it must not
            // supersede that collection's expiry.
            collected_up_to: if doubts.is_none() { self.gc_watermark() } else { Hlc(0) },
            doubtful: &doubtful,
            first: None,
            is_changed: false,
            entry: None,
        };
        let found = (is_simulated()
            && matches!(work, Work::Write { .. })
            && (work.deletes() || work.clears() || decided.is_some()))
        .then(|| {
            let mut found = editing.object.clone();
            found.siblings.retain(|sibling| !rivals.iter().any(|rival| rival.dot == sibling.dot));
            found
        });
        let work_replies = editing.apply(work)?;
        if let Some(found) = found.filter(|found| editing.is_changed && !found.has_members())
            && let Some(minted) = editing.object.siblings.iter().find(|sibling| !sibling.is_counter_tombstone())
        {
            crate::replica::inspection::note_minted(key, minted, &found, None, None);
        }
        let RecordEdit { object, first, is_changed, entry, .. } = editing;
        object.keep_rivals(rivals);
        let result = edit.work.result(replies.unwrap_or(work_replies), is_changed);
        let context = object.context.clone();
        if !is_changed {
            return Err(NotStored::Unchanged(Box::new(operation::Edited { result, context, entry: None })));
        }
        let changes = before.and_then(|before| {
            let delta = Delta::between(&before, object)?;
            Some(encode_changes(&Summary::of(&before, key), &[delta]))
        });
        // A string has a single new timestamp, like that of a put.
        let first = first.filter(|_| decided.is_none() || object.has_members()).unwrap_or_default();
        let head = (matches!(work, Work::Expire(_)) && object.apart().next().is_some())
            .then(|| object.clone().into_metadata().to_bytes());
        *actor_epoch = Some(actor.actor_epoch);
        let edited = Some(Box::new(operation::Edited { result, context, entry }));
        Ok(Stored { edited, first, changes, head, ..Stored::default() })
    }
}

/// Whether a client replaces versions of a document that the copy with the context `own` lacks. A delta names what it
/// removes, so the result has to be sent whole.
pub(super) fn replaces_unknown(kind: Kind, seen: &Context, own: &Context) -> bool {
    kind == Kind::Json && !own.descends(seen)
}

/// The timestamp that an edit has to exceed for the sake of the members that it does not see.
fn highest_in(rest: &Option<&mut Untouched>) -> Hlc {
    rest.as_ref().map_or(Hlc(0), |rest| rest.highest())
}

/// Whether the writes begin by adding members to a key that holds another type.
fn adds_other_kind(writes: &[Write], object: &Object<Held>, now_ms: u64) -> bool {
    let Some(write @ Write::Change(kind, _)) = writes.first() else { return false };
    !write.frees_space() && object.shown(now_ms).is_some_and(|shown| shown.kind() != Some(*kind))
}

impl RecordEdit<'_> {
    /// Does the work, and returns the replies of its commands.
    fn apply(&mut self, work: &Work) -> Result<Vec<EncodedReply>, NotStored> {
        match work {
            Work::Update(requests) => return self.count(requests),
            Work::Run(requests) => {
                let evaluator = *self.replica.evaluator.get().ok_or(NotStored::Raced)?;
                return Ok(requests.iter().map(|request| self.run(request, evaluator)).collect::<Result<_, _>>()?);
            }
            Work::Write { if_absent: true, .. } if self.object.shown(self.now_ms).is_some() => {
                return Err(NotStored::Raced);
            }
            // The key's type has changed since the command read it. An index cannot hold members alongside another
            // type.
            Work::Write { writes, .. } if adds_other_kind(writes, self.object, self.now_ms) => {
                return Err(Failure::WrongType.into());
            }
            Work::Write { .. } if work.deletes() && self.replica.may_be_revived(self.object, self.now_ms) => {
                self.write(&Work::tombstone(), None)?
            }
            Work::Write { writes, expiry, .. } => {
                let united = self.united(writes);
                self.write(united.as_ref().map_or(&writes[..], std::slice::from_ref), *expiry)?
            }
            Work::Resolve { kind, member, seen, settlement } => {
                self.replica.check_settlement(&self.object.context, (seen, settlement), self.now_ms)?;
                let before = self.object.context.clone();
                let (bytes, limits) = (member.name.len() + member.value.len(), self.replica.sibling_limits());
                self.change(bytes, true, |object, editor| {
                    object.settle_member((*kind, member), (seen, settlement), limits, editor)
                })?;
                self.replica.check_context(&before, &self.object.context)?;
            }
            Work::Expire(expiry) => self.expire(*expiry)?,
        }
        Ok(Vec::new())
    }

    /// Evaluates and applies updates, and stores the results of increments so that they [merge](super::merging).
    fn count(&mut self, requests: &[update::Request]) -> Result<Vec<EncodedReply>, NotStored> {
        let mut all_replies = Vec::with_capacity(requests.len());
        for run in requests.chunk_by(|one, next| increments_string(one) == increments_string(next)) {
            let Evaluated { replies, update, .. } =
                self.replica.evaluate_updates((self.key, self.object), run, self.now_ms)?;
            all_replies.extend(replies);
            let rest = match update {
                Update::Put(ref value, expiry) if increments_string(&run[0]) && self.count_to(value)? => {
                    if expiry == self.object.expiry(self.now_ms) { Update::Keep } else { Update::Expire(expiry) }
                }
                update => update,
            };
            if let Some(work) = work_for(rest) {
                self.apply(&work)?;
            }
        }
        // A single timestamp can be replaced without giving a new counter another dot.
        self.first = self.first.filter(|first| *first < self.object.newest() || self.object.has_members());
        if self.is_changed { Ok(all_replies) } else { Err(unchanged(all_replies)) }
    }

    /// Increments the string to this value. Returns false if it has to be replaced instead.
    fn count_to(&mut self, value: &[u8]) -> Result<bool, NotStored> {
        let dot = Dot { hlc: self.replica.timestamp(self.now_ms, self.object.highest())?, actor: self.actor };
        let tracks = self.replica.tracks_increments(self.key.database());
        let entry = self.object.count_to(value, (dot, self.replica.tag, tracks), self.now_ms, self.doubtful);
        if entry.is_some() {
            (self.first, self.is_changed, self.entry) = (self.first.or(Some(dot.hlc)), true, entry);
        }
        Ok(entry.is_some())
    }

    /// Extends the write of `PFMERGE` by the additions that have arrived from other regions since it read the key.
    fn united(&self, writes: &[Write]) -> Option<Write> {
        match writes {
            [Write::Update(sketch)] if self.replica.merges_regions(self.key.database()) => {
                self.object.union_with(sketch, self.now_ms).map(Write::Update)
            }
            _ => None,
        }
    }

    /// Evaluates a command on the current object, and applies its writes.
    fn run(&mut self, request: &Request, evaluator: Evaluator) -> Result<EncodedReply, Failure> {
        let selection = match &mut self.rest {
            Some(rest) => rest.select(self.object, request, self.now_ms),
            None => self.object.select(request, self.now_ms),
        };
        let Evaluation { reply, mut writes } = (evaluator.evaluate)(request, &selection, self.now_ms);
        if request.frees_space && reply.is_ok() {
            writes.extend(self.replica.expired_removals(self.object, request, self.now_ms));
        }
        let has_rivals = |kind, name: &[u8]| {
            self.object.siblings.iter().filter(|sibling| sibling.is_named(kind, name)).nth(1).is_some()
        };
        self.replica.make_mergeable(self.key.database(), request, &mut writes, has_rivals);
        match self.write(&writes, None) {
            Err(Failure::CollectionFull { .. }) => Ok(Err(TOO_LONG.to_owned())),
            Err(Failure::PositionFull) => Ok(Err(TOO_DEEP.to_owned())),
            written => written.map(|()| reply),
        }
    }

    fn expire(&mut self, expiry: NewExpiry) -> Result<(), NotStored> {
        if self.object.shown(self.now_ms).is_none() {
            return Ok(());
        }
        let hlc = self.replica.timestamp(self.now_ms, self.object.highest().max(highest_in(&self.rest)))?;
        self.object.expire(self.now_ms, hlc, expiry.at());
        self.rest.iter_mut().for_each(|rest| rest.expire(self.object.lifetime));
        // WAIT uses the context to check which replicas have the write.
        self.object.context.add(Dot { hlc, actor: self.actor });
        (self.first, self.is_changed) = (self.first.or(Some(hlc)), true);
        Ok(())
    }

    /// Applies all of a command's writes, or none.
    fn write(&mut self, writes: &[Write], expiry: Option<u64>) -> Result<(), Failure> {
        if writes.is_empty() {
            return Ok(());
        }
        self.rest.iter_mut().for_each(|rest| rest.prepare(self.object, writes, self.now_ms));
        self.change(writes.iter().map(Write::bytes).sum(), inserts(writes), |object, editor| {
            object.edit_all(writes, expiry, editor)
        })
    }

    /// Changes the object atomically. `added` bounds the bytes that the change adds, and `may_fail` says whether it can
    /// fail halfway.
    fn change(
        &mut self,
        added: usize,
        may_fail: bool,
        change: impl FnOnce(&mut Object<Held>, &mut Editor<'_, Held>) -> Result<Edited, NotEdited>,
    ) -> Result<(), Failure> {
        // A part belongs to a small collection, which is far below the limits.
        let before = if self.rest.is_some() { Size::default() } else { Size::of(self.object) };
        let may_exceed = !before.has_room(added);
        let old = (may_exceed || may_fail).then(|| self.object.clone());
        let (replica, now_ms, first) = (self.replica, self.now_ms, &mut self.first);
        let highest = highest_in(&self.rest);
        let mut timestamp = |above: Hlc| {
            let timestamp = replica.timestamp(now_ms, above.max(highest)).ok()?;
            first.get_or_insert(timestamp);
            Some(timestamp)
        };
        let mut editor = Editor {
            doubtful: self.doubtful,
            ..replica.editor(self.key.database(), self.actor, now_ms, &mut timestamp)
        };
        let is_new = self.object.siblings.is_empty() && self.object.lifetime == Register::default();
        if is_new {
            self.object.lifetime.0 = self.collected_up_to;
        }
        let changed = change(self.object, &mut editor);
        if is_new && !self.object.has_members() {
            self.object.lifetime = Register::default();
        }
        let full = match changed {
            Err(NotEdited::ClockSpent) => return Err(Failure::ClockSpent),
            Err(NotEdited::SiblingsFull(count)) => return Err(Failure::SiblingsFull { count }),
            Err(NotEdited::PositionFull) => Failure::PositionFull,
            Ok(edited) => {
                if !may_exceed || !self.object.has_members() || !Size::of(self.object).outgrows(before) {
                    self.is_changed |= edited.is_changed;
                    self.entry = edited.entry.or(self.entry);
                    return Ok(());
                }
                Failure::CollectionFull { limit: COLLECTION_BYTES_MAX as u32 }
            }
        };
        *self.object = old.unwrap_or_default();
        Err(full)
    }
}

/// Whether a write inserts a list element between two others.
fn inserts(writes: &[Write]) -> bool {
    writes.iter().any(|write| match write {
        Write::Change(_, changes) => changes.iter().any(|change| matches!(change, Change::Insert { .. })),
        Write::Replace(_) | Write::Update(_) => false,
    })
}
