//! Answers the reads of a batch under [read leases](crate::coordinator::read_leases): from this node's copy if it is a home
//! node, and otherwise by asking one home node.
//!
//! # Contract
//! - The operations on one key are all answered here, or none is. The others run as usual, so they stay in order.
//! - These outcomes need no confirmation. A home node that cannot read alone for another node confirms the result itself.

use super::ctx::Ctx;
use super::placement::typical_us;
use super::plan::may_be_isolated;
use crate::coordinator::{Caller, Coordinator};
use crate::domain::causality::NodeTag;
use crate::dynamo::message::data_plane::RequestKind;
use crate::dynamo::message::forward;
use crate::dynamo::message::operation::{Operation, Outcome};
use crate::membership::view::View;
use foldhash::HashSet;
use futures_util::future::join_all;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// Whether an operation is a Redis read of a leased database, for which the database's R is enough.
fn may_use_lease(view: &View, operation: &Operation) -> bool {
    let database = operation.key.database();
    view.leased_databases >> database & 1 == 1
        && operation.kind.is_read()
        && may_be_isolated(operation)
        && operation.r.is_none_or(|r| r <= view.policy(database).r)
}

/// Discards the outcomes on each key that has an operation without one.
fn keep_order(operations: &[Operation], outcomes: &mut [Option<Outcome>]) {
    if outcomes.iter().any(Option::is_some) && outcomes.iter().any(Option::is_none) {
        let left = operations.iter().zip(&*outcomes).filter(|(_, outcome)| outcome.is_none());
        let left = HashSet::from_iter(left.map(|(operation, _)| operation.key.token()));
        let all = operations.iter().zip(outcomes);
        all.filter(|(operation, _)| left.contains(&operation.key.token())).for_each(|(_, outcome)| *outcome = None);
    }
}

/// The outcome of each operation that this node can answer alone.
pub fn read_here(coordinator: &Arc<Coordinator>, operations: &[Operation], caller: Caller<'_>) -> Vec<Option<Outcome>> {
    let (view, leases, replica) = (coordinator.glance(), &coordinator.participant.read_leases, &coordinator.replica);
    let is_wanted = |operation: &Operation| may_use_lease(&view, operation);
    if !operations.iter().any(is_wanted) {
        return vec![None; operations.len()];
    }
    let trusted = leases.trusted(operations.iter().filter(|one| is_wanted(one)).map(|read| &read.key));
    let ctx = Ctx { coordinator, view: &view, read_budget: caller.read_budget, is_shared: false, frozen_ms: None };
    let mut sums = trusted.sums.iter();
    let read = |operation: &Operation| {
        let sum = is_wanted(operation).then(|| *sums.next()?)??;
        let outcome = replica.lost_slots(&operation.key).is_none().then(|| ctx.read_local(operation))??;
        let deadline_ms = match &outcome {
            Outcome::Packed(string) => string.register.1,
            Outcome::Got(object) if object.is_empty() => None,
            _ => replica.first_deadline(&operation.key)?,
        };
        leases.is_unchanged(&operation.key, sum, deadline_ms).then_some(outcome)
    };
    let mut outcomes = Vec::from_iter(operations.iter().map(read));
    if !leases.is_current(&trusted) {
        outcomes.fill(None);
    }
    keep_order(operations, &mut outcomes);
    let count = outcomes.iter().flatten().count() as u64;
    leases.reads.add(count);
    coordinator.stats.gets.add(count);
    outcomes
}

/// Adds the outcomes of the reads whose keys this node does not store. It waits for a home node for as long as a lease lasts.
pub async fn ask_homes(
    coordinator: &Coordinator,
    operations: &[Operation],
    outcomes: &mut [Option<Outcome>],
    caller: Caller<'_>,
) {
    let (view, leases) = (coordinator.view(), &coordinator.participant.read_leases);
    let is_wanted = |one: &Operation| may_use_lease(&view, one) && coordinator.replica.lost_slots(&one.key).is_none();
    let others = HashSet::from_iter(operations.iter().filter(|one| !is_wanted(one)).map(|one| one.key.token()));
    let mut positions = BTreeMap::<NodeTag, Vec<usize>>::new();
    if caller.read_budget.is_some_and(|read_budget| read_budget.is_over()) {
        return;
    }
    let mut readers = foldhash::HashMap::default();
    for (at, Operation { key, .. }) in operations.iter().enumerate() {
        if outcomes[at].is_none()
            && !others.contains(&key.token())
            && let Some(node) = readers.entry(key).or_insert_with(|| leases.reader(key, typical_us))
        {
            positions.entry(*node).or_default().push(at);
        }
    }
    let ask = async |(node, positions): (&NodeTag, &Vec<usize>)| {
        let (link, (sender, response)) = (view.node_of_tag(*node)?.link.as_ref()?, oneshot::channel());
        let mut body = forward::request_body(positions.iter().map(|at| &operations[*at]));
        body[1] = RequestKind::LeasedRead as u8;
        link.call(body, coordinator.request_timeout(), Box::new(move |response| drop(sender.send(response))));
        forward::read_answer(&timeout(leases.duration(), response).await.ok()?.ok()?.ok()?, positions.len()).ok()
    };
    let mut calls = Vec::new();
    for call in &positions {
        calls.push(ask(call));
    }
    for (positions, answered) in positions.values().zip(join_all(calls).await) {
        for (at, outcome) in positions.iter().zip(answered.into_iter().flatten()) {
            outcomes[*at] = match (outcome, caller.read_budget) {
                (Outcome::Failed(_), _) => None,
                (outcome, Some(read_budget)) => Some(read_budget.take_in_outcome(outcome, true)),
                (outcome, None) => Some(outcome),
            };
        }
        coordinator.stats.forwarded.fetch_add(positions.len() as u64, std::sync::atomic::Ordering::Relaxed);
    }
    keep_order(operations, outcomes);
}

/// Counts the reads that are left to a quorum.
pub fn count_misses(coordinator: &Coordinator, operations: &[Operation]) {
    let view = coordinator.glance();
    let count = operations.iter().filter(|operation| may_use_lease(&view, operation)).count();
    coordinator.participant.read_leases.misses.add(count as u64);
}
