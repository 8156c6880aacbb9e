//! Estimates a link's round-trip time with a minimum filter.
//!
//! Queueing and pauses only ever add to a sample, so the least of the recent ones is the network's own delay.

use std::time::Duration;

/// The upper limit on the estimate. Timers grow with the estimate, so this also bounds them.
const ESTIMATE_MAX: Duration = Duration::from_millis(500);

/// One sample below this shows that the peer is on the local network.
const LOCAL_MAX: Duration = Duration::from_millis(1);

/// A busy node on the local network still responds within this time.
const BUSY_LOCAL_MAX: Duration = Duration::from_millis(10);

#[derive(Default)]
pub(super) struct RoundTrip {
    /// The latest samples, newest first.
    samples: [Option<Duration>; 3],
    /// The least of all samples.
    pub(super) least: Option<Duration>,
}

impl RoundTrip {
    pub(super) fn record(&mut self, sample: Duration) {
        self.samples.rotate_right(1);
        self.samples[0] = Some(sample.min(ESTIMATE_MAX));
        self.least = Some(self.least.unwrap_or(ESTIMATE_MAX).min(sample));
    }

    pub(super) fn estimate(&self) -> Duration {
        self.samples.into_iter().flatten().min().unwrap_or_default()
    }

    /// The estimate alone cannot answer this, because lasting load delays all of the latest samples.
    pub(super) fn is_local(&self) -> bool {
        self.least.is_some_and(|least| least < LOCAL_MAX) && self.estimate() < BUSY_LOCAL_MAX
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

    #[test]
    fn a_local_peer_stays_local_under_load_but_not_after_it_has_moved_away() {
        let mut round_trip = RoundTrip::default();
        let is_local = [2, 0, 4, 4, 4, 20, 20, 20].map(|ms| {
            round_trip.record(Duration::from_millis(ms));
            round_trip.is_local()
        });
        assert_eq!(is_local, [false, true, true, true, true, true, true, false]);
    }
}
