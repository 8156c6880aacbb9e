//! Timer coalescing for periodic background tasks.
//!
//! Waking a thread costs far more than most of these tasks do, so their timers fire together on a grid of [`STEP`].
//! The grid starts on a second of the wall clock, so that the heartbeats of other nodes tend to arrive at the same
//! moments. It then follows the monotonic clock. A simulation has no grid, which gives it more interleavings.

use crate::runtime::env::wall_ms;
use crate::util::simulated::is_simulated;
use std::sync::LazyLock;
use std::time::Duration;
use tokio::time::{Instant, Interval, MissedTickBehavior, Sleep, interval_at, sleep_until};

const STEP: Duration = Duration::from_millis(100);

/// Sleeps until the point of the grid that is nearest to the end of `period`, and for at least half a step.
pub fn pause(period: Duration) -> Sleep {
    let now = Instant::now();
    sleep_until(if is_simulated() { now + period } else { round_down(now + period.max(STEP) + STEP / 2) })
}

/// Ticks at once, and then once per `period`, which should be a multiple of [`STEP`]. Missed ticks are dropped.
pub fn interval(period: Duration) -> Interval {
    let (start, if_missed) = match is_simulated() {
        true => (Instant::now(), MissedTickBehavior::Delay),
        false => (round_down(Instant::now()), MissedTickBehavior::Skip),
    };
    let mut interval = interval_at(start, period);
    interval.set_missed_tick_behavior(if_missed);
    interval
}

fn round_down(time: Instant) -> Instant {
    static ORIGIN: LazyLock<Instant> =
        LazyLock::new(|| Instant::from_std(std::time::Instant::now()) - Duration::from_millis(1000 + wall_ms() % 1000));
    time - Duration::from_nanos((time.saturating_duration_since(*ORIGIN).as_nanos() % STEP.as_nanos()) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn timers_share_a_grid_and_stay_near_their_periods() {
        let first = interval(STEP).tick().await;
        for period in [1, 50, 130, 250, 1000].map(Duration::from_millis) {
            let (before, due, after) = (Instant::now(), pause(period).deadline(), Instant::now());
            assert_eq!((due - first).as_nanos() % STEP.as_nanos(), 0);
            let period = period.max(STEP);
            assert!(before + period - STEP / 2 <= due && due <= after + period + STEP / 2);
        }
    }
}
