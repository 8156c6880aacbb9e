//! The status of this process's current and previous saves.

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};

/// The save status that `INFO` and `LASTSAVE` report.
#[derive(Debug, Default)]
pub struct Saves {
    pub running: AtomicBool,
    /// When the last successful save ended, in Unix seconds.
    pub last_s: AtomicU64,
    /// The duration of the last save in seconds, or -1 if there was none.
    pub took_s: AtomicI64,
    pub failed: AtomicBool,
    /// The number of writes that this node had coordinated when the last successful save began.
    pub puts: AtomicU64,
    /// The number of successful saves since startup.
    pub count: AtomicU64,
}

impl Saves {
    /// The initial status of a process that started at `started_s`, in Unix seconds.
    pub fn new(started_s: u64) -> Saves {
        Saves { last_s: AtomicU64::new(started_s), took_s: AtomicI64::new(-1), ..Saves::default() }
    }

    /// Marks a save as running. Returns false if one is already running.
    pub(super) fn begin(&self) -> bool {
        self.running.compare_exchange(false, true, Ordering::AcqRel, Ordering::Acquire).is_ok()
    }

    /// Records the result of a save.
    pub(super) fn end(&self, succeeded: bool, now_s: u64, took_s: u64, puts: u64) {
        self.failed.store(!succeeded, Ordering::Relaxed);
        self.took_s.store(i64::try_from(took_s).unwrap_or(i64::MAX), Ordering::Relaxed);
        if succeeded {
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
    fn saves_are_exclusive_and_only_success_updates_lastsave() {
        let saves = Saves::new(7);
        let status = || (saves.last_s.load(Ordering::Relaxed), saves.failed.load(Ordering::Relaxed));
        assert!(saves.begin() && !saves.begin());
        saves.end(false, 9, 1, 5);
        assert_eq!(status(), (7, true));
        assert!(saves.begin());
        saves.end(true, 11, 2, 6);
        assert_eq!(status(), (11, false));
        assert_eq!((saves.took_s.load(Ordering::Relaxed), saves.count.load(Ordering::Relaxed)), (2, 1));
    }
}
