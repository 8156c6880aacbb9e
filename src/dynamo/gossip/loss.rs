//! Predicts which data is lost if some nodes are declared dead.
//!
//! An acknowledged write is on W of its N home nodes, so it survives if N − W + 1 of them remain.

use crate::domain::causality::NodeId;
use crate::domain::key::Partition;
use crate::domain::ring::Ring;
use crate::domain::ring_config::Configuration;
use std::collections::BTreeSet;
use std::fmt;

/// The partitions that would keep too few home nodes, in any database.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Loss {
    /// The number of all partitions.
    pub partitions: u32,
    /// How many of them would keep no home node.
    pub lost: u32,
    /// How many others would keep fewer than N − W + 1.
    pub at_risk: u32,
}

impl Loss {
    /// The loss if `dead` is removed too, or `None` if every acknowledged write survives. `ring` is the configuration's
    /// ring that serves reads.
    pub fn of(configuration: &Configuration, ring: &Ring, dead: &BTreeSet<NodeId>) -> Option<Loss> {
        let quorums: BTreeSet<(u8, u8)> = configuration.ring.quorums.iter().map(|of| (of.n, of.w)).collect();
        let mut loss = Loss { partitions: ring.partitions().count(), ..Loss::default() };
        for partition in (0..loss.partitions).map(|number| Partition(number as u16)) {
            let too_few_left = |&(n, w): &(u8, u8)| {
                let homes = ring.homes(partition, n.into());
                let mut ids = homes.iter().map(|home| &ring.members()[usize::from(*home)]);
                let left = ids.clone().filter(|id| !dead.contains(id) && !configuration.removed.contains(id)).count();
                (ids.any(|id| dead.contains(id)) && left <= homes.len().saturating_sub(w.into())).then_some(left)
            };
            match quorums.iter().filter_map(too_few_left).min() {
                Some(0) => loss.lost += 1,
                Some(_) => loss.at_risk += 1,
                None => {}
            }
        }
        (loss.lost + loss.at_risk > 0).then_some(loss)
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Loss { partitions, lost, at_risk } = self;
        write!(
            formatter,
            "of {partitions} partitions, {lost} would lose every copy, and {at_risk} would keep fewer than N - W + 1 \
             home nodes, so that their latest acknowledged writes may be lost"
        )
    }
}
