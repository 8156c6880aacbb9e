//! A node's part in the groups of all executors, itself included: the locks that it grants and the votes that it casts.
//! The [`Voter`] decides; this driver waits for locks, reads copies and writes the log.
//!
//! # Contract
//! - A lock or vote is logged before the response is sent, and restored after a restart.
//! - Every group that is open here holds an epoch guard, so garbage collection and ring changes wait until it has
//!   ended.
//! - A vote for writes locks and fences their keys, even if the lock request was lost.
//! - A node that has missed a group's writes keeps the lock until it has [caught up](super::recovery). With a
//!   [full disk](serving), it therefore stays out of new groups.
//! - A node that has lost data may have lost locks and votes too. It [abstains](abstention) until all earlier
//!   groups have ended. After a power failure, it [compares](comparing) each key before it grants the lock.

pub(in crate::coordinator) mod lost;
mod notes;
mod groups;
mod copies;
pub(super) mod staging;
mod applying;
mod abstention;
mod reboot;
pub(in crate::coordinator) mod comparing;
pub(in crate::coordinator) mod second_offers;
pub(in crate::coordinator) mod lost_drafts;
mod serving;

use super::locks::{LockSet, Locks};
use super::scope::{Scope, spare_token};
use crate::coordinator::barrier::Barriers;
use crate::coordinator::draft::log_queue::LogQueue;
use crate::coordinator::first_homes::FirstHomes;
use crate::coordinator::ledger::SharedLedger;
use crate::coordinator::peers::Peers;
use crate::coordinator::previous_release;
use crate::coordinator::read_leases::ReadLeases;
use crate::coordinator::request::catch_up::CatchUps;
use crate::coordinator::write_gate::WriteGate;
use crate::domain::causality::{Hlc, NodeTag};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::{StorageKey, Token};
use crate::dynamo::lock_table::Keys;
use crate::dynamo::message::pops::Pop;
use crate::dynamo::message::transaction::{GroupHeader, GroupId, Response, Write};
use crate::dynamo::transaction::receipt::ApplyLog;
use crate::dynamo::transaction::voter::{Group, Voter};
use crate::membership::view::View;
use crate::replica::Replica;
use crate::replica::gc::in_flight::EpochGuard;
use crate::replica::write::workspace::Workspace;
use crate::runtime::memory_budget::{Memory, Share};
use crate::storage::commit::store::Fsync;
use bytes::Bytes;
use foldhash::{HashMap, HashSet};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::{Notify, OnceCell, Semaphore};
use tokio::time::{Instant, timeout_at};

/// How long a lock request waits before it reports that it is queued.
pub const QUEUE_WAIT: Duration = Duration::from_millis(50);

/// The number of aborted groups that are remembered.
const ABORTED_MAX: usize = 4096;

/// The memory for commits that wait for a catch-up. Further ones are refused, and a later catch-up brings their writes.
const WAITING_BYTES_MAX: usize = 8 << 20;

/// Returns the pops of the selected groups, each with its encoded elements.
pub(in crate::coordinator) type PopsOf = Box<dyn Fn(&dyn Fn(GroupId) -> bool) -> Vec<(Pop, Bytes)> + Send + Sync>;

/// The groups in which this node takes part.
pub struct Participant {
    pub(in crate::coordinator) peers: Peers,
    pub(in crate::coordinator) replica: Arc<Replica>,
    pub(in crate::coordinator) first_homes: Arc<FirstHomes>,
    pub(in crate::coordinator) memory: Arc<Memory>,
    catch_ups: Arc<CatchUps>,
    /// One permit for each byte that commits may still hold while they wait for a catch-up.
    waiting_room: Semaphore,
    pub(in crate::coordinator) locks: Arc<Locks>,
    pub(in crate::coordinator) write_gate: Arc<WriteGate>,
    pub(in crate::coordinator) barriers: Barriers,
    /// Finds the popped elements that have to travel with a request.
    pub(in crate::coordinator) pops_of: OnceLock<PopsOf>,
    pub(in crate::coordinator) ledger: Arc<SharedLedger>,
    /// The leases that a transaction has to revoke, or that spare it a confirmation.
    pub read_leases: Arc<ReadLeases>,
    pub(super) own_groups: OwnGroups,
    /// The number of groups whose outcome this node has decided by a recovery.
    pub recovered: AtomicU64,
    /// How often a copy has not counted, because an absent node may have a write that this one has lost.
    pub unsure_waits: AtomicU64,
    pub(super) state: Mutex<State>,
    /// Notified when the first group is opened.
    pub(super) opened: Notify,
    /// Notified when a proposal has been applied or discarded.
    settled: Notify,
    boot: Boot,
    pub(super) applying: Applying,
    /// Notified when an executor is barred.
    barred: Notify,
    pub(in crate::coordinator) log_queue: LogQueue,
    /// How often a voter has refused a draft of this node.
    pub drafts_refused: AtomicU64,
    lost_drafts: lost::LostDrafts,
    /// The nodes that may have forgotten drafts in a power failure, each with a timestamp above those drafts.
    distrusted: tokio::sync::RwLock<BTreeMap<NodeTag, Hlc>>,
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
        let locks = Arc::<Locks>::default();
        let has_doubts = |own: Weak<Participant>| Box::new(move || own.upgrade().is_none_or(|own| own.has_doubts()));
        Arc::new_cyclic(|own| Participant {
            read_leases: ReadLeases::new(peers.clone(), replica.clone(), locks.clone(), has_doubts(own.clone())),
            ledger: SharedLedger::new(replica.clone()),
            peers,
            replica,
            first_homes,
            memory,
            catch_ups,
            waiting_room: Semaphore::new(WAITING_BYTES_MAX),
            locks,
            write_gate: Arc::default(),
            barriers: Barriers::default(),
            pops_of: OnceLock::new(),
            own_groups: OwnGroups::default(),
            recovered: AtomicU64::new(0),
            unsure_waits: AtomicU64::new(0),
            state: Mutex::default(),
            opened: Notify::new(),
            settled: Notify::new(),
            boot: Boot::default(),
            applying: Applying::default(),
            barred: Notify::new(),
            log_queue: LogQueue::default(),
            drafts_refused: AtomicU64::new(0),
            lost_drafts: Default::default(),
            distrusted: Default::default(),
        })
    }

    /// Whether this node has voted on a group that has not ended or has a logged draft, so that its copies may lack
    /// part of a commit.
    pub fn has_open_votes(&self) -> bool {
        self.state.lock().has_open_votes() || self.locks.drafts.has_fences() || self.has_lost_drafts()
    }

    /// Whether this node may offer drafts now. A voter that has just returned could otherwise accept one that an unchecked
    /// clock has computed.
    pub(in crate::coordinator) fn may_draft(&self) -> bool {
        (!self.is_unsure() || is_broken(Mutation::DraftsAfterReboot))
            && !self.replica.clock.time.is_unchecked()
            && !self.log_queue.is_behind()
    }

    /// Like [`Participant::may_draft`], for transactions, which release 0.8 offers in another form.
    pub(super) fn may_draft_groups(&self) -> bool {
        self.may_draft() && self.replica.is_writable() && previous_release::is_confirmed(&self.peers.membership)
    }

    /// The pops of the selected groups, with their elements.
    pub(super) fn pops(&self, is_selected: &dyn Fn(GroupId) -> bool) -> Vec<(Pop, Bytes)> {
        self.pops_of.get().map_or_else(Vec::new, |pops_of| pops_of(is_selected))
    }

    /// Whether a key is held here by a group that cannot be recovered, because a majority that it needs is unreachable.
    pub(in crate::coordinator) fn is_stuck(&self, view: &View, key: Token) -> bool {
        self.state.lock().groups.values().any(|entry| entry.held.is_stuck(view) && entry.held.holds(key))
    }

    /// Whether a group on several keys is open here that none of these nodes is executing.
    pub(in crate::coordinator) fn has_groups_outside(&self, nodes: &[NodeTag]) -> bool {
        self.state.lock().groups.iter().any(|(id, Entry { held, .. })| {
            (held.is_being_recovered || !nodes.contains(&id.executor))
                && held.keys.iter().map(|keys| keys.len()).sum::<usize>() != 1
        })
    }

    /// The group that holds a key here, unless its executor is the `ignored` one.
    pub(super) fn holder(&self, key: Token, ignored: Option<NodeTag>) -> Option<GroupId> {
        let state = self.state.lock();
        state.groups.iter().find(|(id, entry)| Some(id.executor) != ignored && entry.held.holds(key)).map(|(id, _)| *id)
    }

    /// The tokens that a group locks here for these keys.
    fn tokens(&self, group: &GroupHeader, keys: &[StorageKey]) -> Keys {
        Scope::of(group).lock_tokens(&self.peers.glance(), keys.iter()).into()
    }

    /// Whether a group of any region holds a key here, or waits for it.
    pub(in crate::coordinator) fn is_locked_in_any_region(&self, key: &StorageKey) -> bool {
        self.locks.is_locked(key.token()) || self.locks.is_locked(spare_token(key))
    }

    /// Whether a new group would be told that it is queued if it asked for these keys without waiting.
    pub(super) fn would_queue(&self, keys: &[StorageKey]) -> bool {
        self.locks.are_in_use() && {
            let tokens = Keys::from(Vec::from_iter(keys.iter().map(StorageKey::token)));
            self.state.lock().could_deadlock(None, |held| held.locks.overlaps(&tokens))
        }
    }

    /// The drafts of a group that is still running. If there are none yet, they start with the transaction `member`.
    pub(super) fn hosted_drafts(&self, id: GroupId, member: u16) -> Option<Arc<HostedDrafts>> {
        let mut state = self.state.lock();
        let entry = state.groups.get_mut(&id).filter(|entry| !entry.has_ended())?;
        let workspace = || Some(Workspace::for_group(&self.replica, id.executor, entry.header.is_within_region));
        let new = || Hosted { workspace: workspace(), next_step: 0, member, _memory: None };
        Some(entry.held.drafts.get_or_insert_with(|| Arc::new(new().into())).clone())
    }

    /// Whether this node holds drafts for another executor, whose group would abort without them.
    pub fn hosts_drafts(&self) -> bool {
        self.state.lock().groups.values().any(|entry| entry.held.drafts.is_some() && !entry.has_ended())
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
    /// Whether it is unsure, and had acknowledged writes without an fsync.
    may_lack_writes: AtomicBool,
    /// The boot's ID, and the number of this incarnation.
    start: OnceLock<(Vec<u8>, u64)>,
    /// The `appendfsync` that the operator has chosen last, and the number of its changes. The store may lag behind.
    fsync: Mutex<(Option<Fsync>, u64)>,
    /// The tokens and databases of the keys that have been compared. An incomplete comparison has an expiry time.
    compared: Mutex<HashMap<(Token, u8), Option<Instant>>>,
    /// Whether most nodes were unsure when this one last asked them.
    is_widespread: AtomicBool,
}

pub(super) type State = Voter<Held>;

/// A group that is open at this node.
pub(super) type Entry = Group<Held>;

/// The resources and timers of an open group.
pub(super) struct Held {
    /// The keys whose locks were granted, by request.
    pub(super) keys: Vec<Arc<[StorageKey]>>,
    locks: LockSet,
    /// The group's [patches](staging), each with the write that it stands for.
    expansions: HashMap<Write, Write>,
    /// The memory that is charged for large lock requests and votes.
    memory: Vec<Share>,
    /// When this node first heard of the group.
    pub(super) opened: Instant,
    /// The drafts that this node holds for another executor.
    drafts: Option<Arc<HostedDrafts>>,
    /// When the executor was last known to be running the group.
    pub(super) heard: Instant,
    /// Whether a task is [resolving](super::recovery) the group.
    pub(super) is_being_resolved: bool,
    /// Whether the resolving task is running a recovery.
    pub(super) is_being_recovered: bool,
    /// The unreachable nodes, if the latest attempt has failed for lack of a majority.
    pub(super) missing_nodes: Vec<NodeTag>,
    _epoch: Option<EpochGuard>,
}

impl Held {
    /// Whether the group cannot be recovered, because a majority that it needs is unreachable.
    fn is_stuck(&self, view: &View) -> bool {
        let is_down = |node: &NodeTag| view.node_of_tag(*node).is_some_and(|node| !node.is_reachable());
        !self.missing_nodes.is_empty() && self.missing_nodes.iter().all(is_down)
    }

    /// Whether the group has been granted the lock on a key.
    pub(super) fn holds(&self, key: Token) -> bool {
        self.locks.get(key).is_some_and(|lock| !lock.is_queued())
    }

    /// Like [`Held::holds`], but also if this node holds the lock as a spare for another region.
    pub(super) fn holds_in_any_region(&self, key: &StorageKey) -> bool {
        self.holds(key.token()) || self.holds(spare_token(key))
    }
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

/// The progress of the groups that this node executes. Its executor records it, and its participant reports it to others.
#[derive(Default)]
pub(super) struct OwnGroups {
    pub running: Mutex<HashSet<GroupId>>,
    /// The groups that were acknowledged before they were applied.
    pub applies: Mutex<ApplyLog>,
    applied: Notify,
    /// The latest groups that a recovery has aborted.
    aborted: Mutex<VecDeque<GroupId>>,
}

impl OwnGroups {
    pub fn is_running(&self, id: GroupId) -> bool {
        self.running.lock().contains(&id)
    }

    pub fn note_aborted(&self, id: GroupId) {
        let mut aborted = self.aborted.lock();
        aborted.truncate(ABORTED_MAX - 1);
        aborted.push_front(id);
    }

    /// Whether a recovery has recently aborted a group. This is meaningful only for a group that its executor has left in
    /// doubt, because a late recovery also aborts a committed group that the acceptors have forgotten.
    pub fn is_aborted(&self, id: GroupId) -> bool {
        self.aborted.lock().contains(&id)
    }

    /// Ends a group in `applies`.
    pub fn note_applied(&self, id: GroupId, missed: &[NodeTag]) {
        self.applies.lock().end(id.timestamp, missed);
        self.applied.notify_waiters();
    }

    /// Waits until some of this node's groups have been applied, and responds with the nodes that have missed them.
    pub async fn list_missed(&self, groups: RangeInclusive<Hlc>, limit: Duration) -> Response {
        let deadline = Instant::now() + limit;
        loop {
            let applied = self.applied.notified();
            if !self.applies.lock().is_applying(&groups) {
                return self.applies.lock().missed(&groups).map_or(Response::Refused, Response::Missed);
            }
            if timeout_at(deadline, applied).await.is_err() {
                return Response::Refused;
            }
        }
    }
}

/// The large commits that this node is applying. A request that repeats one waits for it, instead of applying the writes
/// again.
#[derive(Default)]
pub(super) struct Applying(Mutex<Vec<Weak<LargeCommit>>>);

pub(super) struct LargeCommit {
    pub writes: Vec<Write>,
    pub response: OnceCell<Response>,
}

impl Applying {
    fn running(&self) -> Vec<Arc<LargeCommit>> {
        self.0.lock().iter().filter_map(Weak::upgrade).collect()
    }

    /// The running commit that has these writes, or else a new one.
    pub fn join(&self, writes: Vec<Write>) -> Arc<LargeCommit> {
        self.running().into_iter().find(|commit| commit.writes == writes).unwrap_or_else(|| {
            let (commit, mut all) = (Arc::new(LargeCommit { writes, response: OnceCell::new() }), self.0.lock());
            all.retain(|other| other.strong_count() > 0);
            all.push(Arc::downgrade(&commit));
            commit
        })
    }

    /// One key of each running commit.
    pub fn first_keys(&self) -> Vec<StorageKey> {
        self.running().iter().filter_map(|commit| Some(commit.writes.first()?.key.clone())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dynamo::message::transaction::NewState;

    #[test]
    fn a_repeated_commit_joins_the_running_one() {
        let key = StorageKey::any(0, b"key");
        let writes = |value: &'static str| {
            vec![Write { key: key.clone(), state: NewState::Object(value.into()), gc_watermark: Default::default() }]
        };
        let applying = Applying::default();
        let first = applying.join(writes("one"));
        assert!(Arc::ptr_eq(&first, &applying.join(writes("one"))));
        assert!(!Arc::ptr_eq(&first, &applying.join(writes("other"))));
        drop(first);
        assert!(applying.first_keys().is_empty());
    }
}
