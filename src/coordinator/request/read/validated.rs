//! Validated reads in a cluster, for commands such as `MGET` that read several keys in one round.
//!
//! This is a *double collect*. The keys are read, and then their versions are read again. If none has changed, all the
//! values were current at the moment between the two rounds. Only after a conflict are the keys locked and read again.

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

/// Runs a batch that has [joint](crate::dynamo::message::operation::LocalOptions::joint) operations.
pub async fn run(
    coordinator: &Arc<Coordinator>,
    mut operations: Vec<Operation>,
    caller: Caller<'_>,
) -> (Vec<Outcome>, Times) {
    // A packed string has no version to compare.
    operations.iter_mut().for_each(|operation| operation.local.takes_packed &= operation.local.joint.is_none());
    let reads = operations.iter().enumerate().filter(|(_, operation)| operation.kind.is_read());
    let reads: Vec<(usize, Operation)> = reads.map(|(at, operation)| (at, operation.clone())).collect();
    operations.iter_mut().for_each(|operation| operation.local.joint = None);
    let (mut outcomes, mut times) = coordinator.run_part(operations, caller).await;

    let (view, mut checked, mut probes) = (coordinator.view(), Vec::new(), Vec::new());
    for (at, read) in &reads {
        let policy = Policy { n: voter_count(&view, read.key.database()), ..global_policy(&view, read) };
        if read.local.joint.is_some()
            && policy.quorums_overlap()
            && let Some(version) = version(&read.key, &outcomes[*at])
        {
            checked.push((*at, read, version));
            let local = LocalOptions { joint: None, ..read.local };
            probes.push(Operation { kind: OperationKind::Probe, local, ..read.clone() });
        }
    }
    let (probed, more) = coordinator.run_part(probes, caller).await;
    times = times.and(more);
    let mut conflicts = HashSet::default();
    for ((at, read, before), outcome) in checked.into_iter().zip(probed) {
        match version(&read.key, &outcome) {
            Some(after) => conflicts.extend((after != before).then_some(read.local.joint)),
            None => outcomes[at] = outcome,
        }
    }
    let (positions, repeated) = to_repeat(&reads, |read| conflicts.contains(&read.local.joint));
    if !repeated.is_empty()
        && let Some((again, more)) =
            coordinator.run_isolated_as((TransactionKind::MultiKey, Sharing::SameKeys), &repeated, caller).await
    {
        positions.into_iter().zip(again).for_each(|(at, outcome)| outcomes[at] = outcome);
        times = times.and(more);
    }
    (outcomes, times)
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
