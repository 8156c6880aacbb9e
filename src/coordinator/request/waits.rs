//! The latency breakdown of a batch: what it waited for, and which other node delayed it.
//!
//! # Contract
//! - It uses only clock readings that are taken anyway, so it adds no measurements.
//! - The parts add up to at most the total. The remainder is time spent on this node, in storage or on the CPU.

use crate::domain::causality::NodeTag;
use std::time::Duration;
use tokio::time::Instant;

/// The time that a batch has spent waiting, by cause.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Waits {
    /// The wait for memory and for a large-write permit, in microseconds.
    pub turn_us: u64,
    /// The wait for other nodes.
    pub peers_us: u64,
    /// The wait for an fsync of this node's log.
    pub fsync_us: u64,
    /// The node that was waited for last, or that was so slow that another one was asked.
    pub slowest: Option<NodeTag>,
}

impl Waits {
    /// Adds the waits of a later round.
    #[must_use]
    pub fn and(self, other: Waits) -> Waits {
        Waits {
            turn_us: self.turn_us.saturating_add(other.turn_us),
            peers_us: self.peers_us.saturating_add(other.peers_us),
            fsync_us: self.fsync_us.saturating_add(other.fsync_us),
            slowest: if other.peers_us >= self.peers_us { other.slowest.or(self.slowest) } else { self.slowest },
        }
    }

    /// Caps the parts so that their sum is at most `took_us`, because waits can overlap.
    #[must_use]
    pub fn within(self, took_us: u64) -> Waits {
        let turn_us = self.turn_us.min(took_us);
        let peers_us = self.peers_us.min(took_us - turn_us);
        Waits { turn_us, peers_us, fsync_us: self.fsync_us.min(took_us - turn_us - peers_us), ..self }
    }

    /// The remainder of `took_us`, which was spent in this node's storage or on its CPU.
    pub fn own_us(self, took_us: u64) -> u64 {
        took_us.saturating_sub(self.turn_us).saturating_sub(self.peers_us).saturating_sub(self.fsync_us)
    }
}

/// When a batch started and ended, and what it waited for.
#[derive(Clone, Copy, Debug)]
pub struct Times {
    /// When the batch started, after any wait for a permit.
    pub begun: Instant,
    /// When the batch's last operation was decided.
    pub ended: Instant,
    /// What the batch waited for.
    pub waits: Waits,
}

impl Times {
    /// The times of this batch followed by another.
    #[must_use]
    pub fn and(self, next: Times) -> Times {
        Times { begun: self.begun, ended: next.ended, waits: self.waits.and(next.waits) }
    }

    /// The times of a batch that took no time.
    pub fn at(now: Instant) -> Times {
        Times { begun: now, ended: now, waits: Waits::default() }
    }
}

/// The event that advanced an operation.
#[derive(Clone, Copy, Debug)]
pub(super) enum Cause {
    /// This node's own commit.
    Own {
        /// The duration of its fsync, in microseconds.
        fsync_us: u64,
    },
    /// A response from another node, with its arrival time if the clock was read.
    Peer(NodeTag, Option<Instant>),
}

/// Gathers what a batch waits for while it is in flight.
#[derive(Debug, Default)]
pub(super) struct WaitLog {
    /// The last node whose response advanced an operation, and when that response arrived.
    peer: Option<(NodeTag, Option<Instant>)>,
    fsync_us: u64,
    /// The first node that was so slow that a read was hedged.
    late: Option<NodeTag>,
}

impl WaitLog {
    /// Records the event that decided or advanced an operation.
    pub fn ended_by(&mut self, cause: Cause) {
        match cause {
            Cause::Own { fsync_us } => self.fsync_us = self.fsync_us.max(fsync_us),
            Cause::Peer(node, at) => self.peer = Some((node, at)),
        }
    }

    /// Records that a read is hedged because this node is slow.
    pub fn is_late(&mut self, node: NodeTag) {
        self.late.get_or_insert(node);
    }

    /// The waits of a batch that sent its first frame at `sent`.
    pub fn waits(&self, sent: Option<Instant>) -> Waits {
        let peers = self.peer.map(|(_, at)| match (at, sent) {
            (Some(at), Some(sent)) => at.saturating_duration_since(sent),
            // The clock was not read, so all the remaining time is attributed to the peers.
            _ => Duration::MAX,
        });
        Waits {
            turn_us: 0,
            peers_us: peers.map_or(0, |peers| u64::try_from(peers.as_micros()).unwrap_or(u64::MAX)),
            fsync_us: self.fsync_us,
            slowest: self.late.or(self.peer.map(|(node, _)| node)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waits(turn_us: u64, peers_us: u64, fsync_us: u64, slowest: u64) -> Waits {
        Waits { turn_us, peers_us, fsync_us, slowest: Some(NodeTag(slowest)) }
    }

    #[test]
    fn the_parts_never_exceed_the_whole() {
        let (all, some) = (waits(10, u64::MAX, 50, 1), waits(10, 20, 30, 1));
        assert_eq!((all.within(100), all.within(100).own_us(100)), (waits(10, 90, 0, 1), 0));
        assert_eq!((some.within(100), some.own_us(100)), (some, 40));
        assert_eq!(some.within(5), waits(5, 0, 0, 1));
    }

    #[test]
    fn combined_waits_name_the_node_of_the_slowest_round() {
        assert_eq!(waits(0, 20, 0, 1).and(waits(1, 30, 2, 2)), waits(1, 50, 2, 2));
        assert_eq!(waits(0, 20, 0, 1).and(waits(1, 10, 2, 2)), waits(1, 30, 2, 1));
        assert_eq!(waits(0, 20, 0, 1).and(Waits::default()), waits(0, 20, 0, 1));
    }

    #[test]
    fn the_log_times_the_deciding_response_and_names_the_late_node() {
        let sent = Instant::now();
        let mut log = WaitLog::default();
        assert_eq!(log.waits(None), Waits::default(), "no peer was needed");
        log.ended_by(Cause::Peer(NodeTag(1), Some(sent + Duration::from_micros(70))));
        log.ended_by(Cause::Own { fsync_us: 9 });
        assert_eq!(log.waits(Some(sent)), waits(0, 70, 9, 1));
        log.is_late(NodeTag(2));
        log.is_late(NodeTag(3));
        assert_eq!(log.waits(Some(sent)), waits(0, 70, 9, 2));
        log.ended_by(Cause::Peer(NodeTag(1), None));
        assert_eq!(log.waits(Some(sent)).peers_us, u64::MAX, "the wait lasts until the batch ends");
    }
}
