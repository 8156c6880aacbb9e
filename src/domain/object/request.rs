//! Actors that belong to no node: those of transactions.

use crate::domain::causality::{Actor, Hlc, NodeTag};
use crate::domain::key::StorageKey;

/// Stands for the node in the actor of cluster transactions.
pub const TRANSACTIONS: NodeTag = NodeTag(u64::MAX);

/// No clock reaches this bit before the year 6000.
const TRANSACTION_EPOCH: u64 = 1 << 63;

/// The epoch of the actor that all cluster transactions on a key share. Sharing is safe because they run one after
/// another. If a transaction used a node's own actor, that node's next plain write could cover the transaction's write
/// before it is applied, and the transaction's write would be dropped.
///
/// In a local database, only the transactions of one `region` run one after another, so each region has its own actor.
pub fn transaction_epoch(key: &StorageKey, region: Option<&str>) -> Hlc {
    let hash = xxhash_rust::xxh3::xxh3_64;
    Hlc((hash(key.as_bytes()) ^ region.map_or(0, |name| hash(name.as_bytes()))) | TRANSACTION_EPOCH)
}

/// The lower half of an epoch that [`replacing_epoch`] has derived. Other roles can take further numbers.
const REPLACING_ROLE: u32 = 1;

/// The second actor of the transactions with this epoch. They use it for every write but the conditional creation of a
/// value in a regional or local database, so that readers can tell which numbers [share a counter](super::counter).
pub fn replacing_epoch(transaction_epoch: Hlc) -> Hlc {
    Hlc((transaction_epoch.0 & !u64::from(u32::MAX)) | u64::from(REPLACING_ROLE))
}

/// Whether an actor is the first one of some transactions, and not [the second](replacing_epoch).
pub(super) fn is_creating(actor: Actor) -> bool {
    actor.node == TRANSACTIONS && actor.actor_epoch != replacing_epoch(actor.actor_epoch)
}

/// The actor under which a node writes a record that has this epoch.
#[inline]
pub fn actor_of(node: NodeTag, actor_epoch: Hlc) -> Actor {
    Actor { node: if actor_epoch.0 < TRANSACTION_EPOCH { node } else { TRANSACTIONS }, actor_epoch }
}
