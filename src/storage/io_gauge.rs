//! Shows a watchdog whether a thread is still in the same disk operation, without a lock or a clock reading.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Numbers a series of operations that run one at a time. The number is odd while one of them is unfinished.
#[derive(Debug, Default)]
pub struct IoGauge(AtomicU64);

impl IoGauge {
    /// Starts an operation, unless one is unfinished.
    pub fn begin(&self) {
        self.0.fetch_or(1, Relaxed);
    }

    /// Finishes the operation.
    pub fn end(&self) {
        self.0.store((self.0.load(Relaxed) | 1) + 1, Relaxed);
    }

    /// Runs one operation.
    pub fn during<T>(&self, operation: impl FnOnce() -> T) -> T {
        self.begin();
        let result = operation();
        self.end();
        result
    }

    /// The number of the unfinished operation, if there is one.
    pub fn unfinished(&self) -> Option<u64> {
        Some(self.0.load(Relaxed)).filter(|number| number % 2 == 1)
    }
}
