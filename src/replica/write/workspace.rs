//! The private workspace of a transaction: the [drafts](super::draft) of the keys that it writes, and an undo log.
//!
//! # Contract
//! - The caller holds the locks of all keys from their first read until the writes are applied.
//! - In a cluster, the transactions of a group share a workspace, and its [writes](Workspace::into_writes) go to all home
//!   nodes. They are made under the [transactions' actor](transaction_epoch).

pub use super::draft::size::Size;
use super::draft::{Base, Draft};
use super::expired;
use crate::domain::causality::{Hlc, NodeTag};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::domain::object::record::{is_large_collection, is_string};
use crate::domain::object::request::transaction_epoch;
use crate::domain::object::{Object, paged_bytes_min};
use crate::domain::policy::{Conflict, Policy};
use crate::dynamo::message::operation::{Failure, Operation, OperationKind, Outcome, Work};
use crate::dynamo::message::transaction::Write;
use crate::replica::Replica;
use crate::runtime::offload;
use crate::storage::commit::batch::Batch;
use bytes::Bytes;
use foldhash::{HashMap, HashSet};
use indexmap::IndexMap;
use indexmap::map::Entry;

/// The drafts of one transaction.
pub struct Workspace {
    drafts: IndexMap<StorageKey, Slot, foldhash::fast::RandomState>,
    /// The encoded copies of keys for which this node is not a home node. An absent key has no bytes.
    borrowed: HashMap<StorageKey, Bytes>,
    size: Size,
    needs_fsync: bool,
    /// The GC watermark from before any key was read.
    gc_watermark: Hlc,
    /// In a cluster, the node that runs the group.
    executor: Option<NodeTag>,
    /// Whether the group is ordered only within its executor's region, although its database is regional.
    pub is_within_region: bool,
    /// Whether the group is a draft, which writes under this node's own actor unless other regions write its keys too.
    is_draft: bool,
    /// In a cluster, undoes the current transaction of the group.
    undo: Option<UndoLog>,
    /// Undoes the writes since the current transaction's latest savepoint.
    savepoint: Option<UndoLog>,
}

/// The drafts as they were at some earlier time.
#[derive(Default)]
struct UndoLog {
    /// The number of drafts at that time.
    count: usize,
    /// The previous contents of the drafts that have been written since then, by position.
    overwritten: HashMap<usize, Slot>,
    /// The positions of the pinned drafts that have been read since then, and not written afterwards.
    read: HashSet<usize>,
}

/// A draft, and what the workspace knows about it.
#[derive(Clone)]
struct Slot {
    draft: Draft,
    /// The stored record, if the draft has started from it.
    stored: Option<Base>,
    /// Whether reads use the draft even while it is unchanged.
    is_pinned: bool,
    /// The draft's part of the workspace's size.
    size: Size,
}

impl Slot {
    fn into_write(self, replica: &Replica, key: StorageKey, gc_watermark: Hlc) -> Option<Write> {
        // Below these sizes, a delta is no cheaper than the whole collection.
        let sizes = paged_bytes_min() / 4..2 * paged_bytes_min();
        let is_collection = |record: &Bytes| sizes.contains(&record.len()) && !is_string(record);
        let base = self.stored.filter(|stored| stored.record.as_ref().is_some_and(is_collection));
        Some(Write { state: self.draft.into_state(replica, &key, base.as_ref())?, key, gc_watermark })
    }

    /// Starts a draft from the borrowed or stored copy of a key.
    fn load(
        replica: &Replica,
        (key, borrowed): (&StorageKey, Option<&Bytes>),
        conflict: Conflict,
        is_replicated: bool,
    ) -> Result<Slot, Failure> {
        let (draft, stored) = if let Some(copy) = borrowed {
            (Draft::of_object(decode_borrowed(replica, key, copy)?, conflict), None)
        } else if let Some((draft, _)) = Draft::of_index(replica, key, conflict, is_replicated) {
            (draft, None)
        } else {
            let flushed = replica.flushes.version();
            let record = replica.store.get(key.as_bytes()).map_err(|error| Failure::Storage(error.to_string()))?;
            (Draft::of_record(record.clone(), conflict), Some(Base { record, flushed }))
        };
        Ok(Slot { draft, stored, is_pinned: false, size: Size::default() })
    }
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
            gc_watermark: replica.gc_watermark().max(Hlc(1)),
            executor: None,
            is_within_region: false,
            is_draft: false,
            undo: None,
        }
    }

    /// An empty workspace for a group of cluster transactions.
    pub fn for_group(replica: &Replica, executor: NodeTag, is_within_region: bool) -> Workspace {
        Workspace {
            executor: Some(executor),
            is_within_region,
            undo: Some(UndoLog::default()),
            ..Workspace::new(replica)
        }
    }

    /// Declares, before the first write, that the group commits as a draft or not at all.
    pub fn write_as_draft(&mut self) {
        self.is_draft = true;
    }

    /// In a cluster, the node that runs the group.
    pub fn executor(&self) -> Option<NodeTag> {
        self.executor
    }

    /// Ends one transaction of a group, and undoes its writes unless they are kept.
    pub fn end_transaction(&mut self, is_kept: bool) {
        self.savepoint = None;
        let Some(mut log) = self.undo.take() else { return };
        if !is_kept {
            self.restore(&mut log);
        }
        log.overwritten.clear();
        log.read.clear();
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
        self.size = self.drafts.drain(log.count..).fold(self.size, |size, (_, slot)| size.minus(slot.size));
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

    pub fn has_draft(&self, key: &StorageKey) -> bool {
        self.drafts.contains_key(key)
    }

    /// Whether the key's copy is [borrowed](Workspace::borrow).
    pub fn is_borrowed(&self, key: &StorageKey) -> bool {
        self.borrowed.contains_key(key)
    }

    /// The writes of a group. Returns `None` if a stored value cannot be read.
    pub fn into_writes(self, replica: &Replica) -> Option<Vec<Write>> {
        let changed = self.drafts.into_iter().filter(|(_, slot)| slot.draft.is_changed);
        changed.map(|(key, slot)| slot.into_write(replica, key, self.gc_watermark)).collect()
    }

    /// Like [`Workspace::into_writes`], for a caller that will [apply](Workspace::apply) them itself.
    pub fn writes(&self, replica: &Replica) -> Option<Vec<Write>> {
        let changed = self.drafts.iter().filter(|(_, slot)| slot.draft.is_changed);
        changed.map(|(key, slot)| slot.clone().into_write(replica, key.clone(), self.gc_watermark)).collect()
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

    /// Makes the reads of a key repeatable, although other regions write it without a lock. If its copy cannot be loaded,
    /// the next operation on it reports that.
    pub fn pin(&mut self, replica: &Replica, key: &StorageKey, conflict: Conflict) {
        if !self.has_draft(key)
            && !self.is_borrowed(key)
            && let Ok(mut slot) = Slot::load(replica, (key, None), conflict, true)
            && slot.draft.decode(replica, key).is_ok()
        {
            let size = Size { memory: size_of::<Slot>() + slot.draft.size().memory, encoded: 0 };
            self.size = self.size.plus(size);
            self.drafts.insert(key.clone(), Slot { is_pinned: true, size, ..slot });
        }
    }

    /// The work that removes what has expired in a key, if anything has.
    pub fn removal_of_expired(&self, replica: &Replica, key: &StorageKey, now_ms: u64) -> Option<Work> {
        match (self.drafts.get(key), self.borrowed.get(key)) {
            (Some(slot), _) => slot.draft.removal_of_expired(now_ms),
            (None, Some(copy)) => expired::removal_from(&decode_borrowed(replica, key, copy).ok()?, now_ms),
            (None, None) => replica.removal_of_expired(key, now_ms),
        }
    }

    /// Answers a read, as [`Draft::read`] does. Returns `None` if it must go to the store.
    pub fn read(
        &mut self,
        replica: &Replica,
        (key, kind): (&StorageKey, &OperationKind),
        bytes_max: u64,
        now_ms: u64,
    ) -> Option<Outcome> {
        let read = match self.drafts.get_full_mut(key).filter(|(_, _, slot)| slot.draft.is_changed || slot.is_pinned) {
            Some((at, _, slot)) => {
                if let Some(log) = self.undo.as_mut().filter(|_| slot.is_pinned) {
                    log.read.insert(at);
                }
                slot.draft.read(replica, (key, kind), bytes_max, now_ms)
            }
            None => decode_borrowed(replica, key, self.borrowed.get(key)?).map(|object| match kind {
                OperationKind::GetMetadata | OperationKind::Probe => {
                    Outcome::GotMetadata(Box::new(object.into_metadata()))
                }
                _ => Outcome::Got(object),
            }),
        };
        Some(read.unwrap_or_else(Outcome::Failed))
    }

    /// Runs a write on the key's draft, which is loaded first if necessary. `region`: as in [`transaction_epoch`].
    pub fn write(
        &mut self,
        replica: &Replica,
        operation: &Operation,
        (policy, region): (Policy, Option<&str>),
        now_ms: u64,
    ) -> Outcome {
        let Operation { key, kind, .. } = operation;
        let entry = self.drafts.entry(key.clone());
        let (at, is_new) = (entry.index(), matches!(entry, Entry::Vacant(_)));
        let slot = match entry {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                match Slot::load(replica, (key, self.borrowed.get(key)), policy.conflict, self.undo.is_some()) {
                    Ok(slot) => entry.insert(slot),
                    Err(failure) => return Outcome::Failed(failure),
                }
            }
        };
        for log in self.undo.iter_mut().chain(&mut self.savepoint).filter(|log| at < log.count) {
            log.overwritten.entry(at).or_insert_with(|| slot.clone());
        }
        let draft = &mut slot.draft;
        self.needs_fsync |= policy.dw > 0;
        // A script that finds a key absent and then sets it does the same as `SET NX`.
        let creates = self.undo.as_mut().is_some_and(|log| log.read.remove(&at))
            && draft.object().is_some_and(|object| object.shown(now_ms).is_none());
        let outcome = if self.undo.is_none()
            || (self.is_draft && region.is_none())
            || is_broken(Mutation::TransactionUnderOwnActor)
        {
            draft.write(replica, key, kind, now_ms)
        } else if !creates {
            draft.write_under(transaction_epoch(key, region), replica, (key, kind), now_ms)
        } else {
            draft.set_actor_epoch(transaction_epoch(key, region));
            draft.write(replica, key, kind, now_ms)
        };
        if is_new && draft.is_absent() {
            // The key is still absent, so there is nothing to commit or to wait for.
            self.drafts.pop();
        } else {
            let Size { memory, encoded } = draft.size();
            let encoded = if draft.is_changed { key.as_bytes().len() + encoded } else { 0 };
            let size = Size { memory: size_of::<Slot>() + memory, encoded };
            self.size = self.size.plus(size).minus(std::mem::replace(&mut slot.size, size));
        }
        outcome
    }

    /// Makes all drafts visible, and adds them to a batch that survives a crash completely or not at all. If a stored
    /// copy cannot be read, the other drafts are still applied, unless none has been yet.
    pub fn apply(mut self, replica: &Replica, batch: &mut Batch, now_ms: u64) -> Result<(), Failure> {
        // The savepoint shares the deltas of paged drafts, which would have to be copied.
        (self.savepoint, self.undo) = (None, None);
        // Each write was admitted when it ran. A disk that has become full since must not split the transaction.
        batch.removing(true);
        let is_large = offload::is_large(self.drafts.len(), self.size.encoded)
            || self.drafts.values().any(|slot| slot.draft.changes_expiry_of_many());
        let keys = is_large.then(|| self.drafts.keys().map(|key| Bytes::copy_from_slice(key.as_bytes())).collect());
        let apply = |batch: &mut Batch| {
            let (mut result, mut has_changed) = (Ok(()), false);
            for (key, Slot { draft, stored, .. }) in self.drafts {
                let is_changed = draft.is_changed;
                let stored = match stored.filter(|base| !base.record.as_deref().is_some_and(is_large_collection)) {
                    Some(base) => draft.store_over(&base, replica, batch, &key, now_ms),
                    None => draft.store(replica, batch, &key, now_ms),
                };
                match stored {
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
