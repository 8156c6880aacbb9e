//! The home nodes of a key, and which sets of them are enough to lock it or to hold a write.
//!
//! Any two such sets share a node, so two groups cannot both hold the key, and each sees the other's writes. Fallback
//! nodes never count. While the ring changes, a set needs a majority in both rings.
//!
//! If most home nodes were declared dead, no group can lock the key. An open group must still end, because the ring
//! change that replaces those nodes waits for it. All the remaining home nodes are then enough to end it.

use crate::domain::fault_injection::{Mutation, is_broken};
use smallvec::SmallVec;

/// Indexes into the view's nodes.
pub type Nodes = SmallVec<[u16; 8]>;

/// The home nodes of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Homes {
    /// The voters in the ring that serves reads, in preference order.
    pub read: Nodes,
    /// The voters in the other ring; empty unless the ring is changing.
    pub other: Nodes,
    /// The voters of the executor's region, if a majority of those above may miss that region's writes. The group locks
    /// and reads a majority of them too, but can end without them.
    pub own_region: Option<Box<Homes>>,
    /// The home nodes that only receive the committed writes. One of them may be a voter that is not asked.
    pub learners: Nodes,
}

/// The `count` voters of the region of the node `near`: its own home nodes, and then the others in their order. Without
/// `near`, or if its region has none of the home nodes, these are the voters of the first region.
pub fn voters<R: PartialEq>(homes: &[u16], count: u8, near: Option<u16>, region: impl Fn(u16) -> R) -> Nodes {
    let near = near.map(&region);
    let near = homes.iter().find(|node| Some(region(**node)) == near).or(homes.first()).map(|node| region(*node));
    let mut voters = Nodes::from_slice(homes);
    voters.sort_by_key(|node| Some(region(*node)) != near);
    voters.truncate(count.into());
    voters
}

/// The size of the smallest majority.
pub fn majority(nodes: usize) -> usize {
    nodes / 2 + 1
}

/// How many of one ring's home nodes are enough to end an open group.
pub fn enough_to_end(ring: &[u16], is_dead: impl Fn(u16) -> bool) -> usize {
    let remains = |node: &&u16| !is_dead(**node) || is_broken(Mutation::RecoveryWaitsForDead);
    majority(ring.len()).min(ring.iter().filter(remains).count())
}

/// Whether some lists of home nodes differ in more than their order.
pub fn are_spread<T: PartialEq>(mut lists: impl Iterator<Item = impl AsRef<[T]>>) -> bool {
    let Some(first) = lists.next() else { return false };
    let first = first.as_ref();
    lists.any(|list| list.as_ref().len() != first.len() || !first.iter().all(|node| list.as_ref().contains(node)))
}

impl Homes {
    /// Home nodes that all vote.
    pub fn new(read: Nodes, other: Nodes) -> Homes {
        Homes { read, other, own_region: None, learners: Nodes::new() }
    }

    /// Every home node that is asked for the lock, once.
    pub fn all(&self) -> impl Iterator<Item = u16> + use<> {
        let mut all = self.voters();
        if !self.learners.is_empty() {
            all.retain(|node| !self.learners.contains(node));
        }
        all.into_iter()
    }

    fn voters(&self) -> Nodes {
        let mut voters = Nodes::from_slice(&self.read);
        if self.other.is_empty() && self.own_region.is_none() {
            return voters;
        }
        for node in self.rings().skip(1).flatten() {
            if !voters.contains(node) {
                voters.push(*node);
            }
        }
        voters
    }

    /// The lists of which a lock needs a majority. Some may be empty.
    pub fn rings(&self) -> impl Iterator<Item = &Nodes> {
        [&self.read, &self.other].into_iter().chain(self.own_region.iter().flat_map(|own| [&own.read, &own.other]))
    }

    /// Whether a voter is not asked.
    pub fn has_spare(&self) -> bool {
        self.learners.iter().any(|node| self.rings().any(|ring| ring.contains(node)))
    }

    /// Whether a group may read a node's copy.
    pub fn is_read(&self, node: u16) -> bool {
        self.read.contains(&node) || self.own_region.as_ref().is_some_and(|own| own.read.contains(&node))
    }

    /// How many of the nodes that serve reads are in a set.
    pub fn count(&self, is_in_set: impl Fn(u16) -> bool) -> usize {
        self.read.iter().filter(|node| is_in_set(**node)).count()
    }

    /// Whether a set has a majority in every ring.
    pub fn has_majority(&self, is_in_set: impl Fn(u16) -> bool) -> bool {
        let has_majority = |ring: &Nodes| ring.iter().filter(|node| is_in_set(**node)).count() >= majority(ring.len());
        let in_both_rings = |homes: &Homes| {
            has_majority(&homes.read)
                && (homes.other.is_empty() || has_majority(&homes.other) || is_broken(Mutation::LocksInOneRing))
        };
        in_both_rings(self) && self.own_region.as_deref().is_none_or(in_both_rings)
    }

    /// Whether a set is enough to end an open group.
    pub fn can_end_group(&self, is_in_set: impl Fn(u16) -> bool, is_dead: impl Fn(u16) -> bool) -> bool {
        let is_enough =
            |ring: &Nodes| ring.iter().filter(|node| is_in_set(**node)).count() >= enough_to_end(ring, &is_dead);
        is_enough(&self.read) && (is_enough(&self.other) || is_broken(Mutation::LocksInOneRing))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quorum_during_a_ring_change_overlaps_every_majority_before_and_after_it() {
        let homes = |read: &[u16], other: &[u16]| Homes::new(read.into(), other.into());
        let (old, new) = ([0, 1, 2], [1, 2, 3, 4]);
        let enough = |homes: Homes| (0..32u8).filter(move |set| homes.has_majority(|node| set >> node & 1 == 1));
        assert_eq!(enough(homes(&old, &new)).count(), 8);
        for during in enough(homes(&old, &new)) {
            assert!(enough(homes(&old, &[])).chain(enough(homes(&new, &[]))).all(|other| during & other != 0));
        }
        assert_eq!(homes(&old, &new).all().collect::<Vec<_>>(), [0, 1, 2, 3, 4]);
    }
}
