//! Queues the plain writes that run on [drafts](crate::coordinator::draft), and starts their rounds.
//!
//! The first home node runs the commands of a key on a private [copy](crate::replica::write::offer). This combines the
//! quorum read with the write.
//!
//! # Contract
//! - A draft is stored only after an acceptance, unless its database is best-effort and its key has lost its majority.
//! - The operations that reach this node together share one [`Round`], whichever connections they come from. Each
//!   key is decided separately. A large value gets its own round, so that it delays no other key.
//! - A key has one open draft at a time. The operations that arrive meanwhile share the next one, in arrival order. The
//!   queue holds only the operations of batches whose callers are waiting.
//! - An operation that is *declined* has had no effect, or may be repeated. Its batch then runs it as a transaction,
//!   which also waits for other transactions and repairs stale replicas.

mod plain;

use super::in_flight_batch::InFlightBatch;
use super::placement::{homes, policy};
use super::plan::fits_draft;
use crate::coordinator::Coordinator;
use crate::coordinator::draft::gate::{Keeper, NotOpened};
use crate::coordinator::draft::proposal::Setting;
use crate::coordinator::draft::round::Round;
use crate::domain::causality::Hlc;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::Token;
use crate::domain::object::record::inline_collection_bytes_max;
use crate::dynamo::draft::votes::Votes;
use crate::dynamo::first_home::Contact;
use crate::dynamo::message::operation::Operation;
use crate::dynamo::message::transaction::GroupId;
use crate::dynamo::plain_write::attempts;
use crate::membership::view::View;
use crate::replica::write::offer::Budget;
use crate::runtime::env::{spawn, yield_to_ready};
use crate::runtime::offload::{self, SLOW_COPY_BYTES};
use foldhash::{HashMap, HashMapExt};
use parking_lot::Mutex;
use plain::{KeyQueue, Plain, Queued, Replies};
use smallvec::{SmallVec, smallvec};
use std::sync::Arc;
use tokio::time::Instant;

/// The maximum size of a round's drafts and replies. Further keys run as transactions, which budget their memory.
const ROUND_BYTES_MAX: u64 = 4 << 20;

/// The operations that wait for a draft.
#[derive(Default)]
pub struct DraftQueue(Mutex<State>);

#[derive(Default)]
struct State {
    waiting: Vec<Queued>,
    /// Whether a task is about to start a round.
    is_scheduled: bool,
    /// Held while a very large value is evaluated. The copies that this takes are not counted against the budget.
    evaluating: Arc<tokio::sync::Mutex<()>>,
}

impl Coordinator {
    /// Whether these operations may run on drafts at their first homes.
    pub fn can_draft(&self, operations: &[Operation]) -> bool {
        let view = self.glance();
        (!self.participant.is_unsure() || is_broken(Mutation::DraftsAfterReboot))
            && operations.iter().all(|operation| operation.key.is_storable() && fits_draft(&view, operation))
    }

    /// Queues operations of a batch, each with its position.
    pub(super) fn queue_for_drafts(self: &Arc<Self>, batch: &Arc<InFlightBatch>, operations: Vec<(u32, Operation)>) {
        let queued = operations.into_iter().map(|(at, operation)| Queued {
            batch: Arc::downgrade(batch),
            generation: batch.generation,
            ticket: batch.ticket.clone(),
            at,
            operation,
            outcome: None,
            reason: attempts::Event::Declined,
        });
        self.draft_queue.0.lock().waiting.extend(queued);
        self.schedule_drafts();
    }

    /// Waits for the open drafts that have kept these operations from running.
    pub(super) async fn wait_for_drafts(&self, operations: &[Operation]) {
        for operation in operations {
            let key = operation.key.token();
            if !self.can_draft(std::slice::from_ref(operation)) && self.locks.drafts.is_open(key) {
                self.suspend_drafts(key);
            }
        }
        for operation in operations {
            self.locks.drafts.closed(operation.key.token()).await;
        }
    }

    /// Stops drafting before a shutdown. The drafts that are still open may never be stored here.
    pub fn stop_drafting(&self) {
        self.locks.drafts.shut();
        if [Keeper::Plain, Keeper::Transaction].into_iter().any(|keeper| self.locks.drafts.has(keeper)) {
            self.replica.retire_all_actors();
        }
    }

    fn suspend_drafts(&self, key: Token) {
        self.locks.drafts.suspend(key, self.peers.round_trip());
    }

    /// Starts a round soon, if any operation is waiting.
    fn schedule_drafts(self: &Arc<Self>) {
        let mut state = self.draft_queue.0.lock();
        if state.waiting.is_empty() || std::mem::replace(&mut state.is_scheduled, true) {
            return;
        }
        drop(state);
        let coordinator = self.clone();
        spawn(async move {
            yield_to_ready().await;
            // Writes that are about to start would otherwise need a second round.
            if coordinator.shared_batches.has_writes() {
                yield_to_ready().await;
            }
            let mut keys = coordinator.open_drafts();
            // A command on a very large collection may take long, and must not delay the other keys.
            let is_large =
                |queue: &mut KeyQueue| coordinator.replica.paged_bytes(queue.key()) > inline_collection_bytes_max();
            let large: Vec<_> = keys.extract_if(.., is_large).collect();
            // The offers of a regional database wait for this node's fsync, which the others need not do.
            let view = coordinator.view();
            let is_regional =
                |queue: &mut KeyQueue| view.has_regions() && view.is_regional(view.policy_of(queue.key()));
            let regional: Vec<_> = keys.extract_if(.., is_regional).collect();
            [keys, regional, large].into_iter().for_each(|keys| coordinator.start_round(keys, None));
        });
    }

    /// Starts the round of a key whose value has about this many bytes.
    fn start_large_round(self: &Arc<Self>, queue: KeyQueue, bytes: usize) {
        let bytes = queue.operations.iter().map(|queued| queued.operation.kind.written_bytes()).fold(bytes, usize::max);
        let (coordinator, evaluating) = (self.clone(), self.draft_queue.0.lock().evaluating.clone());
        spawn(async move {
            let guard = if bytes >= SLOW_COPY_BYTES { Some(evaluating.lock().await) } else { None };
            for batch in queue.operations.iter().filter_map(|queued| queued.batch.upgrade()) {
                batch.expect_large_draft(bytes);
            }
            offload::run_if(guard.is_some(), || coordinator.start_round(vec![queue], Some(bytes)));
        });
    }

    /// Evaluates the keys' operations, and offers the drafts. `large_bytes` is given for the round of one large value.
    fn start_round(self: &Arc<Self>, keys: Vec<KeyQueue>, large_bytes: Option<usize>) {
        if keys.is_empty() {
            return;
        }
        // The epoch must be entered before anything is read or gets a timestamp.
        let (epoch, view, clock) = (self.replica.in_flight.enter(), self.view(), &self.replica.clock);
        let (gc_watermark, now_ms) = (self.replica.gc_watermark_sent(), self.now_ms());
        let timestamp = clock.timestamp(clock.trusted_ms(), Hlc(0)).unwrap_or_else(|_| clock.last());
        let (id, participant) = (GroupId { timestamp, executor: view.own().tag }, self.participant.clone());
        let setting = Setting::<Plain> { participant, context: self.clone(), view, epoch, id, gc_watermark };
        let newest = keys.iter().flat_map(|key| &key.operations).filter_map(|queued| queued.generation).max();
        let turn = newest.and_then(|generation| self.first_homes.resume(generation));
        let is_assigned = |Queued { generation, operation, .. }: &Queued| {
            operation.kind.is_read() || (turn.is_some() && *generation == newest)
        };
        let mut contacts = smallvec![None; setting.view.nodes.len()];
        // A command such as `GETSET` returns one large value and stores another.
        let bytes = ROUND_BYTES_MAX + 2 * large_bytes.unwrap_or(0) as u64;
        let mut budget = Budget { bytes, allows_large: large_bytes.is_some() };
        let (count, may_draft) = (keys.len(), self.participant.may_draft());
        let (mut proposals, mut large, mut declined) = (Vec::with_capacity(count), Vec::new(), Replies::default());
        for queue in keys {
            if !queue.operations.iter().all(is_assigned) {
                declined.decline(
                    queue.operations.into_iter().map(|queued| Queued { reason: attempts::Event::Unassigned, ..queued }),
                );
                continue;
            }
            match self.choose_voters(&setting.view, &queue, &mut contacts).filter(|_| may_draft && budget.bytes > 0) {
                Some(votes) => proposals.extend(Plain::evaluate(
                    &setting,
                    queue,
                    votes,
                    (&mut budget, &mut declined, &mut large),
                    now_ms,
                )),
                None => declined.decline(queue.operations),
            }
        }
        declined.deliver(&[]);
        if proposals.len() + large.len() < count {
            self.schedule_drafts();
        }
        large.into_iter().for_each(|(queue, bytes)| self.start_large_round(queue, bytes));
        // A draft whose note lacks its write takes two fsyncs, and so would the others in its round.
        let unlogged = Vec::from_iter(proposals.extract_if(.., |proposal| !proposal.logs_writes));
        if !unlogged.is_empty() {
            let turn = turn.as_ref().and_then(|turn| self.first_homes.resume(turn.generation));
            Round::start(setting.clone(), unlogged, turn, Vec::new());
        }
        if !proposals.is_empty() {
            Round::start(setting, proposals, turn, Vec::new());
        }
    }

    /// The nodes that get a key's first offer, unless its operations need another route. `contacts` caches their states.
    fn choose_voters(
        &self,
        view: &View,
        queue: &KeyQueue,
        contacts: &mut SmallVec<[Option<Contact>; 16]>,
    ) -> Option<Votes> {
        let n = policy(view, &queue.operations[0].operation).n;
        let all: SmallVec<[u16; 4]> = homes(view, queue.key(), n).collect();
        let nodes = || all.iter().copied();
        let mut contact =
            |node: u16| *contacts[usize::from(node)].get_or_insert_with(|| self.first_homes.voter_contact(view, node));
        // If a local node refused the draft, the write would have to wait for a distant node's vote.
        let stays_local =
            view.has_regions() && nodes().any(|node| !view.is_distant(node) && contact(node) != Contact::Skipped);
        let asked = || nodes().filter(|node| !(stays_local && view.is_distant(*node)));
        // An overdue node may be about to take over, which could leave the draft in doubt for good.
        let best = asked().map(&mut contact).fold(Contact::Overdue, Contact::max);
        let votes = Votes::new(asked().filter(|node| contact(*node) == best));
        // The general path refuses a write that cannot reach W nodes before it changes anything.
        let has_quorum = |operation: &Operation| {
            let (policy, reachable) = (policy(view, operation), view.nodes.iter().filter(|node| node.is_reachable()));
            policy.w <= 2
                || nodes().all(|node| view.node(node).is_reachable())
                || (policy.sloppy && view.nodes.len() > policy.n.into() && reachable.count() >= policy.w.into())
        };
        let may_run = |Queued { operation, ticket, .. }: &Queued| {
            fits_draft(view, operation)
                && self.replica.takes(&operation.kind)
                && has_quorum(operation)
                && ticket.iter().all(|ticket| ticket.may_be_recorded_at(nodes().map(|node| view.node(node).tag)))
        };
        let is_possible = all.contains(&(view.me as u16)) && votes.nodes().next().is_some();
        (is_possible && queue.operations.iter().all(may_run)).then_some(votes)
    }

    /// Takes the waiting operations whose keys have no open draft, and groups them by key.
    fn open_drafts(&self) -> Vec<KeyQueue> {
        let (now, mut declined) = (Instant::now(), Replies::default());
        let mut state = self.draft_queue.0.lock();
        state.is_scheduled = false;
        let mut keys: Vec<KeyQueue> = Vec::with_capacity(state.waiting.len());
        // All operations on a key get the same treatment, which keeps them in order.
        let mut positions: HashMap<Token, Result<usize, NotOpened>> = HashMap::with_capacity(state.waiting.len());
        for queued in std::mem::take(&mut state.waiting) {
            let token = queued.operation.key.token();
            let position = positions.entry(token).or_insert_with(|| {
                let checked = std::iter::once(token).filter(|_| !is_broken(Mutation::PlainWriteIgnoresLock));
                let _pass = self.locks.try_pass(checked).ok_or(NotOpened::Suspended)?;
                keys.push(KeyQueue {
                    open: self.locks.drafts.open(token, Keeper::Plain, now)?,
                    operations: Default::default(),
                });
                Ok(keys.len() - 1)
            });
            match *position {
                Ok(at) if keys[at].operations.is_empty() || *keys[at].key() == queued.operation.key => {
                    keys[at].operations.push(queued)
                }
                Ok(_) | Err(NotOpened::Occupied) => state.waiting.push(queued),
                Err(NotOpened::Suspended) => declined.decline([queued]),
            }
        }
        drop(state);
        declined.deliver(&[]);
        keys
    }
}
