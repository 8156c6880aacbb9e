//! Traffic and error counters for all connections between this node and other nodes.

use std::sync::atomic::{AtomicU64, Ordering};

/// Monotonic counters for all inbound and outbound links of a node.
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
    /// Calls that timed out.
    pub calls_late: AtomicU64,
    /// Responses that arrived after their call had ended.
    pub answers_late: AtomicU64,
    /// Responses that were dropped because the caller was not reading, or because they exceeded the frame limit.
    pub answers_dropped: AtomicU64,
    /// Calls and one-way messages that were refused because the peer was not reading, or because they exceeded the
    /// frame limit.
    pub sends_refused: AtomicU64,
    /// Handshakes, in or out, that one side ended with a refusal.
    pub handshakes_refused: AtomicU64,
}

impl PeerStats {
    pub fn add(counter: &AtomicU64, amount: usize) {
        counter.fetch_add(amount as u64, Ordering::Relaxed);
    }

    pub fn read(counter: &AtomicU64) -> u64 {
        counter.load(Ordering::Relaxed)
    }
}
