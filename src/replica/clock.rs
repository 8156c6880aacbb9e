//! This node's hybrid logical clock, together with its lease on disk and the wall clock that drives it.

pub mod cluster_time;

use crate::domain::causality::clock::LeaseSpent;
use crate::domain::causality::{Hlc, HybridClock, NodeId};
use crate::dynamo::disk_watch::LEASE_WAIT_MAX;
use cluster_time::ClusterTime;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

pub use crate::runtime::env::wall_ms;

/// How far ahead the clock's lease is persisted, in milliseconds. After an unclean shutdown, timestamps resume at the
/// end of the lease. After a clean one, they resume where they stopped.
pub const LEASE_AHEAD_MS: u64 = 4_000;

/// How far a client's context may push the clock ahead of the time, in milliseconds.
const FUTURE_MS_MAX: u64 = 24 * 60 * 60 * 1000;

/// How far a stored timestamp may push it. A key that was written under a wrong date has to stay writable.
const STORED_FUTURE_MS_MAX: u64 = 100 * 365 * FUTURE_MS_MAX;

/// A difference between the time and the timestamps that an ordinary restart explains, in milliseconds.
pub const RESTART_GAP_MS: u64 = 60_000;

/// How often the lease is renewed, in milliseconds.
pub const LEASE_RENEW_MS: u64 = 1_000;

/// The node's hybrid clock.
#[derive(Debug)]
pub struct NodeClock {
    timestamps: Mutex<HybridClock>,
    /// The physical time that drives this clock.
    pub time: ClusterTime,
    /// Whether timestamps are being refused, or soon will be, until the lease is renewed.
    needs_lease: AtomicBool,
    is_stalled: AtomicBool,
    /// Whether the time was unchecked when the last lease was computed.
    was_unchecked: AtomicBool,
    /// Wakes the task that renews the lease.
    wanted: Notify,
    /// Wakes the writers that are waiting for a renewal.
    renewed: Notify,
}

impl NodeClock {
    /// Creates a clock that issues timestamps above `start` and below `lease`. It follows other clocks that are at most
    /// `drift_ms_max` ahead.
    pub fn new(start: Hlc, lease: Hlc, drift_ms_max: u64) -> NodeClock {
        let timestamps = Mutex::new(HybridClock::new(start, lease, drift_ms_max));
        NodeClock {
            timestamps,
            time: ClusterTime::new(drift_ms_max),
            needs_lease: AtomicBool::new(false),
            is_stalled: AtomicBool::new(false),
            was_unchecked: AtomicBool::new(false),
            wanted: Notify::new(),
            renewed: Notify::new(),
        }
    }

    /// Issues a timestamp that is greater than `above` and all earlier ones. If the lease does not cover it, this fails
    /// and requests a renewal.
    pub fn timestamp(&self, now_ms: u64, above: Hlc) -> Result<Hlc, LeaseSpent> {
        let stamped = self.timestamps.lock().timestamp(now_ms, above);
        if stamped.is_err() && above.ms() <= now_ms + STORED_FUTURE_MS_MAX {
            self.want_lease();
        }
        stamped
    }

    /// See [`ClusterTime::record_peer_clock`].
    pub fn record_peer_clock(&self, member: NodeId, theirs: (u64, Option<u64>), took_ms: u32) {
        self.time.record_peer_clock(member, theirs, took_ms);
        self.check_lease();
    }

    /// Sets the other members, with whose clocks this one is compared.
    pub fn set_peers(&self, others: impl IntoIterator<Item = NodeId>) {
        self.time.follow(others);
        self.check_lease();
    }

    /// Requests a renewal if the lease was based on a clock that was unchecked, or has turned out to be slow.
    fn check_lease(&self) {
        let now = Hlc::from_ms(self.trusted_ms());
        if now >= self.timestamps.lock().lease() {
            self.want_lease();
        }
    }

    fn want_lease(&self) {
        self.needs_lease.store(true, Ordering::Release);
        self.wanted.notify_one();
    }

    /// Waits until the lease needs to be renewed immediately.
    pub async fn lease_wanted(&self) {
        self.wanted.notified().await;
    }

    /// If the lease is exhausted, waits until a renewal ends or the disk stalls. Returns how long it has waited.
    pub async fn leased(&self) -> Duration {
        if !self.awaits_lease() {
            return Duration::ZERO;
        }
        let (renewed, since) = (self.renewed.notified(), Instant::now());
        if self.awaits_lease() {
            // Without a lease, the write itself fails and reports the reason.
            drop(timeout(LEASE_WAIT_MAX, renewed).await);
        }
        since.elapsed()
    }

    /// Whether writers have to wait for a renewal.
    #[inline]
    pub fn awaits_lease(&self) -> bool {
        self.needs_lease.load(Ordering::Acquire) && !self.is_stalled.load(Ordering::Acquire)
    }

    /// Wakes the writers that are waiting for a renewal that has failed.
    pub fn renewal_failed(&self) {
        self.renewed.notify_waiters();
    }

    /// Sets whether the disk has stalled, in which case no writer waits for a renewal.
    pub(super) fn set_stalled(&self, is_stalled: bool) {
        self.is_stalled.store(is_stalled, Ordering::Release);
        self.renewed.notify_waiters();
    }

    /// The time, in Unix milliseconds: see [`ClusterTime`].
    pub fn now_ms(&self) -> u64 {
        self.time.now_ms()
    }

    /// The time for leases and for timestamps that no write needs. Timestamps can never go back, so these ignore a wall
    /// clock that has jumped ahead until another node has checked it.
    pub fn trusted_ms(&self) -> u64 {
        let now_ms = self.now_ms();
        let last_ms = self.time.is_unchecked().then(|| self.last().ms());
        last_ms.filter(|last_ms| last_ms + RESTART_GAP_MS < now_ms).unwrap_or(now_ms)
    }

    /// Whether a timestamp from a client is more than a day ahead, and beyond all that this node has seen.
    pub fn is_from_future(&self, given: Hlc, now_ms: u64) -> bool {
        given.ms() > now_ms + FUTURE_MS_MAX && given > self.timestamps.lock().highest_seen()
    }

    /// How far a GC watermark must be past a deadline before the value may be collected, in milliseconds. Timestamps
    /// run ahead after a crash or a wrong clock, so the watermark alone does not prove that the deadline has passed.
    pub fn expiry_margin_ms(&self, gc_watermark: Hlc) -> u64 {
        self.drift_ms_max() + gc_watermark.ms().saturating_sub(self.now_ms())
    }

    /// Observes another node's timestamp. Returns true if the caller should log that the timestamp is too far ahead,
    /// which happens on the first such timestamp and on every thousandth after it.
    pub fn hear(&self, now_ms: u64, heard: Hlc) -> bool {
        let mut clock = self.timestamps.lock();
        heard > clock.last() && clock.hear(now_ms, heard) && clock.drifts % 1000 == 1
    }

    /// Advances the clock to the present, unless the time is uncertain. All later timestamps are greater than the result.
    pub fn advance(&self) -> Hlc {
        let now_ms = if self.time.is_certain() { self.now_ms() } else { 0 };
        self.timestamps.lock().advance(now_ms)
    }

    /// Advances the clock to another node's watermark, as far as the drift limit allows. All later timestamps are
    /// greater than the result.
    pub fn follow(&self, settled: Hlc) -> Hlc {
        let (mut timestamps, now_ms) = (self.timestamps.lock(), self.now_ms());
        let bound = Hlc::from_ms(now_ms + timestamps.drift_ms_max);
        timestamps.follow(settled.min(bound))
    }

    /// Ensures that all later timestamps are greater than `above`.
    pub fn raise(&self, above: Hlc) {
        self.timestamps.lock().raise(above);
    }

    /// Moves the clock past `settled`, which some node considers causally stable, unless that is absurdly far ahead.
    /// Requests a renewal if the lease does not reach that far.
    pub fn pass(&self, settled: Hlc) {
        let lease = {
            let mut timestamps = self.timestamps.lock();
            if settled <= timestamps.last() || settled.ms() > self.now_ms() + STORED_FUTURE_MS_MAX {
                return;
            }
            timestamps.raise(settled);
            timestamps.lease()
        };
        if settled.0 + 1 >= lease.0 {
            self.want_lease();
        }
    }

    /// The latest timestamp.
    pub fn last(&self) -> Hlc {
        self.timestamps.lock().last()
    }

    /// Returns the next lease to persist. It is ahead of the trusted time, the latest timestamp, and any timestamp that
    /// was refused because an object or context was beyond the current lease. It is not below the current lease, which
    /// may still be used. However, once another clock has been read, a lease that was based on a wrong clock is
    /// shortened immediately.
    pub fn next_lease(&self) -> Hlc {
        let (now_ms, mut clock) = (self.trusted_ms(), self.timestamps.lock());
        if self.was_unchecked.swap(self.time.is_unchecked(), Ordering::Relaxed) && self.time.is_compared() {
            // The refused timestamp may have come from a wrong clock. A write that still needs it asks again.
            clock.wanted = Hlc(0);
        }
        let wanted_ms = Some(clock.wanted.ms()).filter(|ms| *ms <= self.now_ms() + STORED_FUTURE_MS_MAX);
        let enough = Hlc::from_ms(now_ms.max(clock.last().ms()).max(wanted_ms.unwrap_or(0)) + LEASE_AHEAD_MS);
        if self.time.is_compared() {
            clock.shorten(enough);
        }
        enough.max(clock.lease())
    }

    /// Puts a lease into effect after it has been persisted.
    pub fn extend(&self, lease: Hlc) {
        self.timestamps.lock().extend(lease);
        self.needs_lease.store(false, Ordering::Release);
        self.renewed.notify_waiters();
    }

    /// Stops the clock permanently (see [`HybridClock::end`]), and returns the lease to persist.
    pub fn end(&self) -> Hlc {
        self.timestamps.lock().end()
    }

    /// Returns `max-clock-drift-ms`.
    pub fn drift_ms_max(&self) -> u64 {
        self.timestamps.lock().drift_ms_max
    }

    /// Sets `max-clock-drift-ms`.
    pub fn set_drift_ms_max(&self, drift_ms_max: u64) {
        self.timestamps.lock().drift_ms_max = drift_ms_max;
        self.time.set_drift_ms_max(drift_ms_max);
    }

    /// The largest drift observed, in milliseconds. This covers both how far a received timestamp was ahead of this
    /// node's time, and how far any node's clock was from the cluster time.
    pub fn drift_ms_seen(&self) -> u64 {
        self.timestamps.lock().drift_ms_seen.max(self.time.drift_ms_seen())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn writes_wait_for_a_lease_renewal_when_the_local_clock_is_found_to_be_slow() {
        let (now_ms, hour_ms) = (wall_ms(), 3_600_000);
        let clock = NodeClock::new(Hlc(0), Hlc::from_ms(now_ms + LEASE_AHEAD_MS), 500);
        clock.leased().await;
        clock.time.follow([1, 2].map(|n| NodeId([n; 20])));
        clock.record_peer_clock(NodeId([1; 20]), (now_ms + hour_ms, None), 0);
        clock.record_peer_clock(NodeId([2; 20]), (now_ms + hour_ms, None), 0);
        assert_eq!(clock.timestamp(clock.now_ms(), Hlc(0)), Err(LeaseSpent));
        let renewing = async {
            clock.lease_wanted().await;
            clock.extend(clock.next_lease());
        };
        tokio::join!(biased; clock.leased(), renewing);
        assert!(clock.timestamp(clock.now_ms(), Hlc(0)).is_ok());
    }

    #[tokio::test]
    async fn the_clock_moves_past_a_watermark_and_renews_its_lease_if_necessary() {
        let now_ms = wall_ms();
        let clock = NodeClock::new(Hlc(0), Hlc::from_ms(now_ms + LEASE_AHEAD_MS), 500);
        clock.pass(Hlc::from_ms(now_ms + 1_000));
        assert!(clock.timestamp(now_ms, Hlc(0)).is_ok_and(|timestamp| timestamp > Hlc::from_ms(now_ms + 1_000)));
        let ahead = Hlc::from_ms(now_ms + 60_000);
        clock.pass(ahead);
        clock.lease_wanted().await;
        clock.extend(clock.next_lease());
        assert!(clock.timestamp(now_ms, Hlc(0)).is_ok_and(|timestamp| timestamp > ahead));
        clock.pass(Hlc(u64::MAX));
        assert!(clock.timestamp(now_ms, Hlc(0)).is_ok(), "an absurd watermark is ignored");
    }

    #[test]
    fn a_timestamp_beyond_the_lease_is_issued_after_the_next_renewal() {
        let now_ms = wall_ms();
        let clock = NodeClock::new(Hlc(0), Hlc::from_ms(now_ms + LEASE_AHEAD_MS), 500);
        let ahead = Hlc::from_ms(now_ms + 60_000);
        assert_eq!(clock.timestamp(now_ms, ahead), Err(LeaseSpent));
        clock.extend(clock.next_lease());
        assert!(clock.timestamp(now_ms, ahead).is_ok_and(|timestamp| timestamp > ahead));
    }

    #[test]
    fn a_lease_based_on_a_fast_clock_is_shortened() {
        let (now_ms, hour_ms) = (wall_ms(), 3_600_000);
        let clock = NodeClock::new(Hlc(0), Hlc::from_ms(now_ms + hour_ms), 500);
        let members = [1, 2].map(|n| NodeId([n; 20]));
        clock.time.follow(members);
        members.iter().for_each(|member| clock.time.record_peer_clock(*member, (now_ms, None), 0));
        let lease = clock.next_lease();
        assert!(lease < Hlc::from_ms(now_ms + hour_ms), "the next incarnation starts at the shorter lease");
        assert_eq!(clock.timestamp(now_ms, lease), Err(LeaseSpent), "the shorter lease applies at once");
    }

    #[test]
    fn an_unchecked_jump_of_the_wall_clock_is_leased_only_for_a_write() {
        let (now_ms, stopped) = (wall_ms(), Hlc::from_ms(wall_ms() - 3_600_000));
        let clock = NodeClock::new(stopped, stopped, 500);
        clock.time.expect_peers();
        assert_eq!(clock.next_lease().ms(), stopped.ms() + LEASE_AHEAD_MS);
        assert_eq!(clock.timestamp(now_ms, Hlc(0)), Err(LeaseSpent));
        assert!(clock.next_lease().ms() > now_ms);
    }

    #[test]
    fn an_absurd_timestamp_does_not_push_the_lease() {
        let now_ms = wall_ms();
        let clock = NodeClock::new(Hlc(0), Hlc::from_ms(now_ms), 500);
        assert_eq!(clock.timestamp(now_ms, Hlc(u64::MAX - 1)), Err(LeaseSpent));
        assert!(clock.next_lease().ms() < now_ms + FUTURE_MS_MAX + 2 * LEASE_AHEAD_MS);
    }

    #[test]
    fn a_wall_clock_set_back_does_not_lower_the_lease() {
        let lease = Hlc::from_ms(wall_ms() + 3_600_000);
        let clock = NodeClock::new(Hlc(0), lease, 500);
        assert!(clock.next_lease() >= lease);
    }
}
