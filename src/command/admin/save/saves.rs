//! The status of this process's current and previous saves.

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};

/// What is known of the saves of this process.
#[derive(Debug)]
pub struct Saves {
    /// A save runs.
    pub running: AtomicBool,
    /// The Unix second at which the last good one ended.
    pub last_s: AtomicU64,
    /// Whole seconds the last one took; -1: there was none.
    pub took_s: AtomicI64,
    /// The last one failed.
    pub failed: AtomicBool,
    /// Writes this node had coordinated when the last good one began.
    pub puts: AtomicU64,
    /// Good ones since the start.
    pub count: AtomicU64,
}

impl Saves {
    /// None yet; the process started at that Unix second.
    pub fn new(started_s: u64) -> Saves {
        Saves {
            running: AtomicBool::new(false),
            last_s: AtomicU64::new(started_s),
            took_s: AtomicI64::new(-1),
            failed: AtomicBool::new(false),
            puts: AtomicU64::new(0),
            count: AtomicU64::new(0),
        }
    }

    /// Takes the right to run a save; false if one is running.
    pub(super) fn begin(&self) -> bool {
        self.running.compare_exchange(false, true, Ordering::AcqRel, Ordering::Acquire).is_ok()
    }

    /// A save has ended.
    pub(super) fn end(&self, good: bool, now_s: u64, took_s: u64, puts: u64) {
        self.failed.store(!good, Ordering::Relaxed);
        self.took_s.store(i64::try_from(took_s).unwrap_or(i64::MAX), Ordering::Relaxed);
        if good {
            self.last_s.store(now_s, Ordering::Relaxed);
            self.puts.store(puts, Ordering::Relaxed);
            self.count.fetch_add(1, Ordering::Relaxed);
        }
        self.running.store(false, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_save_runs_at_a_time_and_a_failed_one_is_not_the_last() {
        let saves = Saves::new(7);
        let told = || (saves.last_s.load(Ordering::Relaxed), saves.failed.load(Ordering::Relaxed));
        assert!(saves.begin() && !saves.begin());
        saves.end(false, 9, 1, 5);
        assert_eq!(told(), (7, true));
        assert!(saves.begin());
        saves.end(true, 11, 2, 6);
        assert_eq!(told(), (11, false));
        assert_eq!((saves.took_s.load(Ordering::Relaxed), saves.count.load(Ordering::Relaxed)), (2, 1));
    }
}
