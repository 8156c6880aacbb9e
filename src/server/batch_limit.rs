//! The batch limit, which bounds how many requests one connection processes at once.
//!
//! # Contract
//! - A batch has at most [`BatchLimit::requests`] requests, with at most [`BATCH_BYTES_MAX`] bytes in total.
//! - After a batch with large replies, the following batches are smaller.
//! - The large values that a batch holds are bounded separately, as they are read
//!   ([`ReadBudget`](crate::coordinator::request::read_budget::ReadBudget)), so large values elsewhere never slow down
//!   a pipeline of small ones.

/// The most requests in one batch.
pub const BATCH_REQUESTS_MAX: usize = 1024;

/// The limit for a connection's first batch, when the size of its replies is still unknown.
const BATCH_REQUESTS_FIRST: usize = 128;

/// A batch is full once its requests reach this size. A larger one could exceed the request timeout.
pub const BATCH_BYTES_MAX: usize = 1024 * 1024;

/// If a batch's replies exceed this size, the next batch is smaller.
const REPLY_BYTES_USUAL: usize = 8 * 1024 * 1024;

/// How many requests the next batch may take.
#[derive(Debug)]
pub struct BatchLimit {
    requests: usize,
}

impl Default for BatchLimit {
    fn default() -> BatchLimit {
        BatchLimit { requests: BATCH_REQUESTS_FIRST }
    }
}

impl BatchLimit {
    /// The maximum number of requests in the next batch, which is at least 1.
    pub fn requests(&self) -> usize {
        self.requests
    }

    /// Adjusts the limit after a batch of `requests` requests produced `bytes` bytes of replies.
    pub fn replied(&mut self, requests: usize, bytes: usize) {
        self.requests = if bytes > REPLY_BYTES_USUAL {
            let fitting = (requests as u128 * REPLY_BYTES_USUAL as u128 / bytes as u128) as usize;
            fitting.clamp(1, BATCH_REQUESTS_MAX)
        } else {
            (self.requests * 2).min(BATCH_REQUESTS_MAX)
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_limit_shrinks_after_large_replies_and_then_recovers() {
        let mut batch_limit = BatchLimit::default();
        assert_eq!(batch_limit.requests(), BATCH_REQUESTS_FIRST, "a new client may read only large values");
        batch_limit.replied(1024, 1024 << 20);
        assert_eq!(batch_limit.requests(), 8);
        batch_limit.replied(8, 8 << 30);
        assert_eq!(batch_limit.requests(), 1);
        (0..20).for_each(|_| batch_limit.replied(1, 5));
        assert_eq!(batch_limit.requests(), BATCH_REQUESTS_MAX);
    }
}
