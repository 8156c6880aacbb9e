//! The shutdown signal. `SHUTDOWN` sets it, and the task that stops the node waits for it.

use tokio::sync::SetOnce;

/// A flag that requests a shutdown and can be awaited.
#[derive(Debug, Default)]
pub struct Shutdown(SetOnce<()>);

impl Shutdown {
    /// Asks the node to stop.
    pub fn ask(&self) {
        let _ = self.0.set(());
    }

    /// Whether a shutdown has been requested.
    pub fn is_asked(&self) -> bool {
        self.0.initialized()
    }

    /// Waits for a shutdown request, or returns immediately if there already was one.
    pub async fn asked(&self) {
        self.0.wait().await;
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
