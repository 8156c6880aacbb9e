//! Estimates a background task's rate and remaining time from the samples of the last few seconds.
//!
//! Contract: this is a plain data structure, to which the caller adds one [`Sample`] per second. There is no time
//! estimate unless the remaining work is shrinking.

use crate::runtime::throttle::task::Task;
use std::collections::VecDeque;

/// The number of samples kept, which span ten seconds.
const SAMPLES: usize = 11;

/// A task's progress at one point in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sample {
    /// The time of the sample, on any monotonic clock.
    pub at_ms: u64,
    /// Bytes moved since the start.
    pub bytes: u64,
    /// The remaining work in the task's unit, or `None` if it is unknown.
    pub backlog: Option<u64>,
}

/// The last samples of a task.
#[derive(Clone, Debug, Default)]
pub struct Pace(VecDeque<Sample>);

impl Pace {
    /// Adds a sample, and drops the oldest if the window is full.
    pub fn add(&mut self, sample: Sample) {
        if self.0.len() == SAMPLES {
            self.0.pop_front();
        }
        self.0.push_back(sample);
    }

    /// The first and the last sample, and the milliseconds between them.
    fn ends(&self) -> Option<(&Sample, &Sample, u64)> {
        let (first, last) = (self.0.front()?, self.0.back()?);
        Some((first, last, last.at_ms - first.at_ms)).filter(|(.., passed_ms)| *passed_ms > 0)
    }

    /// The total bytes processed as of the latest sample.
    pub fn bytes(&self) -> u64 {
        self.0.back().map_or(0, |last| last.bytes)
    }

    /// The average throughput over the window.
    pub fn bytes_per_s(&self) -> u64 {
        self.ends().map_or(0, |(first, last, passed_ms)| last.bytes.saturating_sub(first.bytes) * 1000 / passed_ms)
    }

    /// The remaining work as of the latest sample.
    pub fn backlog(&self) -> Option<u64> {
        self.0.back()?.backlog
    }

    /// The time to completion at the current rate, or `None` if there is no estimate.
    pub fn seconds_left(&self) -> Option<u64> {
        if self.backlog() == Some(0) {
            return Some(0);
        }
        let (first, last, passed_ms) = self.ends()?;
        let (before, left) = (first.backlog?, last.backlog?);
        let done = before.checked_sub(left).filter(|done| *done > 0)?;
        u64::try_from((u128::from(left) * u128::from(passed_ms)).div_ceil(u128::from(done) * 1000)).ok()
    }
}

/// The samples of every task, in the order of [`Task::ALL`].
#[derive(Debug, Default)]
pub struct Paces(pub(super) [Pace; Task::ALL.len()]);

#[cfg(test)]
mod tests {
    use super::*;

    fn pace(samples: &[(u64, u64, Option<u64>)]) -> (u64, Option<u64>, Option<u64>) {
        let mut pace = Pace::default();
        samples.iter().for_each(|&(at_s, bytes, backlog)| pace.add(Sample { at_ms: at_s * 1000, bytes, backlog }));
        (pace.bytes_per_s(), pace.backlog(), pace.seconds_left())
    }

    #[test]
    fn time_is_estimated_only_while_the_backlog_shrinks() {
        assert_eq!(pace(&[]), (0, None, None));
        assert_eq!(pace(&[(0, 5, Some(9))]), (0, Some(9), None));
        assert_eq!(pace(&[(0, 0, Some(100)), (2, 50, Some(90))]), (25, Some(90), Some(18)));
        assert_eq!(pace(&[(0, 0, Some(100)), (3, 0, Some(1))]), (0, Some(1), Some(1)), "the estimate rounds up");
        assert_eq!(pace(&[(0, 0, Some(10)), (2, 50, Some(10))]), (25, Some(10), None), "the backlog is constant");
        assert_eq!(pace(&[(0, 0, None), (2, 50, None)]), (25, None, None));
        assert_eq!(pace(&[(0, 0, Some(7)), (1, 7, Some(0))]), (7, Some(0), Some(0)));
    }

    #[test]
    fn samples_outside_the_window_are_ignored() {
        let samples: Vec<_> = (0..=20).map(|at_s| (at_s, if at_s < 10 { at_s * 1000 } else { 10_000 }, None)).collect();
        assert_eq!(pace(&samples).0, 0);
    }
}
