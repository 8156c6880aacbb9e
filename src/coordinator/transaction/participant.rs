//! A node's part in the groups of all executors, itself included: the locks that it grants and the votes that it casts.
//!
//! # Contract
//! - A lock or vote is logged before the response is sent, and restored after a restart.
//! - Every group that is open here holds an epoch guard, so garbage collection and ring changes wait until it has ended.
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
use crate::domain::causality::Hlc;
use crate::domain::causality::NodeTag;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::{StorageKey, Token};
use crate::dynamo::lock_table::Keys;
use crate::dynamo::message::change::Ballot;
use crate::dynamo::message::transaction::{Decision, Ending, Group, GroupId, Request, Response, decode, encode};
use crate::dynamo::paxos::Acceptor;
use crate::dynamo::transaction::votes::Votes;
use crate::membership::view::View;
use crate::replica::gc::in_flight::EpochGuard;
use crate::runtime::env::{spawn, spawn_blocking};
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
use std::sync::Arc;
use std::sync::OnceLock;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

/// How long a lock request waits before it reports that it is queued.
pub const QUEUE_WAIT: Duration = Duration::from_millis(50);

/// The number of released groups that a node remembers.
const RELEASED_MAX: usize = 4096;

const PREFIX: &[u8] = b"transaction/";

/// The key under which a node logs that it abstains.
const ABSTAINS: Bytes = Bytes::from_static(PREFIX);

/// A record that a node logs for a group.
#[derive(Serialize, Deserialize)]
enum Note {
    Vote(Group, Acceptor<Decision>),
    Recovered(GroupId, bool),
    Lock(Group, Arc<[StorageKey]>),
    Abstains,
}

/// The groups in which this node takes part.
#[derive(Default)]
pub struct Participant {
    pub(super) state: Mutex<State>,
    /// Notified when the first group is opened.
    pub(super) opened: Notify,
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
        let is_down = |node: &NodeTag| view.index_of_tag(*node).is_some_and(|at| !view.nodes[at].is_reachable());
        let is_stuck = |entry: &Entry| !entry.missing_nodes.is_empty() && entry.missing_nodes.iter().all(is_down);
        self.state.lock().groups.values().any(|entry| is_stuck(entry) && entry.holds(key))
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

/// A group that is open at this node.
pub(super) struct Entry {
    pub(super) group: Group,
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
    /// Whether it has been granted the lock on a key.
    pub(super) fn holds(&self, key: Token) -> bool {
        self.locks.get(key).is_some_and(|lock| !lock.is_queued())
    }
}

fn tokens(keys: &[StorageKey]) -> Keys {
    keys.iter().map(StorageKey::token).collect::<Vec<_>>().into()
}

/// Spawns a task that may turn out to be large.
fn spawn_work(work: impl Future<Output = ()> + Send + 'static) {
    spawn(async move { offload::scope(pin!(work)).await });
}

fn note_key(id: GroupId, number: u32) -> Bytes {
    [PREFIX, &id.timestamp.0.to_be_bytes(), &id.executor.0.to_be_bytes(), &number.to_be_bytes()].concat().into()
}

impl Coordinator {
    /// Serves a request of an executor or of a recovering node.
    pub(in crate::coordinator) fn serve_transaction(self: &Arc<Self>, request: Request, respond: Respond) {
        let coordinator = self.clone();
        match request {
            Request::Vote(group, ..) if self.abstains_from(group.id) => respond(Response::Abstained),
            Request::Lock(group, keys, _) if self.abstains_from(group.id) => {
                // This node may become the first home of the keys while the group is still running.
                let tokens = tokens(&keys);
                self.open_group(&mut self.participant.state.lock(), &group).locks.request(&self.locks, &tokens);
                respond(Response::Abstained)
            }
            Request::ListGroups => respond(self.list_groups()),
            Request::Lock(group, keys, may_wait) => self.lock(group, keys, may_wait, respond),
            Request::Vote(group, ballot, decision) => self.vote(group, ballot, decision, respond),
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
    pub(super) fn open_group<'a>(&self, state: &'a mut State, group: &Group) -> &'a mut Entry {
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

    fn lock(self: &Arc<Self>, group: Group, keys: Vec<StorageKey>, may_wait: bool, respond: Respond) {
        // The queues are joined before this returns, because the release may be the next frame.
        let locks = {
            let tokens = tokens(&keys);
            let mut state = self.participant.state.lock();
            let is_late = tokens.is_wide() && state.released.contains(&group.id);
            if is_late || state.votes.ended(group.id, self.replica.gc_watermark()).is_some() {
                return respond(Response::Refused);
            }
            let entry = self.open_group(&mut state, &group);
            entry.heard = Instant::now();
            entry.locks.request(&self.locks, &tokens)
        };
        let is_queued = locks.iter().any(|lock| lock.is_queued());
        if is_queued && !may_wait {
            return respond(Response::Queued);
        }
        let coordinator = self.clone();
        spawn_work(async move {
            let granted = async {
                for lock in locks {
                    lock.granted().await;
                }
            };
            if timeout(QUEUE_WAIT, granted).await.is_err() {
                return respond(Response::Queued);
            }
            let copies = coordinator.inspect(&keys).await;
            let keys: Arc<[StorageKey]> = keys.into();
            let note = encode(&Note::Lock(group.clone(), keys.clone()));
            let memory = coordinator.charge_group(group.id, note.len() + keys.len() * LOCK_BYTES / 2);
            let mut state = coordinator.participant.state.lock();
            let Some(entry) = state.groups.get_mut(&group.id).filter(|entry| !entry.has_ended) else {
                return respond(Response::Refused);
            };
            entry.notes += 1;
            entry.keys.push(keys);
            entry.memory.extend(memory);
            let (key, sync) = (note_key(group.id, entry.notes), group.needs_fsync);
            coordinator.log(key, note, sync, Response::Copies(copies), respond);
        });
    }

    fn vote(&self, group: Group, ballot: Ballot, decision: Option<Decision>, respond: Respond) {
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
        let response = state.votes.vote(group.id, ballot, decision);
        let entry = self.open_group(&mut state, &group);
        if matches!(response, Response::Outbid(_)) {
            return respond(response);
        }
        entry.memory.extend(memory.filter(|_| !had_accepted));
        let promise = || encode(&Note::Vote(group.clone(), state.votes.open[&group.id].clone()));
        self.log(note_key(group.id, 0), note.unwrap_or_else(promise), group.needs_fsync, response, respond);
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

    pub(super) fn release(self: &Arc<Self>, group: &Group, ending: Ending) {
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
        } else {
            self.start_resolving(entry);
        }
    }

    /// Releases a group's locks and forgets it.
    pub(super) fn close_group(&self, state: &mut State, id: GroupId) {
        let Some(entry) = state.groups.remove(&id) else { return };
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
                }
                Note::Vote(group, acceptor) => {
                    self.open_group(&mut state, &group);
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
