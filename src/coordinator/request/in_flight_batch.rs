//! A batch in flight: operations that were started together, each decided by its own quorum machine.
//!
//! The batch lives as long as responses are outstanding, so the client may have its reply long before the last replica
//! acknowledges. Responses arrive on the threads of the links and of the store. Each takes the batch's lock, feeds the
//! machines, and sends the messages that they request after releasing the lock. A write whose read has finished
//! continues immediately on that thread.

mod continuing;
mod forwarding;
mod sending;

use super::ctx::Ctx;
use super::direct::Unreplicated;
use super::dispatch::{Dispatch, Followers, Routes};
use super::op::{Ended, Op, OpState};
use super::outbound::{Outbound, UNPLACED};
use super::placement::Forwarding;
use super::plan::fits_draft;
use super::read_budget::ReadBudget;
use super::remote_writes::RemoteWrites;
use super::waits::{Cause, WaitLog, Waits};
use crate::coordinator::first_homes::{Assignment, TakeoverGuard};
use crate::coordinator::ledger::Ticket;
use crate::coordinator::previous_release::InPlace;
use crate::coordinator::{Caller, Coordinator};
use crate::domain::causality::{Hlc, NodeTag};
use crate::domain::object::record::inline_collection_bytes_max;
use crate::dynamo::first_home::Generation;
use crate::dynamo::message::operation::{Operation, OperationKind, Outcome, Work};
use crate::membership::view::View;
use crate::peer::link::time_to_move;
use crate::replica::gc::in_flight::EpochGuard;
use crate::runtime::offload::SLOW_COPY_BYTES;
use crate::storage::commit::unsynced::UnsyncedReads;
use bytes::Bytes;
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

/// How much longer a byte of a collection takes to process than a byte of a string.
const MEMBERS_COST: u64 = 4;

/// The operations of a batch and their outstanding responses. See the module documentation.
pub struct InFlightBatch {
    coordinator: Arc<Coordinator>,
    view: Arc<View>,
    /// When the batch's undecided operations fail. Waiting for a transaction extends it.
    deadline: Mutex<Instant>,
    /// The frames that replicas have yet to answer. The links time them out unless the replicas report progress.
    unanswered: AtomicUsize,
    /// The lease generation under which this node is the first home of some of the batch's keys.
    pub(super) generation: Option<Generation>,
    /// Whether a write that this node cannot store may still go to another one.
    may_leave: bool,
    /// See [`Caller::in_place`].
    in_place: Option<InPlace>,
    /// See [`Caller::ticket`].
    pub(super) ticket: Option<Arc<Ticket>>,
    /// Whether all the batch's operations are reads, which wait only for transactions that have voted.
    only_reads: bool,
    /// Whether all its operations [may go ahead](Coordinator::may_overtake) of a transaction that cannot be decided.
    may_overtake: bool,
    /// See [`Ctx::is_shared`].
    is_shared: bool,
    /// Whether the batch reads a whole collection or writes a value that is too large to handle on a link's task, where
    /// other responses would wait behind it.
    reads_long: bool,
    read_budget: Option<Arc<ReadBudget>>,
    /// Alive while any response is outstanding, because each pending call holds it.
    epoch: Weak<EpochGuard>,
    started: Instant,
    /// When the first frame was sent.
    sent: OnceLock<Instant>,
    state: Mutex<State>,
}

pub enum Started {
    /// All operations have ended, and nothing was sent.
    Over(Vec<Ended>),
    /// Responses or a commit are outstanding.
    Going(Arc<InFlightBatch>),
}

#[derive(Default)]
struct State {
    /// One entry for each operation, followed by their continuations.
    ops: Vec<Op>,
    operations: usize,
    undecided: usize,
    /// In a shared batch, the positions of the operations that have not left it.
    members: Vec<u32>,
    waiter: Option<oneshot::Sender<()>>,
    waited: WaitLog,
    turn: Option<TakeoverGuard>,
    followers: Followers,
    /// The read repairs that the replies wait for.
    repairs: usize,
    /// The connections that may be waiting for more acknowledgements.
    watchers: SmallVec<[Arc<Notify>; 1]>,
}

impl State {
    fn new(ops: Vec<Op>) -> State {
        let undecided = ops.iter().filter(|op| !op.is_decided()).count();
        State { operations: ops.len(), undecided, ops, ..State::default() }
    }

    /// Releases the takeover guard once no write is waiting for its quorum here. Returns the waiter once the batch has
    /// finished.
    fn settle(&mut self) -> Option<oneshot::Sender<()>> {
        if self.turn.is_some() && !self.ops.iter().any(Op::is_writing) {
            self.turn = None;
        }
        let is_finished = self.is_finished();
        self.waiter.take_if(|_| is_finished)
    }

    fn is_finished(&self) -> bool {
        (self.undecided == 0 && self.repairs == 0) || self.members.iter().any(|at| self.may_leave(*at))
    }

    /// The position of the entry that ends an operation.
    fn continuation(&self, mut at: usize) -> usize {
        // A write that turns out to need all of a large collection is continued twice.
        while let OpState::Continued(next) = self.ops[at].state {
            at = next as usize;
        }
        at
    }

    /// Whether a member is decided, and needs none of the outstanding read repairs.
    fn may_leave(&self, at: u32) -> bool {
        let op = &self.ops[self.continuation(at as usize)];
        op.is_decided() && !op.is_repairing
    }
}

impl InFlightBatch {
    /// Starts the operations: runs the local reads and writes, and sends frames to the other nodes. `unsynced` gets
    /// the fsyncs that the caller must wait for, on behalf of the operations that this node's copy has decided.
    pub fn start(
        coordinator: &Arc<Coordinator>,
        operations: Vec<Operation>,
        caller: &Caller<'_>,
        forwarding: Forwarding,
        deadline: Instant,
        (first_homes, avoid): (Assignment, &[NodeTag]),
        (routes, unsynced): (Routes, &mut UnsyncedReads),
    ) -> Started {
        let only_reads = operations.iter().all(|operation| operation.kind.is_read());
        // The epoch must be entered before anything is read or gets a timestamp.
        let epoch = Arc::new(coordinator.replica.in_flight.enter());
        let view = coordinator.view();
        let mut dispatch = Dispatch::new(Ctx {
            coordinator,
            view: &view,
            read_budget: caller.read_budget,
            is_shared: routes.is_shared,
            frozen_ms: caller.in_place.and_then(|transaction| transaction.began_ms),
        });
        dispatch.routes = routes;
        let may_overtake = operations.iter().all(|operation| coordinator.may_overtake(&view, operation));
        if routes.may_draft {
            let unfit = operations.iter().filter(|operation| !fits_draft(&view, operation));
            dispatch.order.undrafted.extend(unfit.map(|operation| operation.key.token()));
        }
        let (count, mut longest, mut reads_long) = (operations.len(), 0, false);
        let (mut ops, mut followers) = (Vec::with_capacity(count), Followers::default());
        for (at, operation) in operations.into_iter().enumerate() {
            if at == 1 {
                dispatch.outbound.reserve(count);
            }
            // The size is checked before the operation, which may delete the key, and after it, when the key has been
            // loaded.
            let before = coordinator.replica.paged_bytes(&operation.key);
            reads_long |= before > inline_collection_bytes_max() && matches!(operation.kind, OperationKind::Get);
            reads_long |= operation.kind.overwrites() && operation.kind.written_bytes() >= SLOW_COPY_BYTES;
            if let OperationKind::Edit(edit) = &operation.kind
                && matches!(edit.work, Work::Write { .. })
            {
                longest = longest.max(edit.bytes());
            }
            if let Some(followers) = followers.get_mut(&operation.key) {
                followers.push(at as u32);
                ops.push(Op::postponed(operation));
                continue;
            }
            let (first_home, overwrites) = (first_homes.of(&operation.key, &view), operation.kind.overwrites());
            let mut op = dispatch.begin(at as u32, operation, first_home, forwarding, avoid);
            if overwrites && at + 1 < count && matches!(op.state, OpState::Get(_) | OpState::GetMetadata(_)) {
                followers.insert(op.key().clone(), SmallVec::new());
            }
            if op.shows_state() {
                coordinator.replica.store().note_read(unsynced, op.key().as_bytes());
                if routes.is_shared && only_reads && !std::mem::take(unsynced).is_empty() {
                    op = Op::over(op.key().clone(), Outcome::Deferred);
                }
            }
            ops.push(op);
            longest = longest.max(if before > 0 { before } else { coordinator.replica.paged_bytes(ops[at].key()) });
        }
        if !routes.is_shared && dispatch.needs_no_io() && ops.iter().all(Op::is_decided) {
            return Started::Over(ops.iter_mut().map(Op::take).collect());
        }
        let Dispatch { outbound, stored, hedge_after, .. } = dispatch;
        // Large values take time to transfer, and a replica may have to index a collection or catch up first.
        let kept_bytes = caller.read_budget.map_or(0, |read_budget| read_budget.kept_bytes());
        let deadline = match kept_bytes.max(MEMBERS_COST * longest as u64) {
            0 => deadline,
            bytes => deadline + time_to_move(bytes),
        };
        followers.retain(|_, positions| !positions.is_empty());
        let generation = first_homes.turn.as_ref().map(|turn| turn.generation);
        let mut state = State { followers, turn: first_homes.turn, ..State::new(ops) };
        state.settle();
        if routes.is_shared {
            state.members.extend(0..count as u32);
        }
        let in_flight = Arc::new(InFlightBatch {
            coordinator: coordinator.clone(),
            may_leave: forwarding == Forwarding::Once && !avoid.contains(&view.own().tag),
            view,
            deadline: Mutex::new(deadline),
            unanswered: AtomicUsize::new(0),
            generation,
            in_place: caller.in_place,
            ticket: caller.ticket.cloned(),
            only_reads,
            may_overtake,
            is_shared: routes.is_shared,
            reads_long,
            read_budget: caller.read_budget.cloned(),
            epoch: Arc::downgrade(&epoch),
            started: Instant::now(),
            sent: OnceLock::new(),
            state: Mutex::new(state),
        });
        if let Some(delay) = hedge_after {
            coordinator.hedge_timer.schedule(&in_flight, delay);
        }
        in_flight.send(outbound);
        if !stored.positions.is_empty() {
            in_flight.commit(stored.batch, stored.sync, stored.positions);
        }
        Started::Going(in_flight)
    }

    /// Waits until every operation is decided, or until one may leave a shared batch.
    pub async fn ended(self: &Arc<Self>) {
        if let Some(finished) = self.finished() {
            let _awaited = self.coordinator.overdue.watch_batch(self);
            // This cannot fail, because the sender lives in `self`.
            let _ = finished.await;
        }
    }

    /// Notifies `watcher` of every further response.
    pub fn notify(&self, watcher: Arc<Notify>) {
        self.state.lock().watchers.push(watcher);
    }

    /// The time at which undecided operations fail.
    pub fn deadline(&self) -> Instant {
        *self.deadline.lock()
    }

    /// Whether a write is waiting for its quorum but for no other node, and so perhaps for this node's disk.
    pub fn is_writing(&self) -> bool {
        let is_writing =
            |op: &Op| op.is_writing() || (!op.is_decided() && matches!(op.state, OpState::Drafting { .. }));
        self.unanswered.load(Ordering::Acquire) == 0 && self.state.lock().ops.iter().any(is_writing)
    }

    /// Extends the deadline to allow one more step that transfers this many bytes. The previous step may have waited
    /// for a transaction.
    fn extend_deadline(&self, now: Instant, bytes: usize) {
        let mut deadline = self.deadline.lock();
        *deadline = (*deadline).max(now + self.coordinator.request_timeout() / 2 + time_to_move(bytes as u64));
    }

    /// Fails all undecided operations and wakes the caller.
    pub fn give_up(&self) {
        let waiter = {
            let mut state = self.state.lock();
            state.ops.iter_mut().filter(|op| !op.is_decided()).for_each(Op::give_up);
            state.ops.iter_mut().for_each(|op| op.end_repair(true));
            (state.undecided, state.repairs) = (0, 0);
            state.settle()
        };
        if let Some(waiter) = waiter {
            tracing::warn!("abandoned a request long after its deadline; check whether this node's disk has stalled");
            let _ = waiter.send(());
        }
    }

    /// Hedges each undecided read. Returns whether any node was asked.
    pub fn hedge(self: &Arc<Self>) -> bool {
        if (self.reads_long && self.state.is_locked()) || self.state.lock().undecided == 0 {
            return false;
        }
        let mut dispatch = Dispatch::new(self.ctx());
        let mut hedged = 0;
        let mut state = self.state.lock();
        // A read that was forwarded after a write of its key must see that write, so it cannot be taken over.
        let in_order = state.ops.iter().any(Op::awaits_forwarded_write);
        if let Some(late) = state.ops.iter().find_map(Op::awaited) {
            state.waited.is_late(dispatch.ctx.tag(late));
        }
        for (at, op) in state.ops.iter_mut().enumerate() {
            let taken_over = if in_order { None } else { dispatch.take_over(at as u32, op) };
            match taken_over {
                Some(taken_over) => {
                    *op = taken_over;
                    hedged += 1;
                }
                None => hedged += op.hedge(at as u32, &dispatch.ctx, &mut dispatch.outbound),
            }
        }
        drop(state);
        let outbound = dispatch.outbound;
        self.coordinator.stats.hedged_reads.fetch_add(hedged, Ordering::Relaxed);
        self.send(outbound);
        hedged > 0
    }

    /// Returns a receiver that fires when every operation is decided; `None` if they already are.
    fn finished(&self) -> Option<oneshot::Receiver<()>> {
        let mut state = self.state.lock();
        (!state.is_finished()).then(|| {
            let (waiter, finished) = oneshot::channel();
            state.waiter = Some(waiter);
            finished
        })
    }

    /// How each operation ended, and what was waited for. Call once, after [`InFlightBatch::ended`].
    pub fn take(&self) -> (Vec<Ended>, Waits) {
        let mut state = self.state.lock();
        let operations = state.operations;
        let ended = |at: usize| {
            let last = state.continuation(at);
            state.ops[last].take()
        };
        let all_ended = (0..operations).map(ended).collect();
        (all_ended, state.waited.waits(self.sent.get().copied()))
    }

    /// Returns the lowest number of replicas, besides the coordinator, that have acknowledged a write of this batch
    /// (`None` if it wrote nothing), and whether that number is final.
    pub fn acknowledged(&self) -> (Option<usize>, bool) {
        let state = self.state.lock();
        let least = state.ops.iter().filter_map(Op::acknowledged).min();
        (least, state.ops.iter().all(Op::is_settled))
    }

    /// Takes the writes that may have reached more replicas than this batch will learn.
    pub(super) fn take_remote_writes(&self, take: impl FnMut(RemoteWrites)) {
        self.state.lock().ops.iter_mut().filter_map(|op| op.take_remote_write(&self.view, self.started)).for_each(take);
    }

    fn ctx(&self) -> Ctx<'_> {
        Ctx {
            coordinator: &self.coordinator,
            view: &self.view,
            read_budget: self.read_budget.as_ref(),
            is_shared: self.is_shared,
            frozen_ms: self.in_place.and_then(|transaction| transaction.began_ms),
        }
    }

    /// Applies an event to some operations, and then sends the messages that their machines request.
    fn event(self: &Arc<Self>, ops: &[u32], cause: Cause, mut step: impl FnMut(&mut Op, &Ctx<'_>, &mut Outbound, u32)) {
        let ctx = self.ctx();
        let mut outbound = Outbound::default();
        let waiter = {
            let mut state = self.state.lock();
            let undecided = state.undecided;
            for at in ops {
                let op = &mut state.ops[*at as usize];
                let before = op.is_decided();
                step(op, &ctx, &mut outbound, *at);
                op.decide(&ctx, &mut outbound);
                if let Some(repair) = outbound.repairs.last_mut().filter(|repair| repair.at == UNPLACED) {
                    (repair.at, op.is_repairing) = (*at, true);
                }
                state.undecided -= usize::from(!before && op.is_decided());
                // The continuation replaces the original operation in the count of undecided operations.
                let next = state.ops.len() as u32;
                let ready = outbound.ready.last_mut().filter(|ready| ready.at == UNPLACED);
                let behind = outbound.behind.last_mut().filter(|behind| behind.at == UNPLACED);
                let place = ready.map(|ready| &mut ready.at).or(behind.map(|behind| &mut behind.at));
                if let Some(place) = place {
                    *place = next;
                    let key = state.ops[*at as usize].continue_at(next);
                    state.ops.push(Op::new(key, OpState::Over));
                }
            }
            if state.undecided < undecided || !outbound.ready.is_empty() {
                state.waited.ended_by(cause);
            }
            state.repairs += outbound.repairs.len();
            state.watchers.iter().for_each(|watcher| watcher.notify_waiters());
            state.settle()
        };
        let (ready, behind) = (std::mem::take(&mut outbound.ready), std::mem::take(&mut outbound.behind));
        std::mem::take(&mut outbound.catch_ups).into_iter().for_each(|waiting| self.catch_up(waiting));
        if let Some(waiter) = waiter {
            // The connection may have closed, but what it wrote remains in effect.
            let _ = waiter.send(());
        }
        self.send(outbound);
        self.resume_when_unlocked(ready);
        if !behind.is_empty() {
            self.timestamp_again(behind);
        }
    }
}

/// An operation that has left its batch.
pub struct Finished {
    pub ended: Ended,
    /// What WAIT needs to know about it, unless another node has forwarded it.
    pub write: Option<RemoteWrites>,
    pub waits: Waits,
}

/// Lets the operations of a [shared batch](crate::coordinator::request::shared_batch) leave it one by one.
impl InFlightBatch {
    /// Passes each operation that has finished since the last call to `take`, with its position and under the batch's
    /// lock. Returns whether any operation is left.
    pub(super) fn take_finished(&self, mut take: impl FnMut(usize, Finished)) -> bool {
        let mut state = self.state.lock();
        let (mut members, waits) = (std::mem::take(&mut state.members), state.waited.waits(self.sent.get().copied()));
        members.retain(|at| {
            let stays = !state.may_leave(*at);
            if !stays {
                let last = state.continuation(*at as usize);
                let op = &mut state.ops[last];
                let write = if self.ticket.is_none() { op.take_remote_write(&self.view, self.started) } else { None };
                take(*at as usize, Finished { ended: op.take(), write, waits });
            }
            stays
        });
        state.members = members;
        !state.members.is_empty()
    }
}

/// Connects batches with [drafts](crate::coordinator::request::voted): takes their outcomes, and completes their
/// replication.
impl InFlightBatch {
    /// Prepares for a draft of a large value, which takes longer and may repeat an earlier attempt's claims for memory.
    pub(super) fn expect_large_draft(&self, bytes: usize) {
        self.extend_deadline(Instant::now(), bytes);
        self.read_budget.iter().for_each(|read_budget| read_budget.claim_again());
    }

    /// Charges a draft's object to the batch's client until every replica has it.
    pub(super) fn charge(&self, object: Bytes) -> Bytes {
        self.ctx().sent(object)
    }

    /// Takes the outcomes of operations that were queued for a draft.
    pub(super) fn drafted(&self, results: impl Iterator<Item = (u32, Ended)>, causes: &[Cause]) {
        let mut state = self.state.lock();
        for (at, result) in results {
            // The watchdog may have abandoned the operation.
            if !state.ops[at as usize].is_decided() {
                state.ops[at as usize].drafted(result, &self.ctx());
                state.undecided -= 1;
            }
        }
        causes.iter().for_each(|cause| state.waited.ended_by(*cause));
        if let Some(waiter) = state.settle() {
            drop(state);
            let _ = waiter.send(());
        }
    }

    /// Starts a batch that replicates stored drafts. The epoch and the watermark date from before they were evaluated.
    pub(super) fn replicate(
        coordinator: &Arc<Coordinator>,
        view: &Arc<View>,
        (epoch, gc_watermark): (EpochGuard, Hlc),
        writes: Vec<Unreplicated>,
    ) -> Arc<InFlightBatch> {
        let epoch = Arc::new(epoch);
        let longest = writes.iter().map(|write| coordinator.replica.paged_bytes(&write.key)).max().unwrap_or(0);
        let bytes = MEMBERS_COST as usize * longest + writes.iter().map(|write| write.state.bytes()).sum::<usize>();
        let mut dispatch =
            Dispatch::new(Ctx { coordinator, view, read_budget: None, is_shared: false, frozen_ms: None });
        let ops = (0..).zip(writes).map(|(at, write)| dispatch.replicate(at, write, gc_watermark)).collect();
        let batch = Arc::new(InFlightBatch {
            coordinator: coordinator.clone(),
            view: view.clone(),
            deadline: Mutex::new(Instant::now() + coordinator.peers.time_for(bytes)),
            unanswered: Default::default(),
            generation: None,
            may_leave: false,
            in_place: None,
            ticket: None,
            may_overtake: false,
            only_reads: false,
            is_shared: false,
            reads_long: false,
            read_budget: None,
            epoch: Arc::downgrade(&epoch),
            started: Instant::now(),
            sent: Default::default(),
            state: Mutex::new(State::new(ops)),
        });
        batch.send(dispatch.outbound);
        batch
    }
}
