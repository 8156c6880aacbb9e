//! The slot ranges that a scan covers, and the partition ranges that it has yet to visit.
//!
//! The ranges of a [`SlotRanges`] are sorted, disjoint and never empty. On `port`, a scan covers all slots. In the
//! cluster view, it covers only the slots that the slot map assigns to this node.

use super::Position;
use crate::domain::key::{Partition, Partitions, Slots};

/// The slots that a scan covers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotRanges(Vec<Slots>);

/// A part of one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartitionRange {
    pub partition: Partition,
    /// Its slots, or some of them.
    pub slots: Slots,
}

impl SlotRanges {
    pub fn all() -> SlotRanges {
        SlotRanges(vec![Slots::ALL])
    }

    /// Builds the union of `runs`, which may be unsorted and may overlap.
    pub fn of(runs: impl IntoIterator<Item = Slots>) -> SlotRanges {
        let mut sorted: Vec<Slots> = runs.into_iter().collect();
        sorted.sort_unstable();
        let mut cover: Vec<Slots> = Vec::with_capacity(sorted.len());
        for run in sorted {
            match cover.last_mut() {
                Some(last) if u32::from(run.first) <= u32::from(last.last) + 1 => last.last = last.last.max(run.last),
                _ => cover.push(run),
            }
        }
        SlotRanges(cover)
    }

    /// The sorted, disjoint slot ranges.
    pub fn runs(&self) -> &[Slots] {
        &self.0
    }

    /// How many slots there are.
    pub fn count(&self) -> u32 {
        self.0.iter().map(|run| u32::from(run.last - run.first) + 1).sum()
    }

    /// The covered slot at index `place`.
    pub fn nth(&self, place: u32) -> Option<u16> {
        self.0.iter().flat_map(|run| run.first..run.last + 1).nth(place as usize)
    }

    /// The remaining partition ranges in order, starting at the beginning of the slot that contains `from`.
    pub fn ahead(&self, from: &Position, partitions: Partitions) -> impl Iterator<Item = PartitionRange> + '_ {
        let slot = from.slot();
        let runs = self.0.iter().filter(move |run| run.last >= slot);
        runs.flat_map(move |run| {
            let first = run.first.max(slot);
            let of = |slot: u16| slot / partitions.slots_each();
            (of(first)..=of(run.last)).map(move |number| {
                let whole = partitions.run(Partition(number));
                let slots = Slots { first: whole.first.max(first), last: whole.last.min(run.last) };
                PartitionRange { partition: Partition(number), slots }
            })
        })
    }

    /// Splits the slots into at most `parts` sets of roughly equal size.
    pub fn split(&self, parts: u32) -> Vec<SlotRanges> {
        let all = self.count();
        let edge = |part: u32| (u64::from(all) * u64::from(part) / u64::from(parts.max(1))) as u32;
        let covers = (0..parts.max(1)).map(|part| self.part(edge(part), edge(part + 1)));
        covers.filter(|cover| !cover.0.is_empty()).collect()
    }

    /// The covered slots with indexes in `from..to`.
    fn part(&self, from: u32, to: u32) -> SlotRanges {
        let mut before = 0;
        let mut part = Vec::new();
        for run in &self.0 {
            let slots = u32::from(run.last - run.first) + 1;
            let (first, end) = (from.max(before), to.min(before + slots));
            if first < end {
                let at = |place: u32| run.first + (place - before) as u16;
                part.push(Slots { first: at(first), last: at(end - 1) });
            }
            before += slots;
        }
        SlotRanges(part)
    }
}

/// Merges adjacent runs. The result is sorted and disjoint.
pub fn joined(runs: impl Iterator<Item = Slots>) -> Vec<Slots> {
    SlotRanges::of(runs).0
}
