//! The phases of a run, and the results of each phase.

use super::sample::{Outcome, Sample, microseconds};
use hdrhistogram::Histogram;
use std::time::Duration;

/// The upper limit of the latency histogram: ten minutes.
const LATENCY_US_MAX: u64 = 600_000_000;

/// A part of a run. A request belongs to the phase in which it was due, even if its reply arrived later.
#[derive(Clone, Debug)]
pub struct Phase {
    /// A description of the phase.
    pub name: String,
    /// The start, relative to the start of the load.
    pub begin: Duration,
    /// The end, which is exclusive.
    pub end: Duration,
    /// The number of SSTables that flushes and compactions wrote during the phase.
    pub tables: u64,
}

/// The results of a phase. Latencies are in microseconds from the scheduled time, and cover only successful requests.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Figures {
    /// Successful requests per second.
    pub reached: f64,
    /// Requests that failed.
    pub failed: u64,
    /// The median latency.
    pub p50_us: u64,
    /// The 99th percentile.
    pub p99_us: u64,
    /// The 99.9th percentile.
    pub p999_us: u64,
    /// The maximum latency.
    pub max_us: u64,
    /// The 99.9th percentile of the delay between a request's scheduled time and its sending.
    pub sent_late_p999_us: u64,
}

impl Figures {
    /// Computes the results of a phase.
    pub fn of(phase: &Phase, samples: &[Sample]) -> Figures {
        let (mut latencies, mut lateness) = (histogram(), histogram());
        let mut failed = 0;
        let due = microseconds(phase.begin)..microseconds(phase.end);
        for sample in samples.iter().filter(|sample| due.contains(&sample.due_us)) {
            match sample.outcome {
                Outcome::Answered => latencies.saturating_record(u64::from(sample.latency_us)),
                Outcome::Failed => failed += 1,
            }
            lateness.saturating_record(u64::from(sample.sent_late_us));
        }
        let seconds = (phase.end.saturating_sub(phase.begin)).as_secs_f64();
        Figures {
            reached: if seconds > 0.0 { latencies.len() as f64 / seconds } else { 0.0 },
            failed,
            p50_us: latencies.value_at_quantile(0.5),
            p99_us: latencies.value_at_quantile(0.99),
            p999_us: latencies.value_at_quantile(0.999),
            max_us: latencies.max(),
            sent_late_p999_us: lateness.value_at_quantile(0.999),
        }
    }

    /// The ratio of this phase's p99.9 to that of a baseline.
    pub fn ratio(&self, baseline: &Figures) -> f64 {
        if baseline.p999_us == 0 { 0.0 } else { self.p999_us as f64 / baseline.p999_us as f64 }
    }
}

fn histogram() -> Histogram<u64> {
    Histogram::new_with_max(LATENCY_US_MAX, 3).expect("three digits up to ten minutes fit")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answered(due_us: u32, latency_us: u32) -> Sample {
        Sample { node: 0, due_us, sent_late_us: 7, latency_us, outcome: Outcome::Answered }
    }

    fn phase(begin_s: u64, end_s: u64) -> Phase {
        let (begin, end) = (Duration::from_secs(begin_s), Duration::from_secs(end_s));
        Phase { name: "quiet".to_owned(), begin, end, tables: 0 }
    }

    #[test]
    fn requests_belong_to_the_phase_in_which_they_were_due() {
        let samples =
            [answered(999_999, 1), answered(1_000_000, 5_000_000), answered(2_999_999, 10), answered(3_000_000, 1)];
        let figures = Figures::of(&phase(1, 3), &samples);
        assert_eq!((figures.reached, figures.failed, figures.p50_us), (1.0, 0, 10));
        assert!(figures.max_us.abs_diff(5_000_000) < 5_000, "{figures:?}");
    }

    #[test]
    fn one_slow_request_in_a_hundred_raises_the_tail_but_not_the_median() {
        let samples: Vec<Sample> =
            (0..10_000).map(|at| answered(at * 100, if at % 100 == 99 { 30_000 } else { 500 })).collect();
        let figures = Figures::of(&phase(0, 1), &samples);
        assert_eq!((figures.p50_us, figures.p99_us, figures.reached), (500, 500, 10_000.0));
        assert!((55.0..65.0).contains(&figures.ratio(&Figures { p999_us: 500, ..Figures::default() })), "{figures:?}");
        assert_eq!(figures.sent_late_p999_us, 7);
    }

    #[test]
    fn failures_are_counted_but_excluded_from_latencies() {
        let lost = Sample { outcome: Outcome::Failed, ..answered(5, 900) };
        let figures = Figures::of(&phase(0, 1), &[lost, answered(6, 100)]);
        assert_eq!((figures.failed, figures.max_us, figures.reached), (1, 100, 1.0));
    }

    #[test]
    fn an_empty_phase_does_not_divide_by_zero() {
        let figures = Figures::of(&phase(0, 0), &[]);
        assert_eq!((figures.reached, figures.ratio(&figures)), (0.0, 0.0));
    }
}
