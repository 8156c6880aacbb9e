//! The hybrid logical clock (HLC), which stays close to wall time and is strictly increasing.
//!
//! # Invariants
//! - The timestamps of one [`HybridClock`] increase strictly. A caller can require a timestamp above a given HLC, which
//!   also advances the clock.
//! - Merely *observing* an HLC advances the clock to at most `drift_ms_max` past the wall clock.
//! - No timestamp is issued at or above the *lease*, an upper bound that is persisted in advance. After a restart the
//!   clock starts at the lease, so no timestamp is ever issued twice. The driver renews the lease.

use serde::{Deserialize, Serialize};

/// 48 bits of Unix milliseconds, then 16 bits of counter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Hlc(pub u64);

impl Hlc {
    /// The first HLC of a millisecond.
    pub fn from_ms(ms: u64) -> Hlc {
        Hlc(ms.saturating_mul(1 << 16))
    }

    pub fn ms(self) -> u64 {
        self.0 >> 16
    }
}

/// The clock of one node. See the module for its invariants.
#[derive(Debug, Default)]
pub struct HybridClock {
    last: Hlc,
    lease: Hlc,
    /// The highest timestamp that was refused for reaching the lease. The next lease should be above it.
    pub wanted: Hlc,
    highest_heard: Hlc,
    pub drift_ms_max: u64,
    /// The furthest that any observed HLC was ahead of the wall clock, in milliseconds.
    pub drift_ms_seen: u64,
    /// The number of observed HLCs that exceeded the drift bound.
    pub drifts: u64,
    ended: bool,
}

/// No timestamp was issued, because it would reach the lease that the driver has persisted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the clock lease is exhausted")]
pub struct LeaseSpent;

impl HybridClock {
    /// Creates a clock whose timestamps are above `start` and below `lease`. `start` is the previous incarnation's
    /// persisted lease, or zero.
    pub fn new(start: Hlc, lease: Hlc, drift_ms_max: u64) -> HybridClock {
        HybridClock { last: start, lease, drift_ms_max, ..HybridClock::default() }
    }

    /// Issues a timestamp that is greater than `above` and every earlier timestamp, and not before `now_ms`.
    pub fn timestamp(&mut self, now_ms: u64, above: Hlc) -> Result<Hlc, LeaseSpent> {
        let next = self.last.max(above).0.checked_add(1).ok_or(LeaseSpent)?;
        let next = Hlc(next).max(Hlc::from_ms(now_ms));
        if next >= self.lease {
            self.wanted = self.wanted.max(next);
            return Err(LeaseSpent);
        }
        self.last = next;
        Ok(next)
    }

    /// Observes another node's HLC, and returns whether it is more than the drift limit ahead of the wall clock. Such
    /// an HLC is counted, and advances this clock only up to the limit.
    pub fn hear(&mut self, now_ms: u64, heard: Hlc) -> bool {
        let bound = Hlc::from_ms(now_ms + self.drift_ms_max);
        self.highest_heard = self.highest_heard.max(heard);
        let ahead_ms = heard.ms().saturating_sub(now_ms);
        self.drift_ms_seen = self.drift_ms_seen.max(ahead_ms);
        if !self.ended {
            self.last = self.last.max(heard.min(bound));
        }
        let too_far = heard > bound;
        self.drifts += u64::from(too_far);
        too_far
    }

    /// Advances to the wall clock, as far as the lease allows. Every later timestamp is above the returned value.
    pub fn advance(&mut self, now_ms: u64) -> Hlc {
        self.follow(Hlc::from_ms(now_ms))
    }

    /// Like [`HybridClock::advance`], but advances to another clock's reading.
    pub fn follow(&mut self, reading: Hlc) -> Hlc {
        let leased = Hlc(self.lease.0.saturating_sub(1));
        self.last = self.last.max(reading.min(leased));
        self.last
    }

    /// Ensures that all later timestamps are greater than `above`.
    pub fn raise(&mut self, above: Hlc) {
        if !self.ended {
            self.last = self.last.max(above);
        }
    }

    /// Stops the clock permanently: it issues no more timestamps, and [`HybridClock::last`] and
    /// [`HybridClock::advance`] keep returning the same value. Returns the lease to persist, which lets the next
    /// incarnation resume here instead of at the end of the old lease.
    pub fn end(&mut self) -> Hlc {
        self.ended = true;
        self.lease = Hlc(self.last.0.saturating_add(1));
        self.lease
    }

    /// The latest timestamp that was issued or observed.
    pub fn last(&self) -> Hlc {
        self.last
    }

    /// Like [`HybridClock::last`], but includes the HLCs that were too far ahead to follow.
    pub fn highest_seen(&self) -> Hlc {
        self.last.max(self.highest_heard)
    }

    /// The lease in force.
    pub fn lease(&self) -> Hlc {
        self.lease
    }

    /// Extends the lease after the driver has persisted it.
    pub fn extend(&mut self, lease: Hlc) {
        if !self.ended {
            self.lease = self.lease.max(lease);
        }
    }

    /// Lowers the lease to `lease`, which the caller may then persist. Does nothing unless `lease` is below the current
    /// lease and above the last timestamp.
    pub fn shorten(&mut self, lease: Hlc) {
        if lease > self.last {
            self.lease = self.lease.min(lease);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn timestamps_stay_below_the_lease() {
        let mut clock = HybridClock::new(Hlc(0), Hlc(12), 500);
        assert_eq!(clock.timestamp(0, Hlc(10)), Ok(Hlc(11)));
        assert_eq!(clock.timestamp(0, Hlc(0)), Err(LeaseSpent));
        clock.extend(Hlc(13));
        assert_eq!(clock.timestamp(0, Hlc(0)), Ok(Hlc(12)));
    }

    #[test]
    fn timestamp_above_the_maximum_hlc_is_refused() {
        let mut clock = HybridClock::new(Hlc(0), Hlc(u64::MAX), 500);
        assert_eq!(clock.timestamp(0, Hlc(u64::MAX)), Err(LeaseSpent));
        assert_eq!(clock.timestamp(0, Hlc(0)), Ok(Hlc(1)), "the clock has not moved");
    }

    #[test]
    fn advance_returns_a_value_between_earlier_and_later_timestamps() {
        let mut clock = HybridClock::new(Hlc(0), Hlc::from_ms(50), 500);
        let before = clock.timestamp(10, Hlc(0)).unwrap();
        let reading = clock.advance(20);
        assert!(before < reading && reading == Hlc::from_ms(20));
        assert!(clock.timestamp(5, Hlc(0)).unwrap() > reading);
        assert_eq!(clock.advance(90), Hlc(Hlc::from_ms(50).0 - 1), "the clock stops below the lease");
        clock.raise(Hlc::from_ms(70));
        assert_eq!(clock.timestamp(90, Hlc(0)), Err(LeaseSpent));
    }

    #[test]
    fn ended_clock_is_frozen_and_the_next_incarnation_resumes_from_it() {
        let mut clock = HybridClock::new(Hlc(0), Hlc::from_ms(4000), 500);
        let last = clock.timestamp(10, Hlc(0)).unwrap();
        let lease = clock.end();
        assert!(last < lease && lease < Hlc::from_ms(11));
        clock.extend(Hlc::from_ms(9000));
        clock.hear(300, Hlc::from_ms(200));
        clock.raise(Hlc::from_ms(300));
        assert_eq!(clock.timestamp(20, Hlc(0)), Err(LeaseSpent));
        assert_eq!((clock.last(), clock.advance(20)), (last, last), "readings must stay valid after a restart");
        let mut next = HybridClock::new(lease, Hlc::from_ms(4000), 500);
        assert!(next.timestamp(5, Hlc(0)).is_ok_and(|timestamp| timestamp > lease && timestamp < Hlc::from_ms(11)));
    }

    #[test]
    fn observed_hlc_advances_the_clock_only_up_to_the_drift_bound() {
        let mut clock = HybridClock::new(Hlc(0), Hlc(u64::MAX), 500);
        assert!(!clock.hear(1000, Hlc::from_ms(1400)));
        assert_eq!(clock.last(), Hlc::from_ms(1400));
        assert!(clock.hear(1000, Hlc::from_ms(9000)));
        assert_eq!(clock.last(), Hlc::from_ms(1500));
        assert_eq!(clock.drift_ms_seen, 8000);
    }

    proptest! {
        #[test]
        fn timestamps_increase_regardless_of_the_wall_clock(
            steps in proptest::collection::vec((0u64..5000, 0u64..(5000 << 16), any::<bool>()), 1..60)
        ) {
            let mut clock = HybridClock::new(Hlc(0), Hlc(u64::MAX), 500);
            let mut last = Hlc(0);
            for (now_ms, other, hear) in steps {
                if hear {
                    clock.hear(now_ms, Hlc(other));
                } else {
                    let timestamp = clock.timestamp(now_ms, Hlc(other)).unwrap();
                    prop_assert!(timestamp > last && timestamp > Hlc(other) && timestamp.ms() >= now_ms);
                    last = timestamp;
                }
            }
        }
    }
}
