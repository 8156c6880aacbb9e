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
    /// The nodes in the ring that serves reads, in preference order.
    pub read: Nodes,
    /// The nodes in the other ring; empty unless the ring is changing.
    pub other: Nodes,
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
    /// Every home node, once.
    pub fn all(&self) -> impl Iterator<Item = u16> {
        self.read.iter().chain(self.other.iter().filter(|node| !self.read.contains(node))).copied()
    }

    /// How many of the nodes that serve reads are in a set.
    pub fn count(&self, is_in_set: impl Fn(u16) -> bool) -> usize {
        self.read.iter().filter(|node| is_in_set(**node)).count()
    }

    /// Whether a set has a majority in every ring.
    pub fn has_majority(&self, is_in_set: impl Fn(u16) -> bool) -> bool {
        let has_majority = |ring: &Nodes| ring.iter().filter(|node| is_in_set(**node)).count() >= majority(ring.len());
        has_majority(&self.read)
            && (self.other.is_empty() || has_majority(&self.other) || is_broken(Mutation::LocksInOneRing))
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
        let homes = |read: &[u16], other: &[u16]| Homes { read: read.into(), other: other.into() };
        let (old, new) = ([0, 1, 2], [1, 2, 3, 4]);
        let enough = |homes: Homes| (0..32u8).filter(move |set| homes.has_majority(|node| set >> node & 1 == 1));
        assert_eq!(enough(homes(&old, &new)).count(), 8);
        for during in enough(homes(&old, &new)) {
            assert!(enough(homes(&old, &[])).chain(enough(homes(&new, &[]))).all(|other| during & other != 0));
        }
        assert_eq!(homes(&old, &new).all().collect::<Vec<_>>(), [0, 1, 2, 3, 4]);
    }
}
