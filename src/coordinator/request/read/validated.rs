//! Validated reads in a cluster, for pipelines and for commands such as `MGET` that read several keys in one round.
//!
//! This is a *double collect*. The keys are read, and then their versions are read again. If none has changed, all the
//! values were current at the moment between the two rounds. Only after a conflict are the keys locked and read again.
//!
//! The outcome of a query has no version, so that is read in a round before the query.

use crate::coordinator::request::placement::{global_policy, voter_count};
use crate::coordinator::request::waits::Times;
use crate::coordinator::transaction::mode::TransactionKind;
use crate::coordinator::{Caller, Coordinator};
use crate::domain::key::StorageKey;
use crate::domain::object::digest::Digest;
use crate::domain::policy::Policy;
use crate::dynamo::message::operation::{LocalOptions, Operation, OperationKind, Outcome};
use crate::dynamo::transaction::queue::Sharing;
use foldhash::HashSet;
use std::sync::Arc;
use tokio::time::Instant;

/// Runs a batch that has [joint](crate::dynamo::message::operation::LocalOptions::joint) operations.
pub async fn run(
    coordinator: &Arc<Coordinator>,
    mut operations: Vec<Operation>,
    caller: Caller<'_>,
) -> (Vec<Outcome>, Times) {
    // A packed string has no version to compare.
    operations.iter_mut().for_each(|operation| operation.local.takes_packed &= operation.local.joint.is_none());
    let reads = operations.iter().enumerate().filter(|(_, operation)| operation.kind.is_read());
    let mut reads: Vec<(usize, Operation)> = reads.map(|(at, operation)| (at, operation.clone())).collect();
    operations.iter_mut().for_each(|operation| operation.local.joint = None);

    let view = coordinator.view();
    let is_checked = |(_, read): &&(usize, Operation)| {
        let policy = Policy { n: voter_count(&view, read.key.database()), ..global_policy(&view, read) };
        read.local.joint.is_some() && policy.quorums_overlap()
    };
    let is_query = |read: &Operation| matches!(read.kind, OperationKind::Query(_));
    let queries = reads.iter().filter(is_checked).filter(|(_, read)| is_query(read));
    let (before_queries, times) = match Vec::from_iter(queries.map(|(_, read)| probe(read))) {
        probes if probes.is_empty() => (Vec::new(), Times::at(Instant::now())),
        probes => coordinator.run_part(probes, caller).await,
    };
    let (mut outcomes, more) = coordinator.run_part(operations, caller).await;
    let mut times = times.and(more);

    let (mut before_queries, mut checked) = (before_queries.into_iter(), Vec::new());
    for (at, read) in reads.iter().filter(is_checked) {
        let before = is_query(read).then(|| before_queries.next()).flatten();
        match version(&read.key, before.as_ref().unwrap_or(&outcomes[*at])) {
            Some(version) if has_run(&outcomes[*at]) => checked.push((*at, read, version)),
            Some(_) => {}
            None => before.into_iter().for_each(|failed| outcomes[*at] = failed),
        }
    }
    let (probed, more) = coordinator.run_part(checked.iter().map(|(_, read, _)| probe(read)).collect(), caller).await;
    times = times.and(more);
    let mut conflicts = HashSet::default();
    for ((at, read, before), outcome) in checked.into_iter().zip(probed) {
        match version(&read.key, &outcome) {
            Some(after) => conflicts.extend((after != before).then_some(read.local.joint)),
            None => outcomes[at] = outcome,
        }
    }
    // One key without a majority must not fail the other commands of a pipeline.
    reads.retain(|(at, _)| has_run(&outcomes[*at]));
    let (positions, repeated) = to_repeat(&reads, |read| conflicts.contains(&read.local.joint));
    if repeated.is_empty() {
        return (outcomes, times);
    }
    // A flush or swap has to wait for these reads too. A caller without a state is part of a command for which they wait.
    let _guard = match caller.state {
        Some(_) => Some(coordinator.participant.barriers.commands.guard().await),
        None => None,
    };
    if let Some((again, more)) =
        coordinator.run_isolated_as((TransactionKind::MultiKey, Sharing::SameKeys), &repeated, caller).await
    {
        positions.into_iter().zip(again).for_each(|(at, outcome)| outcomes[at] = outcome);
        times = times.and(more);
    }
    (outcomes, times)
}

/// The operation that reads the version of a read's key.
fn probe(read: &Operation) -> Operation {
    let local = LocalOptions { joint: None, ..read.local };
    Operation { key: read.key.clone(), kind: OperationKind::Probe, r: read.r, w: read.w, local }
}

fn has_run(outcome: &Outcome) -> bool {
    !matches!(outcome, Outcome::Deferred | Outcome::Raced | Outcome::Failed(_))
}

fn version(key: &StorageKey, outcome: &Outcome) -> Option<Digest> {
    match outcome {
        Outcome::Got(object) => Some(object.digest(key)),
        Outcome::GotMetadata(metadata) => Some(metadata.digest(key)),
        _ => None,
    }
}

/// The reads of the commands that had a conflict, with their positions. Later commands on the same keys are included,
/// because they would otherwise return older values.
fn to_repeat(reads: &[(usize, Operation)], has_conflict: impl Fn(&Operation) -> bool) -> (Vec<usize>, Vec<Operation>) {
    let (mut keys, mut repeated) = (HashSet::default(), (Vec::new(), Vec::new()));
    for command in
        reads.chunk_by(|(_, one), (_, next)| one.local.joint.is_some() && one.local.joint == next.local.joint)
    {
        if command.iter().any(|(_, read)| has_conflict(read) || keys.contains(&read.key)) {
            keys.extend(command.iter().map(|(_, read)| &read.key));
            repeated.extend(command.iter().cloned());
        }
    }
    repeated
}
