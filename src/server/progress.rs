//! Detects stalled clients that hold a lot of memory while others wait for it.
//!
//! A client has stalled if others are waiting for memory and it has transferred less than [`LEAST_BYTES`] within
//! [`PERIOD`].

use crate::runtime::memory_budget::Memory;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// How long a client is watched before it is judged.
const PERIOD: Duration = Duration::from_secs(10);

/// What it must have sent or taken by then, in bytes.
const LEAST_BYTES: u64 = 1 << 20;

/// See the module.
pub(super) struct Progress {
    memory: Arc<Memory>,
    moved_bytes: AtomicU64,
    /// Since when it is watched, and what had been moved then.
    mark: Mutex<(Instant, u64)>,
}

impl Progress {
    pub(super) fn new(memory: Arc<Memory>) -> Progress {
        Progress { memory, moved_bytes: AtomicU64::new(0), mark: Mutex::new((Instant::now(), 0)) }
    }

    /// From now on the client holds much.
    pub(super) fn begin(&self) {
        *self.mark.lock() = (Instant::now(), self.moved_bytes.load(Relaxed));
    }

    /// So many bytes came or went.
    pub(super) fn moved(&self, bytes: usize) {
        self.moved_bytes.fetch_add(bytes as u64, Relaxed);
    }

    /// How many bytes have come or gone.
    pub(super) fn moved_bytes(&self) -> u64 {
        self.moved_bytes.load(Relaxed)
    }

    /// Ends when the client has stalled.
    pub(super) async fn stalled(&self) {
        loop {
            let (since, before) = *self.mark.lock();
            sleep_until(since + PERIOD).await;
            if self.memory.is_wanted() && self.moved_bytes.load(Relaxed) - before < LEAST_BYTES {
                return;
            }
            self.begin();
        }
    }
}
