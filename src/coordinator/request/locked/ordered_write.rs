//! Runs the plain writes that get no [draft](crate::coordinator::request::voted) as transactions, so that a majority decides their order.
//!
//! A write that is stored directly reaches its coordinator's disk first. If that node then fails, no other node can know
//! whether the write will turn up later. That route is therefore left to weak quorums and best-effort databases.

use crate::coordinator::request::ctx::Ctx;
use crate::coordinator::request::plan::is_unconditional_write;
use crate::coordinator::transaction::mode::TransactionKind;
use crate::coordinator::transaction::scope::homes_of;
use crate::coordinator::{Caller, Coordinator};
use crate::domain::key::StorageKey;
use crate::dynamo::message::operation::{Failure, Operation, Outcome};
use crate::dynamo::transaction::queue::Sharing;
use crate::runtime::offload;
use futures_util::future::join_all;
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;

/// Whether a write to a best-effort database is worth a transaction: its key has a majority, and is not locked by a
/// transaction that has lost its own.
pub fn can_lock(Ctx { coordinator, view, .. }: &Ctx<'_>, key: &StorageKey) -> bool {
    homes_of(view, key).has_majority(|node| !view.node(node).standing().is_lost())
        && !(coordinator.locks.is_locked(key.token()) && coordinator.participant.is_stuck(view, key.token()))
}

/// Runs operations, and stores each outcome at the given position. Returns those of a best-effort database that
/// have found no majority.
pub async fn run(
    coordinator: &Arc<Coordinator>,
    operations: Vec<(usize, Operation)>,
    caller: Caller<'_>,
    outcomes: &mut [Outcome],
) -> Vec<(usize, Operation)> {
    // Keys with other home nodes get their own transaction, so that they do not fail together.
    let (view, mut parts) = (coordinator.view(), BTreeMap::<_, (Vec<usize>, Vec<Operation>)>::new());
    for (at, operation) in operations {
        assert!(!caller.holds_locks(), "a transaction starts no other");
        assert!(
            operation.kind.is_read() || is_unconditional_write(&operation.kind),
            "a transaction checks no condition"
        );
        let mut nodes = homes_of(&view, &operation.key).read;
        nodes.sort_unstable();
        parts.entry((operation.key.database(), nodes)).or_default().extend([(at, operation)]);
    }
    let mut running = Vec::new();
    for (_, operations) in parts.values() {
        running.push(run_together(coordinator, operations, caller));
    }
    let (results, mut direct) = (offload::scope(pin!(join_all(running))).await, Vec::new());
    for ((positions, operations), result) in parts.into_values().zip(results) {
        let mut ran = result.into_iter();
        for (at, mut operation) in positions.into_iter().zip(operations) {
            match ran.next() {
                None => {
                    operation.local.is_direct = true;
                    direct.push((at, operation));
                }
                Some(Outcome::Failed(Failure::TransactionTooLarge)) => {
                    outcomes[at] = Outcome::Failed(Failure::NoMemory)
                }
                Some(outcome) => outcomes[at] = outcome,
            }
        }
    }
    direct
}

/// Runs operations in one transaction, or one by one if they do not fit into memory or on the disks. The outcomes end
/// where the majority was lost.
async fn run_together(coordinator: &Arc<Coordinator>, operations: &[Operation], caller: Caller<'_>) -> Vec<Outcome> {
    let (mut outcomes, mut count) = (Vec::new(), operations.len());
    // The origin of a forwarded operation sends it elsewhere after these failures, so no later one on its key may run here.
    let mut sent_back = foldhash::HashMap::<_, Outcome>::default();
    while let Some(next) = operations[outcomes.len()..].get(..count) {
        if let Some(outcome) = next.first().and_then(|first| sent_back.get(&first.key)) {
            outcomes.push(outcome.clone());
            continue;
        }
        let Some((ran, _)) =
            coordinator.run_isolated_as((TransactionKind::PlainWrites, Sharing::Freely), next, caller).await
        else {
            break;
        };
        match &ran[..] {
            [Outcome::Failed(Failure::TransactionTooLarge | Failure::Storage(_)), _, ..] => count = 1,
            [outcome @ Outcome::Failed(failure)] if failure.may_try_elsewhere() && caller.ticket.is_some() => {
                sent_back.insert(&next[0].key, outcome.clone());
                outcomes.extend(ran);
            }
            _ => outcomes.extend(ran),
        }
    }
    outcomes
}
