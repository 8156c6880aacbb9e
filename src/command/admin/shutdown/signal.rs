//! The shutdown signal. `SHUTDOWN` sets it, and the task that stops the node waits for it.

use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::Notify;

/// A flag that requests a shutdown and can be awaited.
#[derive(Debug, Default)]
pub struct Shutdown {
    asked: AtomicBool,
    wake: Notify,
}

impl Shutdown {
    /// Asks the node to stop.
    pub fn ask(&self) {
        self.asked.store(true, Ordering::Release);
        self.wake.notify_one();
    }

    /// Whether a shutdown has been requested.
    pub fn is_asked(&self) -> bool {
        self.asked.load(Ordering::Acquire)
    }

    /// Waits for a shutdown request, or returns immediately if there already was one. Only one task may wait at a time.
    pub async fn asked(&self) {
        while !self.is_asked() {
            self.wake.notified().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn request_before_the_wait_is_not_lost() {
        let shutdown = Shutdown::default();
        assert!(!shutdown.is_asked());
        shutdown.ask();
        shutdown.asked().await;
    }
}
