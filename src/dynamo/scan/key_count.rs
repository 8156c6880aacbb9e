//! Adds up the nodes' key counts range by range, and identifies the ranges that must be scanned because their replicas
//! disagree.
//!
//! # Contract
//! A range counts without a scan only with a number that each of the replicas that were asked has reported or passed.
//! Writes in transit make the replicas of a busy range disagree, so those of large ranges are asked again first.

/// The maximum number of keys that one count scans without asking their replicas again.
const SCANNED_AT_ONCE_MAX: u64 = 50_000;

/// How often the replicas of a range are asked at most.
const ROUNDS_MAX: usize = 4;

/// The lowest and highest key counts that nodes have reported for one range.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyCount {
    least: Option<u64>,
    greatest: u64,
}

impl KeyCount {
    /// Records one node's count.
    pub fn add(&mut self, count: u64) {
        self.least = Some(self.least.map_or(count, |least| least.min(count)));
        self.greatest = self.greatest.max(count);
    }

    /// The number on which the replicas agree, or that all of them have passed since they reported `before`.
    fn settled(self, before: KeyCount) -> Option<u64> {
        match (self.least?, before.least) {
            (least, _) if least == self.greatest => Some(least),
            (least, Some(_)) if least >= before.greatest => Some(before.greatest),
            (_, earlier) => earlier.filter(|earlier| self.greatest <= *earlier),
        }
    }
}

/// The sum of the counts of all ranges, which have the numbers from zero.
#[derive(Debug, Default)]
pub struct Sum {
    /// The number of keys in the ranges that are settled.
    pub known: u64,
    pub to_scan: Vec<usize>,
    /// The ranges to ask about, with their last counts.
    open: Vec<(usize, KeyCount)>,
    scanned: u64,
    rounds: usize,
}

impl Sum {
    pub fn of_ranges(ranges: usize) -> Sum {
        Sum { open: (0..ranges).map(|at| (at, KeyCount::default())).collect(), ..Sum::default() }
    }

    /// The ranges of the next round, in ascending order. The sum is complete if there are none.
    pub fn to_ask(&self) -> Vec<usize> {
        self.open.iter().map(|(at, _)| *at).collect()
    }

    /// Takes the counts of a round, in the order of [`Sum::to_ask`].
    pub fn add(&mut self, key_counts: &[KeyCount]) {
        self.rounds += 1;
        for ((at, before), key_count) in std::mem::take(&mut self.open).into_iter().zip(key_counts) {
            if let Some(count) = key_count.settled(before) {
                self.known += count;
            } else if self.scanned + key_count.greatest <= SCANNED_AT_ONCE_MAX || self.rounds == ROUNDS_MAX {
                self.scanned += key_count.greatest;
                self.to_scan.push(at);
            } else {
                self.open.push((at, *key_count));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key_count(counts: &[u64]) -> KeyCount {
        let mut key_count = KeyCount::default();
        counts.iter().for_each(|count| key_count.add(*count));
        key_count
    }

    #[test]
    fn only_ranges_with_differing_counts_are_scanned() {
        let mut sum = Sum::of_ranges(5);
        sum.add(&[key_count(&[3, 3]), key_count(&[4, 5]), key_count(&[0, 0]), key_count(&[6, 2, 6]), key_count(&[9])]);
        assert_eq!((sum.to_ask(), sum.known, sum.to_scan), (vec![], 12, vec![1, 3]));
    }

    #[test]
    fn a_large_range_is_scanned_only_if_a_replica_stays_behind() {
        let large = |counts: [u64; 2]| key_count(&counts.map(|count| SCANNED_AT_ONCE_MAX + count));
        let mut sum = Sum::of_ranges(4);
        sum.add(&[large([1, 3]), large([7, 9]), large([1, 2]), large([1, 900])]);
        sum.add(&[large([4, 6]), large([5, 7]), large([2, 2]), large([2, 901])]);
        assert_eq!(sum.known, 3 * SCANNED_AT_ONCE_MAX + 3 + 7 + 2);
        for _ in 2..ROUNDS_MAX {
            assert_eq!(sum.to_ask(), [3]);
            sum.add(&[large([2, 901])]);
        }
        assert_eq!((sum.to_ask(), sum.to_scan), (vec![], vec![3]));
    }
}
