//! The I/O of the drafts that start together: one note, one frame for each voter, and one storage batch for each event.
//! Each draft is decided separately, by its own [state machine](crate::dynamo::draft::proposer).
//!
//! # Contract
//! - The note is written before any offer is sent, so only a power failure can take it.
//! - The offers are *early* if they overlap the note's fsync. The voters then get a [`SecondVote`], before this node
//!   releases the keys. That needs voters of this release which order all writes of the keys, and a note with the writes.
//! - The note stays until each of its drafts is stored, void, or has a note of its own as a lost draft.

mod settling;

use super::gate::OpenKey;
use super::log_queue::Waiting;
use super::proposal::{Author, Proposal, Setting};
use crate::coordinator::first_homes::TakeoverGuard;
use crate::coordinator::previous_release;
use crate::coordinator::request::waits::Cause;
use crate::coordinator::transaction::participant::lost::Unasked;
use crate::coordinator::transaction::participant::lost_drafts::{round_note_key, unasked};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::dynamo::draft::proposer::{Effects, Event, Outcome, Stage};
use crate::dynamo::draft::votes::Vote;
use crate::dynamo::draft::voting::vote_of;
use crate::dynamo::first_home::Contact;
use crate::dynamo::message::data::{Refusal, Requests, Response, read_responses};
use crate::dynamo::message::offers::{Offers, SecondVote};
use crate::dynamo::message::pops::Pop;
use crate::dynamo::message::transaction::{append, size_of_writes};
use crate::membership::view::Node;
use crate::peer::link::CallError;
use crate::runtime::env::{boxed, random_u64};
use crate::storage::commit::batch::Batch;
use crate::storage::commit::store::Fsync;
use crate::util::codec::body::Body;
use bytes::Bytes;
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

/// Once a round has waited this long for a write to the log, further writes run with locks.
const LOG_WAIT_MAX: Duration = Duration::from_millis(100);

/// The size of a note, apart from its writes, that usually needs no second allocation.
const NOTE_BYTES_PER_DRAFT: usize = 192;

const OWN_DISK: Cause = Cause::Own { fsync_us: 0 };

/// Drafts in flight. The round lives until every voter and the store have responded.
pub struct Round<A: Author> {
    setting: Setting<A>,
    /// A random number that identifies the round at its voters.
    number: u64,
    /// Whether the notes have all writes, so that storing them needs no fsync.
    logs_writes: bool,
    /// Whether some draft's policy asks for fsyncs.
    sync: bool,
    /// Whether a home node that has got no offer may be able to vote.
    has_reserves: bool,
    sent: Instant,
    /// The store's threads have no runtime of their own.
    runtime: Handle,
    state: Mutex<State<A>>,
}

struct State<A> {
    proposals: Vec<Proposal<A>>,
    /// Keeps another node from becoming the first home node while a client is waiting.
    turn: Option<TakeoverGuard>,
    /// Present while the log has the note.
    note_key: Option<Bytes>,
    /// The result of the note's fsync, if its thread has overtaken the one that sends the offers.
    early_fsync: Option<Synced>,
}

/// How long an fsync took in microseconds, or `None` if it has failed.
type Synced = Option<u64>;

/// The first offers for one voter.
struct Frame {
    node: u16,
    body: Body,
    /// The positions of their proposals.
    positions: Vec<u32>,
}

/// The work that results from one event.
struct Work<A: Author> {
    batch: Batch,
    /// Whether the batch has to be fsynced.
    sync: bool,
    /// The positions of the proposals that wait for the batch's commit.
    storing: Vec<u32>,
    /// The positions of the proposals that have to leave the note.
    voiding: Vec<u32>,
    /// The drafts that two voters have chosen, by their first keys, for each of those voters.
    seconded: SmallVec<[(u16, Vec<u64>); 2]>,
    released: Vec<OpenKey>,
    actions: A::Actions,
}

/// The note of the drafts that may still take effect.
fn note_of<A: Author>(proposals: &[Proposal<A>]) -> Option<Bytes> {
    let is_live = |one: &&Proposal<A>| one.writes() && (one.machine.is_open() || one.machine.stage() == Stage::Storing);
    let bytes =
        |one: &Proposal<A>| NOTE_BYTES_PER_DRAFT + usize::from(one.logs_writes) * size_of_writes(&one.draft.writes);
    let note = Vec::with_capacity(proposals.iter().filter(is_live).map(bytes).sum());
    let note = proposals.iter().filter(is_live).fold(note, |note, one| append(note, &one.noted()));
    (!note.is_empty()).then(|| note.into())
}

/// Builds the frame of each voter.
fn frames<A: Author>(setting: &Setting<A>, proposals: &[Proposal<A>], shared: &Offers) -> SmallVec<[Frame; 2]> {
    type Part = (u16, Requests, Offers, Vec<u32>);
    let mut parts = SmallVec::<[Part; 2]>::new();
    for (at, proposal) in (0..).zip(proposals) {
        for node in proposal.machine.votes().nodes() {
            let part = parts.iter().position(|part| part.0 == node).unwrap_or_else(|| {
                parts.push((node, Requests::default(), shared.clone(), Vec::new()));
                parts.len() - 1
            });
            let (_, requests, offers, positions) = &mut parts[part];
            offers.terms.push(proposal.add_offer(requests));
            positions.push(at);
        }
    }
    let frame = |(node, requests, offers, positions): Part| {
        let mut body = requests.into_body();
        previous_release::put_offers(&mut body, &offers, setting.view.node(node).link.as_deref());
        Frame { node, body, positions }
    };
    parts.into_iter().map(frame).collect()
}

/// Logging and offering.
impl<A: Author> Round<A> {
    /// Logs and offers some drafts. The voters get the elements that they have popped too.
    pub fn start(
        setting: Setting<A>,
        mut proposals: Vec<Proposal<A>>,
        turn: Option<TakeoverGuard>,
        pops: Vec<(Pop, Bytes)>,
    ) {
        let (participant, view) = (setting.participant.clone(), &*setting.view);
        let (replica, number) = (&participant.replica, random_u64());
        let last = replica.clock.last();
        proposals.iter_mut().for_each(|proposal| proposal.draft.last = last);
        let writers = || proposals.iter().filter(|proposal| proposal.writes());
        let (note, sync) = (note_of(&proposals), writers().any(|proposal| proposal.sync));
        let logs_writes = writers().all(|proposal| proposal.logs_writes);
        let needs_fsync = note.is_some() && (sync || replica.store().fsync() == Fsync::Always);
        let membership = &participant.peers.membership;
        // In these databases, a voter goes on writing when it is cut off, and would then overlook a draft that it only holds.
        let writes_in_a_cut = |key: &StorageKey| {
            let policy = view.policy_of(key);
            (view.has_regions() && view.is_regional(policy)) || membership.is_best_effort(view, key.database(), policy)
        };
        let is_early = needs_fsync
            && logs_writes
            && !writers().any(|proposal| writes_in_a_cut(proposal.key()))
            && previous_release::is_confirmed(membership);
        let offers = Offers {
            early_round: is_early.then_some(number),
            is_transaction: A::IS_TRANSACTION,
            started: setting.id.timestamp,
            last,
            terms: Vec::new(),
            pops,
        };
        let frames = frames(&setting, &proposals, &offers);
        let mut left_out = Unasked::new();
        for proposal in writers().filter(|proposal| proposal.machine.votes().nodes().count() < 2) {
            left_out.extend(unasked(view, proposal.key(), frames.iter().map(|frame| frame.node)));
            left_out.sort_unstable();
            left_out.dedup();
        }
        let may_vote = |node: usize| participant.first_homes.voter_contact(view, node as u16) != Contact::Skipped;
        let has_reserves = left_out.iter().filter_map(|tag| view.index_of_tag(*tag)).any(may_vote);
        let note_key = note.is_some().then(|| round_note_key(number, &left_out));
        let state = Mutex::new(State { proposals, turn, note_key: note_key.clone(), early_fsync: None });
        let (sent, runtime) = (Instant::now(), Handle::current());
        let round = Arc::new(Round { setting, number, logs_writes, sync, has_reserves, sent, runtime, state });
        let Some(note_key) = note_key else { return round.offer(frames, true) };

        let waits_for_fsync = needs_fsync && !is_early;
        let wait_max = if waits_for_fsync { participant.peers.request_timeout() } else { LOG_WAIT_MAX };
        participant.log_queue.add(sent + wait_max, Arc::<Self>::downgrade(&round));
        let (mut batch, waiting) = (if is_early { Batch::background() } else { Batch::new() }, round.clone());
        participant.put_note(&mut batch, note_key, note);
        replica.submit(batch, sync && !is_early, move |logged| {
            waiting.setting.participant.log_queue.remove(&*waiting);
            match logged {
                Ok(_) => waiting.offer(frames, !is_early),
                Err(_) => waiting.step_all(OWN_DISK, Event::NotLogged),
            }
        });
        if is_early {
            replica.submit(Batch::barrier(), sync, move |synced| {
                round.synced(synced.ok().map(|committed| committed.fsync_us))
            });
        }
    }

    /// Sends the first offers.
    fn offer(self: &Arc<Self>, frames: SmallVec<[Frame; 2]>, has_voted: bool) {
        let (_runtime, mut state) = (self.runtime.enter(), self.state.lock());
        // The drafts leave their first stage together, so either all of them were given up meanwhile, or none.
        if state.proposals.iter().any(|proposal| proposal.machine.stage() != Stage::Logging) {
            return;
        }

        for proposal in &mut state.proposals {
            proposal.machine.step(Event::Logged { has_voted });

            if has_voted {
                proposal.fence();
            }
        }
        let bytes = state.proposals.iter().map(|proposal| size_of_writes(&proposal.draft.writes)).sum();
        let early_fsync = state.early_fsync.take();
        drop(state);
        let (time, now) = (self.setting.participant.peers.time_for(bytes), Instant::now());
        for Frame { node, body, positions } in frames {
            let round = self.clone();
            let done = move |result: Result<Bytes, CallError>| round.responded((node, now), &positions, result);
            match &self.setting.view.node(node).link {
                Some(link) => link.call_from(now, body, time, Box::new(done)),
                None => done(Err(CallError::NotSent)),
            }
        }
        if self.has_reserves {
            self.settle_if_unanswered();
        }
        early_fsync.into_iter().for_each(|synced| self.synced(synced));
    }

    /// Handles the end of the fsync of a note that is offered early. It counts only once the note is known to be logged.
    fn synced(self: &Arc<Self>, synced: Synced) {
        let mut state = self.state.lock();
        if state.proposals.iter().any(|proposal| proposal.machine.stage() == Stage::Logging) {
            state.early_fsync = Some(synced);
            return;
        }
        drop(state);
        match synced {
            Some(fsync_us) => self.vote(fsync_us),
            None => self.step_all(OWN_DISK, Event::Synced(false)),
        }
    }

    /// Casts this node's vote on early offers.
    fn vote(self: &Arc<Self>, fsync_us: u64) {
        let mut nodes = SmallVec::<[u16; 4]>::new();
        for proposal in self.state.lock().proposals.iter().filter(|one| one.writes() && one.machine.is_open()) {
            proposal.fence();
            for node in proposal.machine.holders() {
                nodes.extend((!nodes.contains(&node)).then_some(node));
            }
        }
        nodes.into_iter().for_each(|node| self.second(node, None));
        self.step_all(Cause::Own { fsync_us }, Event::Synced(true));
    }

    fn second(&self, node: u16, drafts: Option<Vec<u64>>) {
        if let Some(link) = &self.setting.view.node(node).link {
            link.tell(SecondVote { round: self.number, drafts }.body());
        }
    }

    /// Handles a voter's votes on the proposals at `positions`, or the failure of the call.
    fn responded(self: &Arc<Self>, (node, sent): (u16, Instant), positions: &[u32], result: Result<Bytes, CallError>) {
        let (Node { health, tag, .. }, now) = (self.setting.view.node(node), Instant::now());
        match &result {
            Ok(_) => health.answered(),
            Err(CallError::Late) => health.late(),
            Err(_) => {}
        }
        if matches!(result, Ok(_) | Err(CallError::Late)) {
            health.heard(now - sent);
        }
        // A node that is still starting sends an empty response.
        let missing =
            if matches!(result.as_deref(), Ok([]) | Err(CallError::NotSent)) { Vote::Deferred } else { Vote::Unknown };
        let mut responses =
            result.ok().and_then(|body| read_responses(&body, positions.len()).ok()).into_iter().flatten();
        self.event(positions, &[Cause::Peer(*tag, Some(now))], &mut |proposal| {
            let Some(response) = responses.next() else { return Event::Voted(node, missing) };
            let vote = vote_of(&response);
            if matches!(vote, Vote::Deferred | Vote::Refused) {
                self.note_refusal(proposal, &response, now - sent);
            }
            Event::Voted(node, vote)
        });
    }

    /// Stops drafting a key for a while if its next draft would probably be refused too.
    fn note_refusal(&self, proposal: &Proposal<A>, response: &Response, round_trip: Duration) {
        let participant = &self.setting.participant;
        let (gate, key) = (&participant.locks.drafts, proposal.key().token());
        participant.drafts_refused.fetch_add(1, Relaxed);
        tracing::debug!(key = ?proposal.key(), ?response, "a voter has refused a draft");
        let is_lasting = match response {
            Response::Refused(Refusal::Ahead) => gate.differs_again(key, Instant::now(), round_trip),
            // Transactions with locks would cause more of these refusals.
            _ => !A::IS_TRANSACTION,
        };
        if is_lasting {
            gate.suspend(key, participant.peers.round_trip());
        }
        if let Response::Behind(watermark) = response {
            participant.replica.pass(*watermark);
        }
    }
}

/// Carrying out the decisions.
impl<A: Author> Round<A> {
    /// Passes an event of this node's own to one proposal, and returns its effects.
    fn step(self: &Arc<Self>, at: u32, event: Event<'_>) -> Effects {
        self.event(&[at], &[OWN_DISK], &mut |_| event)
    }

    /// Passes an event of this node's own to all proposals.
    fn step_all(self: &Arc<Self>, cause: Cause, event: Event<'_>) {
        let positions: SmallVec<[u32; 16]> = (0..self.state.lock().proposals.len() as u32).collect();
        self.event(&positions, &[cause], &mut |_| event);
    }

    /// Passes events to some proposals, and performs the resulting I/O after releasing the lock. Returns the effects of
    /// the last event.
    fn event<'a>(
        self: &Arc<Self>,
        positions: &[u32],
        causes: &[Cause],
        event: &mut dyn FnMut(&Proposal<A>) -> Event<'a>,
    ) -> Effects {
        let (_runtime, participant) = (self.runtime.enter(), &self.setting.participant);
        let batch = if self.logs_writes { Batch::background() } else { Batch::new() };
        let (storing, voiding, seconded, released, actions) = Default::default();
        let mut work = Work { batch, sync: false, storing, voiding, seconded, released, actions };
        let (mut effects, mut state) = (Effects::default(), self.state.lock());
        let State { proposals, note_key, turn, .. } = &mut *state;
        let is_storing = |proposal: &Proposal<A>| proposal.machine.stage() == Stage::Storing;
        let was_storing = note_key.is_some() && proposals.iter().any(is_storing);
        for &at in positions {
            let proposal = &mut proposals[at as usize];
            let event = event(proposal);
            effects = self.apply(proposal, at, event, &mut work);
        }
        // Another thread may not have submitted its batch yet, and the note must outlast that.
        let is_needed = |_: &mut Bytes| {
            proposals.iter().any(|one| one.writes() && one.machine.is_open())
                || (was_storing && proposals.iter().any(is_storing))
        };
        if !work.voiding.is_empty() {
            let (key, note) = (note_key.clone().expect("an open draft has a note"), note_of(proposals));
            note_key.take_if(|_| note.is_none());
            self.void(key, note, std::mem::take(&mut work.voiding));
        } else if let Some(key) = note_key.take_if(|key| !is_needed(key)) {
            participant.put_note(&mut work.batch, key, None);
        }
        turn.take_if(|_| !proposals.iter().any(A::is_awaited));
        drop(state);

        let Work { batch, sync, storing, seconded, released, actions, .. } = work;
        for (node, mut drafts) in seconded {
            drafts.sort_unstable();
            self.second(node, Some(drafts));
        }
        if !storing.is_empty() {
            let (round, cause) = (self.clone(), causes[0]);
            participant.replica.submit(batch, sync, move |result| {
                let own = Cause::Own { fsync_us: result.as_ref().map_or(0, |committed| committed.fsync_us) };
                let causes = if round.logs_writes { &[cause][..] } else { &[cause, own] };
                round.event(&storing, causes, &mut |_| Event::Stored(result.is_ok()));
            });
        } else {
            drop(batch);
        }
        drop(released);
        A::perform(&self.setting, actions, causes);
        effects
    }

    /// Passes an event to a draft, and performs those of its effects that need no message.
    fn apply(self: &Arc<Self>, proposal: &mut Proposal<A>, at: u32, event: Event<'_>, work: &mut Work<A>) -> Effects {
        let (effects, participant) = (proposal.machine.step(event), &self.setting.participant);
        if effects.loses_vote {
            self.lose(proposal);
        }
        if effects.polls {
            self.start_settling(at);
        }
        work.voiding.extend(effects.voids.then_some(at));
        let mut is_refused = false;
        if let Some(outcome) = effects.outcome {
            if proposal.machine.stage() == Stage::Storing {
                is_refused = !self.store(proposal, work);
                work.storing.extend((!is_refused).then_some(at));
            }
            let is_certain = outcome != Outcome::Unknown && !proposal.machine.is_unchecked();
            participant.ledger.end_draft(&proposal.draft.records, is_certain.then_some(outcome == Outcome::Committed));
            work.released.extend(proposal.keys.drain(..));
        }
        A::advance(proposal, &self.setting, &effects, &mut work.actions);
        if is_refused {
            self.apply(proposal, at, Event::Stored(false), work);
        }
        effects
    }

    /// Stores a committed draft. Returns false if the store has refused it.
    fn store(&self, proposal: &mut Proposal<A>, work: &mut Work<A>) -> bool {
        let is_unchecked = proposal.machine.is_unchecked();
        if is_unchecked {
            assert!(work.batch.is_empty(), "a claim concerns one draft");
            work.batch = Batch::new();
        }
        work.sync |= proposal.sync && (is_unchecked || !self.logs_writes);
        if !proposal.machine.has_voted() {
            proposal.fence();
            for node in proposal.machine.holders() {
                let token = proposal.key().token().0;
                match work.seconded.iter_mut().find(|(other, _)| *other == node) {
                    Some((_, drafts)) => drafts.push(token),
                    None => work.seconded.push((node, vec![token])),
                }
            }
        }
        proposal.author.store(&self.setting, &proposal.draft, &mut work.batch)
    }

    /// Records that a voter may have a draft that this node lacks.
    fn lose(&self, proposal: &Proposal<A>) {
        let Setting { participant, view, epoch, .. } = &self.setting;
        if !is_broken(Mutation::AbandonedDraftKeepsActor) {
            participant.replica.retire_all_actors();
        }
        let unasked = unasked(view, proposal.key(), proposal.machine.holders()).collect();
        participant.lose_draft(proposal.noted().into_owned(), unasked, epoch.clone());
    }

    /// Replaces the note with one that lacks the refused drafts. The caller holds the lock, which keeps the log in order.
    fn void(self: &Arc<Self>, key: Bytes, note: Option<Bytes>, positions: Vec<u32>) {
        let (participant, round, (report, logged)) = (&self.setting.participant, self.clone(), oneshot::channel());
        let mut batch = Batch::background();
        participant.put_note(&mut batch, key, note);
        let sync = !is_broken(Mutation::RefusedDraftKeepsNote);
        participant.replica.submit(batch, sync, move |result| _ = report.send(result.is_ok()));
        let limit = participant.peers.request_timeout();
        self.runtime.spawn(boxed(async move {
            let is_void = timeout(limit, logged).await == Ok(Ok(true));
            round.event(&positions, &[], &mut |_| Event::Voided(is_void));
        }));
    }
}

impl<A: Author> Waiting for Round<A> {
    fn give_up(self: Arc<Self>) {
        let positions = Vec::from_iter(0..self.state.lock().proposals.len() as u32);
        let is_logging = |proposal: &Proposal<A>| proposal.machine.stage() == Stage::Logging;
        self.event(&positions, &[OWN_DISK], &mut |one| {
            if is_logging(one) { Event::Interrupted } else { Event::Overdue }
        });
    }
}

impl<A: Author> Drop for Round<A> {
    fn drop(&mut self) {
        // After a panic or during a shutdown, a voter may have accepted a draft that was never decided.
        for mut proposal in std::mem::take(&mut self.state.get_mut().proposals) {
            if proposal.machine.is_open() && proposal.machine.step(Event::Interrupted).loses_vote {
                self.lose(&proposal);
                self.setting.participant.ledger.end_draft(&proposal.draft.records, None);
            }
        }
    }
}
