//! Waits for a condition by polling it.

use std::time::{Duration, Instant};

/// The polling interval.
pub const LOOK_EVERY: Duration = Duration::from_millis(15);

/// Polls until `poll` returns a value. Panics after `seconds`, with `what` in the message.
pub fn found<T>(what: &str, seconds: u64, mut poll: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + Duration::from_secs(seconds);
    loop {
        if let Some(value) = poll() {
            return value;
        }
        assert!(Instant::now() < deadline, "timed out after {seconds} s waiting until {what}");
        std::thread::sleep(LOOK_EVERY);
    }
}

/// Polls until `poll` returns true. Panics after `seconds`, with `what` in the message.
pub fn until(what: &str, seconds: u64, mut poll: impl FnMut() -> bool) {
    found(what, seconds, || poll().then_some(()));
}
