//! The coordinator's fast paths, for operations that need no quorum machine because this node alone decides them.
//!
//! | Path | Handles | Gain |
//! |---|---|---|
//! | [`read`] | batches of reads that need only this node's replicas | no batch in flight is created |
//! | [`write`] | batches of puts, increments and changes to collections, when only this node stores the keys (N = 1) | half the cost for a single key |
//!
//! `command::run::batch` has another fast path above these, for read buffers that contain only one kind of command:
//! GET, HGETALL, SET, or a change to a collection. The replica's fast paths (`replica::write::fast_path`) are below
//! them.
//!
//! # Contract
//! Outcomes, counters, the acknowledgements for WAIT and the record of requests in progress are the same as with an
//! [`InFlightBatch`](super::in_flight_batch::InFlightBatch). `src/node/tests.rs` runs the same batches both ways.

use super::acks::AckLog;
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
    Caller { read_budget, takes_packed, frozen_ms, .. }: Caller<'_>,
) -> Option<Vec<Outcome>> {
    if !is_open() {
        return None;
    }
    let view = coordinator.glance();
    let ctx = Ctx { coordinator, view: &view, read_budget, takes_packed, is_shared: false, frozen_ms };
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

/// Runs a batch of writes to keys that only this node stores. Returns `None` for any other batch, and if this node
/// cannot write.
pub async fn write(
    coordinator: &Arc<Coordinator>,
    operations: &[Operation],
    acks: Option<&AckLog>,
    frozen_ms: Option<u64>,
    pass: Pass<'_>,
) -> Option<Written> {
    if !is_open() {
        return None;
    }
    let (mut written, batch, epoch) = {
        let view = coordinator.glance();
        let replica = &coordinator.replica;
        if !operations.iter().all(|operation| is_lone(&view, operation))
            || operations.iter().any(|operation| replica.is_incomplete(&operation.key))
            || !operations.iter().all(|operation| replica.takes(&operation.kind))
        {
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
        let store = |batch: &mut Batch| store(coordinator, &view, operations, batch, now_ms);
        let is_joint = operations.iter().any(|operation| operation.local.joint.is_some());
        (if is_joint { replica.store().atomically(&mut batch, store) } else { store(&mut batch) }, batch, epoch)
    };
    drop(pass);
    note_taken();
    coordinator.stats.puts.add((operations.len() - written.1.len()) as u64);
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
            Err(error) => fail(coordinator, &mut written.0, &error),
        }
        acks.iter().for_each(|acks| acks.note_ended(0));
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

fn store(coordinator: &Coordinator, view: &View, operations: &[Operation], batch: &mut Batch, now_ms: u64) -> Written {
    let replica = &coordinator.replica;
    let (mut outcomes, mut unleased) = (Vec::with_capacity(operations.len()), Vec::new());
    for (at, operation) in operations.iter().enumerate() {
        let conflict = view.policies[usize::from(operation.key.database())].conflict;
        // No write starts after one that got no timestamp, so that all keep their order.
        let mut stored = match unleased.is_empty() {
            true => replica.apply(batch, operation, OtherCopies::None, (conflict, None), now_ms),
            false => Err(NotStored::Failed(Failure::ClockSpent)),
        };
        if matches!(stored, Err(NotStored::Failed(Failure::ClockSpent))) {
            unleased.push((at, operation.clone(), Stage::Leasing));
        }
        outcomes.push(match stored {
            Ok(ref mut stored) => stored.take_outcome(),
            Err(reason) => reason.into(),
        });
    }
    (outcomes, unleased, Waits::default())
}

/// Fails the writes of a batch whose commit has failed.
fn fail(coordinator: &Coordinator, outcomes: &mut [Outcome], error: &StorageError) {
    for outcome in outcomes
        .iter_mut()
        .filter(|outcome| matches!(outcome, Outcome::Written(_) | Outcome::Counted(_) | Outcome::Edited(_)))
    {
        *outcome = Outcome::Failed(lone_failure(error));
        coordinator.stats.quorums_missed.fetch_add(1, Ordering::Relaxed);
    }
}
