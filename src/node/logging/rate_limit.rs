//! Limits how often each log statement writes a line, so that a lasting fault cannot fill a disk or bury other lines.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::{Duration, Instant};
use tracing::callsite::Identifier;
use tracing::{Level, Metadata};

/// A statement may write this many lines at once, which is a few for each node of a large cluster.
const BURST: u32 = 100;

/// After a burst, a statement may write one line per interval.
const INTERVAL: Duration = Duration::from_secs(5);

/// The modules that pass on unrelated lines through one statement: backtraces, and the output of `redis.log`.
const UNLIMITED: [&str; 2] = ["dynamis::node::logging", "dynamis::lua::redis"];

/// The state of each statement that has logged.
#[derive(Default)]
pub(super) struct RateLimits(Mutex<HashMap<Identifier, Bucket>>);

impl RateLimits {
    /// Returns `None` if the line must be dropped, and otherwise the number dropped since the statement's last line.
    pub(super) fn admit(&self, statement: &Metadata<'_>) -> Option<u64> {
        // An operator who turns on debug output wants all of it.
        if *statement.level() > Level::INFO || UNLIMITED.iter().any(|module| statement.target().starts_with(module)) {
            return Some(0);
        }
        self.0.lock().entry(statement.callsite()).or_default().admit(Instant::now())
    }
}

#[derive(Default)]
struct Bucket {
    /// When the statement may write a whole burst again.
    full_at: Option<Instant>,
    suppressed: u64,
}

impl Bucket {
    fn admit(&mut self, now: Instant) -> Option<u64> {
        let full_at = self.full_at.map_or(now, |at| at.max(now)) + INTERVAL;
        if full_at > now + BURST * INTERVAL {
            self.suppressed += 1;
            return None;
        }
        self.full_at = Some(full_at);
        Some(std::mem::take(&mut self.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_is_cut_to_one_line_per_interval_and_a_pause_restores_the_burst() {
        let (mut bucket, start) = (Bucket::default(), Instant::now());
        let mut flood =
            |intervals: u32| Vec::from_iter((0..150).filter_map(|_| bucket.admit(start + intervals * INTERVAL)));
        assert_eq!(flood(0), [0; 100]);
        assert_eq!([flood(1), flood(2)], [[50], [149]]);
        assert_eq!(flood(1000).len(), 100);
    }
}
