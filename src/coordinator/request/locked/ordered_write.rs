//! Runs the plain writes that get no [draft](crate::coordinator::request::voted) as transactions, so that a majority decides their order.
//!
//! A write that is stored directly reaches its coordinator's disk first. If that node then fails, no other node can know
//! whether the write will turn up later. That route is therefore left to weak quorums, regional databases and network
//! partitions.

use crate::coordinator::request::ctx::Ctx;
use crate::coordinator::request::placement::{homes, policy, voter_count};
use crate::coordinator::request::plan::{MajorityFacts, is_unconditional_write};
use crate::coordinator::transaction::mode::TransactionKind;
use crate::coordinator::transaction::scope::homes_of;
use crate::coordinator::{Caller, Coordinator};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::policy::Policy;
use crate::dynamo::first_home::Contact;
use crate::dynamo::message::operation::{Failure, Operation, Outcome};
use crate::runtime::offload;
use futures_util::future::join_all;
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;

/// Gathers the facts from which the [plan](crate::coordinator::request::plan) decides whether a write runs as a transaction.
pub fn majority_facts(ctx: &Ctx<'_>, operation: &Operation, policy: Policy, is_contested: bool) -> MajorityFacts {
    let (coordinator, view, key) = (ctx.coordinator, ctx.view, &operation.key);
    let is_regional = policy.n < voter_count(view, key.database());
    let lacks_lease = |node| !view.is_distant(node) && coordinator.first_homes.contact(view, node) == Contact::Skipped;
    let is_unsure = || coordinator.participant.is_unsure() && !is_broken(Mutation::UnsureRegionSkipsLocks);
    let default_policy = || coordinator.session_policy(key.database(), (None, None));
    MajorityFacts {
        is_required: coordinator.needs_majority(operation, policy),
        is_lost: !homes_of(view, key).has_majority(|node| !view.node(node).standing().is_lost())
            || (coordinator.locks.is_locked(key.token())
                && coordinator.participant.may_overtake(view, default_policy(), key.token())),
        is_regional,
        needs_locks: is_regional && (is_contested || is_unsure() || homes(view, key, policy.n).any(lacks_lease)),
    }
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
        assert!(!caller.holds_locks, "a transaction starts no other");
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
                None if coordinator.needs_majority(&operation, policy(&view, &operation)) => {
                    outcomes[at] = Outcome::Failed(Failure::ValueUnknown);
                }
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
        let Some((ran, _)) = coordinator.run_isolated_as(TransactionKind::PlainWrites, next, caller).await else {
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
