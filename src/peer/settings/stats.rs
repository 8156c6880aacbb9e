//! Traffic and error counters for all connections between this node and other nodes.

use std::sync::atomic::{AtomicU64, Ordering};

/// Counts over all links of a node, in and out; they only rise.
#[derive(Debug, Default)]
pub struct PeerStats {
    /// Frames received after the handshake.
    pub frames_in: AtomicU64,
    /// Frames queued to be sent after the handshake.
    pub frames_out: AtomicU64,
    /// Bytes received after the handshake.
    pub bytes_in: AtomicU64,
    /// Bytes given to the kernel after the handshake.
    pub bytes_out: AtomicU64,
    /// Frames that failed a check; each closed its link.
    pub frames_corrupt: AtomicU64,
    /// Times an outgoing link came up again after having been up before.
    pub reconnects: AtomicU64,
    /// Calls that ended without an answer in time.
    pub calls_late: AtomicU64,
    /// Answers that came when nobody waited for them any more.
    pub answers_late: AtomicU64,
    /// Answers not queued because the asking node does not read.
    pub answers_dropped: AtomicU64,
    /// Calls and tells not queued because the peer does not read, or because they are over the frame limit.
    pub sends_refused: AtomicU64,
    /// Handshakes, in or out, that one side ended with a refusal.
    pub handshakes_refused: AtomicU64,
}

impl PeerStats {
    /// Adds to a counter.
    pub fn add(counter: &AtomicU64, amount: usize) {
        counter.fetch_add(amount as u64, Ordering::Relaxed);
    }

    /// Reads a counter.
    pub fn read(counter: &AtomicU64) -> u64 {
        counter.load(Ordering::Relaxed)
    }
}
