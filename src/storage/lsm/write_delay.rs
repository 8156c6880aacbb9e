//! Write throttling: delays writes while full memtables wait to be flushed, and delays them more as the backlog grows.
//! Without it, writes would run at full speed until memory is full, and then one write would stall for a whole flush.
//!
//! # Contract
//! The module only computes delays from the times that it is given. It delays nothing while fewer than [`DELAYED_FROM`]
//! memtables are waiting, or before the first flush has finished.

use std::time::Duration;

/// The number of full memtables at which throttling starts.
pub(super) const DELAYED_FROM: usize = 2;

/// The allowed write rate as a percentage of the flush rate, and the longest pause, with [`DELAYED_FROM`] full memtables
/// and with more. A small memtable holds only a few commits, whose pauses together have to last for most of a flush.
const STEPS: [(u64, Duration); 2] = [(100, Duration::from_millis(50)), (40, Duration::from_millis(150))];

/// The state of write throttling. All times are relative to one fixed instant.
#[derive(Debug)]
pub(super) struct WriteDelay {
    /// The approximate size of a memtable.
    table_bytes: u64,
    /// The estimated duration of a flush, or zero before the first one.
    took: Duration,
    /// When the current flush became due.
    begun: Option<Duration>,
    /// The earliest time for the next commit.
    next: Duration,
}

impl WriteDelay {
    pub(super) fn new(table_bytes: u64) -> WriteDelay {
        WriteDelay { table_bytes, took: Duration::ZERO, begun: None, next: Duration::ZERO }
    }

    /// Records that a flush is due, unless one already is.
    pub(super) fn begin(&mut self, now: Duration) {
        self.begun.get_or_insert(now);
    }

    /// Records the end of a flush. A slower flush raises the estimate at once, and a faster one lowers it gradually.
    pub(super) fn flush_finished(&mut self, now: Duration) {
        let took = now.saturating_sub(self.begun.take().unwrap_or(now)).max(Duration::from_micros(1));
        self.took = took.max((self.took * 3 + took) / 4);
    }

    /// Returns the delay for a commit of `bytes`.
    pub(super) fn pause(&mut self, bytes: u64, full_tables: usize, now: Duration) -> Duration {
        let Some(step) = full_tables.checked_sub(DELAYED_FROM).filter(|_| !self.took.is_zero()) else {
            return Duration::ZERO;
        };
        let (percent, pause_max) = STEPS[step.min(STEPS.len() - 1)];
        // If the running flush has already taken longer than the estimate, use its duration so far.
        let took = self.begun.map_or(self.took, |begun| self.took.max(now.saturating_sub(begun)));
        let worth_us = took.as_micros() * u128::from(bytes) * 100 / u128::from(self.table_bytes.max(1) * percent);
        let pause = self.next.saturating_sub(now).min(pause_max);
        self.next = now + pause + Duration::from_micros(worth_us as u64).min(pause_max);
        pause
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::lsm::settings::FULL_TABLES_MAX;

    const MIB: u64 = 1 << 20;
    const MS: fn(u64) -> Duration = Duration::from_millis;

    #[test]
    fn writes_are_not_delayed_while_flushes_keep_up() {
        let mut pace = WriteDelay::new(64 * MIB);
        assert_eq!(pace.pause(MIB, 4, MS(0)), MS(0), "no flush has finished yet");
        pace.begin(MS(0));
        pace.flush_finished(MS(640));
        for full_tables in [0, 1] {
            assert_eq!(pace.pause(64 * MIB, full_tables, MS(0)), MS(0));
        }
        // Flushes run at 100 MiB/s, which matches one commit of 1 MiB every 10 ms.
        for commit in 0..100 {
            assert_eq!(pace.pause(MIB, 2, MS(commit * 10)), MS(0));
        }
    }

    #[test]
    fn a_slow_flush_increases_the_delay_before_it_finishes() {
        let mut pace = WriteDelay::new(64 * MIB);
        pace.begin(MS(0));
        pace.flush_finished(MS(640));
        let second = |pace: &mut WriteDelay, now| {
            pace.pause(MIB, 2, now);
            pace.pause(MIB, 2, now)
        };
        assert_eq!(second(&mut pace, MS(1000)), MS(10));
        pace.begin(MS(1000));
        assert_eq!(second(&mut pace, MS(2280)), MS(20));
        pace.flush_finished(MS(2280));
        assert_eq!(second(&mut pace, MS(3000)), MS(20));
        pace.begin(MS(3000));
        pace.flush_finished(MS(3640));
        assert_eq!(second(&mut pace, MS(4000)).as_micros(), 17_500);
    }

    #[test]
    fn the_last_small_memtable_lasts_for_a_slow_flush() {
        let mut pace = WriteDelay::new(4 * MIB);
        pace.begin(MS(0));
        pace.flush_finished(MS(1000));
        let filled = (0..8).fold(MS(1000), |now, _| now + pace.pause(MIB / 2, FULL_TABLES_MAX, now));
        assert!(filled >= MS(2000), "{filled:?}");
    }

    /// Offers commits of half a MiB at 400 MiB/s, while flushes run at 100 MiB/s.
    #[test]
    fn throttling_keeps_the_flush_queue_from_filling() {
        let (mut pace, mut now, mut worst) = (WriteDelay::new(64 * MIB), MS(0), MS(0));
        let (mut active, mut full, mut ends) = (0, 0, MS(0));
        pace.begin(MS(0));
        pace.flush_finished(MS(640));
        for _ in 0..20_000 {
            let pause = pace.pause(MIB / 2, full, now);
            worst = worst.max(pause);
            now += pause + Duration::from_micros(1250);
            active += MIB / 2;
            while full > 0 && now >= ends {
                pace.flush_finished(ends);
                full -= 1;
                if full > 0 {
                    pace.begin(ends);
                    ends += MS(640);
                }
            }
            if active >= 64 * MIB {
                if full == 0 {
                    pace.begin(now);
                    ends = now + MS(640);
                }
                (active, full) = (0, full + 1);
            }
            assert!(full < FULL_TABLES_MAX, "at {now:?}");
        }
        assert!(worst < MS(12), "{worst:?}");
        let mib_per_s = 10_000_000 / now.as_millis();
        assert!((95..=105).contains(&mib_per_s), "{mib_per_s}");
    }
}
