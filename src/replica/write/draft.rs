//! A draft is a private copy of one key, on which commands run before their result is stored. A plain write uses one
//! for its [offer](super::offer), and a transaction keeps one per key in its [workspace](super::workspace).
//!
//! # Contract
//! - Nothing changes before [`Draft::store`], so a draft can simply be dropped.
//! - Until then, the caller keeps this node from writing the key. The conditions of conditional writes are not checked.
//! - A write that fails leaves the draft unchanged.
//! - A draft is merged into the store like another replica's copy, so repair, garbage collection and compaction may
//!   change the stored copy in the meantime.

mod paged;
pub mod size;

use super::increment::Reading;
use super::packed::PackedChange;
use super::update::{unchanged, work_for};
use super::{NotStored, WriteTerms, expired, keyed};
use crate::domain::causality::{Context, Hlc};
use crate::domain::collection::{AccessPattern, EncodedReply, Request};
use crate::domain::key::StorageKey;
use crate::domain::object::changes::encode_changes;
use crate::domain::object::delta::Delta;
use crate::domain::object::digest::Digest;
use crate::domain::object::indexed::Indexed;
use crate::domain::object::patch::patched_bytes_min;
use crate::domain::object::record::{Record, is_string, is_whole, object_bytes, packed_unchecked};
use crate::domain::object::request::replacing_epoch;
use crate::domain::object::summary::Summary;
use crate::domain::object::value::{Held, Value};
use crate::domain::object::{Object, paged_bytes_min};
use crate::domain::policy::Conflict;
use crate::domain::update::{self, Content, Evaluated, KeyState};
use crate::dynamo::message::operation::{Edit, EditResult, Edited, Failure, OperationKind, Outcome, Work};
use crate::dynamo::message::transaction::NewState;
use crate::replica::Replica;
use crate::replica::patch::encode_for_replicas;
use crate::replica::read_indexed::answer;
use crate::runtime::offload;
use crate::storage::commit::batch::Batch;
use crate::storage::key_value::KeyValue;
use crate::util::codec::diff::Copies;
use bytes::Bytes;
use paged::Paged;
use size::Size;

/// The most commands that run on a decoded draft before it is checked whether the draft needs an index.
const DECODED_REQUESTS_MAX: usize = 64;

/// The draft of one key.
#[derive(Clone)]
pub(super) struct Draft {
    form: Form,
    conflict: Conflict,
    /// The epoch of the actor to write under, unless it is the record's own.
    epoch: Option<Hlc>,
    /// Whether a write may have changed the key.
    pub is_changed: bool,
}

#[derive(Clone)]
enum Form {
    /// The stored record, if there is one. No command has changed or decoded it.
    Untouched(Option<Bytes>),
    /// The new record, which was built without decoding, and the ranges that its object shares with the stored one.
    Packed(KeyValue, PackedChange, Copies),
    Decoded(Record),
    Paged(Box<Paged>),
}

impl Draft {
    /// Starts from a stored record.
    pub fn of_record(record: Option<Bytes>, conflict: Conflict) -> Draft {
        Draft { form: Form::Untouched(record), conflict, epoch: None, is_changed: false }
    }

    /// Starts from another node's copy.
    pub fn of_object(object: Object, conflict: Conflict) -> Draft {
        let record = Record { actor_epoch: None, object: object.into_held() };
        Draft { form: Form::Decoded(record), conflict, epoch: None, is_changed: false }
    }

    /// Starts from the index of a paged collection, if it has a current one. Also returns the collection's digest.
    pub fn of_index(
        replica: &Replica,
        key: &StorageKey,
        conflict: Conflict,
        is_replicated: bool,
    ) -> Option<(Draft, Digest)> {
        let (indexed, pages_read) = (replica.snapshot_indexed(key)?, replica.store.pages_read());
        let before = indexed.summary(key);
        let (digest, edits) = (before.digest, Some((before, Default::default())));
        let paged = Paged { edits, may_plan: is_replicated, pages_read, ..Paged::whole(indexed) };
        Some((Draft { form: Form::Paged(Box::new(paged)), conflict, epoch: None, is_changed: false }, digest))
    }

    /// Prepares the draft for a command: decodes its record, or brings its index up to date.
    pub fn decode(&mut self, replica: &Replica, key: &StorageKey) -> Result<(), Failure> {
        match &mut self.form {
            Form::Untouched(_) | Form::Packed(..) => self.form = Form::Decoded(self.record(replica, key)?),
            Form::Paged(paged) => paged.catch_up(),
            Form::Decoded(_) => {}
        }
        Ok(())
    }

    /// A decoded copy of the whole draft.
    fn record(&self, replica: &Replica, key: &StorageKey) -> Result<Record, Failure> {
        let decoded = match &self.form {
            Form::Untouched(None) => Ok(Record::default()),
            Form::Untouched(Some(record)) => Record::decode(record),
            Form::Packed(record, ..) => Record::decode(&record.shared_value().unwrap_or_default()),
            Form::Decoded(record) => return Ok(record.clone()),
            Form::Paged(paged) => return paged.indexed.record().ok_or(Failure::Damaged),
        };
        let mut record = decoded.map_err(|damage| {
            replica.note_damage(key, &damage);
            Failure::Damaged
        })?;
        replica.drop_flushed_siblings(key.database(), &mut record.object);
        record.actor_epoch = self.epoch.or(record.actor_epoch);
        Ok(record)
    }

    /// Like [`Draft::record`], but does not copy a decoded draft.
    pub fn into_record(mut self, replica: &Replica, key: &StorageKey) -> Result<Record, Failure> {
        self.decode(replica, key)?;
        if let Form::Decoded(record) = self.form { Ok(record) } else { self.record(replica, key) }
    }

    /// The draft's record, if it has one that is not decoded.
    pub fn encoded(&self) -> Option<Bytes> {
        match &self.form {
            Form::Untouched(record) => record.clone(),
            Form::Packed(record, ..) => record.shared_value(),
            Form::Decoded(_) | Form::Paged(_) => None,
        }
    }

    /// The draft's object, if it is decoded.
    pub fn object(&self) -> Option<&Object<Held>> {
        if let Form::Decoded(record) = &self.form { Some(&record.object) } else { None }
    }

    /// See [`Replica::removal_of_expired`].
    pub fn removal_of_expired(&self, now_ms: u64) -> Option<Work> {
        match &self.form {
            Form::Untouched(_) | Form::Packed(..) => expired::removal_from_record(&self.encoded()?, now_ms),
            Form::Decoded(record) => expired::removal_from(&record.object, now_ms),
            Form::Paged(paged) => expired::removal_from_index(&paged.indexed, now_ms),
        }
    }

    /// Whether the key has no record, and no write has changed that.
    pub fn is_absent(&self) -> bool {
        !self.is_changed && (matches!(self.form, Form::Untouched(None)) || self.object().is_some_and(Object::is_empty))
    }

    /// Takes the new record out of the draft, if it has not been decoded.
    pub fn take_packed(&mut self) -> Option<(KeyValue, PackedChange, Copies)> {
        match std::mem::replace(&mut self.form, Form::Untouched(None)) {
            Form::Packed(record, change, copies) => Some((record, change, copies)),
            other => {
                self.form = other;
                None
            }
        }
    }

    /// Sets the epoch of the actor under which the draft is written.
    pub fn set_actor_epoch(&mut self, epoch: Hlc) {
        match &mut self.form {
            Form::Decoded(record) => record.actor_epoch = Some(epoch),
            Form::Paged(paged) => paged.indexed.set_actor_epoch(Some(epoch)),
            Form::Untouched(_) | Form::Packed(..) => self.epoch = Some(epoch),
        }
    }

    /// Answers a read. A paged collection is not decoded if that takes more than `bytes_max`.
    pub fn read(
        &mut self,
        replica: &Replica,
        (key, kind): (&StorageKey, &OperationKind),
        bytes_max: u64,
        now_ms: u64,
    ) -> Result<Outcome, Failure> {
        if let OperationKind::Query(request) = kind
            && let Some(record) = self.encoded()
            && let Some((_, held)) = replica.current(key, &record, now_ms)
            && let Some(reply) = replica.answer_packed(&record, &held, request, now_ms)
        {
            return Ok(Outcome::from_replies(vec![reply]));
        }
        // A short string stays encoded for the writes that follow.
        if !self.encoded().is_some_and(|record| is_string(&record) && record.len() < patched_bytes_min()) {
            self.decode(replica, key)?;
        }
        if !matches!(kind, OperationKind::Get) {
            // Without an index, each read would copy a large collection.
            self.paged();
        }
        if let OperationKind::Query(request) = kind
            && let Some(reply) = self.answer(replica, key, request, now_ms)
        {
            return Ok(Outcome::from_replies(vec![reply]));
        }
        let object = match (&self.form, kind) {
            (Form::Paged(paged), OperationKind::GetString | OperationKind::Probe) if !paged.indexed.is_over(now_ms) => {
                paged.indexed.part(&[]).ok_or(Failure::Damaged)?
            }
            (Form::Paged(paged), _) if paged.indexed.decoded_bytes() as u64 > bytes_max => {
                return Err(Failure::NoMemory);
            }
            _ => self.record(replica, key)?.object,
        };
        match kind {
            OperationKind::GetMetadata | OperationKind::Probe => {
                Ok(Outcome::GotMetadata(Box::new(object.into_metadata())))
            }
            _ => with_values(replica, key, object, self.conflict).map(Outcome::Got).ok_or(Failure::Damaged),
        }
    }

    /// Evaluates a read-only command without copying the collection. Returns `None` if it needs all members.
    fn answer(&self, replica: &Replica, key: &StorageKey, request: &Request, now_ms: u64) -> Option<EncodedReply> {
        let Form::Paged(paged) = &self.form else { return None };
        if matches!(request.needs, AccessPattern::All | AccessPattern::Each) || paged.indexed.is_over(now_ms) {
            return None;
        }
        answer(&paged.indexed, key, request, *replica.evaluator.get()?, now_ms).filter(|_| !paged.indexed.has_failed())
    }

    pub fn write(&mut self, replica: &Replica, key: &StorageKey, kind: &OperationKind, now_ms: u64) -> Outcome {
        let mut written =
            self.change_packed(replica, key, kind, now_ms).unwrap_or_else(|| self.change(replica, key, kind, now_ms));
        self.is_changed |= written.is_ok();
        if let Err(NotStored::Unchanged(edited)) = &mut written {
            // As in `Outcome::from_replies`, an empty context shows that nothing was changed.
            edited.context = Default::default();
        }
        written.unwrap_or_else(Outcome::from)
    }

    /// Runs a transaction's write. Each command uses the one of the [two actors](replacing_epoch) with
    /// this epoch that suits it.
    pub fn write_under(
        &mut self,
        epoch: Hlc,
        replica: &Replica,
        (key, kind): (&StorageKey, &OperationKind),
        now_ms: u64,
    ) -> Outcome {
        let Some(runs) = replica.split_creations(key.database(), kind) else {
            self.set_actor_epoch(replacing_epoch(epoch));
            return self.write(replica, key, kind, now_ms);
        };
        let (mut draft, mut replies, mut context, mut entry) = (self.clone(), Vec::new(), Context::new(), None);
        for (creates, kind) in runs {
            draft.set_actor_epoch(if creates { epoch } else { replacing_epoch(epoch) });
            let edited = match draft.write(replica, key, &kind, now_ms) {
                Outcome::Edited(edited) => edited,
                failed => return failed,
            };
            context.join(&edited.context);
            entry = edited.entry.or(entry);
            replies.extend(edited.result.into_replies());
        }
        *self = draft;
        Outcome::Edited(Box::new(Edited { result: EditResult::Replies(replies), context, entry }))
    }

    /// Like [`Draft::change`], but does not decode the draft. Returns `None` if that is necessary.
    fn change_packed(
        &mut self,
        replica: &Replica,
        key: &StorageKey,
        kind: &OperationKind,
        now_ms: u64,
    ) -> Option<Result<Outcome, NotStored>> {
        let (old, earlier) = match &self.form {
            _ if kind.parts() > DECODED_REQUESTS_MAX => return None,
            Form::Untouched(record) => (record, None),
            Form::Packed(record, change, _) => (&record.shared_value(), Some(*change)),
            Form::Decoded(_) | Form::Paged(_) => return None,
        };
        let (mut change, mut copies) = (None, Copies::default());
        let note = |mut made: PackedChange, kept| {
            made.before = earlier.map_or(made.before, |earlier| earlier.before);
            (change, copies) = (Some(made), kept);
        };
        let context = (&Reading::own(replica.gc_watermark()), self.terms(now_ms));
        let (result, record) = replica.write_packed((key, old.as_ref()), kind, context, note)?;
        if let Some((record, change)) = record.zip(change) {
            if let Form::Packed(.., earlier) = &self.form {
                copies = earlier.then(&copies);
            }
            self.form = Form::Packed(record, change, copies);
        }
        Some(result.map(|mut stored| stored.take_outcome()))
    }

    /// Returns `Ok` only if the draft may have changed.
    fn change(
        &mut self,
        replica: &Replica,
        key: &StorageKey,
        kind: &OperationKind,
        now_ms: u64,
    ) -> Result<Outcome, NotStored> {
        self.decode(replica, key)?;
        if let Some(requests) = kind.updates()
            && self.object().is_none_or(|object| {
                (object.has_members() && !replica.counts_updates(key.database(), requests))
                    || object.apart().next().is_some()
            })
        {
            return self.update(replica, key, requests, now_ms);
        }
        if let OperationKind::Edit(edit) = kind
            && edit.uses_index()
            && !edit.work.deletes()
            && !edit.work.replaces()
            && let Some(paged) = self.paged()
            && let Some(result) = paged.edit(replica, key, &edit.work, now_ms)
        {
            return result;
        }
        if let (Form::Decoded(_), OperationKind::Edit(edit)) = (&self.form, kind)
            && let Edit { work: Work::Run(requests), seen: None, .. } = &**edit
            && requests.len() > DECODED_REQUESTS_MAX
        {
            return self.run_in_pieces(replica, key, requests, now_ms);
        }
        let before = match &self.form {
            Form::Decoded(record) => record,
            Form::Paged(paged) => &paged.part_for(kind, now_ms)?,
            Form::Untouched(_) | Form::Packed(..) => unreachable!("the draft has been decoded"),
        };
        let unconditional = match kind {
            OperationKind::Edit(edit) if edit.seen.is_some() => {
                &OperationKind::Edit(Box::new(Edit { seen: None, ..Edit::clone(edit) }))
            }
            kind => kind,
        };
        let reading = Reading::own(replica.gc_watermark());
        let (new, mut stored) = replica.write_decoded((key, before), unconditional, reading, self.terms(now_ms))?;
        self.form = Form::Decoded(new.unwrap_or_else(|| before.clone()));
        Ok(stored.take_outcome())
    }

    fn terms(&self, now_ms: u64) -> WriteTerms {
        WriteTerms { conflict: self.conflict, at_home: true, is_draft: true, epoch: self.epoch, now_ms }
    }

    /// Runs many commands, all or none of them. A collection that grows large meanwhile gets an index for the remaining
    /// ones, or their total cost would be quadratic.
    fn run_in_pieces(
        &mut self,
        replica: &Replica,
        key: &StorageKey,
        requests: &[Request],
        now_ms: u64,
    ) -> Result<Outcome, NotStored> {
        let (mut draft, mut replies) = (self.clone(), Vec::with_capacity(requests.len()));
        let (mut context, mut entry) = (None, None);
        let mut rest = requests;
        while !rest.is_empty() {
            // Each edit of an index copies the leaves that it changes, so an index takes all remaining commands.
            let count = if draft.paged().is_some() { rest.len() } else { rest.len().min(DECODED_REQUESTS_MAX) };
            let piece;
            (piece, rest) = rest.split_at(count);
            let edited = match draft.change(replica, key, &Edit::kind(Work::Run(piece.to_vec())), now_ms) {
                Ok(Outcome::Edited(edited)) => {
                    (draft.is_changed, context) = (true, Some(edited.context.clone()));
                    edited
                }
                Err(NotStored::Unchanged(edited)) => edited,
                other => return other,
            };
            entry = edited.entry.or(entry);
            replies.extend(edited.result.into_replies());
        }
        *self = draft;
        let edited = |context| Box::new(Edited { result: EditResult::Replies(replies), context, entry });
        match context {
            Some(context) => Ok(Outcome::Edited(edited(context))),
            None => Err(NotStored::Unchanged(edited(Default::default()))),
        }
    }

    /// Runs updates on a collection or a large string, and reads only as much of it as they need.
    fn update(
        &mut self,
        replica: &Replica,
        key: &StorageKey,
        requests: &[update::Request],
        now_ms: u64,
    ) -> Result<Outcome, NotStored> {
        let Evaluated { replies, update, is_edit } = match &self.form {
            Form::Paged(paged) if !paged.indexed.is_over(now_ms) => {
                let state = KeyState { content: Content::Collection, expiry: paged.indexed.expiry() };
                replica.evaluate_on(state, requests, now_ms)
            }
            Form::Decoded(Record { object, .. })
                if object.apart().next().is_some() && requests.iter().any(|request| request.needs_value) =>
            {
                let object = with_values(replica, key, object.clone(), self.conflict).ok_or(Failure::Damaged)?;
                replica.evaluate_updates((key, &object.into_held()), requests, now_ms)
            }
            Form::Decoded(Record { object, .. }) => replica.evaluate_updates((key, object), requests, now_ms),
            _ => replica.evaluate_updates((key, &self.record(replica, key)?.object), requests, now_ms),
        }?;
        let Some(work) = work_for(update) else { return Err(unchanged(replies)) };
        let edited = self.object().filter(|_| is_edit && replica.is_ordered(key.database()));
        let rivals = edited.map_or_else(Vec::new, |object| object.unread_rivals(now_ms));
        match self.change(replica, key, &Edit::kind(work), now_ms) {
            Ok(Outcome::Edited(edited)) => {
                if let Form::Decoded(record) = &mut self.form {
                    record.object.keep_rivals(rivals);
                }
                Ok(Outcome::Edited(Box::new(Edited { result: EditResult::Replies(replies), ..*edited })))
            }
            Err(NotStored::Unchanged(_)) => Err(unchanged(replies)),
            other => other,
        }
    }

    /// Whether applying the draft may visit many members, however small its deltas are.
    pub fn changes_expiry_of_many(&self) -> bool {
        let Form::Paged(paged) = &self.form else { return false };
        offload::is_large(paged.indexed.len(), 0)
            && paged.edits.as_ref().is_some_and(|(before, _)| before.newest.1 != paged.indexed.expiry())
    }

    pub fn size(&self) -> Size {
        match &self.form {
            Form::Untouched(record) => Size::flat(record.as_ref().map_or(0, Bytes::len)),
            Form::Packed(record, ..) => Size::flat(record.value().map_or(0, <[u8]>::len)),
            Form::Decoded(Record { object, .. }) => {
                let encoded = object.encoded_bytes();
                Size { memory: encoded + size_of_val(&object.siblings[..]), encoded }
            }
            Form::Paged(paged) if paged.edits.is_some() => paged.deltas_size,
            // The draft is decoded once more for the commit.
            Form::Paged(paged) => Size { memory: paged.indexed.decoded_bytes(), encoded: paged.indexed.bytes() },
        }
    }

    /// The draft's index. A collection that has grown large in the draft gets one, or each edit would copy it.
    fn paged(&mut self) -> Option<&mut Paged> {
        if let Form::Decoded(Record { actor_epoch, object }) = &self.form
            && self.is_changed
            && object.has_members()
            && object.encoded_bytes() >= paged_bytes_min()
        {
            self.form = Form::Paged(Box::new(Paged::whole(Indexed::of_object(object, *actor_epoch)?)));
        }
        if let Form::Paged(paged) = &mut self.form { Some(paged) } else { None }
    }

    /// The form in which other replicas receive the draft. Given the `base` that they hold, a small collection becomes a
    /// delta too. Returns `None` if a stored value cannot be read.
    pub fn into_state(mut self, replica: &Replica, key: &StorageKey, base: Option<&Base>) -> Option<NewState> {
        if let Form::Paged(paged) = &mut self.form
            && let Some((before, deltas)) = paged.take_changes()
        {
            return Some(NewState::Changes(encode_changes(&before, &deltas)));
        }
        let changes = |before: Summary, delta: Delta| {
            (!delta.written.siblings.is_empty()).then(|| NewState::Changes(encode_changes(&before, &[delta])))
        };
        if let Form::Packed(record, ..) = &self.form {
            let record = record.shared_value()?;
            let delta = base.and_then(|base| base.delta_to(replica, key, &record));
            let state = delta.and_then(|(before, delta)| changes(before, delta));
            return Some(state.unwrap_or_else(|| NewState::Object(object_bytes(&record))));
        }
        let (conflict, record) = (self.conflict, self.into_record(replica, key).ok()?);
        if let Some(base) = base.and_then(|base| base.object(replica, key)).filter(Object::has_members)
            && record.object.apart().next().is_none()
            && let Some(delta) = Delta::between(&base, &record.object)
            && let Some(state) = changes(Summary::of(&base, key), delta)
        {
            return Some(state);
        }
        if record.object.apart().next().is_none() {
            return Some(NewState::Object(record.object.to_bytes()));
        }
        Some(NewState::Object(with_values(replica, key, record.object, conflict)?.to_bytes()))
    }

    /// Like [`Draft::into_state`], for replicas that can catch up with this node, and may therefore get patches.
    pub fn patched_state(&self, replica: &Replica, key: &StorageKey) -> Option<NewState> {
        if let Form::Paged(paged) = &self.form
            && let Some((before, deltas)) = paged.changes()
        {
            return Some(NewState::Changes(encode_for_replicas(before, &deltas)));
        }
        self.clone().into_state(replica, key, None)
    }

    /// Like [`Draft::store`], but merges nothing if the stored record is still the base.
    pub fn store_over(
        mut self,
        base: &Base,
        replica: &Replica,
        batch: &mut Batch,
        key: &StorageKey,
        now_ms: u64,
    ) -> Result<(), Failure> {
        if let Some((new, change, _)) = self.take_packed() {
            return base
                .replace(replica, batch, (key, &new, self.conflict), now_ms, || replica.note_packed(key, change));
        }
        // A reference to a blob file may be outdated, and a merge would keep the stored one.
        if let (Form::Decoded(after), true) = (&self.form, self.is_changed)
            && base.record.as_deref().is_none_or(is_whole)
            && let Some(before) = base.object(replica, key)
        {
            let note = || replica.note_change(key, &before, &after.object);
            return base.replace(replica, batch, (key, &keyed(key, after), self.conflict), now_ms, note);
        }
        self.store(replica, batch, key, now_ms)
    }

    /// Makes the draft visible, and adds it to a batch.
    pub fn store(mut self, replica: &Replica, batch: &mut Batch, key: &StorageKey, now_ms: u64) -> Result<(), Failure> {
        if let Form::Paged(paged) = self.form {
            match paged.apply_edits(replica, batch, key, now_ms)? {
                Some(paged) if self.is_changed => self.form = Form::Paged(paged),
                _ => return Ok(()),
            }
        } else if !self.is_changed {
            // The reply depends on the stored copy, so the batch has to wait until that is committed.
            let waiting = replica.store.update(batch, key.as_bytes(), |_| ((), None));
            return waiting.map_err(|error| Failure::Storage(error.to_string()));
        }
        let (conflict, Record { actor_epoch, mut object }) = (self.conflict, self.into_record(replica, key)?);
        replica.drop_flushed_siblings(key.database(), &mut object);
        if replica.has_index(key) && replica.merge_over_index(batch, key, &object, conflict) {
            return Ok(());
        }
        let merged = replica.change(batch, key, (None, now_ms), |_, stored| {
            Ok(Some(Record { actor_epoch, object: stored.object.merged(object, conflict) }))
        });
        match merged {
            Err(NotStored::Failed(failure)) => Err(failure),
            _ => Ok(()),
        }
    }
}

/// The stored record from which a draft has started.
#[derive(Clone)]
pub(super) struct Base {
    pub record: Option<Bytes>,
    /// The version of the flush vectors from before that record was read.
    pub flushed: u64,
}

impl Base {
    /// The record's object, unless something in it may have been flushed.
    pub fn object(&self, replica: &Replica, key: &StorageKey) -> Option<Object<Held>> {
        let mut object = self.record.as_ref().map(Record::decode).transpose().ok()?.unwrap_or_default().object;
        let is_intact = replica.flushes.drop_flushed_keeping(key.database(), &mut object).is_none();
        (is_intact && replica.flushes.version() == self.flushed).then_some(object)
    }

    /// The summary of a packed collection and its delta to a later record, unless something may have been flushed.
    fn delta_to(&self, replica: &Replica, key: &StorageKey, later: &Bytes) -> Option<(Summary, Delta)> {
        let record = self.record.as_ref().filter(|_| replica.flushes.version() == self.flushed)?;
        let (before, after) = (packed_unchecked(record)?, packed_unchecked(later)?);
        Some((before.summary(key), before.delta_to(record, (&after, later))?))
    }

    /// Stores a draft's record as it is and calls `note`, or merges it if the stored copy has changed meanwhile.
    pub fn replace(
        &self,
        replica: &Replica,
        batch: &mut Batch,
        (key, new, conflict): (&StorageKey, &KeyValue, Conflict),
        now_ms: u64,
        note: impl FnOnce(),
    ) -> Result<(), Failure> {
        let stored = replica.rewrite(batch, key, (None, now_ms), |old| {
            if old != self.record || replica.flushes.version() != self.flushed {
                return (Err(NotStored::Raced), None);
            }
            note();
            (Ok(Default::default()), Some(new.clone()))
        });
        match stored {
            Ok(_) => Ok(()),
            Err(NotStored::Failed(failure)) => Err(failure),
            Err(_) => Draft { is_changed: true, ..Draft::of_record(new.shared_value(), conflict) }
                .store(replica, batch, key, now_ms),
        }
    }
}

/// Replaces references to blob files with the values. They are looked up again, because compaction may have moved them.
fn with_values(replica: &Replica, key: &StorageKey, mut object: Object<Held>, conflict: Conflict) -> Option<Object> {
    if object.apart().next().is_some() {
        object = replica.read(key).ok()?.into_held().merged(object, conflict);
    }
    object.with(|value| value.shared().ok_or(())).ok()
}
