//! Operator controls for one kind of background work: a pause that expires automatically, and a separate rate limit.
//!
//! # Contract
//! - A pause delays new work but never interrupts work in progress ([`Steering::allowed`]), so a paused task holds
//!   nothing that others need.
//! - The task's own limit applies before the shared budget, so that a slow task does not delay the others.
//! - Pauses and limits do not survive a restart.

use crate::runtime::throttle::aimd::{RateLimit, Settings};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

/// A background task's progress, rate limit and pause.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TaskStats {
    /// Bytes moved so far.
    pub bytes: u64,
    /// The task's own rate limit, or 0 if it has none.
    pub bytes_per_s_max: u64,
    /// The remaining time of its pause, if it is paused.
    pub pause_left: Option<Duration>,
}

#[derive(Default)]
pub(super) struct Steering {
    bytes: AtomicU64,
    bytes_per_s_max: AtomicU64,
    /// Callers hold this lock while they wait, so they are served in arrival order.
    limit: tokio::sync::Mutex<Option<RateLimit>>,
    paused_until: watch::Sender<Option<Instant>>,
}

impl Steering {
    /// Pauses the task for the given time. `None` resumes it.
    pub fn pause(&self, pause: Option<Duration>) {
        self.paused_until.send_replace(pause.map(|pause| Instant::now() + pause));
    }

    fn paused_until(&self) -> Option<Instant> {
        self.paused_until.borrow().filter(|until| *until > Instant::now())
    }

    pub fn is_paused(&self) -> bool {
        self.paused_until().is_some()
    }

    /// Waits until the task is not paused.
    pub async fn allowed(&self) {
        while let Some(until) = self.paused_until() {
            let mut changes = self.paused_until.subscribe();
            tokio::select! {
                biased;
                () = sleep_until(until) => {}
                // This cannot fail, because `self` owns the sender.
                _ = changes.changed() => {}
            }
        }
    }

    /// Sets the task's rate limit. Zero removes it.
    pub fn set_limit(&self, bytes_per_s: u64) {
        self.bytes_per_s_max.store(bytes_per_s, Ordering::Relaxed);
    }

    /// Counts `bytes`, and waits until the task's own limit allows them. `now_ms` returns the current time.
    pub async fn take(&self, bytes: u64, now_ms: impl Fn() -> u64) {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        if self.bytes_per_s_max.load(Ordering::Relaxed) == 0 {
            return;
        }
        let mut limit = self.limit.lock().await;
        loop {
            let most = self.bytes_per_s_max.load(Ordering::Relaxed);
            if most == 0 {
                *limit = None;
                return;
            }
            let current = limit.take().filter(|limit| limit.bytes_per_s_max() == most);
            let fresh = || RateLimit::new(Settings { target_us: u64::MAX, bytes_per_s_max: most }, now_ms());
            match limit.insert(current.unwrap_or_else(fresh)).take(bytes, now_ms()) {
                0 => return,
                wait_ms => sleep(Duration::from_millis(wait_ms)).await,
            }
        }
    }

    pub fn stats(&self) -> TaskStats {
        TaskStats {
            bytes: self.bytes.load(Ordering::Relaxed),
            bytes_per_s_max: self.bytes_per_s_max.load(Ordering::Relaxed),
            pause_left: self.paused_until().map(|until| until - Instant::now()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn pause_ends_on_expiry_or_resume() {
        let steering = Steering::default();
        steering.allowed().await;
        let begun = Instant::now();
        steering.pause(Some(Duration::from_millis(20)));
        steering.allowed().await;
        assert!(begun.elapsed().as_millis() >= 20);
        assert_eq!((steering.is_paused(), steering.stats().pause_left), (false, None));
        steering.pause(Some(Duration::from_secs(3600)));
        assert!(steering.is_paused() && steering.stats().pause_left.is_some());
        tokio::join!(steering.allowed(), async {
            tokio::task::yield_now().await;
            steering.pause(None);
        });
    }

    #[tokio::test]
    async fn task_limit_applies_until_it_is_removed() {
        let (steering, begun) = (Steering::default(), Instant::now());
        let now_ms = || begun.elapsed().as_millis() as u64;
        steering.take(1 << 40, now_ms).await;
        steering.set_limit(100_000);
        for _ in 0..5 {
            steering.take(2000, now_ms).await;
        }
        assert!(now_ms() >= 79, "the first one overdraws, the others wait: {}", now_ms());
        steering.set_limit(0);
        steering.take(1 << 40, now_ms).await;
        assert_eq!(steering.stats().bytes, (2 << 40) + 10_000);
    }
}
