//! Decides when the reads of a client's batch cannot share one round.

use crate::coordinator::request::read_budget::{COLLECTION_READ_WEIGHT, READS_AT_ONCE};
use crate::dynamo::message::operation::{Operation, OperationKind};

/// What this node knows about a batch and its caller.
#[derive(Clone, Copy, Debug, Default)]
pub struct Facts {
    /// Whether the batch has backup reads, and the caller has a snapshot for them.
    pub reads_snapshot: bool,
    /// Whether the caller's reads count against a memory budget.
    pub has_budget: bool,
    pub in_transaction: bool,
    pub is_single_node: bool,
}

/// How a batch is split into simpler ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Split {
    /// Its backup reads go to the caller's snapshot.
    Backup,
    /// It reads several keys [atomically](super::validated), in a cluster and outside a transaction.
    Validated,
    /// It has more reads than a client may have in flight, and runs one [slice](first_slice) at a time.
    Sliced,
}

/// The first split that applies.
#[inline]
pub fn split(operations: &[Operation], facts: Facts) -> Option<Split> {
    if facts.reads_snapshot {
        return Some(Split::Backup);
    }
    if !facts.in_transaction && operations.iter().any(|operation| operation.local.joint.is_some()) {
        // A single node runs a joint batch in one step, and checks the read budget before each read.
        return (!facts.is_single_node).then_some(Split::Validated);
    }
    let may_be_long = facts.has_budget && operations.len() * COLLECTION_READ_WEIGHT > READS_AT_ONCE;
    (may_be_long && first_slice(operations) < operations.len()).then_some(Split::Sliced)
}

/// How many of the operations may be in flight together.
pub fn first_slice(operations: &[Operation]) -> usize {
    let mut reads = 0;
    let is_beyond = |operation: &Operation| {
        reads += match operation.kind {
            OperationKind::Get | OperationKind::Query(_) => COLLECTION_READ_WEIGHT,
            _ => usize::from(operation.kind.is_read()),
        };
        reads > READS_AT_ONCE
    };
    operations.iter().position(is_beyond).unwrap_or(operations.len())
}

#[cfg(test)]
mod tests {
    use super::Split::*;
    use super::*;
    use crate::domain::key::StorageKey;
    use std::num::NonZeroU32;

    #[test]
    fn a_batch_takes_the_first_split_that_applies() {
        let gets = vec![Operation::new(StorageKey::any(0, b"k"), OperationKind::GetString); READS_AT_ONCE + 1];
        let (mut mget, client) = (gets.clone(), Facts { has_budget: true, ..Facts::default() });
        mget.iter_mut().for_each(|get| get.local.joint = Some(NonZeroU32::MIN));
        let rows = [
            (&gets[1..], client, [None; 2]),
            (&gets, client, [Some(Sliced); 2]),
            (&gets, Facts::default(), [None; 2]),
            (&mget, client, [Some(Validated), None]),
            (&mget, Facts { in_transaction: true, ..client }, [Some(Sliced); 2]),
            (&mget, Facts { reads_snapshot: true, ..client }, [Some(Backup); 2]),
        ];
        for (row, (operations, facts, expected)) in rows.into_iter().enumerate() {
            let splits = [false, true].map(|is_single_node| split(operations, Facts { is_single_node, ..facts }));
            assert_eq!(splits, expected, "row {row}");
        }
    }
}
