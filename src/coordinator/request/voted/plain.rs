//! The plain writes of one key as the [author](Author) of a draft: runs them, and replies to them.

use crate::coordinator::Coordinator;
use crate::coordinator::draft::gate::OpenKey;
use crate::coordinator::draft::proposal::{Author, Proposal, Setting};
use crate::coordinator::ledger::{Ticket, record};
use crate::coordinator::request::direct::Unreplicated;
use crate::coordinator::request::in_flight_batch::InFlightBatch;
use crate::coordinator::request::op::Ended;
use crate::coordinator::request::placement::{keeps_its_homes, policy};
use crate::coordinator::request::waits::Cause;
use crate::domain::key::StorageKey;
use crate::domain::policy::Policy;
use crate::dynamo::draft::proposer::{self, Draft, Effects};
use crate::dynamo::draft::votes::{Effect, Vote, Votes};
use crate::dynamo::first_home::Generation;
use crate::dynamo::message::operation::{Failure, Operation, OperationKind, Outcome};
use crate::dynamo::message::transaction::{LoggedDraft, NewState, Record, Write};
use crate::dynamo::plain_write::attempts;
use crate::replica::Replica;
use crate::replica::write::offer::{Budget, NoOffer, Offer, Offered};
use crate::runtime::env::spawn;
use crate::storage::commit::batch::Batch;
use crate::storage::commit::unsynced::{NotSynced, UnsyncedReads};
use smallvec::{SmallVec, smallvec};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use tokio::time::Instant;

/// From this size on, a note lacks the result of a small edit. Three nodes would otherwise log the whole value each time,
/// because repair may replace the base of a logged patch.
const UNLOGGED_EDIT_BYTES_MIN: usize = 4 << 10;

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
    /// Why it has not run, if it has no outcome.
    pub reason: attempts::Event,
}

impl Queued {
    fn end(self) -> Ended {
        match self.outcome {
            Some(outcome) => Ended::Outcome(outcome),
            // The scheduler sends the steps separately.
            None if matches!(self.operation.kind, OperationKind::Sequence(_)) => Ended::Outcome(Outcome::Raced),
            None => Ended::Again(Box::new(self.operation), self.reason),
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

/// The work that results from one event of a round.
#[derive(Default)]
pub struct Actions {
    replies: Replies,
    /// The writes that some home node lacks, each with the operations that still need acknowledgements.
    unreplicated: Vec<(Unreplicated, Operations)>,
    /// The operations that have changed nothing, and whose replies wait for the fsync of the state that they show.
    unsynced: Vec<(UnsyncedReads, Operations)>,
    has_closed: bool,
}

/// The operations in one key's draft.
pub struct Plain {
    offer: Offer,
    /// The policy, with the highest W among the operations.
    policy: Policy,
    /// Whether some operation has a lower W.
    has_lower_w: bool,
    /// The operations that have no reply yet.
    operations: Operations,
}

impl Plain {
    /// Runs the operations on a draft, and subtracts the size of that and of their replies from `budget`. Declines them if
    /// they need a transaction. If their value is too large for the budget, it adds them to `large` with that size.
    pub fn evaluate(
        Setting { context: coordinator, view, id, gc_watermark, .. }: &Setting<Plain>,
        KeyQueue { open, mut operations }: KeyQueue,
        votes: Votes,
        (budget, declined, large): (&mut Budget, &mut Replies, &mut Vec<(KeyQueue, usize)>),
        now_ms: u64,
    ) -> Option<Proposal<Plain>> {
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
        let records: Arc<[Record]> =
            match effect != Effect::None && operations.iter().any(|queued| queued.ticket.is_some()) {
                true => operations.iter().filter_map(record).collect(),
                false => Arc::default(),
            };
        if coordinator.participant.ledger.admit(&records, None).is_err() {
            declined.decline(operations);
            return None;
        }
        let patch = (effect != Effect::Overwrites).then(|| offer.patch(replica, &key)).flatten();
        let state_bytes = offer.state.as_ref().map_or(0, Offered::bytes);
        let is_small_edit = patch.is_some() && state_bytes >= UNLOGGED_EDIT_BYTES_MIN;
        let (state, offered) = match &offer.state {
            Some(Offered::Object(object)) => {
                (Some(NewState::Object(object.clone())), smallvec![Offered::Object(patch.unwrap_or(object.clone()))])
            }
            Some(Offered::Changes(changes)) => {
                (Some(NewState::Changes(changes.clone())), smallvec![Offered::Changes(changes.clone())])
            }
            Some(Offered::Metadata(head)) => (Some(NewState::unlogged()), smallvec![Offered::Metadata(head.clone())]),
            None => (None, SmallVec::new()),
        };
        budget.bytes = budget.bytes.saturating_sub(state_bytes as u64);
        let logs_writes = !budget.allows_large && !is_small_edit && !matches!(offer.state, Some(Offered::Metadata(_)));
        let is_voter = |ticket: &Arc<Ticket>| votes.nodes().any(|node| view.node(node).tag == ticket.origin);
        let may_acknowledge = logs_writes
            && strictest.w == 2
            && view.other.is_none()
            && !view.has_regions()
            && !records.is_empty()
            && operations.iter().flat_map(|queued| &queued.ticket).any(is_voter);
        let writes = state
            .map_or_else(Arc::default, |state| [Write { key: key.clone(), state, gc_watermark: *gc_watermark }].into());
        let (bases, cutoff_ms) = (vec![(key, offer.base)], cutoff_ms.unwrap_or(u64::MAX));
        Some(Proposal {
            draft: LoggedDraft { id: *id, last: id.timestamp, bases, cutoff_ms, writes, records },
            offered,
            logs_writes,
            may_acknowledge,
            sync: strictest.dw > 0,
            machine: Draft::new(effect, votes),
            keys: smallvec![open],
            author: Plain { offer, policy: strictest, has_lower_w, operations },
        })
    }

    /// Takes note of the draft's outcome.
    fn close(&mut self, coordinator: &Coordinator, key: &StorageKey, machine: &Draft, replies: &mut Replies) {
        self.offer.discard();
        match machine.outcome() {
            Some(proposer::Outcome::Committed) => {
                let writes = self.operations.iter().filter(|queued| queued.operation.kind.counts_as_write());
                coordinator.stats.puts.add(writes.count() as u64);
            }
            Some(proposer::Outcome::Void) => replies.decline(self.operations.drain(..)),
            _ => self.operations.iter().flat_map(|queued| &queued.ticket).for_each(|ticket| ticket.set_in_doubt()),
        }
        if machine.is_unchecked() {
            // The next draft would overtake this write, and make the replicas look ahead of it.
            coordinator.suspend_drafts(key.token());
            let reads = self.operations.iter_mut().filter(|queued| queued.operation.kind.is_read());
            reads.for_each(|read| read.outcome = None);
        }
    }

    /// Replies to the operations that have their quorums.
    fn reply(&mut self, setting: &Setting<Plain>, key: &StorageKey, machine: &Draft, actions: &mut Actions) {
        let finished: Operations;
        if machine.satisfies(self.policy.w) {
            finished = std::mem::take(&mut self.operations);
        } else if self.has_lower_w {
            let has_quorum = |queued: &Queued| machine.satisfies(policy(&setting.view, &queued.operation).w);
            (finished, self.operations) = std::mem::take(&mut self.operations).into_iter().partition(has_quorum);
        } else {
            return;
        }
        setting.context.stats.drafted.add(finished.len() as u64);
        let has_only_read = machine.effect == Effect::None;
        match has_only_read.then(|| setting.context.replica.store().unsynced(key.as_bytes())).flatten() {
            Some(unsynced) => actions.unsynced.push((unsynced, finished)),
            None => actions.replies.succeed(finished),
        }
    }

    /// Fails a write that this node has not stored. Anti-entropy spreads the write from any node that has stored it.
    fn fail(
        &mut self,
        Setting { context: coordinator, view, .. }: &Setting<Plain>,
        machine: &Draft,
        replies: &mut Replies,
    ) {
        if !machine.was_offered() {
            // The origin recovers a forwarded write, and the steps of a sequence would return as new operations.
            let may_repeat = |queued: &Queued| {
                queued.ticket.is_none() && !matches!(queued.operation.kind, OperationKind::Sequence(_))
            };
            let repeated: Operations;
            (repeated, self.operations) = std::mem::take(&mut self.operations).into_iter().partition(may_repeat);
            replies.decline(repeated.into_iter().map(|queued| Queued { reason: attempts::Event::Unlogged, ..queued }));
        }
        view.nodes.iter().for_each(|node| coordinator.replica.in_flight.miss(node.tag));
        coordinator.stats.quorums_missed.fetch_add(self.operations.len() as u64, Relaxed);
        let failure = Failure::WriteUnsure { acknowledged: machine.acknowledged(), needed: self.policy.w };
        replies.fail(std::mem::take(&mut self.operations), &failure);
    }
}

impl Author for Plain {
    const IS_TRANSACTION: bool = false;
    type Context = Arc<Coordinator>;
    type Actions = Actions;

    fn store(&mut self, setting: &Setting<Plain>, draft: &LoggedDraft, batch: &mut Batch) -> bool {
        self.offer.store(&setting.context.replica, batch, &draft.bases[0].0, setting.context.now_ms())
    }

    fn advance(proposal: &mut Proposal<Plain>, setting: &Setting<Plain>, effects: &Effects, actions: &mut Actions) {
        let (Proposal { author, machine, draft, .. }, view) = (proposal, &*setting.view);
        let key = &draft.bases[0].0;
        // The home nodes of the next ring do not vote. They get the draft as an ordinary write, like distant nodes.
        let is_moving = !keeps_its_homes(view, key);
        if effects.outcome.is_some() {
            actions.has_closed = true;
            author.close(&setting.context, key, machine, &mut actions.replies);
            // The round lasts until the slowest peer has responded, and only those nodes need the base after this.
            author.offer.record.take_if(|_| !view.has_regions() && !is_moving);
        }
        if !author.operations.is_empty() {
            author.reply(setting, key, machine, actions);
        }
        if effects.fails {
            author.fail(setting, machine, &mut actions.replies);
        }
        let is_short = || machine.acknowledged() < view.policy_of(key).n || is_moving;
        if let Some(state) = author.offer.state.take_if(|_| effects.replicates && is_short()) {
            let (votes, overwrites) = (machine.votes().clone(), machine.effect == Effect::Overwrites);
            // A node that got no offer probably has the draft's base.
            let may_patch = (view.has_regions() || is_moving) && !overwrites && votes.count(Vote::Refused) == 0;
            let write = Unreplicated {
                key: key.clone(),
                state,
                base: author.offer.record.take().filter(|_| may_patch),
                policy: author.policy,
                is_unchecked: overwrites && machine.is_unchecked(),
                votes,
            };
            actions.unreplicated.push((write, std::mem::take(&mut author.operations)));
        }
    }

    fn perform(
        setting: &Setting<Plain>,
        Actions { replies, unreplicated, unsynced, has_closed }: Actions,
        causes: &[Cause],
    ) {
        unsynced.into_iter().for_each(|(unsynced, operations)| reply_after_fsync(unsynced, operations));
        if !unreplicated.is_empty() {
            replicate(setting, unreplicated);
        }
        replies.deliver(causes);
        if has_closed {
            setting.context.schedule_drafts();
        }
    }

    fn is_awaited(proposal: &Proposal<Plain>) -> bool {
        !proposal.author.operations.is_empty()
    }

    fn whole_writes(&self, replica: &Replica, draft: &LoggedDraft) -> Option<Arc<[Write]>> {
        let write = draft.writes.first()?;
        Some([Write { state: self.offer.complete_state(replica, &write.key)?, ..write.clone() }].into())
    }

    fn claims(&self, Setting { context, view, .. }: &Setting<Plain>, key: &StorageKey) -> Option<Vec<Arc<Ticket>>> {
        let has_fallbacks = context.membership().for_redis(view, key.database(), self.policy).sloppy
            && view.nodes.len() > self.policy.n.into();
        has_fallbacks.then(|| self.operations.iter().filter_map(|queued| queued.ticket.clone()).collect())
    }
}

/// Replies to operations that have changed nothing. They run again if the state that they have read is not saved.
fn reply_after_fsync(unsynced: UnsyncedReads, operations: Operations) {
    spawn(async move {
        let (begun, mut replies) = (Instant::now(), Replies::default());
        match unsynced.synced().await {
            Ok(()) => replies.succeed(operations),
            Err(NotSynced) => replies.decline(operations),
        }
        replies.deliver(&[Cause::Own { fsync_us: begun.elapsed().as_micros() as u64 }]);
    });
}

/// Sends stored drafts as ordinary writes to the home nodes that lack them, or to their fallback nodes.
fn replicate(
    Setting { context, view, epoch, gc_watermark, .. }: &Setting<Plain>,
    unreplicated: Vec<(Unreplicated, Operations)>,
) {
    let (writes, waiting): (Vec<_>, Vec<_>) = unreplicated.into_iter().unzip();
    let batch = InFlightBatch::replicate(context, view, (epoch.clone(), *gc_watermark), writes);
    if waiting.iter().all(Operations::is_empty) {
        return;
    }
    spawn(async move {
        batch.ended().await;
        let mut replies = Replies::default();
        for (ended, operations) in batch.take().0.into_iter().zip(waiting) {
            match ended {
                Ended::Outcome(Outcome::Failed(failure)) => replies.fail(operations, &failure),
                _ => replies.succeed(operations),
            }
        }
        replies.deliver(&[]);
    });
}

fn effect_of(operation: &Operation) -> Effect {
    match &operation.kind {
        kind if kind.is_read() => Effect::None,
        kind if kind.overwrites() => Effect::Overwrites,
        kind if kind.merges() => Effect::Merges,
        _ => Effect::Computes,
    }
}
