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

/// The most in a connection's first batch, before anything is known of its replies.
const BATCH_REQUESTS_FIRST: usize = 128;

/// Once a batch's requests have so many bytes, it is full: more would only take longer than a request may.
pub const BATCH_BYTES_MAX: usize = 1024 * 1024;

/// Replies of one batch beyond so many bytes make the next batch smaller.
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
    /// The most requests of the next batch; at least 1.
    pub fn requests(&self) -> usize {
        self.requests
    }

    /// A batch of so many requests had replies of so many bytes.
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
    fn large_replies_make_small_batches_and_small_ones_large_again() {
        let mut batch_limit = BatchLimit::default();
        assert_eq!(batch_limit.requests(), BATCH_REQUESTS_FIRST, "a stranger's first reads may all be of large values");
        batch_limit.replied(1024, 1024 << 20);
        assert_eq!(batch_limit.requests(), 8);
        batch_limit.replied(8, 8 << 30);
        assert_eq!(batch_limit.requests(), 1);
        (0..20).for_each(|_| batch_limit.replied(1, 5));
        assert_eq!(batch_limit.requests(), BATCH_REQUESTS_MAX);
    }
}
