//! A histogram of command latency.
//!
//! Contract: recording a value is always one addition in the current thread's stripe, however many runs it stands for.
//! Times below 16 µs are exact, and longer times are accurate to within one sixteenth. Times above 18 hours are counted
//! as 18 hours.

use crate::util::histogram::{bucket, greatest, least, percentile};
use crate::util::striped::Striped;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Each power of two is divided into `2^BITS` buckets.
const BITS: u32 = 4;

/// The number of buckets: the exact ones, and those for 32 further powers of two.
const BUCKETS: usize = 33 << BITS;

/// The number of samples in each bucket.
#[derive(Debug)]
pub struct Histogram(Striped<[AtomicU64; BUCKETS]>);

impl Default for Histogram {
    fn default() -> Histogram {
        Histogram(Striped::of(|| [const { AtomicU64::new(0) }; BUCKETS]))
    }
}

/// The index of the bucket for a duration.
fn range(us: u64) -> usize {
    bucket(us, BITS).min(BUCKETS - 1)
}

fn percentile_us(counts: impl Iterator<Item = u64> + Clone, percent: f64) -> Option<u64> {
    let found = percentile(counts, percent)?;
    Some(if found + 1 < BUCKETS { greatest(found, BITS) } else { least(found, BITS) })
}

impl Histogram {
    /// Records `runs` samples of `us` microseconds each.
    pub fn add(&self, us: u64, runs: u64) {
        self.0.local()[range(us)].fetch_add(runs, Relaxed);
    }

    /// Resets all counts to zero.
    pub fn clear(&self) {
        self.0.iter().flatten().for_each(|count| count.store(0, Relaxed));
    }

    fn count(&self, range: usize) -> u64 {
        self.0.iter().map(|ranges| ranges[range].load(Relaxed)).sum()
    }

    fn counts(&self) -> impl Iterator<Item = (usize, u64)> {
        (0..BUCKETS).map(|range| (range, self.count(range))).filter(|(_, count)| *count > 0)
    }

    /// The latency at a percentile, overestimated by at most one sixteenth. Returns `None` if there are no samples.
    pub fn percentile_us(&self, percent: f64) -> Option<u64> {
        percentile_us((0..BUCKETS).map(|range| self.count(range)), percent)
    }

    /// The histogram in Redis's format: cumulative counts for doubling upper bounds in microseconds. Empty buckets are
    /// omitted.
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
pub struct Merged([u64; BUCKETS]);

impl Default for Merged {
    fn default() -> Merged {
        Merged([0; BUCKETS])
    }
}

impl Merged {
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
            self.0[usize::from(*bucket).min(BUCKETS - 1)] += count;
        }
    }

    /// As [`Histogram::percentile_us`].
    pub fn percentile_us(&self, percent: f64) -> Option<u64> {
        percentile_us(self.0.iter().copied(), percent)
    }

    /// The number of samples below `2^power` microseconds.
    pub fn below_power(&self, power: u32) -> u64 {
        self.0[..range(1 << power)].iter().sum()
    }

    /// The total number of samples.
    pub fn runs(&self) -> u64 {
        self.0.iter().sum()
    }

    /// The sum of all samples, accurate to 1/32. Each sample counts as the midpoint of its bucket.
    pub fn sum_us(&self) -> u64 {
        let middle = |range| (least(range, BITS) + greatest(range, BITS)) / 2;
        self.0.iter().enumerate().map(|(range, count)| middle(range) * count).sum()
    }
}

/// Redis's bucket bound: 1.024 µs times `2^exponent`, plus almost 1/128 of that, in whole microseconds.
fn bound_us(exponent: u32) -> u64 {
    let nanoseconds = (1024_u64 << exponent) + (8 << exponent) - 1;
    nanoseconds / 1000
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_bounds_match_redis() {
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
    fn merged_histograms_add_their_counts() {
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
    fn percentiles_match_the_samples() {
        let times = Histogram::default();
        (1..=10).for_each(|us| times.add(us, 1));
        let percentiles = [0.0, 50.0, 90.0, 99.9, 100.0].map(|percent| times.percentile_us(percent).unwrap());
        assert_eq!(percentiles, [1, 5, 9, 10, 10]);
        times.add(u64::MAX, 1);
        assert!(times.percentile_us(100.0).unwrap() > 18 * 3_600 * 1_000_000);
    }
}
