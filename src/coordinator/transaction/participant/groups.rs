//! The life of a group at a home node: opens it, grants its locks, votes on it, applies the writes of that vote, and
//! releases it.

use super::notes::{ABSTAINS, note_key};
use super::{Held, Participant, QUEUE_WAIT, State};
use crate::coordinator::ledger::SharedLedger;
use crate::coordinator::transaction::calls::{Calls, Respond, spawn_work};
use crate::coordinator::transaction::footprint::LOCK_BYTES;
use crate::coordinator::transaction::locks::LockSet;
use crate::coordinator::transaction::scope::{Scope, homes_of, spare_token};
use crate::domain::causality::NodeTag;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::dynamo::message::change::Ballot;
use crate::dynamo::message::transaction::{
    Decision, Ending, GroupHeader, GroupId, Record, Request, RequestId, Response, Write, encode,
};
use crate::dynamo::paxos::Acceptor;
use crate::dynamo::snapshot::Coverage;
use crate::dynamo::transaction::abstention::Abstention;
use crate::dynamo::transaction::homes::{Nodes, majority};
use crate::dynamo::transaction::voter::{Cast, Closed, LockRequest, Next, NotQueued, Note, Records, VoteRequest};
use crate::membership::view::View;
use crate::repair::stability::StabilityDriver;
use crate::runtime::env::spawn_blocking;
use crate::runtime::memory_budget::Share;
use crate::runtime::memory_budget::policy::Lane;
use crate::runtime::offload;
use crate::storage::commit::batch::Batch;
use crate::storage::commit::store::Fsync;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// Recording more of a group's keys for repair would hold the voter's lock for too long.
const MISSED_KEYS_MAX: usize = 4096;

/// A key that expired less than this long ago may still be live by the clock of the executor.
const CLOCK_SKEW_MS: u64 = 1000;

/// How long applied writes wait to share an fsync. The group stays open meanwhile, so this is well below the time after
/// which the executor gives up on a node, a recovery asks about the group, or a snapshot stops waiting for commits.
const SHARED_FSYNC_WAIT_MS: u8 = 20;

/// How often a waiting command checks whether the proposals can still be decided.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Participant {
    /// The function that creates the resources of a group when the voter opens it.
    pub(super) fn hold(&self) -> impl FnOnce(bool) -> Held {
        move |is_first| {
            if is_first {
                self.opened.notify_one();
            }
            Held {
                keys: Vec::new(),
                locks: LockSet::default(),
                expansions: Default::default(),
                memory: Vec::new(),
                opened: Instant::now(),
                drafts: None,
                heard: Instant::now(),
                is_being_resolved: false,
                is_being_recovered: false,
                missing_nodes: Vec::new(),
                _epoch: (!is_broken(Mutation::LockWithoutEpoch)).then(|| self.replica.in_flight.enter()),
            }
        }
    }

    /// Takes over a group that its executor has left in doubt, so that it will be recovered.
    pub fn adopt(&self, group: &GroupHeader) {
        self.state.lock().open(group, self.hold());
    }

    /// Whether an [adopted](Participant::adopt) group is known to have been aborted, or `None` while it is undecided.
    pub fn was_aborted(&self, id: GroupId) -> Option<bool> {
        let is_open = self.own_groups.is_running(id)
            || self.is_lost_draft(id)
            || self.state.lock().groups.get(&id).is_some_and(|entry| !entry.has_ended());
        (!is_open).then(|| self.own_groups.is_aborted(id))
    }

    /// Charges memory that a group holds at this node, if it is large. The executor has already charged its own.
    pub(super) fn charge_group(&self, id: GroupId, bytes: usize) -> Option<Share> {
        (offload::is_large(0, bytes) && !self.own_groups.is_running(id))
            .then(|| self.memory.holder(Lane::Replica).take(bytes as u64))
    }

    pub(super) fn release(self: &Arc<Self>, group: &GroupHeader, ending: Ending) {
        let (view, mut state) = (self.peers.view(), self.state.lock());
        // Below their GC watermark, the acceptors report every group as aborted.
        if matches!(ending, Ending::Recovered { is_committed: false })
            && group.id.executor == view.own().tag
            && group.id.timestamp > self.replica.gc_watermark_max()
            && state.groups.get(&group.id).is_some_and(|entry| !entry.has_ended())
        {
            self.own_groups.note_aborted(group.id);
        }
        let (next, outcome) =
            state.release((group, &ending), view.own().tag, self.replica.gc_watermark(), &mut &*self.ledger);
        if let Some(note) = outcome {
            self.log(note_key(group.id, 0), encode(&note), state.needs_fsync(group), Response::Done, Box::new(drop));
        }
        // Drafts carry this node's timestamps, so its watermark must not pass them before it has compared its copies
        // with the nodes that missed the writes.
        match ending {
            _ if !state.groups.contains_key(&group.id) => {}
            Ending::Executed { missed } => {
                for node in missed {
                    let writes = state.accepted_writes(group.id).iter().take(MISSED_KEYS_MAX);
                    writes.for_each(|write| self.replica.missed_keys.add(node, &write.key));
                    self.replica.in_flight.miss(node);
                }
            }
            Ending::Recovered { .. } => view.nodes.iter().for_each(|node| self.replica.in_flight.miss(node.tag)),
        }
        self.proceed(&mut state, group.id, next);
    }

    /// Takes the step that the voter has chosen for a group.
    pub(super) fn proceed(self: &Arc<Self>, state: &mut State, id: GroupId, next: Next) {
        let Some(entry) = state.groups.get_mut(&id) else { return };
        match next {
            Next::Wait => {}
            Next::Unlock => {
                (entry.held.locks, entry.held.keys) = (LockSet::default(), Vec::new());
                self.settled.notify_waiters();
            }
            Next::CatchUp => {
                entry.held.locks.fence();
                self.start_resolving(entry);
            }
            Next::Close => self.close_group(state, id),
        }
    }

    /// Releases a group's locks and forgets it.
    pub(in crate::coordinator::transaction) fn close_group(&self, state: &mut State, id: GroupId) {
        let Some(Closed { group, vote, notes }) = state.close(id) else { return };
        if group.has_open_proposal() {
            self.settled.notify_waiters();
        }
        self.forget_notes(notes.map(|number| note_key(id, number)));
        let Held { keys, drafts, expansions, memory, .. } = group.held;
        if !memory.is_empty() || offload::is_large(keys.iter().map(|keys| keys.len()).sum(), 0) {
            // Freeing a large group takes a while.
            spawn_blocking(move || drop((keys, drafts, expansions, vote, memory)));
        }
    }

    /// Discards the outcomes that no node can ask for any more, and stops abstaining once that is safe.
    pub(in crate::coordinator::transaction) fn tidy_up(&self, state: &mut State, stability: &StabilityDriver) {
        let old = state.collect_garbage(self.replica.gc_watermark());
        self.forget_notes(old.into_iter().map(|id| note_key(id, 0)));
        if state.abstention.is_active() && !stability.status().in_round {
            state.abstention = Abstention::None;
            self.forget_notes([ABSTAINS].into_iter());
        }
        if self.is_unsure() && !stability.status().in_round {
            self.become_sure();
        }
        self.first_homes.set_abstains(state.abstention.is_total(self.replica.is_rebuilding()));
    }

    /// The node whose transaction holds a key at any of its home nodes.
    pub async fn lock_holder(self: &Arc<Self>, view: &View, key: &StorageKey) -> Option<NodeTag> {
        if view.nodes.len() == 1 {
            return self.locks.is_locked(key.token()).then_some(view.own().tag);
        }
        let mut calls = Calls::new(self, view, self.peers.straggler_wait());
        let homes: Nodes = homes_of(view, key).all().filter(|_| key.is_storable()).collect();
        calls.send_to_all(&homes, &Request::FindHolder(key.clone()));
        loop {
            if let (_, Response::Holder(id)) = calls.next().await? {
                return Some(id.executor);
            }
        }
    }
}

/// What a node does once it has granted a lock.
pub(super) enum Purpose {
    /// It describes its copies, and adds the small ones at the `fetched` positions. With `compares`, it first
    /// catches up with the other home nodes.
    Report { fetched: Vec<u32>, compares: bool },
    /// It describes its copies without an fsync. The group asks for the lock again before it relies on it.
    Reserve,
}

/// Grants a group's locks at a home node.
impl Participant {
    pub(super) fn lock(
        self: &Arc<Self>,
        group: GroupHeader,
        keys: Vec<StorageKey>,
        may_wait: bool,
        purpose: Purpose,
        respond: Respond,
    ) {
        // The executor has to know that only this group is refused, and that the next one can succeed.
        let too_late = Response::Declined;
        // The request joins the lock queues before this returns, because the next frame may release the group.
        let tokens = self.tokens(&group, &keys);
        let locks = {
            let mut state = self.state.lock();
            let request = LockRequest { header: &group, may_wait, is_large: tokens.is_wide() };
            let held = match state.enqueue(request, self.replica.gc_watermark(), self.hold()) {
                Ok(held) => held,
                Err(NotQueued::Ended) => return respond(too_late),
                Err(NotQueued::Barred) => {
                    drop(state);
                    // The executor repeats a queued request at once.
                    return spawn_work(async move {
                        sleep(QUEUE_WAIT).await;
                        respond(Response::Queued)
                    });
                }
            };
            held.heard = Instant::now();
            let locks = held.locks.request(&self.locks, &tokens);
            if !may_wait
                && locks.iter().any(|lock| lock.is_queued())
                && state.could_deadlock(Some(group.id), |other| other.locks.overlaps(&tokens))
            {
                return respond(Response::Queued);
            }
            locks
        };
        let participant = self.clone();
        spawn_work(async move {
            let granted = async {
                for lock in &locks {
                    lock.granted().await;
                }
            };
            if timeout(QUEUE_WAIT, granted).await.is_err() {
                return respond(Response::Queued);
            }
            let drafts = &participant.locks.drafts;
            debug_assert!(
                !tokens.iter().any(|token| drafts.is_drafting(*token))
                    || [Mutation::LockIgnoresDraft, Mutation::PlainWriteIgnoresLock].into_iter().any(is_broken),
                "a node with an open draft grants no lock"
            );
            let has_lost_vote = drafts.lost_votes() > 0 && keys.iter().any(|key| !drafts.lost_votes_on(key).is_empty());
            let compared = match purpose {
                Purpose::Report { compares, .. } if compares || has_lost_vote => {
                    Box::pin(participant.compare_locked(&group, &keys)).await
                }
                _ => Ok(()),
            };
            if let Err(response) = compared {
                return respond(response);
            }
            let response = match &purpose {
                Purpose::Report { fetched, .. } => {
                    let after_ms = participant.replica.clock.now_ms().saturating_sub(CLOCK_SKEW_MS);
                    let (copies, deadline) = participant.inspect_with_deadline(&keys, after_ms).await;
                    // A transaction's clock is frozen, so it may still extend a key or a field after its deadline. No
                    // read may see it as expired in the meantime.
                    if let Some(at_ms) = deadline {
                        locks.iter().for_each(|lock| lock.fence(at_ms));
                    }
                    participant.with_small_copies(copies, &keys, fetched)
                }
                Purpose::Reserve => Response::Copies(participant.inspect(&keys).await),
            };
            let keys: Arc<[StorageKey]> = keys.into();
            let note = encode(&Note::Lock(group.clone(), keys.clone()));
            let memory = participant.charge_group(group.id, note.len() + keys.len() * LOCK_BYTES / 2);
            let mut state = participant.state.lock();
            let Some((number, held)) = state.grant(group.id) else { return respond(too_late) };
            held.keys.push(keys);
            held.memory.extend(memory);
            let (key, sync) = (note_key(group.id, number), group.needs_fsync && !matches!(purpose, Purpose::Reserve));
            participant.log(key, note, sync, response, respond);
        });
    }
}

impl Records for &SharedLedger {
    fn add(&mut self, group: GroupId, records: &[Record]) -> Result<(), RequestId> {
        self.admit(records, Some(group))
    }

    fn end(&mut self, group: GroupId, is_committed: bool) {
        self.lock().end_group(group, is_committed);
    }

    fn show_commit(&self, group: GroupId) -> bool {
        self.lock().is_committed(group)
    }
}

/// Votes on a group at a home node, and applies the writes of that vote once they are committed.
impl Participant {
    /// Votes as an acceptor or a witness. `replies_early` says that the writes may be acknowledged before they are
    /// applied. The vote is logged in `batch`.
    pub(super) fn vote(
        &self,
        mut batch: Batch,
        group: GroupHeader,
        ballot: Ballot,
        decision: Option<Decision>,
        (replies_early, records): (bool, &[Record]),
        respond: Respond,
    ) {
        // The writes may be large, so they are encoded before the state is locked.
        let accepted = |decision| Acceptor { promised: ballot, accepted: Some((ballot, decision)) };
        let note = decision.clone().map(|decision| encode(&Note::Vote(group.clone(), accepted(decision))));
        let memory = self.charge_group(group.id, note.as_ref().map_or(0, Vec::len));
        let may_lose_vote = replies_early && self.is_mere_witness(&group, decision.as_ref());
        let mut state = self.state.lock();
        let (decision, is_large) = (decision.as_ref(), memory.is_some());
        let request = VoteRequest { header: &group, ballot, decision, replies_early, records, is_large };
        let Cast { response, held, had_accepted, writes, fences } =
            match state.vote(request, self.replica.gc_watermark(), &mut &*self.ledger, self.hold()) {
                Ok(cast) => cast,
                Err(response) => return respond(response),
            };
        held.memory.extend(memory.filter(|_| !had_accepted));
        self.lock_written(&group, held, writes);
        if fences {
            held.locks.fence();
            if is_broken(Mutation::UnlocksAtVote) {
                held.locks = LockSet::default();
            }
        }
        let note = note.unwrap_or_else(|| encode(&state.vote_note(&group)));
        self.put_note(&mut batch, note_key(group.id, 0), Some(note.into()));
        self.log_batch(batch, state.needs_fsync(&group) && !may_lose_vote, response, respond);
    }

    /// Whether this node's vote only fences the group's keys, because it is no acceptor and does not count toward a DW.
    /// After a power failure, the group's fsynced lock fences them instead.
    fn is_mere_witness(&self, group: &GroupHeader, decision: Option<&Decision>) -> bool {
        let (true, Some(Decision::Commit(writes))) = (group.needs_fsync, decision) else { return false };
        let view = self.peers.glance();
        (!group.acceptors.contains(&view.own().tag) || is_broken(Mutation::AcceptorSkipsFsync))
            && writes.iter().all(|write| view.policy_of(&write.key).dw == 0)
    }

    /// Whether this node is the group's executor, and the other acceptors will probably decide without its vote.
    pub(super) fn has_spare_vote(&self, group: &GroupHeader) -> bool {
        let view = self.peers.glance();
        let is_near = |at: &usize| *at != view.me && view.nodes[*at].is_in_service() && !view.is_distant(*at as u16);
        let others = group.acceptors.iter().filter_map(|tag| view.index_of_tag(*tag)).filter(is_near);
        group.id.executor == view.own().tag && others.count() >= majority(group.acceptors.len())
    }

    /// Locks the written keys whose lock request has not arrived. A large group is never acknowledged early, so its keys
    /// are not checked.
    pub(super) fn lock_written(&self, group: &GroupHeader, held: &mut Held, writes: &[Write]) {
        if !offload::is_large(writes.len(), 0) {
            let view = self.peers.glance();
            let scope = Scope::of(group);
            let is_missing = |key: &&StorageKey| {
                [key.token(), spare_token(key)].iter().all(|token| held.locks.get(*token).is_none())
                    && scope.homes(&view, key).all().any(|home| usize::from(home) == view.me)
            };
            let missing = scope.lock_tokens(&view, writes.iter().map(|write| &write.key).filter(is_missing));
            if !missing.is_empty() {
                held.locks.request(&self.locks, &missing.into());
            }
        }
    }

    /// Applies writes that this node has accepted from their executor.
    pub(super) async fn apply_vote(self: &Arc<Self>, id: GroupId, positions: &[u32], unlocks: bool) -> Response {
        offload::begin_if(offload::is_large(positions.len(), 0)).await;
        let begin =
            |state: &mut State| Some((state.begin_applying(id, unlocks)?, Scope::of(&state.groups.get(&id)?.header)));
        let Some(((accepted, sync), scope)) = begin(&mut self.state.lock()) else { return Response::NoVote };
        // With `always`, the next group would otherwise wait for the fsync of these writes before it got its locks.
        let is_voted = unlocks && self.replica.store().fsync() == Fsync::Always;
        let writes: Option<Vec<Write>> = positions.iter().map(|at| accepted.get(*at as usize).cloned()).collect();
        let response = match writes {
            // An empty batch would wait for all earlier ones.
            Some(writes) if writes.is_empty() => Response::Done,
            Some(writes) if is_voted => self.merge_voted_writes(scope, &writes).await,
            Some(writes) => self.merge_writes(scope, writes, false).await,
            None => Response::NoVote,
        };
        if unlocks {
            self.finish_unlocking(id, response == Response::Done);
        }
        // The acceptors' votes cover the writes until they are fsynced, so the next group's lock can share this fsync.
        if !(sync || is_voted) || response != Response::Done || (unlocks && positions.is_empty()) {
            return response;
        }
        // A snapshot pauses all writes until the open groups have ended.
        let may_wait = unlocks && !self.write_gate.is_closed();
        let batch = if may_wait { Batch::unhurried(SHARED_FSYNC_WAIT_MS).in_background() } else { Batch::new() };
        self.commit(batch, !(may_wait && is_broken(Mutation::SharedFsyncSkipped))).await
    }

    /// Unlocks the keys of a group that stays open, if this node has its writes.
    pub(in crate::coordinator::transaction) fn finish_unlocking(self: &Arc<Self>, id: GroupId, is_applied: bool) {
        let mut state = self.state.lock();
        let next = state.finish_unlocking(id, is_applied);
        self.proceed(&mut state, id, next);
    }
}

/// Waits for transactions that were acknowledged before they were applied, on behalf of commands that take no locks:
/// scans, key counts and flushes.
impl Participant {
    /// Waits until this node has applied or discarded the proposals that are open now. Like a plain command, it does
    /// not wait for one that no majority is left to decide. Returns false if it has timed out.
    pub async fn await_proposals(&self) -> bool {
        let (mut awaited, deadline) = (self.open_proposals(), Instant::now() + self.peers.lock_wait_max());
        if !is_broken(Mutation::ScansIgnoreVotes)
            && timeout_at(deadline, self.locks.drafts.all_unfenced()).await.is_err()
        {
            return false;
        }
        awaited.extend(self.open_proposals().into_iter().filter(|id| self.is_lost_draft(*id)));
        loop {
            let (settled, open) = (self.settled.notified(), self.open_proposals());
            awaited.retain(|id| open.binary_search(id).is_ok() && !is_broken(Mutation::ScansIgnoreVotes));
            if awaited.is_empty() || Instant::now() >= deadline {
                return awaited.is_empty();
            }
            let _ = timeout(POLL_INTERVAL, settled).await;
        }
    }

    /// The groups with proposals, and the lost drafts, that are worth waiting for, in ascending order.
    fn open_proposals(&self) -> Vec<GroupId> {
        let (view, state) = (self.peers.view(), self.state.lock());
        let open = state.groups.values().filter(|entry| entry.has_open_proposal() && !entry.held.is_stuck(&view));
        let mut open = Vec::from_iter(open.map(|entry| entry.header.id));
        let has_majority = |key| homes_of(&view, key).has_majority(|node| view.node(node).is_reachable());
        open.extend(self.complete_lost_drafts().iter().filter(|(_, key)| has_majority(key)).map(|(id, _)| *id));
        open.sort_unstable();
        open
    }

    /// Waits for the open proposals at a majority of every key's home nodes, or else at all nodes that respond. A flush
    /// would otherwise miss the last writes of an executor that has just failed. Returns false if a proposal is still
    /// open.
    pub async fn await_proposals_in_cluster(self: &Arc<Self>) -> bool {
        if self.peers.glance().nodes.len() == 1 || is_broken(Mutation::FlushIgnoresVotes) {
            return true;
        }
        let (view, mut settled, mut is_open) = (self.peers.view(), Vec::new(), false);
        let mut calls = Calls::new(self, &view, self.peers.request_timeout()).extended(self.peers.lock_wait_max());
        (0..view.nodes.len() as u16).for_each(|node| calls.send(node, Request::AwaitProposals));
        while let Some((from, response)) = calls.next().await {
            is_open |= response == Response::Queued;
            settled.extend((response == Response::Done).then_some(from));
            if view.covers_all_keys(Coverage::Full, &settled) {
                return true;
            }
        }
        !is_open
    }
}
