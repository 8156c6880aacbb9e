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
use crate::domain::causality::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A value and how new it is.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RequestedChange<T> {
    /// Grows with each wish about the same thing.
    pub generation: u64,
    /// How it is to be.
    pub wanted: T,
}

/// A member's place in the ring.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RequestedPosition {
    /// It has none: it was asked to leave, or its join was cancelled.
    None,
    /// One with this zone and weight.
    Own {
        /// What it shares with others that fail together; empty: nothing.
        zone: String,
        /// Its share of the partitions, relative to the others'.
        weight: u32,
    },
    /// That of a dead member; one of its own with this zone and weight where somebody else has taken that.
    InsteadOf {
        /// The dead member.
        dead: NodeId,
        /// What it shares with others that fail together; empty: nothing.
        zone: String,
        /// Its share of the partitions, relative to the others'.
        weight: u32,
    },
    /// It is dead for good.
    Dead,
}

/// All wishes. See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredState {
    /// The members' places in the ring.
    pub members: BTreeMap<NodeId, RequestedChange<RequestedPosition>>,
    /// The quorums of databases.
    pub quorums: BTreeMap<u8, RequestedChange<Quorums>>,
    /// How often the number of partitions is to have been doubled.
    pub splits: RequestedChange<u8>,
}

impl DesiredState {
    /// Takes over whatever `other` knows better. Returns whether that is anything.
    pub fn join(&mut self, other: &DesiredState) -> bool {
        let mut changed = join(&mut self.members, &other.members) | join(&mut self.quorums, &other.quorums);
        if other.splits > self.splits {
            self.splits = other.splits.clone();
            changed = true;
        }
        changed
    }

    /// Wishes for a member's place.
    pub fn place(&mut self, id: NodeId, wanted: RequestedPosition) {
        requested_change(&mut self.members, id, wanted);
    }

    /// Wishes for a database's quorums.
    pub fn quorums(&mut self, index: u8, wanted: Quorums) {
        requested_change(&mut self.quorums, index, wanted);
    }

    /// Wishes that the number of partitions had been doubled so often.
    pub fn splits(&mut self, wanted: u8) {
        self.splits = RequestedChange { generation: self.splits.generation + 1, wanted };
    }

    /// Whether somebody has said that a member is dead.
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
