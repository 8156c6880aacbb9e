//! The I/O of the drafts that start together: one frame for each peer, and one storage batch for each response.

mod settling;

use super::gate::{Logged, Records};
use super::proposal::{Actions, KeyQueue, Operations, Proposal, Queued, Refused, Replies};
use crate::coordinator::Coordinator;
use crate::coordinator::first_homes::TakeoverGuard;
use crate::coordinator::peers::RETRY_PAUSE;
use crate::coordinator::request::direct::Unreplicated;
use crate::coordinator::request::in_flight_batch::InFlightBatch;
use crate::coordinator::request::op::Ended;
use crate::coordinator::request::outbound::{Frame, Outbound};
use crate::coordinator::request::placement::{homes, policy};
use crate::coordinator::request::plan::fits_draft;
use crate::coordinator::request::waits::Cause;
use crate::domain::causality::Hlc;
use crate::dynamo::first_home::Contact;
use crate::dynamo::message::data::{Refusal, Response, read_responses};
use crate::dynamo::message::data_plane::RequestKind;
use crate::dynamo::message::failover::put_trailer;
use crate::dynamo::message::operation::Outcome;
use crate::dynamo::message::transaction::GroupId;
use crate::dynamo::plain_write::draft::{Effects, Event, Stage};
use crate::dynamo::plain_write::voting::vote_of;
use crate::dynamo::quorum::draft::{Effect, Vote, Votes};
use crate::membership::view::{Node, View};
use crate::peer::link::CallError;
use crate::replica::gc::in_flight::EpochGuard;
use crate::replica::write::offer::{Budget, Offered};
use crate::runtime::env::boxed;
use crate::storage::commit::batch::Batch;
use crate::storage::commit::store::Committed;
use crate::storage::commit::unsynced::{NotSynced, UnsyncedReads};
use crate::storage::error::StorageError;
use bytes::Bytes;
use parking_lot::Mutex;
use smallvec::{SmallVec, smallvec};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

/// The maximum size of a round's drafts and replies. Further keys run as transactions, which budget their memory.
const ROUND_BYTES_MAX: u64 = 4 << 20;

/// After this wait for a blocked disk, the writes run as transactions.
const LOG_WAIT_MAX: Duration = Duration::from_millis(200);

/// Drafts in flight. The round lives until every peer and the store have responded.
pub struct Round {
    coordinator: Arc<Coordinator>,
    view: Arc<View>,
    epoch: EpochGuard,
    /// The watermark that is sent with the drafts, from before any key was read.
    gc_watermark: Hlc,
    /// A timestamp below those of the drafts.
    started: Hlc,
    sent: Instant,
    /// The store's thread has no runtime of its own.
    runtime: Handle,
    state: Mutex<State>,
}

struct State {
    proposals: Vec<Proposal>,
    turn: Option<TakeoverGuard>,
    /// This node's votes, until its log has the result of every draft.
    logged: Logged,
    /// The key of the note that holds the logged drafts, until they are decided and stored.
    note_key: Option<Bytes>,
}

/// The note of the logged drafts that may still take effect.
fn note_of(proposals: &[Proposal]) -> Option<Bytes> {
    let notes =
        proposals.iter().filter(|one| one.draft.stage() <= Stage::Storing).filter_map(|one| one.note.as_deref());
    Some(Vec::from_iter(notes).concat()).filter(|note| !note.is_empty()).map(Bytes::from)
}

impl Round {
    /// Evaluates the keys' operations, and offers the drafts. `large_bytes` is given for the round of one large value.
    pub fn start(coordinator: &Arc<Coordinator>, keys: Vec<KeyQueue>, large_bytes: Option<usize>) {
        if keys.is_empty() {
            return;
        }
        // The epoch must be entered before anything is read or gets a timestamp.
        let (epoch, view) = (coordinator.replica.in_flight.enter(), coordinator.view());
        let (gc_watermark, now_ms) = (coordinator.replica.gc_watermark_sent(), coordinator.now_ms());
        let started = coordinator.replica.clock.last();
        let newest = keys.iter().flat_map(|key| &key.operations).filter_map(|queued| queued.generation).max();
        let turn = newest.and_then(|generation| coordinator.first_homes.resume(generation));
        let is_assigned = |Queued { generation, operation, .. }: &Queued| {
            operation.kind.is_read() || (turn.is_some() && *generation == newest)
        };
        // A voter that has just returned could otherwise accept a draft that an unchecked clock has computed.
        let knows_time = !coordinator.replica.clock.time.is_unchecked();
        let may_run = |Queued { operation, .. }: &Queued| {
            knows_time && fits_draft(&view, operation) && coordinator.replica.takes(&operation.kind)
        };
        let mut voters: SmallVec<[Option<Contact>; 16]> = smallvec![None; view.nodes.len()];
        // A command such as `GETSET` returns one large value and stores another.
        let bytes_max = ROUND_BYTES_MAX + 2 * large_bytes.unwrap_or(0) as u64;
        let mut budget = Budget { bytes: bytes_max, allows_large: large_bytes.is_some() };
        let (count, mut leaves_out, mut large) = (keys.len(), false, Vec::new());
        let (mut proposals, mut outbound, mut declined) =
            (Vec::with_capacity(count), Outbound::default(), Replies::default());
        let (id, mut note_key) = (GroupId { timestamp: started, executor: view.own().tag }, None);
        let may_log = view.other.is_none() && !view.has_regions() && coordinator.may_log_writes();
        for queue in keys {
            if !queue.operations.iter().all(is_assigned) {
                declined.decline(queue.operations.into_iter().map(|queued| Queued { is_unassigned: true, ..queued }));
                continue;
            }
            let n = policy(&view, &queue.operations[0].operation).n;
            let all: SmallVec<[u16; 4]> = homes(&view, queue.key(), n).collect();
            let nodes = || all.iter().copied();
            let is_home = nodes().any(|node| usize::from(node) == view.me);
            let mut contact = |node: u16| {
                *voters[usize::from(node)].get_or_insert_with(|| coordinator.first_homes.voter_contact(&view, node))
            };
            // If a local node refused the draft, the write would have to wait for a distant node's vote.
            let stays_local =
                view.has_regions() && nodes().any(|node| !view.is_distant(node) && contact(node) != Contact::Skipped);
            let asked = || nodes().filter(|node| !(stays_local && view.is_distant(*node)));
            // An overdue node may be about to take over, which could leave the draft in doubt for good.
            let best = asked().map(&mut contact).fold(Contact::Overdue, Contact::max);
            let votes = Votes::new(asked().filter(|node| contact(*node) == best));
            leaves_out |=
                stays_local || (best == Contact::Current && nodes().any(|node| contact(node) == Contact::Overdue));
            let voting = votes.count(Vote::Pending);
            // The general path refuses a write that cannot reach W nodes before it changes anything.
            let has_quorum = |Queued { operation, .. }: &Queued| {
                let (policy, reachable) =
                    (policy(&view, operation), view.nodes.iter().filter(|node| node.is_reachable()));
                voting > 0
                    && (policy.w <= 2
                        || nodes().all(|node| view.node(node).is_reachable())
                        || (policy.sloppy
                            && view.nodes.len() > policy.n.into()
                            && reachable.count() >= policy.w.into()))
            };
            let can_record = |Queued { ticket, .. }: &Queued| {
                ticket.iter().all(|ticket| ticket.may_be_recorded_at(nodes().map(|node| view.node(node).tag)))
            };
            if !is_home
                || budget.bytes == 0
                || !queue.operations.iter().all(|queued| may_run(queued) && has_quorum(queued) && can_record(queued))
            {
                declined.decline(queue.operations);
            } else if let Some(mut proposal) =
                Proposal::evaluate((coordinator, &view), queue, votes, (&mut budget, &mut declined, &mut large), now_ms)
            {
                let is_edit = proposal.draft.effect != Effect::Overwrites;
                let patch = is_edit.then(|| proposal.offer.patch(&coordinator.replica, &proposal.key)).flatten();
                if may_log {
                    note_key = proposal.log_writes(&view, (id, gc_watermark), patch.as_ref()).or(note_key);
                }
                let bytes = add_offer(&mut outbound, (&proposal, patch), proposals.len() as u32, gc_watermark);
                budget.bytes = budget.bytes.saturating_sub(bytes);
                proposals.push(proposal);
            }
        }
        declined.deliver(&[]);
        if proposals.len() + large.len() < count {
            coordinator.schedule_drafts();
        }
        large.into_iter().for_each(|(queue, bytes)| coordinator.start_large_round(queue, bytes));
        let timeout = coordinator.peers.time_for((bytes_max - budget.bytes) as usize);
        let frame = |(node, Frame { requests, ops, .. }): (u16, Frame)| {
            let mut body = requests.into_body_as(RequestKind::Draft);
            let records = || ops.iter().map(|at| &proposals[*at as usize].records);
            let cutoffs = || ops.iter().map(|at| proposals[*at as usize].cutoff_ms);
            if note_key.is_some() {
                let are_logged = Vec::from_iter(ops.iter().map(|at| proposals[*at as usize].note.is_some()));
                let trailer = (Vec::from_iter(records()), Vec::from_iter(cutoffs()), are_logged);
                put_trailer(&mut body, RequestKind::LoggedDraft, &trailer);
            } else if cutoffs().any(|cutoff| cutoff.is_some()) {
                let trailer = (Vec::from_iter(records()), Vec::from_iter(cutoffs()));
                put_trailer(&mut body, RequestKind::RenewingDraft, &trailer);
            } else if records().any(|records| !records.is_empty()) {
                put_trailer(&mut body, RequestKind::RecordedDraft, &&records().collect::<SmallVec<[_; 8]>>()[..]);
            }
            (node, body, ops)
        };
        let frames: Vec<_> = outbound.frames.into_iter().map(frame).collect();
        let mut records = Records::default();
        for proposal in
            proposals.iter().filter(|proposal| proposal.draft.effect != Effect::None && proposal.note.is_none())
        {
            records.add(&proposal.vote(&view, proposal.draft.votes().nodes()));
        }
        let state = Mutex::new(State { proposals, turn, logged: Logged::new(), note_key });
        let round = Arc::new(Round {
            coordinator: coordinator.clone(),
            view,
            epoch,
            gc_watermark,
            started,
            sent: Instant::now(),
            runtime: Handle::current(),
            state,
        });
        let waiting = round.clone();
        round.when_logged(records, move || {
            for (node, body, ops) in frames {
                let round = waiting.clone();
                let done = move |result: Result<Bytes, CallError>| round.responded(node, &ops, result);
                match &waiting.view.node(node).link {
                    Some(link) => link.call_from(waiting.sent, body, timeout, Box::new(done)),
                    None => done(Err(CallError::NotSent)),
                }
            }
            if leaves_out {
                waiting.settle_if_unanswered();
            }
        });
    }

    /// Handles a peer's votes on the proposals at `positions`, or the failure of the call.
    fn responded(self: &Arc<Self>, node: u16, positions: &[u32], result: Result<Bytes, CallError>) {
        let (Node { health, tag, .. }, now) = (self.view.node(node), Instant::now());
        match &result {
            Ok(_) => health.answered(),
            Err(CallError::Late) => health.late(),
            Err(_) => {}
        }
        if matches!(result, Ok(_) | Err(CallError::Late)) {
            health.heard(now - self.sent);
        }
        let missing = missing_vote(&result);
        let mut responses =
            result.ok().and_then(|body| read_responses(&body, positions.len()).ok()).into_iter().flatten();
        self.event(positions, &[Cause::Peer(*tag, Some(now))], &mut |proposal| {
            let Some(response) = responses.next() else { return Event::Voted(node, missing) };
            let (vote, key) = (vote_of(&response), proposal.key.token());
            if matches!(vote, Vote::Deferred | Vote::Refused) {
                self.coordinator.stats.drafts_refused.fetch_add(1, Relaxed);
                if response != Response::Refused(Refusal::Ahead)
                    || self.coordinator.locks.drafts.differs_again(key, now, now - self.sent)
                {
                    self.coordinator.suspend_drafts(key);
                }
                if let Response::Behind(watermark) = response {
                    self.coordinator.replica.pass(watermark);
                }
            }
            Event::Voted(node, vote)
        });
    }

    /// Passes an event of this node's own to one proposal, and returns its effects.
    fn step(self: &Arc<Self>, at: u32, event: Event<'_>) -> Effects {
        self.event(&[at], &[Cause::Own { fsync_us: 0 }], &mut |_| event)
    }

    /// Passes an event of this node's own to all proposals.
    fn step_all(self: &Arc<Self>, event: Event<'_>) {
        let positions = Vec::from_iter(0..self.state.lock().proposals.len() as u32);
        self.event(&positions, &[Cause::Own { fsync_us: 0 }], &mut |_| event);
    }

    /// Passes events to some proposals, and performs the resulting I/O after releasing the lock. Returns the effects of
    /// the last event.
    fn event<'a>(
        self: &Arc<Self>,
        positions: &[u32],
        causes: &[Cause],
        event: &mut dyn FnMut(&Proposal) -> Event<'a>,
    ) -> Effects {
        let (mut actions, mut effects) = (Actions::default(), Effects::default());
        let (now_ms, mut state) = (self.coordinator.now_ms(), self.state.lock());
        let State { proposals, logged, note_key, .. } = &mut *state;
        let is_storing = |proposal: &Proposal| proposal.note.is_some() && proposal.draft.stage() == Stage::Storing;
        let was_storing = note_key.is_some() && proposals.iter().any(is_storing);
        for &at in positions {
            let proposal = &mut proposals[at as usize];
            let event = event(proposal);
            effects =
                proposal.step((&self.coordinator, &self.view, logged, &self.epoch), (at, event), &mut actions, now_ms);
            if effects.polls {
                self.start_settling(at);
            }
        }
        let participant = &self.coordinator.participant;
        if let Some(key) = note_key {
            // Another thread may not have submitted its batch yet, and the note must outlast that.
            let is_needed = proposals.iter().any(|one| one.note.is_some() && one.draft.is_open())
                || (was_storing && proposals.iter().any(is_storing));
            if !is_needed {
                participant.put_note(&mut actions.batch, std::mem::take(key), None);
                *note_key = None;
            } else if !actions.refused.is_empty() {
                let mut batch = Batch::new();
                participant.put_note(&mut batch, key.clone(), note_of(proposals));
                self.end_refused(std::mem::take(&mut actions.refused), participant.void_drafts(batch, drop));
            }
        }
        if !logged.is_empty() && proposals.iter().all(|proposal| proposal.draft.stage() > Stage::Storing) {
            logged.clear();
        }
        if state.proposals.iter().all(|proposal| proposal.operations.is_empty()) {
            state.turn = None;
        }
        drop(state);
        let Actions { batch, committing, replies, unreplicated, unsynced, has_closed, refused, sync } = actions;
        unsynced.into_iter().for_each(|(unsynced, operations)| self.reply_after_fsync(unsynced, operations));
        if !unreplicated.is_empty() {
            self.replicate(unreplicated);
        }
        if !committing.is_empty() || !batch.is_empty() {
            let (round, peer) = (self.clone(), causes[0]);
            let done = move |result: Result<Committed, StorageError>| {
                let own = Cause::Own { fsync_us: result.as_ref().map_or(0, |committed| committed.fsync_us) };
                round.event(&committing, &[peer, own], &mut |_| Event::Stored(result.is_ok()));
            };
            match refused.is_empty() {
                true => self.coordinator.replica.submit(batch, sync, done),
                false => self.end_refused(refused, participant.void_drafts(batch, done)),
            }
        }
        replies.deliver(causes);
        if has_closed {
            self.coordinator.schedule_drafts();
        }
        effects
    }

    /// Replies to operations that have changed nothing. They run again if the state that they have read is not saved.
    fn reply_after_fsync(&self, unsynced: UnsyncedReads, operations: Operations) {
        self.runtime.spawn(boxed(async move {
            let (begun, mut replies) = (Instant::now(), Replies::default());
            match unsynced.synced().await {
                Ok(()) => replies.succeed(operations),
                Err(NotSynced) => replies.decline(operations),
            }
            replies.deliver(&[Cause::Own { fsync_us: begun.elapsed().as_micros() as u64 }]);
        }));
    }

    fn end_refused(&self, refused: Vec<Refused>, are_void: impl Future<Output = bool> + Send + 'static) {
        let coordinator = self.coordinator.clone();
        self.runtime.spawn(boxed(async move {
            let (are_void, mut replies) = (are_void.await, Replies::default());
            refused.into_iter().for_each(|draft| draft.end(&coordinator, are_void, &mut replies));
            replies.deliver(&[]);
            coordinator.schedule_drafts();
        }));
    }

    /// Sends stored drafts as ordinary writes to the home nodes that lack them, or to their fallback nodes.
    fn replicate(&self, unreplicated: Vec<(Unreplicated, Operations)>) {
        let (writes, waiting): (Vec<_>, Vec<_>) = unreplicated.into_iter().unzip();
        let batch =
            InFlightBatch::replicate(&self.coordinator, &self.view, (self.epoch.clone(), self.gc_watermark), writes);
        if waiting.iter().all(Operations::is_empty) {
            return;
        }
        self.runtime.spawn(boxed(async move {
            batch.ended().await;
            let mut replies = Replies::default();
            for (ended, operations) in batch.take().0.into_iter().zip(waiting) {
                match ended {
                    Ended::Outcome(Outcome::Failed(failure)) => replies.fail(operations, &failure),
                    _ => replies.succeed(operations),
                }
            }
            replies.deliver(&[]);
        }));
    }
}

impl Drop for Round {
    fn drop(&mut self) {
        // After a panic or during a shutdown, a peer may have accepted a draft that was never decided.
        let State { proposals, logged, .. } = self.state.get_mut();
        for proposal in proposals.iter_mut().filter(|proposal| proposal.draft.is_open()) {
            if proposal.draft.step(Event::Interrupted).loses_vote {
                proposal.lose((&self.coordinator, &self.view, logged, &self.epoch));
                self.coordinator.replica.retire_all_actors();
            }
        }
    }
}

/// The vote of a node whose response has none. A node that is still starting sends an empty one.
fn missing_vote(result: &Result<Bytes, CallError>) -> Vote {
    if matches!(result.as_deref(), Ok([]) | Err(CallError::NotSent)) { Vote::Deferred } else { Vote::Unknown }
}

/// Adds a proposal to the frames of its voters, and returns its size.
fn add_offer(
    outbound: &mut Outbound,
    (Proposal { key, offer, draft, policy, .. }, patch): (&Proposal, Option<Bytes>),
    at: u32,
    gc_watermark: Hlc,
) -> u64 {
    for node in draft.votes().nodes() {
        let frame = outbound.frame(node);
        frame.ops.push(at);
        frame.requests.read(key, offer.base);
        match &offer.state {
            Some(Offered::Object(object)) => {
                frame.requests.write(key, patch.as_ref().unwrap_or(object), policy.dw > 0, None, gc_watermark)
            }
            Some(Offered::Changes(changes)) => {
                frame.requests.write_changes(key, changes, policy.dw > 0, None, gc_watermark)
            }
            Some(Offered::Metadata(head)) => frame.requests.write_head(key, head, policy.dw > 0, None, gc_watermark),
            None => {}
        }
    }
    offer.state.as_ref().map_or(0, Offered::bytes) as u64
}

/// Holds back the offers of a round until this node has [logged](super::gate::DraftLog) its votes.
impl Round {
    /// Logs the votes and calls `offer`, or else declines all drafts.
    fn when_logged(self: Arc<Self>, records: Records, offer: impl FnOnce() + Send + 'static) {
        if let Some(is_logged) = self.try_log(&records) {
            return self.log_writes(is_logged, offer);
        }
        self.runtime.clone().spawn(boxed(async move {
            while !self.give_up_if_overdue() {
                sleep(RETRY_PAUSE / 10).await;
                if let Some(is_logged) = self.try_log(&records) {
                    return self.log_writes(is_logged, offer);
                }
            }
        }));
    }

    /// Returns whether the votes are logged, or `None` if the disk is blocking another thread.
    fn try_log(self: &Arc<Self>, records: &Records) -> Option<bool> {
        if records.is_empty() {
            return Some(true);
        }
        let logged = self.coordinator.replica.store().write_inline(|| {
            self.coordinator.draft_queue.0.lock().logging = Arc::downgrade(self);
            self.coordinator.locks.drafts.log.write(records)
        })?;
        let logged = logged.inspect_err(|error| {
            tracing::warn!(%error, "could not log a draft, so its writes take a slower route; check this node's disk");
        });
        Some(logged.map(|logged| self.state.lock().logged.extend(logged)).is_ok())
    }

    /// Logs the note of the round's logged drafts, if it has any.
    fn log_writes(self: Arc<Self>, is_logged: bool, offer: impl FnOnce() + Send + 'static) {
        let state = self.state.lock();
        let Some(key) = state.note_key.clone().filter(|_| is_logged) else {
            drop(state);
            return self.proceed(is_logged, offer);
        };
        let (round, note) = (self.clone(), note_of(&state.proposals));
        drop(state);
        self.coordinator.draft_queue.0.lock().noting.push_back((self.sent, Arc::downgrade(&self)));
        self.coordinator.participant.log_note(key, note, move |is_logged| {
            round.coordinator.draft_queue.0.lock().noting.retain(|(_, other)| other.as_ptr() != Arc::as_ptr(&round));
            round.proceed(is_logged, offer);
        });
    }

    fn proceed(self: &Arc<Self>, is_logged: bool, offer: impl FnOnce()) {
        if !is_logged {
            self.state.lock().proposals.iter_mut().for_each(|proposal| proposal.note = None);
            return self.step_all(Event::NotLogged);
        }
        // The drafts leave their first stage together, so either all of them were given up meanwhile, or none.
        let are_open = self.state.lock().proposals.iter_mut().all(|proposal| {
            proposal.draft.step(Event::Logged);
            proposal.draft.stage() == Stage::Voting
        });
        if are_open {
            offer();
        }
    }

    /// Declines the drafts if they have waited too long for the log. Returns whether that time has passed.
    pub(super) fn give_up_if_overdue(self: &Arc<Self>) -> bool {
        let is_overdue = self.sent.elapsed() >= LOG_WAIT_MAX;
        if is_overdue {
            self.step_all(Event::NotLogged);
        }
        is_overdue
    }
}
