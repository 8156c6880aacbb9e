//! Local writes. [`apply`] evaluates those of clients, each of which creates new dots, and [`merge`] stores the copies
//! that arrive from other replicas.

pub mod apply;
mod draft;
pub mod offer;
pub mod renewal;
mod expired;
pub mod increment;
mod merging;
pub mod edit;
pub mod indexed;
pub mod difference;
mod packed;
pub(super) mod merge;
pub mod piecewise;
mod overwrite;
pub mod update;
pub mod workspace;
mod committed;

use super::Replica;
use super::summary::share::Share;
use crate::domain::causality::token::ENTRIES_MAX;
use crate::domain::causality::{Actor, Context, Dot, Hlc, NodeTag};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::domain::object::digest::Digest;
use crate::domain::object::edit::Editor;
use crate::domain::object::record::{Record, is_whole, object_bytes};
use crate::domain::object::request::actor_of;
use crate::domain::object::request_ids::{self, request_actor};
use crate::domain::object::value::{Held, Value};
use crate::domain::object::{Object, Sibling};
use crate::domain::policy::Conflict;
use crate::dynamo::message::operation::{Basis, Counted, Edited, Failure, Outcome, Put};
use crate::storage::commit::batch::Batch;
use crate::storage::key_value::KeyValue;
use crate::util::simulated::is_simulated;
use bytes::Bytes;
use std::borrow::Cow;
use std::sync::atomic::Ordering;

/// The circumstances in which a write is evaluated.
#[derive(Clone, Copy)]
struct WriteTerms {
    conflict: Conflict,
    /// Whether the record is that of a home node.
    at_home: bool,
    /// Whether the record is a draft. Its source was complete, even if it is borrowed by a node that is rebuilding.
    is_draft: bool,
    /// The epoch of the actor to write under, unless it is the record's own.
    epoch: Option<Hlc>,
    now_ms: u64,
}

/// A write that was stored here and goes to the other replicas.
#[derive(Clone, Debug, Default)]
pub struct Stored {
    /// The encoded object; `None` if it has values in blob files (see [`Replica::object_now`]).
    pub object: Option<Bytes>,
    /// The object's metadata, if the write changed only expiry registers. Replicas that already have the values need
    /// nothing else.
    pub head: Option<Bytes>,
    /// The deltas of a large collection, for replicas that have the previous state.
    pub changes: Option<Bytes>,
    /// The record that an edit has replaced, if it is worth sending a [patch](Replica::patch) against it.
    pub base: Option<Bytes>,
    /// The highest timestamp of the object's siblings. It is set only if `object` is `None`.
    pub newest: Hlc,
    /// The approximate size of the whole object.
    pub bytes: usize,
    /// The context, which covers the write and everything that this node has seen. It is moved into the outcome.
    pub context: Context,
    /// The watermark that is sent with the copy: this node's GC watermark from before the write, if it is a complete
    /// home node.
    pub gc_watermark: Hlc,
    /// The result of an increment. It is moved into the outcome.
    pub counted: Option<Box<Counted>>,
    /// The result of an [edit](edit). It is moved into the outcome.
    pub edited: Option<Box<Edited>>,
    /// The first timestamp of an edit, which may have used several.
    pub first: Hlc,
}

impl Stored {
    /// Moves out the result that the client receives once the write has its quorum.
    #[inline]
    pub fn take_outcome(&mut self) -> Outcome {
        match (self.counted.take(), self.edited.take()) {
            (Some(counted), _) => Outcome::Counted(counted),
            (None, Some(edited)) => Outcome::Edited(edited),
            (None, None) => Outcome::Written(std::mem::take(&mut self.context)),
        }
    }

    /// A write whose record has all its values.
    #[inline]
    fn whole(record: &KeyValue, context: Context) -> Stored {
        let record = record.shared_value().unwrap_or_default();
        Stored { bytes: record.len(), object: Some(object_bytes(&record)), context, ..Stored::default() }
    }
}

/// The result of a write, and the key's new record if it has one.
type Written = (Result<Stored, NotStored>, Option<KeyValue>);

/// Why a write was not stored on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NotStored {
    /// This node has a version that the writer's read did not return.
    Raced,
    /// This node lacks a value that the writer has seen. The caller must read it and retry.
    Lacks,
    /// There was nothing to change.
    Unchanged(Box<Edited>),
    /// The write failed for this reason; nothing was applied.
    Failed(Failure),
}

impl From<Failure> for NotStored {
    fn from(failure: Failure) -> NotStored {
        NotStored::Failed(failure)
    }
}

impl From<NotStored> for Outcome {
    fn from(reason: NotStored) -> Outcome {
        match reason {
            NotStored::Unchanged(edited) => Outcome::Edited(edited),
            NotStored::Raced | NotStored::Lacks => Outcome::Raced,
            NotStored::Failed(failure) => failure.into(),
        }
    }
}

impl Replica {
    /// Gives a locally stored write a new timestamp, above everything that this node now knows to be causally stable.
    /// If the write has been overwritten meanwhile, it stays overwritten, and the current copy is returned for sending.
    pub fn restamp(
        &self,
        batch: &mut Batch,
        key: &StorageKey,
        written: Stored,
        home: Option<NodeTag>,
        now_ms: u64,
    ) -> Result<Stored, NotStored> {
        let old = match &written.object {
            Some(object) => Object::<Bytes>::decode(object).map_err(|_| Failure::Damaged)?.newest(),
            None => written.newest,
        };
        let (mut first, mut is_moved) = (Hlc(0), false);
        let stored = self.change(batch, key, (home, now_ms), |replica, record| {
            let (timestamp, actor_epoch) = replica.name(record.actor_epoch, now_ms, record.object.highest())?;
            let mut object = record.object.clone();
            // An actor that is derived from a request ID is kept.
            let name =
                |actor: Actor| if actor.node == self.tag { Actor { node: self.tag, actor_epoch } } else { actor };
            if written.first != Hlc(0) {
                let mut given = Some(timestamp);
                let mut next = |above| given.take().or_else(|| replica.timestamp(now_ms, above).ok());
                let moved = object.restamp_all((written.first, old), self.tag, &mut next, name);
                is_moved = moved.ok_or(Failure::ClockSpent)?;
                first = timestamp;
                return Ok(is_moved.then_some(Record { actor_epoch: Some(actor_epoch), object }));
            }
            let dots = object.restamp(old, timestamp, name);
            is_moved = dots.is_some();
            if is_simulated() {
                super::inspection::note_restamped(key, &object, dots);
            }
            Ok(dots.map(|_| Record { actor_epoch: Some(actor_epoch), object }))
        })?;
        // The last write in the context must be this one, because its client gets the right to replace that.
        let context = if is_moved { stored.context } else { written.context };
        // With the metadata, the values of a large object need not be sent.
        let copy = (written.head.is_some() && stored.object.is_none()).then(|| self.peek(key).ok()).flatten();
        let head = copy.map(|copy| copy.into_metadata().to_bytes());
        Ok(Stored { counted: written.counted, edited: written.edited, first, context, head, ..stored })
    }

    /// Lets the clock observe the timestamps in another replica's copy.
    pub(super) fn hear<V: Value>(&self, object: &Object<V>) {
        self.observe_timestamp(self.clock.now_ms(), object.highest(), || object.latest_writer());
    }

    fn observe_timestamp(&self, now_ms: u64, heard: Hlc, writer: impl FnOnce() -> Option<NodeTag>) {
        if self.clock.hear(now_ms, heard) {
            let ahead_ms = heard.ms().saturating_sub(now_ms);
            let writer = writer().map(|writer| writer.to_string()).unwrap_or_default();
            tracing::warn!(
                writer,
                ahead_ms,
                "a write's timestamp is further ahead than max-clock-drift-ms allows (writer is the start of its node's \
                 id); ignoring that node's clock; this is normal for a few seconds after that node has crashed, \
                 otherwise check NTP on it"
            );
        }
    }

    /// Changes a record. If `home` is set, as for [`Replica::apply`], it also records a hint.
    pub(super) fn change(
        &self,
        batch: &mut Batch,
        key: &StorageKey,
        (home, now_ms): (Option<NodeTag>, u64),
        change: impl FnOnce(&Replica, &Record) -> Result<Option<Record>, NotStored>,
    ) -> Result<Stored, NotStored> {
        self.rewrite(batch, key, (home, now_ms), |old| self.change_decoded(key, old, |record| change(self, record)))
    }

    /// Like [`Replica::change`], but works on the encoded record.
    #[inline]
    fn rewrite(
        &self,
        batch: &mut Batch,
        key: &StorageKey,
        (home, now_ms): (Option<NodeTag>, u64),
        write: impl FnOnce(Option<Bytes>) -> Written,
    ) -> Result<Stored, NotStored> {
        self.trees.prefetch(key);
        let _held = self.hints.hold(key, home);
        let flushed = self.flushes.version();
        // The result is not returned through the store, which would copy it at each step.
        let mut stored = Err(NotStored::Raced);
        let changed = self.store.update(batch, key.as_bytes(), |old| {
            let new;
            (stored, new) = write(old);
            ((), new)
        });
        self.drop_flushed_since(flushed, batch, key);
        changed.map_err(|error| Failure::Storage(error.to_string()))?;
        if let Ok(stored) = &stored {
            self.note_hint(batch, key, home, stored.bytes, now_ms);
        }
        stored
    }

    /// Decodes a record, applies `change`, and encodes the result. The caller holds the key's lock.
    fn change_decoded(
        &self,
        key: &StorageKey,
        old: Option<Bytes>,
        change: impl FnOnce(&Record) -> Result<Option<Record>, NotStored>,
    ) -> Written {
        let mut record = match old.as_ref().map(Record::decode).transpose() {
            Ok(record) => record.unwrap_or_default(),
            Err(damage) => {
                self.note_damage(key, &damage);
                return (Err(NotStored::Failed(Failure::Damaged)), None);
            }
        };
        let before = self.flushes.drop_flushed_keeping(key.database(), &mut record.object);
        match change(&record) {
            Err(refused) => (Err(refused), None),
            Ok(None) => (Ok(stored(&record.encode(), record)), None),
            Ok(Some(new)) => {
                self.note_change(key, before.as_ref().unwrap_or(&record.object), &new.object);
                let keyed = keyed(key, &new);
                (Ok(stored(&keyed.shared_value().unwrap_or_default(), new)), Some(keyed))
            }
        }
    }

    fn apply_put(
        &self,
        record: &Record,
        key: &StorageKey,
        put: &Put,
        conflict: Conflict,
        now_ms: u64,
    ) -> Result<Option<Record>, NotStored> {
        let request = put.id.as_ref().map(|id| request_actor(key, id));
        if request.is_some_and(|request| request_ids::find(&record.object.context, request).is_some()) {
            return Ok(None);
        }
        let nothing = Context::new();
        let (object, given) = match &put.basis {
            Basis::Local => (Cow::Borrowed(&record.object), None),
            Basis::Covering(others) => {
                let mut object = record.object.clone();
                object.context.join(others);
                (Cow::Owned(object), None)
            }
            Basis::Given(context) => (Cow::Borrowed(&record.object), Some(&**context)),
            Basis::GivenAnd(given) => (Cow::Borrowed(&record.object), Some(&given.0)),
            Basis::Nothing => (Cow::Borrowed(&record.object), Some(&nothing)),
        };
        let written = if let Basis::GivenAnd(given) = &put.basis { Some(given.1) } else { None };
        let given_highest = given.map(Context::highest).max(written.map(|dot| dot.hlc)).unwrap_or_default();
        if self.clock.is_from_future(given_highest, now_ms) && given_highest > object.highest() {
            return Err(Failure::ContextFromFuture.into());
        }
        let (timestamp, actor_epoch) = self.name(record.actor_epoch, now_ms, object.highest().max(given_highest))?;
        let id_actor = request.filter(|_| is_broken(Mutation::IdsInContexts));
        let dot = Dot { hlc: timestamp, actor: id_actor.unwrap_or(actor_of(self.tag, actor_epoch)) };
        let sibling = Sibling::new(dot, self.tag, put.value.clone().map(Held::Here), put.expiry);
        if is_simulated() {
            let covered = matches!(put.basis, Basis::Covering(_)).then_some(&object.context);
            super::inspection::note_minted(key, &sibling, &object, given.or(covered), written);
        }
        let mut object = match given {
            None => object.overwritten(sibling),
            Some(entries) if put.value.is_none() && put.expiry.is_some() => object.archive(entries, sibling),
            Some(context) => {
                let mut object = object.into_owned();
                written.iter().for_each(|written| object.remove_write(*written));
                if is_broken(Mutation::PutIsMerge) {
                    let mut put =
                        Object { context: context.clone(), siblings: vec![sibling], lifetime: object.lifetime };
                    put.context.add(put.siblings[0].dot);
                    object = object.merge(put, Conflict::Siblings);
                } else {
                    object.put(context, sibling, conflict);
                }
                object
                    .limit_siblings(self.sibling_limits(), now_ms)
                    .map_err(|count| Failure::SiblingsFull { count })?;
                object
            }
        };
        if let (Some(request), None) = (request, id_actor) {
            object.context.add(request_ids::entry_for(request, dot));
        }
        if given.is_some() || request.is_some() {
            self.check_context(&record.object.context, &object.context)?;
        }
        Ok(Some(Record { actor_epoch: Some(actor_epoch), object }))
    }

    /// Returns a new timestamp and the actor epoch to write under. The epoch is `kept`, the one stored in the record,
    /// if that is still valid. Otherwise it is a new epoch.
    pub(super) fn name(&self, kept: Option<Hlc>, now_ms: u64, above: Hlc) -> Result<(Hlc, Hlc), Failure> {
        let valid_from = self.actor_epochs_valid_from();
        let timestamp = self.timestamp(now_ms, above)?;
        Ok((timestamp, kept.filter(|actor_epoch| *actor_epoch >= valid_from).unwrap_or(timestamp)))
    }

    /// Chooses the actor as [`Replica::name`] does, for a caller that takes its timestamps later.
    fn actor(&self, kept: Option<Hlc>, now_ms: u64, above: Hlc) -> Result<Actor, Failure> {
        let valid_from = self.actor_epochs_valid_from();
        let kept = kept.filter(|actor_epoch| *actor_epoch >= valid_from);
        Ok(actor_of(self.tag, kept.map_or_else(|| self.timestamp(now_ms, above), Ok)?))
    }

    /// An editor for a complete home node, which may increment any sibling.
    #[inline]
    fn editor<'a>(
        &self,
        database: u8,
        actor: Actor,
        now_ms: u64,
        timestamp: &'a mut dyn FnMut(Hlc) -> Option<Hlc>,
    ) -> Editor<'a, Held> {
        let tracks = self.tracks_increments(database);
        Editor {
            actor,
            writer: self.tag,
            now_ms,
            timestamp,
            doubtful: &|_| false,
            tracks,
            revises: self.is_ordered(database),
        }
    }

    /// Fails if a client's context or request ID has grown an object's context beyond the limit.
    fn check_context(&self, before: &Context, after: &Context) -> Result<(), Failure> {
        let fits = after.entries().len() <= ENTRIES_MAX.max(before.entries().len());
        if fits { Ok(()) } else { Err(Failure::ContextFull { limit: ENTRIES_MAX as u32 }) }
    }

    pub(super) fn timestamp(&self, now_ms: u64, above: Hlc) -> Result<Hlc, Failure> {
        self.clock.timestamp(now_ms, above.max(self.flushes.own())).map_err(|_| Failure::ClockSpent)
    }

    /// Updates the key counts and Merkle trees after a record has changed. The caller holds the key's lock.
    pub(super) fn note_change(&self, key: &StorageKey, before: &Object<Held>, after: &Object<Held>) {
        self.note_change_from(key, (before, Share::of(key, before)), (after, None));
    }

    /// Like [`Replica::note_change`], but takes the old share and, optionally, the new digest. `before` may be any part
    /// of the old object that shows whether it was live and when it would expire.
    fn note_change_from(
        &self,
        key: &StorageKey,
        (before, share): (&Object<Held>, Share),
        (after, new_digest): (&Object<Held>, Option<Digest>),
    ) {
        if share.state.lapses()
            && self.expired.is_watched()
            && let Some(expiry) = self.expired.of_change(key, before, after, self.clock.now_ms())
        {
            self.queue_expiry(expiry.at_ms, &expiry);
        }
        self.update_summaries(key, &share, &Share::with(after, new_digest.unwrap_or_else(|| after.digest(key))));
        if !after.has_value() {
            // Values in blob files are left out, because they need no compaction.
            let values = before.siblings.iter().filter_map(|sibling| sibling.value.as_ref()?.at_hand());
            self.gc_candidates.note_freed(values.map(<[u8]>::len).sum());
        }
        self.flushes.seen.note(key.database(), after, self.tag);
        if after.siblings.len() > 1 {
            if after.strings() > 1 {
                self.note_siblings(key, after);
            }
            if self.merges_regions(key.database())
                && after.has_new_collision(before, self.clock.now_ms(), self.gc_watermark_max())
            {
                self.stats.region_collisions.fetch_add(1, Ordering::Relaxed);
            }
        }
    }
}

/// Encodes a record with its key for the store.
pub(super) fn keyed(key: &StorageKey, record: &Record) -> KeyValue {
    let key = key.as_bytes();
    KeyValue::new(record.encode_behind(key), key.len())
}

fn stored(bytes: &Bytes, record: Record) -> Stored {
    let object = is_whole(bytes).then(|| object_bytes(bytes));
    let bytes = bytes.len() + record.blob_bytes();
    let newest = if object.is_some() { Hlc(0) } else { record.object.newest() };
    Stored { object, newest, bytes, context: record.object.context, ..Stored::default() }
}
