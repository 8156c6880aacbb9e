//! Adds up the nodes' key counts range by range, and identifies the ranges that must be scanned because their replicas
//! disagree.
//!
//! The ranges to scan hold at most [`SCANNED_MAX`] keys in total, according to the highest counts reported.

/// How many keys one count looks at because nodes disagree.
pub const SCANNED_MAX: u64 = 50_000;

/// What the nodes that were asked about one range keep count of.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyCount {
    least: Option<u64>,
    greatest: u64,
}

impl KeyCount {
    /// One more node has named its number.
    pub fn add(&mut self, count: u64) {
        self.least = Some(self.least.map_or(count, |least| least.min(count)));
        self.greatest = self.greatest.max(count);
    }

    fn is_agreed(&self) -> bool {
        self.least == Some(self.greatest)
    }
}

/// What all counts come to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sum {
    /// Keys of the ranges that are not scanned.
    pub known: u64,
    /// The ranges to be scanned, by their places among the counts.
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
    fn what_all_agree_on_is_known_and_the_rest_is_walked_through() {
        let sum = add_up(&[key_count(&[3, 3]), key_count(&[4, 5]), key_count(&[0, 0]), key_count(&[6, 2, 6])]);
        assert_eq!(sum, Sum { known: 3, to_scan: vec![1, 3] });
        assert_eq!(add_up(&[key_count(&[9])]), Sum { known: 9, to_scan: vec![] }, "one answer agrees with itself");
    }

    #[test]
    fn no_more_is_walked_through_than_may_be_and_then_the_greatest_number_counts() {
        let half = SCANNED_MAX / 2;
        let sum =
            add_up(&[key_count(&[half, 0]), key_count(&[1, half + 1]), key_count(&[half, 7]), key_count(&[1, 0])]);
        assert_eq!(sum, Sum { known: half + 2, to_scan: vec![0, 2] });
    }
}
