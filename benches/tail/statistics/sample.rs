//! The outcome of one request.

use std::time::Duration;

/// How a request ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The request got a successful reply.
    Answered,
    /// The request got an error, its connection broke, or no node accepted a connection.
    Failed,
}

/// One request. Times are microseconds.
#[derive(Clone, Copy, Debug)]
pub struct Sample {
    /// The node that the request was sent to.
    pub node: u8,
    /// When the request was due, from the beginning of the load.
    pub due_us: u32,
    /// The delay from the scheduled time until it was sent, caused by the generator or by connecting.
    pub sent_late_us: u32,
    /// The time from the scheduled time until the reply arrived.
    pub latency_us: u32,
    /// How the request ended.
    pub outcome: Outcome,
}

/// Converts a duration to microseconds, saturating at about 71 minutes.
pub fn microseconds(time: Duration) -> u32 {
    u32::try_from(time.as_micros()).unwrap_or(u32::MAX)
}
