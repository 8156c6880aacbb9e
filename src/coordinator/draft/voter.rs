//! Votes on the [first offers](crate::dynamo::message::offers) of other nodes, and holds the early ones until a second vote
//! [chooses](crate::dynamo::draft::holder) them.
//!
//! # Contract
//! - A draft is accepted only if all its keys are unused and equal their bases, including those that it only reads. A locked
//!   key is refused, because the transaction may be waiting for this draft at the first home node.
//! - All writes of a draft are stored in one record of the log, and no read sees only some of them.
//! - A draft that gets no second vote in time, or that the store refuses, becomes a
//!   [lost draft](crate::coordinator::transaction::participant::lost_drafts).

use super::gate::OpenKey;
use crate::coordinator::forwards::Forwards;
use crate::coordinator::request::placement::homes;
use crate::coordinator::transaction::locks::Pass;
use crate::coordinator::transaction::participant::lost_drafts::round_note_key;
use crate::coordinator::transaction::participant::{Participant, QUEUE_WAIT};
use crate::coordinator::transaction::scope::lock_token;
use crate::domain::causality::{Hlc, NodeTag};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::{StorageKey, Token};
use crate::domain::object::digest::Digest;
use crate::domain::object::gc::GcBounds;
use crate::domain::object::patch::is_patch;
use crate::dynamo::draft::holder::{Event, Holder, Stage, Storing};
use crate::dynamo::draft::voting::Obstacles;
use crate::dynamo::message::data::{Refusal, Request, Response, responses_body};
use crate::dynamo::message::offers::{Offers, SecondVote, Terms};
use crate::dynamo::message::transaction::{GroupId, LoggedDraft, NewState, Record, Write, append};
use crate::dynamo::transaction::receipt::{Receipt, Written};
use crate::peer::listener::Responder;
use crate::replica::gc::in_flight::EpochGuard;
use crate::replica::serve::{self, Serving};
use crate::runtime::env::spawn;
use crate::runtime::memory_budget::BUDGETED_BYTES_MIN;
use crate::runtime::memory_budget::policy::Lane;
use crate::runtime::offload::{self, SLOW_COPY_BYTES};
use crate::storage::commit::batch::Batch;
use crate::storage::commit::paged::deltas::IndexState;
use bytes::Bytes;
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

/// The longest wait of a plain write for a transaction that has voted to release its lock.
const FENCE_WAIT_MAX: Duration = Duration::from_millis(5);

/// How long this node waits for a second vote after its own, in addition to three round trips.
const SECOND_VOTE_WAIT: Duration = Duration::from_millis(50);

/// How often the held drafts are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The most second votes that are kept for offers that have not arrived. Forgetting one costs a recovery.
const UNMATCHED_MAX: usize = 1024;

/// A drafter, and the number of its round.
type RoundId = (NodeTag, u64);

/// This node as a voter.
pub struct Voter {
    participant: Arc<Participant>,
    forwards: Arc<Forwards>,
    state: Mutex<State>,
    has_rounds: Notify,
}

#[derive(Default)]
struct State {
    /// The rounds with a draft that is not [done](Stage::Done). Their drafters bound their number.
    rounds: BTreeMap<RoundId, HeldRound>,
    /// The rounds whose drafters have voted, and whose offers this node has not seen.
    unmatched: BTreeSet<RoundId>,
}

struct HeldRound {
    drafts: Vec<Held>,
    /// The note's key, until all drafts have released their keys. Each batch that has to precede the note's removal
    /// holds a clone until it is submitted.
    note_key: Option<Arc<Bytes>>,
    is_transaction: bool,
    voted_at: Option<Instant>,
    epoch: EpochGuard,
}

/// An accepted draft that has not been stored yet.
struct Held {
    draft: Arc<LoggedDraft>,
    /// Its keys, each with whether it is written.
    keys: SmallVec<[(OpenKey, bool); 1]>,
    may_acknowledge: bool,
    machine: Holder,
}

impl Held {
    fn fence(&self) {
        self.keys.iter().filter(|(_, is_written)| *is_written).for_each(|(key, _)| key.fence());
    }
}

/// The keys in a frame, with their bases.
fn bases(requests: &[Request]) -> impl Iterator<Item = (&StorageKey, Digest)> + Clone + Send {
    requests
        .iter()
        .filter_map(|request| if let Request::Read { key, known } = request { Some((key, *known)) } else { None })
}

fn keys(requests: &[Request]) -> impl Iterator<Item = &StorageKey> + Clone + Send {
    bases(requests).map(|(key, _)| key)
}

/// Splits off the requests of a draft with this many keys.
fn take_draft<'a>(requests: &mut &'a mut [Request], keys: usize) -> &'a mut [Request] {
    let mut starts = (0..).zip(requests.iter()).filter(|(_, request)| matches!(request, Request::Read { .. }));
    let end = starts.nth(keys).map_or(requests.len(), |(at, _)| at);
    requests.split_off_mut(..end).expect("the end is within the slice")
}

/// Voting.
impl Voter {
    pub fn new(participant: Arc<Participant>, forwards: Arc<Forwards>) -> Arc<Voter> {
        Arc::new(Voter { participant, forwards, state: Mutex::default(), has_rounds: Notify::new() })
    }

    /// Loads the keys of a frame, and then votes.
    pub fn serve(self: &Arc<Self>, from: NodeTag, requests: Vec<Request>, offers: Offers, mut responder: Responder) {
        let Participant { replica, locks, peers, .. } = &*self.participant;
        let reading = replica.fetch_ahead(keys(&requests));
        let is_cold = |key: &StorageKey| replica.has_index(key) && replica.index_state(key) == IndexState::Cold;
        // A transaction replies just before it unlocks its keys here. Its client's next write waits for the unlock, unless
        // that would delay other writes.
        let tokens = || keys(&requests).map(|key| lock_token(&peers.glance(), from, key));
        let is_alone = || offers.is_transaction || keys(&requests).count() == 1;
        let is_fenced = locks.are_in_use() && is_alone() && locks.is_fenced(tokens(), replica.clock.now_ms());
        let unlocked = is_fenced.then(|| locks.request_read(&Vec::from_iter(tokens()), replica.clock.now_ms()));
        let is_large = requests.iter().any(|request| {
            matches!(request, Request::Write { object, .. } if request.expanded_bytes().unwrap_or(object.len()) >= SLOW_COPY_BYTES)
        });
        if !is_fenced && !is_large && reading.is_none() && !keys(&requests).any(is_cold) {
            return self.vote(from, requests, offers, responder);
        }
        let (voter, epoch) = (self.clone(), replica.in_flight.enter());
        spawn(async move {
            let (_epoch, replica) = (epoch, &voter.participant.replica);
            if let Some(unlocked) = unlocked {
                drop(
                    timeout(if offers.is_transaction { QUEUE_WAIT } else { FENCE_WAIT_MAX }, unlocked.granted()).await,
                );
            }
            if let Some(reading) = reading {
                let _ = reading.await;
            }
            for key in keys(&requests).filter(|key| replica.has_index(key)) {
                responder.with_progress(replica.load_index(key)).await;
            }
            offload::run_if(is_large, || voter.vote(from, requests, offers, responder));
        });
    }

    fn vote(self: &Arc<Self>, from: NodeTag, mut requests: Vec<Request>, offers: Offers, responder: Responder) {
        let participant = &*self.participant;
        let (replica, epoch, view) =
            (&participant.replica, participant.replica.in_flight.enter(), participant.peers.view());
        let id = GroupId { timestamp: offers.started, executor: from };
        let round =
            offers.early_round.map(|number| (from, number)).filter(|id| !self.state.lock().unmatched.remove(id));
        let expanded =
            requests.iter().filter_map(Request::expanded_bytes).max().filter(|bytes| *bytes >= BUDGETED_BYTES_MIN);
        let memory = expanded.map(|bytes| participant.memory.holder(Lane::Replica).try_overdraw(bytes as u64));
        let terms = serve::Terms { takes_patches: !matches!(memory, Some(None)), ..serve::Terms::of(&view.policies) };
        let sync = requests
            .iter()
            .any(|one| matches!(one, Request::Write { sync: true, .. } | Request::WriteChanges { sync: true, .. }));
        let is_admitted = match keys(&requests).next() {
            Some(key) if offers.is_transaction => participant.admits_draft(id, key),
            _ => round.is_none() || replica.is_writable(),
        };
        let mut ballot = Ballot {
            voter: self,
            id,
            last: offers.last,
            now_ms: replica.clock.now_ms(),
            is_unsure: participant.is_unsure(),
            is_transaction: offers.is_transaction,
            serving: Serving::new(replica, offers.terms.len(), true, terms),
            has_stored_early: false,
        };
        let (mut rest, mut all_terms) = (&mut requests[..], offers.terms.into_iter());
        let (mut held, mut stored, mut count) = (Vec::new(), Vec::new(), 0);
        while !rest.is_empty() {
            let terms = all_terms.next().unwrap_or_default();
            let draft = take_draft(&mut rest, terms.more_keys as usize + 1);
            let accepted = match draft {
                _ if !is_admitted => Err(Refusal::Unwritable),
                [Request::Read { key, known }, write] if round.is_none() && !offers.is_transaction => {
                    ballot.store_plain(key, *known, write, &terms).map(|()| true)
                }
                _ => ballot.hold(draft, &terms).map(|one| match one {
                    Some(one) if round.is_none() => ballot.store(one, sync, &epoch),
                    one => {
                        ballot.serving.respond(if one.is_some() {
                            Response::Applied { durable: false }
                        } else {
                            Response::Same
                        });
                        held.extend(one);
                        false
                    }
                }),
            };
            match accepted {
                Ok(is_stored) => stored.extend((is_stored && !terms.records.is_empty()).then_some((count, terms))),
                Err(Refusal::Behind) => ballot.serving.respond(Response::Behind(replica.collectable_up_to())),
                Err(refusal) => ballot.serving.respond(Response::Refused(refusal)),
            }
            count += 1;
        }
        let (mut serving, is_transaction) = (ballot.serving, offers.is_transaction);
        let held = round.filter(|_| !held.is_empty()).map(|round| {
            let note = held.iter().fold(Vec::new(), |note, one: &Held| append(note, &*one.draft));
            let note_key = Arc::new(round_note_key(round.1, &[]));
            participant.put_note(serving.batch(sync), Bytes::clone(&note_key), Some(note.into()));
            self.keep(
                round,
                HeldRound { drafts: held, note_key: Some(note_key.clone()), is_transaction, voted_at: None, epoch },
            );
            (round, note_key)
        });
        let first_key = keys(&requests).next().filter(|_| is_transaction).cloned();
        let (voter, runtime, round) = (self.clone(), Handle::current(), held.as_ref().map(|(round, _)| *round));
        serving.commit(move |votes, _| {
            let (_runtime, _memory) = (runtime.enter(), memory);
            let body = responses_body(&votes);
            if let Some(round) = round {
                let is_synced = !votes.contains(&Response::Refused(Refusal::Storage));
                return voter.step(round, Event::Synced(is_synced), &|_| true, || responder.send(body));
            }
            for (at, terms) in &stored {
                let is_known = votes[*at] != Response::Refused(Refusal::Storage);
                let has_run = is_known.then_some(matches!(votes[*at], Response::Applied { .. }));
                voter.participant.ledger.end_draft(&terms.records, has_run);
            }
            responder.send(body);
            stored.retain(|(at, terms)| terms.may_acknowledge && matches!(votes[*at], Response::Applied { .. }));
            voter.acknowledge(id, first_key.as_ref(), stored.iter().flat_map(|(_, terms)| terms.records.iter()));
        });
        held.into_iter().for_each(|(_, note_key)| self.release_note(note_key));
    }

    /// Replies to this node's own clients among some records. `first_key` is given for a transaction.
    fn acknowledge<'a>(&self, id: GroupId, first_key: Option<&StorageKey>, records: impl Iterator<Item = &'a Record>) {
        let mut records = records.peekable();
        let receipt = first_key.filter(|_| records.peek().is_some()).and_then(|key| {
            let view = self.participant.peers.glance();
            let homes = homes(&view, key, 3).map(|node| view.node(node).tag).collect();
            Receipt::new(id, &[Written { homes, voters: 3, w: 2 }])
        });
        self.forwards.take_records(id.executor, records, receipt.as_ref());
    }

    /// Makes a draft's writes visible together. Returns false if the store has refused one.
    fn merge(&self, batch: &mut Batch, writes: &[Write]) -> bool {
        self.participant.replica.merge_draft(batch, writes, &self.participant.peers.glance().policies)
    }
}

/// The votes on one frame.
struct Ballot<'a> {
    voter: &'a Arc<Voter>,
    /// The drafter, and a timestamp below those of its drafts.
    id: GroupId,
    last: Hlc,
    now_ms: u64,
    is_unsure: bool,
    is_transaction: bool,
    serving: Serving<'a>,
    /// Whether the drafter's earlier drafts have already been asked to make way.
    has_stored_early: bool,
}

impl<'a> Ballot<'a> {
    /// Opens a key, unless something stands in the draft's way. The pass keeps transactions from locking it meanwhile.
    fn open(&mut self, key: &StorageKey, base: Digest, terms: &Terms) -> Result<(OpenKey, Pass<'a>), Refusal> {
        let (Participant { locks, peers, .. }, from) = (&*self.voter.participant, self.id.executor);
        let ignores_locks = is_broken(Mutation::DraftIgnoresLock) || is_broken(Mutation::PlainWriteIgnoresLock);
        let tokens = std::iter::once(key).filter(|_| !ignores_locks).map(|key| lock_token(&peers.glance(), from, key));
        let pass = locks.try_pass(tokens).ok_or(Refusal::Locked)?;
        let mut open = locks.drafts.try_hold(key.token(), from, base);
        if open.is_none() && !std::mem::replace(&mut self.has_stored_early, true) {
            self.voter.make_way(from);
            open = locks.drafts.try_hold(key.token(), from, base);
        }
        let is_late = terms.cutoff_ms.is_some_and(|at_ms| at_ms <= self.now_ms);
        Obstacles { is_late, is_taken: open.is_none(), is_unsure: self.is_unsure, is_withdrawn: false }.check()?;
        Ok((open.ok_or(Refusal::Locked)?, pass))
    }

    /// Checks that this node's copy has a digest, or will have it after garbage collection. The drafter may have collected
    /// its own copy a moment earlier.
    fn check_base(&self, key: &StorageKey, base: Digest, gc_watermark: Hlc) -> Result<(), Refusal> {
        let replica = &self.voter.participant.replica;
        let collected = || {
            let (gc_watermark, never) = (gc_watermark.max(replica.gc_watermark()), Hlc(0));
            let drift_ms_max = replica.clock.drift_ms_max();
            let mut copy = replica.peek_as_home(key).ok()?.into_metadata();
            copy.collect_garbage(&GcBounds {
                gc_watermark,
                drift_ms_max,
                is_member: &|_| false,
                ids_from: never,
                settled: never,
            });
            Some(copy.digest(key))
        };
        let has_base =
            replica.digest_as_home(key, 0)? == base || (!replica.has_index(key) && collected() == Some(base));
        if has_base || is_broken(Mutation::DraftBaseUnchecked) { Ok(()) } else { Err(Refusal::Ahead) }
    }

    /// Stores a plain write that comes with its drafter's vote. Unlike a note, it may have any size.
    fn store_plain(
        &mut self,
        key: &StorageKey,
        base: Digest,
        write: &mut Request,
        terms: &Terms,
    ) -> Result<(), Refusal> {
        let (_open, participant) = (self.open(key, base, terms)?, &self.voter.participant);
        if matches!(write, Request::Write { object, .. } if participant.replica.is_slow_to_merge(key, object)) {
            return Err(Refusal::Large);
        }
        let admit = || participant.ledger.admit(&terms.records, None).is_ok();
        if !self.serving.try_accept(write, base, self.now_ms, &admit) {
            self.check_base(key, base, Hlc(0))?;
            admit().then_some(()).ok_or(Refusal::Unwritable)?;
            self.serving.run(write);
        }
        Ok(())
    }

    /// Accepts a draft without storing it. Returns `None` if it changes nothing.
    fn hold(&mut self, requests: &[Request], terms: &Terms) -> Result<Option<Held>, Refusal> {
        let participant = &self.voter.participant;
        let (bases, mut keys) =
            (Vec::from_iter(bases(requests).map(|(key, base)| (key.clone(), base))), SmallVec::new());
        let written = requests.len() - bases.len();
        let mut tokens = SmallVec::<[Token; 8]>::new();
        for (at, (key, base)) in bases.iter().enumerate() {
            // The same name has the same token in all databases.
            if !tokens.contains(&key.token()) {
                tokens.push(key.token());
                keys.push((self.open(key, *base, terms)?.0, at < written));
            }
        }
        let writes = requests.iter().filter(|request| !matches!(request, Request::Read { .. }));
        let mut writes = writes.map(write_in).collect::<Result<SmallVec<[Write; 1]>, _>>()?;
        let gc_watermark = writes.iter().map(|write| write.gc_watermark).max().unwrap_or_default();
        bases.iter().try_for_each(|(key, base)| self.check_base(key, *base, gc_watermark))?;
        // A key that is written is fsynced with this draft.
        bases[written..].iter().for_each(|(key, _)| self.serving.note_read(key));
        if writes.is_empty() {
            return Ok(None);
        }
        if self.id.timestamp < participant.replica.collectable_up_to() {
            return Err(Refusal::Behind);
        }
        writes.iter_mut().try_for_each(|write| self.expand(write))?;
        participant.ledger.admit(&terms.records, None).map_err(|_| Refusal::Unwritable)?;
        let draft = LoggedDraft {
            id: self.id,
            last: self.last,
            bases,
            cutoff_ms: terms.cutoff_ms.unwrap_or(u64::MAX),
            writes: writes.into_iter().collect(),
            records: terms.records.clone(),
        };
        Ok(Some(Held {
            draft: Arc::new(draft),
            keys,
            may_acknowledge: terms.may_acknowledge,
            machine: Holder::default(),
        }))
    }

    /// Replaces a patch with the state that it stands for, because repair may change its base before it is stored.
    fn expand(&self, write: &mut Write) -> Result<(), Refusal> {
        let replica = &self.voter.participant.replica;
        if write.is_patch() {
            *write = replica.expand_write(write).ok_or(Refusal::Lacks)?;
        }
        let NewState::Object(object) = &mut write.state else { return Ok(()) };
        if is_patch(object) {
            *object = replica.expand(&write.key, object).ok_or(Refusal::Lacks)?;
        }
        let is_slow = match self.is_transaction {
            true => replica.replaces_large_collection(write),
            false => replica.is_slow_to_merge(&write.key, object),
        };
        if is_slow { Err(Refusal::Large) } else { Ok(()) }
    }

    /// Stores a draft that comes with its drafter's vote. Returns false if a recovery has to complete it.
    fn store(&mut self, held: Held, sync: bool, epoch: &EpochGuard) -> bool {
        held.fence();
        let is_stored = self.voter.merge(self.serving.batch(sync), &held.draft.writes);
        if !is_stored {
            self.voter.participant.lose_draft(LoggedDraft::clone(&held.draft), Default::default(), epoch.clone());
        }
        self.serving.respond(if is_stored {
            Response::Applied { durable: false }
        } else {
            Response::Refused(Refusal::Storage)
        });
        is_stored
    }
}

fn write_in(request: &Request) -> Result<Write, Refusal> {
    let (state, gc_watermark) = match request {
        Request::Write { object, gc_watermark, .. } => (NewState::Object(object.clone()), *gc_watermark),
        Request::WriteChanges { changes, gc_watermark, .. } => (NewState::Changes(changes.clone()), *gc_watermark),
        _ => return Err(Refusal::Malformed),
    };
    Ok(Write { key: request.key().clone(), state, gc_watermark })
}

/// Holding the drafts that were offered early.
impl Voter {
    fn keep(&self, id: RoundId, mut round: HeldRound) {
        let mut state = self.state.lock();
        if state.unmatched.remove(&id) {
            round.drafts.iter_mut().for_each(|held| _ = held.machine.step(Event::Seconded));
        }
        state.rounds.insert(id, round);
        if state.rounds.len() == 1 {
            self.has_rounds.notify_one();
        }
    }

    /// Takes a drafter's notice that another node has voted.
    pub fn second(self: &Arc<Self>, from: NodeTag, SecondVote { round, drafts }: SecondVote) {
        let mut state = self.state.lock();
        // A small notice can overtake a large offer, or one whose keys are being loaded.
        if drafts.is_none() && !state.rounds.contains_key(&(from, round)) {
            if state.unmatched.len() >= UNMATCHED_MAX {
                state.unmatched.clear();
            }
            state.unmatched.insert((from, round));
            return;
        }
        drop(state);
        let is_named = |draft: &LoggedDraft| {
            drafts.as_ref().is_none_or(|all| all.binary_search(&draft.bases[0].0.token().0).is_ok())
        };
        self.step((from, round), Event::Seconded, &is_named, || ());
    }

    /// Stores a node's chosen drafts ahead of their fsyncs, so that this node's slow disk does not hold up their keys.
    fn make_way(self: &Arc<Self>, drafter: NodeTag) {
        for id in self.rounds_where(|(node, _), _| node == drafter) {
            self.step(id, Event::Overtaken, &|_| true, || ());
        }
    }

    /// Stops waiting for the second vote on a key's draft, because another node is already recovering one.
    pub fn stop_waiting(self: &Arc<Self>, key: &StorageKey) {
        let is_named = |draft: &LoggedDraft| draft.writes[0].key == *key;
        for id in self.rounds_where(|_, round| round.drafts.iter().any(|held| is_named(&held.draft))) {
            self.step(id, Event::Overdue, &is_named, || ());
        }
    }

    /// Hands the drafts whose second votes are overdue to recovery. It never returns.
    pub async fn watch(self: &Arc<Self>) {
        loop {
            if self.state.lock().rounds.is_empty() {
                self.has_rounds.notified().await;
            }
            sleep(POLL_INTERVAL).await;
            let patience = SECOND_VOTE_WAIT + 3 * self.participant.peers.round_trip();
            for id in self.rounds_where(|_, round| round.voted_at.is_some_and(|at| at.elapsed() >= patience)) {
                self.step(id, Event::Overdue, &|_| true, || ());
            }
        }
    }

    fn rounds_where(&self, is_wanted: impl Fn(RoundId, &HeldRound) -> bool) -> Vec<RoundId> {
        self.state.lock().rounds.iter().filter(|(id, round)| is_wanted(**id, round)).map(|(id, _)| *id).collect()
    }

    /// Passes an event to some drafts of a round, and performs the effects. `respond` runs once reads wait for them.
    fn step(
        self: &Arc<Self>,
        id: RoundId,
        event: Event,
        is_named: &dyn Fn(&LoggedDraft) -> bool,
        respond: impl FnOnce(),
    ) {
        let (participant, mut state) = (&self.participant, self.state.lock());
        let Some(round) = state.rounds.get_mut(&id) else { return respond() };
        let mut batch = if event == Event::Overtaken { Batch::new() } else { Batch::background() };
        let (mut stored, mut acknowledged) = (Vec::new(), Vec::new());
        for held in round.drafts.iter_mut().filter(|held| is_named(&held.draft)) {
            let effects = held.machine.step(event);
            if effects.fences && (effects.stores.is_none() || held.keys.len() > 1) {
                held.fence();
            }
            assert!(
                effects.stores != Some(Storing::WithFsync) || event == Event::Overtaken,
                "that needs an ordinary batch"
            );
            let is_refused = effects.stores.is_some() && !self.merge(&mut batch, &held.draft.writes);
            if effects.loses_vote || is_refused {
                participant.lose_draft(LoggedDraft::clone(&held.draft), Default::default(), round.epoch.clone());
            } else if effects.acknowledges {
                participant.ledger.end_draft(&held.draft.records, Some(true));
                acknowledged.extend(held.may_acknowledge.then(|| held.draft.clone()));
            }
            stored.extend((effects.stores.is_some() && !is_refused).then(|| held.draft.clone()));
            // The drafter's next offer waits for the lock, and then finds the keys free.
            if held.machine.stage() > Stage::Voted {
                held.keys.clear();
            }
        }
        if matches!(event, Event::Synced(_)) {
            round.voted_at = Some(Instant::now());
        }
        let earliest = round.drafts.iter().map(|held| held.machine.stage()).min();
        let note_key = if earliest > Some(Stage::Voted) { round.note_key.take() } else { round.note_key.clone() };
        let (epoch, is_transaction) = (round.epoch.clone(), round.is_transaction);
        if earliest == Some(Stage::Done) {
            state.rounds.remove(&id);
        }
        drop(state);

        respond();
        if let Some(first) = acknowledged.first() {
            let records = acknowledged.iter().flat_map(|draft| draft.records.iter());
            self.acknowledge(first.id, is_transaction.then(|| &first.bases[0].0), records);
        }
        let shared_key =
            note_key.and_then(|key| Arc::try_unwrap(key).map(|key| participant.put_note(&mut batch, key, None)).err());
        if !batch.is_empty() {
            let participant = participant.clone();
            self.participant.replica.submit(batch, false, move |result| {
                for draft in stored.into_iter().filter(|_| result.is_err()) {
                    participant.lose_draft(Arc::unwrap_or_clone(draft), Default::default(), epoch.clone());
                }
            });
        }
        shared_key.into_iter().for_each(|key| self.release_note(key));
    }

    /// Removes a note if nothing else has to precede that.
    fn release_note(&self, key: Arc<Bytes>) {
        self.participant.forget_notes(Arc::into_inner(key).into_iter());
    }
}
