//! The voted commit: a write is stored once another home node has accepted it. This combines the quorum read with the
//! write, and takes one round trip.
//!
//! The first home runs the commands of a key on a private [draft](crate::replica::write::offer), and offers the result
//! to the other home nodes. [A state machine](crate::dynamo::plain_write::draft) decides what becomes of the draft.
//!
//! This file queues the operations and starts their rounds. `round` evaluates and offers them, and `proposal` carries out
//! the decision on each key. `voter` is the other nodes' side. [`gate`] keeps other writes away from an open draft, and
//! remembers it across a restart.
//!
//! # Contract
//! - A draft is stored only after an acceptance, unless its database is best-effort and its key has lost its majority.
//! - The operations that reach this node together share one [round](round), whichever connections they come from. Each
//!   key is decided separately. A large value gets its own round, so that it delays no other key.
//! - A key has one open draft at a time. The operations that arrive meanwhile share the next one, in arrival order. The
//!   queue holds only the operations of batches whose callers are waiting.
//! - An operation that is *declined* has had no effect, or may be repeated. Its batch then runs it as a transaction,
//!   which also waits for other transactions and repairs stale replicas.

pub mod gate;
mod proposal;
mod round;
pub(in crate::coordinator) mod voter;

use super::in_flight_batch::InFlightBatch;
use super::plan::fits_draft;
use crate::coordinator::Coordinator;
use crate::coordinator::peers::RETRY_PAUSE;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::Token;
use crate::domain::object::record::inline_collection_bytes_max;
use crate::dynamo::message::operation::Operation;
use crate::runtime::env::{spawn, yield_to_ready};
use crate::runtime::offload::{self, SLOW_COPY_BYTES};
use crate::runtime::ticks;
use foldhash::{HashMap, HashMapExt};
use gate::NotOpened;
use parking_lot::Mutex;
use proposal::{KeyQueue, Queued, Replies};
use round::Round;
use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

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
    /// The last round that began to write to the draft log.
    pub logging: Weak<Round>,
    /// The rounds whose notes the store has not committed yet, and when each started.
    pub noting: VecDeque<(Instant, Weak<Round>)>,
}

impl DraftQueue {
    /// Ends a round whose thread is blocked in the draft log, so that its writes can take another route. It never returns.
    pub(in crate::coordinator) async fn watch(&self) {
        loop {
            ticks::pause(Duration::from_secs(1)).await;
            let rounds: Vec<_> = {
                let State { logging, noting, .. } = &*self.0.lock();
                noting.iter().map(|(_, round)| round).chain([logging]).filter_map(Weak::upgrade).collect()
            };
            rounds.iter().for_each(|round| _ = round.give_up_if_overdue());
        }
    }
}

impl Coordinator {
    /// Whether these operations may run on drafts at their first homes.
    pub fn can_draft(&self, operations: &[Operation]) -> bool {
        let view = self.glance();
        (!self.participant.is_unsure() || is_broken(Mutation::DraftsAfterReboot))
            && operations.iter().all(|operation| operation.key.is_storable() && fits_draft(&view, operation))
    }

    /// Whether a round may log the writes of its drafts. That must not make them wait for a store that is behind.
    fn may_log_writes(&self) -> bool {
        let is_behind =
            || self.draft_queue.0.lock().noting.front().is_some_and(|(since, _)| since.elapsed() > RETRY_PAUSE);
        self.participant.may_log_drafts() && self.replica.store().has_capacity() && !is_behind()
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
            is_unassigned: false,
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
        if !self.locks.drafts.is_empty() {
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
            Round::start(&coordinator, keys, None);
            Round::start(&coordinator, large, None);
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
            offload::run_if(guard.is_some(), || Round::start(&coordinator, vec![queue], Some(bytes)));
        });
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
                keys.push(KeyQueue { open: self.locks.drafts.open(token, now)?, operations: Default::default() });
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
