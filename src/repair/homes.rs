//! Finds the home nodes of a key or partition in a cluster view. While the ring changes, both rings count.

use crate::domain::causality::NodeTag;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::{Partition, StorageKey};
use crate::domain::ring::Ring;
use crate::membership::view::{Policies, View};

/// Whether a home node appears to be reachable. Returns true for a tag that belongs to no member, because each copy
/// then goes to the home nodes of its own key.
pub(super) fn is_reachable(view: &View, home: NodeTag) -> bool {
    if is_broken(Mutation::HintGoesUnacknowledged) {
        return true;
    }
    view.node_of_tag(home).is_none_or(|node| node.is_reachable())
}

/// Returns the home nodes of a key. During a ring change, both rings count.
pub(super) fn homes(view: &View, key: &StorageKey) -> Vec<usize> {
    homes_of(view, view.partition_of(key), key.database())
}

/// Returns the home nodes of a partition in one database. During a ring change, both rings count.
pub(super) fn homes_of(view: &View, partition: Partition, database: u8) -> Vec<usize> {
    let of = |ring: &Ring, policies: &Policies| -> Vec<usize> {
        let homes = ring.homes(partition, usize::from(policies[usize::from(database)].n));
        homes.iter().map(|home| usize::from(*home)).collect()
    };
    let mut homes = of(&view.ring, &view.policies);
    if let Some(other) = &view.other {
        let others = of(&other.ring, &other.policies);
        homes.extend(others.into_iter().filter(|other| !homes.contains(other)).collect::<Vec<_>>());
    }
    homes.retain(|home| !view.nodes[*home].is_dead);
    homes
}

pub(super) fn is_home(view: &View, key: &StorageKey) -> bool {
    homes(view, key).contains(&view.me)
}
