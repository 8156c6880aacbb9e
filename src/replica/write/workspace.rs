//! The private workspace of a transaction: draft copies of the keys that it writes, which no other reader sees.
//!
//! A draft is a decoded record, or a copy-on-write snapshot of a paged collection's index together with its deltas.
//! Both are edited by the same code as the store's own copies.
//!
//! # Contract
//! - The caller holds the locks of all keys from their first read until the writes are applied. The conditions of
//!   conditional writes therefore hold, and are not checked.
//! - A write that fails leaves its draft unchanged.
//! - Drafts are merged into the store like another replica's copies, so garbage collection and compaction may change
//!   the stored copies in the meantime.
//! - In a cluster, the transactions of a group share a workspace, and its [writes](Workspace::into_writes) go to all home
//!   nodes. They are made under the [transactions' actor](transaction_epoch).

mod in_place;

use super::NotStored;
use super::edit::Change;
use super::increment::{Addition, Reading};
use super::indexed::{IndexChanges, Stop};
use super::update::{unchanged, work_for};
use crate::domain::causality::Hlc;
use crate::domain::collection::{AccessPattern, Request};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::domain::object::delta::{Delta, Removed, encode_changes};
use crate::domain::object::indexed::Indexed;
use crate::domain::object::record::Record;
use crate::domain::object::request::transaction_epoch;
use crate::domain::object::summary::Summary;
use crate::domain::object::value::{Held, Value};
use crate::domain::object::{Object, Sibling, paged_bytes_min};
use crate::domain::policy::{Conflict, Policy};
use crate::domain::update::{self, Evaluated};
use crate::dynamo::message::operation::{
    Basis, Counted, Edit, EditResult, Edited, Failure, Operation, OperationKind, Outcome, Put, Work,
};
use crate::dynamo::message::transaction::{NewState, Write};
use crate::replica::Replica;
use crate::replica::read_indexed::answer;
use crate::runtime::offload;
use crate::storage::commit::batch::Batch;
use crate::storage::error::StorageError;
use crate::util::shared_log::SharedLog;
use bytes::Bytes;
use foldhash::HashMap;
use indexmap::IndexMap;
use indexmap::map::Entry;
use std::sync::Arc;

/// The most commands that run on a decoded draft before it is checked whether the draft needs an index.
const DECODED_REQUESTS_MAX: usize = 64;

/// The size of drafts, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size {
    /// The memory that the drafts use.
    pub memory: usize,
    /// The size of the drafts once they are encoded as writes.
    pub encoded: usize,
}

impl Size {
    /// The size of data that takes about as much memory as its encoding.
    pub fn flat(bytes: usize) -> Size {
        Size { memory: bytes, encoded: bytes }
    }

    /// The sum of two sizes.
    pub fn plus(self, other: Size) -> Size {
        Size { memory: self.memory + other.memory, encoded: self.encoded + other.encoded }
    }

    fn minus(self, other: Size) -> Size {
        Size { memory: self.memory - other.memory, encoded: self.encoded - other.encoded }
    }

    fn of_delta(delta: &Delta) -> Size {
        let lists = delta.removed.capacity() * size_of::<Removed>()
            + delta.written.siblings.capacity() * size_of::<Sibling<Held>>();
        Size::flat(delta.encoded_bytes()).plus(Size { memory: size_of::<Delta>() + lists, encoded: 0 })
    }
}

/// The drafts of one transaction.
#[derive(Clone)]
pub struct Workspace {
    drafts: IndexMap<StorageKey, Draft, foldhash::fast::RandomState>,
    /// The encoded copies of keys for which this node is not a home node. An absent key has no bytes.
    borrowed: HashMap<StorageKey, Bytes>,
    size: Size,
    needs_fsync: bool,
    /// The store's count of page reads when the transaction began.
    pages_read: u64,
    /// The GC watermark from before any key was read.
    gc_watermark: Hlc,
    /// In a cluster, undoes the current transaction of the group.
    undo: Option<UndoLog>,
    /// Undoes the writes since the current transaction's latest savepoint.
    savepoint: Option<UndoLog>,
}

/// The drafts as they were at some earlier time.
#[derive(Clone, Default)]
struct UndoLog {
    /// The number of drafts at that time.
    count: usize,
    /// The previous contents of the drafts that have been written since then, by position.
    overwritten: HashMap<usize, Draft>,
}

#[derive(Clone)]
struct Draft {
    form: Form,
    /// The stored state of a small collection, if the home nodes are to receive only its changes.
    base: Option<Arc<Object<Held>>>,
    conflict: Conflict,
    is_changed: bool,
    /// The draft's part of the workspace's size.
    size: Size,
}

#[derive(Clone)]
enum Form {
    Decoded(Record),
    Paged(Box<Paged>),
}

impl Form {
    /// A copy of a decoded collection, if that is large enough for a delta to be cheaper than the whole.
    fn delta_base(&self) -> Option<Arc<Object<Held>>> {
        let Form::Decoded(Record { object, .. }) = self else { return None };
        let sizes = paged_bytes_min() / 4..2 * paged_bytes_min();
        (object.has_members() && sizes.contains(&object.encoded_bytes())).then(|| Arc::new(object.clone()))
    }
}

#[derive(Clone)]
struct Paged {
    indexed: Indexed,
    /// The stored state, and the deltas since then. `None` if the index was built in the workspace.
    edits: Option<(Summary, SharedLog<Delta>)>,
    deltas_size: Size,
}

impl Workspace {
    /// An empty workspace for one transaction on a single node.
    pub fn new(replica: &Replica) -> Workspace {
        Workspace {
            drafts: IndexMap::default(),
            borrowed: HashMap::default(),
            size: Size::default(),
            savepoint: None,
            needs_fsync: false,
            pages_read: replica.store.pages_read(),
            gc_watermark: replica.gc_watermark().max(Hlc(1)),
            undo: None,
        }
    }

    /// An empty workspace for a group of cluster transactions.
    pub fn for_group(replica: &Replica) -> Workspace {
        Workspace { undo: Some(UndoLog::default()), ..Workspace::new(replica) }
    }

    /// Ends one transaction of a group, and undoes its writes unless they are kept.
    pub fn end_transaction(&mut self, is_kept: bool) {
        self.savepoint = None;
        let Some(mut log) = self.undo.take() else { return };
        if !is_kept {
            self.restore(&mut log);
        }
        log.overwritten.clear();
        self.undo = Some(UndoLog { count: self.drafts.len(), ..log });
    }

    /// Sets the state to which [`Workspace::roll_back`] returns.
    pub fn set_savepoint(&mut self) {
        self.savepoint = Some(UndoLog { count: self.drafts.len(), ..UndoLog::default() });
    }

    /// Undoes the writes since the savepoint, which stays valid.
    pub fn roll_back(&mut self) {
        if let Some(mut log) = self.savepoint.take() {
            self.restore(&mut log);
            self.savepoint = Some(log);
        }
    }

    fn restore(&mut self, log: &mut UndoLog) {
        for (at, before) in log.overwritten.drain() {
            self.size = self.size.plus(before.size).minus(self.drafts[at].size);
            self.drafts[at] = before;
        }
        self.size = self.drafts.drain(log.count..).fold(self.size, |size, (_, draft)| size.minus(draft.size));
    }

    /// Uses a home node's encoded copy of a key instead of this node's store. An absent key has no bytes.
    pub fn borrow(&mut self, key: StorageKey, copy: Bytes) {
        self.size.memory += copy.len();
        self.borrowed.insert(key, copy);
    }

    /// Stops using the borrowed copy of a key that has no draft.
    pub fn return_borrowed(&mut self, key: &StorageKey) {
        self.size.memory -= self.borrowed.remove(key).map_or(0, |copy| copy.len());
    }

    /// Whether the key has a draft.
    pub fn has_draft(&self, key: &StorageKey) -> bool {
        self.drafts.contains_key(key)
    }

    /// Whether the key's copy is [borrowed](Workspace::borrow).
    pub fn is_borrowed(&self, key: &StorageKey) -> bool {
        self.borrowed.contains_key(key)
    }

    /// The writes of a group. Returns `None` if a stored value cannot be read.
    pub fn into_writes(self, replica: &Replica) -> Option<Vec<Write>> {
        let write = |(key, draft): (StorageKey, Draft)| {
            Some(Write { state: draft.into_state(replica, &key)?, key, gc_watermark: self.gc_watermark })
        };
        self.drafts.into_iter().filter(|(_, draft)| draft.is_changed).map(write).collect()
    }

    /// The keys that have a draft.
    pub fn keys(&self) -> impl Iterator<Item = &StorageKey> {
        self.drafts.keys()
    }

    /// Whether no key has a draft.
    pub fn is_empty(&self) -> bool {
        self.drafts.is_empty()
    }

    /// An estimate of the workspace's current size. A value that was overwritten no longer counts.
    pub fn size(&self) -> Size {
        self.size
    }

    /// Whether a write's policy asks for an fsync.
    pub fn needs_fsync(&self) -> bool {
        self.needs_fsync
    }

    /// Answers a read; returns `None` if it must go to the store. A collection is not decoded if that takes more than
    /// `bytes_max`.
    pub fn read(
        &mut self,
        replica: &Replica,
        (key, kind): (&StorageKey, &OperationKind),
        bytes_max: u64,
        now_ms: u64,
    ) -> Option<Outcome> {
        let Some(draft) = self.drafts.get_mut(key).filter(|draft| draft.is_changed) else {
            return Some(decode_borrowed(replica, key, self.borrowed.get(key)?).map_or_else(
                Outcome::Failed,
                |object| match kind {
                    OperationKind::GetMetadata | OperationKind::Probe => {
                        Outcome::GotMetadata(Box::new(object.into_metadata()))
                    }
                    _ => Outcome::Got(object),
                },
            ));
        };
        if !matches!(kind, OperationKind::Get) {
            // Without an index, each read would copy a large collection.
            draft.paged();
        }
        if let (Form::Decoded(record), OperationKind::Query(request)) = (&draft.form, kind)
            && let Some(reply) = in_place::read(replica, &record.object, request, now_ms)
        {
            return Some(Outcome::from_replies(vec![reply]));
        }
        let object = match (&draft.form, kind) {
            (Form::Decoded(record), _) => Some(record.object.clone()),
            (Form::Paged(paged), OperationKind::GetString | OperationKind::Probe) if !paged.indexed.is_over(now_ms) => {
                paged.indexed.part(&[])
            }
            (Form::Paged(paged), kind) => {
                if let OperationKind::Query(request) = kind
                    && !matches!(request.needs, AccessPattern::All | AccessPattern::Each)
                    && !paged.indexed.is_over(now_ms)
                    && let Some(reply) = answer(&paged.indexed, key, request, *replica.evaluator.get()?, now_ms)
                    && !paged.indexed.has_failed()
                {
                    return Some(Outcome::from_replies(vec![reply]));
                }
                if paged.indexed.decoded_bytes() as u64 > bytes_max {
                    return Some(Outcome::Failed(Failure::NoMemory));
                }
                paged.indexed.record().map(|record| record.object)
            }
        };
        let outcome = object.and_then(|object| match kind {
            OperationKind::GetMetadata | OperationKind::Probe => {
                Some(Outcome::GotMetadata(Box::new(object.into_metadata())))
            }
            _ => with_values(replica, key, object, draft.conflict).map(Outcome::Got),
        });
        Some(outcome.unwrap_or(Outcome::Failed(Failure::Damaged)))
    }

    /// Runs a write on the key's draft, which is loaded first if necessary.
    pub fn write(&mut self, replica: &Replica, operation: &Operation, policy: Policy, now_ms: u64) -> Outcome {
        let Operation { key, kind, .. } = operation;
        let entry = self.drafts.entry(key.clone());
        let (at, is_new) = (entry.index(), matches!(entry, Entry::Vacant(_)));
        let draft = match entry {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => match load(replica, key, self.borrowed.get(key)) {
                Ok(form) => {
                    let is_replicated = self.undo.is_some() && !self.borrowed.contains_key(key);
                    let base = is_replicated.then(|| form.delta_base()).flatten();
                    entry.insert(Draft {
                        form,
                        base,
                        conflict: policy.conflict,
                        is_changed: false,
                        size: Size::default(),
                    })
                }
                Err(failure) => return Outcome::Failed(failure),
            },
        };
        for log in self.undo.iter_mut().chain(&mut self.savepoint).filter(|log| at < log.count) {
            log.overwritten.entry(at).or_insert_with(|| draft.clone());
        }
        if self.undo.is_some() && !is_broken(Mutation::TransactionUnderOwnActor) {
            match &mut draft.form {
                Form::Decoded(record) => record.actor_epoch = Some(transaction_epoch(key)),
                Form::Paged(paged) => paged.indexed.set_actor_epoch(Some(transaction_epoch(key))),
            }
        }
        self.needs_fsync |= policy.dw > 0;
        let written = draft.write(replica, key, kind, now_ms);
        draft.is_changed |= written.is_ok();
        if is_new && !draft.is_changed && matches!(&draft.form, Form::Decoded(record) if record.object.is_empty()) {
            // The key is still absent, so there is nothing to commit or to wait for.
            self.drafts.pop();
        } else {
            let size = draft.measure(key);
            self.size = self.size.plus(size).minus(std::mem::replace(&mut draft.size, size));
        }
        match written {
            Ok(outcome) => outcome,
            Err(NotStored::Unchanged(mut edited)) => {
                // As in `Outcome::from_replies`, an empty context shows that nothing was changed.
                edited.context = Default::default();
                Outcome::Edited(edited)
            }
            Err(NotStored::Raced | NotStored::Lacks) => Outcome::Raced,
            Err(NotStored::Failed(failure)) => failure.into(),
        }
    }

    /// Makes all drafts visible, and adds them to a batch that survives a crash completely or not at all. If a stored
    /// copy cannot be read, the other drafts are still applied, unless none has been yet.
    pub fn apply(mut self, replica: &Replica, batch: &mut Batch, now_ms: u64) -> Result<(), Failure> {
        // The savepoint shares the deltas of paged drafts, which would have to be copied.
        self.savepoint = None;
        // Each write was admitted when it ran. A disk that has become full since must not split the transaction.
        batch.removing(true);
        let has_read_pages = replica.store.pages_read() != self.pages_read;
        let is_large = offload::is_large(self.drafts.len(), self.size.encoded)
            || self.drafts.values().any(Draft::changes_expiry_of_many);
        let keys = is_large.then(|| self.drafts.keys().map(|key| Bytes::copy_from_slice(key.as_bytes())).collect());
        let apply = |batch: &mut Batch| {
            let (mut result, mut has_changed) = (Ok(()), false);
            for (key, draft) in self.drafts {
                let is_changed = draft.is_changed;
                match draft.apply(replica, batch, &key, has_read_pages, now_ms) {
                    Ok(()) => has_changed |= is_changed,
                    Err(_) if has_changed => result = Err(Failure::WriteUnsure { acknowledged: 0, needed: 1 }),
                    Err(failure) => return Err(failure),
                }
            }
            result
        };
        match keys {
            Some(keys) => replica.store.atomically_on(batch, keys, apply),
            None => replica.store.atomically(batch, apply),
        }
    }
}

fn decode_borrowed(replica: &Replica, key: &StorageKey, copy: &Bytes) -> Result<Object, Failure> {
    let mut object =
        if copy.is_empty() { Object::default() } else { Object::decode(copy).map_err(|_| Failure::Damaged)? };
    replica.drop_flushed_siblings(key.database(), &mut object);
    Ok(object)
}

/// The borrowed or stored copy of a key.
fn load(replica: &Replica, key: &StorageKey, borrowed: Option<&Bytes>) -> Result<Form, Failure> {
    if let Some(copy) = borrowed {
        return Ok(Form::Decoded(Record {
            actor_epoch: None,
            object: decode_borrowed(replica, key, copy)?.into_held(),
        }));
    }
    if let Some(indexed) = replica.snapshot_indexed(key) {
        let edits = Some((indexed.summary(key), SharedLog::default()));
        return Ok(Form::Paged(Box::new(Paged { indexed, edits, deltas_size: Size::default() })));
    }
    let stored = replica.store.get(key.as_bytes()).map_err(storage_failure)?;
    let record = stored.as_ref().map(Record::decode).transpose().map_err(|damage| {
        replica.note_damage(key, &damage);
        Failure::Damaged
    });
    let mut record = record?.unwrap_or_default();
    replica.drop_flushed_siblings(key.database(), &mut record.object);
    Ok(Form::Decoded(record))
}

/// Replaces references to blob files with the values. They are looked up again, because compaction may have moved them.
fn with_values(replica: &Replica, key: &StorageKey, mut object: Object<Held>, conflict: Conflict) -> Option<Object> {
    if object.apart().next().is_some() {
        object = replica.read(key).ok()?.into_held().merged(object, conflict);
    }
    object.with(|value| value.shared().ok_or(())).ok()
}

fn storage_failure(error: StorageError) -> Failure {
    Failure::Storage(error.to_string())
}

impl Draft {
    /// Returns `Ok` only if the draft may have changed.
    fn write(
        &mut self,
        replica: &Replica,
        key: &StorageKey,
        kind: &OperationKind,
        now_ms: u64,
    ) -> Result<Outcome, NotStored> {
        if let Some(requests) = kind.updates() {
            return self.update(replica, key, requests, now_ms);
        }
        if let OperationKind::Edit(edit) = kind
            && edit.uses_index()
            && !edit.work.deletes()
            && !edit.work.replaces()
            && let Some(paged) = self.paged()
            && let Some(result) = paged.edit(replica, &edit.work, now_ms)
        {
            return result;
        }
        if let (Form::Decoded(_), OperationKind::Edit(edit)) = (&self.form, kind)
            && let Edit { work: Work::Run(requests), seen: None, .. } = &**edit
            && requests.len() > DECODED_REQUESTS_MAX
        {
            return self.run_in_pieces(replica, key, requests, now_ms);
        }
        if let (Form::Decoded(record), OperationKind::Edit(edit)) = (&mut self.form, kind)
            && let Work::Run(requests) = &edit.work
            && let [request] = &requests[..]
            && !replica.is_incomplete(key)
            && let Some(result) = in_place::write(replica, record, request, now_ms)
        {
            return result;
        }
        let (record, outcome) = match &self.form {
            Form::Decoded(record) => write_record(replica, (key, record), kind, self.conflict, now_ms)?,
            Form::Paged(paged) => {
                write_record(replica, (key, &paged.part_for(kind, now_ms)?), kind, self.conflict, now_ms)?
            }
        };
        self.form = Form::Decoded(record);
        Ok(outcome)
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
        for piece in requests.chunks(DECODED_REQUESTS_MAX) {
            let edited = match draft.write(replica, key, &Edit::kind(Work::Run(piece.to_vec())), now_ms) {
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

    fn update(
        &mut self,
        replica: &Replica,
        key: &StorageKey,
        requests: &[update::Request],
        now_ms: u64,
    ) -> Result<Outcome, NotStored> {
        let Evaluated { replies, update } = match &self.form {
            Form::Paged(paged) if !paged.indexed.is_over(now_ms) => {
                replica.evaluate_on_paged(paged.indexed.expiry(), requests, now_ms)
            }
            Form::Paged(paged) => replica.evaluate_updates(
                (key, &paged.indexed.record().ok_or(Failure::Damaged)?.object),
                requests,
                now_ms,
            ),
            Form::Decoded(Record { object, .. })
                if object.apart().next().is_some() && requests.iter().any(|request| request.needs_value) =>
            {
                let object = with_values(replica, key, object.clone(), self.conflict).ok_or(Failure::Damaged)?;
                replica.evaluate_updates((key, &object.into_held()), requests, now_ms)
            }
            Form::Decoded(Record { object, .. }) => replica.evaluate_updates((key, object), requests, now_ms),
        }?;
        let Some(work) = work_for(update) else { return Err(unchanged(replies)) };
        match self.write(replica, key, &Edit::kind(work), now_ms) {
            Ok(Outcome::Edited(edited)) => {
                Ok(Outcome::Edited(Box::new(Edited { result: EditResult::Replies(replies), ..*edited })))
            }
            Err(NotStored::Unchanged(_)) => Err(unchanged(replies)),
            other => other,
        }
    }

    /// Whether applying the draft may visit many members, however small its deltas are.
    fn changes_expiry_of_many(&self) -> bool {
        let Form::Paged(paged) = &self.form else { return false };
        offload::is_large(paged.indexed.len(), 0)
            && paged.edits.as_ref().is_some_and(|(before, _)| before.newest.1 != paged.indexed.expiry())
    }

    fn measure(&self, key: &StorageKey) -> Size {
        let Size { memory, encoded } = match &self.form {
            Form::Decoded(Record { object, .. }) => {
                let encoded = object.encoded_bytes();
                Size { memory: encoded + size_of_val(&object.siblings[..]), encoded }
            }
            Form::Paged(paged) if paged.edits.is_some() => paged.deltas_size,
            // The draft is decoded once more for the commit.
            Form::Paged(paged) => Size { memory: paged.indexed.decoded_bytes(), encoded: paged.indexed.bytes() },
        };
        Size {
            memory: size_of::<Draft>() + memory,
            encoded: if self.is_changed { key.as_bytes().len() + encoded } else { 0 },
        }
    }

    /// The draft's index. A collection that has grown large in the workspace gets one, or each edit would copy it.
    fn paged(&mut self) -> Option<&mut Paged> {
        if let Form::Decoded(Record { actor_epoch, object }) = &self.form
            && self.is_changed
            && object.has_members()
            && object.encoded_bytes() >= paged_bytes_min()
        {
            self.form = Form::Paged(Box::new(Paged {
                indexed: Indexed::of_object(object, *actor_epoch)?,
                edits: None,
                deltas_size: Size::default(),
            }));
        }
        if let Form::Paged(paged) = &mut self.form { Some(paged) } else { None }
    }

    fn into_state(self, replica: &Replica, key: &StorageKey) -> Option<NewState> {
        let record = match self.form {
            Form::Decoded(record) => record,
            Form::Paged(paged) => match paged.edits {
                Some((before, deltas)) => return Some(NewState::Changes(encode_changes(&before, &deltas.into_vec()))),
                None => paged.indexed.record()?,
            },
        };
        if let Some(base) = self.base.as_deref()
            && let Some(delta) = Delta::between(base, &record.object)
            && !delta.written.siblings.is_empty()
            && record.object.apart().next().is_none()
        {
            return Some(NewState::Changes(encode_changes(&Summary::of(base, key), &[delta])));
        }
        let mut encoded = Vec::with_capacity(record.object.encoded_bytes());
        with_values(replica, key, record.object, self.conflict)?.encode(&mut encoded);
        Some(NewState::Object(encoded.into()))
    }

    fn apply(
        self,
        replica: &Replica,
        batch: &mut Batch,
        key: &StorageKey,
        has_read_pages: bool,
        now_ms: u64,
    ) -> Result<(), Failure> {
        let Record { actor_epoch, mut object } = match self.form {
            // The reply depends on the stored copy, so the batch has to wait until that is committed.
            Form::Decoded(_) if !self.is_changed => {
                return replica.store.update(batch, key.as_bytes(), |_| ((), None)).map_err(storage_failure);
            }
            Form::Decoded(record) => record,
            Form::Paged(mut paged) => {
                if paged.apply_edits(replica, batch, key, has_read_pages, now_ms)? || !self.is_changed {
                    return Ok(());
                }
                paged.indexed.record().ok_or(Failure::Damaged)?
            }
        };
        replica.drop_flushed_siblings(key.database(), &mut object);
        if replica.has_index(key) && replica.merge_over_index(batch, key, &object, self.conflict) {
            return Ok(());
        }
        let merged = replica.change(batch, key, (None, now_ms), |_, stored| {
            Ok(Some(Record { actor_epoch, object: stored.object.merged(object, self.conflict) }))
        });
        match merged {
            Err(NotStored::Failed(failure)) => Err(failure),
            _ => Ok(()),
        }
    }
}

impl Paged {
    /// Runs an edit through the index. Returns `None` if it needs the whole collection.
    fn edit(&mut self, replica: &Replica, work: &Work, now_ms: u64) -> Option<Result<Outcome, NotStored>> {
        // An edit that stops halfway leaves its index inconsistent.
        let mut indexed = Some(&self.indexed).filter(|indexed| !indexed.is_over(now_ms))?.clone();
        let IndexChanges { replies, mut deltas, entry, .. } = match replica.edit_index(&mut indexed, work, now_ms) {
            Ok(changes) if !indexed.has_failed() => changes,
            Err(Stop::ClockSpent) => return Some(Err(Failure::ClockSpent.into())),
            Err(Stop::Raced) => return Some(Err(NotStored::Raced)),
            Ok(_) | Err(Stop::NeedsAll | Stop::Full) => return None,
        };
        let result = work.result(replies, !deltas.is_empty());
        let edited = Box::new(Edited { result, context: indexed.context().clone(), entry });
        if deltas.is_empty() {
            return Some(Err(NotStored::Unchanged(edited)));
        }
        if matches!(work, Work::Expire(_)) {
            // As on any replica, applying the last delta produces the others.
            deltas.drain(..deltas.len() - 1);
        }
        self.indexed = indexed;
        if let Some((_, earlier)) = &mut self.edits {
            self.deltas_size = deltas.iter().map(Size::of_delta).fold(self.deltas_size, Size::plus);
            earlier.extend(deltas);
        }
        Some(Ok(Outcome::Edited(edited)))
    }

    /// Returns the part of the collection that a write needs. An overwrite needs at most one member.
    fn part_for(&self, kind: &OperationKind, now_ms: u64) -> Result<Record, Failure> {
        let indexed = &self.indexed;
        let object = match kind {
            _ if indexed.is_over(now_ms) => None,
            OperationKind::Increment(_) => return Err(Failure::WrongType),
            OperationKind::Put(Put { basis, id: None, .. }) => match basis {
                Basis::Given(context) => indexed.unseen_by(context),
                Basis::Nothing => None,
                Basis::Local | Basis::Covering(_) | Basis::Seen(_) => Some(indexed.past()),
            },
            OperationKind::Edit(edit) if edit.work.deletes() => indexed.part(&[]),
            OperationKind::Edit(edit) if edit.work.replaces() && !indexed.may_have_passed_register(now_ms) => {
                indexed.part(&[])
            }
            _ => None,
        };
        let part = object.map(|object| Record { actor_epoch: indexed.actor_epoch(), object });
        part.or_else(|| indexed.record()).ok_or(Failure::Damaged)
    }

    /// Applies the deltas to the store's index. Returns false if the whole collection has to be merged instead.
    fn apply_edits(
        &mut self,
        replica: &Replica,
        batch: &mut Batch,
        key: &StorageKey,
        has_read_pages: bool,
        now_ms: u64,
    ) -> Result<bool, Failure> {
        let Some((before, deltas)) = self.edits.take() else { return Ok(false) };
        let (deltas, flushed) = (deltas.into_vec(), replica.flushes.version());
        let applied = replica.store.edit_indexed(batch, key.as_bytes(), |stored| {
            if has_read_pages {
                // The snapshot has loaded pages into nodes that it shares with this index.
                stored.recount_memory();
            }
            if !replica.is_current(key, stored, now_ms) {
                return None;
            }
            replica.expired.note_index(key, stored, now_ms);
            let (own, mut applied) = (stored.summary(key), Vec::new());
            if !deltas.is_empty() {
                stored.set_actor_epoch(self.indexed.actor_epoch());
                applied = stored.apply(key, &before, deltas)?;
            }
            replica.note_changes(key, (&own, stored), &applied)?;
            Some(((), applied))
        });
        replica.drop_flushed_since(flushed, batch, key);
        Ok(applied.map_err(storage_failure)?.is_some())
    }
}

/// Runs a write on a decoded record, and returns the new one.
fn write_record(
    replica: &Replica,
    (key, record): (&StorageKey, &Record),
    kind: &OperationKind,
    conflict: Conflict,
    now_ms: u64,
) -> Result<(Record, Outcome), NotStored> {
    let written = |record: Record| {
        let context = record.object.context.clone();
        (record, Outcome::Written(context))
    };
    let reading = Reading::own(replica.gc_watermark());
    match kind {
        OperationKind::Put(put) => {
            let basis = if put.basis.may_race() { Basis::Local } else { put.basis.clone() };
            let put = Put { value: put.value.clone(), expiry: put.expiry, basis, id: put.id.clone() };
            let new = replica.apply_put(record, key, &put, (conflict, None), now_ms)?;
            Ok(written(new.unwrap_or_else(|| record.clone())))
        }
        OperationKind::Increment(amounts) => {
            let addition = Addition { amounts, reading };
            let (record, (numbers, entry)) = replica.add((key, record), addition, conflict, true, now_ms)?;
            let context = record.object.context.clone();
            Ok((record, Outcome::Counted(Box::new(Counted { numbers, context, entry }))))
        }
        OperationKind::Edit(edit) => {
            let unconditional = edit.seen.as_ref().map(|_| Edit { seen: None, ..Edit::clone(edit) });
            let change = Change { edit: unconditional.as_ref().unwrap_or(edit), reading };
            let (record, made) = replica.apply_edit((key, record), change, conflict, true, now_ms)?;
            let edited = Edited { result: made.result, context: record.object.context.clone(), entry: made.entry };
            Ok((record, Outcome::Edited(Box::new(edited))))
        }
        _ => unreachable!("reads are answered by Workspace::read"),
    }
}
