//! Runs the plain writes that get no [draft](super::drafting) as transactions, so that a majority decides their order.
//!
//! A write that is stored directly reaches its coordinator's disk first. If that node then fails, no other node can know
//! whether the write will turn up later. That route is therefore left to large writes, for which a transaction costs too
//! much, to regional databases, and to network partitions.

use super::placement::{has_learners, homes, policy};
use super::plan::is_unconditional_write;
use crate::coordinator::transaction::calls::homes_of;
use crate::coordinator::transaction::mode::TransactionKind;
use crate::coordinator::{Caller, Coordinator};
use crate::dynamo::message::operation::{Failure, Operation, Outcome};
use crate::membership::view::View;
use futures_util::future::join_all;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Whether a write without a draft runs as a transaction.
pub fn is_needed(coordinator: &Coordinator, view: &View, operation: &Operation) -> bool {
    let (Operation { key, kind, local, .. }, replica) = (operation, &coordinator.replica);
    if !is_unconditional_write(kind) || local.is_direct {
        return false;
    }
    let policy = policy(view, operation);
    // A node that grants this one no lease, but is not down, may be writing the key too.
    let is_rival = |node| coordinator.first_homes.is_skipped(view, node) && !view.nodes[usize::from(node)].is_lost();
    // The key may be locked by a transaction that only the other side of a partition can decide.
    let may_be_split = view.nodes.iter().filter(|node| node.is_lost()).count() > 1;
    // In a regional database, a transaction waits for the other regions, so leases alone decide while they all hold.
    let lacks_lease = |node| !view.is_distant(node) && coordinator.first_homes.is_skipped(view, node);
    if has_learners(view, key, policy) && (may_be_split || !homes(view, key, policy.n).any(lacks_lease)) {
        return false;
    }
    policy.uses_majorities()
        && (!may_be_split || coordinator.needs_majority(operation, policy))
        && replica.takes(kind)
        && (!replica.is_large_write(key, kind) || (kind.needs_majority() && homes(view, key, policy.n).any(is_rival)))
}

/// Runs operations, and stores each outcome at the given position. Returns those that have to be stored directly.
pub async fn run(
    coordinator: &Arc<Coordinator>,
    operations: Vec<(usize, Operation)>,
    caller: Caller<'_>,
    outcomes: &mut [Outcome],
) -> Vec<(usize, Operation)> {
    // Keys with other home nodes get their own transaction, so that they do not fail together.
    let (view, mut parts) = (coordinator.view(), BTreeMap::<_, (Vec<usize>, Vec<Operation>)>::new());
    for (at, operation) in operations {
        let mut nodes = homes_of(&view, &operation.key).read;
        nodes.sort_unstable();
        parts.entry((operation.key.database(), nodes)).or_default().extend([(at, operation)]);
    }
    let mut running = Vec::new();
    for (_, operations) in parts.values() {
        running.push(coordinator.run_isolated_as(TransactionKind::PlainWrites, operations, caller));
    }
    let (results, mut direct) = (join_all(running).await, Vec::new());
    for ((positions, operations), result) in parts.into_values().zip(results) {
        let mut ran = result.into_iter().flat_map(|(outcomes, _)| outcomes);
        for (at, mut operation) in positions.into_iter().zip(operations) {
            match ran.next() {
                None if coordinator.needs_majority(&operation, policy(&view, &operation)) => {
                    outcomes[at] = Outcome::Failed(Failure::ValueUnknown);
                }
                None | Some(Outcome::Failed(Failure::TransactionTooLarge)) => {
                    operation.local.is_direct = true;
                    direct.push((at, operation));
                }
                Some(outcome) => outcomes[at] = outcome,
            }
        }
    }
    direct
}
