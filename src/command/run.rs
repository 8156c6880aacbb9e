//! Runs the requests of one read buffer, from admission to their replies.
//!
//! [`batch`] runs the requests, and [`scheduler`] decides which of them may run together. [`watch_guard`] makes the
//! first write to a watched key conditional on the version that `EXEC` read.

pub mod timings;
pub mod retry_queues;
pub mod scheduler;
pub mod watch_guard;
pub mod batch;
pub mod collection;
