//! A draft is a private copy of one key. The first home node runs plain commands on it before it knows whether its own
//! copy is current.
//!
//! # Contract
//! - Nothing changes before [`Draft::store`], so a draft that no node has stored can simply be dropped.
//! - Until the draft is stored or dropped, the caller keeps this node from writing the key. Copies from other nodes may
//!   still arrive, and the draft is then merged with them.
//! - A method returns `None` when it finds something that only the general path handles, such as a large value or a
//!   damaged record. The draft must then be dropped.

use super::edit::Change;
use super::fast_path::PackedChange;
use super::increment::{Addition, Reading};
use super::workspace::Workspace;
use super::{NotStored, Stored, keyed};
use crate::domain::causality::Hlc;
use crate::domain::key::StorageKey;
use crate::domain::object::digest::Digest;
use crate::domain::object::record::{Record, inline_collection_bytes_max, is_large_collection, is_whole, object_bytes};
use crate::domain::object::value::Value;
use crate::domain::policy::Policy;
use crate::dynamo::message::data::Refusal;
use crate::dynamo::message::operation::{Counted, Edited, Failure, Operation, OperationKind, Outcome, Work};
use crate::dynamo::message::transaction::NewState;
use crate::replica::Replica;
use crate::runtime::memory_budget::BUDGETED_BYTES_MIN;
use crate::storage::commit::batch::Batch;
use crate::storage::key_value::KeyValue;
use bytes::Bytes;
use std::sync::atomic::Ordering;

/// A record or command of this size or larger gets no draft, because its memory must be reserved from the budget.
pub const DRAFT_BYTES_MAX: usize = BUDGETED_BYTES_MIN;

/// The maximum size of a paged collection's changes, and of the members that a read may decode.
const PAGED_BYTES_MAX: usize = 4 * DRAFT_BYTES_MAX;

/// The maximum total number of arguments in the commands of one edit to a paged draft. The draft copies every page that
/// it changes. For a larger edit, the copying takes longer than the round trip that the draft saves.
const PAGED_ARGUMENTS_MAX: usize = 128;

/// The draft of one key.
pub struct Draft {
    /// The stored record that the draft started from. It is `None` if the key is absent or paged.
    base: Option<Bytes>,
    /// The version of the flush vectors from before the base was read.
    flushed: u64,
    policy: Policy,
    form: Form,
}

enum Form {
    /// No command has changed or decoded the base.
    Untouched,
    /// The new record, which the fast paths have built.
    Packed(KeyValue, PackedChange),
    Decoded(Box<Decoded>),
    /// A snapshot of the index, and the digest of the base.
    Paged(Box<Workspace>, Digest),
}

struct Decoded {
    before: Record,
    /// Whether `before` lacks flushed siblings that the stored record still has.
    has_flushed: bool,
    after: Option<Record>,
    /// The encoding of `after`, once the draft is finished.
    encoded: Option<KeyValue>,
}

/// The form in which a draft is sent to the other home nodes.
pub struct Offer {
    /// The digest of the copy that the draft started from.
    pub base: Digest,
    /// The new state; `None` if nothing has changed.
    pub state: Option<NewState>,
}

impl Draft {
    /// Starts a draft from this node's copy.
    pub fn load(replica: &Replica, key: &StorageKey, policy: Policy, now_ms: u64) -> Option<Draft> {
        let flushed = replica.flushes.version();
        if replica.is_incomplete(key) {
            return None;
        }
        if replica.has_index(key) {
            let form = Form::Paged(Box::new(Workspace::new(replica)), replica.summary_indexed(key, now_ms)?.digest);
            return Some(Draft { base: None, flushed, policy, form });
        }
        let base = replica.store.get_without_deltas(key.as_bytes()).ok()?;
        let is_small =
            |record: &Bytes| record.len() < DRAFT_BYTES_MAX && is_whole(record) && !is_large_collection(record);
        base.as_ref().is_none_or(is_small).then_some(Draft { base, flushed, policy, form: Form::Untouched })
    }

    /// Runs a read or a write.
    pub fn run(&mut self, replica: &Replica, operation: &Operation, now_ms: u64) -> Option<Outcome> {
        let Operation { key, kind, .. } = operation;
        if let OperationKind::Sequence(steps) = kind {
            return steps
                .iter()
                .map(|step| self.run(replica, step, now_ms))
                .collect::<Option<_>>()
                .map(Outcome::Sequence);
        }
        let outcome = match &mut self.form {
            Form::Paged(workspace, _) if kind.is_read() => read_paged(replica, workspace, operation, now_ms)?,
            Form::Paged(..) if is_bulk_edit(kind) => return None,
            Form::Paged(workspace, _) => workspace.write(replica, operation, self.policy, now_ms),
            _ => {
                self.run_packed(replica, key, kind, now_ms).or_else(|| self.run_decoded(replica, key, kind, now_ms))?
            }
        };
        match outcome {
            Outcome::Failed(Failure::WrongType | Failure::NotInteger | Failure::Overflow) => Some(outcome),
            Outcome::Failed(_) | Outcome::Raced | Outcome::Deferred => None,
            _ => Some(outcome),
        }
    }

    fn run_packed(
        &mut self,
        replica: &Replica,
        key: &StorageKey,
        kind: &OperationKind,
        now_ms: u64,
    ) -> Option<Outcome> {
        let (latest, earlier) = match &self.form {
            Form::Untouched => (None, None),
            Form::Packed(record, change) => (record.shared_value(), Some(*change)),
            _ => return None,
        };
        let (old, mut change) = (latest.as_ref().or(self.base.as_ref()), None);
        let note = |_: &KeyValue, made: PackedChange| {
            change = Some(PackedChange { after: made.after, ..earlier.unwrap_or(made) })
        };
        let (result, record) = match kind {
            OperationKind::Put(put) => replica.build_put(key, old, put, now_ms, note)?,
            OperationKind::Edit(edit) => {
                let reading = Reading::own(replica.gc_watermark());
                replica.build_edit(key, old?, &Change { edit, reading }, now_ms, note)?
            }
            _ => return None,
        };
        if let Some((record, change)) = record.zip(change) {
            self.form = Form::Packed(record, change);
        }
        Some(
            result.map_or_else(unwritten, |stored| {
                stored.edited.map_or(Outcome::Written(stored.context), Outcome::Edited)
            }),
        )
    }

    fn run_decoded(
        &mut self,
        replica: &Replica,
        key: &StorageKey,
        kind: &OperationKind,
        now_ms: u64,
    ) -> Option<Outcome> {
        let (conflict, reading) = (self.policy.conflict, Reading::own(replica.gc_watermark()));
        let decoded = self.decoded(replica, key)?;
        let record = decoded.after.as_ref().unwrap_or(&decoded.before);
        let written = match kind {
            OperationKind::Put(put) => {
                let new = replica.apply_put(record, key, put, (conflict, None), now_ms).ok()??;
                Ok((Outcome::Written(new.object.context.clone()), new))
            }
            OperationKind::Increment(amounts) => replica
                .add((key, record), Addition { amounts, reading }, conflict, true, now_ms)
                .map(|(new, (numbers, entry))| {
                    (Outcome::Counted(Box::new(Counted { numbers, context: new.object.context.clone(), entry })), new)
                }),
            OperationKind::Edit(edit) => replica
                .apply_edit((key, record), Change { edit, reading }, conflict, true, now_ms)
                .map(|(new, made)| {
                    let edited = Edited { result: made.result, context: new.object.context.clone(), entry: made.entry };
                    (Outcome::Edited(Box::new(edited)), new)
                }),
            OperationKind::GetMetadata | OperationKind::Probe => {
                return Some(Outcome::GotMetadata(Box::new(record.object.clone().into_metadata())));
            }
            OperationKind::Get | OperationKind::GetString | OperationKind::Query(_) => {
                return record.object.clone().with(|value| value.shared().ok_or(())).ok().map(Outcome::Got);
            }
            OperationKind::Sequence(_) => return None,
        };
        match written {
            Ok((outcome, new)) => {
                (decoded.after.insert(new).object.encoded_bytes() < DRAFT_BYTES_MAX).then_some(outcome)
            }
            Err(reason) => Some(unwritten(reason)),
        }
    }

    /// Converts a draft that is not paged to its decoded form.
    fn decoded(&mut self, replica: &Replica, key: &StorageKey) -> Option<&mut Decoded> {
        if matches!(self.form, Form::Untouched | Form::Packed(..)) {
            let mut before = self.base.as_ref().map(Record::decode).transpose().ok()?.unwrap_or_default();
            let has_flushed = replica.flushes.drop_flushed(key.database(), &mut before.object);
            let after = match &self.form {
                Form::Packed(record, _) => Some(Record::decode(&record.shared_value()?).ok()?),
                _ => None,
            };
            self.form = Form::Decoded(Box::new(Decoded { before, has_flushed, after, encoded: None }));
        }
        if let Form::Decoded(decoded) = &mut self.form { Some(decoded) } else { None }
    }

    /// Encodes the draft after its last command.
    pub fn finish(&mut self, replica: &Replica, key: &StorageKey, now_ms: u64) -> Option<Offer> {
        let whole = |record: &KeyValue| record.shared_value().map(|record| NewState::Object(object_bytes(&record)));
        match &self.form {
            Form::Packed(record, change) => Some(Offer { base: change.digest_before, state: whole(record) }),
            Form::Paged(workspace, base) => {
                let state = Workspace::clone(workspace).into_writes(replica)?.pop().map(|write| write.state);
                // Replicas handle anything larger on a blocking thread.
                let is_small = match &state {
                    Some(NewState::Changes(changes)) => changes.len() < PAGED_BYTES_MAX,
                    Some(NewState::Object(object)) => {
                        object.len().max(replica.paged_bytes(key)) <= inline_collection_bytes_max()
                    }
                    None => true,
                };
                // The commands read the store at different times, so check that no copy from another node has arrived
                // in between.
                (is_small && replica.summary_indexed(key, now_ms)?.digest == *base)
                    .then_some(Offer { base: *base, state })
            }
            Form::Untouched | Form::Decoded(_) => {
                let decoded = self.decoded(replica, key)?;
                decoded.encoded = decoded.after.as_ref().map(|after| keyed(key, after));
                Some(Offer { base: decoded.before.object.digest(key), state: decoded.encoded.as_ref().and_then(whole) })
            }
        }
    }

    /// A [patch](crate::domain::object::patch) that turns the base into `object`, if that is much smaller.
    pub fn patch(&self, replica: &Replica, key: &StorageKey, object: &Bytes) -> Option<Bytes> {
        replica.patch(key, self.base.as_ref()?, object)
    }

    /// Makes a finished draft visible. Returns false if that has failed.
    pub fn store(self, replica: &Replica, batch: &mut Batch, key: &StorageKey, now_ms: u64) -> bool {
        let Draft { base, flushed, policy, form } = self;
        let new = match form {
            Form::Paged(workspace, _) => return workspace.apply(replica, batch, now_ms).is_ok(),
            Form::Packed(ref record, _) => Some(record.clone()),
            Form::Decoded(ref decoded) => decoded.encoded.clone(),
            Form::Untouched => None,
        };
        let Some(new) = new else { return true };
        // The write was admitted when it ran, so a disk that has become full since does not refuse it.
        batch.removing(true);
        let stored = replica.rewrite(batch, key, (None, now_ms), |old| {
            let is_unchanged = old == base && replica.flushes.version() == flushed;
            match &form {
                Form::Packed(_, change) if is_unchanged => replica.note_packed(key, &new, *change),
                Form::Decoded(decoded) if is_unchanged && !decoded.has_flushed => {
                    decoded
                        .after
                        .iter()
                        .for_each(|after| replica.note_change(key, &decoded.before.object, &after.object));
                }
                _ => {
                    return replica.change_decoded(key, old, |stored| {
                        let Record { actor_epoch, mut object } =
                            Record::decode(&new.shared_value().unwrap_or_default()).map_err(|_| Failure::Damaged)?;
                        replica.drop_flushed_siblings(key.database(), &mut object);
                        Ok(Some(Record { actor_epoch, object: stored.object.merged(object, policy.conflict) }))
                    });
                }
            }
            (Ok(Stored::default()), Some(new))
        });
        stored.is_ok()
    }
}

fn is_bulk_edit(kind: &OperationKind) -> bool {
    let OperationKind::Edit(edit) = kind else { return false };
    let Work::Run(requests) = &edit.work else { return false };
    requests.iter().map(|request| request.arguments.len()).sum::<usize>() > PAGED_ARGUMENTS_MAX
}

/// The outcome of a write that has left the draft unchanged.
fn unwritten(reason: NotStored) -> Outcome {
    match reason {
        NotStored::Unchanged(edited) => Outcome::Edited(edited),
        NotStored::Raced | NotStored::Lacks => Outcome::Raced,
        NotStored::Failed(failure) => failure.into(),
    }
}

fn read_paged(replica: &Replica, workspace: &mut Workspace, operation: &Operation, now_ms: u64) -> Option<Outcome> {
    let Operation { key, kind, .. } = operation;
    if matches!(kind, OperationKind::Query(request) if replica.is_listed(key, request, now_ms)) {
        return None;
    }
    let whole = || (replica.decoded_bytes(key) < PAGED_BYTES_MAX).then(|| replica.read(key).ok().map(Outcome::Got))?;
    let outcome = workspace.read(replica, (key, kind), PAGED_BYTES_MAX as u64, now_ms).or_else(|| match kind {
        OperationKind::Query(request) => {
            replica.answer_indexed(key, request, now_ms).map(|reply| Outcome::from_replies(vec![reply])).or_else(whole)
        }
        OperationKind::Probe => replica.probe_indexed(key).map(|metadata| Outcome::GotMetadata(Box::new(metadata))),
        OperationKind::GetString => replica.sample_indexed(key).map(Outcome::Got),
        OperationKind::Get => whole(),
        _ => None,
    })?;
    // An error may mean that the read has to wait for memory.
    let is_error = matches!(&outcome, Outcome::Edited(edited) if edited.result.replies().iter().any(Result::is_err));
    (!is_error).then_some(outcome)
}

impl Replica {
    /// The digest of a key, unless this node's copy is incomplete or damaged.
    pub fn digest_as_home(&self, key: &StorageKey, now_ms: u64) -> Result<Digest, Refusal> {
        let packed = self.read_packed(key, |held| held.digest(key)).map(|(_, digest)| digest);
        match packed.or_else(|| Some(self.summary_indexed(key, now_ms)?.digest)) {
            Some(digest) => Ok(digest),
            // All members would have to be decoded.
            None if self.paged_bytes(key) > inline_collection_bytes_max() => Err(Refusal::Large),
            None => self.peek_as_home(key).map(|copy| copy.digest(key)),
        }
    }

    /// Makes the next write of a key use a new actor, because another node may hold a draft that this node lacks.
    pub fn retire_actor(&self, batch: &mut Batch, key: &StorageKey, now_ms: u64) {
        let retire = |_: &Replica, record: &Record| {
            Ok(record.actor_epoch.map(|_| Record { actor_epoch: None, ..record.clone() }))
        };
        if self.paged_bytes(key) > inline_collection_bytes_max()
            || self.change(batch, key, (None, now_ms), retire).is_err()
        {
            self.retire_all_actors();
        }
    }

    /// Makes every key's next write use a new actor, as after a crash.
    pub fn retire_all_actors(&self) {
        self.actor_epochs_valid_from.fetch_max(self.clock.last().0 + 1, Ordering::AcqRel);
    }

    /// The epoch before which actors are retired. A clean shutdown has to save it.
    pub fn actors_retired_before(&self) -> Hlc {
        self.actor_epochs_valid_from()
    }
}
