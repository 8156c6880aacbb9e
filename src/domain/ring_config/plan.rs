//! The plan of a ring change: how much data would move between which nodes, and how much each node would hold
//! afterwards.
//!
//! A new home node copies from the home node that it replaces. If it replaces none, because the replication factor
//! increases, it copies from the first home node.

use crate::domain::key::Partition;
use crate::domain::ring::Ring;
use std::collections::BTreeMap;

/// The difference between two rings, in partitions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The partitions that move between each (source, destination) pair of node indexes.
    pub moves: BTreeMap<(u16, u16), Vec<Partition>>,
    /// For each node, the number of partitions that it holds before and after the change.
    pub homes: Vec<(u32, u32)>,
}

impl Plan {
    /// Compares two rings, each with its replication factor. They must have the same members and partition count.
    pub fn between((before, n_before): (&Ring, usize), (after, n_after): (&Ring, usize)) -> Plan {
        let mut plan = Plan { homes: vec![(0, 0); before.members().len()], ..Plan::default() };
        for partition in (0..before.partitions().count()).map(|number| Partition(number as u16)) {
            let (old, new) = (before.homes(partition, n_before), after.homes(partition, n_after));
            old.iter().for_each(|home| plan.homes[usize::from(*home)].0 += 1);
            new.iter().for_each(|home| plan.homes[usize::from(*home)].1 += 1);
            let mut going = old.iter().filter(|home| !new.contains(home));
            for to in new.iter().filter(|home| !old.contains(home)) {
                if let Some(from) = going.next().or(old.first()) {
                    plan.moves.entry((*from, *to)).or_default().push(partition);
                }
            }
        }
        plan
    }

    /// The total number of partition moves.
    pub fn moved(&self) -> usize {
        self.moves.values().map(Vec::len).sum()
    }
}
