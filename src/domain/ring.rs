//! The ring: maps each partition to its preference list, as a pure function of the member list (Dynamo paper §6.2
//! strategy 3, §4.2, §4.3).
//!
//! Each of the Q partitions has an ordered list of the nodes that are responsible for it. When a node joins, every
//! other node gives it just enough positions to balance the load, and no positions move between existing nodes. When a
//! node leaves, only its positions are reassigned. Nodes in the same *zone* never share the first ranks of a list while
//! other zones are available, so a partition survives the loss of a zone.
//!
//! The paper's strategy 3 specifies only "Q/S partitions per node" and lets nodes take partitions from each other at
//! random. Two nodes that learned of two joins in different orders would then disagree. Dynamis computes the ring
//! instead of negotiating it, so nodes with the same member list have the same ring.
//!
//! # How the ring is computed
//! The member list records the order in which nodes joined and left, and it keeps the nodes that have left, so it holds
//! the whole history. [`Ring::new`] replays that history (`replay`), and each join or leave changes as little as
//! possible. Only the first [`RANKS`] ranks of a list are replayed. A step works on one *prefix* of all lists at a
//! time:
//!
//! 1. The *anchor* is the first three ranks, because databases usually have N = 3, or the first two if there are only
//!    two zones. A joining node takes positions from overloaded nodes until it has its share, and the positions of a
//!    leaving node go to underloaded nodes. Any remaining imbalance is a flow problem, which is solved exactly with
//!    shortest augmenting paths (`balance`).
//! 2. Working *inwards*, the step balances the first two ranks and then the first. This only reorders each list, so no
//!    data moves for N = 3.
//! 3. Working *outwards*, it balances four ranks and then five. This only changes the last position of a list.
//!
//! `shares` defines the target loads, which are proportional to weight as far as the zones allow. The remaining nodes
//! follow the balanced ranks in the order of a weighted hash, with unused zones first (`fallback`), so the load of a
//! failed node spreads over all others.
//!
//! # Properties (checked by the tests)
//! Let S be the number of current nodes and Z the number of their zones; a node without a zone forms its own. The
//! *share* of a node at n is the part of the n·Q home positions that corresponds to its weight, where no node and, for
//! n ≤ Z, no zone can hold more than Q.
//!
//! - **Order.** Each preference list contains every current node exactly once. The order of the input does not matter.
//! - **Zones.** For every n, the first min(n, Z) entries are in distinct zones.
//! - **Balance.** See [`Ring::homes`].
//! - **Movement.** See [`Ring::new`].
//!
//! # Non-goals
//! The ring does not know which nodes are up: a node that is down keeps its positions (§4.8.1). It does not plan
//! transfers. It keeps no state, and is recomputed whenever the member list changes. Its only source of history is that
//! list, so **changing the zone, weight or `joined` of an entry rewrites history** and may move half of all replicas.
//! [The ring configuration](super::ring_config) therefore records such a change as a leave and a join under a new id.
//! An id that has left never returns.
//!
//! # Cost
//! Each step of the history costs about Q times the number of ranks. On one core, a ring takes 0.1 ms for 3 nodes and Q
//! = 256, and about 40 to 80 ms for 100 nodes and Q = 1024; zones and mixed weights cost the most. Every former member
//! adds two steps.

mod member;
mod balance;
mod fallback;
mod replay;
mod assignment;
mod shares;
#[cfg(test)]
mod tests;

use crate::domain::causality::NodeId;
use crate::domain::key::{Partition, Partitions};

pub use assignment::RANKS;
pub use member::RingMember;

/// Partition → preference list, for one list of members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ring {
    partitions: Partitions,
    /// What the indexes in the lists mean.
    members: Vec<NodeId>,
    /// How many members have a place in the ring.
    width: usize,
    /// The preference lists of all partitions, one after the other, each `width` long.
    lists: Vec<u16>,
}

impl Ring {
    /// Replays the history that `members` holds, past members included. At most 65,535 may be present.
    ///
    /// For N = 3, compared with the ring before a join, the joiner gets its share; compared with the ring before a
    /// leave, the leaver's homes are given out. Beyond that, where nobody has a zone (or all the same) and weights are
    /// equal, a join moves nothing and a leave one home at most. With zones or unequal weights a join moves at most a
    /// quarter of the share plus 8 homes between others (over random histories: 0.1 % of the shares), a leave at most as
    /// many as the leaver held plus 8 (3 %; most when a zone vanishes). For other N swaps of ranks add to this: 12 % of
    /// the joiner's share for N = 1, 1 % for the others, over the same histories.
    pub fn new(members: &[RingMember], partitions: Partitions) -> Ring {
        Ring::with_splits(members, partitions, &[])
    }

    /// The same where the number of partitions was doubled at some places in the order of joins and leaves. A doubling moves
    /// nothing within the first [`RANKS`] ranks: both halves of a partition begin with its list. `founded`: how many partitions
    /// there were in the beginning.
    pub fn with_splits(members: &[RingMember], founded: Partitions, splits: &[u64]) -> Ring {
        let partitions = splits.iter().fold(founded, |partitions, _| partitions.doubled());
        let mut history: Vec<&RingMember> = members.iter().collect();
        history.sort_unstable_by_key(|member| (member.joined, member.id));
        let mut present: Vec<usize> = (0..history.len()).filter(|&node| history[node].left.is_none()).collect();
        present.sort_unstable_by_key(|&node| history[node].id);

        let mut index_of = vec![u16::MAX; history.len()];
        for (index, &node) in present.iter().enumerate() {
            index_of[node] = index as u16;
        }
        let assignment = replay::replay(&history, founded.count() as usize, splits);
        let mut lists = Vec::with_capacity(partitions.count() as usize * present.len());
        for row in 0..partitions.count() as usize {
            fallback::complete(&assignment, row, &mut |node| lists.push(index_of[node as usize]));
        }
        let members: Vec<NodeId> = present.iter().map(|&node| history[node].id).collect();
        Ring { partitions, width: members.len(), members, lists }
    }

    /// The same ring with indexes that mean other ids. `index`: where in `members` each of the present ones is found; whoever is
    /// not there is in no list.
    pub fn indexed(self, members: &[NodeId], index: impl Fn(&NodeId) -> usize) -> Ring {
        let new: Vec<usize> = self.members.iter().map(index).collect();
        let lists = self.lists.iter().map(|old| new[usize::from(*old)]).filter(|new| *new < members.len());
        let lists: Vec<u16> = lists.map(|new| new as u16).collect();
        let width = new.iter().filter(|new| **new < members.len()).count();
        Ring { partitions: self.partitions, members: members.to_vec(), width, lists }
    }

    /// The same ring cut into more partitions: each part has the list of the whole.
    pub fn refined(self, partitions: Partitions) -> Ring {
        let parts = (partitions.count() / self.partitions.count().min(partitions.count())) as usize;
        if parts <= 1 || self.width == 0 {
            return self;
        }
        let lists = self.lists.chunks(self.width).flat_map(|list| std::iter::repeat_n(list, parts)).flatten().copied();
        Ring { partitions, lists: lists.collect(), ..self }
    }

    /// What the indexes in preference lists refer to, sorted by id: the present members, unless the ring was
    /// [given others](Ring::indexed).
    pub fn members(&self) -> &[NodeId] {
        &self.members
    }

    /// How many members have a place in the ring: the length of each preference list.
    pub fn width(&self) -> usize {
        self.width
    }

    /// All present members as indexes into [`Ring::members`], in the order in which they answer for a partition: for a
    /// database with N = n the first n are its homes, the rest its fallbacks. Empty for a ring without members and for
    /// a partition beyond Q.
    pub fn preference(&self, partition: Partition) -> &[u16] {
        let start = usize::from(partition.0) * self.width;
        self.lists.get(start..start + self.width).unwrap_or(&[])
    }

    /// The first `n` of [`Ring::preference`], or all when there are fewer members.
    ///
    /// Over all partitions each node is home for its share (see the module), rounded up or down, for n = 1 and n = 3,
    /// and less than two off for n = 2, whatever the zones and weights. For n = 4 and 5 the same is aimed at: equal
    /// weights are seldom more than one off, unequal ones may be where heavy nodes would have to be everywhere. Beyond
    /// [`RANKS`] it is left to chance.
    pub fn homes(&self, partition: Partition, n: usize) -> &[u16] {
        let list = self.preference(partition);
        &list[..n.min(list.len())]
    }

    /// Q.
    pub fn partitions(&self) -> Partitions {
        self.partitions
    }
}
