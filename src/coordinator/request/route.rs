//! Chooses how a batch runs. This is a pure function, and the first row that applies wins.
//!
//! | Route | The batch |
//! |---|---|
//! | [`Route::BackupRead`] | reads from a snapshot |
//! | [`Route::ValidatedRead`] | reads several keys atomically, in a cluster and outside a transaction |
//! | [`Route::Sliced`] | has more reads than a client may have in flight |
//! | [`Route::Chunked`] | stores a very large collection |
//! | [`Route::InTransaction`] | belongs to an open transaction |
//! | [`Route::AsTransaction`] | has an operation that would delay other keys |
//! | [`Route::Local`] | needs no other node |
//! | [`Route::Quorum`] | is any other batch |
//!
//! The first four only split a batch into simpler ones. They do not apply to a forwarded batch, which its sender has
//! already split.

use super::locked::chunked_write::needs_chunks;
use super::placement::policy;
use super::plan::reads_locally;
use super::read_budget::{COLLECTION_READ_WEIGHT, READS_AT_ONCE};
use crate::dynamo::message::operation::{Operation, OperationKind};
use crate::membership::view::View;

/// What this node knows about a batch and its caller.
#[derive(Clone, Copy, Debug, Default)]
pub struct Facts {
    /// Whether another node has sent the batch.
    pub is_forwarded: bool,
    /// Whether the batch has backup reads, and the caller has a snapshot for them.
    pub reads_snapshot: bool,
    /// Whether the caller's reads count against a memory budget.
    pub has_budget: bool,
    /// Whether the caller has an open transaction on this node.
    pub in_transaction: bool,
    /// Whether an operation is [heavy](crate::replica::Replica::is_heavy), and the caller holds no locks.
    pub is_heavy: bool,
}

/// How a batch runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// Its backup reads go to the caller's snapshot.
    BackupRead,
    /// Its keys are [read twice](super::locked::validated_read).
    ValidatedRead,
    /// It runs one [slice](first_slice) at a time.
    Sliced,
    /// Its collection is written [in chunks](super::locked::chunked_write).
    Chunked,
    /// It runs in the transaction's workspace, or [directly](direct) if the transaction writes in place.
    InTransaction,
    /// It runs in [its own transaction](super::locked::heavy), or [directly](direct) if there is no majority.
    AsTransaction,
    /// It runs [without quorums](super::direct::local), if that is possible for each of its operations.
    Local,
    /// Each operation runs as its [plan](super::plan) says.
    Quorum,
}

/// Chooses the route.
#[inline]
pub fn route(operations: &[Operation], facts: Facts, view: &View) -> Route {
    if !facts.is_forwarded {
        let is_joint = !facts.in_transaction && operations.iter().any(|operation| operation.local.joint.is_some());
        let is_long =
            || operations.len() * COLLECTION_READ_WEIGHT > READS_AT_ONCE && first_slice(operations) < operations.len();
        if facts.reads_snapshot {
            return Route::BackupRead;
        } else if is_joint && view.nodes.len() > 1 {
            return Route::ValidatedRead;
        // A single node runs a joint batch in one step, and checks the read budget before each read.
        } else if !is_joint && facts.has_budget && is_long() {
            return Route::Sliced;
        } else if operations.iter().any(needs_chunks) {
            return Route::Chunked;
        }
    }
    if facts.in_transaction {
        Route::InTransaction
    } else if facts.is_heavy && operations.iter().all(may_be_isolated) {
        Route::AsTransaction
    } else {
        direct(operations, view)
    }
}

/// Chooses between the last two routes, which use the replicas' stores directly.
#[inline]
pub fn direct(operations: &[Operation], view: &View) -> Route {
    let is_local = |first| policy(view, first).n == 1 || reads_locally(first, view);
    if operations.first().is_none_or(is_local) { Route::Local } else { Route::Quorum }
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

/// Whether an operation may run in a transaction. Those of backups and `DYN.*` commands may not, because they choose
/// their own quorums and versions.
pub fn may_be_isolated(operation: &Operation) -> bool {
    match operation.kind.is_read() {
        true => !operation.is_backup_read() && !operation.local.allows_fallbacks,
        false => operation.kind.needs_first_home(),
    }
}

#[cfg(test)]
mod tests {
    use super::Route::*;
    use super::*;
    use crate::coordinator::request::locked::chunked_write::WHOLE_MEMBERS_MAX;
    use crate::domain::collection::{Collection, Held, Kind, Member, Write};
    use crate::domain::key::StorageKey;
    use crate::dynamo::message::operation::{Basis, Edit, Put, Work};
    use std::num::NonZeroU32;

    fn batch(kind: OperationKind, count: usize) -> Vec<Operation> {
        vec![Operation { key: StorageKey::any(0, b"k"), kind, r: None, w: None, local: Default::default() }; count]
    }

    #[test]
    fn a_batch_takes_the_first_route_that_applies() {
        let put = |basis| batch(OperationKind::Put(Put { value: Some("v".into()), expiry: None, basis, id: None }), 1);
        let (set, sibling) = (put(Basis::Local), put(Basis::Nothing));
        let gets = batch(OperationKind::GetString, READS_AT_ONCE + 1);
        let mut mget = gets.clone();
        mget.iter_mut().for_each(|get| get.local.joint = Some(NonZeroU32::MIN));
        let members = vec![Member { name: "".into(), value: "v".into() }; WHOLE_MEMBERS_MAX + 1];
        let writes = vec![Write::Replace(Held::Collection(Collection::new(Kind::List, members)))];
        let huge = batch(Edit::kind(Work::Write { writes, expiry: None, if_absent: false }), 1);

        let client = Facts { has_budget: true, ..Facts::default() };
        let (heavy, open) = (Facts { is_heavy: true, ..client }, Facts { in_transaction: true, ..client });
        let (cluster, mut single) = (View::five(), View::five());
        single.nodes.truncate(1);
        single.policies[0].n = 1;
        let rows = [
            (&set[..], client, [Quorum, Local]),
            (&set, heavy, [AsTransaction; 2]),
            (&sibling, heavy, [Quorum, Local]),
            (&set, Facts { is_heavy: true, ..open }, [InTransaction; 2]),
            (&gets[1..], client, [Quorum, Local]),
            (&gets, client, [Sliced; 2]),
            (&gets, Facts::default(), [Quorum, Local]),
            (&mget, client, [ValidatedRead, Local]),
            (&mget, open, [Sliced; 2]),
            (&mget, Facts { reads_snapshot: true, ..client }, [BackupRead; 2]),
            (&huge, open, [Chunked; 2]),
            (&huge, Facts { is_forwarded: true, ..heavy }, [AsTransaction; 2]),
        ];
        for (row, (operations, facts, expected)) in rows.into_iter().enumerate() {
            assert_eq!([&cluster, &single].map(|view| route(operations, facts, view)), expected, "row {row}");
        }
    }
}
