//! Decides for how long a lease is renewed after its last use.
//!
//! Renewing costs 20 probes a second, and a lease that has run out costs the next write a round trip. A lease is therefore
//! dropped soon after a burst of writes, but kept between writes that keep coming at longer intervals.

use std::time::Duration;

const RENEW_FOR_MIN: Duration = Duration::from_secs(2);
pub(super) const RENEW_FOR_MAX: Duration = Duration::from_secs(60);

/// The recent uses of one peer's lease.
#[derive(Debug, Default)]
pub(super) struct Renewal {
    /// When the renewals end.
    pub until: Duration,
    used_at: Option<Duration>,
    /// The latest pause between two bursts, or zero if it was too long to bridge.
    pause: Duration,
}

impl Renewal {
    pub(super) fn used(&mut self, now: Duration) {
        let pause = self.used_at.replace(now).map_or(Duration::ZERO, |at| now.saturating_sub(at));
        let mut expected = Duration::ZERO;
        if 2 * pause > RENEW_FOR_MIN {
            // One pause is no pattern yet, so the shorter of the last two counts.
            let pause = if pause < RENEW_FOR_MAX { pause } else { Duration::ZERO };
            expected = pause.min(std::mem::replace(&mut self.pause, pause));
        }
        self.until = self.until.max(now + (2 * expected).clamp(RENEW_FOR_MIN, RENEW_FOR_MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The uses that find no lease, and the second at which the renewals end.
    fn misses(seconds: &[u64]) -> (Vec<u64>, u64) {
        let mut renewal = Renewal::default();
        let is_missed = |second: &u64| {
            let (now, until) = (Duration::from_secs(*second), renewal.until);
            renewal.used(now);
            now >= until
        };
        let missed = seconds.iter().copied().filter(is_missed).collect();
        (missed, renewal.until.as_secs())
    }

    #[test]
    fn a_lease_is_dropped_after_a_burst_and_kept_between_regular_writes() {
        assert_eq!(misses(&[0, 1, 2, 3]), (vec![0], 5));
        assert_eq!(misses(&[0, 30]), (vec![0, 30], 32));
        assert_eq!(misses(&[0, 10, 20, 20, 30, 45, 55]), (vec![0, 10, 20], 75));
        assert_eq!(misses(&[0, 100, 200, 300]), (vec![0, 100, 200, 300], 302));
    }
}
