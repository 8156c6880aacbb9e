//! Gossip: the replicated member list and settings of a cluster, and SWIM failure detection (Dynamo paper §4.8). An
//! unreachable node remains a member of the cluster.
//!
//! # Modules
//! - [`state`]: the replicated member list and policies. Merging is idempotent, commutative and associative.
//! - [`join_check`]: decides whether a node may join the cluster.
//! - [`identity`]: decides whether a node is the current one, or runs on a copy of its directory.
//! - [`bootstrap`]: decides whether a node without a cluster creates one, joins one, or waits.
//! - [`lone_node`]: decides whether a node that has run alone keeps its cluster when it gets seeds.
//! - [`detector`]: SWIM failure detection (§4.8.3) as a state machine.
//! - [`median_clock`]: the median of all clocks that can be read.
//! - [`vote`], [`change`]: how nodes agree on the next ring configuration, and how they compute it.
//! - [`loss`]: which data is lost if some nodes are declared dead.
//! - [`reminders`]: to which nodes an unchanged progress report is repeated.
//! - [`healing`]: when the cluster forgets a dead node by itself.
//! - [`registers`]: small values that are replicated to every node, separately from the cluster state.
//! - [`swaps`]: the stored database that each index refers to, after `SWAPDB` commands on any nodes.
//!
//! All of these are state machines that take events and return effects. They use no clock and no network, and their
//! only randomness comes from a seed that the caller supplies.

pub mod swaps;
pub mod registers;
pub mod state;
pub mod membership_fingerprint;
pub mod join_check;
pub mod identity;
pub mod bootstrap;
pub mod lone_node;
pub mod detector;
pub mod median_clock;
pub mod vote;
pub mod loss;
pub mod change;
pub mod reminders;
pub mod healing;

use std::collections::BTreeMap;

/// Merges two maps by keeping the greater value of each key. Returns whether `ours` has changed.
fn keep_greater<K: Ord + Clone, V: Clone>(
    ours: &mut BTreeMap<K, V>,
    theirs: &BTreeMap<K, V>,
    is_greater: impl Fn(&V, &V) -> bool,
) -> bool {
    let mut changed = false;
    for (key, value) in theirs {
        if ours.get(key).is_none_or(|known| is_greater(value, known)) {
            ours.insert(key.clone(), value.clone());
            changed = true;
        }
    }
    changed
}
