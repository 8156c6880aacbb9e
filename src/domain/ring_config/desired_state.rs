//! The desired state: the changes that operators have requested, as a replicated map in which the higher generation
//! wins.
//!
//! # Contract
//! - A requested change is declarative: it describes a target state, not an action. It stays in the map, and is
//!   fulfilled when the configuration matches it. Requests are therefore idempotent, and requests made on several nodes
//!   combine into one ring change. To cancel a request, request the current state.
//! - [`DesiredState::join`] is idempotent, commutative and associative. Of two concurrent requests, the one with the
//!   greater content wins.

use super::Quorums;
use super::regions::Regions;
use crate::domain::causality::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RequestedChange<T> {
    /// Increases with each request for the same item.
    pub generation: u64,
    pub wanted: T,
}

/// The ring position that is requested for a node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RequestedPosition {
    /// No position: the node was asked to leave, or its join was cancelled.
    None,
    /// A position with this zone and weight.
    Own {
        /// The node's failure domain, or empty if it has none.
        zone: String,
        /// The node's share of the partitions, relative to the others'.
        weight: u32,
    },
    /// A dead node's position. If another node has already taken it, a new position with this zone and weight.
    InsteadOf {
        dead: NodeId,
        /// The node's failure domain, or empty if it has none.
        zone: String,
        /// The node's share of the partitions, relative to the others'.
        weight: u32,
    },
    /// The node is permanently dead.
    Dead,
}

/// All changes that operators have requested.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DesiredState {
    /// The requested ring position of each node.
    pub members: BTreeMap<NodeId, RequestedChange<RequestedPosition>>,
    /// The requested quorum sizes of each database.
    pub quorums: BTreeMap<u8, RequestedChange<Quorums>>,
    /// The requested total number of times that the partition count is doubled.
    pub splits: RequestedChange<u8>,
    pub regions: RequestedChange<Regions>,
}

impl DesiredState {
    /// Merges `other` into this state, and returns whether it changed.
    pub fn join(&mut self, other: &DesiredState) -> bool {
        let mut changed = join(&mut self.members, &other.members) | join(&mut self.quorums, &other.quorums);
        if other.splits > self.splits {
            self.splits = other.splits.clone();
            changed = true;
        }
        if other.regions > self.regions {
            self.regions = other.regions.clone();
            changed = true;
        }
        changed
    }

    /// Requests a ring position for a node.
    pub fn place(&mut self, id: NodeId, wanted: RequestedPosition) {
        requested_change(&mut self.members, id, wanted);
    }

    pub fn quorums(&mut self, index: u8, wanted: Quorums) {
        requested_change(&mut self.quorums, index, wanted);
    }

    /// Requests that the partition count be doubled `wanted` times in total.
    pub fn splits(&mut self, wanted: u8) {
        self.splits = RequestedChange { generation: self.splits.generation + 1, wanted };
    }

    pub fn regions(&mut self, wanted: Regions) {
        if wanted != self.regions.wanted {
            self.regions = RequestedChange { generation: self.regions.generation + 1, wanted };
        }
    }

    /// Whether regions were ever requested. The state has the long layout from then on.
    pub fn has_named_regions(&self) -> bool {
        self.regions.generation > 0
    }

    /// Whether an operator has asked to declare the node dead or to replace it.
    pub fn is_dead(&self, id: &NodeId) -> bool {
        self.dead().any(|dead| dead == *id)
    }

    pub(super) fn dead(&self) -> impl Iterator<Item = NodeId> {
        self.members.iter().filter_map(|(id, requested_change)| match &requested_change.wanted {
            RequestedPosition::Dead => Some(*id),
            RequestedPosition::InsteadOf { dead, .. } => Some(*dead),
            _ => None,
        })
    }
}

fn join<K: Ord + Copy, T: Ord + Clone>(
    ours: &mut BTreeMap<K, RequestedChange<T>>,
    theirs: &BTreeMap<K, RequestedChange<T>>,
) -> bool {
    let mut changed = false;
    for (key, requested_change) in theirs {
        if ours.get(key).is_none_or(|known| requested_change > known) {
            ours.insert(*key, requested_change.clone());
            changed = true;
        }
    }
    changed
}

fn requested_change<K: Ord, T: PartialEq>(desired_state: &mut BTreeMap<K, RequestedChange<T>>, key: K, wanted: T) {
    let known = desired_state.get(&key);
    if known.is_none_or(|known| known.wanted != wanted) {
        let generation = known.map_or(0, |known| known.generation) + 1;
        desired_state.insert(key, RequestedChange { generation, wanted });
    }
}
