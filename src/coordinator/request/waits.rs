//! The latency breakdown of a batch: what it waited for, and which other node delayed it.
//!
//! # Contract
//! - A plain batch that need not queue uses only clock readings that are taken anyway.
//! - The parts add up to at most the total. The remainder is time spent on this node, in storage or on the CPU.

use crate::domain::causality::NodeTag;
use parking_lot::Mutex;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::Instant;

/// The time that a batch has spent waiting, by cause.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Waits {
    /// The wait for memory and for a large-write permit, in microseconds.
    pub turn_us: u64,
    /// The wait for keys that other requests hold.
    pub lock_us: u64,
    /// The wait for other nodes.
    pub peers_us: u64,
    /// The wait for an fsync of this node's log.
    pub fsync_us: u64,
    /// The node that was waited for last, or that was so slow that another one was asked.
    pub slowest: Option<NodeTag>,
}

fn micros_since(since: Instant) -> u64 {
    since.elapsed().as_micros() as u64
}

impl Waits {
    /// A wait for locks that has just ended.
    pub fn for_locks(since: Instant) -> Waits {
        Waits { lock_us: micros_since(since), ..Waits::default() }
    }

    /// A wait for other nodes that has just ended, with the node that ended it, if that is known.
    pub fn for_peers(since: Instant, slowest: Option<NodeTag>) -> Waits {
        Waits { peers_us: micros_since(since), slowest, ..Waits::default() }
    }

    /// A wait for this node's log that has just ended.
    pub fn for_fsync(since: Instant) -> Waits {
        Waits { fsync_us: micros_since(since), ..Waits::default() }
    }

    /// Adds the waits of a later round.
    #[must_use]
    pub fn and(self, other: Waits) -> Waits {
        Waits {
            turn_us: self.turn_us.saturating_add(other.turn_us),
            lock_us: self.lock_us.saturating_add(other.lock_us),
            peers_us: self.peers_us.saturating_add(other.peers_us),
            fsync_us: self.fsync_us.saturating_add(other.fsync_us),
            slowest: if other.peers_us >= self.peers_us { other.slowest.or(self.slowest) } else { self.slowest },
        }
    }

    /// Caps the parts so that their sum is at most `took_us`, because waits can overlap.
    #[must_use]
    pub fn within(self, took_us: u64) -> Waits {
        let mut left_us = took_us;
        let [turn_us, lock_us, peers_us, fsync_us] =
            [self.turn_us, self.lock_us, self.peers_us, self.fsync_us].map(|us| {
                let part_us = us.min(left_us);
                left_us -= part_us;
                part_us
            });
        Waits { turn_us, lock_us, peers_us, fsync_us, ..self }
    }

    /// The remainder of `took_us`, which was spent in this node's storage or on its CPU.
    pub fn own_us(self, took_us: u64) -> u64 {
        [self.turn_us, self.lock_us, self.peers_us, self.fsync_us].into_iter().fold(took_us, u64::saturating_sub)
    }
}

/// Collects the waits that belong to no single round, such as those for locks and commits.
#[derive(Debug, Default)]
pub struct WaitTally {
    waits: Mutex<Waits>,
    /// Lets plain commands avoid locking `waits`.
    is_used: AtomicBool,
}

impl WaitTally {
    pub fn add(&self, more: Waits) {
        if more != Waits::default() {
            let mut waits = self.waits.lock();
            *waits = waits.and(more);
            self.is_used.store(true, Relaxed);
        }
    }

    /// Returns the waits since the last call.
    #[inline]
    pub fn take(&self) -> Waits {
        if !self.is_used.load(Relaxed) {
            return Waits::default();
        }
        self.is_used.store(false, Relaxed);
        std::mem::take(&mut self.waits.lock())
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
pub enum Cause {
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
            lock_us: 0,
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
        Waits { turn_us, lock_us: 0, peers_us, fsync_us, slowest: Some(NodeTag(slowest)) }
    }

    #[test]
    fn the_parts_never_exceed_the_whole() {
        let (all, some) = (waits(10, u64::MAX, 50, 1), waits(10, 20, 30, 1));
        assert_eq!((all.within(100), all.within(100).own_us(100)), (waits(10, 90, 0, 1), 0));
        assert_eq!((some.within(100), some.own_us(100)), (some, 40));
        assert_eq!(some.within(5), waits(5, 0, 0, 1));
        let locked = Waits { lock_us: 70, ..some };
        assert_eq!((locked.within(100), locked.own_us(140)), (Waits { fsync_us: 0, ..locked }, 10));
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
