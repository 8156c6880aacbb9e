//! Cluster time: this node's clock, clamped to stay near the median of all nodes' clocks.
//!
//! # Contract
//! - [`ClusterTime::now_ms`] returns the wall clock, clamped to within half of `max-clock-drift-ms` of the median that
//!   [`Clocks`] computes. The times of two nodes therefore differ by at most `max-clock-drift-ms`, plus the error of
//!   reading a clock over the network. While the median is unknown (there are fewer than three nodes, or too few have
//!   responded), it returns the plain wall clock.
//! - Between readings of the other nodes' clocks, the median advances with the monotonic clock. If the wall clock is
//!   set while the node runs, the cluster time follows immediately, but stays within half of `max-clock-drift-ms` of
//!   the median.
//! - The log names a node when its clock is off by more than `max-clock-drift-ms`, and again when the clock is correct.
//!
//! # Non-goals
//! This module never sets the system clock. It discards a reading with a long round trip, because such a reading says
//! little about the current time.

use crate::domain::causality::NodeId;
use crate::dynamo::gossip::median_clock::{Clocks, MedianRange};
use crate::runtime::env::{Instant, wall_ms};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

/// A clock reading is discarded if its round trip took more than this many milliseconds.
const READING_MS_MAX: u64 = 250;

/// A clock that exceeds the drift limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WrongClock {
    /// The node that owns the clock.
    pub member: NodeId,
    /// How far the clock is ahead of the cluster time, in milliseconds. A negative value means that it is behind.
    pub ahead_ms: i64,
}

/// The node's shared source of time. The module documentation gives the contract.
#[derive(Debug)]
pub struct ClusterTime {
    origin: Instant,
    /// The bounds of the median, which are read without a lock. The range is unbounded while the median is unknown.
    low: AtomicI64,
    high: AtomicI64,
    drift_ms_max: AtomicU64,
    drift_ms_seen: AtomicU64,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    clocks: Clocks,
    /// The nodes whose clocks have been logged as wrong.
    logged_wrong: BTreeSet<NodeId>,
    /// Whether this node's own clock has been logged as wrong.
    logged_own_wrong: bool,
}

impl ClusterTime {
    /// Creates a cluster time that follows the wall clock until the other clocks are known.
    pub fn new(drift_ms_max: u64) -> ClusterTime {
        ClusterTime {
            origin: Instant::now(),
            low: AtomicI64::new(i64::MIN),
            high: AtomicI64::new(i64::MAX),
            drift_ms_max: AtomicU64::new(drift_ms_max),
            drift_ms_seen: AtomicU64::new(0),
            state: Mutex::default(),
        }
    }

    /// The time, in Unix milliseconds.
    pub fn now_ms(&self) -> u64 {
        // Without a median there is nothing to clamp to, so skip reading the monotonic clock.
        if self.is_known() { self.clamped(wall_ms(), self.steady_ms()) } else { wall_ms() }
    }

    fn steady_ms(&self) -> i64 {
        i64::try_from(self.origin.elapsed().as_millis()).unwrap_or(i64::MAX)
    }

    fn drift_ms_max(&self) -> i64 {
        i64::try_from(self.drift_ms_max.load(Ordering::Relaxed)).unwrap_or(i64::MAX)
    }

    fn clamped(&self, wall_ms: u64, steady_ms: i64) -> u64 {
        let (low, high) = (self.low.load(Ordering::Relaxed), self.high.load(Ordering::Relaxed));
        let each_way = self.drift_ms_max() / 2;
        let least = low.saturating_add(steady_ms).saturating_sub(each_way);
        let most = high.saturating_add(steady_ms).saturating_add(each_way);
        // `clamp` could panic here, because the two bounds may come from different updates.
        let wall_ms = i64::try_from(wall_ms).unwrap_or(i64::MAX);
        u64::try_from(wall_ms.min(most).max(least)).unwrap_or(0)
    }

    /// Whether the cluster's time is known.
    pub fn is_known(&self) -> bool {
        self.low.load(Ordering::Relaxed) != i64::MIN
    }

    /// Sets `max-clock-drift-ms`.
    pub fn set_drift_ms_max(&self, drift_ms_max: u64) {
        self.drift_ms_max.store(drift_ms_max, Ordering::Relaxed);
    }

    /// The largest difference observed between any node's clock and the cluster time, in milliseconds.
    pub fn drift_ms_seen(&self) -> u64 {
        self.drift_ms_seen.load(Ordering::Relaxed)
    }

    /// The cluster time minus the wall clock, in milliseconds.
    pub fn correction_ms(&self) -> i64 {
        let wall_ms = wall_ms();
        self.clamped(wall_ms, self.steady_ms()) as i64 - wall_ms as i64
    }

    /// Sets the other nodes whose clocks are tracked.
    pub fn follow(&self, others: impl IntoIterator<Item = NodeId>) {
        let mut state = self.state.lock();
        state.clocks.follow(others);
        self.update_median(&mut state, wall_ms(), self.steady_ms());
    }

    /// Records a reading of another node's wall clock, whose round trip took `took_ms`.
    pub fn record_peer_clock(&self, member: NodeId, their_wall_ms: u64, took_ms: u64) {
        self.note(member, their_wall_ms, took_ms, wall_ms(), self.steady_ms());
    }

    fn note(&self, member: NodeId, their_wall_ms: u64, took_ms: u64, wall_ms: u64, steady_ms: i64) {
        if took_ms > READING_MS_MAX {
            return;
        }
        let their_now_ms = i64::try_from(their_wall_ms.saturating_add(took_ms / 2)).unwrap_or(i64::MAX);
        let mut state = self.state.lock();
        state.clocks.record_peer_clock(member, their_now_ms.saturating_sub(steady_ms));
        self.update_median(&mut state, wall_ms, steady_ms);
    }

    /// Recomputes the median, and logs each clock that has become wrong or correct.
    fn update_median(&self, state: &mut State, wall_ms: u64, steady_ms: i64) {
        let own = i64::try_from(wall_ms).unwrap_or(i64::MAX).saturating_sub(steady_ms);
        let median = state.clocks.median(own);
        let MedianRange { low, high } = median.unwrap_or(MedianRange { low: i64::MIN, high: i64::MAX });
        self.low.store(low, Ordering::Relaxed);
        self.high.store(high, Ordering::Relaxed);
        // Without a median, compare with the local clock. Two nodes that disagree then report each other.
        let median = median.unwrap_or(MedianRange { low: own, high: own });
        let most = self.drift_ms_max();
        for (member, offset) in state.clocks.known() {
            let ahead_ms = median.distance(offset);
            self.drift_ms_seen.fetch_max(ahead_ms.unsigned_abs(), Ordering::Relaxed);
            if ahead_ms.abs() > most && state.logged_wrong.insert(member) {
                tracing::warn!(
                    %member,
                    ahead_ms,
                    "this member's clock is wrong by more than max-clock-drift-ms (negative means behind) and is \
                     being ignored; check NTP on that node"
                );
            } else if ahead_ms.abs() <= most && state.logged_wrong.remove(&member) {
                tracing::info!(%member, ahead_ms, "this member's clock is correct again");
            }
        }
        let own_ahead_ms = median.distance(own);
        self.drift_ms_seen.fetch_max(own_ahead_ms.unsigned_abs(), Ordering::Relaxed);
        if (own_ahead_ms.abs() > most) != state.logged_own_wrong {
            state.logged_own_wrong = !state.logged_own_wrong;
            match state.logged_own_wrong {
                true => tracing::warn!(
                    ahead_ms = own_ahead_ms,
                    "this node's own clock is wrong by more than max-clock-drift-ms (negative means behind); using \
                     the other nodes' time until it is corrected; check NTP on this node"
                ),
                false => tracing::info!(ahead_ms = own_ahead_ms, "this node's own clock is correct again"),
            }
        }
    }

    /// How far this node's wall clock is ahead of the median, in milliseconds. It is 0 while the median is unknown.
    pub fn own_ahead_ms(&self) -> i64 {
        let own = i64::try_from(wall_ms()).unwrap_or(i64::MAX).saturating_sub(self.steady_ms());
        self.state.lock().clocks.median(own).map_or(0, |median| median.distance(own))
    }

    /// Returns the other nodes whose clocks exceed the drift limit.
    pub fn wrong_clocks(&self) -> Vec<WrongClock> {
        let own = i64::try_from(wall_ms()).unwrap_or(i64::MAX).saturating_sub(self.steady_ms());
        let (most, state) = (self.drift_ms_max(), self.state.lock());
        let median = state.clocks.median(own).unwrap_or(MedianRange { low: own, high: own });
        let wrong =
            state.clocks.known().map(|(member, offset)| WrongClock { member, ahead_ms: median.distance(offset) });
        wrong.filter(|clock| clock.ahead_ms.abs() > most).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;
    const NOW: u64 = 1_800_000_000_000;

    fn member(n: u8) -> NodeId {
        NodeId([n; 20])
    }

    fn three(own_wall_ms: u64) -> ClusterTime {
        let time = ClusterTime::new(500);
        time.follow([member(1), member(2)]);
        time.note(member(1), NOW, 0, own_wall_ms, 0);
        time.note(member(2), NOW, 0, own_wall_ms, 0);
        time
    }

    #[test]
    fn with_fewer_than_three_nodes_each_uses_its_own_clock() {
        let time = ClusterTime::new(500);
        assert_eq!(time.clamped(NOW, 7), NOW);
        time.follow([member(1)]);
        time.note(member(1), NOW + HOUR, 0, NOW, 0);
        assert_eq!(time.clamped(NOW, 0), NOW);
        assert!(!time.is_known());
        assert_eq!(time.drift_ms_seen(), HOUR, "the drift is still reported");
    }

    #[test]
    fn a_wrong_clock_is_clamped_and_a_correct_one_is_not() {
        assert_eq!(three(NOW + HOUR).clamped(NOW + HOUR, 0), NOW + 250);
        assert_eq!(three(NOW - HOUR).clamped(NOW - HOUR, 0), NOW - 250);
        assert_eq!(three(NOW + 200).clamped(NOW + 200, 0), NOW + 200);
        assert_eq!(three(NOW + HOUR).clamped(NOW + HOUR + 10_000, 10_000), NOW + 10_250, "the time still advances");
    }

    #[test]
    fn a_wall_clock_jump_is_clamped_immediately() {
        let time = three(NOW);
        assert_eq!(time.clamped(NOW + 100, 100), NOW + 100);
        assert_eq!(time.clamped(NOW + HOUR, 200), NOW + 450);
        assert_eq!(time.clamped(NOW - HOUR, 300), NOW + 50);
        assert_eq!(time.clamped(NOW + 400, 400), NOW + 400, "a corrected clock is followed again");
    }

    #[test]
    fn a_slow_clock_reading_is_ignored() {
        let time = three(NOW);
        time.note(member(1), NOW - HOUR, READING_MS_MAX + 1, NOW, 0);
        assert_eq!(time.drift_ms_seen(), 0);
    }

    #[test]
    fn a_wrong_clock_is_reported_until_it_is_corrected() {
        let time = three(NOW);
        time.note(member(2), NOW + HOUR, 0, NOW, 0);
        assert_eq!(time.state.lock().logged_wrong, BTreeSet::from([member(2)]));
        assert_eq!(time.clamped(NOW, 0), NOW, "the wrong clock is ignored");
        time.note(member(2), NOW + 20, 0, NOW, 0);
        assert!(time.state.lock().logged_wrong.is_empty());
        assert_eq!(time.drift_ms_seen(), HOUR);
    }
}
