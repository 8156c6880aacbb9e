//! A concurrency limit for scans of this node's own keys. It holds however many clients request scans and then
//! disconnect.
//!
//! # Contract
//! [`LocalScans::run`] keeps its slot until the work ends, even if the caller has gone. Work that has not started by
//! then never starts.

use crate::runtime::env::spawn_blocking;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// The maximum number of concurrent scans.
const LOCAL_SCANS_MAX: usize = 4;

/// Limits the number of concurrent scans of this node's keys.
pub struct LocalScans(Arc<Semaphore>);

impl Default for LocalScans {
    fn default() -> LocalScans {
        LocalScans(Arc::new(Semaphore::new(LOCAL_SCANS_MAX)))
    }
}

impl LocalScans {
    /// Does some work on a thread that may block; `None` if it panicked.
    pub async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        // Fails only when the semaphore is closed, which it never is.
        let place = self.0.clone().acquire_owned().await.ok()?;
        let look = move || {
            let _place = place;
            work()
        };
        spawn_blocking(look).await.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc::channel;
    use std::time::Duration;
    use tokio::time::timeout;

    #[tokio::test]
    async fn abandoned_work_keeps_its_slot_until_it_ends() {
        let (local_scans, soon) = (LocalScans::default(), Duration::from_millis(20));
        let mut ends = Vec::new();
        for _ in 0..LOCAL_SCANS_MAX {
            let (end, ended) = channel::<()>();
            ends.push(end);
            assert!(timeout(soon, local_scans.run(move || ended.recv())).await.is_err(), "the caller times out");
        }
        assert!(timeout(soon, local_scans.run(|| ())).await.is_err(), "all slots are taken");
        drop(ends.pop());
        assert!(timeout(Duration::from_secs(10), local_scans.run(|| ())).await.is_ok());
    }
}
