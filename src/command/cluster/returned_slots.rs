//! Returned slots: hash slots for which this node was the temporary master until their usual master came back.
//!
//! # Contract
//! - [`ReturnedSlots::after`] compares two slot listings. Slots that moved from this node to another are marked as
//!   returned, with the next sequence number. The mark is cleared if this node becomes their master again.
//! - A connection remembers the sequence number at which it was opened. [`ReturnedSlots::is_since`] costs one
//!   comparison if no slot has been returned since then.
//! - Only the latest number of each slot is kept, along with the times of the numbers assigned in the last ten minutes.

use crate::domain::key::{SLOTS, Slots};
use crate::domain::slot_map::SlotOwners;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

/// How long `SCAN` keeps covering a returned slot on all connections, in case a scan began on an older connection.
const RECENT: Duration = Duration::from_secs(10 * 60);

/// How long a returned slot causes no redirect. Redisson follows one only to a master that it knows, and looks for new
/// masters every five seconds.
const GRACE_PERIOD: Duration = Duration::from_secs(8);

/// A slot assignment, and this node's position in it.
#[derive(Clone, Debug)]
pub struct LocalSlotMap {
    /// The nodes that serve each slot.
    pub slot_owners: SlotOwners,
    /// This node's index in the membership list.
    pub me: u16,
}

impl LocalSlotMap {
    fn leads(&self, slot: u16) -> bool {
        self.slot_owners.owners(slot)[0] == self.me
    }
}

/// Tracks which slots this node has returned, and when.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReturnedSlots {
    number: u32,
    /// The sequence number at which each slot was returned, or 0 if it was not. Empty until the first slot is returned.
    last: Vec<u32>,
    /// The recent sequence numbers, and when they were assigned.
    recent: VecDeque<(u32, Instant)>,
}

impl ReturnedSlots {
    /// Returns the state after the slot assignment changes from `before` to `current`.
    pub fn after(&self, before: &LocalSlotMap, current: &LocalSlotMap, now: Instant) -> ReturnedSlots {
        let mut after = self.clone();
        after.recent.retain(|(_, at)| *at + RECENT > now);
        let lost: Vec<u16> = (0..SLOTS).filter(|slot| before.leads(*slot) && !current.leads(*slot)).collect();
        if !lost.is_empty() {
            after.last.resize(usize::from(SLOTS), 0);
            after.number += 1;
            after.recent.push_back((after.number, now));
        }
        lost.into_iter().for_each(|slot| after.last[usize::from(slot)] = after.number);
        for slot in (0..after.last.len() as u16).filter(|slot| current.leads(*slot)) {
            after.last[usize::from(slot)] = 0;
        }
        after
    }

    /// The latest sequence number, which a new connection remembers.
    pub fn number(&self) -> u32 {
        self.number
    }

    /// Whether a slot was returned after the given sequence number.
    pub fn is_since(&self, slot: u16, number: u32) -> bool {
        self.number > number && self.last.get(usize::from(slot)).is_some_and(|last| *last > number)
    }

    /// Whether a slot was returned too recently for a redirect.
    pub fn is_in_grace_period(&self, slot: u16, now: Instant) -> bool {
        let oldest = self.recent.iter().find(|(_, at)| *at + GRACE_PERIOD > now);
        oldest.is_some_and(|(number, _)| self.is_since(slot, number - 1))
    }

    /// The slots that were returned after the given sequence number or within the last ten minutes.
    pub fn since_or_recent(&self, number: u32, now: Instant) -> impl Iterator<Item = Slots> {
        let recent = self.recent.iter().find(|(_, at)| *at + RECENT > now);
        let from = recent.map_or(number, |(recent, _)| number.min(recent - 1));
        let slots = (0..SLOTS).filter(move |slot| self.is_since(*slot, from));
        slots.map(|slot| Slots { first: slot, last: slot })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::causality::NodeId;
    use crate::domain::key::Partitions;
    use crate::domain::ring::{Ring, RingMember};
    use crate::dynamo::scan::slot_ranges::SlotRanges;

    /// The slot map of three nodes that each store every slot, as seen by the first. Only nodes in service are listed.
    fn slot_owners(in_service: [bool; 3]) -> LocalSlotMap {
        let member = |n: u8| RingMember {
            id: NodeId([n; 20]),
            zone: String::new(),
            weight: 1,
            joined: u64::from(n),
            left: None,
        };
        let ring = Ring::new(&[1, 2, 3].map(member), Partitions::new(64).unwrap());
        LocalSlotMap { slot_owners: SlotOwners::new(&ring, 3, &in_service), me: 0 }
    }

    const ALL: [bool; 3] = [true; 3];
    const WITHOUT_2: [bool; 3] = [true, true, false];

    fn led_by_2() -> Vec<u16> {
        let all = slot_owners(ALL).slot_owners;
        (0..SLOTS).filter(|slot| all.owners(*slot)[0] == 2).collect()
    }

    #[test]
    fn slots_count_as_returned_only_for_older_connections() {
        let none = ReturnedSlots::default();
        let stood_in = none.after(&slot_owners(ALL), &slot_owners(WITHOUT_2), Instant::now());
        assert_eq!(stood_in, none, "taking over slots returns none");
        let back = stood_in.after(&slot_owners(WITHOUT_2), &slot_owners(ALL), Instant::now());
        assert_eq!((back.number(), back.number() - 1), (1, none.number()));
        let without = slot_owners(WITHOUT_2);
        let of_zero = |slot: &u16| without.leads(*slot);
        let (handed, others): (Vec<u16>, Vec<u16>) = led_by_2().into_iter().partition(of_zero);
        assert!(!handed.is_empty() && !others.is_empty());
        assert!(handed.iter().all(|slot| back.is_since(*slot, 0) && !back.is_since(*slot, 1)));
        assert!((0..SLOTS).filter(|slot| !handed.contains(slot)).all(|slot| !back.is_since(slot, 0)));

        let again = back.after(&slot_owners(ALL), &slot_owners(WITHOUT_2), Instant::now());
        assert!(handed.iter().all(|slot| !again.is_since(*slot, 0)), "this node is their master again");
        let twice = again.after(&slot_owners(WITHOUT_2), &slot_owners(ALL), Instant::now());
        assert!(handed.iter().all(|slot| twice.is_since(*slot, 1)));
    }

    #[test]
    fn scan_covers_slots_that_may_have_been_returned_while_it_ran() {
        let start = Instant::now();
        let back = ReturnedSlots::default().after(&slot_owners(WITHOUT_2), &slot_owners(ALL), start);
        let slots = |number, now| SlotRanges::of(back.since_or_recent(number, now)).count();
        let all = slots(0, start + 2 * RECENT);
        assert!(all > 0, "the connection predates the return");
        assert_eq!(slots(1, start + RECENT / 2), all, "the scan may have begun on an older connection");
        assert_eq!(slots(1, start + RECENT), 0);
        assert_eq!(back.after(&slot_owners(ALL), &slot_owners(ALL), start + RECENT).recent.len(), 0);
    }
}
