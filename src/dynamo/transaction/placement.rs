//! Distributes a list of keys, or their writes, among the home nodes.

use super::homes::Homes;
use std::collections::BTreeMap;

/// The nodes that store some keys.
#[derive(Clone, Debug, Default)]
pub struct Placement {
    /// For each node, the positions of its keys in the list.
    pub shares: BTreeMap<u16, Vec<u32>>,
    /// The distinct sets of home nodes.
    pub homes: Vec<Homes>,
}

impl Placement {
    /// Adds the key at a position, and returns the index of its set in [`Placement::homes`].
    pub fn add(&mut self, position: usize, homes: Homes) -> usize {
        homes.all().for_each(|home| self.shares.entry(home).or_default().push(position as u32));
        self.require(homes)
    }

    /// Makes [`Placement::has_quorums`] check these home nodes too, and returns the index of their set.
    pub fn require(&mut self, homes: Homes) -> usize {
        self.homes.iter().position(|known| *known == homes).unwrap_or_else(|| {
            self.homes.push(homes);
            self.homes.len() - 1
        })
    }

    /// The positions of one node's keys.
    pub fn share(&self, node: u16) -> &[u32] {
        self.shares.get(&node).map_or(&[], Vec::as_slice)
    }

    /// Whether a set of nodes includes a majority of each key's home nodes, and at least `w` of them.
    pub fn has_quorums(&self, w: u8, is_in_set: impl Fn(u16) -> bool + Copy) -> bool {
        self.homes.iter().all(|homes| {
            homes.has_majority(is_in_set) && homes.count(is_in_set) >= homes.read.len().min(usize::from(w))
        })
    }
}
