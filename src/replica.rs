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
mod read_indexed;
pub mod serve;
mod snapshot;
pub mod repair_lock;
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
use crate::runtime::throttle::RepairThrottle;
use crate::storage::commit::batch::Batch;
use crate::storage::commit::store::{Committed, Done, Store};
use crate::storage::engine::Pending;
use crate::storage::error::StorageError;
use crate::util::codec::Damaged;
use clock::NodeClock;
use damage::suspects::Suspects;
use flush::state::Flushes;
use gc::candidates::state::GcCandidates;
use gc::in_flight::InFlightEpochs;
use hints::state::Hints;
use index_loader::locks::IndexLoader;
use rebuild::state::Rebuild;
use repair_lock::RepairLock;
use separated_values::damaged::DamagedValues;
use smallvec::SmallVec;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use summary::backfill::state::Backfill;
use summary::expired::buffer::ExpiredKeys;
use summary::merkle_trees::state::Trees;
use summary::slot_counter::SlotCounters;
use write::merge::locks::SlowMerges;

/// What this node did with its copies since it started.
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
    /// The most siblings ever stored in one object.
    pub siblings_max: AtomicU64,
    /// Copies taken in for another home.
    pub hints_taken: AtomicU64,
    /// Hints whose home has acknowledged the copy.
    pub hints_delivered: AtomicU64,
    /// Hints dropped, or not noted, because there were too many or they were too old. The copies stay.
    pub hints_dropped: AtomicU64,
    /// Bytes of objects sent to homes for hints.
    pub handoff_bytes: AtomicU64,
    /// Copies deleted here because their homes have them.
    pub copies_given_back: AtomicU64,
    /// Other homes compared with, from beginning to end.
    pub exchanges: AtomicU64,
    /// Keys that such a comparison found different, and made equal here or there.
    pub keys_repaired: AtomicU64,
    /// Bytes of questions and answers of the comparisons that this node began, repairs included.
    pub exchange_bytes: AtomicU64,
    /// Siblings of old copies that were not taken in, because every other home had forgotten them.
    pub resurrections_refused: AtomicU64,
    /// Keys whose values had expired, and were removed from the disk.
    pub expired: AtomicU64,
    /// Records deleted because all they held were settled tombstones and expired values.
    pub tombstones_reaped: AtomicU64,
}

/// As many records stay in a processor's own memory until they are used.
const KEYS_AHEAD_MAX: usize = 256;

/// Called before a copy is merged that comes by repair or handoff, long after it was written. It must not block.
pub type OnLateCopy = Box<dyn Fn(&StorageKey) + Send + Sync>;

/// This node's copies. Shared by all who read and write them.
pub struct Replica {
    store: Arc<Store>,
    tag: NodeTag,
    /// The node's clock.
    pub clock: Arc<NodeClock>,
    /// Actors of an epoch before this are void.
    actor_epochs_valid_from: AtomicU64,
    /// The store's losses that this takes into account.
    losses_seen: AtomicU64,
    /// The store's failed commits when the last backfill for them began.
    failures_recounted: AtomicU64,
    siblings_max: AtomicU32,
    rebuild: Rebuild,
    gc_watermark: AtomicU64,
    gc_watermark_max: AtomicU64,
    cluster_watermark: AtomicU64,
    gc_watermark_unknown: AtomicBool,
    backfill: Backfill,
    counts: SlotCounters,
    hints: Hints,
    flushes: Flushes,
    /// The version of the ring by which there are no [strays](strays).
    strays_gone: AtomicU64,
    is_retired: AtomicBool,
    damaged_values: DamagedValues,
    suspects: Suspects,
    index_loader: IndexLoader,
    slow_merges: SlowMerges,
    /// Striped locks, held from evaluating an update of a paged collection until it is applied.
    paged_updates: [parking_lot::Mutex<()>; 32],
    /// What the copies add up to.
    pub trees: Trees,
    /// In a snapshot, which has no Merkle trees, whether each database may have records.
    snapshot_databases: Option<[bool; DATABASES as usize]>,
    /// Who compares with this node now.
    pub repair_lock: RepairLock,
    /// The collections that are being sent or received in pieces.
    pub loans: loans::Loans,
    /// What work in the background draws from.
    pub throttle: RepairThrottle,
    /// Requests and copies that are under way from here.
    pub in_flight: InFlightEpochs,
    /// Where something may be forgotten some day.
    pub gc_candidates: GcCandidates,
    evaluator: OnceLock<Evaluator>,
    on_late_copy: OnceLock<OnLateCopy>,
    /// What has expired, for who wants to know.
    pub expired: ExpiredKeys,
    /// Counters for INFO.
    pub stats: ReplicaStats,
}

impl Replica {
    /// A replica over a store. Actors of an epoch before `actor_epochs_valid_from` are void: pass the clock's start after an unclean
    /// stop, zero after a clean one.
    pub fn new(
        store: Arc<Store>,
        tag: NodeTag,
        clock: impl Into<Arc<NodeClock>>,
        actor_epochs_valid_from: Hlc,
        siblings_max: u32,
    ) -> Replica {
        Replica {
            store,
            index_loader: IndexLoader::default(),
            slow_merges: SlowMerges::default(),
            paged_updates: Default::default(),
            tag,
            clock: clock.into(),
            actor_epochs_valid_from: AtomicU64::new(actor_epochs_valid_from.0),
            losses_seen: AtomicU64::new(0),
            failures_recounted: AtomicU64::new(0),
            siblings_max: AtomicU32::new(siblings_max),
            rebuild: Rebuild::default(),
            gc_watermark: AtomicU64::new(0),
            gc_watermark_max: AtomicU64::new(0),
            cluster_watermark: AtomicU64::new(0),
            gc_watermark_unknown: AtomicBool::new(false),
            backfill: Backfill::default(),
            counts: SlotCounters::default(),
            hints: Hints::default(),
            flushes: Flushes::default(),
            strays_gone: AtomicU64::new(0),
            is_retired: AtomicBool::new(false),
            damaged_values: DamagedValues::default(),
            suspects: Suspects::default(),
            trees: Trees::default(),
            snapshot_databases: None,
            repair_lock: RepairLock::default(),
            loans: loans::Loans::default(),
            throttle: RepairThrottle::default(),
            in_flight: InFlightEpochs::default(),
            gc_candidates: GcCandidates::default(),
            evaluator: OnceLock::new(),
            on_late_copy: OnceLock::new(),
            expired: ExpiredKeys::default(),
            stats: ReplicaStats::default(),
        }
    }

    /// Some keys are about to be read or written here, one by one: that takes less time once what is given has ended, however it does. `None`:
    /// there is nothing to wait for. Of many keys only the first are fetched: others would be pushed out again before their turn.
    #[must_use]
    pub fn fetch_ahead<'a>(&self, keys: impl Iterator<Item = &'a StorageKey>) -> Option<Pending> {
        let first = keys.take(KEYS_AHEAD_MAX).map(StorageKey::as_bytes);
        self.store.fetch_ahead(&first.collect::<SmallVec<[_; 16]>>())
    }

    /// What this node holds of a key, without what was flushed; an empty object when it holds nothing.
    pub fn read(&self, key: &StorageKey) -> Result<Object, Refusal> {
        self.copy_of(key).map_err(|trouble| self.refused(key, trouble))
    }

    /// As [`Replica::read`], but nobody is told what is wrong.
    fn copy_of(&self, key: &StorageKey) -> Result<Object, Trouble> {
        self.completed(key, self.glance(key)?)
    }

    /// The highest GC watermark this node has written down: everything at or below it is on the disks of all homes
    /// ([`crate::dynamo::stability`]).
    pub fn gc_watermark(&self) -> Hlc {
        Hlc(self.gc_watermark.load(Ordering::Acquire))
    }

    /// The GC watermark that a copy read here now bears as this node's own, a home's: none while copies are missing here.
    pub fn gc_watermark_sent(&self) -> Hlc {
        if self.is_rebuilding() { Hlc(0) } else { self.gc_watermark().max(Hlc(1)) }
    }

    /// A higher GC watermark has been written down. Nothing is stamped below it.
    pub fn raise_gc_watermark(&self, gc_watermark: Hlc) {
        self.pass(gc_watermark);
        self.gc_watermark.fetch_max(gc_watermark.0, Ordering::AcqRel);
    }

    /// The cluster watermark has risen: the GC watermark of any member may follow as soon as it has something to collect.
    pub fn raise_cluster_watermark(&self, cluster_watermark: Hlc) {
        self.pass(cluster_watermark);
        self.cluster_watermark.fetch_max(cluster_watermark.0, Ordering::AcqRel);
    }

    /// What is stamped at or below this may be collected at any time. Nothing new is taken in there ([`Replica::merge_put`]).
    pub fn collectable_up_to(&self) -> Hlc {
        Hlc(self.cluster_watermark.load(Ordering::Acquire)).max(self.gc_watermark())
    }

    /// Everything up to here is settled at some member: nothing is stamped there any more ([`Replica::merge_put`]).
    pub fn pass(&self, settled: Hlc) {
        if accepts_stable_timestamps() {
            return;
        }
        self.clock.pass(settled);
    }

    /// No GC watermark of any home was higher when a copy was read there that has come here by now.
    pub fn gc_watermark_max(&self) -> Hlc {
        Hlc(self.gc_watermark_max.load(Ordering::Acquire)).max(self.gc_watermark())
    }

    /// No GC watermark of any home is higher ([`crate::dynamo::stability::StabilityTracker::cluster_watermark_max`]).
    pub fn raise_gc_watermark_max(&self, gc_watermark: Hlc) {
        self.gc_watermark_max.fetch_max(gc_watermark.0, Ordering::AcqRel);
    }

    /// Copies were lost, and with them perhaps what covered older ones: only copies of complete homes are taken in until
    /// [`Replica::gc_watermark_known`].
    pub fn gc_watermark_unknown(&self) {
        self.gc_watermark_unknown.store(true, Ordering::Release);
    }

    /// The greatest GC watermark of all members has been taken over.
    pub fn gc_watermark_known(&self) {
        self.gc_watermark_unknown.store(false, Ordering::Release);
    }

    /// Whether this node's GC watermark is no lower than any member's was when this incarnation began.
    pub fn knows_gc_watermark(&self) -> bool {
        !self.gc_watermark_unknown.load(Ordering::Acquire)
    }

    /// Whether a copy that bears this GC watermark can be judged here.
    fn can_evaluate(&self, gc_watermark: Hlc) -> bool {
        gc_watermark > Hlc(0) || self.knows_gc_watermark()
    }

    /// Hands a batch to the store. A batch that cannot be committed makes this node forget what it has said to others
    /// already, so all actors are void from then on.
    pub fn submit(
        self: &Arc<Self>,
        batch: Batch,
        sync: bool,
        done: impl FnOnce(Result<Committed, StorageError>) + Send + 'static,
    ) {
        let replica = self.clone();
        let told: Done = Box::new(move |result| {
            if let Err(error) = &result {
                replica.stats.commits_failed.fetch_add(1, Ordering::Relaxed);
                // The key counts and the Merkle trees include the writes that were lost.
                let failures = replica.store.failures();
                if replica.failures_recounted.fetch_max(failures, Ordering::AcqRel) < failures {
                    replica.begin_backfill();
                }
                replica.actor_epochs_valid_from.fetch_max(replica.clock.last().0 + 1, Ordering::AcqRel);
                tracing::error!(%error, "could not store a batch; this node did not acknowledge its writes; check this node's disk");
            }
            done(result);
        });
        self.store.submit(batch, sync, told);
    }

    /// Actors of an epoch before this are void. Ask after reading the record and before stamping: a batch that was lost may be
    /// found here before its writers are told.
    fn actor_epochs_valid_from(&self) -> Hlc {
        let losses = self.store.losses();
        if self.losses_seen.load(Ordering::Acquire) != losses {
            self.actor_epochs_valid_from.fetch_max(self.clock.last().0 + 1, Ordering::AcqRel);
            self.losses_seen.fetch_max(losses, Ordering::AcqRel);
        }
        Hlc(self.actor_epochs_valid_from.load(Ordering::Acquire))
    }

    /// Whether this node's store takes writes: its disk has room and works.
    pub fn is_writable(&self) -> bool {
        self.store.is_writable()
    }

    /// Whether this node's store takes an operation: a full disk takes what removes.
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

    /// Sets `max-siblings`.
    pub fn set_siblings_max(&self, limit: u32) {
        self.siblings_max.store(limit, Ordering::Relaxed);
    }

    fn note_damage(&self, key: &StorageKey, damage: &Damaged) -> Refusal {
        self.stats.damaged.fetch_add(1, Ordering::Relaxed);
        self.suspects.add(key);
        // When it was added up it may have been sound.
        self.trees.mark_dirty(key.database(), Run::leaf_of(key.token()));
        tracing::error!(key = %key.user_key().escape_ascii(), %damage, "a record is damaged and will be restored from the other home nodes; check this node's disk if this \
             happens again");
        Refusal::Damaged
    }
}

/// Why a copy cannot be read.
enum Trouble {
    Store(StorageError),
    Record(Damaged),
}

/// What to answer when the store failed. What it says of every key as long as it lasts is not logged for each.
fn refusal(what: &str, error: &StorageError) -> Refusal {
    if !matches!(
        error,
        StorageError::DiskFull { .. } | StorageError::Poisoned | StorageError::Closed | StorageError::Corrupt { .. }
    ) {
        tracing::error!(%error, "{what}");
    }
    if error.is_in_doubt() { Refusal::Storage } else { Refusal::Unwritable }
}

/// Whether writes are stamped, and taken in, at or below what is settled.
fn accepts_stable_timestamps() -> bool {
    // What a newcomer stamps too low would be refused, and stamped anew: this is what is left of its rule then.
    is_broken(Mutation::StableTimestampsAccepted) || is_broken(Mutation::NewcomerTimestampsLow)
}
