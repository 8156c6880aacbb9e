//! Finds the writes that have to wait until their home nodes have saved the same ring.
//!
//! Around the switch of a ring change, a moving key can have a first home in each ring. Most of its writes are then
//! transactions, which need a majority of both rings and are safe on any node. Only the leases order the others.

use crate::coordinator::request::placement::{has_learners, homes, is_switching, other_homes, policy};
use crate::coordinator::request::plan::is_unconditional_write;
use crate::dynamo::message::operation::Operation;
use crate::dynamo::transaction::homes::Homes;
use crate::membership::view::View;

/// The key's home nodes in the other ring, if one of them could run a conflicting write. `holds_locks` says that the
/// write belongs to a transaction that writes in place.
pub(super) fn rivals<'a>(view: &'a View, operation: &Operation, holds_locks: bool) -> Option<&'a [u16]> {
    let (other, key) = (view.other.as_ref()?, &operation.key);
    let (policy, database) = (policy(view, operation), usize::from(key.database()));
    let others = other_homes(view, view.ring.partitions().of(key.token()), key.database())?;
    // A forward without a record would travel back and forth between the two first homes.
    let is_recorded_transaction = || {
        is_unconditional_write(&operation.kind)
            && !holds_locks
            && !operation.local.is_direct
            && policy.uses_majorities()
            && policy.tolerates_a_failure()
            && !has_learners(view, key, policy)
            && other.policies[database] == view.policies[database]
            && Homes::new(homes(view, key, policy.n).collect(), others.into())
                .has_majority(|node| !view.nodes[usize::from(node)].standing().is_lost())
    };
    let changes_regions = view.configuration.other.as_ref()?.regions != view.configuration.ring.regions;
    let has_rivals = changes_regions || (is_switching(view, key) && !is_recorded_transaction());
    has_rivals.then_some(others)
}
