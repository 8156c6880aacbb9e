//! Detects pauses of the whole machine. A virtual machine is occasionally descheduled for tens of milliseconds.
//!
//! A thread with the highest priority reads the clock every millisecond. If it wakes late, no other thread was running
//! either.

use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// A sleep that lasts longer than this is not ordinary timer jitter.
const LATE: Duration = Duration::from_millis(4);

/// The start and end of each detected pause.
#[derive(Clone, Default)]
pub struct Standstills(Arc<Mutex<Vec<(Instant, Instant)>>>);

impl Standstills {
    /// Starts a thread that runs until the process ends. Without real-time priority, it warns and detects nothing.
    pub fn watch() -> Standstills {
        let standstills = Standstills::default();
        let seen = standstills.clone();
        std::thread::spawn(move || {
            if !set_real_time_priority() {
                eprintln!(
                    "no real-time priority (chrt, root): times in which the machine stood still are not told apart"
                );
                return;
            }
            loop {
                let from = Instant::now();
                std::thread::sleep(POLL_INTERVAL);
                let to = Instant::now();
                if to - from > LATE {
                    seen.0.lock().expect("the lock is not poisoned").push((from + POLL_INTERVAL, to));
                }
            }
        });
        standstills
    }

    /// Returns how long the machine was paused between two moments.
    pub fn within(&self, from: Instant, to: Instant) -> Duration {
        let seen = self.0.lock().expect("the lock is not poisoned");
        seen.iter().map(|(begun, ended)| (*ended).min(to).saturating_duration_since((*begun).max(from))).sum()
    }
}

/// Gives the calling thread a real-time priority.
fn set_real_time_priority() -> bool {
    let thread = rustix::thread::gettid().as_raw_nonzero().to_string();
    let ranked = Command::new("chrt").args(["--fifo", "--pid", "50", &thread]).stderr(Stdio::null()).status();
    ranked.is_ok_and(|status| status.success())
}
