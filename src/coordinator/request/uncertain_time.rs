//! Refuses the operations whose outcome would be a guess while the [time](crate::replica::clock::cluster_time) is
//! uncertain.
//!
//! # Contract
//! - Nothing is refused in a [small dispute](crate::replica::clock::cluster_time::ClusterTime::expiry_extension_ms).
//! - While the time is disputed by more, no operation sets a deadline, or uses a key that has expired by only some clocks. Finding
//!   those keys costs one read. A plain `SET` does the same by every clock, and needs none.
//! - Whatever still runs uses the earliest clock, so it never treats a live value as expired. That includes backups, and
//!   the fields of a large hash whose index this node does not have.
//! - A node whose time is unchecked sets a deadline only in a write that it may acknowledge alone.
//! - A refusal fails the whole transaction.
//!
//! # Waits
//! A batch that needs other nodes waits one request timeout for the first reading of a clock.

use super::placement::policy;
use crate::coordinator::{Caller, Coordinator};
use crate::domain::key::StorageKey;
use crate::domain::object::value::Metadata;
use crate::dynamo::message::operation::{Failure, LocalOptions, Operation, OperationKind, Outcome, Work};
use crate::replica::Replica;
use std::ops::RangeInclusive;
use std::sync::Arc;

/// The outcome of each operation that must not run.
pub async fn refusals(
    coordinator: &Arc<Coordinator>,
    operations: &[Operation],
    caller: Caller<'_>,
) -> Vec<Option<Outcome>> {
    let failures = match coordinator.replica.clock.time.is_unchecked() {
        true => while_unchecked(coordinator, operations, caller).await,
        false if coordinator.replica.clock.time.expiry_extension_ms().is_some() => vec![None; operations.len()],
        false => while_disputed(coordinator, operations, caller).await,
    };
    let transaction = caller.transaction();
    if let Some(open) = transaction
        && let Some(failure) = failures.iter().flatten().next()
    {
        // A transaction that has to start again has not failed.
        if !open.must_stop() {
            open.fail(failure.clone());
        }
        return vec![Some(Outcome::Failed(failure.clone())); operations.len()];
    }
    let outcome = |(operation, failure): (&Operation, Option<Failure>)| match operation.kind {
        // The steps are sent again separately, because only some of them may be refused.
        OperationKind::Sequence(_) if failure.is_some() => Some(Outcome::Raced),
        _ => failure.map(Outcome::Failed),
    };
    operations.iter().zip(failures).map(outcome).collect()
}

async fn while_unchecked(
    coordinator: &Arc<Coordinator>,
    operations: &[Operation],
    caller: Caller<'_>,
) -> Vec<Option<Failure>> {
    let (replica, view) = (&coordinator.replica, coordinator.view());
    let quorum = |operation: &Operation| match policy(&view, operation) {
        policy if operation.kind.is_read() => policy.r,
        policy => policy.w,
    };
    let offset_ms = replica.clock.time.offset_ms();
    if operations.iter().any(|operation| quorum(operation) > 1) {
        coordinator.membership().clock_checked(coordinator.request_timeout()).await;
    }
    if replica.clock.time.is_unchecked() {
        // Another node might return in time to store a deadline that only this node's clock has computed.
        let refusal = |operation: &Operation| match quorum(operation) {
            needed @ 2.. if sets_deadline(replica, &operation.kind) => {
                Some(Failure::NoReplicas { reachable: 1, needed })
            }
            _ => None,
        };
        return operations.iter().map(refusal).collect();
    }
    // The commands have already used the wrong time if the wall clock was off at the start, or was right to jump.
    if replica.clock.time.is_corrected_since(offset_ms) {
        return vec![Some(Failure::ClocksDisagree); operations.len()];
    }
    while_disputed(coordinator, operations, caller).await
}

async fn while_disputed(
    coordinator: &Arc<Coordinator>,
    operations: &[Operation],
    caller: Caller<'_>,
) -> Vec<Option<Failure>> {
    let (replica, mut failures) = (&coordinator.replica, vec![None; operations.len()]);
    let Some(disputed) = replica.clock.time.dispute() else { return failures };
    let (mut positions, mut probes) = (Vec::new(), Vec::new());
    for (at, operation) in operations.iter().enumerate() {
        if sets_deadline(replica, &operation.kind) {
            failures[at] = Some(Failure::ClocksDisagree);
        } else if !matches!(operation.kind, OperationKind::Put(_)) && !operation.is_backup_read() {
            let (key, local) = (operation.key.clone(), LocalOptions { joint: None, ..operation.local });
            positions.push(at);
            probes.push(Operation { key, kind: OperationKind::Probe, r: operation.r, w: operation.w, local });
        }
    }
    let (probed, _) = coordinator.run_part(probes, caller).await;
    for (at, outcome) in positions.into_iter().zip(probed) {
        failures[at] = match outcome {
            Outcome::GotMetadata(head) if !expires_in(replica, &operations[at].key, &head, &disputed) => None,
            Outcome::Failed(failure) if failure != Failure::ForwardLost => Some(failure),
            _ => Some(Failure::ClocksDisagree),
        };
    }
    failures
}

/// Whether the key or one of its fields has a deadline in this range.
fn expires_in(replica: &Replica, key: &StorageKey, head: &Metadata, range: &RangeInclusive<u64>) -> bool {
    let (deadlines, from_ms) = (head.deadlines(), *range.start());
    let of_field = replica.read_indexed(key, from_ms, |index| index.nearest_deadlines(from_ms).next).flatten();
    head.live(from_ms).filter_map(|sibling| deadlines.of(sibling)).chain(of_field).any(|at_ms| range.contains(&at_ms))
}

fn sets_deadline(replica: &Replica, kind: &OperationKind) -> bool {
    match kind {
        OperationKind::Put(put) => put.expiry.is_some(),
        OperationKind::Sequence(steps) => steps.iter().any(|step| sets_deadline(replica, &step.kind)),
        OperationKind::Edit(edit) => match &edit.work {
            Work::Run(requests) => requests.iter().any(|request| replica.sets_deadline(&request.arguments)),
            Work::Update(requests) => requests.iter().any(|request| replica.sets_deadline(&request.arguments)),
            Work::Write { expiry, .. } => expiry.is_some(),
            Work::Expire(expiry) => expiry.at().is_some(),
            Work::Resolve { .. } => false,
        },
        _ => false,
    }
}
