//! Shared batches: the single small commands of all connections that are ready run as one batch, as a pipeline does.
//! They then need one frame for each peer, and one task at each first home.
//!
//! # Contract
//! - Only an operation's first round is shared. Its connection does all the waiting before that round, and runs any
//!   further rounds alone.
//! - A member waits only for the tasks that are ready to run. If the batch would have to wait for a lock or a lease, its
//!   members run alone.
//! - Each member gets its outcome as soon as that is decided. A replica refuses a read that would have to wait, and a
//!   first home [reports outcomes early](forwarded) if another write of the batch takes longer.
//! - Reads and writes form separate batches, because reads wait for fewer locks.
//! - A connection has at most one operation in a queue.

mod forwarded;

use super::dispatch::Routes;
use super::in_flight_batch::{Finished, InFlightBatch, Started};
use super::large_write_limiter::is_large;
use super::op::Ended;
use super::placement::{Forwarding, policy};
use super::plan::fits_draft;
use super::waits::Waits;
use crate::coordinator::first_homes::Assignment;
use crate::coordinator::{Caller, Coordinator};
use crate::dynamo::message::operation::{Failure, Operation, OperationKind, Outcome, Work};
use crate::runtime::env::{poll_once, spawn, yield_to_ready};
use crate::storage::commit::unsynced::UnsyncedReads;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering::Relaxed};
use tokio::sync::oneshot;
use tokio::time::Instant;

/// The most operations in one batch. More would save little.
const MEMBERS_MAX: usize = 32;

/// A larger write runs alone. A full batch is then too small to need a share of the memory budget.
const WRITE_BYTES_MAX: usize = 2048;

/// The most operations that run alone before sharing is tried again.
const BACKOFF_MAX: u8 = 63;

/// How a member's round has ended. An `Err` returns an operation that has to run alone.
type Ran = Result<Finished, Operation>;

/// The batches that are about to start.
#[derive(Default)]
pub struct SharedBatches {
    reads: Queue,
    writes: Queue,
}

#[derive(Default)]
struct Queue {
    /// Each batch has a task that will start it. Only the last one has room for more members.
    batches: Mutex<VecDeque<Members>>,
    backoff: Backoff,
}

struct Members {
    operations: Vec<Operation>,
    senders: Vec<Option<oneshot::Sender<Ran>>>,
}

/// Makes attempts to share rarer while they fail, so that a lone client does not pay for them. A race between threads
/// only changes how soon the next attempt comes.
#[derive(Default)]
pub struct Backoff {
    left: AtomicU8,
    next: AtomicU8,
}

impl Backoff {
    /// Counts an operation, and returns whether it should run alone.
    fn skips(&self) -> bool {
        self.left.load(Relaxed).checked_sub(1).inspect(|left| self.left.store(*left, Relaxed)).is_some()
    }

    fn record(&self, was_shared: bool) {
        let skipped = if was_shared { 0 } else { self.next.load(Relaxed) };
        self.left.store(skipped, Relaxed);
        // With a fixed interval, every attempt could fall to the last of several clients that send in lockstep.
        let next = if skipped == BACKOFF_MAX { BACKOFF_MAX - 1 } else { BACKOFF_MAX.min(2 * skipped + 1) };
        self.next.store(if was_shared { 0 } else { next }, Relaxed);
    }
}

impl SharedBatches {
    fn queue(&self, is_read: bool) -> &Queue {
        if is_read { &self.reads } else { &self.writes }
    }

    /// Whether writes are about to start.
    pub(super) fn has_writes(&self) -> bool {
        !self.writes.batches.lock().is_empty()
    }
}

/// A connection's place in a batch.
pub(super) struct Member {
    ran: oneshot::Receiver<Ran>,
    /// The operation, if it is a read and so can be repeated.
    read: Option<Operation>,
}

impl Member {
    /// Waits for the end of the round. An `Err` returns an operation that has to run alone.
    pub(super) async fn ended(self, caller: Caller<'_>) -> Result<(Ended, Waits), Operation> {
        let Ok(ran) = self.ran.await else {
            return Ok((Ended::Outcome(Outcome::Failed(Failure::ForwardLost)), Waits::default()));
        };
        let (Finished { ended, write, waits }, is_read) = (ran?, self.read.is_some());
        if let Some(read) = self.read {
            let is_refused = matches!(ended, Ended::Outcome(Outcome::Deferred | Outcome::Failed(Failure::Busy)));
            caller.state.inspect(|state| state.shared_reads.record(!is_refused));
            if is_refused {
                return Err(read);
            }
        }
        if let (Some(write), Some(acks)) = (write, caller.acks()) {
            acks.note_remote(write);
        }
        Ok(match (ended, caller.read_budget) {
            (Ended::Outcome(outcome), Some(budget)) => {
                (Ended::Outcome(budget.take_in_outcome(outcome, is_read)), waits)
            }
            (ended, _) => (ended, waits),
        })
    }
}

impl Coordinator {
    /// Moves a client's only operation to a shared batch, unless it should run alone.
    pub(super) fn join_shared_batch(
        self: &Arc<Self>,
        operations: &mut Vec<Operation>,
        caller: Caller<'_>,
    ) -> Option<Member> {
        let [operation] = &operations[..] else { return None };
        let is_read = operation.kind.is_read();
        let queue = self.shared_batches.queue(is_read);
        if queue.backoff.skips() || !self.may_share(operation, caller) {
            return None;
        }
        let (operation, (sender, ran)) = (operations.pop()?, oneshot::channel());
        let (read, mut batches) = (is_read.then(|| operation.clone()), queue.batches.lock());
        let is_first = batches.back().is_none_or(|last| last.operations.len() == MEMBERS_MAX);
        if is_first {
            batches.push_back(Members { operations: Vec::with_capacity(8), senders: Vec::with_capacity(8) });
        }
        let members = batches.back_mut().expect("a batch has room");
        members.operations.push(operation);
        members.senders.push(Some(sender));
        drop(batches);
        if is_first {
            // The batch has its own task, so that it does not depend on any one connection.
            spawn(self.clone().run_shared(is_read));
        }
        Some(Member { ran, read })
    }

    fn may_share(&self, operation: &Operation, caller: Caller<'_>) -> bool {
        let (Some(state), Some(budget), kind) = (caller.state, caller.read_budget, &operation.kind) else {
            return false;
        };
        let is_small = match kind {
            OperationKind::GetString | OperationKind::Query(_) => {
                let is_packed = operation.local.takes_packed || matches!(kind, OperationKind::Query(_));
                is_packed && !state.shared_reads.skips() && !self.replica.has_index(&operation.key)
            }
            OperationKind::Put(_) | OperationKind::Increment(_) => true,
            OperationKind::Edit(edit) => match &edit.work {
                Work::Run(_) => !is_large(self.replica.rebuilt_bytes(&operation.key, kind)),
                Work::Update(requests) => requests.iter().all(|one| !one.needs_value && !one.returns_value),
                _ => false,
            },
            _ => false,
        };
        let view = self.glance();
        is_small
            && kind.written_bytes() <= WRITE_BYTES_MAX
            && !caller.holds_locks()
            && caller.ticket.is_none()
            && !state.is_background()
            && !budget.is_over()
            && policy(&view, operation).tolerates_a_failure()
            && fits_draft(&view, operation)
    }

    async fn run_shared(self: Arc<Self>, is_read: bool) {
        yield_to_ready().await;
        let queue = self.shared_batches.queue(is_read);
        let Some(Members { operations, mut senders }) = queue.batches.lock().pop_front() else { return };
        let (count, caller) = (operations.len(), Caller::default());
        let started = match count {
            1 => Err(operations),
            _ => self.start_shared(operations, caller, Forwarding::Once, Instant::now() + self.request_timeout()),
        };
        queue.backoff.record(started.is_ok());
        let mut send = |at: usize, ran: Ran| {
            if let Some(sender) = senders[at].take() {
                // The connection may have closed, but what it wrote remains in effect.
                let _ = sender.send(ran);
            }
        };
        let batch = match started {
            Ok(batch) => batch,
            Err(all) => return all.into_iter().enumerate().for_each(|(at, operation)| send(at, Err(operation))),
        };
        self.stats.shared.add(count as u64);
        let mut is_running = true;
        while is_running {
            batch.ended().await;
            is_running = batch.take_finished(|at, finished| send(at, Ok(finished)));
        }
    }

    /// Starts either reads or writes, unless one of them would have to wait or is a write that gets no draft.
    fn start_shared(
        self: &Arc<Self>,
        operations: Vec<Operation>,
        caller: Caller<'_>,
        forwarding: Forwarding,
        deadline: Instant,
    ) -> Result<Arc<InFlightBatch>, Vec<Operation>> {
        let may_draft = operations.iter().any(|operation| !operation.kind.is_read());
        let is_complete =
            |assigned: &Assignment| !may_draft || (assigned.covers(&operations) && self.can_draft(&operations));
        let assigned = poll_once(self.first_homes.assign(&operations, &[], false, deadline)).filter(is_complete);
        let pass = assigned.as_ref().and_then(|assigned| self.try_admit(assigned.running_here(&operations), caller));
        let (Some(assigned), Some(_pass)) = (assigned, pass) else { return Err(operations) };
        let routes = Routes {
            may_draft,
            may_lock: true,
            keeps_expired: false,
            needs_records: caller.ticket.is_some(),
            is_shared: true,
        };
        // A shared batch has none, because it defers such reads.
        let unsynced = &mut UnsyncedReads::default();
        match InFlightBatch::start(self, operations, &caller, forwarding, deadline, (assigned, &[]), (routes, unsynced))
        {
            Started::Going(batch) => Ok(batch),
            Started::Over(_) => unreachable!("a shared batch keeps its outcomes until they are taken"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attempts_become_rare_while_they_fail_and_resume_after_one_success() {
        let backoff = Backoff::default();
        let skipped_after = |was_shared| {
            backoff.record(was_shared);
            (0..u8::MAX).take_while(|_| backoff.skips()).count()
        };
        assert_eq!([false; 9].map(skipped_after), [0, 1, 3, 7, 15, 31, 63, 62, 63]);
        assert_eq!([true, false, false].map(skipped_after), [0, 0, 1]);
    }
}
