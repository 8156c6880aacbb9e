//! Runs the requests of one read buffer, from admission to their replies.
//!
//! [`batch`] runs the requests, and [`scheduler`] decides which of them may run together.

pub mod timings;

pub mod scheduler;
pub mod batch;
mod bloom_defaults;
pub mod collection;
pub mod concurrency_limit;
pub mod stream;
pub mod update;
