//! Estimates a link's round-trip time with a minimum filter.
//!
//! Queueing and pauses only ever add to a sample, so the least of the recent ones is the network's own delay.

use std::time::Duration;

/// The upper limit on the estimate. Timers grow with the estimate, so this also bounds them.
const ESTIMATE_MAX: Duration = Duration::from_millis(500);

/// The latest samples, newest first.
#[derive(Default)]
pub(super) struct RoundTrip([Option<Duration>; 3]);

impl RoundTrip {
    pub(super) fn record(&mut self, sample: Duration) {
        self.0.rotate_right(1);
        self.0[0] = Some(sample.min(ESTIMATE_MAX));
    }

    pub(super) fn estimate(&self) -> Duration {
        self.0.into_iter().flatten().min().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimate_ignores_a_pause_but_follows_a_lasting_delay() {
        let mut round_trip = RoundTrip::default();
        let estimates = [2, 900, 2, 250, 250, 250, 900, 900, 900].map(|ms| {
            round_trip.record(Duration::from_millis(ms));
            round_trip.estimate().as_millis()
        });
        assert_eq!(estimates, [2, 2, 2, 2, 2, 250, 250, 250, 500]);
    }
}
