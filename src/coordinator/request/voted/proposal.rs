//! One key's draft, from running its operations until every home node has the result.

use super::gate::{Logged, OpenKey};
use crate::coordinator::Coordinator;
use crate::coordinator::ledger::{Ticket, record};
use crate::coordinator::request::direct::Unreplicated;
use crate::coordinator::request::in_flight_batch::InFlightBatch;
use crate::coordinator::request::op::Ended;
use crate::coordinator::request::placement::{keeps_its_homes, policy};
use crate::coordinator::request::waits::Cause;
use crate::coordinator::transaction::participant::logged_drafts::round_note_key;
use crate::domain::causality::Hlc;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::domain::policy::Policy;
use crate::dynamo::first_home::Generation;
use crate::dynamo::message::operation::{Failure, Operation, OperationKind, Outcome};
use crate::dynamo::message::transaction::{GroupId, LoggedDraft, NewState, Record, Write, decode, encode};
use crate::dynamo::plain_write::attempts;
use crate::dynamo::plain_write::draft::{Draft, Effects, Event, Stage};
use crate::dynamo::plain_write::lost_vote::LostVote;
use crate::dynamo::quorum::draft::{Decision, Effect, Vote, Votes};
use crate::membership::view::View;
use crate::replica::gc::in_flight::EpochGuard;
use crate::replica::write::offer::{Budget, LARGE_BYTES_MIN, NoOffer, Offer, Offered};
use crate::storage::commit::batch::Batch;
use crate::storage::commit::unsynced::UnsyncedReads;
use bytes::Bytes;
use smallvec::SmallVec;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};

/// An operation whose batch is waiting for it.
pub struct Queued {
    /// Weak, because the batch refers to the coordinator that owns the queue.
    pub batch: Weak<InFlightBatch>,
    /// See [`InFlightBatch::generation`].
    pub generation: Option<Generation>,
    /// The ticket of the batch, if it was forwarded.
    pub ticket: Option<Arc<Ticket>>,
    /// The operation's position in the batch.
    pub at: u32,
    pub operation: Operation,
    /// The operation's outcome on the draft; `None` if it has not run or is declined.
    pub outcome: Option<Outcome>,
    /// Whether it is declined only because the leases have changed while it was queued.
    pub is_unassigned: bool,
}

impl Queued {
    fn end(self) -> Ended {
        match self.outcome {
            Some(outcome) => Ended::Outcome(outcome),
            // The scheduler sends the steps separately.
            None if matches!(self.operation.kind, OperationKind::Sequence(_)) => Ended::Outcome(Outcome::Raced),
            None if self.is_unassigned => Ended::Again(Box::new(self.operation), attempts::Event::Unassigned),
            None => Ended::Again(Box::new(self.operation), attempts::Event::Declined),
        }
    }
}

/// The operations of one key, in order.
pub type Operations = SmallVec<[Queued; 1]>;

/// The operations for a key whose draft has just been opened.
pub struct KeyQueue {
    pub open: OpenKey,
    pub operations: Operations,
}

impl KeyQueue {
    pub fn key(&self) -> &StorageKey {
        &self.operations[0].operation.key
    }
}

/// Operations that have ended. They return to their batches once no lock is held.
#[derive(Default)]
pub struct Replies(Vec<Queued>);

impl Replies {
    pub fn succeed(&mut self, operations: Operations) {
        self.0.extend(operations);
    }

    pub fn decline(&mut self, operations: impl IntoIterator<Item = Queued>) {
        self.0.extend(operations.into_iter().map(|queued| Queued { outcome: None, ..queued }));
    }

    /// Fails the writes, and declines the reads.
    pub fn fail(&mut self, operations: Operations, failure: &Failure) {
        self.0.extend(operations.into_iter().map(|queued| Queued {
            outcome: (!queued.operation.kind.is_read()).then(|| Outcome::Failed(failure.clone())),
            ..queued
        }));
    }

    pub fn deliver(self, causes: &[Cause]) {
        let mut rest = self.0.into_iter().peekable();
        while let Some(batch) = rest.peek().map(|queued| queued.batch.clone()) {
            let own = std::iter::from_fn(|| rest.next_if(|queued| Weak::ptr_eq(&queued.batch, &batch)));
            match batch.upgrade() {
                Some(batch) => batch.drafted(own.map(|queued| (queued.at, queued.end())), causes),
                // The connection has closed, but what it wrote remains in effect.
                None => own.for_each(drop),
            }
        }
    }
}

/// A logged draft that no voter has accepted. It keeps its key until it is void.
pub struct Refused {
    _open: Option<OpenKey>,
    operations: Operations,
    records: Vec<Record>,
}

impl Refused {
    /// Lets the operations run again, or else reports that a restart may still offer their draft.
    pub fn end(self, coordinator: &Coordinator, is_void: bool, replies: &mut Replies) {
        coordinator.participant.ledger.end_draft(&self.records, is_void.then_some(false));
        if is_void {
            return replies.decline(self.operations);
        }
        self.operations.iter().flat_map(|queued| &queued.ticket).for_each(|ticket| ticket.set_in_doubt());
        replies.fail(self.operations, &Failure::InDoubt);
    }
}

/// The work that results from one event of a round.
#[derive(Default)]
pub struct Actions {
    pub batch: Batch,
    /// The positions of the proposals that wait for the batch's commit.
    pub committing: Vec<u32>,
    pub replies: Replies,
    /// The writes that some home node lacks, each with the operations that still need acknowledgements.
    pub unreplicated: Vec<(Unreplicated, Operations)>,
    /// The operations that have changed nothing, and whose replies wait for the fsync of the state that they show.
    pub unsynced: Vec<(UnsyncedReads, Operations)>,
    pub has_closed: bool,
    /// The logged drafts that have lost, and that a restart must not offer again.
    pub refused: Vec<Refused>,
    /// Whether the batch has to be fsynced.
    pub sync: bool,
}

/// A round's coordinator and view, its logged votes, and its epoch.
pub type Surroundings<'a> = (&'a Coordinator, &'a View, &'a Logged, &'a EpochGuard);

/// A draft that is offered to the other home nodes.
pub struct Proposal {
    pub key: StorageKey,
    pub offer: Offer,
    /// See [`Offer::cutoff_ms`].
    pub cutoff_ms: Option<u64>,
    pub draft: Draft,
    /// No timestamp in the draft is higher.
    timestamp: Hlc,
    /// The forwarded writes among the operations, if the draft changes anything.
    pub records: Vec<Record>,
    /// The policy, with the highest W among the operations.
    pub policy: Policy,
    /// Whether some operation has a lower W.
    has_lower_w: bool,
    /// The encoded [`LoggedDraft`], if an origin may acknowledge it.
    pub note: Option<Vec<u8>>,
    /// Present until the votes have decided.
    open: Option<OpenKey>,
    /// The operations that have no reply yet.
    pub operations: Operations,
}

impl Proposal {
    /// Runs the operations on a draft, and subtracts the size of their replies from `budget`. Declines them if they
    /// need a transaction. If their value is too large for the budget, it adds them to `large` with that size.
    pub fn evaluate(
        (coordinator, view): (&Coordinator, &View),
        KeyQueue { open, mut operations }: KeyQueue,
        votes: Votes,
        (budget, declined, large): (&mut Budget, &mut Replies, &mut Vec<(KeyQueue, usize)>),
        now_ms: u64,
    ) -> Option<Proposal> {
        let (replica, key) = (&*coordinator.replica, operations[0].operation.key.clone());
        let (mut strictest, mut effect) = (policy(view, &operations[0].operation), effect_of(&operations[0].operation));
        let mut has_lower_w = false;
        for Queued { operation, .. } in &operations[1..] {
            let Policy { w, dw, .. } = policy(view, operation);
            has_lower_w |= w != strictest.w;
            (strictest.w, strictest.dw) = (strictest.w.max(w), strictest.dw.max(dw));
            effect = effect.max(effect_of(operation));
        }
        let steps = operations.iter_mut().map(|queued| (&queued.operation, &mut queued.outcome));
        let mut offer = match Offer::build(replica, (&key, strictest.conflict), steps, budget, now_ms) {
            Ok(offer) => offer,
            Err(NoOffer::Large(bytes)) => {
                operations.iter_mut().for_each(|queued| queued.outcome = None);
                large.push((KeyQueue { open, operations }, bytes));
                return None;
            }
            Err(NoOffer::Unfit) => {
                coordinator.suspend_drafts(key.token());
                declined.decline(operations);
                return None;
            }
        };
        if budget.allows_large
            && let Some(Offered::Object(object)) = &mut offer.state
            && let Some(batch) = operations.iter().rev().find_map(|queued| queued.batch.upgrade())
        {
            *object = batch.charge(std::mem::take(object));
        }
        let effect = if offer.state.is_some() { effect } else { Effect::None };
        let kinds = operations.iter().map(|queued| &queued.operation.kind);
        let Ok(cutoff_ms) = offer.cutoff_ms(replica, &key, kinds, now_ms) else {
            declined.decline(operations);
            return None;
        };
        if effect != Effect::Overwrites
            && coordinator.deletes_expired(view, key.database())
            && offer.leaves_expired(replica, &key, now_ms)
        {
            declined.decline(operations);
            return None;
        }
        let record =
            |queued: &Queued| Some(record(queued.ticket.as_ref()?.id_of(&queued.operation)?, queued.outcome.as_ref()?));
        let records: Vec<Record> = operations.iter().filter(|_| effect != Effect::None).filter_map(record).collect();
        if coordinator.participant.ledger.admit(&records, None).is_err() {
            declined.decline(operations);
            return None;
        }
        Some(Proposal {
            key,
            offer,
            cutoff_ms,
            draft: Draft::new(effect, votes),
            timestamp: replica.clock.last(),
            records,
            policy: strictest,
            has_lower_w,
            note: None,
            open: Some(open),
            operations,
        })
    }

    /// Makes this a [logged draft](crate::coordinator::transaction::participant::logged_drafts), if that saves one of its
    /// writes a round trip. Returns the key for its note.
    pub fn log_writes(
        &mut self,
        view: &View,
        (id, gc_watermark): (GroupId, Hlc),
        patch: Option<&Bytes>,
    ) -> Option<Bytes> {
        let votes = |origin| self.draft.votes().nodes().any(|node| view.node(node).tag == origin);
        let mut tickets = self.operations.iter().flat_map(|queued| &queued.ticket);
        let is_worthwhile = !self.records.is_empty()
            && (self.policy.w, self.policy.dw) == (2, 0)
            && tickets.any(|ticket| votes(ticket.origin));
        let state = match self.offer.state.as_ref().filter(|state| is_worthwhile && state.bytes() < LARGE_BYTES_MIN)? {
            Offered::Object(object) => NewState::Object(patch.unwrap_or(object).clone()),
            Offered::Changes(changes) => NewState::Changes(changes.clone()),
            Offered::Metadata(_) => return None,
        };
        let draft = LoggedDraft {
            id,
            last: self.timestamp,
            bases: vec![(self.key.clone(), self.offer.base)],
            cutoff_ms: self.cutoff_ms.unwrap_or(u64::MAX),
            writes: [Write { key: self.key.clone(), state, gc_watermark }].into(),
            records: self.records[..].into(),
        };
        (self.note, self.open) = (Some(encode(&draft)), self.open.take().map(OpenKey::fenced));
        Some(round_note_key(&draft))
    }

    /// Records that a voter may have a draft that this node lacks.
    pub fn lose(&self, (coordinator, view, logged, epoch): Surroundings<'_>) {
        // A draft that was accepted needs no further offer, even if this node could not store it.
        match self.note.as_ref().filter(|_| self.draft.acknowledged() == 0).and_then(|note| decode(note)) {
            Some(draft) => coordinator.participant.lose_draft(draft, epoch.clone()),
            None => coordinator.locks.drafts.lose(self.vote(view, self.draft.holders()), logged.clone()),
        }
    }

    /// This node's vote, for a draft that these nodes may accept.
    pub fn vote(&self, view: &View, voters: impl Iterator<Item = u16>) -> LostVote {
        LostVote {
            key: self.key.clone(),
            base: self.offer.base,
            timestamp: self.timestamp,
            holds_reads: self.cutoff_ms.is_some() || self.note.is_some(),
            is_offered_again: false,
            voters: voters.map(|node| view.node(node).tag).collect(),
        }
    }

    /// Passes an event to the draft, and performs those of its effects that need no message. `at` is the proposal's
    /// position in its round.
    pub fn step(
        &mut self,
        round @ (coordinator, view, ..): Surroundings<'_>,
        (at, event): (u32, Event<'_>),
        actions: &mut Actions,
        now_ms: u64,
    ) -> Effects {
        let effects = self.draft.step(event);
        // The home nodes of the next ring do not vote. They get the draft as an ordinary write, like distant nodes.
        let is_moving = !keeps_its_homes(view, &self.key);
        if effects.loses_vote {
            self.lose(round);
        }
        if let Some(decision) = effects.decision {
            let open = self.open.take();
            if decision == Decision::Retry && self.note.is_some() {
                let (operations, records) = (std::mem::take(&mut self.operations), std::mem::take(&mut self.records));
                actions.refused.push(Refused { _open: open, operations, records });
            } else if !self.close(coordinator, decision, at, actions, now_ms) {
                coordinator.replica.retire_all_actors();
                self.step(round, (at, Event::Stored(false)), actions, now_ms);
            }
            self.offer.discard();
            // The round lasts until the slowest peer has responded, and only those nodes need the base after this.
            self.offer.record.take_if(|_| !view.has_regions() && !is_moving);
        }
        if !self.operations.is_empty() {
            self.reply((coordinator, view), actions);
        }
        if effects.fails {
            self.fail((coordinator, view), actions);
        }
        let copies = view.policy_of(&self.key).n;
        if let Some(state) =
            self.offer.state.take_if(|_| effects.replicates && (self.draft.acknowledged() < copies || is_moving))
        {
            let (votes, overwrites) = (self.draft.votes().clone(), self.draft.effect == Effect::Overwrites);
            // A node that got no offer probably has the draft's base.
            let may_patch = (view.has_regions() || is_moving) && !overwrites && votes.count(Vote::Refused) == 0;
            let write = Unreplicated {
                key: self.key.clone(),
                state,
                base: self.offer.record.take().filter(|_| may_patch),
                policy: self.policy,
                is_unchecked: overwrites && votes.count(Vote::Accepted) == 0,
                votes,
            };
            actions.unreplicated.push((write, std::mem::take(&mut self.operations)));
        }
        effects
    }

    /// Replies to the operations that have their quorums.
    fn reply(&mut self, (coordinator, view): (&Coordinator, &View), actions: &mut Actions) {
        let finished: Operations;
        if self.draft.satisfies(self.policy.w) {
            finished = std::mem::take(&mut self.operations);
        } else if self.has_lower_w {
            let has_quorum = |queued: &Queued| self.draft.satisfies(policy(view, &queued.operation).w);
            (finished, self.operations) = std::mem::take(&mut self.operations).into_iter().partition(has_quorum);
        } else {
            return;
        }
        coordinator.stats.drafted.add(finished.len() as u64);
        let has_only_read = self.draft.effect == Effect::None;
        match has_only_read.then(|| coordinator.replica.store().unsynced(self.key.as_bytes())).flatten() {
            Some(unsynced) => actions.unsynced.push((unsynced, finished)),
            None => actions.replies.succeed(finished),
        }
    }

    /// Stores or discards the draft. Returns false if the store has refused it.
    fn close(
        &mut self,
        coordinator: &Coordinator,
        decision: Decision,
        at: u32,
        actions: &mut Actions,
        now_ms: u64,
    ) -> bool {
        let replica = &coordinator.replica;
        actions.has_closed = true;
        let has_run = matches!(decision, Decision::Commit | Decision::Retry).then_some(decision == Decision::Commit);
        coordinator.participant.ledger.end_draft(&self.records, has_run);
        match decision {
            Decision::Retry => {
                actions.replies.decline(self.operations.drain(..));
                return true;
            }
            Decision::Abandon => {
                self.operations.iter().flat_map(|queued| &queued.ticket).for_each(|ticket| ticket.set_in_doubt());
                if !is_broken(Mutation::AbandonedDraftKeepsActor) {
                    replica.retire_actor(&mut actions.batch, &self.key, now_ms);
                }
                return true;
            }
            Decision::CommitUnchecked => {
                // The next draft would overtake this write, and make the replicas look ahead of it.
                coordinator.suspend_drafts(self.key.token());
                let reads = self.operations.iter_mut().filter(|queued| queued.operation.kind.is_read());
                reads.for_each(|read| read.outcome = None);
            }
            Decision::Commit => {}
        }
        let writes = self.operations.iter().filter(|queued| queued.operation.kind.counts_as_write());
        coordinator.stats.puts.add(writes.count() as u64);
        if self.draft.effect == Effect::None {
            return true;
        }
        assert!(self.draft.stage() == Stage::Storing, "only a committed draft is stored");
        let is_stored = self.offer.store(replica, &mut actions.batch, &self.key, now_ms);
        if is_stored {
            actions.committing.push(at);
            actions.sync |= self.policy.dw > 0;
        }
        is_stored
    }

    /// Fails a write that this node has not stored. Anti-entropy spreads the write from any node that has stored it.
    fn fail(&mut self, (coordinator, view): (&Coordinator, &View), actions: &mut Actions) {
        view.nodes.iter().for_each(|node| coordinator.replica.in_flight.miss(node.tag));
        coordinator.stats.quorums_missed.fetch_add(self.operations.len() as u64, Relaxed);
        let failure = Failure::WriteUnsure { acknowledged: self.draft.acknowledged(), needed: self.policy.w };
        actions.replies.fail(std::mem::take(&mut self.operations), &failure);
    }
}

fn effect_of(operation: &Operation) -> Effect {
    match &operation.kind {
        kind if kind.is_read() => Effect::None,
        kind if kind.overwrites() => Effect::Overwrites,
        kind if kind.merges() => Effect::Merges,
        _ => Effect::Computes,
    }
}
