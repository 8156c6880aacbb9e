//! The state that eviction shares with client connections: its counter, the access table, and the delay of writes.

use crate::dynamo::eviction::accesses::Accesses;
use parking_lot::Mutex;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// The longest delay of one batch of writes.
const DELAY_MAX: Duration = Duration::from_secs(1);

/// The state that eviction shares with clients.
#[derive(Default)]
pub struct Eviction {
    /// The keys that this node has evicted.
    pub evicted: AtomicU64,
    /// The keys that this node's clients have used.
    pub accesses: Accesses,
    /// The bytes per second that clients may write; 0 stands for no limit.
    pub(super) write_rate: AtomicU64,
    /// The time by which the writes so far would have finished at `write_rate`.
    paid_at: Mutex<Option<Instant>>,
}

impl Eviction {
    /// Whether writes have to be [delayed](Eviction::delay).
    #[inline]
    pub fn is_behind(&self) -> bool {
        self.write_rate.load(Relaxed) > 0
    }

    /// Waits until a client may write this many bytes.
    pub async fn delay(&self, bytes: usize) {
        let (now, rate) = (Instant::now(), self.write_rate.load(Relaxed));
        let until = {
            let mut paid_at = self.paid_at.lock();
            let cost = if rate == 0 { Duration::ZERO } else { Duration::from_secs_f64(bytes as f64 / rate as f64) };
            let until = (paid_at.map_or(now, |at| at.max(now)) + cost).min(now + DELAY_MAX);
            *paid_at.insert(until)
        };
        // A timer takes at least a millisecond, which would be a far lower limit for small writes.
        if until > now + Duration::from_millis(2) {
            sleep_until(until).await;
        }
    }
}
