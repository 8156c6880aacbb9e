//! Adds up the nodes' key counts range by range, and identifies the ranges that must be scanned because their replicas
//! disagree.
//!
//! The ranges to scan hold at most [`SCANNED_MAX`] keys in total, according to the highest counts reported.

/// The maximum number of keys that one count scans to resolve disagreements between nodes.
pub const SCANNED_MAX: u64 = 50_000;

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

    fn is_agreed(&self) -> bool {
        self.least == Some(self.greatest)
    }
}

/// The result of adding up the counts of all ranges.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sum {
    /// The number of keys in the ranges that will not be scanned.
    pub known: u64,
    /// The indexes of the ranges to scan.
    pub to_scan: Vec<usize>,
}

/// Adds counts up.
pub fn add_up(key_counts: &[KeyCount]) -> Sum {
    let (mut sum, mut walked) = (Sum::default(), 0);
    for (at, key_count) in key_counts.iter().enumerate() {
        if key_count.is_agreed() || walked + key_count.greatest > SCANNED_MAX {
            sum.known += key_count.greatest;
        } else {
            walked += key_count.greatest;
            sum.to_scan.push(at);
        }
    }
    sum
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
        let sum = add_up(&[key_count(&[3, 3]), key_count(&[4, 5]), key_count(&[0, 0]), key_count(&[6, 2, 6])]);
        assert_eq!(sum, Sum { known: 3, to_scan: vec![1, 3] });
        assert_eq!(add_up(&[key_count(&[9])]), Sum { known: 9, to_scan: vec![] }, "one answer agrees with itself");
    }

    #[test]
    fn highest_count_is_used_beyond_the_scan_limit() {
        let half = SCANNED_MAX / 2;
        let sum =
            add_up(&[key_count(&[half, 0]), key_count(&[1, half + 1]), key_count(&[half, 7]), key_count(&[1, 0])]);
        assert_eq!(sum, Sum { known: half + 2, to_scan: vec![0, 2] });
    }
}
