//! The shutdown signal. `SHUTDOWN` sets it, and the task that stops the node waits for it.

use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::Notify;

/// See the module.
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

    /// Whether it was asked to.
    pub fn is_asked(&self) -> bool {
        self.asked.load(Ordering::Acquire)
    }

    /// Ends when it was asked to stop, also before this call. One may wait here at a time.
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
    async fn who_asks_early_is_heard() {
        let shutdown = Shutdown::default();
        assert!(!shutdown.is_asked());
        shutdown.ask();
        shutdown.asked().await;
    }
}
