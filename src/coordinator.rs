//! The coordinator runs client operations with quorums (Dynamo paper §4.5) on the home nodes of their keys, which are
//! the N nodes that store each key.
//!
//! # Contract
//! - [`Coordinator::run`] takes the operations of a batch in order and returns their outcomes in that order. It sends
//!   one frame to each peer and makes one storage batch. Operations on one key take effect in order, so a read sees the
//!   writes before it. It may also see the writes after it, because a home node that is asked late has already received
//!   them. A caller that must not see them runs them in a later batch, as is done for the commands of a connection.
//! - [`request::plan`] decides where each operation runs. Every Redis write runs at its key's [first
//!   home](first_homes), and writes from different connections [share rounds](request::combine).
//! - A read is also forwarded if it finds a large value
//!   ([`Refusal::Long`](crate::dynamo::message::data::Refusal::Long)).
//! - When any home node will do, a read prefers one that is already being sent a frame.
//! - The counting rules are in `quorum` and the merge rules in `object`. This module only drives them and performs the
//!   I/O.
//! - The concurrency of large batches is limited ([`large_write_limiter`]), so a burst of them slows down instead of
//!   failing.
//! - Outcomes are returned as soon as they are decided. Late responses still count for WAIT and trigger read repair.
//!
//! # Parts
//! [`Coordinator`] itself runs batches and opens transactions. Jobs that have their own state belong to parts that do
//! not know the coordinator, such as [`Participant`], [`Snapshots`] and [`Interests`]. Scans, the rounds of eviction,
//! expiry events and the replacement of expired values run batches as a client does.
//!
//! # Out of scope
//! Only a [transaction] is isolated across keys.
//!
//! # Waits
//! - A batch waits for its operations for `request-timeout-ms`, plus 6 s if only this node's disk is outstanding. A
//!   watchdog abandons a request that nothing else ends. With N = 1, a write waits for as long as the disk takes.
//! - Each step of a scan has `request-timeout-ms`, after which another node is asked. The same timeout applies to
//!   `PUBLISH`, `SUBSCRIBE`, `DYN.EXPLAIN`, `DYN.STATUS`, and the check of a frame's copies that may predate garbage
//!   collection. Four scans of all keys run at a time.
//! - Between 1 and 16 batches that write more than 64 KiB run at a time, and the others wait for them.
//! - A writer waits for capacity in the store's queue until the store fails, and in the queue of a link that it
//!   uses until the link closes or its peer is marked as unreachable. It waits up to 10 s for a timestamp within the
//!   clock lease.
//! - A request for a key that a transaction holds gets `BUSY` after at most 5 s plus 50 round trips.
//! - A node that holds a lock or a vote asks the executor about the group after 100 ms of silence, and gives it
//!   400 ms to respond. Unless the group is still running, the node recovers it, which needs a majority of the home nodes.
//! - A [forward](forwards) is taken over once its target has been silent for `first-home-timeout-ms`, or has reported no
//!   progress for `request-timeout-ms`. The executor of a blocking pop waits until the client's node has logged the
//!   elements, with the same time limit as for a lock.
//! - A node that lacks a majority waits for twice `request-timeout-ms`, unless a peer confirms a network partition.
//! - A draft waits for its note for about a second, and for the note's fsync as long as for a lock. A voter waits for a second
//!   vote for 50 ms plus three round trips, and then finishes the draft itself.
//! - A comparison after a restart waits for a silent node for half of `request-timeout-ms`.
//! - A reply waits for a silent holder of a [read lease](read_leases) for 110 ms plus about three round trips, and for up to
//!   1.1 s just after this node has started or joined.
//! - A flush or swap [holds](holds) all commands, and `KEYS` and `DBSIZE` hold the commits of several keys. A hold ends a
//!   second after its node has last renewed it, and a command gets `BUSY` if it cannot begin one within the limit for a lock.
//! - A publisher waits for half of `request-timeout-ms` until this node has fsynced that another may have missed its message.
//! - A snapshot pauses writes for at most 900 ms, or eight round trips if that is longer, and is then retried.

pub mod previous_release;
pub mod caller;
pub mod draft;
pub mod request;
pub mod first_homes;
pub mod backlog;
mod majority;
pub mod barrier;
pub mod holds;
pub mod resets;
pub mod read_leases;
pub mod deliveries;
pub mod ledger;
pub mod forwards;
pub mod peer_service;
mod peers;
pub mod stats;
pub mod eviction;
mod expired_values;
pub mod expiry_events;
pub mod explain;
pub mod interest;
pub mod pubsub;
pub mod scan;
pub mod inquiries;
pub mod snapshot;
pub mod write_gate;
mod stable;
pub mod transaction;

use crate::domain::causality::{Hlc, NodeTag};
use crate::domain::key::StorageKey;
use crate::domain::key::databases::Databases;
use crate::domain::object::Object;
use crate::dynamo::expiry_events::ExpiryEvents;
use crate::dynamo::message::operation::Failure;
use crate::membership::Membership;
use crate::membership::registers::SharedRegisters;
use crate::membership::view::View;
use crate::repair::stability::StabilityDriver;
use crate::replica::{Merging, Replica};
use crate::runtime::blocking::ThreadLimit;
use crate::runtime::env::boxed;
use crate::runtime::memory_budget::Memory;
use crate::runtime::memory_budget::policy::Lane;
use arc_swap::Guard;
use caller::CallerState;
use deliveries::Deliveries;
use eviction::Eviction;
use first_homes::FirstHomes;
use forwards::Forwards;
use inquiries::Inquiries;
use interest::Interests;
use ledger::Ticket;
use parking_lot::{Mutex, ReentrantMutex};
use peers::Peers;
use previous_release::InPlace;
use pubsub::PubSub;
use request::acks::AckLog;
use request::catch_up::CatchUps;
use request::combine::BusyKeys;
use request::forward::LastCoordinators;
use request::hedge_timer::HedgeTimer;
use request::large_write_limiter::LargeWriteLimiter;
use request::overdue::Overdue;
use request::read_budget::ReadBudget;
use request::shared_batch::SharedBatches;
use request::voted::DraftQueue;
use request::waits::Waits;
use scan::local_keys::{LOCAL_SCANS_MAX, LocalKeys};
use snapshot::{Snapshot, Snapshots};
use stats::CoordinatorStats;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use transaction::executor::Executor;
use transaction::locks::Locks;
use transaction::open::Open;
use transaction::participant::Participant;
use transaction::routing::Routing;
use write_gate::WriteGate;

/// The caller of a batch, and its options.
#[derive(Clone, Copy, Default)]
pub struct Caller<'a> {
    /// The state that outlasts the batch; `None` if the caller keeps none.
    pub state: Option<&'a CallerState>,
    /// The caller's memory budget for large values. With `None`, they are neither counted nor limited.
    pub read_budget: Option<&'a Arc<ReadBudget>>,
    /// The transaction of the previous release for which the operations run, if any.
    pub in_place: Option<InPlace>,
    /// Identifies a forwarded batch whose writes have to be recorded.
    pub ticket: Option<&'a Arc<Ticket>>,
    /// Whether another node passes the outcomes to its client without [confirming](read_leases) them.
    pub is_leased_read: bool,
}

impl<'a> Caller<'a> {
    /// Whether the caller holds the locks of all the keys, so that it must not wait for them.
    #[inline]
    pub fn holds_locks(&self) -> bool {
        self.in_place.is_some()
    }

    /// The log for the acknowledgements of the caller's writes.
    #[inline]
    pub fn acks(&self) -> Option<&'a AckLog> {
        self.state.map(|state| &state.acks)
    }

    /// Adds to the caller's [waits](CallerState::waits).
    pub fn note_waits(&self, waits: Waits) {
        self.state.inspect(|state| state.waits.add(waits));
    }

    /// See [`CallerState::transaction`].
    #[inline]
    pub fn transaction(&self) -> Option<Arc<Open>> {
        self.state?.transaction()
    }

    /// See [`CallerState::snapshot`].
    pub fn snapshot(&self) -> Option<Arc<Snapshot>> {
        self.state?.snapshot()
    }

    /// See [`CallerState::writer`].
    pub fn writer(&self) -> u64 {
        self.state.map_or(0, CallerState::writer)
    }
}

/// Runs requests on this node. Shared by all connections and by the peer links.
pub struct Coordinator {
    peers: Peers,
    replica: Arc<Replica>,
    stability: Arc<StabilityDriver>,
    hedge_percentile: AtomicU8,
    /// Hedges slow reads. [`Coordinator::watch`] drives it.
    pub hedge_timer: HedgeTimer,
    overdue: Overdue,
    /// Carries messages to the nodes that have subscribers.
    pub pubsub: Arc<PubSub>,
    /// Asks other nodes about their scripts and their status.
    pub inquiries: Inquiries,
    /// Reports changed keys to blocked clients and client-side caches.
    pub interests: Arc<Interests>,
    large_writes: LargeWriteLimiter,
    catch_ups: Arc<CatchUps>,
    last_coordinators: LastCoordinators,
    /// For each peer, an upper bound on the timestamps that this node has exchanged with it.
    last_contacts: Mutex<BTreeMap<NodeTag, Hlc>>,
    expiry_events: Mutex<ExpiryEvents>,
    /// Chooses the node for each write that depends on the state of its key.
    pub first_homes: Arc<FirstHomes>,
    /// The requests that this node has forwarded.
    pub forwards: Arc<Forwards>,
    shared_batches: SharedBatches,
    busy_keys: BusyKeys,
    draft_queue: DraftQueue,
    /// Votes on the drafts of other nodes.
    voter: Arc<draft::voter::Voter>,
    /// The keys that transactions hold.
    pub locks: Arc<Locks>,
    /// The journal of popped elements that are on their way to clients.
    pub deliveries: Arc<Deliveries>,
    /// The eviction statistics and the write throttle.
    pub eviction: Eviction,
    /// Chooses the executors of transactions.
    pub routing: Routing,
    /// Runs the transactions that were routed here.
    pub executor: Arc<Executor>,
    /// Holds this node's locks and votes for all executors.
    pub participant: Arc<Participant>,
    /// Held from a local change to a collection until that change is queued on the links.
    edits_in_order: ReentrantMutex<()>,
    /// The memory budget for large values.
    pub memory: Arc<Memory>,
    local_keys: LocalKeys,
    /// The snapshots that this node holds for backups and exports.
    pub snapshots: Arc<Snapshots>,
    /// Pauses writes while a snapshot is taken.
    pub write_gate: Arc<WriteGate>,
    /// Counters for INFO.
    pub stats: Arc<CoordinatorStats>,
    /// Settings that all nodes share outside the cluster state.
    pub registers: Arc<SharedRegisters>,
}

impl Coordinator {
    /// Creates a coordinator from this node's replica and its view of the cluster.
    pub fn new(
        membership: Arc<Membership>,
        replica: Arc<Replica>,
        stability: Arc<StabilityDriver>,
        memory: Arc<Memory>,
        request_timeout_ms: u64,
        registers: Arc<SharedRegisters>,
    ) -> Arc<Coordinator> {
        let cluster = Arc::downgrade(&membership);
        replica.set_has_peers(Box::new(move || cluster.upgrade().is_some_and(|cluster| !cluster.is_alone())));
        // A read may have to hold the differing copies of two replicas.
        replica.set_sibling_bytes_max(memory.request_bytes_max() / 2);
        let first_homes = FirstHomes::new(membership.clone(), replica.clone());
        let cluster = Arc::downgrade(&membership);
        registers.follow(Box::new(move |registers| {
            cluster.upgrade().iter().for_each(|cluster| cluster.follow_best_effort(registers))
        }));
        let cluster = Arc::downgrade(&membership);
        replica.set_merging(Box::new(move |database| {
            let Some(cluster) = cluster.upgrade() else { return Merging::Ordered };
            let view = cluster.glance();
            let policy = view.policy(database);
            let has_majority = policy.n == 1 || policy.uses_majorities();
            match view.is_regional(policy) {
                true if request::placement::is_local(&view, database) => Merging::Tracked,
                true => Merging::Concurrent,
                false if has_majority && !cluster.is_best_effort(&view, database, policy) => Merging::Ordered,
                false => Merging::BestEffort,
            }
        }));
        let peers = Peers { membership, request_timeout_ms: Arc::new(request_timeout_ms.into()) };
        let (catch_ups, stats) = (Arc::<CatchUps>::default(), Arc::<CoordinatorStats>::default());
        let participant =
            Participant::new(peers.clone(), replica.clone(), first_homes.clone(), memory.clone(), catch_ups.clone());
        let executor = Executor::new(participant.clone());
        let forwards = Forwards::new(peers.clone(), first_homes.clone(), participant.ledger.clone());
        let run_write = |own: Weak<Coordinator>| {
            Box::new(move |operation| {
                let own = own.upgrade();
                boxed(async move { own?.run(vec![operation], &CallerState::default()).await.pop() })
            })
        };
        Arc::new_cyclic(|own| Coordinator {
            first_homes,
            shared_batches: SharedBatches::default(),
            busy_keys: BusyKeys::default(),
            draft_queue: DraftQueue::default(),
            voter: draft::voter::Voter::new(participant.clone(), forwards.clone()),
            locks: participant.locks.clone(),
            write_gate: participant.write_gate.clone(),
            deliveries: Deliveries::new(peers.clone(), replica.clone(), participant.clone(), run_write(own.clone())),
            eviction: Eviction::new(peers.clone()),
            routing: Routing::new(executor.clone(), participant.clone(), forwards.clone(), stats.clone()),
            forwards,
            pubsub: PubSub::new(peers.clone(), replica.clone()),
            inquiries: Inquiries::new(peers.clone()),
            interests: Interests::new(peers.clone(), replica.clone()),
            snapshots: Snapshots::new(peers.clone(), replica.clone(), participant.clone()),
            local_keys: LocalKeys {
                replica: replica.clone(),
                participant: participant.clone(),
                scans: ThreadLimit::new(LOCAL_SCANS_MAX),
            },
            executor,
            participant,
            peers,
            replica,
            stability,
            hedge_percentile: AtomicU8::new(0),
            hedge_timer: HedgeTimer::default(),
            overdue: Overdue::default(),
            large_writes: LargeWriteLimiter::default(),
            catch_ups,
            last_coordinators: LastCoordinators::default(),
            last_contacts: Mutex::default(),
            expiry_events: Mutex::default(),
            edits_in_order: ReentrantMutex::default(),
            memory,
            stats,
            registers,
        })
    }

    /// Runs the coordinator's background tasks forever. Among them are hedging slow reads and abandoning overdue
    /// requests.
    pub async fn watch(self: &Arc<Self>) {
        tokio::join!(
            self.hedge_timer.watch(),
            self.overdue.watch(),
            self.forwards.watch(),
            self.deliveries.watch(),
            self.first_homes.keep_renewing(),
            self.participant.watch_groups(&self.stability),
            self.participant.await_earlier_groups(),
            self.participant.lift_bars(),
            self.participant.keep_comparing(),
            self.participant.settle_lost_drafts(),
            self.participant.log_queue.watch(),
            self.voter.watch(),
            self.participant.read_leases.keep_renewing(),
            self.pubsub.repeat_announcements(),
            self.pubsub.report_missed(),
            self.interests.watch()
        );
    }

    /// Creates an unused read budget for a client.
    pub fn read_budget(&self) -> Arc<ReadBudget> {
        ReadBudget::new(self.memory.holder(Lane::Client))
    }

    /// Reads this node's copy without contacting other nodes.
    pub fn local(&self, key: &StorageKey) -> Result<Object, Failure> {
        if !key.is_storable() {
            return Ok(Object::default());
        }
        let held = self.replica.read(key).map_err(|_| Failure::Damaged)?;
        // An operator may want to inspect what remains after a data loss, but a missing copy then does not prove that
        // the key is absent.
        match self.replica.lost_slots(key).filter(|_| held.is_empty()) {
            Some(slots) => Err(Failure::DataLost { slots }),
            None => Ok(held),
        }
    }

    /// This node's view of the cluster.
    pub fn view(&self) -> Arc<View> {
        self.peers.view()
    }

    /// Borrows this node's view briefly, which is cheaper than [`Coordinator::view`].
    fn glance(&self) -> Guard<Arc<View>> {
        self.peers.glance()
    }

    /// The current mapping from database indexes to stored databases. This call is cheap.
    pub fn databases(&self) -> Databases {
        self.peers.membership.databases()
    }

    pub fn membership(&self) -> &Arc<Membership> {
        &self.peers.membership
    }

    /// Whether a command that reads some members of a collection should be [evaluated at a home
    /// node](crate::dynamo::message::operation::OperationKind::Query), because the collection is large or is not stored
    /// here.
    pub fn asks(&self, key: &StorageKey) -> bool {
        let view = self.glance();
        self.replica.has_index(key) || !request::placement::is_home(&view, key, view.policy_of(key).n)
    }

    /// This node's copies.
    pub fn replica(&self) -> &Arc<Replica> {
        &self.replica
    }

    /// The driver that tracks causal stability.
    pub fn stability(&self) -> &Arc<StabilityDriver> {
        &self.stability
    }

    /// Sets `request-timeout-ms`.
    pub fn set_request_timeout_ms(&self, timeout_ms: u64) {
        self.peers.request_timeout_ms.store(timeout_ms, Ordering::Relaxed);
    }

    /// Sets `hedge-percentile`. The initial value, 0, disables hedged reads.
    pub fn set_hedge_percentile(&self, percentile: u8) {
        self.hedge_percentile.store(percentile, Ordering::Relaxed);
    }

    fn hedge_percentile(&self) -> u8 {
        self.hedge_percentile.load(Ordering::Relaxed)
    }

    fn request_timeout(&self) -> Duration {
        self.peers.request_timeout()
    }

    /// The time in Unix milliseconds.
    pub fn now_ms(&self) -> u64 {
        self.replica.clock.now_ms()
    }
}
