//! The rate limit that all threads of a subcommand share: the lower of `--rate` and the nodes' background budget.

use parking_lot::Mutex;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

/// How far the work may run ahead of its rate before it sleeps.
const BURST: Duration = Duration::from_millis(50);

pub struct Pace {
    bytes_per_s_max: u64,
    budget: AtomicU64,
    /// The time at which the bytes taken so far will be within the rate limit.
    paid_at: Mutex<Instant>,
}

impl Pace {
    pub fn new(bytes_per_s_max: u64) -> Pace {
        Pace { bytes_per_s_max, budget: AtomicU64::new(u64::MAX), paid_at: Mutex::new(Instant::now()) }
    }

    /// Applies the budget that a node has reported, in bytes per second.
    pub fn set_budget(&self, budget: u64) {
        self.budget.store(budget, Relaxed);
    }

    /// Waits until the rate allows `bytes` more.
    pub fn take(&self, bytes: usize) {
        let (now, rate) = (Instant::now(), self.bytes_per_s_max.min(self.budget.load(Relaxed)).max(1));
        let debt = {
            let mut paid_at = self.paid_at.lock();
            *paid_at = now.max(*paid_at) + Duration::from_secs_f64(bytes as f64 / rate as f64);
            *paid_at - now
        };
        if debt > BURST {
            std::thread::sleep(debt - BURST / 2);
        }
    }
}
