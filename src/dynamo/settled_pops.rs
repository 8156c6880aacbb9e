//! The set of blocking pops whose elements must never be put back.
//!
//! A node that was down for weeks may still ask about a pop, so the set cannot expire. It stays small because it holds
//! ranges: a process numbers its pops, and leaves gaps only for those that are running or whose outcome it never learned.

use crate::dynamo::message::pops::PopId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The most ranges that are kept. Dropping one can repeat a job, but cannot lose one.
const RANGES_MAX: usize = 16_384;

/// Consecutive pops of one process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Range {
    /// The number of the last pop.
    last: u64,
    /// Orders the ranges by their latest change.
    version: u64,
}

/// The settled pops that one node knows of.
#[derive(Debug, Default)]
pub struct SettledPops {
    /// The ranges by their first pop.
    ranges: BTreeMap<PopId, Range>,
    version: u64,
}

impl SettledPops {
    /// Adds a range that was saved before a restart.
    pub fn restore(&mut self, first: PopId, range: Range) {
        self.version = self.version.max(range.version);
        self.ranges.insert(first, range);
    }

    pub fn contains(&self, id: PopId) -> bool {
        self.start_of_range(id).is_some()
    }

    fn start_of_range(&self, id: PopId) -> Option<PopId> {
        let (first, range) = self.ranges.range(PopId { number: 0, ..id }..=id).next_back()?;
        (id.number <= range.last).then_some(*first)
    }

    /// Adds a pop. `save` receives each range that has changed, or `None` for one that is gone.
    pub fn insert(&mut self, id: PopId, mut save: impl FnMut(PopId, Option<Range>)) {
        if self.contains(id) {
            return;
        }
        let first = self.start_of_range(PopId { number: id.number.saturating_sub(1), ..id }).unwrap_or(id);
        let next = PopId { number: id.number.saturating_add(1), ..id };
        let following = self.ranges.remove(&next).inspect(|_| save(next, None));
        let range = Range { last: following.map_or(id.number, |range| range.last), version: self.version + 1 };
        self.restore(first, range);
        save(first, Some(range));
        if self.ranges.len() > RANGES_MAX
            && let Some((&oldest, _)) = self.ranges.iter().min_by_key(|(_, range)| range.version)
        {
            self.ranges.remove(&oldest);
            save(oldest, None);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::causality::NodeTag;

    fn id(process: u64, number: u64) -> PopId {
        PopId { origin: NodeTag(1), process, number }
    }

    #[test]
    fn the_saved_ranges_hold_exactly_the_settled_pops_and_merge_into_one() {
        let (order, mut disk) = ([3, 0, 4, 2, 7, 3, 1, 6, 5], BTreeMap::new());
        let mut settled = SettledPops::default();
        for (at, number) in order.into_iter().enumerate() {
            settled.insert(id(5, number), |first, range| _ = disk.insert(first, range));
            settled = SettledPops::default();
            for (first, range) in &disk {
                range.iter().for_each(|range| settled.restore(*first, *range));
            }
            for number in 0..9 {
                assert_eq!(settled.contains(id(5, number)), order[..=at].contains(&number));
                assert!(!settled.contains(id(4, number)) && !settled.contains(id(6, number)));
            }
        }
        assert_eq!(settled.ranges.len(), 1);
    }

    #[test]
    fn a_full_set_drops_the_range_that_has_been_unchanged_for_longest() {
        let (mut settled, mut dropped) = (SettledPops::default(), Vec::new());
        for pop in (0..RANGES_MAX as u64).map(|process| id(process, 0)).chain([id(0, 1), id(0, 9)]) {
            settled.insert(pop, |first, range| dropped.extend(range.is_none().then_some(first)));
        }
        assert_eq!((dropped, settled.ranges.len()), (vec![id(1, 0)], RANGES_MAX));
    }
}
