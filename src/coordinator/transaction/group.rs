//! One group at its executor: locks the keys, runs operations on their drafts, and commits.
//!
//! # Locking
//! A group first asks all home nodes at once, without waiting. If one of them has a queue, a new group asks the nodes
//! one after another in the order of their ids, and waits at each. Groups that wait in the same order cannot deadlock.
//! Keys that are discovered later break that order, so the wait for them is bounded.
//!
//! A majority must include the node that runs the key's plain writes, so the group waits for any node that may be the
//! first home until that node is silent.
//!
//! # Optimistic keys
//! A transaction may use this node's copy of a key without a lock. Before its turn ends, all such keys are locked in
//! batches. It may commit only if no copy has changed or was out of date, because then it read what it would have read
//! with the locks. Where this node has no copy, the transaction may guess that the key is absent.
//!
//! # Drafts
//! The draft of a key lives at one of its home nodes, the key's *host*. That is the executor whenever possible. The host
//! first catches up with the other nodes that have granted the lock, so it has every committed write. Each operation
//! at another host costs a round trip, so the executor of a long transaction *borrows* small copies and hosts them itself.

use super::calls::{Calls, homes_of};
use super::drafts::is_deferred;
use super::footprint::COMMIT_BYTES_MAX;
use super::participant::QUEUE_WAIT;
use crate::coordinator::Coordinator;
use crate::coordinator::request::large_write_limiter::written_bytes;
use crate::coordinator::request::read_budget::ReadBudget;
use crate::coordinator::write_gate::CommitGuard;
use crate::domain::causality::{Hlc, NodeTag};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::domain::object::summary::Summary;
use crate::dynamo::message::change::Ballot;
use crate::dynamo::message::forward;
use crate::dynamo::message::operation::{Failure, Operation, Outcome};
use crate::dynamo::message::transaction::{
    Decision, Ending, Group, GroupId, NewState, Request, Response, Source, Step, Write, size_of_writes,
};
use crate::dynamo::transaction::homes::Nodes;
use crate::dynamo::transaction::homes::{Homes, majority};
use crate::dynamo::transaction::votes::Tally;
use crate::membership::view::View;
use crate::peer::frame::PROGRESS_MAX;
use crate::replica::gc::in_flight::EpochGuard;
use crate::replica::write::workspace::{Size, Workspace};
use crate::runtime::offload;
use crate::util::codec::Reader;
use bytes::Bytes;
use indexmap::IndexMap;
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tokio::time::Instant;

/// How long a group stays in one node's queue before it tries to do without that node.
const QUEUED_MAX: Duration = Duration::from_millis(300);

/// How often a group checks whether the nodes that have not responded are still worth waiting for.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The time allowed for locking one key, in addition to the request timeout.
pub const TIME_PER_KEY: Duration = Duration::from_micros(100);

/// The most optimistic keys that are locked in one round.
const VALIDATED_AT_ONCE: usize = 32_768;

/// The most copies that are borrowed in one request.
const BORROWED_AT_ONCE: usize = 512;

/// The summary of a copy. Equal ones share their memory, because a group can have a million keys.
type SharedSummary = Arc<Summary>;

fn share(summary: Summary, known: Option<&SharedSummary>) -> SharedSummary {
    static ABSENT: LazyLock<SharedSummary> = LazyLock::new(Arc::default);
    known.into_iter().chain([&*ABSENT]).find(|known| ***known == summary).cloned().unwrap_or_else(|| Arc::new(summary))
}

/// The home nodes that have not acknowledged their writes, or why the group has failed.
pub type Committed = Result<Arc<[NodeTag]>, Failure>;

/// How a group waits for its locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Locking {
    /// It asks all nodes at once, and does not wait.
    Try,
    /// It waits at one node after another.
    InOrder,
    /// It asks all nodes at once, and waits for about this long.
    Within(Duration),
}

/// Why keys were not locked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NotLocked {
    /// Other groups hold them.
    Contended,
    /// Too few home nodes took part. The flag says that one of them was up, but had lost data.
    TooFew(Failure, bool),
}

impl NotLocked {
    /// The failure that the client receives.
    pub fn failure(self) -> Failure {
        if let NotLocked::TooFew(failure, _) = self { failure } else { Failure::Busy }
    }
}

/// A locked key.
struct Locked {
    homes: Arc<Homes>,
    host: u16,
    /// An estimate of the size of its draft, if that is at another node.
    hosted_bytes: usize,
    /// The home nodes that have granted the lock, with their copies if those may be read.
    grants: SmallVec<[(u16, Option<SharedSummary>); 3]>,
}

impl Locked {
    fn copy_at(&self, node: u16) -> Option<&Summary> {
        self.grants.iter().find(|(other, _)| *other == node)?.1.as_deref()
    }

    fn is_absent(&self) -> bool {
        self.grants.iter().flat_map(|(_, copy)| copy).all(|copy| **copy == Summary::default())
    }

    /// Does without the copies of nodes that are about to stop, if the others are enough. The group would abort if such a
    /// node exited while it was a host, or while a host was catching up with it.
    fn ignore_leaving_nodes(&mut self, view: &View) {
        while let Some(at) = self.grants.iter().position(|(node, _)| view.nodes[usize::from(*node)].is_leaving()) {
            let grant = self.grants.remove(at);
            if !self.is_granted() {
                return self.grants.push(grant);
            }
        }
    }

    fn is_granted(&self) -> bool {
        let has_granted = |node| self.grants.iter().any(|(other, _)| *other == node);
        let readable = self.homes.count(|node| self.copy_at(node).is_some());
        (self.homes.has_majority(has_granted) && readable >= majority(self.homes.read.len()))
            || (readable > 0 && is_broken(Mutation::LocksAtOneHome))
    }
}

/// A group that is running.
pub struct RunningGroup {
    coordinator: Arc<Coordinator>,
    /// The view by which it locks and writes. A ring change waits for its epoch.
    pub view: Arc<View>,
    _epoch: EpochGuard,
    /// Prevents snapshots from the start of its commit until it has ended, which includes any writes in place.
    commit_guard: Option<CommitGuard>,
    /// It has no acceptors until its first key is locked.
    header: Group,
    keys: IndexMap<StorageKey, Locked, foldhash::fast::RandomState>,
    /// The keys that the current transaction uses without a lock, with this node's copies from before their first use.
    optimistic: IndexMap<StorageKey, SharedSummary, foldhash::fast::RandomState>,
    /// The nodes that may hold its locks.
    asked: BTreeSet<u16>,
    /// Those of them whose disks are full.
    full: BTreeSet<u16>,
    workspace: Workspace,
    /// For each other host, the number of its next step, and whether it has been sent a write.
    hosts: BTreeMap<u16, (u32, bool)>,
    hosted_bytes: usize,
    /// The position of the transaction whose turn it is.
    member: u16,
    discarded: Vec<u16>,
    /// Whether a draft may be lost, so that it cannot commit.
    pub is_broken: bool,
    /// Whether the current transaction is its last one.
    pub is_closed: bool,
    /// Whether it has several transactions, which wait for each other.
    pub is_shared: bool,
    /// The highest W of the transactions that are kept.
    w: u8,
    /// The result of its commit, once that has been attempted.
    outcome: Option<Committed>,
    /// The decision with which it has committed, if it still holds its locks.
    decision: Option<Decision>,
}

impl RunningGroup {
    /// Starts a group that has no keys yet. Fails if the clock lease cannot be renewed.
    pub async fn start(coordinator: &Arc<Coordinator>) -> Result<Box<RunningGroup>, Failure> {
        // The epoch must be entered before the view is loaded and the timestamp is taken.
        let (epoch, view, clock) =
            (coordinator.replica.in_flight.enter(), coordinator.view(), &coordinator.replica.clock);
        let mut timestamp = clock.timestamp(coordinator.now_ms(), Hlc(0));
        if timestamp.is_err() {
            clock.leased().await;
            timestamp = clock.timestamp(coordinator.now_ms(), Hlc(0));
        }
        let id = GroupId { timestamp: timestamp.map_err(|_| Failure::ClockSpent)?, executor: view.own().tag };
        coordinator.executor.running.lock().insert(id);
        Ok(Box::new(RunningGroup {
            coordinator: coordinator.clone(),
            view,
            _epoch: epoch,
            commit_guard: None,
            header: Group { id, acceptors: Arc::default(), needs_fsync: false },
            keys: IndexMap::default(),
            optimistic: IndexMap::default(),
            asked: BTreeSet::new(),
            full: BTreeSet::new(),
            workspace: Workspace::for_group(&coordinator.replica),
            hosts: BTreeMap::new(),
            hosted_bytes: 0,
            member: 0,
            discarded: Vec::new(),
            is_broken: false,
            is_closed: false,
            is_shared: false,
            w: 0,
            outcome: None,
            decision: None,
        }))
    }

    /// Whether the current transaction may use a key.
    pub fn covers(&self, key: &StorageKey) -> bool {
        self.keys.contains_key(key) || self.optimistic.contains_key(key)
    }

    /// The keys that it covers.
    pub fn keys(&self) -> impl Iterator<Item = &StorageKey> {
        self.keys.keys().chain(self.optimistic.keys())
    }

    /// The approximate size of its drafts at all hosts.
    pub fn size(&self) -> Size {
        self.workspace.size().plus(Size::flat(self.hosted_bytes))
    }

    /// Whether committing or freeing it takes long enough to be [offloaded](offload).
    pub fn is_large(&self) -> bool {
        offload::is_large(self.keys.len() + self.optimistic.len(), self.size().encoded)
    }

    /// Lets the current transaction use keys without a lock, and returns those of which this node has no usable copy.
    /// With `may_guess`, the keys of other nodes count as absent.
    pub async fn use_optimistically(&mut self, keys: Vec<StorageKey>, may_guess: bool) -> Vec<StorageKey> {
        let is_local = |key: &StorageKey| homes_of(&self.view, key).read.contains(&(self.view.me as u16));
        let (local, mut others): (Vec<_>, Vec<_>) = keys.into_iter().partition(is_local);
        for key in others.extract_if(.., |_| may_guess) {
            // A wrong guess stays in the workspace, where no later transaction may see it.
            self.is_closed = true;
            self.workspace.borrow(key.clone(), Bytes::new());
            self.optimistic.insert(key, share(Summary::default(), None));
        }
        let copies = self.coordinator.inspect(&local).await;
        for (key, summary) in local.into_iter().zip(copies.summaries) {
            match summary {
                Some(summary) => drop(self.optimistic.entry(key).or_insert(share(summary, None))),
                None => others.push(key),
            }
        }
        others
    }

    /// Locks the optimistic keys, and returns whether the transaction has read their current state.
    pub async fn validate(&mut self, patience: Duration) -> bool {
        let mut read: Vec<_> = std::mem::take(&mut self.optimistic).into_iter().collect();
        if read.len() > VALIDATED_AT_ONCE {
            // The lock tables can then tell at a glance that the batches do not overlap.
            read.sort_by_cached_key(|(key, _)| key.token());
        }
        for batch in read.chunks(VALIDATED_AT_ONCE) {
            let keys: Vec<StorageKey> = batch.iter().map(|(key, _)| key.clone()).collect();
            let locking = Locking::Within(patience + (TIME_PER_KEY * keys.len() as u32).min(QUEUED_MAX));
            if self.lock(&keys, locking).await.is_err() || !batch.iter().all(|(key, read)| self.is_current(key, read)) {
                return false;
            }
        }
        true
    }

    fn is_current(&self, key: &StorageKey, read: &Summary) -> bool {
        let locked = &self.keys[key];
        let is_unchanged = match self.workspace.is_borrowed(key) {
            true => locked.is_absent(),
            false => locked.copy_at(self.view.me as u16).is_some_and(|own| own.digest == read.digest),
        };
        is_unchanged
            && locked.grants.iter().flat_map(|(_, copy)| copy).all(|copy| read.includes(copy))
            && self.has_room(key)
    }

    /// Borrows the small copies of its keys from the hosts that have no drafts yet, until it holds `bytes_max`.
    pub async fn borrow_copies(&mut self, bytes_max: usize) {
        let mut shares: BTreeMap<u16, Vec<StorageKey>> = BTreeMap::new();
        for (key, locked) in &self.keys {
            let can_lend =
                self.view.nodes[usize::from(locked.host)].link.as_ref().is_some_and(|link| !link.is_outdated());
            if !can_lend || self.hosts.contains_key(&locked.host) || self.workspace.is_borrowed(key) {
                continue;
            }
            match locked.is_absent() {
                true => self.workspace.borrow(key.clone(), Bytes::new()),
                false => shares.entry(locked.host).or_default().push(key.clone()),
            }
        }
        for round in 0.. {
            let batch = |host: &u16| shares[host].chunks(BORROWED_AT_ONCE).nth(round).unwrap_or_default();
            let mut calls =
                Calls::new(&self.coordinator, &self.view, self.coordinator.request_timeout()).extended(PROGRESS_MAX);
            for host in shares.keys().filter(|host| !batch(host).is_empty()) {
                calls.send(*host, Request::Fetch(batch(host).to_vec()));
            }
            let is_done = calls.pending.is_empty();
            while let Some((host, response)) = calls.next().await {
                let Response::Objects(copies) = response else { return };
                for (key, copy) in batch(&host).iter().zip(copies) {
                    copy.into_iter().for_each(|copy| self.workspace.borrow(key.clone(), copy));
                }
            }
            if is_done || self.workspace.size().memory >= bytes_max {
                return;
            }
        }
    }

    /// Whether a majority of a locked key's home nodes have room for it to grow.
    pub fn has_room(&self, key: &StorageKey) -> bool {
        let has_room =
            |locked: &Locked, node| !self.full.contains(&node) && locked.grants.iter().any(|grant| grant.0 == node);
        self.full.is_empty() || self.keys.get(key).is_some_and(|key| key.homes.has_majority(|node| has_room(key, node)))
    }

    /// Locks keys that it does not hold yet. After an error, some nodes keep their locks until the group ends.
    pub async fn lock(&mut self, keys: &[StorageKey], locking: Locking) -> Result<(), NotLocked> {
        let (coordinator, view) = (self.coordinator.clone(), self.view.clone());
        let mut all_homes: Vec<Arc<Homes>> = Vec::new();
        let new = |key: &StorageKey| {
            let homes = homes_of(&view, key);
            let at = all_homes.iter().position(|known| **known == homes).unwrap_or_else(|| {
                all_homes.push(Arc::new(homes));
                all_homes.len() - 1
            });
            (key.clone(), Locked { homes: all_homes[at].clone(), host: 0, hosted_bytes: 0, grants: SmallVec::new() })
        };
        let mut wanted: IndexMap<StorageKey, Locked, foldhash::fast::RandomState> = keys.iter().map(new).collect();
        let mut shares: BTreeMap<u16, Vec<StorageKey>> = BTreeMap::new();
        for (key, locked) in &wanted {
            if self.header.acceptors.is_empty() {
                self.header.acceptors = locked.homes.read.iter().map(|node| self.tag(*node)).collect();
            }
            self.header.needs_fsync |= view.policies[usize::from(key.database())].dw > 0;
            locked.homes.all().for_each(|home| shares.entry(home).or_default().push(key.clone()));
        }
        self.asked.extend(shares.keys());
        let patience = match locking {
            Locking::Try => Duration::ZERO,
            Locking::InOrder => QUEUED_MAX + 30 * coordinator.membership.round_trip(),
            Locking::Within(patience) => patience,
        };
        let header = self.header.clone();
        let request = |node: u16| Request::Lock(header.clone(), shares[&node].clone(), locking != Locking::Try);
        let time_for_keys = TIME_PER_KEY * wanted.len() as u32;
        let time = coordinator.request_timeout() + time_for_keys;
        let mut calls = Calls::new(&coordinator, &view, time + patience * shares.len() as u32).extended(2 * time);
        let may_be_first = |node| {
            !is_broken(Mutation::LocksSkipSlowHomes)
                && all_homes.iter().any(|homes| coordinator.first_homes.may_be_first(&view, homes, node))
        };
        // A node that is queuing says so regularly, so one that is silent for longer is passed over.
        let is_awaited = |node: u16, heard_at: Instant| {
            (view.nodes[usize::from(node)].is_in_service()
                && heard_at.elapsed() < coordinator.straggler_wait() + time_for_keys)
                || may_be_first(node)
        };
        let (mut unasked, mut last) = (shares.keys().copied().peekable(), None);
        let (mut asked_at, mut heard_at) = (Instant::now(), Instant::now());
        let (mut is_contended, mut has_lost_data, mut is_only_slow) = (false, false, false);
        let mut unlocked: Nodes = shares.keys().copied().collect();
        let (mut is_granted, mut has_timed_out) = (wanted.is_empty(), false);
        while Instant::now() < calls.deadline {
            while let Some(node) =
                unasked.next_if(|_| locking != Locking::InOrder || last.is_none_or(|last| !is_awaited(last, heard_at)))
            {
                calls.send(node, request(node));
                (asked_at, heard_at, last) = (Instant::now(), Instant::now(), Some(node));
            }
            let has_result = (is_granted || is_contended) && unasked.peek().is_none();
            if calls.pending.is_empty()
                || (has_result && !calls.pending.iter().any(|node| is_awaited(*node, heard_at)))
                || (is_granted && is_broken(Mutation::LocksSkipSlowHomes))
            {
                break;
            }
            let Some((from, response)) = calls.next_before(Instant::now() + POLL_INTERVAL).await else {
                is_only_slow =
                    calls.pending.iter().filter(|node| !coordinator.first_homes.is_skipped(&view, **node)).count() > 0;
                continue;
            };
            heard_at = Instant::now();
            unlocked.retain(|node| *node != from || !matches!(response, Response::Copies(_) | Response::Abstained));
            match response {
                Response::Queued if locking == Locking::Try => return Err(NotLocked::Contended),
                Response::Queued if asked_at.elapsed() < patience => {
                    calls.send(from, request(from));
                    continue;
                }
                Response::Queued if may_be_first(from) => return Err(NotLocked::Contended),
                Response::Queued => is_contended = true,
                Response::Abstained => has_lost_data = true,
                Response::Copies(copies) => {
                    self.full.extend((!copies.is_writable).then_some(from));
                    for (key, summary) in shares[&from].iter().zip(copies.summaries) {
                        let locked = &mut wanted[key];
                        let is_read = locked.homes.read.contains(&from);
                        has_lost_data |= is_read && summary.is_none();
                        let known = locked.grants.first().and_then(|(_, copy)| copy.as_ref());
                        let copy = summary.filter(|_| is_read).map(|summary| share(summary, known));
                        locked.grants.push((from, copy));
                    }
                    is_granted = wanted.values().all(Locked::is_granted);
                }
                _ => has_timed_out |= asked_at.elapsed() >= time,
            }
            last = last.filter(|node| *node != from);
        }
        if let Some(locked) = wanted.values().find(|locked| !locked.is_granted()) {
            let reachable = locked.homes.count(|node| locked.copy_at(node).is_some());
            // Nodes that are merely slow must not cause a downgrade.
            let too_few = if is_only_slow && (has_timed_out || !calls.pending.is_empty()) {
                Failure::Aborted
            } else {
                too_few(reachable, majority(locked.homes.read.len()))
            };
            return Err(if is_contended { NotLocked::Contended } else { NotLocked::TooFew(too_few, has_lost_data) });
        }
        if unlocked.into_iter().any(may_be_first) && !is_broken(Mutation::LocksAtOneHome) {
            return Err(NotLocked::Contended);
        }
        self.choose_hosts(wanted.iter_mut()).await.map_err(|failure| NotLocked::TooFew(failure, false))?;
        self.keys.extend(wanted);
        Ok(())
    }

    fn tag(&self, node: u16) -> NodeTag {
        self.view.nodes[usize::from(node)].tag
    }

    /// Gives each key a host, which catches up with the other copies. So do enough other nodes to make a majority, because
    /// the group may read a plain write that is still in flight, and no later read may miss that.
    async fn choose_hosts(&self, keys: impl Iterator<Item = (&StorageKey, &mut Locked)>) -> Result<(), Failure> {
        let (mut sources, mut lagging_hosts) = (BTreeMap::<u16, Vec<Source>>::new(), BTreeSet::new());
        for (key, locked) in keys {
            locked.ignore_leaving_nodes(&self.view);
            let mut candidates = [self.view.me as u16].into_iter().chain(locked.homes.read.iter().copied());
            locked.host = candidates.find(|node| locked.copy_at(*node).is_some()).ok_or(Failure::Aborted)?;
            let copies = || locked.grants.iter().filter_map(|(node, copy)| Some((*node, copy.as_deref()?)));
            let mut lagging: SmallVec<[_; 3]> =
                copies().filter(|(_, own)| copies().any(|(_, other)| !own.includes(other))).collect();
            lagging.sort_by_key(|(node, _)| *node != locked.host);
            let missing = majority(locked.homes.read.len()).saturating_sub(copies().count() - lagging.len());
            for (rank, (node, own)) in lagging.into_iter().enumerate() {
                if is_broken(Mutation::DraftFromStaleCopy)
                    || (node != locked.host && (rank >= missing || is_broken(Mutation::ChangesOnLoneCopy)))
                {
                    break;
                }
                lagging_hosts.extend((node == locked.host).then_some(node));
                for (other, summary) in copies().filter(|(_, other)| !own.includes(other)) {
                    sources.entry(node).or_default().push(Source {
                        key: key.clone(),
                        node: self.tag(other),
                        summary: summary.clone(),
                    });
                }
            }
        }
        let failed = self.catch_up(sources, |_| false).await;
        if failed.iter().any(|node| lagging_hosts.contains(node)) { Err(Failure::Aborted) } else { Ok(()) }
    }

    /// Has nodes catch up, until `is_enough` accepts those that have not. Returns those.
    async fn catch_up(&self, sources: BTreeMap<u16, Vec<Source>>, is_enough: impl Fn(&[u16]) -> bool) -> Vec<u16> {
        let mut lagging: Vec<u16> = sources.keys().copied().collect();
        if !lagging.is_empty() {
            let mut calls = Calls::new(&self.coordinator, &self.view, 2 * self.coordinator.request_timeout())
                .extended(PROGRESS_MAX);
            sources.into_iter().for_each(|(node, sources)| calls.send(node, Request::CatchUp(sources)));
            while !is_enough(&lagging)
                && let Some((from, response)) = calls.next().await
            {
                lagging.retain(|node| *node != from || response != Response::Done);
            }
        }
        lagging
    }

    /// Runs operations on keys that it covers. A host that fails breaks the group.
    pub async fn run(
        &mut self,
        operations: &[Operation],
        read_budget: Option<&Arc<ReadBudget>>,
        now_ms: u64,
    ) -> Vec<Outcome> {
        let (coordinator, view, me) = (self.coordinator.clone(), self.view.clone(), self.view.me as u16);
        if operations.iter().all(|operation| self.host(&operation.key) == me) {
            return coordinator.run_on_drafts(&mut self.workspace, operations, read_budget, now_ms).await;
        }
        let mut shares: BTreeMap<u16, (Vec<usize>, Vec<Operation>)> = BTreeMap::new();
        let mut outcomes = vec![Outcome::Failed(Failure::Aborted); operations.len()];
        for (at, operation) in operations.iter().enumerate() {
            if is_deferred(&operation.kind, read_budget) {
                outcomes[at] = Outcome::Deferred;
                continue;
            }
            let host = self.host(&operation.key);
            if host != me {
                self.count_hosted(operation);
            }
            let (places, share) = shares.entry(host).or_default();
            places.push(at);
            share.push(operation.clone());
        }
        let mut calls =
            Calls::new(&coordinator, &view, coordinator.time_for(written_bytes(operations))).extended(PROGRESS_MAX);
        let own = shares.remove(&me);
        for (host, (_, share)) in &shares {
            self.hosts.entry(*host).or_default().1 |= share.iter().any(|operation| !operation.kind.is_read());
            let body = Bytes::from(forward::request_body(share.iter())).slice(2..);
            calls.send(*host, self.step(*host, Some(body), now_ms));
        }
        if let Some((places, share)) = own {
            let ran = coordinator.run_on_drafts(&mut self.workspace, &share, read_budget, now_ms).await;
            places.into_iter().zip(ran).for_each(|(at, outcome)| outcomes[at] = outcome);
        }
        while let Some((from, Response::Outcomes(body))) = calls.next().await
            && let Ok(ran) = forward::read_answer(&body, shares[&from].0.len())
            && let Some((places, share)) = shares.remove(&from)
        {
            // This is how a host reports a read for which it had no memory.
            let is_left_out = |outcome: &Outcome| matches!(outcome, Outcome::Failed(Failure::NotHome));
            let left_out =
                if ran.iter().all(is_left_out) { Outcome::Failed(Failure::NoMemory) } else { Outcome::Deferred };
            for ((at, operation), outcome) in places.into_iter().zip(share).zip(ran) {
                outcomes[at] = match read_budget {
                    _ if is_left_out(&outcome) => left_out.clone(),
                    Some(read_budget) => read_budget.take_in_outcome(outcome, operation.kind.is_read()),
                    None => outcome,
                };
            }
        }
        self.is_broken |= !shares.is_empty();
        outcomes
    }

    /// The node that holds the draft of a key.
    fn host(&self, key: &StorageKey) -> u16 {
        self.keys
            .get(key)
            .filter(|_| !self.workspace.is_borrowed(key))
            .map_or(self.view.me as u16, |locked| locked.host)
    }

    fn count_hosted(&mut self, Operation { key, kind, .. }: &Operation) {
        let bytes = &mut self.keys[key].hosted_bytes;
        if kind.overwrites() {
            self.hosted_bytes -= std::mem::take(bytes);
        }
        *bytes += kind.written_bytes();
        self.hosted_bytes += kind.written_bytes();
    }

    fn step(&mut self, host: u16, operations: Option<Bytes>, now_ms: u64) -> Request {
        let (next, _) = self.hosts.entry(host).or_default();
        let number = std::mem::replace(next, *next + 1);
        Request::Run(
            self.header.id,
            Step { number, member: self.member, discarded: self.discarded.clone(), now_ms, operations },
        )
    }

    /// Ends the turn of one transaction, and undoes its writes unless they are kept with some W.
    pub fn end_turn(&mut self, kept: Option<u8>) {
        let is_kept = kept.is_some();
        self.w = self.w.max(kept.unwrap_or(0));
        debug_assert!(!is_kept || self.optimistic.is_empty(), "optimistic keys are validated before a commit");
        self.optimistic.clear();
        self.workspace.end_transaction(is_kept);
        self.discarded.extend((!is_kept).then_some(self.member));
        self.member += 1;
    }

    /// Releases a group that has not proposed any writes.
    pub fn abort(&self) {
        let release = Request::Release(self.header.clone(), Ending::Executed { missed: Vec::new() });
        self.coordinator.tell(&self.view, self.asked.iter().copied(), &release);
    }

    /// Whether its commit has been attempted. It then takes no further transactions.
    pub fn has_outcome(&self) -> bool {
        self.outcome.is_some()
    }

    /// Whether it has committed and still holds its locks, as far as it knows.
    pub fn holds_locks(&self) -> bool {
        self.decision.is_some()
    }

    /// Commits the group, unless that has been attempted before. It keeps its locks until it is [released](Self::release).
    pub async fn commit(&mut self) -> Committed {
        if let Some(outcome) = &self.outcome {
            return outcome.clone();
        }
        self.commit_guard = Some(self.coordinator.write_gate.commit().await);
        // If this is cancelled, only a recovery may release the locks.
        self.outcome = Some(Err(Failure::InDoubt));
        let outcome = self.propose().await.map(Arc::from);
        self.outcome.insert(outcome).clone()
    }

    /// Whether no recovery has released the locks since the commit. A recovery would have outbid the same proposal.
    pub async fn has_kept_locks(&self) -> bool {
        let repeat = || self.coordinator.poll(&self.view, &self.header, Ballot::default(), self.decision.clone());
        self.holds_locks() && (self.keys.is_empty() || matches!(repeat().await, Tally::Agreed(_)))
    }

    /// Releases the locks after a commit, or leaves a group that is in doubt to a recovery.
    pub fn release(&self) {
        match &self.outcome {
            Some(Ok(missed)) if self.holds_locks() => {
                let release = Request::Release(self.header.clone(), Ending::Executed { missed: missed.to_vec() });
                self.coordinator.tell(&self.view, self.asked.iter().copied(), &release);
            }
            // This node's watermark must not pass the group before a recovery has ended it.
            Some(Err(Failure::InDoubt)) => {
                _ = self.coordinator.open_group(&mut self.coordinator.participant.state.lock(), &self.header)
            }
            _ => {}
        }
    }

    /// Returns the home nodes that have not acknowledged their writes.
    async fn propose(&mut self) -> Result<Vec<NodeTag>, Failure> {
        let w = self.w;
        let (coordinator, view, header) = (self.coordinator.clone(), self.view.clone(), self.header.clone());
        let writes: Arc<[Write]> =
            self.collect_writes().await.ok_or(Failure::Aborted).inspect_err(|_| self.abort())?.into();
        if size_of_writes(&writes) > COMMIT_BYTES_MAX {
            self.abort();
            return Err(Failure::TransactionTooLarge);
        }
        if self.keys.is_empty() || (writes.is_empty() && is_broken(Mutation::ReadsWithoutCommit)) {
            self.decision = Some(Decision::Commit(writes));
            return Ok(Vec::new());
        }
        if is_broken(Mutation::AppliesBeforeCommit) {
            coordinator
                .merge_writes(
                    writes.iter().filter(|write| self.keys[&write.key].host == view.me as u16).cloned().collect(),
                    false,
                )
                .await;
        }
        // From here on, only a decision may release the locks. Even a group that has only read needs one, because it
        // proves that no recovery has released them.
        let tally = coordinator.poll(&view, &header, Ballot::default(), Some(Decision::Commit(writes.clone()))).await;
        if matches!(tally, Tally::Agreed(_)) {
            if is_broken(Mutation::UnlocksBeforeApply) {
                self.abort();
                tokio::time::sleep(QUEUE_WAIT).await;
            }
            if let Some(missed) = coordinator.apply(&view, &header, &writes, w).await {
                self.decision = Some(Decision::Commit(writes));
                return Ok(missed);
            }
        } else if let Ok(is_committed) = coordinator.recover(&header).await {
            // A recovery promises no more than a majority.
            let beyond_majority =
                |locked: &Locked| locked.homes.read.len().min(usize::from(w)) > majority(locked.homes.read.len());
            return match is_committed {
                true if self.keys.values().any(beyond_majority) => Err(Failure::InDoubt),
                true => Ok(Vec::new()),
                false => Err(Failure::Aborted),
            };
        }
        Err(Failure::InDoubt)
    }

    /// The writes of all hosts, once a majority is able to apply each of them.
    async fn collect_writes(&mut self) -> Option<Vec<Write>> {
        let (coordinator, view) = (self.coordinator.clone(), self.view.clone());
        let workspace = std::mem::replace(&mut self.workspace, Workspace::new(&coordinator.replica));
        let mut writes = workspace.into_writes(&coordinator.replica).filter(|_| !self.is_broken)?;
        let hosts: Vec<u16> =
            self.hosts.iter().filter(|(_, (_, has_writes))| *has_writes).map(|(host, _)| *host).collect();
        if !hosts.is_empty() {
            let mut calls =
                Calls::new(&coordinator, &view, coordinator.time_for(self.hosted_bytes)).extended(PROGRESS_MAX);
            hosts.iter().for_each(|host| calls.send(*host, self.step(*host, None, 0)));
            for _ in hosts {
                let (_, Response::Writes(more)) = calls.next().await? else { return None };
                writes.extend(more);
            }
        }
        // Changes are of no use without the state that they were made to, and the host may be lost.
        let (mut sources, mut doubtful) = (BTreeMap::<u16, Vec<Source>>::new(), Vec::new());
        for Write { key, state, .. } in writes.iter().filter(|_| !is_broken(Mutation::ChangesOnLoneCopy)) {
            let NewState::Changes(changes) = state else { continue };
            let (before, locked) = (Summary::read(&mut Reader::over(changes)).ok()?, self.keys.get(key)?);
            let has_it = |node| node == locked.host || locked.copy_at(node).is_some_and(|copy| copy.includes(&before));
            if locked.homes.count(has_it) < majority(locked.homes.read.len()) {
                let source = Source { key: key.clone(), node: self.tag(locked.host), summary: before.clone() };
                let lagging = locked.homes.read.iter().filter(|node| !has_it(**node));
                lagging.for_each(|node| sources.entry(*node).or_default().push(source.clone()));
                doubtful.push(locked);
            }
        }
        let is_enough = |lagging: &[u16]| {
            let has_it = |locked: &Locked, node| node == locked.host || !lagging.contains(&node);
            doubtful
                .iter()
                .all(|locked| locked.homes.count(|node| has_it(locked, node)) >= majority(locked.homes.read.len()))
        };
        is_enough(&self.catch_up(sources, is_enough).await).then_some(writes)
    }
}

/// The home nodes recover any locks that the group leaves behind.
impl Drop for RunningGroup {
    fn drop(&mut self) {
        self.coordinator.executor.running.lock().remove(&self.header.id);
    }
}

/// The failure of a transaction that has too few home nodes. During a ring change, the missing ones may be in the other ring.
pub fn too_few(reachable: usize, needed: usize) -> Failure {
    Failure::NoReplicas { reachable: reachable.min(needed - 1) as u8, needed: needed as u8 }
}
