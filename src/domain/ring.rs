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
//! - **Zones.** For every n, the first min(n, Z) entries are in distinct zones. After [`Ring::evened_out`], a zone
//!   has two more of the first n entries than another only if the other has no more nodes.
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

mod balance;
mod fallback;
mod replay;
mod assignment;
mod shares;
#[cfg(test)]
mod tests;

use crate::domain::causality::NodeId;
use crate::domain::key::{Partition, Partitions};
use indexmap::IndexMap;
use std::collections::BTreeMap;
use std::sync::OnceLock;

pub use assignment::{RANKS, RingMember};

const PERMUTATIONS: [[usize; 3]; 6] = [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]];

/// The [shared order](Ring::shared_homes) of each partition, computed on first use.
/// Each repeats its first two nodes, so that every rotation is a slice.
#[derive(Clone, Debug, Default, Eq)]
struct SharedOrders(OnceLock<Vec<[u16; 5]>>);

/// The orders follow from the rest of a ring, so they never tell two rings apart.
impl PartialEq for SharedOrders {
    fn eq(&self, _: &SharedOrders) -> bool {
        true
    }
}

/// Maps each partition to its preference list, for one member list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ring {
    partitions: Partitions,
    /// The nodes that the indexes in `lists` refer to.
    members: Vec<NodeId>,
    /// How many members have a place in the ring.
    width: usize,
    /// The preference lists of all partitions, one after the other, each `width` long.
    lists: Vec<u16>,
    shared_orders: SharedOrders,
}

impl Ring {
    /// Builds the ring by replaying the history in `members`, which includes former members. At most 65,535 may be
    /// current.
    ///
    /// For N = 3, a joining node receives its share of replicas, and a leaving node's replicas are redistributed. With
    /// equal weights and no zones (or a single zone), a join moves nothing else, and a leave moves at most one more
    /// replica.
    ///
    /// With zones or unequal weights, a join also moves up to a quarter of the share plus 8 replicas between other
    /// nodes (0.1% of the shares over random histories). A leave also moves up to as many as the node held plus 8 (3%
    /// over random histories, and most when a zone disappears).
    ///
    /// For other values of N, rank swaps add more movement over the same histories: 12% of the joining node's share for
    /// N = 1, and 1% otherwise.
    pub fn new(members: &[RingMember], partitions: Partitions) -> Ring {
        Ring::with_splits(members, partitions, &[])
    }

    /// Like [`Ring::new`], but starts with `founded` partitions and doubles them at each position in the history that
    /// `splits` lists. A split moves nothing within the first [`RANKS`] ranks, because both halves inherit the
    /// partition's list.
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
        Ring::of_lists(partitions, members, present.len(), lists)
    }

    fn of_lists(partitions: Partitions, members: Vec<NodeId>, width: usize, lists: Vec<u16>) -> Ring {
        Ring { partitions, members, width, lists, shared_orders: SharedOrders::default() }
    }

    /// Reorders each preference list so that the zones take turns: every zone's first node precedes any zone's second,
    /// and so on. With three zones, five replicas are then placed as 2 + 2 + 1. `members` is the ring's input.
    ///
    /// This moves no data for N ≤ Z + 1, and so never for N ≤ 3. For a larger N, the nodes of a zone are only about as
    /// balanced as by a hash, and a join moves about half of its share again between other nodes.
    pub fn evened_out(mut self, members: &[RingMember]) -> Ring {
        // A zone is identified by the index of one of its nodes.
        let (mut zones, mut named) = (Vec::from_iter(0..self.members.len()), BTreeMap::new());
        for member in members.iter().filter(|member| !member.zone.is_empty()) {
            if let Ok(at) = self.members.binary_search(&member.id) {
                zones[at] = *named.entry(&member.zone).or_insert(at);
            }
        }
        let (mut counts, mut turns) = (vec![0u16; zones.len()], vec![0; zones.len()]);
        for list in self.lists.chunks_mut(self.width.max(1)) {
            counts.fill(0);
            for node in list.iter().map(|node| usize::from(*node)) {
                turns[node] = counts[zones[node]];
                counts[zones[node]] += 1;
            }
            list.sort_by_key(|node| turns[usize::from(*node)]);
        }
        Ring { shared_orders: SharedOrders::default(), ..self }
    }

    /// Renumbers the preference lists to index into `members`. `index` returns each current node's position there; a
    /// node whose position is out of range is dropped from every list.
    pub fn indexed(self, members: &[NodeId], index: impl Fn(&NodeId) -> usize) -> Ring {
        let new: Vec<usize> = self.members.iter().map(index).collect();
        let lists = self.lists.iter().map(|old| new[usize::from(*old)]).filter(|new| *new < members.len());
        let lists: Vec<u16> = lists.map(|new| new as u16).collect();
        let width = new.iter().filter(|new| **new < members.len()).count();
        Ring::of_lists(self.partitions, members.to_vec(), width, lists)
    }

    /// Combines rings so that they take turns in each preference list: a1 b1 a2 b2 and so on. There must be at least one,
    /// and all must be [renumbered](Ring::indexed) for the same members.
    pub fn interleaved(rings: &[Ring]) -> Ring {
        let (partitions, widths) = (rings[0].partitions, rings.iter().map(Ring::width));
        let (mut lists, ranks) = (Vec::new(), widths.clone().max().unwrap_or_default());
        for partition in (0..partitions.count()).map(|number| Partition(number as u16)) {
            for rank in 0..ranks {
                lists.extend(rings.iter().filter_map(|ring| ring.preference(partition).get(rank)));
            }
        }
        Ring::of_lists(partitions, rings[0].members.clone(), widths.sum(), lists)
    }

    /// Splits the ring into more partitions, each of which inherits its parent's preference list.
    pub fn refined(self, partitions: Partitions) -> Ring {
        let parts = (partitions.count() / self.partitions.count().min(partitions.count())) as usize;
        if parts <= 1 || self.width == 0 {
            return self;
        }
        let lists = self.lists.chunks(self.width).flat_map(|list| std::iter::repeat_n(list, parts)).flatten().copied();
        Ring { partitions, lists: lists.collect(), shared_orders: SharedOrders::default(), ..self }
    }

    /// The nodes that preference lists index into, sorted by id. These are the current members, unless the ring was
    /// [renumbered](Ring::indexed).
    pub fn members(&self) -> &[NodeId] {
        &self.members
    }

    /// How many members have a place in the ring: the length of each preference list.
    pub fn width(&self) -> usize {
        self.width
    }

    /// A partition's preference list: all current nodes, as indexes into [`Ring::members`]. The first N are its home
    /// nodes, and the rest are fallback nodes. The list is empty if the ring has no members or the partition is out of
    /// range.
    pub fn preference(&self, partition: Partition) -> &[u16] {
        let start = usize::from(partition.0) * self.width;
        self.lists.get(start..start + self.width).unwrap_or(&[])
    }

    /// The first `n` nodes of [`Ring::preference`], or all of them if there are fewer.
    ///
    /// For n = 1 and n = 3, each node is a home node for its share of the partitions, rounded up or down. For n = 2 the
    /// error is less than two. Both hold for any zones and weights. For n = 4 and 5 balance is best effort: the error
    /// is rarely above one with equal weights, but can be if heavy nodes would have to be in every list. Ranks beyond
    /// [`RANKS`] are pseudorandom.
    pub fn homes(&self, partition: Partition, n: usize) -> &[u16] {
        let list = self.preference(partition);
        &list[..n.min(list.len())]
    }

    /// The partition count, Q.
    pub fn partitions(&self) -> Partitions {
        self.partitions
    }

    /// A partition's three home nodes, in the order that all partitions with these nodes have in a database. Each
    /// database rotates the order by its number. The ring must have at least three nodes.
    ///
    /// The order depends only on the preference lists. Renumbering the nodes or splitting the partitions does not change
    /// it, so nodes with the same member list agree on it.
    pub fn shared_homes(&self, partition: Partition, database: u8) -> &[u16] {
        let orders = self.shared_orders.0.get_or_init(|| self.choose_orders());
        &orders[usize::from(partition.0)][usize::from(database % 3)..][..3]
    }

    /// Orders the sets with the most partitions first, and gives each place to a node that has had it least, relative to
    /// its share. All three places are balanced, because each comes first in some database.
    fn choose_orders(&self) -> Vec<[u16; 5]> {
        let lists = || self.lists.chunks(self.width).map(|list| [list[0], list[1], list[2]]);
        let set_of = |mut homes: [u16; 3]| {
            homes.sort_unstable();
            homes
        };
        let (mut sets, mut shares) = (IndexMap::<_, (u64, [u16; 3])>::new(), vec![0; self.members.len()]);
        for homes in lists() {
            sets.entry(set_of(homes)).or_insert((0, homes)).0 += 1;
            homes.iter().for_each(|node| shares[usize::from(*node)] += 1);
        }
        sets.sort_by(|_, (one, _), _, (other, _)| other.cmp(one));
        let mut loads = vec![[0; 3]; shares.len()];
        for (count, homes) in sets.values_mut() {
            let cost = |(place, node): (usize, u16)| {
                ((2 * loads[usize::from(node)][place] + *count) << 20) / shares[usize::from(node)]
            };
            let orders = PERMUTATIONS.map(|places| places.map(|at| homes[at])).into_iter();
            *homes = orders.min_by_key(|order| (0..).zip(*order).map(cost).sum::<u64>()).unwrap_or(*homes);
            (0..).zip(*homes).for_each(|(place, node): (usize, u16)| loads[usize::from(node)][place] += *count);
        }
        lists().map(|homes| sets[&set_of(homes)].1).map(|[a, b, c]| [a, b, c, a, b]).collect()
    }
}
