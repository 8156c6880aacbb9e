//! Decides when a node's disk has *stalled*, so that the node refuses writes and leaves its keys to the others.
//!
//! # Contract
//! - The clock lease is a small write that happens every second, so it also probes the disk.
//! - An overdue disk stalls only if the other nodes can make up the quorums. Refusing writes would otherwise turn a
//!   delay into errors, as on a single node, or when one large value keeps the disks of all its replicas busy.
//! - A disk that has not saved the lease for [`LEASE_WAIT_MAX`] stalls in any case.
//! - Time is counted in ticks, so a process that was paused does not blame its disk.

use crate::dynamo::message::control::DiskState;
use std::time::Duration;

/// How often the disk is observed.
pub const TICK: Duration = Duration::from_millis(200);

/// The longest that writes wait for the disk to save the clock lease.
pub const LEASE_WAIT_MAX: Duration = Duration::from_secs(10);

/// Nodes save their leases up to a second apart. If they share a disk, all are busy by the time that one is overdue.
const BUSY_AFTER: Duration = Duration::from_millis(600);

/// A node stalls before its previous lease runs out, which happens three seconds after the renewal has begun.
/// This also leaves the other nodes time to recover its locks before their waiters give up.
const OVERDUE_AFTER: Duration = Duration::from_secs(2);

/// The numbers of the disk operations that are unfinished.
#[derive(Clone, Copy, Debug, Default)]
pub struct Unfinished {
    /// A write of the clock lease.
    pub lease: Option<u64>,
    /// A commit to the log, and an fsync of the log.
    pub log: [Option<u64>; 2],
}

/// How long one operation has been unfinished.
#[derive(Debug, Default)]
struct Wait {
    operation: Option<u64>,
    time: Duration,
}

impl Wait {
    fn tick(&mut self, operation: Option<u64>) {
        let persists = operation.is_some() && operation == self.operation;
        *self = Wait { operation, time: if persists { self.time + TICK } else { Duration::ZERO } };
    }
}

/// The state machine. On each tick, call [`DiskWatch::observe`] and then [`DiskWatch::decide`].
#[derive(Debug, Default)]
pub struct DiskWatch {
    lease: Wait,
    log: [Wait; 2],
    /// How much longer the node stays stalled if others can replace it. This keeps a disk on which every operation is
    /// overdue from returning between two of them.
    probation: Duration,
    is_stalled: bool,
}

impl DiskWatch {
    /// Counts a tick. Returns whether the next decision depends on the other nodes.
    pub fn observe(&mut self, unfinished: Unfinished) -> bool {
        self.lease.tick(unfinished.lease);
        self.log.iter_mut().zip(unfinished.log).for_each(|(wait, operation)| wait.tick(operation));
        self.probation = if self.is_overdue() { OVERDUE_AFTER + 2 * TICK } else { self.probation.saturating_sub(TICK) };
        self.is_stalled || self.is_overdue()
    }

    /// Returns the disk's state. `is_replaceable` says whether the other nodes can make up this node's quorums.
    pub fn decide(&mut self, is_replaceable: bool) -> DiskState {
        self.is_stalled = match self.is_overdue() {
            true => self.is_stalled || is_replaceable || self.lease.time >= LEASE_WAIT_MAX,
            false => self.is_stalled && is_replaceable && !self.probation.is_zero(),
        };
        if self.is_stalled {
            DiskState::Stalled
        } else if self.has_waited(BUSY_AFTER) {
            DiskState::Busy
        } else {
            DiskState::Responsive
        }
    }

    fn is_overdue(&self) -> bool {
        self.has_waited(OVERDUE_AFTER)
    }

    fn has_waited(&self, time: Duration) -> bool {
        self.log.iter().chain([&self.lease]).any(|wait| wait.time >= time)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lease(number: u64) -> Unfinished {
        Unfinished { lease: Some(number), ..Unfinished::default() }
    }

    /// Observes the same operations for some time, and returns the last state.
    fn after(watch: &mut DiskWatch, ms: u128, unfinished: Unfinished, is_replaceable: bool) -> DiskState {
        (0..=ms / TICK.as_millis()).fold(DiskState::Responsive, |_, _| {
            let asks = watch.observe(unfinished);
            watch.decide(asks && is_replaceable)
        })
    }

    #[test]
    fn a_slow_disk_that_makes_progress_never_stalls() {
        let mut watch = DiskWatch::default();
        (0..20).for_each(|number| assert_eq!(after(&mut watch, 1_800, lease(number), true), DiskState::Busy));
    }

    #[test]
    fn a_replaceable_node_stalls_early_and_returns_after_a_probation() {
        let mut watch = DiskWatch::default();
        assert_eq!(after(&mut watch, 2_000, lease(1), true), DiskState::Stalled);
        assert_eq!(after(&mut watch, 0, lease(1), false), DiskState::Stalled, "the disk still hangs");
        assert_eq!(after(&mut watch, 1_800, lease(3), true), DiskState::Stalled);
        assert_eq!(after(&mut watch, 1_000, Unfinished::default(), true), DiskState::Responsive);
    }

    #[test]
    fn a_node_that_is_needed_stalls_late_and_returns_at_once() {
        let mut watch = DiskWatch::default();
        assert_eq!(after(&mut watch, 9_800, lease(1), false), DiskState::Busy);
        assert_eq!(after(&mut watch, 0, lease(1), false), DiskState::Stalled);
        assert_eq!(after(&mut watch, 0, Unfinished::default(), false), DiskState::Responsive);
    }

    #[test]
    fn a_long_commit_stalls_only_a_replaceable_node() {
        let commit = Unfinished { lease: None, log: [Some(1), None] };
        assert_eq!(after(&mut DiskWatch::default(), 60_000, commit, false), DiskState::Busy);
        assert_eq!(after(&mut DiskWatch::default(), 1_800, commit, true), DiskState::Busy);
        assert_eq!(after(&mut DiskWatch::default(), 2_000, commit, true), DiskState::Stalled);
    }
}
