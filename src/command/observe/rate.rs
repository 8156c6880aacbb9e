//! Commands and bytes per second, averaged over the last two seconds.
//!
//! Contract: the caller runs [`Rates::sample`] every [`SAMPLE_EVERY`]. A query returns the mean of the latest samples,
//! like Redis's `instantaneous_…` fields. This adds no work to the request path.

use super::stats::Stats;
use crate::runtime::env::Instant;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::time::Duration;

/// The time between two samples.
pub const SAMPLE_EVERY: Duration = Duration::from_millis(500);

/// The number of samples kept, which span two seconds.
const SAMPLES: usize = 5;

/// The commands run, the bytes read from clients and the bytes written to them: since the start, or per second.
pub type Amounts = [f64; 3];

/// The last samples.
#[derive(Debug, Default)]
pub struct Rates(Mutex<VecDeque<(Instant, Amounts)>>);

impl Rates {
    /// Takes a sample of the counters.
    pub fn sample(&self, stats: &Stats) {
        let counters = [&stats.commands_run, &stats.bytes_in, &stats.bytes_out];
        self.take(Instant::now(), counters.map(|counter| counter.sum() as f64));
    }

    fn take(&self, now: Instant, amounts: Amounts) {
        let mut samples = self.0.lock();
        if samples.len() == SAMPLES {
            samples.pop_front();
        }
        samples.push_back((now, amounts));
    }

    /// Discards the samples after the counters were reset.
    pub fn clear(&self) {
        self.0.lock().clear();
    }

    /// The current rates, which are zero until there are two samples.
    pub fn per_second(&self) -> Amounts {
        let samples = self.0.lock();
        let (Some((from, before)), Some((to, after))) = (samples.front(), samples.back()) else {
            return Amounts::default();
        };
        let seconds = to.duration_since(*from).as_secs_f64();
        std::array::from_fn(|at| if seconds > 0.0 { (after[at] - before[at]).max(0.0) / seconds } else { 0.0 })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_is_the_mean_of_the_last_two_seconds() {
        let (rates, start) = (Rates::default(), Instant::now());
        assert_eq!(rates.per_second(), Amounts::default());
        let at =
            |number: u32, commands: f64| rates.take(start + SAMPLE_EVERY * number, [commands, commands * 10.0, 0.0]);
        at(0, 0.0);
        assert_eq!(rates.per_second(), Amounts::default());
        (1..=4).for_each(|number| at(number, f64::from(number) * 100.0));
        assert_eq!(rates.per_second(), [200.0, 2000.0, 0.0]);
        (5..=8).for_each(|number| at(number, 400.0));
        assert_eq!(rates.per_second(), Amounts::default(), "old samples are ignored");
        at(9, 0.0);
        assert_eq!(rates.per_second()[0], 0.0, "a reset must not cause a negative rate");
        rates.clear();
        assert_eq!(rates.per_second(), Amounts::default());
    }
}
