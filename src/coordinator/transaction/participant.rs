//! A node's part in the groups of all executors, itself included: the locks that it grants and the votes that it casts.
//!
//! # Contract
//! - A lock or vote is logged before the response is sent, and restored after a restart.
//! - Every group that is open here holds an epoch guard, so garbage collection and ring changes wait until it has
//!   ended.
//! - A vote for writes locks and fences their keys, even if the lock request was lost.
//! - A node that has missed a group's writes keeps the lock until it has [caught up](super::recovery). With a
//!   [full disk](full_disk), it therefore stays out of new groups.
//! - A node that has lost data may have lost locks and votes too. It [abstains](abstention) until all earlier
//!   groups have ended. After a power failure, it [compares](reboot) each key before it grants the lock.

mod large_commits;
mod notes;
mod entries;
mod full_disk;
mod copies;
mod granting;
mod accepting;
mod applying;
mod abstention;
mod bars;
mod reboot;
mod barriers;
mod serving;

use super::locks::{LockSet, Locks};
use super::own_groups::OwnGroups;
use crate::coordinator::first_homes::FirstHomes;
use crate::coordinator::ledger::SharedLedger;
use crate::coordinator::peers::Peers;
use crate::coordinator::request::catch_up::CatchUps;
use crate::coordinator::write_gate::WriteGate;
use crate::domain::causality::{Hlc, NodeTag};
use crate::domain::key::{StorageKey, Token};
use crate::dynamo::lock_table::Keys;
use crate::dynamo::message::transaction::{GroupHeader, GroupId};
use crate::dynamo::transaction::bars::Bars;
use crate::dynamo::transaction::votes::Votes;
use crate::membership::view::View;
use crate::replica::Replica;
use crate::replica::gc::in_flight::EpochGuard;
use crate::replica::write::workspace::Workspace;
use crate::runtime::memory_budget::{Memory, Share};
use large_commits::Applying;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// How long a lock request waits before it reports that it is queued.
pub const QUEUE_WAIT: Duration = Duration::from_millis(50);

/// The groups in which this node takes part.
pub struct Participant {
    pub(super) peers: Peers,
    pub(super) replica: Arc<Replica>,
    pub(super) first_homes: Arc<FirstHomes>,
    memory: Arc<Memory>,
    catch_ups: Arc<CatchUps>,
    pub(in crate::coordinator) locks: Arc<Locks>,
    pub(in crate::coordinator) write_gate: Arc<WriteGate>,
    pub(in crate::coordinator) ledger: Arc<SharedLedger>,
    pub(super) own_groups: OwnGroups,
    /// The number of groups whose outcome this node has decided by a recovery.
    pub recovered: AtomicU64,
    pub(super) state: Mutex<State>,
    /// Notified when the first group is opened.
    pub(super) opened: Notify,
    /// Notified when a proposal has been applied or discarded.
    settled: Notify,
    pub(super) abstains: AtomicBool,
    boot: Boot,
    pub(super) applying: Applying,
    /// For each executor, a timestamp from after this node lost its data. It is set once all earlier groups have ended.
    horizons: Mutex<Option<BTreeMap<NodeTag, Hlc>>>,
    /// Notified when an executor is barred.
    barred: Notify,
}

impl Participant {
    /// Starts without groups. Call [`Participant::restore_groups`] next.
    pub(in crate::coordinator) fn new(
        peers: Peers,
        replica: Arc<Replica>,
        first_homes: Arc<FirstHomes>,
        memory: Arc<Memory>,
        catch_ups: Arc<CatchUps>,
    ) -> Arc<Participant> {
        Arc::new(Participant {
            ledger: SharedLedger::new(replica.clone()),
            peers,
            replica,
            first_homes,
            memory,
            catch_ups,
            locks: Arc::default(),
            write_gate: Arc::default(),
            own_groups: OwnGroups::default(),
            recovered: AtomicU64::new(0),
            state: Mutex::default(),
            opened: Notify::new(),
            settled: Notify::new(),
            abstains: AtomicBool::new(false),
            boot: Boot::default(),
            applying: Applying::default(),
            horizons: Mutex::default(),
            barred: Notify::new(),
        })
    }

    /// Whether this node has voted on a group that has not ended, and whose writes may therefore be partly applied.
    pub(in crate::coordinator) fn has_open_votes(&self) -> bool {
        let state = self.state.lock();
        state.groups.iter().any(|(id, entry)| !entry.has_ended && state.votes.open.contains_key(id))
    }

    /// Whether the group that holds a key here cannot be recovered, because a majority that it needs is unreachable.
    pub(super) fn is_stuck(&self, view: &View, key: Token) -> bool {
        self.state.lock().groups.values().any(|entry| entry.is_stuck(view) && entry.holds(key))
    }

    /// The group that holds a key here, unless its executor is the `ignored` one.
    pub(super) fn holder(&self, key: Token, ignored: Option<NodeTag>) -> Option<GroupId> {
        let state = self.state.lock();
        state.groups.iter().find(|(id, entry)| Some(id.executor) != ignored && entry.holds(key)).map(|(id, _)| *id)
    }

    /// Whether a new group would be told that it is queued if it asked for these keys without waiting.
    pub(super) fn would_queue(&self, keys: &[StorageKey]) -> bool {
        self.locks.are_in_use() && self.state.lock().could_deadlock(None, &tokens(keys))
    }

    /// The drafts of a group that is still running. If there are none yet, they start with the transaction `member`.
    pub(super) fn hosted_drafts(&self, id: GroupId, member: u16) -> Option<Arc<HostedDrafts>> {
        let new =
            || Hosted { workspace: Some(Workspace::for_group(&self.replica)), next_step: 0, member, _memory: None };
        let mut state = self.state.lock();
        let entry = state.groups.get_mut(&id).filter(|entry| !entry.has_ended)?;
        Some(entry.drafts.get_or_insert_with(|| Arc::new(new().into())).clone())
    }

    /// Whether this node holds drafts for another executor, whose group would abort without them.
    pub fn hosts_drafts(&self) -> bool {
        self.state.lock().groups.values().any(|entry| entry.drafts.is_some() && !entry.has_ended)
    }

    /// How many groups hold locks or votes at this node.
    pub fn open_groups(&self) -> usize {
        self.state.lock().groups.len()
    }
}

/// What a node knows about its machine's last boot.
#[derive(Default)]
struct Boot {
    is_unsure: AtomicBool,
    /// The boot's ID, and when this node started.
    start: OnceLock<(Vec<u8>, Instant)>,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) groups: BTreeMap<GroupId, Entry>,
    votes: Votes,
    bars: Bars,
    /// The most recently released groups. A release can overtake a large request, which would otherwise reopen the
    /// group and leave it open until a recovery.
    released: VecDeque<GroupId>,
}

impl State {
    /// Whether a group that asks all nodes at once could deadlock by waiting for these keys. It may wait for groups
    /// that have voted, because those have all their locks, and for younger groups that follow the same rule
    /// (wait-die). `id` is `None` for a group that has not started yet.
    fn could_deadlock(&self, id: Option<GroupId>, keys: &Keys) -> bool {
        self.groups.iter().any(|(other, entry)| {
            let gives_way = id.is_some_and(|id| *other >= id) && !entry.waits_for_any;
            !gives_way && !self.votes.open.contains_key(other) && entry.locks.overlaps(keys)
        })
    }
}

/// A group that is open at this node.
pub(super) struct Entry {
    pub(super) group: GroupHeader,
    /// The keys whose locks were granted, by request.
    pub(super) keys: Vec<Arc<[StorageKey]>>,
    locks: LockSet,
    /// The memory that is charged for large lock requests and votes.
    memory: Vec<Share>,
    /// When this node first heard of the group.
    pub(super) opened: Instant,
    /// The number of the group's last lock note.
    notes: u32,
    /// The drafts that this node holds for another executor.
    drafts: Option<Arc<HostedDrafts>>,
    /// When the executor was last known to be running the group.
    pub(super) heard: Instant,
    /// Whether the group has asked to wait for its locks, whichever group holds them.
    waits_for_any: bool,
    /// Whether this node has accepted writes that may have been acknowledged, and has not applied them yet.
    has_open_proposal: bool,
    /// Whether this node is applying the writes, and will unlock the keys afterwards.
    is_unlocking: bool,
    /// Whether this node has applied the writes and unlocked the keys, so that only its vote is left.
    is_unlocked: bool,
    /// Whether the group has ended, so that this node only has to catch up.
    pub(super) has_ended: bool,
    /// Whether a task is [resolving](super::recovery) the group.
    pub(super) is_being_resolved: bool,
    /// Whether the resolving task is running a recovery.
    pub(super) is_being_recovered: bool,
    /// The unreachable nodes, if the latest attempt has failed for lack of a majority.
    pub(super) missing_nodes: Vec<NodeTag>,
    _epoch: Option<EpochGuard>,
}

impl Entry {
    /// Whether the group cannot be recovered, because a majority that it needs is unreachable.
    fn is_stuck(&self, view: &View) -> bool {
        let is_down = |node: &NodeTag| view.index_of_tag(*node).is_some_and(|at| !view.nodes[at].is_reachable());
        !self.missing_nodes.is_empty() && self.missing_nodes.iter().all(is_down)
    }

    /// Whether the group has been granted the lock on a key.
    pub(super) fn holds(&self, key: Token) -> bool {
        self.locks.get(key).is_some_and(|lock| !lock.is_queued())
    }
}

fn tokens(keys: &[StorageKey]) -> Keys {
    keys.iter().map(StorageKey::token).collect::<Vec<_>>().into()
}

/// The drafts that this node holds for another executor. They are not logged, so a restart aborts the group.
pub(super) type HostedDrafts = tokio::sync::Mutex<Hosted>;

pub(super) struct Hosted {
    /// The workspace, or `None` once its writes have been collected.
    pub(super) workspace: Option<Workspace>,
    pub(super) next_step: u32,
    /// The transaction of the last step.
    pub(super) member: u16,
    /// The memory of a large workspace.
    pub(super) _memory: Option<Share>,
}
