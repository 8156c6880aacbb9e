//! Limits the work that requests start on other threads, however many clients or frames there are.
//!
//! # Contract
//! - Work keeps its thread's slot until it ends, even if the caller has gone. Work that has not started by then never
//!   starts.
//! - Work starts in the order of arrival. It must not wait for other work under the same limit, so a slot always becomes
//!   free, unless the disk hangs.

use crate::runtime::env::spawn_blocking;
use crate::runtime::memory_budget::policy::Lane;
use crate::runtime::memory_budget::{BUDGETED_BYTES_MIN, Memory, Share};
use std::sync::{Arc, OnceLock};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinError;

/// The maximum number of threads for [`LargeWork`].
const LARGE_THREADS_MAX: usize = 16;

/// Only [`HUGE_THREADS_MAX`] of them may hold this much memory.
const HUGE_BYTES_MIN: usize = 4 << 20;
const HUGE_THREADS_MAX: usize = 2;

/// A limit on the number of threads that do one kind of work.
pub struct ThreadLimit(Arc<Semaphore>);

impl ThreadLimit {
    pub fn new(threads_max: usize) -> ThreadLimit {
        ThreadLimit(Arc::new(Semaphore::new(threads_max)))
    }

    async fn slot(&self) -> OwnedSemaphorePermit {
        self.0.clone().acquire_owned().await.expect("the semaphore is never closed")
    }

    /// Does some work on a thread that may block. Fails if the work panics, or the node stops.
    pub async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Result<T, JoinError> {
        let slot = self.slot().await;
        spawn_blocking(move || (work(), slot).0).await
    }
}

/// The threads that process large values and whole collections.
pub struct LargeWork {
    all: ThreadLimit,
    huge: ThreadLimit,
    memory: OnceLock<Arc<Memory>>,
}

impl Default for LargeWork {
    fn default() -> LargeWork {
        let (all, huge) = (ThreadLimit::new(LARGE_THREADS_MAX), ThreadLimit::new(HUGE_THREADS_MAX));
        LargeWork { all, huge, memory: OnceLock::new() }
    }
}

impl LargeWork {
    /// Sets the budget against which the work counts. Only the first call has an effect.
    pub fn charge_to(&self, memory: Arc<Memory>) {
        let _ = self.memory.set(memory);
    }

    /// Counts memory against the budget until the result is dropped, for work that already has its thread.
    pub fn charge(&self, bytes: usize) -> Option<Share> {
        let memory = self.memory.get().filter(|_| bytes >= BUDGETED_BYTES_MIN)?;
        Some(memory.holder(Lane::Replica).take(bytes as u64))
    }

    /// Like [`ThreadLimit::run`]. `bytes` is the memory that the work will hold, and that nothing else has reserved.
    pub async fn run<T: Send + 'static>(
        &self,
        bytes: usize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, JoinError> {
        let huge = if bytes >= HUGE_BYTES_MIN { Some(self.huge.slot().await) } else { None };
        let memory = self.memory.get().filter(|_| bytes >= BUDGETED_BYTES_MIN).cloned();
        let charged = move || {
            let _held = (huge, memory.map(|memory| memory.holder(Lane::Replica).take(bytes as u64)));
            work()
        };
        self.all.run(charged).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc::channel;
    use std::time::Duration;
    use tokio::time::{sleep, timeout};

    const SOON: Duration = Duration::from_millis(20);
    const IN_THE_END: Duration = Duration::from_secs(10);

    #[tokio::test]
    async fn abandoned_work_keeps_its_slot_until_it_ends() {
        let (limit, mut ends) = (ThreadLimit::new(4), Vec::new());
        for _ in 0..4 {
            let (end, ended) = channel::<()>();
            ends.push(end);
            assert!(timeout(SOON, limit.run(move || ended.recv())).await.is_err(), "the caller times out");
        }
        assert!(timeout(SOON, limit.run(|| ())).await.is_err(), "all slots are taken");
        drop(ends.pop());
        assert!(timeout(IN_THE_END, limit.run(|| ())).await.is_ok());
    }

    #[tokio::test]
    async fn huge_work_counts_against_the_budget_and_delays_only_other_huge_work() {
        let (work, memory, mut ends) = (LargeWork::default(), Memory::new(1 << 30), Vec::new());
        work.charge_to(memory.clone());
        for _ in 0..HUGE_THREADS_MAX {
            let (end, ended) = channel::<()>();
            ends.push(end);
            assert!(timeout(SOON, work.run(HUGE_BYTES_MIN, move || ended.recv())).await.is_err());
        }
        let charged = async {
            while memory.stats().used_bytes != (HUGE_THREADS_MAX * HUGE_BYTES_MIN) as u64 {
                sleep(SOON).await;
            }
        };
        assert!(timeout(IN_THE_END, charged).await.is_ok());
        assert!(timeout(SOON, work.run(HUGE_BYTES_MIN, || ())).await.is_err());
        assert!(timeout(IN_THE_END, work.run(HUGE_BYTES_MIN - 1, || ())).await.is_ok());
        drop(ends.pop());
        assert!(timeout(IN_THE_END, work.run(HUGE_BYTES_MIN, || ())).await.is_ok());
    }
}
