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
pub mod plan;
pub mod desired_state;

#[cfg(test)]
mod tests;

use crate::domain::causality::NodeId;
use crate::domain::key::{DATABASES, Partitions};
use crate::domain::policy::Policy;
use crate::domain::ring::{Ring, RingMember};
use desired_state::{DesiredState, RequestedPosition};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

pub use quorums::Quorums;

/// How far the change to another ring is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Phase {
    /// There is one ring.
    #[default]
    Stable,
    /// Reads go by the old ring, writes to both; new homes copy.
    Transfer,
    /// Reads go by the new ring, writes still to both.
    Switched,
}

/// A place in the ring.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RingPosition {
    /// Its place in the order of all joins and leaves, from 1.
    pub joined: u64,
    /// What its partitions are drawn by; the id of the node that took it first, as a rule.
    pub id: NodeId,
    /// Its place in that order when it was left.
    pub left: Option<u64>,
    /// Who holds it.
    pub node: NodeId,
    /// What that node shares with others that fail together; empty: nothing.
    pub zone: String,
    /// Its share of the partitions, relative to the others'.
    pub weight: u32,
}

/// All that a ring follows from, and the quorums that go with it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberList {
    /// All positions there ever were, in the order in which they were taken.
    pub positions: Vec<RingPosition>,
    /// The places, in the order of joins and leaves, at which the number of partitions was doubled.
    pub splits: Vec<u64>,
    /// The quorums of the databases, as set.
    pub quorums: [Quorums; DATABASES as usize],
}

/// One version of what all members agree on. See the module.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Configuration {
    /// One more than that of the configuration before.
    pub version: u64,
    /// The digest of the configuration before; 0 in the first.
    pub before: u64,
    /// How far the change is.
    pub phase: Phase,
    /// What reads go by: the old list in [`Phase::Transfer`], the new one from [`Phase::Switched`] on.
    pub ring: MemberList,
    /// The other list, which writes go to as well; `None` in [`Phase::Stable`].
    pub other: Option<MemberList>,
    /// Ids that never return: who was declared dead, and who was let go.
    pub removed: BTreeSet<NodeId>,
    /// The version by which the last member was declared dead; 0: none was.
    pub last_death: u64,
}

impl MemberList {
    /// The positions that are taken.
    pub fn taken(&self) -> impl Iterator<Item = &RingPosition> {
        self.positions.iter().filter(|position| position.left.is_none())
    }

    /// The position of a node, if it has one.
    pub fn position_of(&self, node: &NodeId) -> Option<&RingPosition> {
        self.taken().find(|position| position.node == *node)
    }

    /// Who has a position.
    pub fn nodes(&self) -> BTreeSet<NodeId> {
        self.taken().map(|position| position.node).collect()
    }

    /// How many partitions there are in a cluster that was founded with so many.
    pub fn partitions(&self, founded: Partitions) -> Partitions {
        self.splits.iter().fold(founded, |partitions, _| partitions.doubled())
    }

    /// The ring of this list. `nodes`: the members, sorted by id, that its indexes are to mean; all that have a position must be
    /// among them. `partitions`: how many the cluster was founded with.
    pub fn ring(&self, founded: Partitions, nodes: &[NodeId]) -> Ring {
        let member = |position: &RingPosition| RingMember {
            id: position.id,
            zone: position.zone.clone(),
            weight: position.weight,
            joined: position.joined,
            left: position.left,
        };
        let members: Vec<RingMember> = self.positions.iter().map(member).collect();
        let holders: BTreeMap<NodeId, NodeId> = self.taken().map(|position| (position.id, position.node)).collect();
        let index = |position: &NodeId| holders.get(position).and_then(|node| nodes.binary_search(node).ok());
        Ring::with_splits(&members, founded, &self.splits)
            .indexed(nodes, |position| index(position).unwrap_or(usize::MAX))
    }

    /// The last place in the order of joins and leaves that is taken.
    fn last_place(&self) -> u64 {
        let positions = self.positions.iter().map(|position| position.joined.max(position.left.unwrap_or_default()));
        positions.chain(self.splits.iter().copied()).max().unwrap_or_default()
    }

    /// This list once all wishes are fulfilled; the same list when they are. `removed`: whose positions are to be left in any
    /// case. `planned`: the target so far; what it has done already is done in the same order again, so that no more moves
    /// than must.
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
        list
    }

    /// What has to be done for the members' wishes, in no order.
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

    /// At which place this list, a target, has taken a step.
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

    /// The id of a new position: the node's own, unless a position had it before.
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

/// One thing that is done to a member list.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ListChange {
    /// A node takes a position with this zone and weight.
    Join(NodeId, String, u32),
    /// A position is left.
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

    /// Tells this configuration from every other.
    pub fn digest(&self) -> u64 {
        // Writing to a vector fails only for types whose length is unknown, which these do not contain.
        xxhash_rust::xxh3::xxh3_64(&postcard::to_allocvec(self).unwrap_or_default()).max(1)
    }

    /// This configuration with the ring that reads used before the switch, if they have switched.
    pub fn before_switch(&self) -> Option<Configuration> {
        let ring = self.other.clone().filter(|_| self.phase == Phase::Switched)?;
        Some(Configuration { ring, ..self.clone() })
    }

    /// The configuration that follows this one and differs from it in nothing else.
    pub fn successor(&self) -> Configuration {
        Configuration { version: self.version + 1, before: self.digest(), ..self.clone() }
    }

    /// Who votes about the next configuration: whom this one reads by, and has not declared dead.
    pub fn voters(&self) -> BTreeSet<NodeId> {
        self.ring.nodes().into_iter().filter(|node| !self.removed.contains(node)).collect()
    }

    /// Who has a place in one of the rings, the dead included.
    pub fn in_ring(&self) -> BTreeSet<NodeId> {
        let other = self.other.iter().flat_map(MemberList::nodes);
        self.ring.nodes().into_iter().chain(other).collect()
    }

    /// The position of a node in the ring read by, or else in the other.
    pub fn position_of(&self, node: &NodeId) -> Option<&RingPosition> {
        self.ring.position_of(node).or_else(|| self.other.as_ref()?.position_of(node))
    }

    /// The list that the cluster is on its way to.
    pub fn target(&self) -> &MemberList {
        match self.phase {
            Phase::Transfer => self.other.as_ref().unwrap_or(&self.ring),
            Phase::Stable | Phase::Switched => &self.ring,
        }
    }

    /// What no cluster could have agreed on, if anything.
    pub fn check(&self) -> Result<(), &'static str> {
        if self.other.is_some() != (self.phase != Phase::Stable) {
            return Err("a configuration has the wrong number of rings");
        }
        [Some(&self.ring), self.other.as_ref()].into_iter().flatten().try_for_each(MemberList::check)
    }
}

impl MemberList {
    /// What no cluster could have agreed on, if anything: nobody could read it back.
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
        Ok(())
    }
}

impl DesiredState {
    /// Who is to be declared dead, or replaced, and is not yet: the first of them.
    pub fn death(&self, configuration: &Configuration) -> Option<NodeId> {
        self.dead().filter(|dead| !configuration.removed.contains(dead)).min()
    }

    /// Takes back what is not fulfilled by the ring that is read by: from now on that is what is wished for.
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
    }
}

/// The most positions there may ever have been: each costs a step whenever the ring is computed.
pub const POSITIONS_MAX: usize = 10_000;

/// How often the number of partitions can be doubled: from 1 to 16384.
const SPLITS_MAX: usize = 14;
