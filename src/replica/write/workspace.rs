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
use crate::storage::commit::batch::Batch;
use crate::storage::error::StorageError;
use bytes::Bytes;
use foldhash::HashMap;
use indexmap::IndexMap;
use indexmap::map::Entry;

/// The most commands that run on a decoded draft before it is checked whether the draft needs an index.
const DECODED_REQUESTS_MAX: usize = 64;

/// The size of drafts, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size {
    /// The memory that they take.
    pub memory: usize,
    /// The size of the writes that they become.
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
pub struct Workspace {
    drafts: IndexMap<StorageKey, Draft, foldhash::fast::RandomState>,
    /// The encoded copies of keys for which this node is no home node. An absent key has no bytes.
    borrowed: HashMap<StorageKey, Bytes>,
    size: Size,
    needs_fsync: bool,
    /// The store's count of page reads when the transaction began.
    pages_read: u64,
    /// The GC watermark from before any key was read.
    gc_watermark: Hlc,
    /// In a cluster, the earlier drafts as they were before the current transaction wrote to them, by position.
    undo: Option<HashMap<usize, Draft>>,
    /// The number of drafts that earlier transactions have left.
    earlier_drafts: usize,
}

#[derive(Clone)]
struct Draft {
    form: Form,
    conflict: Conflict,
    is_changed: bool,
    /// Its part of the workspace's size.
    size: Size,
}

#[derive(Clone)]
enum Form {
    Decoded(Record),
    Paged(Box<Paged>),
}

#[derive(Clone)]
struct Paged {
    indexed: Indexed,
    /// The stored state, and the deltas since then. `None` if the index was built in the workspace.
    edits: Option<(Summary, Vec<Delta>)>,
    deltas_size: Size,
}

impl Workspace {
    /// An empty workspace for one transaction on a single node.
    pub fn new(replica: &Replica) -> Workspace {
        Workspace {
            drafts: IndexMap::default(),
            borrowed: HashMap::default(),
            size: Size::default(),
            earlier_drafts: 0,
            needs_fsync: false,
            pages_read: replica.store.pages_read(),
            gc_watermark: replica.gc_watermark().max(Hlc(1)),
            undo: None,
        }
    }

    /// An empty workspace for a group of cluster transactions.
    pub fn for_group(replica: &Replica) -> Workspace {
        Workspace { undo: Some(HashMap::default()), ..Workspace::new(replica) }
    }

    /// Ends one transaction of a group, and undoes its writes unless they are kept.
    pub fn end_transaction(&mut self, is_kept: bool) {
        for (at, before) in self.undo.iter_mut().flat_map(HashMap::drain).filter(|_| !is_kept) {
            self.size = self.size.plus(before.size).minus(self.drafts[at].size);
            self.drafts[at] = before;
        }
        if !is_kept {
            self.size =
                self.drafts.drain(self.earlier_drafts..).fold(self.size, |size, (_, draft)| size.minus(draft.size));
        }
        self.earlier_drafts = self.drafts.len();
    }

    /// Uses a home node's encoded copy of a key instead of this node's store. An absent key has no bytes.
    pub fn borrow(&mut self, key: StorageKey, copy: Bytes) {
        self.size.memory += copy.len();
        self.borrowed.insert(key, copy);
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

    /// An estimate of its current size. A value that was overwritten no longer counts.
    pub fn size(&self) -> Size {
        self.size
    }

    /// Whether a write's policy asks for an fsync.
    pub fn needs_fsync(&self) -> bool {
        self.needs_fsync
    }

    /// Answers a read; `None` if the store has to. A collection is not decoded if that takes more than `bytes_max`.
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
        let object = match (&draft.form, kind) {
            (Form::Decoded(record), _) => Some(record.object.clone()),
            (Form::Paged(paged), OperationKind::GetString | OperationKind::Probe) if !paged.indexed.is_over(now_ms) => {
                paged.indexed.part(&[])
            }
            (Form::Paged(paged), kind) => {
                if let OperationKind::Ask(request) = kind
                    && !matches!(request.needs, AccessPattern::All | AccessPattern::Each)
                    && !paged.indexed.is_over(now_ms)
                    && let Some(reply) = answer(&paged.indexed, key, request, *replica.evaluator.get()?, now_ms)
                    && !paged.indexed.has_failed()
                {
                    return Some(Outcome::told(vec![reply]));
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
                    entry.insert(Draft { form, conflict: policy.conflict, is_changed: false, size: Size::default() })
                }
                Err(failure) => return Outcome::Failed(failure),
            },
        };
        if let Some(undo) = self.undo.as_mut().filter(|_| at < self.earlier_drafts) {
            undo.entry(at).or_insert_with(|| draft.clone());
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
                // As in `Outcome::told`, an empty context shows that nothing was changed.
                edited.context = Default::default();
                Outcome::Edited(edited)
            }
            Err(NotStored::Raced | NotStored::Lacks) => Outcome::Raced,
            Err(NotStored::Failed(failure)) => failure.into(),
        }
    }

    /// Makes all drafts visible, and adds them to a batch that survives a crash completely or not at all. If a stored
    /// copy cannot be read, the other drafts are still applied, unless none has been yet.
    pub fn apply(self, replica: &Replica, batch: &mut Batch, now_ms: u64) -> Result<(), Failure> {
        // Each write was admitted when it ran. A disk that has become full since must not split the transaction.
        batch.removing(true);
        let has_read_pages = replica.store.pages_read() != self.pages_read;
        replica.store.atomically(batch, |batch| {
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
        })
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
        let edits = Some((indexed.summary(key), Vec::new()));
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
                replica.evaluate_on_paged(paged.indexed.expiry(), requests)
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

    fn measure(&self, key: &StorageKey) -> Size {
        let Size { memory, encoded } = match &self.form {
            Form::Decoded(Record { object, .. }) => {
                let encoded = object.encoded_bytes();
                Size { memory: encoded + size_of_val(&object.siblings[..]), encoded }
            }
            Form::Paged(paged) if paged.edits.is_some() => paged.deltas_size,
            // It is decoded once more for the commit.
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
                Some((before, deltas)) => return Some(NewState::Changes(encode_changes(&before, &deltas))),
                None => paged.indexed.record()?,
            },
        };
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
        // An edit that stops halfway spoils the index that it ran on.
        let mut indexed = Some(&self.indexed).filter(|indexed| !indexed.is_over(now_ms))?.clone();
        let IndexChanges { told, mut deltas, entry, .. } = match replica.edit_index(&mut indexed, work, now_ms) {
            Ok(changes) if !indexed.has_failed() => changes,
            Err(Stop::ClockSpent) => return Some(Err(Failure::ClockSpent.into())),
            Err(Stop::Raced) => return Some(Err(NotStored::Raced)),
            Ok(_) | Err(Stop::NeedsAll | Stop::Full) => return None,
        };
        let result = work.result(told, !deltas.is_empty());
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

    /// As much of the collection as a write needs. One that overwrites it needs no more than one member.
    fn part_for(&self, kind: &OperationKind, now_ms: u64) -> Result<Record, Failure> {
        let indexed = &self.indexed;
        let object = match kind {
            _ if indexed.is_over(now_ms) => None,
            OperationKind::Increment(_) => return Err(Failure::WrongType),
            OperationKind::Put(Put { basis, id: None, .. }) => match basis {
                Basis::Given(context) => indexed.unseen_by(context),
                Basis::Nothing => None,
                Basis::Local | Basis::Covering(_) | Basis::Seen(_) | Basis::GotMetadata(_) => Some(indexed.past()),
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
        let flushed = replica.flushes.version();
        let applied = replica.store.edit_indexed(batch, key.as_bytes(), |stored| {
            if has_read_pages {
                // The snapshot has loaded pages into nodes that it shares with this index.
                stored.recount_memory();
            }
            if !replica.is_current(key, stored, now_ms) {
                return None;
            }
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
        OperationKind::Expire { at, .. } => {
            let mut record = record.clone();
            let timestamp = replica.timestamp(now_ms, record.object.highest())?;
            record.object.expire(now_ms, timestamp, *at);
            Ok(written(record))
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
