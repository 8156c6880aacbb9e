//! The versioned ring configuration: the nodes' positions in the ring, and the ring change in progress, if any. It uses
//! joint configurations, like Raft's membership changes.
//!
//! During a change there are two rings. Writes go to both, while reads use the old ring. A later configuration switches
//! reads to the new ring, and writes still go to both until every node knows of the switch. Each configuration has a
//! version number and identifies its predecessor, so a node can detect two configurations that conflict.
//!
//! # Contract
//! - [`crate::dynamo::gossip::change`] computes the next [`Configuration`], and a vote decides it
//!   ([`crate::dynamo::gossip::vote`]).
//! - Reads use only [`Configuration::ring`]. Writes go to that ring and to [`Configuration::other`].
//! - A [`RingPosition`] outlives the node that holds it, so replacing a dead node moves nothing else. History is never
//!   rewritten: a change of weight or zone is recorded as leaving one position and taking another.
//! - [`MemberList::with`] is a pure function of the list and of the operators' [desired state](desired_state), so all
//!   proposers propose the same change.

mod quorums;
mod encoding;
pub mod kinds;
pub mod plan;
pub mod regions;
pub mod desired_state;

#[cfg(test)]
mod tests;

use crate::domain::causality::NodeId;
use crate::domain::key::{DATABASES, Partitions};
use crate::domain::policy::Policy;
use crate::domain::ring::{Ring, RingMember};
use desired_state::{DesiredState, RequestedPosition};
use regions::Regions;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

pub use quorums::{FirstHomes, Quorums};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Phase {
    /// There is one ring.
    #[default]
    Stable,
    /// Reads use the old ring and writes go to both, while the new home nodes copy their data.
    Transfer,
    /// Reads use the new ring, and writes still go to both.
    Switched,
    /// Precedes [`Phase::Transfer`], and differs from it only in that a draft needs no quorum in the new ring.
    PreCopy,
}

impl Phase {
    /// Whether new home nodes are copying their data.
    pub fn is_copying(self) -> bool {
        matches!(self, Phase::PreCopy | Phase::Transfer)
    }

    /// Whether another node may read from a different ring before this node's requests have ended.
    pub fn is_near_switch(self) -> bool {
        matches!(self, Phase::Transfer | Phase::Switched)
    }
}

/// A position in the ring, which one node holds at a time.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RingPosition {
    /// The sequence number of its join among all joins and leaves, starting at 1.
    pub joined: u64,
    /// The id that seeds its partition assignment. This is usually the id of its first holder.
    pub id: NodeId,
    /// The sequence number at which the position was given up.
    pub left: Option<u64>,
    pub node: NodeId,
    /// The node's failure domain, or empty if it has none.
    pub zone: String,
    /// The node's share of the partitions, relative to the others'.
    pub weight: u32,
}

/// The inputs from which a ring is computed, and the quorum sizes to use with it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberList {
    /// All current and former positions, in join order.
    pub positions: Vec<RingPosition>,
    /// The sequence numbers at which the partition count was doubled.
    pub splits: Vec<u64>,
    /// The configured quorum sizes of each database.
    pub quorums: [Quorums; DATABASES as usize],
    /// Whether the ring is [spread evenly](Ring::evened_out) over the zones.
    pub is_even: bool,
    /// The regions.
    pub regions: Regions,
}

/// One version of the ring configuration that the nodes have agreed on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Configuration {
    /// The previous configuration's version plus one.
    pub version: u64,
    /// The previous configuration's digest, or 0 in the first configuration.
    pub before: u64,
    pub phase: Phase,
    /// The list that reads use: the old one while the data is copied, and the new one from [`Phase::Switched`] on.
    pub ring: MemberList,
    /// The second member list that receives writes during a change; `None` in [`Phase::Stable`].
    pub other: Option<MemberList>,
    /// The nodes that were declared dead or removed after leaving. They can never rejoin.
    pub removed: BTreeSet<NodeId>,
    /// The most recent version that declared a node dead, or 0 if none did. Nothing reads it, but it is part of the digests.
    pub last_death: u64,
}

impl MemberList {
    pub fn taken(&self) -> impl Iterator<Item = &RingPosition> {
        self.positions.iter().filter(|position| position.left.is_none())
    }

    /// The position of a node, if it has one.
    pub fn position_of(&self, node: &NodeId) -> Option<&RingPosition> {
        self.taken().find(|position| position.node == *node)
    }

    /// The nodes that hold a position.
    pub fn nodes(&self) -> BTreeSet<NodeId> {
        self.taken().map(|position| position.node).collect()
    }

    /// The current partition count, given the count at the cluster's creation.
    pub fn partitions(&self, founded: Partitions) -> Partitions {
        self.splits.iter().fold(founded, |partitions, _| partitions.doubled())
    }

    /// Computes the ring. `founded` is the partition count at the cluster's creation. The preference lists index into
    /// `nodes`, which must be sorted by id and include every node that holds a position.
    pub fn ring(&self, founded: Partitions, nodes: &[NodeId]) -> Ring {
        let member = |position: &RingPosition| RingMember {
            id: position.id,
            zone: position.zone.clone(),
            weight: position.weight,
            joined: position.joined,
            left: position.left,
        };
        let holders: BTreeMap<NodeId, NodeId> = self.taken().map(|position| (position.id, position.node)).collect();
        let index = |position: &NodeId| holders.get(position).and_then(|node| nodes.binary_search(node).ok());
        let ring_of = |region: Option<&str>| {
            let positions = self.positions.iter().filter(|position| self.regions.of(&position.zone) == region);
            let members: Vec<RingMember> = positions.map(member).collect();
            let ring = Ring::with_splits(&members, founded, &self.splits);
            let ring = if self.is_even { ring.evened_out(&members) } else { ring };
            ring.indexed(nodes, |position| index(position).unwrap_or(usize::MAX))
        };
        // A node can lack a region even if there are some, because it may have joined while they were being named.
        let regions = self.regions.0.iter().map(|name| Some(name.as_str())).chain([None]);
        Ring::interleaved(&regions.map(ring_of).collect::<Vec<_>>())
    }

    /// The regions that have nodes, in order, each with its number of nodes.
    pub fn region_sizes(&self) -> Vec<(&str, usize)> {
        let size = |name| self.taken().filter(|position| self.regions.of(&position.zone) == Some(name)).count();
        self.regions.0.iter().map(|name| (name.as_str(), size(name.as_str()))).filter(|(_, size)| *size > 0).collect()
    }

    /// Makes this list [even](MemberList::is_even) if it has zones, and the change from `before` redistributes data
    /// anyway. A replacement or a split does not.
    pub fn even_out(&mut self, before: &MemberList) {
        let layout = |list: &MemberList| (list.positions.len(), list.taken().count(), list.quorums.map(|of| of.n));
        let has_zones = self.taken().any(|position| !position.zone.is_empty());
        self.is_even |= has_zones && layout(self) != layout(before);
    }

    /// The highest sequence number of any join, leave or split.
    fn last_place(&self) -> u64 {
        let positions = self.positions.iter().map(|position| position.joined.max(position.left.unwrap_or_default()));
        positions.chain(self.splits.iter().copied()).max().unwrap_or_default()
    }

    /// Returns this list with all requested changes applied. Nodes in `removed` always lose their positions. `planned`
    /// is the current target, whose steps are repeated in the same order so that no more data moves than necessary.
    pub fn with(
        &self,
        desired_state: &DesiredState,
        removed: &BTreeSet<NodeId>,
        planned: Option<&MemberList>,
    ) -> MemberList {
        let mut list = self.clone();
        for (id, requested_change) in &desired_state.members {
            let RequestedPosition::InsteadOf { dead, .. } = &requested_change.wanted else { continue };
            if removed.contains(dead) && !removed.contains(id) && list.position_of(id).is_none() {
                let position =
                    list.positions.iter_mut().find(|position| position.left.is_none() && position.node == *dead);
                position.into_iter().for_each(|position| position.node = *id);
            }
        }
        let mut steps = list.steps(desired_state, removed);
        let place = |step: &ListChange| planned.and_then(|planned| planned.place_of(step)).unwrap_or(u64::MAX);
        steps.sort_by_cached_key(|step| (place(step), step.clone()));
        for step in steps {
            list.take(step);
        }
        for (index, requested_change) in &desired_state.quorums {
            if let Some(quorums) = list.quorums.get_mut(usize::from(*index)) {
                *quorums = requested_change.wanted;
            }
        }
        if desired_state.has_named_regions() {
            list.regions = desired_state.regions.wanted.clone();
        }
        list.quorums = list.quorums.map(|quorums| quorums.fitted_to(&list));
        list
    }

    /// The steps needed to reach the desired state, in no particular order.
    fn steps(&self, desired_state: &DesiredState, removed: &BTreeSet<NodeId>) -> Vec<ListChange> {
        let mut steps = Vec::new();
        for position in self.taken() {
            let wanted = desired_state.members.get(&position.node).map(|requested_change| &requested_change.wanted);
            match wanted {
                _ if removed.contains(&position.node) => steps.push(ListChange::Leave(position.id)),
                Some(RequestedPosition::None) => steps.push(ListChange::Leave(position.id)),
                Some(RequestedPosition::Own { zone, weight })
                    if (zone, weight) != (&position.zone, &position.weight) =>
                {
                    steps.push(ListChange::Leave(position.id));
                    steps.push(ListChange::Join(position.node, zone.clone(), *weight));
                }
                _ => {}
            }
        }
        for (id, requested_change) in &desired_state.members {
            let (zone, weight) = match &requested_change.wanted {
                RequestedPosition::Own { zone, weight } => (zone, weight),
                RequestedPosition::InsteadOf { dead, zone, weight } if removed.contains(dead) => (zone, weight),
                _ => continue,
            };
            if self.position_of(id).is_none() && !removed.contains(id) {
                steps.push(ListChange::Join(*id, zone.clone(), *weight));
            }
        }
        let wanted = usize::from(desired_state.splits.wanted);
        steps.extend((self.splits.len()..wanted).map(|number| ListChange::Split(number as u8)));
        steps
    }

    /// The sequence number at which this list applied `step`, if it did.
    fn place_of(&self, step: &ListChange) -> Option<u64> {
        match step {
            ListChange::Leave(position) => self.positions.iter().find(|known| known.id == *position)?.left,
            ListChange::Join(node, zone, weight) => {
                let position = self.position_of(node)?;
                ((&position.zone, position.weight) == (zone, *weight)).then_some(position.joined)
            }
            ListChange::Split(number) => self.splits.get(usize::from(*number)).copied(),
        }
    }

    fn take(&mut self, step: ListChange) {
        let place = self.last_place() + 1;
        match step {
            ListChange::Leave(id) => {
                let position = self.positions.iter_mut().find(|position| position.id == id && position.left.is_none());
                position.into_iter().for_each(|position| position.left = Some(place));
            }
            ListChange::Join(node, zone, weight) => {
                let id = self.free_id(node);
                self.positions.push(RingPosition { joined: place, id, left: None, node, zone, weight });
            }
            ListChange::Split(_) => self.splits.push(place),
        }
    }

    /// Chooses the id of a new position. It is the node's id, unless an earlier position used that.
    fn free_id(&self, node: NodeId) -> NodeId {
        let is_taken = |id: &NodeId| self.positions.iter().any(|position| position.id == *id);
        let mut id = node;
        let mut number = 0;
        while is_taken(&id) {
            number += 1;
            let tail = xxhash_rust::xxh3::xxh3_64_with_seed(&node.0, number);
            id.0[12..].copy_from_slice(&tail.to_be_bytes());
        }
        id
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ListChange {
    /// A node takes a position with this zone and weight.
    Join(NodeId, String, u32),
    /// A position is given up.
    Leave(NodeId),
    /// The number of partitions is doubled.
    Split(u8),
}

impl Configuration {
    /// The configuration of a cluster whose members have never changed while it held data.
    pub fn first(ring: MemberList) -> Configuration {
        let removed = BTreeSet::new();
        Configuration { version: 0, before: 0, phase: Phase::Stable, ring, other: None, removed, last_death: 0 }
    }

    /// A nonzero hash that identifies this configuration.
    pub fn digest(&self) -> u64 {
        // Writing to a vector fails only for types whose length is unknown, which these do not contain.
        xxhash_rust::xxh3::xxh3_64(&postcard::to_allocvec(self).unwrap_or_default()).max(1)
    }

    /// Returns a copy of this configuration in which reads use the old ring, or `None` unless reads have switched.
    pub fn before_switch(&self) -> Option<Configuration> {
        let ring = self.other.clone().filter(|_| self.phase == Phase::Switched)?;
        Some(Configuration { ring, ..self.clone() })
    }

    /// A copy with the next version number, which names this configuration as its predecessor.
    pub fn successor(&self) -> Configuration {
        Configuration { version: self.version + 1, before: self.digest(), ..self.clone() }
    }

    /// The nodes that vote on the next configuration: those in the read ring that have not been declared dead.
    pub fn voters(&self) -> BTreeSet<NodeId> {
        self.ring.nodes().into_iter().filter(|node| !self.removed.contains(node)).collect()
    }

    /// The nodes that hold a position in either ring, including dead ones.
    pub fn in_ring(&self) -> BTreeSet<NodeId> {
        let other = self.other.iter().flat_map(MemberList::nodes);
        self.ring.nodes().into_iter().chain(other).collect()
    }

    /// A node's position in the read ring, or else in the other ring.
    pub fn position_of(&self, node: &NodeId) -> Option<&RingPosition> {
        self.ring.position_of(node).or_else(|| self.other.as_ref()?.position_of(node))
    }

    /// The list that will be in effect when the current change completes.
    pub fn target(&self) -> &MemberList {
        match self.phase {
            Phase::PreCopy | Phase::Transfer => self.other.as_ref().unwrap_or(&self.ring),
            Phase::Stable | Phase::Switched => &self.ring,
        }
    }

    pub fn check(&self) -> Result<(), &'static str> {
        if self.other.is_some() != (self.phase != Phase::Stable) {
            return Err("a configuration has the wrong number of rings");
        }
        [Some(&self.ring), self.other.as_ref()].into_iter().flatten().try_for_each(MemberList::check)
    }
}

impl MemberList {
    /// Checks that the list is valid. Nodes refuse to decode a cluster state that contains an invalid list.
    pub fn check(&self) -> Result<(), &'static str> {
        let (mut nodes, mut ids) = (BTreeSet::new(), BTreeSet::new());
        if !self.positions.iter().all(|position| ids.insert(position.id))
            || !self.taken().all(|position| nodes.insert(position.node))
        {
            return Err("a ring position is assigned twice");
        }
        if nodes.is_empty() || self.positions.len() > POSITIONS_MAX || self.splits.len() > SPLITS_MAX {
            return Err("a ring has too many positions, or none");
        }
        let possible = |quorums: &Quorums| quorums.put_into(Policy { dw: 0, ..Policy::default() }).check().is_ok();
        if !self.quorums.iter().all(possible) {
            return Err("the quorum settings are invalid");
        }
        self.regions.check()
    }
}

impl DesiredState {
    /// The nodes that are waiting to be declared dead or replaced.
    pub fn deaths(&self, configuration: &Configuration) -> BTreeSet<NodeId> {
        self.dead().filter(|dead| !configuration.removed.contains(dead)).collect()
    }

    /// Cancels all pending requests by making the desired state match the read ring.
    pub fn cancel(&mut self, configuration: &Configuration) {
        let members: Vec<NodeId> = self.members.keys().copied().collect();
        for id in members {
            let place = configuration.ring.position_of(&id).map_or(RequestedPosition::None, |position| {
                let (zone, weight) = (position.zone.clone(), position.weight);
                RequestedPosition::Own { zone, weight }
            });
            if !configuration.removed.contains(&id) {
                self.place(id, place);
            }
        }
        for (index, quorums) in (0..DATABASES).zip(configuration.ring.quorums) {
            if self.quorums.contains_key(&index) {
                self.quorums(index, quorums);
            }
        }
        let splits = configuration.ring.splits.len() as u8;
        if self.splits.wanted > splits {
            self.splits(splits);
        }
        self.regions(configuration.ring.regions.clone());
    }
}

/// The maximum number of current and former positions. Each adds a step to every computation of the ring.
pub const POSITIONS_MAX: usize = 10_000;

/// How often the number of partitions can be doubled: from 1 to 16384.
const SPLITS_MAX: usize = 14;
