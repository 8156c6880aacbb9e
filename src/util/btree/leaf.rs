//! A decoded leaf of the B+ tree.

use super::entry::{Entry, Key};
use super::pager::Size;
use crate::util::simulated::is_simulated;
use bytes::Bytes;
use std::cmp::Ordering::{Equal, Greater, Less};
use std::collections::VecDeque;

/// A leaf with more than one entry is split when it exceeds this size.
pub(super) const LEAF_BYTES_MAX: usize = 8 << 10;

/// The maximum number of entries in a leaf. It is low in a simulation, so that a few entries make a deep tree.
#[inline]
pub(super) fn leaf_entries_max() -> usize {
    if is_simulated() { 8 } else { 128 }
}

/// A lower bound for a child's keys that is greater than all keys of earlier children. It is ignored for a first child.
pub(super) type Separator = (u64, Bytes);

/// A leaf, which can grow and shrink at both ends without moving entries. The numbers (hashes, scores or name prefixes)
/// are stored separately, so a search reads a name only when the numbers are equal.
#[derive(Clone, Debug)]
pub(super) struct Leaf<T> {
    pub(super) numbers: VecDeque<u64>,
    pub(super) entries: VecDeque<T>,
    /// The total size of the entries.
    pub(super) bytes: usize,
}

/// The bounds on a node's numbers, from its ancestors' separators. A bound is `None` at either end of the map.
#[derive(Clone, Copy)]
pub(super) struct Bounds {
    pub(super) from: Option<u64>,
    pub(super) to: Option<u64>,
}

impl Bounds {
    pub(super) const ROOT: Bounds = Bounds { from: None, to: None };

    /// Whether the node is the first or the last of its height. Queues and time series use those leaves all the time.
    pub(super) fn is_at_an_end(self) -> bool {
        self.from.is_none() || self.to.is_none()
    }
}

/// The shortest separator between two neighbouring entries.
pub(super) fn separator<T: Entry>((before, lower): (u64, &T), (number, upper): (u64, &T)) -> Separator {
    let common = lower.name().iter().zip(upper.name()).take_while(|(one, other)| one == other).count();
    (number, if before < number { Bytes::new() } else { Bytes::copy_from_slice(&upper.name()[..=common]) })
}

pub(super) fn size_of_entries<T: Entry>(bytes: usize, entries: usize) -> Size {
    Size { bytes, memory_bytes: bytes + entries * T::MEMORY_BYTES }
}

impl<T: Entry> Leaf<T> {
    pub(super) fn of(numbers: VecDeque<u64>, entries: VecDeque<T>) -> Leaf<T> {
        Leaf { bytes: entries.iter().map(T::bytes).sum(), numbers, entries }
    }

    pub(super) fn len(&self) -> usize {
        self.numbers.len()
    }

    pub(super) fn at(&self, at: usize) -> (u64, &T) {
        (self.numbers[at], &self.entries[at])
    }

    /// Returns a key's index, or its insertion point as the error.
    pub(super) fn search(&self, (number, name): Key<'_>, bounds: Bounds) -> Result<usize, usize> {
        let Leaf { numbers, entries, .. } = self;
        let compare = |at: usize| numbers[at].cmp(&number).then_with(|| entries[at].name().cmp(name));
        // Queues and streams grow at the tail and shrink at the head, which in a stream follows the header. Their
        // numbers repeat or are far apart, which defeats interpolation.
        if let (None, Some(last)) = (bounds.to, self.len().checked_sub(1)) {
            match compare(last) {
                Less => return Err(last + 1),
                Equal => return Ok(last),
                Greater => {}
            }
        }
        if bounds.from.is_none_or(|from| from == number) {
            for at in 0..self.len().min(2) {
                match compare(at) {
                    Less => {}
                    Equal => return Ok(at),
                    Greater => return Err(at),
                }
            }
        }
        // Interpolation search: most numbers are evenly spread, so a guess and a few steps cost one cache miss instead
        // of the four of a binary search.
        let first = bounds.from.or_else(|| numbers.front().copied()).unwrap_or_default();
        let last = bounds.to.or_else(|| numbers.back().copied()).unwrap_or_default();
        let share = number.saturating_sub(first) as f64 / (last.saturating_sub(first) as f64 + 1.0);
        let mut from = ((share * self.len() as f64) as usize).min(self.len());
        while from > 0 && numbers[from - 1] >= number {
            from -= 1;
        }
        from += numbers.range(from..).take_while(|own| **own < number).count();
        let mut to = from + numbers.range(from..).take_while(|own| **own == number).count();
        while from < to {
            let middle = from.midpoint(to);
            match entries[middle].name().cmp(name) {
                Equal => return Ok(middle),
                Less => from = middle + 1,
                Greater => to = middle,
            }
        }
        Err(from)
    }

    /// Puts an entry at the result of a [search](Leaf::search). Returns the entry that it replaces.
    #[inline]
    pub(super) fn put(&mut self, found: Result<usize, usize>, number: u64, entry: T) -> Option<T> {
        self.bytes += entry.bytes();
        match found {
            Ok(at) => Some(std::mem::replace(&mut self.entries[at], entry)).inspect(|old| self.bytes -= old.bytes()),
            Err(at) => {
                self.numbers.insert(at, number);
                self.entries.insert(at, entry);
                None
            }
        }
    }

    #[inline]
    pub(super) fn remove(&mut self, at: usize) -> Option<T> {
        self.numbers.remove(at);
        self.entries.remove(at).inspect(|old| self.bytes -= old.bytes())
    }

    /// Returns the index at which to split the leaf if it is overfull. `inserted` is the index of its newest entry.
    #[inline]
    pub(super) fn split_point(&self, inserted: Option<usize>, bounds: Bounds) -> Option<usize> {
        let last = self.len() - 1;
        if last == 0 || (last < leaf_entries_max() && self.bytes <= LEAF_BYTES_MAX) {
            return None;
        }
        Some(match inserted {
            // Insertions at either end of the map are usually sequential, so keep the old leaf full.
            Some(0) if bounds.from.is_none() => 1,
            Some(at) if at == last && bounds.to.is_none() => last,
            _ => self.middle().clamp(1, last),
        })
    }

    /// Moves the entries from index `at` on into a new leaf.
    pub(super) fn split_off(&mut self, at: usize) -> (Separator, Leaf<T>) {
        let separator = separator(self.at(at - 1), self.at(at));
        let upper = Leaf::of(self.numbers.split_off(at), self.entries.split_off(at));
        self.bytes -= upper.bytes;
        self.numbers.shrink_to(leaf_entries_max() + 1);
        self.entries.shrink_to(leaf_entries_max() + 1);
        (separator, upper)
    }

    /// Returns the index that divides the leaf's bytes in half.
    fn middle(&self) -> usize {
        let mut bytes = 0;
        let is_in_lower = |entry: &&T| {
            bytes += entry.bytes();
            bytes <= self.bytes / 2
        };
        self.entries.iter().take_while(is_in_lower).count()
    }
}
