//! A histogram of command latency.
//!
//! Contract: recording a value is always one addition in the current thread's stripe, however many runs it stands for.
//! Times below 16 µs are exact, and longer times are accurate to within one sixteenth. Times above 18 hours are counted
//! as 18 hours.

use crate::util::histogram::{bucket, greatest, least, percentile};
use crate::util::striped::Striped;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Ranges in each doubling, as a power of two.
const BITS: u32 = 4;

/// All ranges: 32 doublings above the first ones.
const RANGES: usize = 33 << BITS;

/// Counts by range.
#[derive(Debug)]
pub struct Histogram(Striped<[AtomicU64; RANGES]>);

impl Default for Histogram {
    fn default() -> Histogram {
        Histogram(Striped::of(|| [const { AtomicU64::new(0) }; RANGES]))
    }
}

/// The range a time falls into.
fn range(us: u64) -> usize {
    bucket(us, BITS).min(RANGES - 1)
}

fn percentile_us(counts: impl Iterator<Item = u64> + Clone, percent: f64) -> Option<u64> {
    let found = percentile(counts, percent)?;
    Some(if found + 1 < RANGES { greatest(found, BITS) } else { least(found, BITS) })
}

impl Histogram {
    /// So many runs took so long each.
    pub fn add(&self, us: u64, runs: u64) {
        self.0.local()[range(us)].fetch_add(runs, Relaxed);
    }

    /// Forgets all.
    pub fn clear(&self) {
        self.0.iter().flatten().for_each(|count| count.store(0, Relaxed));
    }

    fn count(&self, range: usize) -> u64 {
        self.0.iter().map(|ranges| ranges[range].load(Relaxed)).sum()
    }

    fn counts(&self) -> impl Iterator<Item = (usize, u64)> {
        (0..RANGES).map(|range| (range, self.count(range))).filter(|(_, count)| *count > 0)
    }

    /// The time within which so many percent of the runs came, at most a sixteenth too long. `None` if nothing ran.
    pub fn percentile_us(&self, percent: f64) -> Option<u64> {
        percentile_us((0..RANGES).map(|range| self.count(range)), percent)
    }

    /// Redis's form: bounds in microseconds that double, each with how many runs took no longer. Bounds that add nothing are
    /// left out.
    pub fn by_doubling(&self) -> Vec<(u64, u64)> {
        let mut bounds: Vec<(u64, u64)> = Vec::new();
        let (mut exponent, mut seen) = (0, 0);
        for (range, count) in self.counts() {
            seen += count;
            while bound_us(exponent) < least(range, BITS) {
                exponent += 1;
            }
            match bounds.last_mut() {
                Some(last) if last.0 == bound_us(exponent) => last.1 = seen,
                _ => bounds.push((bound_us(exponent), seen)),
            }
        }
        bounds
    }
}

/// The counts of several histograms together.
#[derive(Debug)]
pub struct Merged([u64; RANGES]);

impl Default for Merged {
    fn default() -> Merged {
        Merged([0; RANGES])
    }
}

impl Merged {
    /// Adds all that one has counted.
    pub fn add(&mut self, times: &Histogram) {
        times.counts().for_each(|(range, count)| self.0[range] += count);
    }

    /// The buckets that have grown since an earlier reading, each with its number and its growth.
    pub fn since(&self, earlier: &Merged) -> Vec<(u16, u64)> {
        let growth = self.0.iter().zip(&earlier.0).map(|(now, before)| now.saturating_sub(*before));
        (0..).zip(growth).filter(|(_, growth)| *growth > 0).collect()
    }

    /// Adds buckets that [`Merged::since`] has returned on any node.
    pub fn add_buckets(&mut self, buckets: &[(u16, u64)]) {
        for (bucket, count) in buckets {
            self.0[usize::from(*bucket).min(RANGES - 1)] += count;
        }
    }

    /// As [`Histogram::percentile_us`].
    pub fn percentile_us(&self, percent: f64) -> Option<u64> {
        percentile_us(self.0.iter().copied(), percent)
    }

    /// How many runs took less than this power of two in microseconds.
    pub fn below_power(&self, power: u32) -> u64 {
        self.0[..range(1 << power)].iter().sum()
    }

    /// All runs.
    pub fn runs(&self) -> u64 {
        self.0.iter().sum()
    }

    /// The time of all runs together, to a 32nd: each has that of the middle of its range.
    pub fn sum_us(&self) -> u64 {
        let middle = |range| (least(range, BITS) + greatest(range, BITS)) / 2;
        self.0.iter().enumerate().map(|(range, count)| middle(range) * count).sum()
    }
}

/// Redis's bounds: powers of two of 1.024 µs, and up to a 128th more, in whole microseconds.
fn bound_us(exponent: u32) -> u64 {
    let nanoseconds = (1024_u64 << exponent) + (8 << exponent) - 1;
    nanoseconds / 1000
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_are_redis_s() {
        let bounds: Vec<u64> = (0..12).map(bound_us).collect();
        assert_eq!(bounds, [1, 2, 4, 8, 16, 33, 66, 132, 264, 528, 1056, 2113]);
        let times = Histogram::default();
        let runs = [(0, 1), (1, 1), (3, 2), (16, 1), (30, 1), (33, 1), (1_000_000, 3)];
        runs.into_iter().for_each(|(us, runs)| times.add(us, runs));
        assert_eq!(times.by_doubling(), [(1, 2), (4, 4), (16, 5), (33, 7), (1_082_130, 10)]);
        times.clear();
        assert!(times.by_doubling().is_empty());
        assert_eq!(times.percentile_us(50.0), None);
    }

    #[test]
    fn several_are_counted_together() {
        let (mut both, [one, other]) = (Merged::default(), [Histogram::default(), Histogram::default()]);
        [(0, 1), (31, 2), (32, 1)].into_iter().for_each(|(us, runs)| one.add(us, runs));
        other.add(1_000_000, 1);
        both.add(&one);
        both.add(&other);
        assert_eq!([0, 5, 6, 19, 20].map(|power| both.below_power(power)), [1, 3, 4, 4, 5]);
        let exact = 2 * 31 + 32 + 1_000_000;
        assert!(both.runs() == 5 && both.sum_us().abs_diff(exact) <= exact / 32, "{}", both.sum_us());
    }

    #[test]
    fn percentiles_are_those_of_the_runs() {
        let times = Histogram::default();
        (1..=10).for_each(|us| times.add(us, 1));
        let percentiles = [0.0, 50.0, 90.0, 99.9, 100.0].map(|percent| times.percentile_us(percent).unwrap());
        assert_eq!(percentiles, [1, 5, 9, 10, 10]);
        times.add(u64::MAX, 1);
        assert!(times.percentile_us(100.0).unwrap() > 18 * 3_600 * 1_000_000);
    }
}
