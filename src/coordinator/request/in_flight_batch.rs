//! A batch in flight: operations that were started together, each decided by its own quorum machine.
//!
//! The batch lives as long as responses are outstanding, so the client may have its reply long before the last replica
//! acknowledges. Responses arrive on the threads of the links and of the store. Each takes the batch's lock, feeds the
//! machines, and sends the messages that they request after releasing the lock. A write whose read has finished
//! continues immediately on that thread.

use super::catch_up::{CaughtUp, Waiting};
use super::ctx::Ctx;
use super::dispatch::Dispatch;
use super::dispatch::Followers;
use super::op::{Ended, Op, OpState};
use super::outbound::Next;
use super::outbound::{Behind, Frame, Outbound, Ready, UNPLACED};
use super::read_budget::{ReadBudget, time_to_move};
use super::route::Forwarding;
use super::waits::{Cause, WaitLog, Waits};
use crate::coordinator::first_homes::{Assignment, Turn};
use crate::coordinator::{Asker, Coordinator};
use crate::domain::causality::Hlc;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::record::inline_collection_bytes_max;
use crate::dynamo::first_home::Generation;
use crate::dynamo::message::data::read_responses;
use crate::dynamo::message::data_plane::RequestKind;
use crate::dynamo::message::forward;
use crate::dynamo::message::operation::{Failure, Operation, OperationKind, Outcome, Work};
use crate::membership::view::View;
use crate::peer::link::CallError;
use crate::replica::gc::in_flight::EpochGuard;
use crate::runtime::env::{spawn, spawn_blocking};
use crate::storage::commit::batch::Batch;
use crate::storage::commit::store::Committed;
use crate::storage::error::StorageError;
use bytes::Bytes;
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, timeout_at};

/// How much longer a byte of a collection takes to process than a byte of a string.
const MEMBERS_COST: u64 = 4;

/// The operations of a batch. See the module.
pub struct InFlightBatch {
    coordinator: Arc<Coordinator>,
    view: Arc<View>,
    /// When its undecided operations fail. Waiting for a transaction moves it ahead.
    deadline: Mutex<Instant>,
    /// The frames that replicas have yet to answer. The links time them out unless the replicas report progress.
    unanswered: AtomicUsize,
    /// The knowledge under which this node is the first home of some of its keys.
    generation: Option<Generation>,
    /// Whether a write that this node cannot store may still go to another one.
    may_leave: bool,
    /// See [`Asker::holds_locks`].
    holds_locks: bool,
    /// Whether it reads a whole collection that is too large to decode on a link's task, which would make this node
    /// look down.
    reads_long: bool,
    read_budget: Option<Arc<ReadBudget>>,
    /// Alive while any response is outstanding, because each pending call holds it.
    epoch: Weak<EpochGuard>,
    /// When the first frame was sent.
    sent: OnceLock<Instant>,
    state: Mutex<State>,
}

/// When a frame was sent, how long it was under way, and whether it held reads.
struct Timing {
    sent: Instant,
    took: Duration,
    reads: bool,
}

/// The result of starting a batch.
pub enum Started {
    /// All operations have ended, and nothing was sent.
    Over(Vec<Ended>),
    /// Responses or a commit are outstanding.
    Going(Arc<InFlightBatch>),
}

struct State {
    /// One for each operation, then those that continue some of them.
    ops: Vec<Op>,
    operations: usize,
    undecided: usize,
    waiter: Option<oneshot::Sender<()>>,
    waited: WaitLog,
    turn: Option<Turn>,
    followers: Followers,
    /// The read repairs that the replies wait for.
    repairs: usize,
    /// The connections that may be waiting for more acknowledgements.
    watchers: SmallVec<[Arc<Notify>; 1]>,
}

impl State {
    /// Ends the turn once no write is waiting for its quorum here. Returns the waiter once the batch has finished.
    fn settle(&mut self) -> Option<oneshot::Sender<()>> {
        if self.turn.is_some() && !self.ops.iter().any(Op::is_writing) {
            self.turn = None;
        }
        let is_finished = self.is_finished();
        self.waiter.take_if(|_| is_finished)
    }

    fn is_finished(&self) -> bool {
        self.undecided == 0 && self.repairs == 0
    }
}

impl InFlightBatch {
    /// Starts operations: reads and writes here, sends to the others.
    pub fn start(
        coordinator: &Arc<Coordinator>,
        operations: Vec<Operation>,
        asker: &Asker<'_>,
        forwarding: Forwarding,
        deadline: Instant,
        (first_homes, avoid): (Assignment, &[u16]),
    ) -> Started {
        // The epoch must be entered before anything is read or gets a timestamp.
        let epoch = Arc::new(coordinator.replica.in_flight.enter());
        let view = coordinator.view();
        let mut dispatch = Dispatch::new(Ctx {
            coordinator,
            view: &view,
            read_budget: asker.read_budget,
            takes_packed: asker.takes_packed,
        });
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
            let op = dispatch.begin(at as u32, operation, first_home, forwarding, avoid);
            if overwrites && at + 1 < count && matches!(op.state, OpState::Get(_) | OpState::GetMetadata(_)) {
                followers.insert(op.key().clone(), SmallVec::new());
            }
            ops.push(op);
            longest = longest.max(if before > 0 { before } else { coordinator.replica.paged_bytes(ops[at].key()) });
        }
        if dispatch.asks_nobody() && ops.iter().all(Op::is_decided) {
            return Started::Over(ops.iter_mut().map(Op::take).collect());
        }
        let Dispatch { outbound, batch, own_puts, sync, hedge_after, .. } = dispatch;
        let undecided = ops.iter().filter(|op| !op.is_decided()).count();
        // Large values take time to transfer, and a replica may have to index a collection or catch up first.
        let deadline = match asker
            .read_budget
            .map_or(0, |read_budget| read_budget.kept_bytes())
            .max(MEMBERS_COST * longest as u64)
        {
            0 => deadline,
            bytes => deadline + time_to_move(bytes),
        };
        followers.retain(|_, positions| !positions.is_empty());
        let generation = first_homes.turn.as_ref().map(|turn| turn.generation);
        let mut state = State {
            followers,
            repairs: 0,
            operations: ops.len(),
            ops,
            undecided,
            waiter: None,
            waited: WaitLog::default(),
            turn: first_homes.turn,
            watchers: SmallVec::new(),
        };
        state.settle();
        let in_flight = Arc::new(InFlightBatch {
            coordinator: coordinator.clone(),
            may_leave: forwarding == Forwarding::Once && !avoid.contains(&(view.me as u16)),
            view,
            deadline: Mutex::new(deadline),
            unanswered: AtomicUsize::new(0),
            generation,
            holds_locks: asker.holds_locks,
            reads_long,
            read_budget: asker.read_budget.cloned(),
            epoch: Arc::downgrade(&epoch),
            sent: OnceLock::new(),
            state: Mutex::new(state),
        });
        if let Some(delay) = hedge_after {
            coordinator.hedge_timer.schedule(&in_flight, delay);
        }
        in_flight.send(outbound);
        if !own_puts.is_empty() {
            in_flight.commit(batch, sync, own_puts);
        }
        Started::Going(in_flight)
    }

    /// Waits until every operation is decided.
    pub async fn ended(self: &Arc<Self>) {
        if let Some(finished) = self.finished() {
            let _awaited = self.coordinator.overdue.watch_batch(self);
            // The sender lives in the batch, which we hold: this cannot fail.
            let _ = finished.await;
        }
    }

    /// Has `watcher` notified of every further response.
    pub fn notify(&self, watcher: Arc<Notify>) {
        self.state.lock().watchers.push(watcher);
    }

    /// When its operations fail that are still undecided.
    pub fn deadline(&self) -> Instant {
        *self.deadline.lock()
    }

    /// Whether a write is waiting for its quorum but for no other node, and so perhaps for this node's disk.
    pub fn is_writing(&self) -> bool {
        self.unanswered.load(Ordering::Acquire) == 0 && self.state.lock().ops.iter().any(Op::is_writing)
    }

    /// Leaves time for one more step that moves this many bytes. The previous step may have waited for a transaction.
    fn extend_deadline(&self, now: Instant, bytes: usize) {
        let mut deadline = self.deadline.lock();
        *deadline = (*deadline).max(now + self.coordinator.request_timeout() / 2 + time_to_move(bytes as u64));
    }

    /// Whether to ask a peer not to wait for locks. The previous release has no such request, but waits only briefly.
    fn bypasses_locks_at(&self, node: u16) -> bool {
        self.holds_locks && self.view.nodes[usize::from(node)].link.as_ref().is_some_and(|link| !link.is_outdated())
    }

    /// Fails all undecided operations and wakes the caller.
    pub fn give_up(&self) {
        let waiter = {
            let mut state = self.state.lock();
            state.ops.iter_mut().filter(|op| !op.is_decided()).for_each(Op::give_up);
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
        let in_order = state.ops.iter().any(Op::is_writing_away);
        if let Some(late) = state.ops.iter().find_map(Op::awaited) {
            state.waited.is_late(late);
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
        let state = &mut *state;
        let ended = |at: usize| {
            let mut last = at;
            // A write that turns out to need the whole of a long collection is continued twice.
            while let Some(next) = state.ops[last].continued_at() {
                last = next as usize;
            }
            state.ops[last].take()
        };
        let all_ended = (0..state.operations).map(ended).collect();
        (all_ended, state.waited.waits(self.sent.get().copied(), |node| self.view.nodes[usize::from(node)].tag))
    }

    /// The fewest replicas, beside its coordinator, that acknowledged a write of this round (`None` if it wrote nothing), and
    /// whether that will not change any more.
    pub fn acknowledged(&self) -> (Option<usize>, bool) {
        let state = self.state.lock();
        let least = state.ops.iter().filter_map(Op::acknowledged).min();
        (least, state.ops.iter().all(Op::is_settled))
    }

    /// Whether another coordinator ran some of its writes and more replicas may have them than it said.
    pub fn is_down(&self) -> bool {
        self.state.lock().ops.iter().any(|op| op.away_write().is_some())
    }

    /// Asks the homes of writes that another coordinator ran which of them have it by now.
    pub async fn confirm_away(&self) {
        let writes: Vec<_> = {
            let state = self.state.lock();
            let away = |(at, op): (usize, &Op)| op.away_write().map(|(key, evidence)| (at, key, evidence));
            state.ops.iter().enumerate().filter_map(away).collect()
        };
        for (at, key, evidence) in writes {
            let (holders, homes) = self.coordinator.holders(&key, &evidence).await;
            self.state.lock().ops[at].confirmed(holders, homes);
        }
    }

    fn ctx(&self) -> Ctx<'_> {
        Ctx {
            coordinator: &self.coordinator,
            view: &self.view,
            read_budget: self.read_budget.as_ref(),
            takes_packed: false,
        }
    }

    fn left(&self) -> Duration {
        self.deadline().saturating_duration_since(Instant::now())
    }

    /// Commits this node's own writes.
    fn commit(self: &Arc<Self>, batch: Batch, sync: bool, ops: Vec<u32>) {
        let in_flight = self.clone();
        let me = self.view.me as u16;
        let epoch = self.epoch.upgrade();
        let done = move |result: Result<Committed, StorageError>| {
            let _epoch = epoch;
            let cause = Cause::Own { fsync_us: result.as_ref().map_or(0, |committed| committed.fsync_us) };
            in_flight.event(&ops, cause, |op, ctx, outbound, at| op.committed(me, &result, at, ctx, outbound));
        };
        self.coordinator.replica.submit(batch, sync, done);
    }

    /// Sends everything gathered. Called without the lock.
    fn send(self: &Arc<Self>, outbound: Outbound) {
        if outbound.is_empty() {
            return;
        }
        for (node, ops) in outbound.away {
            self.forward(node, ops);
        }
        let now = Instant::now();
        let _ = self.sent.set(now);
        let left = self.deadline().saturating_duration_since(now);
        for (node, frame) in outbound.frames {
            let Frame { requests, ops, hurry, reads } = frame;
            if usize::from(node) == self.view.me {
                // This node has already stored its copy, so the frame only asks for an fsync.
                self.commit(Batch::new(), true, ops);
                continue;
            }
            let (in_flight, epoch) = (self.clone(), self.epoch.upgrade());
            self.unanswered.fetch_add(1, Ordering::Relaxed);
            // Leave time to turn to another node, if there is one.
            let timeout = if hurry { left * 2 / 5 } else { left };
            let done = move |result: Result<Bytes, CallError>| {
                let (timing, takes_long) =
                    (Timing { sent: now, took: now.elapsed(), reads }, in_flight.reads_long && result.is_ok());
                let answered = move || {
                    let _epoch = epoch;
                    in_flight.answered(node, &ops, result, timing);
                    in_flight.unanswered.fetch_sub(1, Ordering::Release);
                };
                if takes_long { drop(spawn_blocking(answered)) } else { answered() }
            };
            let kind = if self.bypasses_locks_at(node) { RequestKind::PutLocked } else { RequestKind::Put };
            match &self.view.nodes[usize::from(node)].link {
                Some(link) => link.call_from(now, requests.into_body_as(kind), timeout, Box::new(done)),
                None => done(Err(CallError::NotSent)),
            }
        }
        for (node, requests) in outbound.repairs {
            self.coordinator.stats.read_repairs.fetch_add(requests.count() as u64, Ordering::Relaxed);
            let (in_flight, epoch, body) = (self.clone(), self.epoch.upgrade(), requests.into_body());
            let (time, done) = (self.coordinator.time_for(body.len()), move |_| {
                drop(epoch);
                in_flight.repaired();
            });
            match &self.view.nodes[usize::from(node)].link {
                Some(link) => link.call(body, time, Box::new(done)),
                None => done(Err(CallError::NotSent)),
            }
        }
        if !outbound.own_repairs.is_empty() {
            self.repair_own(outbound.own_repairs);
            self.repaired();
        }
    }

    fn repair_own(&self, repairs: Vec<(StorageKey, Object, Hlc)>) {
        let mut batch = Batch::new();
        for (key, object, gc_watermark) in repairs {
            let conflict = self.view.policies[usize::from(key.database())].conflict;
            // A copy that cannot be stored is repaired by a later read.
            if self.coordinator.replica.merge(&mut batch, &key, object, gc_watermark, conflict, None).is_ok() {
                self.coordinator.stats.read_repairs.fetch_add(1, Ordering::Relaxed);
            }
        }
        self.coordinator.replica.submit(batch, false, |_| {});
    }

    /// Ends the wait for one repair. A repair that has failed does not fail its read.
    fn repaired(&self) {
        let mut state = self.state.lock();
        state.repairs = state.repairs.saturating_sub(1);
        if let Some(waiter) = state.settle() {
            let _ = waiter.send(());
        }
    }

    /// A peer has answered a frame, or will not.
    fn answered(self: &Arc<Self>, node: u16, ops: &[u32], result: Result<Bytes, CallError>, timing: Timing) {
        let health = &self.view.nodes[usize::from(node)].health;
        if !matches!(result, Err(CallError::NotSent | CallError::Lost)) {
            match timing.reads {
                true => health.took(timing.took, self.coordinator.hedge_percentile()),
                false => health.heard(timing.took),
            }
        }
        let answers = match result {
            Ok(body) => {
                health.answered();
                if timing.reads {
                    self.extend_deadline(timing.sent + timing.took, 0);
                }
                read_responses(&body, ops.len()).map_err(|_| true)
            }
            Err(CallError::NotSent) => Err(false),
            Err(error) => {
                if matches!(error, CallError::Late) {
                    health.late();
                }
                Err(true)
            }
        };
        let cause = Cause::Peer(node, Some(timing.sent + timing.took));
        match answers {
            Ok(answers) => {
                let mut answers = answers.into_iter();
                self.event(ops, cause, |op, ctx, outbound, at| {
                    let answer = answers.next();
                    answer.into_iter().for_each(|answer| op.answered(node, answer, at, ctx, outbound));
                });
            }
            Err(sent) => self.event(ops, cause, |op, ctx, outbound, at| op.failed(node, sent, at, ctx, outbound)),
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
                state.undecided -= usize::from(!before && op.is_decided());
                // The continuation is undecided in place of the operation that it continues.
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
            state.repairs += outbound.repairs.len() + usize::from(!outbound.own_repairs.is_empty());
            state.watchers.iter().for_each(|watcher| watcher.notify_waiters());
            state.settle()
        };
        let (ready, behind) = (std::mem::take(&mut outbound.ready), std::mem::take(&mut outbound.behind));
        std::mem::take(&mut outbound.catch_ups).into_iter().for_each(|waiting| self.catch_up(waiting));
        if let Some(waiter) = waiter {
            // If nobody waits any more, the connection is gone; the writes stand.
            let _ = waiter.send(());
        }
        self.send(outbound);
        self.go_on_when_unlocked(ready);
        if !behind.is_empty() {
            self.timestamp_again(behind);
        }
    }

    /// Runs a catch-up, and continues the waiting operation when it ends or at the deadline.
    fn catch_up(self: &Arc<Self>, waiting: Waiting) {
        let (in_flight, epoch) = (self.clone(), self.epoch.upgrade());
        spawn(async move {
            let _epoch = epoch;
            let mut catching_up = pin!(in_flight.coordinator.catch_up(&in_flight.view, &waiting));
            let in_time = timeout_at(in_flight.deadline(), &mut catching_up).await.ok();
            let caught_up = in_time.unwrap_or(CaughtUp::Failed);
            in_flight.event(&[waiting.at], Cause::Peer(waiting.node, None), |op, ctx, outbound, at| {
                op.caught_up(&waiting, caught_up, at, ctx, outbound);
            });
            if in_time.is_none() {
                // The next request needs the catch-up too.
                catching_up.await;
            }
        });
    }

    /// Gives writes new timestamps once the clock lease allows it.
    fn timestamp_again(self: &Arc<Self>, behind: Vec<Behind>) {
        let (in_flight, epoch) = (self.clone(), self.epoch.upgrade());
        spawn(async move {
            let _epoch = epoch;
            in_flight.coordinator.replica.clock.leased().await;
            in_flight.coordinator.stats.restamped_copy.fetch_add(behind.len() as u64, Ordering::Relaxed);
            in_flight.go_on(Vec::new(), behind, None);
        });
    }

    /// Continues the operations whose reads have finished. A transaction may have locked their keys during those reads.
    fn go_on_when_unlocked(self: &Arc<Self>, ready: Vec<Ready>) {
        if ready.is_empty() {
            return;
        }
        let is_exempt = self.holds_locks || is_broken(Mutation::PlainWriteIgnoresLock);
        let keys = || {
            ready
                .iter()
                .filter(|ready| !is_exempt && !matches!(ready.next, Next::Confirm(_)))
                .map(|ready| &ready.operation.key)
        };
        if let Some(_pass) = self.coordinator.locks.try_pass(keys().map(StorageKey::token)) {
            return self.go_on(ready, Vec::new(), None);
        }
        let (in_flight, epoch, keys) = (self.clone(), self.epoch.upgrade(), keys().cloned().collect());
        spawn(async move {
            let (_epoch, pass) = (epoch, in_flight.coordinator.wait_for_pass(keys).await);
            in_flight.go_on(ready, Vec::new(), pass.as_ref().err());
        });
    }

    /// Continues the operations whose reads have finished, or fails them, and the writes that need a new timestamp.
    fn go_on(self: &Arc<Self>, ready: Vec<Ready>, behind: Vec<Behind>, failure: Option<&Failure>) {
        let turn = self.generation.and_then(|generation| self.coordinator.first_homes.resume(generation));
        let is_first_home = turn.is_some() || self.generation.is_none();
        // Deltas must reach the replicas in order, because a replica that misses one cannot apply the next.
        let may_send_delta = |ready: &Ready| {
            !ready.operation.kind.overwrites() && !matches!(ready.next, Next::Write { reading: Some(_), .. })
        };
        let in_order = ready.iter().any(may_send_delta).then(|| self.coordinator.edits_in_order.lock());
        let mut dispatch = Dispatch::new(self.ctx());
        let count = ready.len();
        let mut begun: Vec<(u32, Op)> = Vec::with_capacity(count);
        for ready in ready {
            if begun.len() == 1 {
                dispatch.outbound.reserve(count);
            }
            let (at, overwrites) = (ready.at, ready.operation.kind.overwrites());
            let op = match failure {
                Some(failure) => Op::over(ready.operation.key, Outcome::Failed(failure.clone())),
                None if is_first_home || ready.operation.kind.is_read() => dispatch.resume(ready, self.may_leave),
                None => Op::postponed(ready.operation),
            };
            let followers = if overwrites && failure.is_none() && !op.is_planned_again() {
                self.take_followers(op.key())
            } else {
                Vec::new()
            };
            begun.push((at, op));
            begun.extend(followers.into_iter().map(|(at, operation)| (at, dispatch.follow(at, operation))));
        }
        begun.extend(behind.into_iter().map(|behind| (behind.at, dispatch.timestamp_again(behind))));
        let Dispatch { outbound, batch, own_puts, sync, hedge_after, stored_bytes_max, .. } = dispatch;
        let waiter = {
            let mut state = self.state.lock();
            for (at, op) in begun {
                state.undecided = state.undecided.saturating_sub(usize::from(op.is_decided()));
                state.ops[at as usize] = op;
            }
            state.turn = turn.or(state.turn.take());
            state.settle()
        };
        if let Some(waiter) = waiter {
            let _ = waiter.send(());
        }
        if let Some(delay) = hedge_after {
            self.coordinator.hedge_timer.schedule(self, delay);
        }
        self.extend_deadline(Instant::now(), stored_bytes_max);
        self.send(outbound);
        drop(in_order);
        if !own_puts.is_empty() {
            self.commit(batch, sync, own_puts);
        }
    }

    /// Takes the [`Followers`] of a key, which count as undecided from now on.
    fn take_followers(&self, key: &StorageKey) -> Vec<(u32, Operation)> {
        let mut state = self.state.lock();
        if state.followers.is_empty() {
            return Vec::new();
        }
        let positions = state.followers.remove(key).unwrap_or_default().into_iter();
        let followers: Vec<_> =
            positions.filter_map(|at| Some((at, state.ops[at as usize].take_postponed()?))).collect();
        state.undecided += followers.len();
        followers
    }

    /// Hands operations to another coordinator.
    fn forward(self: &Arc<Self>, node: u16, ops: Vec<u32>) {
        self.coordinator.stats.forwarded.fetch_add(ops.len() as u64, Ordering::Relaxed);
        let (mut body, has_updates) = {
            let state = self.state.lock();
            let operations = ops.iter().filter_map(|at| match &state.ops[*at as usize].state {
                OpState::Forwarded { operation, .. } => operation.as_deref(),
                _ => None,
            });
            (
                forward::request_body(operations.clone()),
                operations.into_iter().any(|operation| operation.kind.updates().is_some()),
            )
        };
        if self.bypasses_locks_at(node) {
            body[1] = RequestKind::ForwardLocked as u8;
        }
        let health = self.view.nodes[usize::from(node)].health.clone();
        let (in_flight, sent) = (self.clone(), Instant::now());
        let epoch = self.epoch.upgrade();
        let done = move |result: Result<Bytes, CallError>| {
            let _epoch = epoch;
            let outcomes = match result {
                Ok(body) => {
                    health.answered();
                    forward::read_answer(&body, ops.len()).map_err(|_| CallError::Lost)
                }
                Err(error) => {
                    if matches!(error, CallError::Late) {
                        health.late();
                        health.heard(sent.elapsed());
                    }
                    Err(error)
                }
            };
            let mut outcomes = outcomes.map(Vec::into_iter);
            in_flight.event(&ops, Cause::Peer(node, None), |op, ctx, _, _| match &mut outcomes {
                Ok(outcomes) => match outcomes.next().unwrap_or(Outcome::Failed(Failure::ForwardLost)) {
                    // The write did not start there, so it counts as not sent.
                    Outcome::Failed(Failure::NotHome | Failure::Storage(_)) => {
                        op.unforwarded(node, &CallError::NotSent)
                    }
                    // Nothing was applied, and the next home node may do better than the first.
                    Outcome::Failed(Failure::Damaged | Failure::NoReplicas { .. }) if op.is_at_first_home() => {
                        op.unforwarded(node, &CallError::NotSent)
                    }
                    Outcome::Failed(Failure::Deferred) => op.wait_for_memory(),
                    outcome => op.end(outcome, ctx),
                },
                Err(error) => op.unforwarded(node, error),
            });
        };
        match &self.view.nodes[usize::from(node)].link {
            // A node of the previous release may have connected since the batch started.
            Some(link) if !(has_updates && link.is_outdated()) => link.call(body, self.left(), Box::new(done)),
            _ => done(Err(CallError::NotSent)),
        }
    }
}
