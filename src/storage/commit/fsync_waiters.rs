//! The batches that are in the log, but whose outcomes wait for an fsync.
//!
//! Their bytes still count as queued, which bounds their number.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;

use super::queue::Completion;
use super::settings::Committed;
use super::shared::Shared;
use crate::runtime::env::Instant;
use crate::storage::error::StorageError;

/// A batch that waits for an fsync.
pub(super) struct Waiter {
    /// The engine batch that has to be durable.
    pub number: u64,
    pub bytes: u64,
    pub since: Instant,
    /// When an fsync has to start for this batch.
    pub due: Instant,
    pub done: Completion,
}

/// The waiting batches, in the order of the log.
#[derive(Default)]
pub(super) struct FsyncWaiters(VecDeque<Waiter>);

impl FsyncWaiters {
    pub(super) fn push(&mut self, waiter: Waiter) {
        self.0.push_back(waiter);
    }

    /// When the next fsync has to start, or `None` if no batch is waiting.
    pub(super) fn due(&self) -> Option<Instant> {
        self.0.iter().map(|waiter| waiter.due).min()
    }

    /// Queues the outcomes of the batches up to engine batch `number`, which is now durable.
    pub(super) fn complete(&mut self, shared: &Shared, number: u64) {
        let (count, now) = (self.0.partition_point(|waiter| waiter.number <= number), Instant::now());
        self.release(shared, count, |waiter| {
            Ok(Committed { durable: true, number: waiter.number, fsync_us: (now - waiter.since).as_micros() as u64 })
        });
    }

    /// Fails all batches. That includes those written during a failed fsync, because the log may have a gap before them.
    pub(super) fn fail(&mut self, shared: &Shared, error: &StorageError) {
        if self.0.iter().any(|waiter| waiter.bytes > 0) {
            shared.counters.losses.fetch_add(1, Ordering::Release);
            shared.counters.failures.fetch_add(1, Ordering::Release);
        }
        // The writes are readable, so the error must not claim that nothing has changed.
        self.release(shared, self.0.len(), |waiter| match error.is_in_doubt() || waiter.bytes == 0 {
            true => Err(error.clone()),
            false => Err(StorageError::Write { why: "the log could not be fsynced".to_owned() }),
        });
    }

    fn release(&mut self, shared: &Shared, count: usize, outcome: impl Fn(&Waiter) -> Result<Committed, StorageError>) {
        shared.dequeued(self.0.range(..count).map(|waiter| waiter.bytes).sum());
        shared.outcomes.add(self.0.drain(..count).map(|waiter| {
            let outcome = outcome(&waiter);
            (waiter.done, outcome)
        }));
    }
}
