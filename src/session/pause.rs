//! `CLIENT PAUSE`: delays clients' commands for a given time.
//!
//! # Contract
//! - As in Redis, a second pause can make an active pause stricter or longer, but never weaker or shorter.
//! - [`Pause::is_on`] costs one relaxed load when no pause is active.
//! - Each node has its own state and timer, and forgets them when it restarts.

use parking_lot::Mutex;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

/// Longer pauses are clamped to this duration.
const PAUSE_MAX: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// The commands that a pause delays.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Held {
    /// Commands that may change something.
    Writes = 1,
    /// Every command.
    All = 2,
}

/// The node's pause, if there is one.
#[derive(Debug, Default)]
pub struct Pause {
    /// The current [`Held`] value, or 0 without a pause. It may be stale, so confirm a nonzero value in `state`.
    hint: AtomicU8,
    state: Mutex<Option<(Held, Instant)>>,
    lifted: Notify,
}

impl Pause {
    /// Pauses commands for `time`.
    pub fn begin(&self, held: Held, now: Instant, time: Duration) {
        let until = now + time.min(PAUSE_MAX);
        let mut state = self.state.lock();
        let longer = match *state {
            Some((before, end)) if end > now => (before.max(held), end.max(until)),
            _ => (held, until),
        };
        *state = Some(longer);
        self.hint.store(longer.0 as u8, Ordering::Relaxed);
    }

    /// Ends the pause and wakes the waiting clients.
    pub fn end(&self) {
        *self.state.lock() = None;
        self.hint.store(0, Ordering::Relaxed);
        self.lifted.notify_waiters();
    }

    /// A cheap check for a pause. It may return true for a pause that has already expired.
    pub fn is_on(&self) -> bool {
        self.hint.load(Ordering::Relaxed) != 0
    }

    /// Whether a command would have to wait now.
    pub fn holds(&self, writes: bool) -> bool {
        self.until(writes, Instant::now()).is_some()
    }

    /// Returns the time until which a command must wait, or `None` if it may run.
    fn until(&self, writes: bool, now: Instant) -> Option<Instant> {
        if !self.is_on() {
            return None;
        }
        let mut state = self.state.lock();
        match *state {
            Some((held, until)) if until > now => (writes || held == Held::All).then_some(until),
            _ => {
                *state = None;
                self.hint.store(0, Ordering::Relaxed);
                None
            }
        }
    }

    /// Waits until a command may run.
    pub async fn over(&self, writes: bool) {
        loop {
            let lifted = self.lifted.notified();
            tokio::pin!(lifted);
            lifted.as_mut().enable();
            let Some(until) = self.until(writes, Instant::now()) else { return };
            // The pause may be extended in the meantime, so the loop checks again.
            let _ = timeout_at(until, lifted).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn a_second_pause_never_weakens_or_shortens_the_first() {
        let (pause, now) = (Pause::default(), Instant::now());
        assert_eq!(pause.until(true, now), None);
        pause.begin(Held::Writes, now, ms(100));
        assert_eq!((pause.until(true, now), pause.until(false, now)), (Some(now + ms(100)), None));
        pause.begin(Held::All, now, ms(50));
        assert_eq!(pause.until(false, now), Some(now + ms(100)));
        pause.begin(Held::Writes, now, ms(200));
        assert_eq!(pause.until(false, now + ms(199)), Some(now + ms(200)));
        assert_eq!(pause.until(true, now + ms(200)), None);
        assert!(!pause.is_on(), "the first check after expiry clears the hint");
        pause.begin(Held::All, now, ms(10));
        pause.begin(Held::Writes, now + ms(10), ms(10));
        assert_eq!(pause.until(false, now + ms(11)), None, "an expired pause has no effect");
        pause.begin(Held::All, now, Duration::MAX);
        pause.end();
        assert_eq!(pause.until(true, now), None);
    }

    #[tokio::test]
    async fn waiter_resumes_when_the_pause_expires_or_is_lifted() {
        let pause = Arc::new(Pause::default());
        let begun = Instant::now();
        pause.begin(Held::Writes, begun, ms(20));
        pause.over(false).await;
        pause.over(true).await;
        assert!(begun.elapsed() >= ms(20), "the waiter resumed after only {:?}", begun.elapsed());
        pause.begin(Held::All, Instant::now(), ms(100_000));
        let waiting = tokio::spawn({
            let pause = pause.clone();
            async move { pause.over(false).await }
        });
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished());
        pause.end();
        waiting.await.unwrap();
        assert!(begun.elapsed() < ms(50_000));
    }
}
