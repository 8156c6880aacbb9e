//! Cluster time: this node's clock, clamped to stay near the median of all nodes' clocks.
//!
//! # Contract
//! - [`ClusterTime::now_ms`] returns the wall clock, clamped to within half of `max-clock-drift-ms` of the median that
//!   [`Clocks`] computes. The times of two nodes therefore differ by at most `max-clock-drift-ms`, plus the error of
//!   reading a clock over the network. Until another node has responded, it returns the plain wall clock.
//! - While the time is [disputed](Agreement::Disputed), it follows the earliest clock, so that nothing expires early
//!   and no timestamp is in the future.
//! - Between readings of the other nodes' clocks, the median advances with the monotonic clock. If the wall clock is
//!   set while the node runs, the cluster time follows immediately, but stays within half of `max-clock-drift-ms` of
//!   the median.
//! - A wall clock that jumps ahead beyond that bound may be right, because the monotonic clock stops while a machine is
//!   suspended. The time is then [unchecked](ClusterTime::is_unchecked) until another node responds.
//! - A suspension may stop both clocks. The other nodes give up their connections to this one meanwhile, so the time is also
//!   unchecked when the last of those closes, for as long as some node can still be asked.
//! - The log names a node when its clock is off by more than `max-clock-drift-ms`, and again when the clock is correct.
//!
//! # Non-goals
//! This module never sets the system clock. A reading with a long round trip says little about the current time, so it
//! never replaces a precise one.

use crate::domain::causality::NodeId;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::dynamo::gossip::median_clock::{Agreement, Clocks, MedianRange, Reading};
use crate::runtime::env::{Instant, wall_ms};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use tokio::sync::Notify;

/// A clock reading is imprecise if its round trip took more than this many milliseconds.
const READING_MS_MAX: i64 = 250;

/// The wall clock has jumped if it has gained more than this many milliseconds on the monotonic clock.
pub const JUMP_MS_MIN: u64 = 100;

/// Keys can be given an expiry while the clocks dispute the time by at most this many milliseconds.
const SMALL_DISPUTE_MS_MAX: u64 = 60_000;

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
    /// The offset of this node's wall clock when the median was computed.
    own: AtomicI64,
    /// Whether the wall clock has jumped ahead since the last reading of another clock.
    has_jumped: AtomicBool,
    /// Whether the other nodes have closed all their connections since the last reading of another clock.
    was_cut_off: AtomicBool,
    jumps: Notify,
    is_certain: AtomicBool,
    drift_ms_max: AtomicU64,
    drift_ms_seen: AtomicU64,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    clocks: Clocks,
    /// The offsets between which the time lies, while it is disputed.
    dispute: Option<MedianRange>,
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
            own: AtomicI64::new(i64::MAX),
            has_jumped: AtomicBool::new(false),
            was_cut_off: AtomicBool::new(false),
            jumps: Notify::new(),
            is_certain: AtomicBool::new(true),
            drift_ms_max: AtomicU64::new(drift_ms_max),
            drift_ms_seen: AtomicU64::new(0),
            state: Mutex::default(),
        }
    }

    /// The time, in Unix milliseconds.
    pub fn now_ms(&self) -> u64 {
        // Without a median there is nothing to clamp to, so skip reading the monotonic clock.
        if self.is_compared() { self.clamped(wall_ms(), self.steady_ms()) } else { wall_ms() }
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
        if offset(wall_ms, 0) > most {
            self.check_jump(offset(wall_ms, steady_ms));
        }
        // `clamp` could panic here, because the two bounds may come from different updates.
        let wall_ms = i64::try_from(wall_ms).unwrap_or(i64::MAX);
        u64::try_from(wall_ms.min(most).max(least)).unwrap_or(0)
    }

    /// Counts the time as unchecked if the wall clock was not this far ahead when the median was computed.
    #[cold]
    fn check_jump(&self, own: i64) {
        let is_new = own.saturating_sub(self.own.load(Ordering::Relaxed)) > JUMP_MS_MIN as i64;
        if is_new && !is_broken(Mutation::JumpUnnoticed) {
            self.is_certain.store(false, Ordering::Relaxed);
            if !self.has_jumped.swap(true, Ordering::Relaxed) {
                self.jumps.notify_one();
            }
        }
    }

    /// Waits until a jump or a loss of contact is noticed, after which the other clocks should be read at once.
    pub async fn jumped(&self) {
        self.jumps.notified().await;
    }

    /// Whether the wall clock has jumped ahead, and no other clock has been read since.
    pub fn has_jumped(&self) -> bool {
        // Reading the time notices a jump.
        self.now_ms();
        self.has_jumped.load(Ordering::Relaxed)
    }

    /// Counts the time as unchecked, because no other node is connected any more. A dispute restricts more, and therefore stays.
    pub fn lose_contact(&self) {
        let state = self.state.lock();
        if self.is_compared() && state.dispute.is_none() && !is_broken(Mutation::LostContactUnnoticed) {
            self.was_cut_off.store(true, Ordering::Relaxed);
            self.is_certain.store(false, Ordering::Relaxed);
            self.jumps.notify_one();
        }
    }

    /// Trusts the last readings again after a loss of contact, because no node can be asked for a new one.
    pub fn accept_isolation(&self) {
        let mut state = self.state.lock();
        if self.was_cut_off.swap(false, Ordering::Relaxed) {
            self.update_median(&mut state, wall_ms(), self.steady_ms());
        }
    }

    /// Whether the readings of the other clocks may date from before a suspension.
    pub fn needs_new_readings(&self) -> bool {
        self.has_jumped() || self.was_cut_off.load(Ordering::Relaxed)
    }

    fn own_offset(&self) -> i64 {
        offset(wall_ms(), self.steady_ms())
    }

    /// Whether the time is neither [unchecked](ClusterTime::is_unchecked) nor [disputed](ClusterTime::dispute).
    #[inline]
    pub fn is_certain(&self) -> bool {
        self.is_certain.load(Ordering::Relaxed)
    }

    /// Whether there are other nodes, but none of their clocks has been read since the start, a jump or a loss of contact.
    pub fn is_unchecked(&self) -> bool {
        !self.is_certain()
            && (!self.is_compared()
                || self.has_jumped.load(Ordering::Relaxed)
                || self.was_cut_off.load(Ordering::Relaxed))
    }

    /// While the time is disputed, the Unix milliseconds that have passed by some clocks but not by others.
    pub fn dispute(&self) -> Option<RangeInclusive<u64>> {
        let latest = self.state.lock().dispute?.high.saturating_add(self.steady_ms());
        Some(self.now_ms()..=u64::try_from(latest).unwrap_or(0))
    }

    /// In a small dispute, how far the latest clock is ahead of this node's time. A time to live is extended by as much, so
    /// that it is not cut short whichever clock proves right.
    pub fn expiry_extension_ms(&self) -> Option<u64> {
        let disputed = self.dispute()?;
        Some(disputed.end().saturating_sub(*disputed.start())).filter(|ms| *ms <= SMALL_DISPUTE_MS_MAX)
    }

    /// The time in Unix milliseconds, if the clocks of a majority have settled it.
    pub fn settled_ms(&self) -> Option<u64> {
        let agreement = self.state.lock().clocks.agreement(self.own_offset(), self.drift_ms_max());
        let Agreement::Settled(range) = agreement else { return None };
        let settled_ms = range.low.midpoint(range.high).saturating_add(self.steady_ms());
        u64::try_from(settled_ms).ok().filter(|_| !self.has_jumped())
    }

    /// Counts the time as unchecked until [`ClusterTime::follow`] names the members.
    pub fn expect_peers(&self) {
        self.is_certain.store(false, Ordering::Relaxed);
    }

    /// Ends a dispute if this node's own clock has been corrected, even if no other node responds any more.
    pub fn review_dispute(&self) {
        let mut state = self.state.lock();
        if state.dispute.is_some() {
            self.update_median(&mut state, wall_ms(), self.steady_ms());
        }
    }

    /// Whether this node has read the clock of another member.
    pub fn is_compared(&self) -> bool {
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

    /// The cluster time minus the monotonic clock, in milliseconds. It changes only when the time is corrected.
    pub fn offset_ms(&self) -> i64 {
        offset(self.now_ms(), self.steady_ms())
    }

    /// Whether the time has proved wrong since [`ClusterTime::offset_ms`] returned this.
    pub fn is_corrected_since(&self, offset_ms: i64) -> bool {
        // If the wall clock was right to jump, the old time is wrong however little it differs.
        let error_ms_max = if self.correction_ms() == 0 { JUMP_MS_MIN } else { u64::MAX };
        self.offset_ms().abs_diff(offset_ms) > error_ms_max.min(self.drift_ms_max.load(Ordering::Relaxed))
            && !is_broken(Mutation::WrongTimeCommitted)
    }

    /// Sets the other nodes whose clocks are tracked.
    pub fn follow(&self, others: impl IntoIterator<Item = NodeId>) {
        let mut state = self.state.lock();
        state.clocks.follow(others);
        self.update_median(&mut state, wall_ms(), self.steady_ms());
    }

    /// Records another node's wall clock and its [settled time](ClusterTime::settled_ms), from a round trip of `took_ms`.
    pub fn record_peer_clock(&self, member: NodeId, theirs: (u64, Option<u64>), took_ms: u32) {
        self.note(member, theirs, took_ms.into(), wall_ms(), self.steady_ms());
    }

    fn note(&self, member: NodeId, theirs: (u64, Option<u64>), took_ms: i64, wall_ms: u64, steady_ms: i64) {
        let (mut state, is_precise) = (self.state.lock(), took_ms <= READING_MS_MAX);
        let ours = offset(self.clamped(wall_ms, steady_ms), steady_ms);
        let was_cut_off = self.was_cut_off.swap(false, Ordering::Relaxed);
        // If this machine has stood still, the time that the others have settled is ahead by as much.
        let is_ahead = |settled_ms: u64| offset(settled_ms, steady_ms).saturating_sub(ours) > self.drift_ms_max();
        let has_stood_still = was_cut_off && theirs.1.is_some_and(is_ahead);
        if self.has_jumped.swap(false, Ordering::Relaxed) || has_stood_still {
            state.clocks.forget();
            self.own.store(offset(wall_ms, steady_ms), Ordering::Relaxed);
        }
        // An imprecise reading must still be able to end a dispute.
        let has_better = state.clocks.reading(member).is_some_and(|last| last.took_ms <= READING_MS_MAX);
        if !is_precise && has_better && state.dispute.is_none() {
            if was_cut_off {
                self.update_median(&mut state, wall_ms, steady_ms);
            }
            return;
        }
        let estimate = |unix_ms: u64| match offset(unix_ms, steady_ms) {
            least if is_precise => least.saturating_add(took_ms / 2),
            // Only the difference that the delay cannot explain counts.
            least => ours.clamp(least, least.saturating_add(took_ms)),
        };
        state.clocks.record(member, Reading { offset: estimate(theirs.0), settled: theirs.1.map(estimate), took_ms });
        self.update_median(&mut state, wall_ms, steady_ms);
    }

    /// Recomputes the median, and logs what has changed.
    fn update_median(&self, state: &mut State, wall_ms: u64, steady_ms: i64) {
        let own = offset(wall_ms, steady_ms);
        // This notices a jump, before the new offset hides it.
        self.clamped(wall_ms, steady_ms);
        let agreement = state.clocks.vote(own, self.drift_ms_max());
        let (MedianRange { low, high }, dispute) = match agreement {
            Agreement::Single | Agreement::Unchecked => (MedianRange { low: i64::MIN, high: i64::MAX }, None),
            Agreement::Settled(range) | Agreement::Undisputed(range) => (range, None),
            Agreement::Disputed(range) => (MedianRange::at(range.low), Some(range)),
        };
        self.low.store(low, Ordering::Relaxed);
        self.high.store(high, Ordering::Relaxed);
        self.own.store(own, Ordering::Relaxed);
        self.has_jumped.fetch_and(low != i64::MIN, Ordering::Relaxed);
        self.was_cut_off.fetch_and(low != i64::MIN && dispute.is_none(), Ordering::Relaxed);
        let is_outdated = self.has_jumped.load(Ordering::Relaxed) || self.was_cut_off.load(Ordering::Relaxed);
        let is_checked = agreement != Agreement::Unchecked && !is_outdated;
        self.is_certain.store(dispute.is_none() && is_checked, Ordering::Relaxed);
        match (std::mem::replace(&mut state.dispute, dispute), dispute) {
            (None, Some(range)) => tracing::warn!(
                difference_ms = range.high.saturating_sub(range.low),
                "the nodes' clocks disagree, and no majority settles the time; keys last longer by the difference, or, \
                 beyond a minute, commands that depend on it are refused; check NTP on all nodes, and start those that are down"
            ),
            (Some(_), None) => tracing::info!("the time is no longer disputed"),
            _ => {}
        }
        self.log_wrong_clocks(state, reference(agreement, own), own);
    }

    /// Logs each clock that has become wrong or correct.
    fn log_wrong_clocks(&self, state: &mut State, median: MedianRange, own: i64) {
        let most = self.drift_ms_max();
        for (member, offset) in state.clocks.known() {
            let ahead_ms = median.distance(offset);
            self.drift_ms_seen.fetch_max(ahead_ms.unsigned_abs(), Ordering::Relaxed);
            if ahead_ms.abs() > most && state.logged_wrong.insert(member) {
                tracing::warn!(
                    %member,
                    ahead_ms,
                    "this member's clock is wrong by more than max-clock-drift-ms (negative means behind); check \
                     NTP on that node"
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
        let own = self.own_offset();
        reference(self.state.lock().clocks.agreement(own, self.drift_ms_max()), own).distance(own)
    }

    /// Returns the other nodes whose clocks exceed the drift limit.
    pub fn wrong_clocks(&self) -> Vec<WrongClock> {
        let (own, most, state) = (self.own_offset(), self.drift_ms_max(), self.state.lock());
        let median = reference(state.clocks.agreement(own, most), own);
        let wrong =
            state.clocks.known().map(|(member, offset)| WrongClock { member, ahead_ms: median.distance(offset) });
        wrong.filter(|clock| clock.ahead_ms.abs() > most).collect()
    }
}

fn offset(unix_ms: u64, steady_ms: i64) -> i64 {
    i64::try_from(unix_ms).unwrap_or(i64::MAX).saturating_sub(steady_ms)
}

/// The time by which clocks are reported as wrong. In a dispute, that is each node's own, so they report each other.
fn reference(agreement: Agreement, own: i64) -> MedianRange {
    match agreement {
        Agreement::Settled(range) | Agreement::Undisputed(range) => range,
        Agreement::Single | Agreement::Unchecked | Agreement::Disputed(_) => MedianRange::at(own),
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
        time.note(member(1), (NOW, None), 0, own_wall_ms, 0);
        time.note(member(2), (NOW, None), 0, own_wall_ms, 0);
        time
    }

    #[test]
    fn a_dispute_follows_the_earliest_clock_until_it_ends_even_on_a_slow_link() {
        for took_ms in [0, 2 * READING_MS_MAX] {
            let time = ClusterTime::new(500);
            assert!(time.is_certain() && time.clamped(NOW, 7) == NOW);
            time.follow([member(1), member(2)]);
            assert!(time.is_unchecked());
            time.note(member(1), (NOW, None), took_ms, NOW + HOUR, 0);
            assert_eq!(time.clamped(NOW + HOUR, 0), NOW + 250 + took_ms as u64);
            assert!(!time.is_certain() && time.dispute().is_some_and(|range| range.contains(&(NOW + HOUR / 2))));
            time.note(member(1), (NOW, None), took_ms, NOW, 0);
            assert!(time.is_certain() && time.dispute().is_none());
        }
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
    fn one_reading_after_a_jump_says_whether_the_wall_clock_is_right() {
        for (true_ms, expected_ms) in [(NOW + HOUR, NOW + HOUR), (NOW, NOW + 250)] {
            let time = ClusterTime::new(500);
            time.follow((1..5).map(member));
            (1..5).for_each(|peer| time.note(member(peer), (NOW, Some(NOW)), 0, NOW, 0));
            assert!(time.clamped(NOW + HOUR, 0) == NOW + 250 && time.is_unchecked());
            time.note(member(1), (true_ms, Some(true_ms)), 0, NOW + HOUR, 0);
            assert!(time.clamped(NOW + HOUR, 0) == expected_ms && time.is_certain());
        }
    }

    #[test]
    fn a_slow_clock_reading_is_ignored() {
        let time = three(NOW);
        time.note(member(1), (NOW - HOUR, None), READING_MS_MAX + 1, NOW, 0);
        assert_eq!(time.drift_ms_seen(), 0);
    }

    #[test]
    fn a_wrong_clock_is_reported_until_it_is_corrected() {
        let time = three(NOW);
        time.note(member(2), (NOW + HOUR, None), 0, NOW, 0);
        assert_eq!(time.state.lock().logged_wrong, BTreeSet::from([member(2)]));
        assert_eq!(time.clamped(NOW, 0), NOW, "the wrong clock is ignored");
        time.note(member(2), (NOW + 20, None), 0, NOW, 0);
        assert!(time.state.lock().logged_wrong.is_empty());
        assert_eq!(time.drift_ms_seen(), HOUR);
    }
}
