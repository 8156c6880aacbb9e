//! A node's part in the groups of all executors, itself included: the locks that it grants and the votes that it casts.
//!
//! # Contract
//! - A lock or vote is logged before the response is sent, and restored after a restart.
//! - Every group that is open here holds an epoch guard, so garbage collection and ring changes wait until it has ended.
//! - A vote for writes locks and fences their keys, even if the lock request was lost.
//! - A node that has missed a group's writes keeps the lock until it has [caught up](super::recovery).
//! - A node that has lost data may have lost locks and votes too. It [abstains](super::abstention) until all earlier
//!   groups have ended.
//!
//! # Format
//! The `Meta` keyspace holds a [`Note`] under `transaction/`, the group's timestamp and executor, and a number (all
//! big-endian). Number 0 is the vote or outcome, and each later one has the keys of one lock request.

use super::applying::Applying;
use super::calls::{Calls, Respond, homes_of};
use super::drafts::HostedDrafts;
use super::footprint::LOCK_BYTES;
use super::locks::LockSet;
use crate::coordinator::Coordinator;
use crate::domain::causality::{Hlc, NodeTag};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::{StorageKey, Token};
use crate::dynamo::lock_table::Keys;
use crate::dynamo::message::change::Ballot;
use crate::dynamo::message::transaction::{
    Copies, Decision, Ending, GroupHeader, GroupId, Request, Response, Write, decode, encode,
};
use crate::dynamo::paxos::Acceptor;
use crate::dynamo::transaction::votes::Votes;
use crate::membership::view::View;
use crate::replica::gc::in_flight::EpochGuard;
use crate::runtime::env::{boxed, spawn, spawn_blocking};
use crate::runtime::memory_budget::Share;
use crate::runtime::memory_budget::policy::Lane;
use crate::runtime::offload;
use crate::storage::commit::batch::Batch;
use crate::storage::engine::Keyspace;
use crate::storage::error::StorageError;
use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Waker};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

/// How long a lock request waits before it reports that it is queued.
pub const QUEUE_WAIT: Duration = Duration::from_millis(50);

/// The number of released groups that a node remembers.
const RELEASED_MAX: usize = 4096;

/// A key that expired less than this long ago may still be live by the clock of the executor.
const CLOCK_SKEW_MS: u64 = 1000;

const PREFIX: &[u8] = b"transaction/";

/// The key under which a node logs that it abstains.
const ABSTAINS: Bytes = Bytes::from_static(PREFIX);

/// A record that a node logs for a group.
#[derive(Serialize, Deserialize)]
enum Note {
    Vote(GroupHeader, Acceptor<Decision>),
    Recovered(GroupId, bool),
    Lock(GroupHeader, Arc<[StorageKey]>),
    Abstains,
}

/// The groups in which this node takes part.
#[derive(Default)]
pub struct Participant {
    pub(super) state: Mutex<State>,
    /// Notified when the first group is opened.
    pub(super) opened: Notify,
    /// Notified when a proposal has been applied or discarded.
    pub(super) settled: Notify,
    pub(super) abstains: AtomicBool,
    pub(super) applying: Applying,
    /// For each executor, a timestamp from after this node lost its data. It is set once all earlier groups have ended.
    pub(super) horizons: OnceLock<BTreeMap<NodeTag, Hlc>>,
}

impl Participant {
    /// Whether this node has voted on a group that has not ended, and whose writes may therefore be partly applied.
    pub(in crate::coordinator) fn has_open_votes(&self) -> bool {
        let state = self.state.lock();
        state.groups.iter().any(|(id, entry)| !entry.has_ended && state.votes.open.contains_key(id))
    }

    /// Whether the group that holds a key here cannot be recovered, because a majority that it needs is unreachable.
    pub(super) fn is_stuck(&self, view: &View, key: Token) -> bool {
        self.state.lock().groups.values().any(|entry| entry.is_stuck(view) && entry.holds(key))
    }
}

#[derive(Default)]
pub(super) struct State {
    pub(super) groups: BTreeMap<GroupId, Entry>,
    votes: Votes,
    /// The groups that were released last. A release can overtake a large request, which would open its group again and
    /// leave it to a recovery.
    released: VecDeque<GroupId>,
}

impl State {
    /// Whether a group that asks all nodes at once could deadlock by waiting for these keys. It may wait for groups that have
    /// voted, because those have all their locks, and for younger groups that follow the same rule (wait-die). `id` is `None`
    /// for a group that has not started yet.
    pub(super) fn could_deadlock(&self, id: Option<GroupId>, keys: &Keys) -> bool {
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
    /// The memory of its large lock requests and its large vote.
    memory: Vec<Share>,
    /// When it was opened.
    pub(super) opened: Instant,
    /// The number of its last lock note.
    notes: u32,
    /// The drafts that this node holds for another executor.
    pub(super) drafts: Option<Arc<HostedDrafts>>,
    /// When its executor was last known to be running it.
    pub(super) heard: Instant,
    /// Whether it has asked to wait for its locks, whichever group holds them.
    waits_for_any: bool,
    /// Whether this node has accepted writes that may have been acknowledged, and has not applied them yet.
    pub(super) has_open_proposal: bool,
    /// Whether this node is applying the writes, and will unlock the keys afterwards.
    is_unlocking: bool,
    /// Whether this node has applied the writes and unlocked the keys, so that only its vote is left.
    is_unlocked: bool,
    /// Whether it has ended, so that this node only has to catch up.
    pub(super) has_ended: bool,
    /// Whether a task is [resolving](super::recovery) it.
    pub(super) is_being_resolved: bool,
    /// Whether that task is recovering it.
    pub(super) is_being_recovered: bool,
    /// The unreachable nodes, if the latest attempt has failed for lack of a majority.
    pub(super) missing_nodes: Vec<NodeTag>,
    _epoch: Option<EpochGuard>,
}

impl Entry {
    /// Whether the group cannot be recovered, because a majority that it needs is unreachable.
    pub(super) fn is_stuck(&self, view: &View) -> bool {
        let is_down = |node: &NodeTag| view.index_of_tag(*node).is_some_and(|at| !view.nodes[at].is_reachable());
        !self.missing_nodes.is_empty() && self.missing_nodes.iter().all(is_down)
    }

    /// Whether it has been granted the lock on a key.
    pub(super) fn holds(&self, key: Token) -> bool {
        self.locks.get(key).is_some_and(|lock| !lock.is_queued())
    }
}

pub(super) fn tokens(keys: &[StorageKey]) -> Keys {
    keys.iter().map(StorageKey::token).collect::<Vec<_>>().into()
}

/// Starts work that may turn out to be large. It runs on the caller's task until it has to wait, which keeps the requests
/// of one link in order, and often saves a task.
fn spawn_work(work: impl Future<Output = ()> + Send + 'static) {
    let mut work = boxed(async move { offload::scope(pin!(work)).await });
    if work.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {
        spawn(work);
    }
}

/// The first time at which one of these copies expires. Time stands still in a transaction, which may therefore extend the
/// key's life afterwards. A read must not have found the key expired in between.
fn next_expiry(copies: &Copies, now_ms: u64) -> Option<u64> {
    let deadlines = copies.summaries.iter().flatten().filter_map(|summary| summary.newest.1);
    deadlines.filter(|at_ms| *at_ms > now_ms.saturating_sub(CLOCK_SKEW_MS)).min()
}

fn note_key(id: GroupId, number: u32) -> Bytes {
    [PREFIX, &id.timestamp.0.to_be_bytes(), &id.executor.0.to_be_bytes(), &number.to_be_bytes()].concat().into()
}

impl Coordinator {
    /// Serves a request of an executor or of a recovering node.
    pub(in crate::coordinator) fn serve_transaction(self: &Arc<Self>, request: Request, respond: Respond) {
        let coordinator = self.clone();
        match request {
            Request::Vote(group, ..) | Request::Propose(group, _) if self.abstains_from(group.id) => {
                respond(Response::Abstained)
            }
            Request::Lock(group, keys, _) | Request::LockAndFetch(group, keys, ..) if self.abstains_from(group.id) => {
                // This node may become the first home of the keys while the group is still running.
                let tokens = tokens(&keys);
                let locks =
                    self.open_group(&mut self.participant.state.lock(), &group).locks.request(&self.locks, &tokens);
                locks.iter().for_each(|lock| lock.fence(0));
                respond(Response::Abstained)
            }
            Request::ListGroups => respond(self.list_groups()),
            Request::Lock(group, keys, may_wait) => self.lock(group, keys, may_wait, Vec::new(), respond),
            Request::LockAndFetch(group, keys, may_wait, fetched) => self.lock(group, keys, may_wait, fetched, respond),
            Request::Vote(group, ballot, decision) => self.vote(group, ballot, decision, false, respond),
            Request::Propose(group, writes) => {
                self.vote(group, Ballot::default(), Some(Decision::Commit(writes)), true, respond)
            }
            Request::ApplyVote { id, positions, unlocks } => {
                spawn_work(async move { respond(coordinator.apply_vote(id, &positions, unlocks).await) })
            }
            Request::AwaitProposals => spawn_work(async move {
                respond(if coordinator.await_proposals().await { Response::Done } else { Response::Queued })
            }),
            Request::ListMissed(first, last) => {
                spawn_work(async move { respond(coordinator.list_missed(first..=last).await) })
            }
            Request::Release(group, ending) => self.release(&group, ending),
            Request::IsRunning(id) => {
                let is_recovering =
                    self.participant.state.lock().groups.get(&id).is_some_and(|entry| entry.is_being_recovered);
                respond(if is_recovering || self.executor.is_running(id) { Response::Done } else { Response::Refused })
            }
            Request::FindHolder(key) => {
                respond(self.holder_here(key.token()).map_or(Response::Refused, Response::Holder))
            }
            Request::Run(id, step) => spawn_work(async move { respond(coordinator.run_step(id, step).await) }),
            Request::Inspect(keys) => {
                spawn_work(async move { respond(Response::Copies(coordinator.inspect(&keys).await)) })
            }
            Request::Fetch(keys) => spawn_work(async move { respond(coordinator.lend(&keys).await) }),
            Request::CatchUp(sources) => spawn_work(async move { respond(coordinator.catch_up_with(sources).await) }),
            Request::Apply(writes, sync) => {
                spawn_work(async move { respond(coordinator.merge_writes(writes, sync).await) })
            }
        }
    }

    /// The horizons after which this node takes part in groups, if it has rebuilt its lost data and may do so.
    fn horizons(&self) -> Option<&BTreeMap<NodeTag, Hlc>> {
        self.participant.horizons.get().filter(|_| !self.replica.is_rebuilding())
    }

    fn abstains_from(&self, id: GroupId) -> bool {
        self.participant.abstains.load(Relaxed) && !self.horizons().is_some_and(|horizons| id.is_after(horizons))
    }

    fn list_groups(&self) -> Response {
        let Ok(now) = self.replica.clock.timestamp(self.now_ms(), Hlc(0)) else { return Response::Refused };
        // In this order: an executor opens a group that is in doubt before it stops running it.
        let mut groups: Vec<GroupId> = self.executor.running.lock().iter().copied().collect();
        groups.extend(self.participant.state.lock().groups.keys());
        groups.sort_unstable();
        Response::Groups(now, groups)
    }

    /// The entry of a group, which is opened if necessary.
    pub(super) fn open_group<'a>(&self, state: &'a mut State, group: &GroupHeader) -> &'a mut Entry {
        if state.groups.is_empty() {
            self.participant.opened.notify_one();
        }
        let entry = state.groups.entry(group.id).or_insert_with(|| Entry {
            group: group.clone(),
            keys: Vec::new(),
            locks: LockSet::default(),
            memory: Vec::new(),
            opened: Instant::now(),
            notes: 0,
            drafts: None,
            heard: Instant::now(),
            waits_for_any: false,
            has_open_proposal: false,
            is_unlocking: false,
            is_unlocked: false,
            has_ended: false,
            is_being_resolved: false,
            is_being_recovered: false,
            missing_nodes: Vec::new(),
            _epoch: (!is_broken(Mutation::LockWithoutEpoch)).then(|| self.replica.in_flight.enter()),
        });
        entry.group.needs_fsync |= group.needs_fsync;
        entry
    }

    /// Charges memory that a group holds at this node, if it is large. The executor has already charged its own.
    fn charge_group(&self, id: GroupId, bytes: usize) -> Option<Share> {
        (offload::is_large(0, bytes) && !self.executor.is_running(id))
            .then(|| self.memory.holder(Lane::Replica).take(bytes as u64))
    }

    /// Grants a lock, and adds the small copies of the keys at the positions `fetched` to the response.
    fn lock(
        self: &Arc<Self>,
        group: GroupHeader,
        keys: Vec<StorageKey>,
        may_wait: bool,
        fetched: Vec<u32>,
        respond: Respond,
    ) {
        // The queues are joined before this returns, because the release may be the next frame.
        let locks = {
            let tokens = tokens(&keys);
            let mut state = self.participant.state.lock();
            let is_late = tokens.is_wide() && state.released.contains(&group.id);
            if is_late || state.votes.ended(group.id, self.replica.gc_watermark()).is_some() {
                return respond(Response::Refused);
            }
            let entry = self.open_group(&mut state, &group);
            if entry.is_unlocked {
                return respond(Response::Refused);
            }
            entry.heard = Instant::now();
            entry.waits_for_any |= may_wait;
            let locks = entry.locks.request(&self.locks, &tokens);
            if !may_wait && locks.iter().any(|lock| lock.is_queued()) && state.could_deadlock(Some(group.id), &tokens) {
                return respond(Response::Queued);
            }
            locks
        };
        let coordinator = self.clone();
        spawn_work(async move {
            let granted = async {
                for lock in &locks {
                    lock.granted().await;
                }
            };
            if timeout(QUEUE_WAIT, granted).await.is_err() {
                return respond(Response::Queued);
            }
            let copies = coordinator.inspect(&keys).await;
            if let Some(at_ms) = next_expiry(&copies, coordinator.now_ms()) {
                locks.iter().for_each(|lock| lock.fence(at_ms));
            }
            let response = coordinator.with_small_copies(copies, &keys, &fetched);
            let keys: Arc<[StorageKey]> = keys.into();
            let note = encode(&Note::Lock(group.clone(), keys.clone()));
            let memory = coordinator.charge_group(group.id, note.len() + keys.len() * LOCK_BYTES / 2);
            let mut state = coordinator.participant.state.lock();
            let Some(entry) = state.groups.get_mut(&group.id).filter(|entry| !entry.has_ended && !entry.is_unlocked)
            else {
                return respond(Response::Refused);
            };
            entry.notes += 1;
            entry.keys.push(keys);
            entry.memory.extend(memory);
            let (key, sync) = (note_key(group.id, entry.notes), group.needs_fsync);
            coordinator.log(key, note, sync, response, respond);
        });
    }

    /// Votes as an acceptor or a witness. `replies_early` says that the writes may be acknowledged before they are applied.
    fn vote(
        &self,
        group: GroupHeader,
        ballot: Ballot,
        decision: Option<Decision>,
        replies_early: bool,
        respond: Respond,
    ) {
        // The writes may be large, so they are encoded before the state is locked.
        let accepted = |decision| Acceptor { promised: ballot, accepted: Some((ballot, decision)) };
        let note = decision.clone().map(|decision| encode(&Note::Vote(group.clone(), accepted(decision))));
        let memory = self.charge_group(group.id, note.as_ref().map_or(0, Vec::len));
        let mut state = self.participant.state.lock();
        if let Some(is_committed) = state.votes.ended(group.id, self.replica.gc_watermark()) {
            return respond(Response::Ended(is_committed));
        }
        if memory.is_some() && ballot == Ballot::default() && state.released.contains(&group.id) {
            return respond(Response::Refused);
        }
        let had_accepted = state.votes.open.get(&group.id).is_some_and(|acceptor| acceptor.accepted.is_some());
        let response = state.votes.vote(group.id, ballot, decision.clone());
        let entry = self.open_group(&mut state, &group);
        if matches!(response, Response::Outbid(_)) {
            return respond(response);
        }
        entry.memory.extend(memory.filter(|_| !had_accepted));
        // A late commit without writes may continue in place, so it needs its fences too.
        if let Some(Decision::Commit(writes)) = &decision
            && !(replies_early && writes.is_empty())
            && !entry.is_unlocked
        {
            self.fence(entry, writes);
            entry.has_open_proposal |= replies_early;
            if is_broken(Mutation::UnlocksAtVote) {
                entry.locks = LockSet::default();
            }
        }
        let promise = || encode(&Note::Vote(group.clone(), state.votes.open[&group.id].clone()));
        self.log(note_key(group.id, 0), note.unwrap_or_else(promise), group.needs_fsync, response, respond);
    }

    /// Makes reads wait for a group, and locks the written keys whose lock request has not arrived. A large group is never
    /// acknowledged early, so its keys are not checked.
    fn fence(&self, entry: &mut Entry, writes: &[Write]) {
        if !offload::is_large(writes.len(), 0) {
            let view = self.glance();
            let is_missing = |key: &&StorageKey| {
                entry.locks.get(key.token()).is_none()
                    && homes_of(&view, key).all().any(|home| usize::from(home) == view.me)
            };
            let missing: Vec<Token> =
                writes.iter().map(|write| &write.key).filter(is_missing).map(StorageKey::token).collect();
            if !missing.is_empty() {
                entry.locks.request(&self.locks, &missing.into());
            }
        }
        if !is_broken(Mutation::VoteWithoutFence) {
            entry.locks.fence();
        }
    }

    /// Applies writes that this node has accepted from their executor.
    async fn apply_vote(self: &Arc<Self>, id: GroupId, positions: &[u32], unlocks: bool) -> Response {
        offload::begin_if(offload::is_large(positions.len(), 0)).await;
        let (accepted, sync) = {
            let state = &mut *self.participant.state.lock();
            let (Some(entry), Some(accepted)) = (state.groups.get_mut(&id), state.votes.proposed_writes(id)) else {
                return Response::NoVote;
            };
            entry.is_unlocking = unlocks;
            (accepted.clone(), entry.group.needs_fsync)
        };
        let writes: Option<Vec<Write>> = positions.iter().map(|at| accepted.get(*at as usize).cloned()).collect();
        let response = match writes {
            Some(writes) => self.merge_writes(writes, sync).await,
            None => Response::NoVote,
        };
        if unlocks {
            self.finish_unlocking(id, response == Response::Done);
        }
        response
    }

    fn finish_unlocking(self: &Arc<Self>, id: GroupId, is_applied: bool) {
        let mut state = self.participant.state.lock();
        let Some(entry) = state.groups.get_mut(&id) else { return };
        entry.is_unlocking = false;
        match (is_applied, entry.has_ended) {
            (true, false) => {
                (entry.is_unlocked, entry.has_open_proposal) = (true, false);
                (entry.locks, entry.keys) = (LockSet::default(), Vec::new());
                self.participant.settled.notify_waiters();
            }
            (true, true) => self.close_group(&mut state, id),
            (false, true) => self.start_resolving(entry),
            (false, false) => {}
        }
    }

    /// Logs a note and then responds. The caller holds the state's lock, which keeps the log in order.
    fn log(&self, key: Bytes, note: Vec<u8>, sync: bool, response: Response, respond: Respond) {
        let mut batch = Batch::new();
        self.replica.store().put_meta(&mut batch, Keyspace::Meta, key, Some(note.into()));
        self.replica.submit(batch, sync, |logged| respond(if logged.is_ok() { response } else { Response::Refused }));
    }

    fn forget_notes(&self, keys: impl Iterator<Item = Bytes>) {
        let mut batch = Batch::new();
        keys.for_each(|key| self.replica.store().put_meta(&mut batch, Keyspace::Meta, key, None));
        if !batch.is_empty() {
            self.replica.submit(batch, false, drop);
        }
    }

    pub(super) fn release(self: &Arc<Self>, group: &GroupHeader, ending: Ending) {
        let (view, mut state) = (self.view(), self.participant.state.lock());
        state.released.truncate(RELEASED_MAX - 1);
        state.released.push_front(group.id);
        let missed = match ending {
            Ending::Executed { missed } => missed,
            Ending::Recovered { is_committed } => {
                if group.acceptors.contains(&view.own().tag)
                    && state.votes.ended(group.id, self.replica.gc_watermark()).is_none()
                    && !is_broken(Mutation::OutcomeForgotten)
                {
                    state.votes.open.remove(&group.id);
                    state.votes.recovered.insert(group.id, is_committed);
                    let note = Note::Recovered(group.id, is_committed);
                    self.log(note_key(group.id, 0), encode(&note), group.needs_fsync, Response::Done, Box::new(drop));
                }
                view.nodes.iter().map(|node| node.tag).collect()
            }
        };
        let Some(entry) = state.groups.get_mut(&group.id) else { return };
        // Drafts carry this node's timestamps, so its watermark must not pass them before the others have compared.
        missed.iter().for_each(|node| self.replica.in_flight.miss(*node));
        entry.has_ended = true;
        if !missed.contains(&view.own().tag) || entry.keys.is_empty() || is_broken(Mutation::UnlocksWithoutCatchUp) {
            self.close_group(&mut state, group.id);
        } else if !entry.is_unlocking {
            entry.locks.fence();
            self.start_resolving(entry);
        }
    }

    /// Releases a group's locks and forgets it.
    pub(super) fn close_group(&self, state: &mut State, id: GroupId) {
        let Some(entry) = state.groups.remove(&id) else { return };
        if entry.has_open_proposal {
            self.participant.settled.notify_waiters();
        }
        let vote = state.votes.open.remove(&id);
        let first = u32::from(vote.is_none());
        self.forget_notes((first..=entry.notes).map(|number| note_key(id, number)));
        let Entry { keys, drafts, memory, .. } = entry;
        if !memory.is_empty() || offload::is_large(keys.iter().map(|keys| keys.len()).sum(), 0) {
            // Freeing a large group takes a while.
            spawn_blocking(move || drop((keys, drafts, vote, memory)));
        }
    }

    /// Forgets the outcomes that nobody can ask for any more, and stops abstaining if it is time to.
    pub(super) fn tidy_up(&self, state: &mut State) {
        let old = state.votes.collect_garbage(self.replica.gc_watermark());
        self.forget_notes(old.into_iter().map(|id| note_key(id, 0)));
        if self.participant.abstains.load(Relaxed) && !self.stability.status().in_round {
            self.participant.abstains.store(false, Relaxed);
            self.forget_notes([ABSTAINS].into_iter());
        }
        self.first_homes.set_abstains(self.participant.abstains.load(Relaxed) && self.horizons().is_none());
    }

    /// Takes up the locks and votes from before a restart. Call it before anything else uses the coordinator.
    pub fn restore_groups(&self) -> Result<(), StorageError> {
        let mut notes = Vec::new();
        self.replica.store().scan(Keyspace::Meta, PREFIX, None, &mut |key, note| {
            if !key.starts_with(PREFIX) {
                return ControlFlow::Break(());
            }
            let number = key.last_chunk().map_or(0, |number| u32::from_be_bytes(*number));
            // A note that cannot be read is lost data.
            notes.push((number, decode(note).unwrap_or(Note::Abstains)));
            ControlFlow::Continue(())
        })?;
        let (mut state, mut abstains) = (self.participant.state.lock(), self.replica.is_rebuilding());
        for (number, note) in notes {
            match note {
                Note::Lock(..) if is_broken(Mutation::LocksNotLogged) => {}
                Note::Vote(..) if is_broken(Mutation::VotesNotLogged) => {}
                Note::Lock(group, keys) => {
                    let entry = self.open_group(&mut state, &group);
                    entry.locks.request(&self.locks, &tokens(&keys));
                    entry.keys.push(keys);
                    entry.notes = number;
                    entry.locks.fence();
                }
                Note::Vote(group, acceptor) => {
                    let entry = self.open_group(&mut state, &group);
                    if let Some((_, Decision::Commit(writes))) = &acceptor.accepted {
                        self.fence(entry, writes);
                        entry.has_open_proposal = !writes.is_empty();
                    }
                    state.votes.open.insert(group.id, acceptor);
                }
                Note::Recovered(id, is_committed) => drop(state.votes.recovered.insert(id, is_committed)),
                Note::Abstains => abstains = true,
            }
        }
        if abstains && !is_broken(Mutation::VotesAfterLoss) {
            self.participant.abstains.store(true, Relaxed);
            self.first_homes.set_abstains(true);
            self.log(ABSTAINS, encode(&Note::Abstains), true, Response::Done, Box::new(drop));
        }
        Ok(())
    }

    /// The node whose transaction holds a key at any of its home nodes.
    pub(in crate::coordinator) async fn lock_holder(
        self: &Arc<Self>,
        view: &View,
        key: &StorageKey,
    ) -> Option<NodeTag> {
        if view.nodes.len() == 1 {
            return self.locks.is_locked(key.token()).then_some(view.own().tag);
        }
        let mut calls = Calls::new(self, view, self.straggler_wait());
        homes_of(view, key)
            .all()
            .filter(|_| key.is_storable())
            .for_each(|home| calls.send(home, Request::FindHolder(key.clone())));
        loop {
            if let (_, Response::Holder(id)) = calls.next().await? {
                return Some(id.executor);
            }
        }
    }

    fn holder_here(&self, key: Token) -> Option<GroupId> {
        let state = self.participant.state.lock();
        state.groups.values().find(|entry| entry.holds(key)).map(|entry| entry.group.id)
    }

    /// Whether this node holds drafts for another executor, whose group would abort without them.
    pub fn hosts_drafts(&self) -> bool {
        self.participant.state.lock().groups.values().any(|entry| entry.drafts.is_some() && !entry.has_ended)
    }

    /// How many groups hold locks or votes at this node.
    pub fn open_groups(&self) -> usize {
        self.participant.state.lock().groups.len()
    }
}
