//! Detects stalled clients that hold a lot of memory while others wait for it.
//!
//! A client has stalled if others are waiting for memory and it has transferred less than [`PROGRESS_BYTES_MIN`] within
//! [`PERIOD`].

use crate::runtime::memory_budget::Memory;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// The period over which a client's progress is measured.
const PERIOD: Duration = Duration::from_secs(10);

/// The minimum that a client must send or receive in each period.
const PROGRESS_BYTES_MIN: u64 = 1 << 20;

/// Tracks the transfer of a large request or reply.
pub(super) struct Progress {
    memory: Arc<Memory>,
    moved_bytes: AtomicU64,
    /// The start of the current period, and the value of `moved_bytes` at that time.
    mark: Mutex<(Instant, u64)>,
}

impl Progress {
    pub(super) fn new(memory: Arc<Memory>) -> Progress {
        Progress { memory, moved_bytes: AtomicU64::new(0), mark: Mutex::new((Instant::now(), 0)) }
    }

    /// Starts a new period. Call it when the client begins to hold a large amount of memory.
    pub(super) fn begin(&self) {
        *self.mark.lock() = (Instant::now(), self.moved_bytes.load(Relaxed));
    }

    /// Records bytes that were sent or received.
    pub(super) fn moved(&self, bytes: usize) {
        self.moved_bytes.fetch_add(bytes as u64, Relaxed);
    }

    /// The total number of bytes recorded.
    pub(super) fn moved_bytes(&self) -> u64 {
        self.moved_bytes.load(Relaxed)
    }

    /// Returns once the client has stalled.
    pub(super) async fn stalled(&self) {
        loop {
            let (since, before) = *self.mark.lock();
            sleep_until(since + PERIOD).await;
            if self.memory.is_wanted() && self.moved_bytes.load(Relaxed) - before < PROGRESS_BYTES_MIN {
                return;
            }
            self.begin();
        }
    }
}
