//! The local replica: reads, timestamps, merges and stores this node's copies of keys (Dynamo paper §4.4, §4.5).
//!
//! # Contract
//! - A put or merge of one key is atomic on this node, under the store's lock on that key. Readers see it immediately,
//!   but it is acknowledged only after its batch has been written out of the process.
//! - Every new dot uses the actor in this node's record of the key. If the record has no valid actor, the dot uses an
//!   actor with a new epoch. Records written before an unclean shutdown, or before this store lost a batch, have no
//!   valid actor.
//! - A damaged record is never treated as absent. Reads and writes of that key fail until its slot is
//!   [reported as lost](damage).
//!
//! # Non-goals
//! The replica knows nothing about other nodes, quorums or clients.

pub mod separated_values;
pub mod gc;
pub mod summary;
pub mod clock;
mod rebuild;
pub mod damage;
pub mod eviction;
pub mod flush;
pub mod hints;
mod inspection;
mod index_loader;
pub mod loans;
mod lend;
mod patch;
mod read_indexed;
pub mod serve;
mod siblings;
mod snapshot;
pub mod repair_lock;
pub mod missed_keys;
pub mod strays;
pub mod write;
mod write_back;

#[cfg(test)]
pub(crate) mod tests;

use crate::domain::causality::{Hlc, NodeTag};
use crate::domain::collection::Evaluator;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::{DATABASES, StorageKey};
use crate::domain::object::Object;
use crate::dynamo::merkle::tree::Run;
use crate::dynamo::message::data::Refusal;
use crate::dynamo::message::operation::OperationKind;
use crate::runtime::blocking::LargeWork;
use crate::runtime::throttle::RepairThrottle;
use crate::storage::commit::batch::Batch;
use crate::storage::commit::store::{Committed, Done, Store};
use crate::storage::engine::Pending;
use crate::storage::error::StorageError;
use crate::util::codec::Damaged;
use clock::NodeClock;
use damage::suspects::{DamagedValues, Suspects};
use flush::state::Flushes;
use gc::candidates::state::GcCandidates;
use gc::in_flight::InFlightEpochs;
use gc::settled::Settled;
use hints::state::Hints;
use rebuild::state::Rebuild;
use repair_lock::RepairLock;
use smallvec::SmallVec;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use summary::backfill::state::Backfill;
use summary::expired::filter::ExpiryFilter;
use summary::merkle_trees::state::Trees;
use summary::tally::{SlotCounters, Summaries};
use tokio::sync::oneshot;

/// Counters of the replica's work since this node started.
#[derive(Debug, Default)]
pub struct ReplicaStats {
    /// Records that failed their CRC.
    pub damaged: AtomicU64,
    /// Passes of the scrub that have ended.
    pub scrubs: AtomicU64,
    /// The share of the scrub's current pass that is left.
    pub scrub_percent_left: AtomicU64,
    /// Batches the store could not commit.
    pub commits_failed: AtomicU64,
    /// Times that a string from a conditional write has met a concurrent write of another region.
    pub region_collisions: AtomicU64,
    /// Copies stored on behalf of a home node.
    pub hints_taken: AtomicU64,
    /// Hints whose home node has acknowledged the copy.
    pub hints_delivered: AtomicU64,
    /// Hints dropped, or never recorded, because there were too many or they were too old. The copies stay.
    pub hints_dropped: AtomicU64,
    /// Bytes of objects sent to home nodes by hinted handoff.
    pub handoff_bytes: AtomicU64,
    /// Copies deleted here because their home nodes have them.
    pub copies_given_back: AtomicU64,
    /// Completed anti-entropy exchanges.
    pub exchanges: AtomicU64,
    /// Keys that an exchange has repaired on either node.
    pub keys_repaired: AtomicU64,
    /// Bytes sent and received in the exchanges that this node started, including repairs.
    pub exchange_bytes: AtomicU64,
    /// Siblings of old copies that were ignored, because every other home node had garbage-collected them.
    pub resurrections_refused: AtomicU64,
    /// Keys whose values had expired, and were removed from the disk.
    pub expired: AtomicU64,
    /// Records deleted because they held only causally stable tombstones and expired values.
    pub tombstones_reaped: AtomicU64,
}

/// The maximum number of records to prefetch. This many stay in the CPU cache until they are used.
const KEYS_AHEAD_MAX: usize = 256;

/// Called before merging a copy that arrives by repair or handoff, long after it was written. It must not block.
pub type OnLateCopy = Box<dyn Fn(&StorageKey) + Send + Sync>;

/// How the Redis writes to a database meet each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Merging {
    /// One majority orders them.
    Ordered,
    /// They do not wait for a majority, so both sides of a network partition may write.
    BestEffort,
    /// The regions write concurrently.
    Concurrent,
    /// They do, and their increments are [tracked](crate::domain::object::tracked).
    Tracked,
}

/// Says how a stored database merges.
pub type MergingOf = Box<dyn Fn(u8) -> Merging + Send + Sync>;

/// This node's copies of keys, shared by all readers and writers.
pub struct Replica {
    store: Arc<Store>,
    tag: NodeTag,
    pub clock: Arc<NodeClock>,
    /// Actors with an earlier epoch are invalid.
    actor_epochs_valid_from: AtomicU64,
    /// The number of the store's lost batches that `actor_epochs_valid_from` accounts for.
    losses_seen: AtomicU64,
    /// The store's count of failed commits at the time when a failure last triggered a backfill.
    failures_recounted: parking_lot::Mutex<u64>,
    siblings_max: AtomicU32,
    sibling_bytes_max: AtomicU64,
    /// The keys that had the most live siblings when they were last written or counted.
    crowded_keys: parking_lot::Mutex<std::collections::BTreeMap<StorageKey, usize>>,
    rebuild: Rebuild,
    gc_watermark: AtomicU64,
    settled: parking_lot::Mutex<Settled>,
    gc_watermark_max: AtomicU64,
    cluster_watermark: AtomicU64,
    gc_watermark_unknown: AtomicBool,
    backfill: Backfill,
    counts: SlotCounters,
    summaries: Summaries,
    hints: Hints,
    flushes: Flushes,
    /// The version of the ring under which this node has no [strays](strays).
    strays_gone: AtomicU64,
    is_retired: AtomicBool,
    damaged_values: DamagedValues,
    suspects: Suspects,
    /// Striped locks, held while an index is loaded, so that concurrent readers load it only once.
    index_loads: [tokio::sync::Mutex<()>; 32],
    /// Striped locks, taken before any other, that serialize the slow merges when several home nodes send the same
    /// collection at once. The first copy becomes the record, and the others are merged into it as differences.
    slow_merges: [parking_lot::Mutex<()>; 32],
    /// Striped locks, held from evaluating an update of a paged collection until it is applied.
    paged_updates: [parking_lot::Mutex<()>; 32],
    has_peers: OnceLock<Box<dyn Fn() -> bool + Send + Sync>>,
    /// The Merkle trees of the copies.
    pub trees: Trees,
    /// In a snapshot, which has no Merkle trees, whether each database may have records.
    snapshot_databases: Option<[bool; DATABASES as usize]>,
    /// Records which node is running an anti-entropy exchange with this one.
    pub repair_lock: RepairLock,
    /// The keys that repair sends first.
    pub missed_keys: missed_keys::MissedKeys,
    /// The collections that are being sent or received in pieces.
    pub loans: loans::Loans,
    /// The rate limit for background work.
    pub throttle: RepairThrottle,
    pub large_work: LargeWork,
    /// The requests and copies that this node has in flight.
    pub in_flight: InFlightEpochs,
    /// Counts the data that waits for garbage collection.
    pub gc_candidates: GcCandidates,
    evaluator: OnceLock<Evaluator>,
    merging: OnceLock<MergingOf>,
    on_late_copy: OnceLock<OnLateCopy>,
    /// The keys that have expired, recorded while expiry is being watched.
    pub expired: ExpiryFilter,
    /// Counters for INFO.
    pub stats: ReplicaStats,
}

impl Replica {
    /// Creates a replica over a store. Actors with an epoch before `actor_epochs_valid_from` are invalid: pass the
    /// clock's start after an unclean stop, zero after a clean one.
    pub fn new(
        store: Arc<Store>,
        tag: NodeTag,
        clock: impl Into<Arc<NodeClock>>,
        actor_epochs_valid_from: Hlc,
        siblings_max: u32,
    ) -> Replica {
        Replica {
            store,
            index_loads: Default::default(),
            slow_merges: Default::default(),
            paged_updates: Default::default(),
            has_peers: OnceLock::new(),
            tag,
            clock: clock.into(),
            actor_epochs_valid_from: AtomicU64::new(actor_epochs_valid_from.0),
            losses_seen: AtomicU64::new(0),
            failures_recounted: Default::default(),
            siblings_max: AtomicU32::new(siblings_max),
            sibling_bytes_max: AtomicU64::new(u64::MAX),
            crowded_keys: Default::default(),
            rebuild: Rebuild::default(),
            gc_watermark: AtomicU64::new(0),
            settled: Default::default(),
            gc_watermark_max: AtomicU64::new(0),
            cluster_watermark: AtomicU64::new(0),
            gc_watermark_unknown: AtomicBool::new(false),
            backfill: Backfill::default(),
            counts: SlotCounters::default(),
            summaries: Summaries::default(),
            hints: Hints::default(),
            flushes: Flushes::default(),
            strays_gone: AtomicU64::new(0),
            is_retired: AtomicBool::new(false),
            damaged_values: DamagedValues::default(),
            suspects: Suspects::default(),
            trees: Trees::default(),
            snapshot_databases: None,
            repair_lock: RepairLock::default(),
            missed_keys: Default::default(),
            loans: loans::Loans::default(),
            throttle: RepairThrottle::default(),
            large_work: LargeWork::default(),
            in_flight: InFlightEpochs::default(),
            gc_candidates: GcCandidates::default(),
            evaluator: OnceLock::new(),
            merging: OnceLock::new(),
            on_late_copy: OnceLock::new(),
            expired: ExpiryFilter::default(),
            stats: ReplicaStats::default(),
        }
    }

    /// Prefetches the records of keys that are about to be read or written one by one. The caller should await the
    /// returned future, if any, and can ignore its result. Only the first keys are fetched, because more would be
    /// evicted before their use.
    #[must_use]
    pub fn fetch_ahead<'a>(&self, keys: impl Iterator<Item = &'a StorageKey>) -> Option<Pending> {
        let mut first = SmallVec::<[_; 16]>::new();
        keys.take(KEYS_AHEAD_MAX).for_each(|key| first.push(key.as_bytes()));
        self.store.fetch_ahead(&first)
    }

    /// Reads this node's copy of a key, without flushed siblings. A missing key yields an empty object.
    pub fn read(&self, key: &StorageKey) -> Result<Object, Refusal> {
        self.copy_of(key).map_err(|trouble| self.refused(key, trouble))
    }

    /// Like [`Replica::read`], but neither logs nor records a failure.
    fn copy_of(&self, key: &StorageKey) -> Result<Object, CopyReadError> {
        self.completed(key, self.glance(key)?)
    }

    /// The highest GC watermark this node has saved: everything at or below it is on the disks of all home nodes
    /// ([`crate::dynamo::stability`]).
    pub fn gc_watermark(&self) -> Hlc {
        Hlc(self.gc_watermark.load(Ordering::Acquire))
    }

    /// The GC watermark to send with a copy that this node reads now as a home node. It is zero during a rebuild.
    pub fn gc_watermark_sent(&self) -> Hlc {
        if self.is_rebuilding() { Hlc(0) } else { self.gc_watermark().max(Hlc(1)) }
    }

    /// Adopts a higher GC watermark that has been saved. All later timestamps are above it.
    pub fn raise_gc_watermark(&self, gc_watermark: Hlc) {
        self.pass(gc_watermark);
        self.gc_watermark.fetch_max(gc_watermark.0, Ordering::AcqRel);
        let now = self.clock.last().max(Hlc::from_ms(self.clock.now_ms() + self.clock.drift_ms_max()));
        self.settled.lock().observe(gc_watermark, now);
    }

    /// See [`GcBounds::settled`](crate::domain::object::gc::GcBounds::settled).
    pub fn settled_watermark(&self) -> Hlc {
        self.settled.lock().watermark()
    }

    /// Raises the cluster watermark. Any node may raise its GC watermark to this value as soon as that node has garbage
    /// to collect.
    pub fn raise_cluster_watermark(&self, cluster_watermark: Hlc) {
        self.pass(cluster_watermark);
        self.cluster_watermark.fetch_max(cluster_watermark.0, Ordering::AcqRel);
    }

    /// Data at or below this timestamp may be garbage-collected at any time, so [`Replica::merge_encoded`] refuses
    /// new writes that are so old.
    pub fn collectable_up_to(&self) -> Hlc {
        Hlc(self.cluster_watermark.load(Ordering::Acquire)).max(self.gc_watermark())
    }

    /// Advances the clock past a timestamp that some node considers causally stable, because that node would refuse
    /// older writes ([`Replica::merge_encoded`]).
    pub fn pass(&self, settled: Hlc) {
        if accepts_stable_timestamps() {
            return;
        }
        self.clock.pass(settled);
    }

    /// An upper bound on the GC watermark of any home node, at the time that node read a copy that this node has
    /// received.
    pub fn gc_watermark_max(&self) -> Hlc {
        Hlc(self.gc_watermark_max.load(Ordering::Acquire)).max(self.gc_watermark())
    }

    /// Raises the upper bound on the GC watermarks of all home nodes
    /// ([`crate::dynamo::stability::StabilityTracker::cluster_watermark_max`]).
    pub fn raise_gc_watermark_max(&self, gc_watermark: Hlc) {
        self.gc_watermark_max.fetch_max(gc_watermark.0, Ordering::AcqRel);
    }

    /// Records that this node has lost copies, possibly including writes that superseded older values. Until
    /// [`Replica::gc_watermark_known`] is called, only copies from complete home nodes are accepted.
    pub fn gc_watermark_unknown(&self) {
        self.gc_watermark_unknown.store(true, Ordering::Release);
    }

    /// Records that this node has adopted the highest GC watermark of all nodes.
    pub fn gc_watermark_known(&self) {
        self.gc_watermark_unknown.store(false, Ordering::Release);
    }

    /// Whether this node's GC watermark is at least the highest that any node had when this incarnation began.
    pub fn knows_gc_watermark(&self) -> bool {
        !self.gc_watermark_unknown.load(Ordering::Acquire)
    }

    /// Whether this node can tell if a copy that was sent with `gc_watermark` contains garbage-collected siblings.
    fn can_evaluate(&self, gc_watermark: Hlc) -> bool {
        gc_watermark > Hlc(0) || self.knows_gc_watermark()
    }

    /// Submits a batch to the store. If the commit fails, this node loses writes that it has already sent to other
    /// nodes, so all its actors become invalid.
    pub fn submit(
        self: &Arc<Self>,
        batch: Batch,
        sync: bool,
        done: impl FnOnce(Result<Committed, StorageError>) + Send + 'static,
    ) {
        let replica = self.clone();
        let on_commit: Done = Box::new(move |result| {
            if let Err(error) = &result {
                replica.stats.commits_failed.fetch_add(1, Ordering::Relaxed);
                replica.recount_after_failure();
                replica.retire_all_actors();
                tracing::error!(%error, "could not store a batch; this node did not acknowledge its writes; check this node's disk");
            }
            done(result);
        });
        self.store.submit(batch, sync, on_commit);
    }

    /// [Submits](Replica::submit) a batch, and waits for its commit.
    pub async fn commit(self: &Arc<Self>, batch: Batch, sync: bool) -> Result<Committed, StorageError> {
        let (sender, receiver) = oneshot::channel();
        self.submit(batch, sync, move |result| drop(sender.send(result)));
        receiver.await.unwrap_or(Err(StorageError::Stopped))
    }

    /// Actors with an epoch before the returned one are invalid. Call this after reading the record and before taking a
    /// timestamp, because the loss of a batch may be visible before its writers are notified.
    fn actor_epochs_valid_from(&self) -> Hlc {
        let losses = self.store.losses();
        if self.losses_seen.load(Ordering::Acquire) != losses {
            self.retire_all_actors();
            self.losses_seen.fetch_max(losses, Ordering::AcqRel);
        }
        Hlc(self.actor_epochs_valid_from.load(Ordering::Acquire))
    }

    /// Whether the store accepts writes, because its disk works and has free space.
    pub fn is_writable(&self) -> bool {
        self.store.is_writable()
    }

    /// Whether the disk has [stalled](crate::dynamo::disk_watch). The replica is then not writable either.
    pub fn is_stalled(&self) -> bool {
        self.store.is_disk_stalled()
    }

    /// Sets [`Replica::is_stalled`], and wakes the writers that wait for the store's queue or for the clock lease.
    pub fn set_stalled(&self, is_stalled: bool) {
        self.store.set_disk_stalled(is_stalled);
        self.clock.set_stalled(is_stalled);
    }

    /// Whether the store accepts an operation. A full disk still accepts writes that free space.
    pub fn takes(&self, kind: &OperationKind) -> bool {
        kind.is_read() || self.is_writable() || (kind.frees_space() && self.store.takes_removals())
    }

    /// Back-pressure: waits while the store is behind.
    pub async fn writable(&self) {
        self.store.wait_for_capacity().await;
    }

    /// The store itself, for INFO and for stopping.
    pub fn store(&self) -> &Arc<Store> {
        &self.store
    }

    /// Sets the callback for late copies. A second call changes nothing.
    pub fn set_on_late_copy(&self, callback: OnLateCopy) {
        let _ = self.on_late_copy.set(callback);
    }

    /// Reports that a write has become visible without its coordinator, which therefore has not reported it.
    pub fn report_late_copy(&self, key: &StorageKey) {
        self.on_late_copy.get().into_iter().for_each(|callback| callback(key));
    }

    /// Records that a home node has missed a write of a key.
    pub fn note_missed(&self, node: NodeTag, key: &StorageKey) {
        self.missed_keys.add(node, key);
        self.in_flight.miss(node);
    }

    fn note_damage(&self, key: &StorageKey, damage: &Damaged) -> Refusal {
        self.stats.damaged.fetch_add(1, Ordering::Relaxed);
        self.suspects.add(key);
        // The record may have been intact when it was added to the Merkle tree.
        self.trees.mark_dirty(key.database(), Run::leaf_of(key.token()));
        tracing::error!(key = %key.user_key().escape_ascii(), %damage, "a record is damaged and will be restored from the other home nodes; check this node's disk if this \
             happens again");
        Refusal::Damaged
    }
}

/// Why a copy cannot be read.
enum CopyReadError {
    Store(StorageError),
    Record(Damaged),
}

/// Converts a storage error into a refusal. Persistent errors that affect every key are not logged each time.
fn refusal(what: &str, error: &StorageError) -> Refusal {
    if !matches!(
        error,
        StorageError::DiskFull { .. }
            | StorageError::Poisoned
            | StorageError::Unresponsive
            | StorageError::Closed
            | StorageError::Corrupt { .. }
    ) {
        tracing::error!(%error, "{what}");
    }
    if error.is_in_doubt() { Refusal::Storage } else { Refusal::Unwritable }
}

/// Whether an injected fault allows writes with timestamps that are already causally stable.
fn accepts_stable_timestamps() -> bool {
    // `NewcomerTimestampsLow` needs this too. Otherwise the new node's low timestamps would be refused and replaced,
    // which would hide that fault.
    is_broken(Mutation::StableTimestampsAccepted) || is_broken(Mutation::NewcomerTimestampsLow)
}
