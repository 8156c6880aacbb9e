//! The slot map of the cluster view: the node to which cluster clients are directed for each hash slot.
//!
//! # Contract
//! The map is a pure function of the ring, the number of home nodes per key, and the set of nodes that are *in service*
//! (reachable, not suspected and not shutting down). Nodes that agree on these inputs compute the same map.
//!
//! # Invariants
//! - Every slot is in exactly one [`Range`]. Ranges are sorted, and adjacent ranges have different owners.
//! - Every owner is a home node that is in service. If no home node is in service, the first fallback node that is in
//!   service is the slot's only owner. If no node is in service, the first home node owns the slot.
//!
//! This module knows no addresses and does not decide which nodes are reachable.

use crate::domain::key::Partition;
use crate::domain::ring::Ring;
use smallvec::SmallVec;

/// The owners of a range, as indexes into the ring's members: the master, then its replicas in ascending order.
pub type Owners = SmallVec<[u16; 4]>;

/// A run of slots with the same owners.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Range {
    pub first: u16,
    /// The last slot, included.
    pub last: u16,
    /// The nodes that serve the range. There is always at least one.
    pub owners: Owners,
}

/// Maps each slot to its owners.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotOwners {
    ranges: Vec<Range>,
    slots_per_partition: u16,
    /// The index in `ranges` for each partition.
    ranges_of: Vec<u16>,
}

impl SlotOwners {
    /// Builds the map for a nonempty ring with `homes` home nodes per key. `in_service` says, for each node of the
    /// ring, whether cluster clients may be directed to it.
    pub fn new(ring: &Ring, homes: usize, in_service: &[bool]) -> SlotOwners {
        let partitions = ring.partitions();
        let mut slot_owners = SlotOwners {
            ranges: Vec::new(),
            slots_per_partition: partitions.slots_each(),
            ranges_of: Vec::with_capacity(partitions.count() as usize),
        };
        for partition in (0..partitions.count() as u16).map(Partition) {
            let owners = owners(ring.preference(partition), homes, in_service);
            let (first, last) = partitions.slots(partition);
            match slot_owners.ranges.last_mut().filter(|before| before.owners == owners) {
                Some(before) => before.last = last,
                None => slot_owners.ranges.push(Range { first, last, owners }),
            }
            slot_owners.ranges_of.push((slot_owners.ranges.len() - 1) as u16);
        }
        slot_owners
    }

    /// All ranges, in order.
    pub fn ranges(&self) -> &[Range] {
        &self.ranges
    }

    /// The first slot, last slot and master of each run of slots that have the same master, in order.
    pub fn masters(&self) -> impl Iterator<Item = (u16, u16, u16)> {
        let runs = self.ranges.chunk_by(|one, next| one.owners[0] == next.owners[0]);
        runs.map(|run| (run[0].first, run[run.len() - 1].last, run[0].owners[0]))
    }

    /// The owners of a slot below [`SLOTS`](crate::domain::key::SLOTS), starting with the master.
    pub fn owners(&self, slot: u16) -> &[u16] {
        &self.ranges[usize::from(self.ranges_of[usize::from(slot / self.slots_per_partition)])].owners
    }

    /// The inclusive slot ranges that a node is the master of, in order and with adjacent ranges merged.
    pub fn primary_ranges(&self, node: usize) -> Vec<(u16, u16)> {
        let own = self.masters().filter(|(.., master)| usize::from(*master) == node);
        own.map(|(first, last, _)| (first, last)).collect()
    }
}

/// The owners of a partition with this preference list.
fn owners(preference: &[u16], homes: usize, in_service: &[bool]) -> Owners {
    let serves = |node: &&u16| in_service.get(usize::from(**node)) == Some(&true);
    let mut owners: Owners = preference.iter().take(homes.max(1)).filter(serves).copied().collect();
    if owners.is_empty() {
        owners.extend(preference.iter().find(serves).or(preference.first()).copied());
    }
    // The order of replicas does not matter, and sorting them lets more ranges merge.
    if let Some((_, replicas)) = owners.split_first_mut() {
        replicas.sort_unstable();
    }
    owners
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::causality::NodeId;
    use crate::domain::key::{Partitions, SLOTS};
    use crate::domain::ring::RingMember;
    use proptest::prelude::*;

    fn ring(members: u8, partitions: u32) -> Ring {
        let member =
            |n: u8| RingMember { id: NodeId([n; 20]), zone: String::new(), weight: 1, joined: n.into(), left: None };
        let members: Vec<RingMember> = (1..=members).map(member).collect();
        Ring::new(&members, Partitions::new(partitions).unwrap())
    }

    #[test]
    fn the_first_home_in_service_is_master_and_the_others_are_replicas() {
        let all = [true; 4];
        assert_eq!(owners(&[2, 3, 1, 0], 3, &all)[..], [2, 1, 3]);
        assert_eq!(owners(&[2, 3, 1, 0], 3, &[true, true, false, true])[..], [3, 1]);
        assert_eq!(owners(&[2, 3, 1, 0], 3, &[true, false, false, false])[..], [0], "a fallback takes over");
        assert_eq!(owners(&[2, 3, 1, 0], 3, &[false; 4])[..], [2], "every slot needs an owner");
    }

    #[test]
    fn neighbouring_partitions_with_the_same_owners_are_one_range() {
        let alone = SlotOwners::new(&ring(1, 256), 3, &[true]);
        assert_eq!(alone.ranges(), [Range { first: 0, last: 16383, owners: Owners::from_slice(&[0]) }]);
        let three = SlotOwners::new(&ring(3, 256), 3, &[true; 3]);
        assert!(three.ranges().len() < 256, "{}", three.ranges().len());
        let two = SlotOwners::new(&ring(3, 256), 3, &[true, false, true]);
        assert!(two.ranges().len() < three.ranges().len(), "fewer owners, longer ranges");
    }

    #[test]
    fn slots_of_a_stopped_node_spread_over_several_nodes() {
        let ring = ring(5, 256);
        let before = SlotOwners::new(&ring, 3, &[true; 5]);
        let after = SlotOwners::new(&ring, 3, &[true, true, false, true, true]);
        let heirs: std::collections::BTreeSet<u16> =
            (0..SLOTS).filter(|slot| before.owners(*slot)[0] == 2).map(|slot| after.owners(slot)[0]).collect();
        assert!(heirs.len() > 1, "{heirs:?}");
        assert!(after.primary_ranges(2).is_empty());
    }

    proptest! {
        #[test]
        fn slot_owners_follow_the_preference_list(
            (members, service) in (1u8..7).prop_flat_map(|members| {
                (Just(members), proptest::collection::vec(any::<bool>(), usize::from(members)))
            }),
            bits in 0u32..=9,
            homes in 1usize..5,
        ) {
            let ring = ring(members, 1 << bits);
            let slot_owners = SlotOwners::new(&ring, homes, &service);
            let mut next = 0u32;
            for range in slot_owners.ranges() {
                prop_assert_eq!(u32::from(range.first), next, "no gap, no overlap");
                next = u32::from(range.last) + 1;
            }
            prop_assert_eq!(next, u32::from(SLOTS));
            prop_assert!(slot_owners.ranges().windows(2).all(|pair| pair[0].owners != pair[1].owners));
            let partitions = ring.partitions();
            for number in 0..partitions.count() as u16 {
                let list = ring.preference(Partition(number));
                let serving = |most: usize| -> Vec<u16> {
                    list.iter().take(most).copied().filter(|node| service[usize::from(*node)]).collect()
                };
                let expected = match (serving(homes), serving(list.len()).first()) {
                    (homes, _) if !homes.is_empty() => homes,
                    (_, Some(fallback)) => vec![*fallback],
                    (_, None) => vec![list[0]],
                };
                let (first, last) = partitions.slots(Partition(number));
                for slot in [first, last] {
                    let owners = slot_owners.owners(slot);
                    prop_assert_eq!(owners[0], expected[0]);
                    let (mut found, mut wanted) = (owners.to_vec(), expected.clone());
                    found.sort_unstable();
                    wanted.sort_unstable();
                    prop_assert_eq!(found, wanted);
                }
            }
            let mut led: Vec<(u16, u16, usize)> = Vec::new();
            for node in 0..usize::from(members) {
                let runs = slot_owners.primary_ranges(node);
                prop_assert!(runs.windows(2).all(|pair| pair[0].1 + 1 < pair[1].0), "adjacent ranges are merged");
                led.extend(runs.into_iter().map(|(first, last)| (first, last, node)));
            }
            led.sort_unstable();
            prop_assert!(led.windows(2).all(|pair| pair[0].1 + 1 == pair[1].0), "each slot has one master");
            let primary_ranges = |slot: u16| usize::from(slot_owners.owners(slot)[0]);
            let right = |&(first, last, node): &(u16, u16, usize)| primary_ranges(first) == node && primary_ranges(last) == node;
            prop_assert!(led.iter().all(right));
        }
    }
}
