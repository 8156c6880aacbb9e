//! Write stalls: limits how long commits wait when the engine's memtables are full because the disk has fallen behind.
//!
//! # Contract
//! - A commit waits at most for the time given to [`WriteStall::set_limit`], then fails without writing anything. While
//!   the memtables stay full, later commits fail immediately and edits are refused, so that clients get a quick error
//!   instead of a pointless wait.
//! - Writes are accepted again as soon as the engine has capacity.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use crate::runtime::env::Instant;
use crate::storage::engine::Engine;
use crate::storage::error::StorageError;

/// How often a stalled commit checks whether the engine has capacity.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The time limit and the counters of write stalls.
pub(super) struct WriteStall {
    limit_ms: AtomicU64,
    /// Whether the last commit timed out while waiting.
    timed_out: AtomicBool,
    stalls: AtomicU64,
    stalled_us: AtomicU64,
}

impl WriteStall {
    pub(super) fn new(limit: Duration) -> WriteStall {
        let limit_ms = AtomicU64::new(limit.as_millis() as u64);
        let (stalls, stalled_us) = (AtomicU64::new(0), AtomicU64::new(0));
        WriteStall { limit_ms, timed_out: AtomicBool::new(false), stalls, stalled_us }
    }

    /// Sets how long a commit may wait.
    pub(super) fn set_limit(&self, limit: Duration) {
        self.limit_ms.store(limit.as_millis() as u64, Ordering::Relaxed);
    }

    /// Waits until the engine has capacity for a commit. Cheap if it already has.
    pub(super) fn wait(&self, engine: &dyn Engine) -> Result<(), StorageError> {
        if !engine.is_full() {
            self.timed_out.store(false, Ordering::Relaxed);
            return Ok(());
        }
        self.check(engine)?;
        self.stalls.fetch_add(1, Ordering::Relaxed);
        let begun = Instant::now();
        while engine.is_full() && begun.elapsed().as_millis() < u128::from(self.limit_ms.load(Ordering::Relaxed)) {
            std::thread::sleep(POLL_INTERVAL);
        }
        self.stalled_us.fetch_add(begun.elapsed().as_micros() as u64, Ordering::Relaxed);
        let timed_out = engine.is_full();
        if timed_out {
            tracing::warn!(
                "the disk cannot keep up with writes: they are refused until it has caught up; use a faster disk, \
                 add nodes or reduce the write rate"
            );
        }
        self.timed_out.store(timed_out, Ordering::Relaxed);
        self.check(engine)
    }

    /// Fails if the last commit timed out and the engine is still full.
    pub(super) fn check(&self, engine: &dyn Engine) -> Result<(), StorageError> {
        match self.timed_out.load(Ordering::Relaxed) && engine.is_full() {
            true => Err(StorageError::Stalled { waited_ms: self.limit_ms.load(Ordering::Relaxed) }),
            false => Ok(()),
        }
    }

    /// Returns the number of stalled commits and their total wait in microseconds.
    pub(super) fn stats(&self) -> (u64, u64) {
        (self.stalls.load(Ordering::Relaxed), self.stalled_us.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::commit::store::tests::GatedEngine;

    #[test]
    fn after_a_stall_times_out_later_commits_fail_immediately() {
        let (engine, stall) = (GatedEngine::default(), WriteStall::new(Duration::from_millis(20)));
        assert_eq!((stall.wait(&engine), stall.stats()), (Ok(()), (0, 0)));
        engine.is_full.store(true, Ordering::Relaxed);
        assert_eq!(stall.check(&engine), Ok(()), "no write has waited yet");
        let stalled = Err(StorageError::Stalled { waited_ms: 20 });
        assert_eq!(stall.wait(&engine), stalled);
        let (stalls, stalled_us) = stall.stats();
        assert!(stalls == 1 && stalled_us >= 20_000);
        assert_eq!((stall.wait(&engine), stall.check(&engine), stall.stats().0), (stalled.clone(), stalled, 1));
        engine.is_full.store(false, Ordering::Relaxed);
        assert_eq!((stall.check(&engine), stall.wait(&engine), stall.check(&engine)), (Ok(()), Ok(()), Ok(())));
    }
}
