//! An adaptive concurrency limit for batches that write more than 64 KiB.
//!
//! # Contract
//! - A batch that writes at most [`FREE_BYTES`] never waits and takes no lock.
//! - The limit on concurrent larger batches is between 1 and [`LIMIT_MAX`]. The others wait in arrival order, before
//!   their timeout starts, and nothing more is read from their clients meanwhile.
//! - A batch that takes more than a quarter of the request timeout lowers the limit, unless it is already 1. A batch
//!   that takes less than half of that raises it.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crate::dynamo::message::operation::Operation;
use tokio::sync::{Semaphore, SemaphorePermit};

/// Batches that write at most this many bytes are not limited.
const FREE_BYTES: usize = 64 << 10;

/// The maximum number of concurrent large batches.
const LIMIT_MAX: usize = 16;

/// The initial limit.
const LIMIT_FIRST: usize = 4;

/// Limits the number of concurrent large batches.
#[derive(Debug)]
pub struct LargeWriteLimiter {
    free: Semaphore,
    limit: AtomicUsize,
}

/// The permit for one large batch. Dropping it releases it.
#[derive(Debug)]
pub struct LargeWritePermit<'a> {
    limiter: &'a LargeWriteLimiter,
    permit: SemaphorePermit<'a>,
}

impl Default for LargeWriteLimiter {
    fn default() -> LargeWriteLimiter {
        LargeWriteLimiter { free: Semaphore::new(LIMIT_FIRST), limit: AtomicUsize::new(LIMIT_FIRST) }
    }
}

impl LargeWriteLimiter {
    /// Waits until a batch of this size may start. Returns `None` for a small batch, which needs no permit.
    pub async fn take(&self, written_bytes: usize) -> Option<LargeWritePermit<'_>> {
        if !is_large(written_bytes) {
            return None;
        }
        // Fails only when the semaphore is closed, which it never is.
        let permit = self.free.acquire().await.ok()?;
        Some(LargeWritePermit { limiter: self, permit })
    }

    fn change(&self, change: impl Fn(usize) -> Option<usize>) -> bool {
        self.limit.fetch_update(Ordering::Relaxed, Ordering::Relaxed, change).is_ok()
    }
}

impl LargeWritePermit<'_> {
    /// Releases the permit, and adapts the limit to the share of the request timeout that the batch took.
    pub fn ended(self, took: Duration, request_timeout: Duration) {
        let long = request_timeout / 4;
        if took > long {
            if self.limiter.change(|limit| (limit > 1).then(|| limit - 1)) {
                self.permit.forget();
            }
        } else if took < long / 2 && self.limiter.change(|limit| (limit < LIMIT_MAX).then_some(limit + 1)) {
            self.limiter.free.add_permits(1);
        }
    }
}

/// Whether a batch of this size needs a permit.
pub fn is_large(written_bytes: usize) -> bool {
    written_bytes > FREE_BYTES
}

/// The number of bytes that a batch writes.
pub fn written_bytes(operations: &[Operation]) -> usize {
    operations.iter().map(|operation| operation.kind.written_bytes()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::key::StorageKey;
    use crate::dynamo::message::operation::{Basis, OperationKind, Put};
    use crate::runtime::env::poll_once;
    use bytes::Bytes;

    const TIMEOUT: Duration = Duration::from_secs(1);

    fn batch(bytes: usize) -> Vec<Operation> {
        let key = StorageKey::new(0, &Bytes::from_static(b"k")).unwrap();
        let put = Put { value: Some(Bytes::from(vec![0; bytes])), expiry: None, basis: Basis::Local, id: None };
        let read = Operation::new(key.clone(), OperationKind::Get);
        vec![read, Operation::new(key, OperationKind::Put(put))]
    }

    /// Takes all available permits.
    fn all(limiter: &LargeWriteLimiter) -> Vec<LargeWritePermit<'_>> {
        let large = written_bytes(&batch(FREE_BYTES + 1));
        std::iter::from_fn(|| poll_once(limiter.take(large)).flatten()).collect()
    }

    #[test]
    fn small_batches_never_wait_and_large_ones_take_turns() {
        let limiter = LargeWriteLimiter::default();
        let mut taken = all(&limiter);
        assert_eq!(taken.len(), LIMIT_FIRST);
        let small = poll_once(limiter.take(written_bytes(&batch(FREE_BYTES))));
        assert!(small.is_some_and(|turn| turn.is_none()), "a small batch needs no permit");
        taken.pop();
        assert_eq!(all(&limiter).len(), 1);
    }

    #[test]
    fn slow_batches_lower_the_limit_to_one_and_fast_ones_raise_it_to_the_maximum() {
        let limiter = LargeWriteLimiter::default();
        for _ in 0..3 {
            all(&limiter).into_iter().for_each(|turn| turn.ended(TIMEOUT / 3, TIMEOUT));
        }
        assert_eq!(all(&limiter).len(), 1, "the limit never falls below 1");
        all(&limiter).into_iter().for_each(|turn| turn.ended(TIMEOUT / 6, TIMEOUT));
        assert_eq!(all(&limiter).len(), 1, "a batch of medium duration keeps the limit");
        for _ in 0..6 {
            all(&limiter).into_iter().for_each(|turn| turn.ended(TIMEOUT / 10, TIMEOUT));
        }
        assert_eq!(all(&limiter).len(), LIMIT_MAX);
    }
}
