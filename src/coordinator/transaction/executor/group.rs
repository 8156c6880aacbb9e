//! The state of one group at its executor. The submodules lock its keys, run its operations and commit it.

mod hosts;
mod locking;
mod durability;
mod draft;
mod commit;

use crate::coordinator::barrier::Guard;
use crate::coordinator::ledger::Ticket;
use crate::coordinator::pubsub::held::Held;
use crate::coordinator::transaction::locks::LockSet;
use crate::coordinator::transaction::participant::Participant;
use crate::coordinator::transaction::scope::Scope;
use crate::domain::causality::{Hlc, NodeTag};
use crate::domain::key::StorageKey;
use crate::dynamo::census::Census;
use crate::dynamo::message::operation::{Failure, Operation};
use crate::dynamo::message::transaction::{GroupHeader, GroupId, Record};
use crate::dynamo::transaction::homes::Homes;
use crate::dynamo::transaction::locked_key::{LockedKey, LockedKeys, SharedSummary};
use crate::membership::view::View;
use crate::replica::gc::in_flight::EpochGuard;
use crate::replica::write::workspace::{Size, Workspace};
use crate::runtime::offload;
use indexmap::IndexMap;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// How long a group stays in one node's queue before it tries to reach a majority without that node.
pub const QUEUED_MAX: Duration = Duration::from_millis(300);

/// The time allowed for locking one key, in addition to the request timeout.
pub const TIME_PER_KEY: Duration = Duration::from_micros(100);

/// The result of a group's commit.
pub type Committed = Result<Replication, Failure>;

/// How far the writes of a committed group have spread.
#[derive(Clone, Debug)]
pub enum Replication {
    /// A majority of each key's home nodes has logged the writes of this group, and is about to apply them.
    Logged(GroupId),
    /// All home nodes except these have applied them.
    Applied(Arc<[NodeTag]>),
}

/// The state of a group whose keys are locked only at this node.
struct Drafting {
    locks: LockSet,
    /// When the group started to lock them, in Unix milliseconds.
    locked_ms: u64,
    /// The first deadline of those keys or their fields after that time.
    cutoff_ms: u64,
}

pub struct RunningGroup {
    /// This node's participant, through which the group reaches all home nodes.
    participant: Arc<Participant>,
    /// The view that determines the home nodes. A ring change waits for the group's epoch.
    pub view: Arc<View>,
    epoch: EpochGuard,
    /// Blocks snapshots from the time the group starts to commit until it ends.
    commit_guard: Option<Guard>,
    /// Makes `KEYS` and `DBSIZE` wait for that time too, if the group writes and has several keys.
    barrier_guard: Option<Guard>,
    /// The group's header. Its list of acceptors is empty until the first key is locked.
    header: GroupHeader,
    scope: Scope,
    keys: LockedKeys,
    /// Present if the group commits as a [draft].
    drafting: Option<Drafting>,
    /// Whether its transactions abort rather than use a key with other home nodes. The failure of those nodes would
    /// otherwise block transactions that have nothing to do with them.
    pub is_confined: bool,
    /// The keys that the current transaction uses without a lock, with this node's copies from before their first use.
    optimistic: IndexMap<StorageKey, SharedSummary, foldhash::fast::RandomState>,
    /// The nodes that may hold locks or votes for the group.
    asked: BTreeSet<u16>,
    /// The nodes that have reported a full disk.
    full: BTreeSet<u16>,
    /// How many of `keys` were locked before any node reported a full disk. They may use its reserve.
    keys_before_full: usize,
    workspace: Workspace,
    /// For each other host, the number of its next step, and whether it has been sent a write.
    hosts: BTreeMap<u16, (u32, bool)>,
    hosted_bytes: usize,
    /// The hosts that were too slow to lend their copies, each with the limit that applied to the workspace.
    slow_lenders: BTreeMap<u16, usize>,
    /// The position of the transaction whose turn it is.
    member: u16,
    discarded: Vec<u16>,
    /// The position of the last transaction that has sent a write to another host.
    hosted_writer: Option<u16>,
    /// Whether an earlier transaction is waiting for its commit.
    has_kept_turn: bool,
    /// Whether a draft may be lost, so that the group cannot commit.
    pub is_broken: bool,
    /// Whether the current transaction is the group's last one.
    pub is_closed: bool,
    /// Whether the group has several transactions, which wait for each other.
    pub is_shared: bool,
    /// The forwarded requests among the transactions that are kept.
    pub records: Vec<Record>,
    /// The unpublished messages of the transactions that are kept.
    pub messages: Vec<Arc<Held>>,
    /// The numbers of subscribers that its scripts have asked for.
    pub census: Option<Arc<Mutex<Census>>>,
    /// Whether the group's proposal contains a write.
    has_written: bool,
    /// The highest W of the transactions that are kept.
    w: u8,
    /// Whether a recovery has taken the commit over, and so releases the locks.
    is_recovered: bool,
    /// Whether one of the transactions with which the group started may write.
    may_write: bool,
    /// Whether a key whose home nodes are not the acceptors was locked without an fsync. The acceptors fsync their
    /// locks with their votes.
    has_unsynced_witnesses: bool,
    /// How long the first lock round took, if it did not queue for its keys.
    pub lock_round: Duration,
    /// The node whose grant or vote came last. The group's transactions share it for the slow log.
    pub responder: Arc<Mutex<Option<NodeTag>>>,
}

impl RunningGroup {
    /// Starts a group that has no keys yet. Fails if the clock lease cannot be renewed.
    pub async fn start(
        participant: &Arc<Participant>,
        writes_stream: bool,
        is_within_region: bool,
    ) -> Result<Box<RunningGroup>, Failure> {
        // The epoch must be entered before the view is loaded and the timestamp is taken.
        let (epoch, view, clock) =
            (participant.replica.in_flight.enter(), participant.peers.view(), &participant.replica.clock);
        let mut timestamp = clock.timestamp(clock.trusted_ms(), Hlc(0));
        if timestamp.is_err() {
            clock.leased().await;
            timestamp = clock.timestamp(clock.trusted_ms(), Hlc(0));
        }
        let id = GroupId { timestamp: timestamp.map_err(|_| Failure::ClockSpent)?, executor: view.own().tag };
        participant.own_groups.running.lock().insert(id);
        let scope = Scope::new(&view, writes_stream, is_within_region);
        Ok(Box::new(RunningGroup {
            participant: participant.clone(),
            view,
            epoch,
            commit_guard: None,
            barrier_guard: None,
            header: GroupHeader {
                id,
                acceptors: Arc::default(),
                needs_fsync: false,
                includes_first_region: scope.includes_first_region,
                is_within_region,
            },
            scope,
            keys: IndexMap::default(),
            drafting: None,
            is_confined: false,
            optimistic: IndexMap::default(),
            asked: BTreeSet::new(),
            full: BTreeSet::new(),
            keys_before_full: 0,
            workspace: Workspace::for_group(&participant.replica, id.executor, is_within_region),
            hosts: BTreeMap::new(),
            hosted_bytes: 0,
            slow_lenders: BTreeMap::new(),
            member: 0,
            discarded: Vec::new(),
            hosted_writer: None,
            has_kept_turn: false,
            is_broken: false,
            is_closed: false,
            is_shared: false,
            records: Vec::new(),
            messages: Vec::new(),
            census: None,
            has_written: false,
            w: 0,
            is_recovered: false,
            may_write: false,
            has_unsynced_witnesses: false,
            lock_round: Duration::ZERO,
            responder: Arc::default(),
        }))
    }

    fn note_response(&self, node: u16) {
        if usize::from(node) != self.view.me {
            *self.responder.lock() = Some(self.tag(node));
        }
    }

    /// The group's identifier and acceptors.
    pub fn header(&self) -> &GroupHeader {
        &self.header
    }

    pub fn homes(&self, key: &StorageKey) -> Homes {
        self.scope.homes(&self.view, key)
    }

    /// See [`Scope::orders_stream`].
    pub fn orders_stream(&self, key: &StorageKey) -> bool {
        self.scope.orders_stream(&self.view, key)
    }

    /// Whether the group has the voters that an operation needs.
    pub fn orders(&self, operation: &Operation) -> bool {
        !operation.kind.writes_stream() || self.orders_stream(&operation.key)
    }

    /// Whether the current transaction may use a key.
    pub fn covers(&self, key: &StorageKey) -> bool {
        self.keys.contains_key(key) || self.optimistic.contains_key(key)
    }

    /// Whether the origin of a request would find its record at another node, if this one failed.
    pub fn can_record(&self, ticket: &Ticket) -> bool {
        self.header.acceptors.len() != 1 && ticket.may_be_recorded_at(self.header.acceptors.iter().copied())
    }

    /// The locked and the optimistic keys.
    pub fn keys(&self) -> impl Iterator<Item = &StorageKey> {
        self.keys.keys().chain(self.optimistic.keys())
    }

    /// The approximate size of the drafts at all hosts.
    pub fn size(&self) -> Size {
        self.workspace.size().plus(Size::flat(self.hosted_bytes))
    }

    /// Whether committing or freeing the group takes long enough to be [offloaded](offload).
    pub fn is_large(&self) -> bool {
        offload::is_large(self.keys.len() + self.optimistic.len(), self.size().encoded)
    }

    /// Whether a majority of a locked key's home nodes have room for it to grow.
    fn has_room(&self, key: &StorageKey) -> bool {
        let has_room =
            |locked: &LockedKey, node| !self.full.contains(&node) && locked.grants.iter().any(|grant| grant.0 == node);
        self.full.is_empty()
            || self.keys.get_full(key).is_some_and(|(at, _, key)| {
                at < self.keys_before_full || key.homes.has_majority(|node| has_room(key, node))
            })
    }

    /// Checks that a key may grow. An optimistic key is checked once it is locked.
    pub fn check_room(&self, key: &StorageKey) -> Result<(), Failure> {
        let may_have_room = |node: u16| !self.full.contains(&node) && self.view.node(node).is_in_service();
        match () {
            _ if self.has_room(key) || self.optimistic.contains_key(key) => Ok(()),
            // A node that was too slow to grant its lock may take the place of the full one in the next attempt.
            _ if self.homes(key).has_majority(may_have_room) => Err(Failure::Aborted),
            _ => Err(Failure::Storage("the disks of most home nodes are full".to_owned())),
        }
    }

    fn tag(&self, node: u16) -> NodeTag {
        self.view.node(node).tag
    }

    /// Ends the turn of one transaction. `kept` is the W of its writes; with `None`, they are undone.
    pub fn end_turn(&mut self, kept: Option<u8>) {
        let is_kept = kept.is_some();
        self.has_kept_turn |= is_kept;
        self.w = self.w.max(kept.unwrap_or(0));
        debug_assert!(!is_kept || self.optimistic.is_empty(), "optimistic keys are validated before a commit");
        self.optimistic.clear();
        self.workspace.end_transaction(is_kept);
        self.discarded.extend((!is_kept).then_some(self.member));
        self.member += 1;
    }
}

/// The home nodes recover any locks that the group leaves behind.
impl Drop for RunningGroup {
    fn drop(&mut self) {
        self.participant.own_groups.running.lock().remove(&self.header.id);
    }
}
