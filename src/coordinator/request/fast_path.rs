//! The coordinator's fast paths, for operations that need no quorum machine because this node alone decides them.
//!
//! | Path | Handles | Gain |
//! |---|---|---|
//! | [`read`] | batches of reads that need only this node's replicas | no batch in flight is created |
//! | [`write`] | any mix of such reads with writes to keys that only this node stores (N = 1) | half the cost for a single key |
//!
//! `command::run::batch` has another fast path above these, for read buffers that contain only one kind of command:
//! GET, HGETALL, SET, or a change to a collection. The replica's fast paths (`replica::write::fast_path`) are below
//! them.
//!
//! # Contract
//! Outcomes, counters, the acknowledgements for WAIT and the record of requests in progress are the same as with an
//! [`InFlightBatch`](super::in_flight_batch::InFlightBatch). `src/node/tests.rs` runs the same batches both ways.

use super::ctx::Ctx;
use super::fast_path_switch::{is_open, note_taken};
use super::op::lone_failure;
use super::placement::{is_alone, policy};
use super::plan::{changes_alone, reads_locally};
use super::waits::Waits;
use crate::coordinator::transaction::locks::Pass;
use crate::coordinator::{Caller, Coordinator};
use crate::dynamo::message::operation::{Failure, Operation, OperationKind, Outcome};
use crate::dynamo::plain_write::attempts::Stage;
use crate::membership::view::View;
use crate::replica::write::NotStored;
use crate::replica::write::apply::OtherCopies;
use crate::storage::commit::batch::Batch;
use crate::storage::commit::store::Committed;
use crate::storage::error::StorageError;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::oneshot;

/// Runs a batch of reads. Returns `None` unless they need only this node's copies.
pub fn read(
    coordinator: &Arc<Coordinator>,
    operations: &[Operation],
    Caller { read_budget, frozen_ms, .. }: Caller<'_>,
) -> Option<Vec<Outcome>> {
    if !is_open() {
        return None;
    }
    let view = coordinator.glance();
    let ctx = Ctx { coordinator, view: &view, read_budget, is_shared: false, frozen_ms };
    let was_over = ctx.is_over();
    // The vector is allocated here because `collect` would not know the final length.
    let mut shown = Vec::with_capacity(operations.len());
    for operation in operations {
        let read = || ctx.read_local(operation);
        let Some(outcome) = reads_locally(operation, &view).then(read).flatten() else {
            // These reads are repeated on the general path. An earlier read that was deferred stays deferred.
            drop(shown);
            read_budget.filter(|_| !was_over).inspect(|read_budget| read_budget.read_again());
            return None;
        };
        shown.push(outcome);
    }
    note_taken();
    coordinator.stats.gets.add(shown.len() as u64);
    Some(shown)
}

/// The outcomes in order, the operations to try again with their positions and stages, and the time spent waiting.
pub type Written = (Vec<Outcome>, Vec<(usize, Operation, Stage)>, Waits);

/// Runs a batch of local reads and of writes to keys that only this node stores, in order. Returns `None` for any other batch, and if this node
/// cannot write.
pub async fn write(
    coordinator: &Arc<Coordinator>,
    operations: &[Operation],
    caller @ Caller { read_budget, frozen_ms, .. }: Caller<'_>,
    pass: Pass<'_>,
) -> Option<Written> {
    if !is_open() {
        return None;
    }
    let (mut written, batch, epoch) = {
        let view = coordinator.glance();
        let replica = &coordinator.replica;
        let is_joint = operations.iter().any(|operation| operation.local.joint.is_some());
        let is_local = |operation: &Operation| match operation.kind.is_read() {
            true => !is_joint && reads_locally(operation, &view),
            false => is_lone(&view, operation) && replica.takes(&operation.kind),
        };
        if !operations.iter().all(|operation| is_local(operation) && !replica.is_incomplete(&operation.key)) {
            return None;
        }
        // The epoch must be entered before any timestamp is taken.
        let epoch = replica.in_flight.enter();
        // A ring change waits only for the epochs that were entered before it.
        if !Arc::ptr_eq(&view, &coordinator.glance()) {
            return None;
        }
        let mut batch = Batch::new();
        let now_ms = frozen_ms.unwrap_or_else(|| coordinator.now_ms());
        let ctx = Ctx { coordinator, view: &view, read_budget, is_shared: false, frozen_ms };
        let store = |batch: &mut Batch| store(&ctx, operations, batch, now_ms);
        (if is_joint { replica.store().atomically(&mut batch, store) } else { store(&mut batch) }, batch, epoch)
    };
    drop(pass);
    note_taken();
    if !batch.is_empty() {
        let (sender, hear) = oneshot::channel();
        let ctx = coordinator.clone();
        let done = move |result: Result<Committed, StorageError>| {
            if result.is_err() {
                // This node has to get these keys back from any replica. That is recorded before the epoch ends, even
                // if the client has gone.
                ctx.view().nodes.iter().for_each(|node| ctx.replica.in_flight.miss(node.tag));
            }
            drop(epoch);
            // The connection may have closed, but what it wrote remains in effect.
            let _ = sender.send(result);
        };
        coordinator.replica.submit(batch, false, done);
        match hear.await.unwrap_or(Err(StorageError::Stopped)) {
            Ok(committed) => written.2.fsync_us = committed.fsync_us,
            Err(error) => fail(coordinator, operations, &mut written.0, &error),
        }
        caller.acks().iter().for_each(|acks| acks.note_ended(0));
    }
    Some(written)
}

/// Whether this is a write to a key that only this node stores, and it needs no fsync.
fn is_lone(view: &View, operation: &Operation) -> bool {
    let policy = policy(view, operation);
    let is_taken = || match &operation.kind {
        OperationKind::Put(_) => is_alone(view, &operation.key, 1),
        _ => changes_alone(operation, view),
    };
    policy.n == 1 && policy.dw == 0 && is_taken()
}

fn store(ctx: &Ctx<'_>, operations: &[Operation], batch: &mut Batch, now_ms: u64) -> Written {
    let Coordinator { replica, stats, .. } = &**ctx.coordinator;
    let (mut outcomes, mut left) = (Vec::with_capacity(operations.len()), Vec::new());
    let (mut gets, mut puts, mut is_unleased) = (0, 0, false);
    for (at, operation) in operations.iter().enumerate() {
        let conflict = ctx.view.policies[usize::from(operation.key.database())].conflict;
        // Nothing starts after a write that got no timestamp, so that all operations keep their order.
        let outcome = if is_unleased {
            None
        } else if operation.kind.is_read() {
            // A damaged copy is left to the next round, whose quorum read reports it.
            ctx.read_local(operation).inspect(|_| gets += 1)
        } else {
            let mut stored = replica.apply(batch, operation, OtherCopies::None, (conflict, None), now_ms);
            is_unleased = matches!(stored, Err(NotStored::Failed(Failure::ClockSpent)));
            puts += u64::from(!is_unleased);
            match stored {
                _ if is_unleased => None,
                Ok(ref mut stored) => Some(stored.take_outcome()),
                Err(reason) => Some(reason.into()),
            }
        };
        outcomes.push(outcome.unwrap_or_else(|| {
            left.push((at, operation.clone(), Stage::Leasing));
            Outcome::Failed(Failure::ClockSpent)
        }));
    }
    stats.gets.add(gets);
    stats.puts.add(puts);
    (outcomes, left, Waits::default())
}

/// Fails the writes of a batch whose commit has failed.
fn fail(coordinator: &Coordinator, operations: &[Operation], outcomes: &mut [Outcome], error: &StorageError) {
    for (_, outcome) in operations.iter().zip(outcomes).filter(|(operation, _)| !operation.kind.is_read()) {
        if matches!(outcome, Outcome::Written(_) | Outcome::Counted(_) | Outcome::Edited(_)) {
            *outcome = Outcome::Failed(lone_failure(error));
            coordinator.stats.quorums_missed.fetch_add(1, Ordering::Relaxed);
        }
    }
}
