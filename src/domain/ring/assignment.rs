//! The assignment table: the balanced ranks of every partition's preference list, and how a join or a leave changes
//! them.
//!
//! Each row is a partition, and its entries are the ranks. [`crate::domain::ring`] describes the three kinds of
//! balancing stage.
//!
//! # Invariants after every step of the replay
//! - A row holds `width` = min([`RANKS`], current nodes) distinct current nodes.
//! - The first min(`width`, zones) positions of a row are in distinct zones.

use super::shares::{UNIT, shares};
use crate::domain::causality::NodeId;
use std::collections::BTreeMap;
use std::ops::Range;

/// How many ranks of a preference list are balanced by replay; later ones follow a weighted hash.
pub const RANKS: usize = 5;

/// Marks an unoccupied position, which can exist only during a step.
pub(super) const VACANT: u32 = u32::MAX;

/// A current or former member of the ring: the input from which partitions are assigned.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RingMember {
    /// The node's permanent id, which must be unique among the entries.
    pub id: NodeId,
    /// The node's failure domain, such as a rack or data centre. If empty, the node forms its own zone.
    pub zone: String,
    /// The node's relative share of the load. 0 is treated as 1.
    pub weight: u32,
    /// The sequence number of the node's join. Ties are broken by id.
    pub joined: u64,
    /// The sequence number of the node's leave, or `None` for a current member. An entry that left before it joined is
    /// ignored.
    pub left: Option<u64>,
}

/// What the replay knows about a node.
struct Node {
    zone: u32,
    weight: u64,
    seed: u64,
    is_present: bool,
}

/// The assignment after some part of history. Nodes are numbered by order of joining.
pub(super) struct Assignment {
    nodes: Vec<Node>,
    /// The present nodes, in order of joining.
    pub(super) present: Vec<u32>,
    /// The number of distinct zones among the current nodes.
    pub(super) zone_count: usize,
    /// How many positions a row has.
    pub(super) width: usize,
    rows: Vec<[u32; RANKS]>,
    /// The rows as they were before the current step.
    former: Vec<[u32; RANKS]>,
}

/// One prefix of all rows that is to be balanced, and which moves are allowed.
pub(super) struct BalanceStage {
    /// Loads are counted over the first `prefix` positions of each row.
    pub(super) prefix: usize,
    /// The positions whose occupant may change, below `prefix`.
    pub(super) ranks: Range<usize>,
    /// If true, only the node just after the prefix may enter it, by swapping. Otherwise any node outside the prefix
    /// may.
    pub(super) next_only: bool,
    /// Load minus share of each node, in [`UNIT`]s; kept up to date by [`Assignment::rank`].
    pub(super) excess: Vec<i64>,
    /// The excess loads for each shorter prefix that the moves affect. Prefix n is at index n − 1.
    inner: Vec<Vec<i64>>,
}

impl BalanceStage {
    /// Whether `node` is above its share in every shorter prefix that includes `rank`.
    pub(super) fn is_overloaded(&self, node: u32, rank: usize) -> bool {
        self.inner.iter().skip(rank).all(|excess| excess[node as usize] > 0)
    }

    /// Whether `node` is below its share in every prefix that includes `rank`.
    pub(super) fn is_underloaded(&self, node: u32, rank: usize) -> bool {
        self.inner.iter().skip(rank).chain([&self.excess]).all(|excess| excess[node as usize] < 0)
    }

    /// The sum of a node's excess loads in the prefixes that include `rank`.
    pub(super) fn excess_sum(&self, node: u32, rank: usize) -> i64 {
        self.inner.iter().skip(rank).chain([&self.excess]).map(|excess| excess[node as usize]).sum()
    }
}

/// A uniform pseudorandom number for a node and a partition, which is the same on every machine.
pub(super) fn draw(seed: u64, row: usize) -> u64 {
    xxhash_rust::xxh3::xxh3_64_with_seed(&(row as u64).to_le_bytes(), seed)
}

impl Assignment {
    /// Creates an empty assignment. `history` lists every node that may join.
    pub(super) fn new(history: &[&RingMember], row_count: usize) -> Assignment {
        let mut zones = BTreeMap::new();
        let mut node = |(number, member): (usize, &&RingMember)| {
            let own = zones.len() as u32;
            let key = if member.zone.is_empty() { Err(number) } else { Ok(member.zone.clone()) };
            let zone = *zones.entry(key).or_insert(own);
            let seed = xxhash_rust::xxh3::xxh3_64(&member.id.0);
            Node { zone, weight: u64::from(member.weight.max(1)), seed, is_present: false }
        };
        let nodes = history.iter().enumerate().map(&mut node).collect();
        let rows = vec![[VACANT; RANKS]; row_count];
        Assignment { nodes, present: Vec::new(), zone_count: 0, width: 0, former: rows.clone(), rows }
    }

    /// The occupants of a row, first rank first.
    pub(super) fn row(&self, row: usize) -> &[u32] {
        &self.rows[row][..self.width]
    }

    /// Number of partitions.
    pub(super) fn row_count(&self) -> usize {
        self.rows.len()
    }

    pub(super) fn zone(&self, node: u32) -> u32 {
        self.nodes[node as usize].zone
    }

    /// A node's weight, at least 1.
    pub(super) fn weight(&self, node: u32) -> u64 {
        self.nodes[node as usize].weight
    }

    /// A node's seed for [`draw`].
    pub(super) fn seed(&self, node: u32) -> u64 {
        self.nodes[node as usize].seed
    }

    /// Starts a join. If the rows are shorter than [`RANKS`], the node is appended to each.
    pub(super) fn add(&mut self, node: u32) {
        self.former.copy_from_slice(&self.rows);
        self.present.push(node);
        self.nodes[node as usize].is_present = true;
        self.count_zones();
        if self.width < RANKS {
            self.rows.iter_mut().for_each(|row| row[self.width] = node);
            self.width += 1;
        }
    }

    /// Starts a leave. The node's positions become vacant, or are removed if the rows must shrink.
    pub(super) fn remove(&mut self, node: u32) {
        self.former.copy_from_slice(&self.rows);
        self.present.retain(|&other| other != node);
        self.nodes[node as usize].is_present = false;
        self.count_zones();
        for row in &mut self.rows {
            if let Some(rank) = row[..self.width].iter().position(|&occupant| occupant == node) {
                row[rank] = VACANT;
                if self.present.len() < self.width {
                    row[rank..self.width].rotate_left(1);
                }
            }
        }
        self.width = self.width.min(self.present.len());
    }

    /// Cuts every partition in two; both halves keep its occupants.
    pub(super) fn split(&mut self) {
        self.rows = self.rows.iter().flat_map(|row| [*row, *row]).collect();
        self.former = self.rows.clone();
    }

    fn count_zones(&mut self) {
        let mut zones: Vec<u32> = self.present.iter().map(|&node| self.zone(node)).collect();
        zones.sort_unstable();
        zones.dedup();
        self.zone_count = zones.len();
    }

    /// Counts loads and shares for a prefix.
    pub(super) fn stage(&self, prefix: usize, ranks: Range<usize>, next_only: bool) -> BalanceStage {
        let facts: Vec<(u32, u64)> = self.present.iter().map(|&node| (self.zone(node), self.weight(node))).collect();
        let excess = |prefix: usize| {
            let mut excess = vec![0; self.nodes.len()];
            for (&node, share) in self.present.iter().zip(shares(prefix, self.rows.len(), &facts)) {
                excess[node as usize] = -share;
            }
            for &node in self.rows.iter().flat_map(|row| &row[..prefix]).filter(|&&node| node != VACANT) {
                excess[node as usize] += UNIT;
            }
            excess
        };
        let inner = if ranks.len() > 1 { (1..prefix).map(excess).collect() } else { Vec::new() };
        BalanceStage { prefix, ranks, next_only, excess: excess(prefix), inner }
    }

    /// Whether `node` may take the given position. It must not be in the prefix already, or repeat a zone among the
    /// positions that need distinct zones.
    pub(super) fn may_enter(&self, stage: &BalanceStage, row: usize, rank: usize, node: u32) -> bool {
        let prefix = &self.rows[row][..stage.prefix];
        if rank >= self.zone_count {
            return !prefix.contains(&node);
        }
        let zone = self.zone(node);
        let clashes = |(place, &other): (usize, &u32)| {
            let spread = place != rank && place < self.zone_count && other != VACANT;
            other == node || spread && self.zone(other) == zone
        };
        !prefix.iter().enumerate().any(clashes)
    }

    /// Whether replacing `leaves` with `enters` in a row's prefix is *free*, meaning that it moves no additional data.
    /// That is so if `leaves` entered during this step, or `enters` was there before the step.
    pub(super) fn is_free(&self, stage: &BalanceStage, row: usize, leaves: u32, enters: u32) -> bool {
        let former = &self.former[row][..stage.prefix];
        !former.contains(&leaves) || former.contains(&enters)
    }

    /// Returns the nodes that could replace the node `leaves` in a row's prefix without moving more data. The result
    /// may include former members.
    pub(super) fn free_entrants(&self, stage: &BalanceStage, row: usize, leaves: u32) -> &[u32] {
        let former = &self.former[row][..stage.prefix];
        if former.contains(&leaves) { former } else { &self.present }
    }

    /// Whether a node is a member now.
    pub(super) fn is_present(&self, node: u32) -> bool {
        self.nodes.get(node as usize).is_some_and(|node| node.is_present)
    }

    /// Whether a row's prefix has changed in this step. A move can be free only in such a row.
    pub(super) fn has_changed(&self, stage: &BalanceStage, row: usize) -> bool {
        self.former[row][..stage.prefix] != self.rows[row][..stage.prefix]
    }

    /// Puts `node` in a position. If it was already in the row, it swaps places with the previous occupant.
    pub(super) fn rank(&mut self, stage: &mut BalanceStage, row: usize, rank: usize, node: u32) {
        let places = &mut self.rows[row][..self.width];
        let former = places[rank];
        if let Some(later) = places.iter().position(|&other| other == node) {
            places.swap(rank, later);
        } else {
            places[rank] = node;
        }
        for excess in stage.inner.iter_mut().skip(rank).chain([&mut stage.excess]) {
            if former != VACANT {
                excess[former as usize] -= UNIT;
            }
            excess[node as usize] += UNIT;
        }
    }
}
