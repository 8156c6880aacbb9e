//! Collects the observations from which a peer's [`Standing`] is derived (Dynamo paper §4.8.3).
//!
//! Direct evidence overrides gossip, because a node with a bad network reports healthy nodes as down. This node
//! therefore treats a peer as reachable, whatever other nodes report, until the peer has missed its own heartbeats or
//! a probe. This node keeps probing the peer until the report is withdrawn or a probe goes unanswered. A peer that
//! announced its own shutdown is marked as down without a probe.
//!
//! Two weaker states affect only where cluster clients are redirected: the peer is suspected, or it has announced that
//! it is about to stop. The peer still receives replica requests in both states.
//!
//! Response times are tracked separately. A peer that is merely slow is asked later than others, but is not marked as
//! down.
//!
//! # Contract
//! Each check on the request path takes only atomic loads. Code that sends a request to a peer reports
//! [`Health::answered`] or [`Health::late`], and reports the response time once per frame.

use crate::dynamo::quorum::latency::Latency;
use crate::dynamo::standing::{Observations, Standing};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

/// A node is unreachable after this many consecutive timeouts.
pub const LATE_MAX: u32 = 3;

/// The tail latency is recomputed after this many responses.
const ANSWERS_PER_TAIL: u32 = 16;

/// For how many seconds a report of a stalled disk or of failing calls counts. The node repeats it several times a second.
const STALLED_SECONDS: u32 = 3;

/// What is known of one member's reachability. At first the link is down, and the failure detector considers the node
/// to be up.
#[derive(Debug, Default)]
pub struct Health {
    link_up: AtomicBool,
    swim_down: AtomicBool,
    /// The failure detector reports the node as down, but this node is checking that with pings.
    disputed: AtomicBool,
    /// The failure detector reports the node as down, but it responds to this node.
    vouched: AtomicBool,
    suspected: AtomicBool,
    silent: AtomicBool,
    misses_probe: AtomicBool,
    lagging: AtomicBool,
    unheard_by_peer: AtomicBool,
    slow: AtomicBool,
    stalled_seconds_left: AtomicU32,
    cannot_call_seconds_left: AtomicU32,
    stays_suspected: AtomicBool,
    /// The incarnation (start number) in which the node announced its shutdown, or 0 if it has not.
    left_incarnation: AtomicU64,
    /// When the link came up last, in Unix milliseconds.
    link_since_ms: AtomicU64,
    /// When the link last went down, in Unix milliseconds.
    link_lost_ms: AtomicU64,
    late_in_a_row: AtomicU32,
    pinging: AtomicBool,
    /// How many times the failure detector (`downs`) or late responses marked the node as unreachable.
    downs: AtomicU64,
    lates: AtomicU64,
    answers: AtomicU32,
    latency: Mutex<Latency>,
    /// Copies of the latency estimates that can be read without the lock; 0 if unknown.
    typical_us: AtomicU32,
    tail_us: AtomicU32,
}

impl Health {
    /// Judges the peer.
    #[inline]
    pub(super) fn standing(&self) -> Standing {
        Standing::of(Observations {
            is_slow: self.slow.load(Ordering::Relaxed),
            is_lagging: self.lagging.load(Ordering::Relaxed),
            is_stalled: self.is_stalled() || self.cannot_call_seconds_left.load(Ordering::Relaxed) > 0,
            misses_probe: self.misses_probe.load(Ordering::Relaxed),
            misses_heartbeats: self.silent.load(Ordering::Relaxed),
            is_unreachable: !self.is_reachable(),
            is_unheard_by_peer: self.unheard_by_peer.load(Ordering::Relaxed),
        })
    }

    /// Records whether the peer's latest lease probe is overdue.
    pub fn set_misses_probe(&self, misses_probe: bool) {
        self.misses_probe.store(misses_probe, Ordering::Relaxed);
    }

    /// Records whether the peer's link has recently been [congested](crate::peer::link::Link::is_congested).
    pub(super) fn set_lagging(&self, is_lagging: bool) {
        self.lagging.store(is_lagging, Ordering::Relaxed);
    }

    /// Whether the failure detector suspects the node or has marked it as down.
    pub fn is_suspected(&self) -> bool {
        self.suspected.load(Ordering::Relaxed) || self.swim_down.load(Ordering::Relaxed)
    }

    /// Sets whether the failure detector suspects the node.
    pub fn suspect(&self, suspected: bool) {
        self.suspected.store(suspected, Ordering::Relaxed);
    }

    /// Records what the [heartbeats](super::contact) have found.
    pub(super) fn set_contact(&self, is_silent: bool, stays_suspected: bool) {
        self.silent.store(is_silent, Ordering::Relaxed);
        self.stays_suspected.store(stays_suspected, Ordering::Relaxed);
    }

    /// Records whether another peer's latest heartbeat response has said that it has no contact with this one.
    pub(super) fn set_unheard_by_peer(&self, is_unheard: bool) {
        self.unheard_by_peer.store(is_unheard, Ordering::Relaxed);
    }

    /// Whether the peer is connected and responds to heartbeats.
    pub fn responds(&self) -> bool {
        self.is_link_up() && !self.silent.load(Ordering::Relaxed)
    }

    /// Whether the peer has been suspected for longer than a refutation takes.
    pub fn stays_suspected(&self) -> bool {
        self.stays_suspected.load(Ordering::Relaxed)
    }

    /// Whether the peer has recently reported that its disk has stalled.
    pub fn is_stalled(&self) -> bool {
        self.stalled_seconds_left.load(Ordering::Relaxed) > 0
    }

    /// Records the peer's report about its disk.
    pub(super) fn set_stalled(&self, is_stalled: bool) {
        self.stalled_seconds_left.store(if is_stalled { STALLED_SECONDS } else { 0 }, Ordering::Relaxed);
    }

    /// Records the peer's report about its outgoing connections.
    pub fn set_cannot_call(&self, cannot_call: bool) {
        self.cannot_call_seconds_left.store(if cannot_call { STALLED_SECONDS } else { 0 }, Ordering::Relaxed);
    }

    /// Whether the member has said that it is about to stop, in this incarnation or a later one.
    pub fn has_left(&self, incarnation: u64) -> bool {
        self.left_incarnation.load(Ordering::Relaxed) >= incarnation.max(1)
    }

    /// Records the node's announcement that it is about to stop.
    pub fn leaves(&self, incarnation: u64) {
        self.left_incarnation.fetch_max(incarnation, Ordering::Relaxed);
    }

    /// When the link came up last, in Unix milliseconds.
    pub fn link_since_ms(&self) -> u64 {
        self.link_since_ms.load(Ordering::Relaxed)
    }

    /// When the link went down, in Unix milliseconds. Returns `None` if it is up, or has never been.
    pub fn link_lost_ms(&self) -> Option<u64> {
        Some(self.link_lost_ms.load(Ordering::Relaxed)).filter(|ms| *ms > 0 && !self.is_link_up())
    }

    /// Whether the link has been down without interruption since this Unix millisecond.
    pub fn is_link_down_since(&self, ms: u64) -> bool {
        !self.is_link_up() && self.link_lost_ms.load(Ordering::Relaxed) <= ms
    }

    /// Whether requests can be sent to the node.
    pub fn is_reachable(&self) -> bool {
        let is_there = || !self.swim_down.load(Ordering::Relaxed) || self.vouched.load(Ordering::Relaxed);
        self.link_up.load(Ordering::Relaxed) && is_there() && !self.is_late()
    }

    pub fn is_link_up(&self) -> bool {
        self.link_up.load(Ordering::Relaxed)
    }

    /// Whether the node is unreachable for not answering in time.
    pub fn is_late(&self) -> bool {
        self.late_in_a_row.load(Ordering::Relaxed) >= LATE_MAX
    }

    /// Records a response from the node.
    pub fn answered(&self) {
        // Loads before it writes, because all cores share this cache line and the value rarely changes.
        if self.late_in_a_row.load(Ordering::Relaxed) != 0 {
            self.late_in_a_row.store(0, Ordering::Relaxed);
        }
    }

    /// Records a request that has timed out.
    pub fn late(&self) {
        // Wrapping after four billion timeouts would only make the node reachable for a moment.
        if self.late_in_a_row.fetch_add(1, Ordering::Relaxed) + 1 == LATE_MAX {
            self.lates.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Records the duration of a frame with reads that was answered or has timed out. `percentile` defines the tail
    /// latency.
    pub fn took(&self, took: Duration, percentile: u8) {
        let mut latency = self.latency.lock();
        latency.answered(micros(took));
        if self.answers.fetch_add(1, Ordering::Relaxed).is_multiple_of(ANSWERS_PER_TAIL) {
            self.tail_us.store(latency.tail_us(percentile).unwrap_or_default(), Ordering::Relaxed);
        }
        self.typical_us.store(latency.typical_us(), Ordering::Relaxed);
    }

    /// Records the duration of any other request.
    pub fn heard(&self, took: Duration) {
        let mut latency = self.latency.lock();
        latency.heard(micros(took));
        self.typical_us.store(latency.typical_us(), Ordering::Relaxed);
    }

    /// Decays the latency samples and the peer's reports. Call this once a second.
    pub fn age(&self) {
        for seconds in [&self.stalled_seconds_left, &self.cannot_call_seconds_left] {
            let _ = seconds.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1));
        }
        let mut latency = self.latency.lock();
        latency.age();
        self.typical_us.store(latency.typical_us(), Ordering::Relaxed);
    }

    /// The typical response time in microseconds; 0 if unknown.
    pub fn typical_us(&self) -> u32 {
        self.typical_us.load(Ordering::Relaxed)
    }

    /// Records whether the node has been much slower than the other peers for seconds, if only in some of its responses.
    pub fn set_slow(&self, is_slow: bool) {
        self.slow.store(is_slow, Ordering::Relaxed);
    }

    /// The tail latency of reads, if it is known.
    pub fn tail(&self) -> Option<Duration> {
        let us = self.tail_us.load(Ordering::Relaxed);
        (us > 0).then(|| Duration::from_micros(us.into()))
    }

    /// How often the node became unreachable because of the failure detector, and how often because of timeouts.
    pub fn fallen(&self) -> (u64, u64) {
        (self.downs.load(Ordering::Relaxed), self.lates.load(Ordering::Relaxed))
    }

    /// Records that the link came up or went down at this Unix millisecond. A new connection inherits no timeouts or
    /// missed heartbeats from the previous one.
    pub fn link(&self, up: bool, now_ms: u64) {
        self.late_in_a_row.store(0, Ordering::Relaxed);
        if up {
            self.link_since_ms.store(now_ms, Ordering::Relaxed);
            self.set_contact(false, false);
        } else if self.is_link_up() {
            self.link_lost_ms.store(now_ms, Ordering::Relaxed);
        }
        self.link_up.store(up, Ordering::Relaxed);
    }

    /// Records that the failure detector has marked the node as up or down. `left` means that the node has announced
    /// its own shutdown. Otherwise a ping checks whether it is really down.
    pub fn swim(&self, up: bool, left: bool) {
        let disputed = !up && !left;
        let vouched = disputed && self.responds();
        self.disputed.store(disputed, Ordering::Relaxed);
        self.vouched.store(vouched, Ordering::Relaxed);
        let was_up = !self.swim_down.swap(!up, Ordering::Relaxed);
        if was_up && !up && !vouched {
            self.downs.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Whether to send a ping now, because the node is late or disputed, its link is up and no ping is outstanding. If
    /// so, a ping counts as outstanding until [`Health::pinged`] is called.
    pub fn wants_ping(&self) -> bool {
        let in_doubt = self.is_late() || self.disputed.load(Ordering::Relaxed);
        in_doubt && self.is_link_up() && !self.pinging.swap(true, Ordering::Relaxed)
    }

    /// Records whether a ping was answered in time.
    pub fn pinged(&self, answered: bool) {
        if answered {
            self.answered();
        }
        if self.disputed.load(Ordering::Relaxed) {
            self.disputed.store(answered, Ordering::Relaxed);
            if self.vouched.swap(answered, Ordering::Relaxed) && !answered {
                self.downs.fetch_add(1, Ordering::Relaxed);
            }
        }
        self.pinging.store(false, Ordering::Relaxed);
    }
}

fn micros(took: Duration) -> u32 {
    u32::try_from(took.as_micros()).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_outage_is_counted_once_and_the_tail_tracks_reads() {
        let health = Health::default();
        health.link(true, 0);
        health.set_contact(true, false);
        (0..2).for_each(|_| health.swim(false, false));
        health.swim(true, false);
        (0..9).for_each(|_| health.late());
        assert_eq!(health.fallen(), (1, 1));
        assert_eq!((health.tail(), health.typical_us()), (None, 0));
        (0..17).for_each(|_| health.took(Duration::from_micros(900), 99));
        assert!(health.tail().is_some_and(|tail| tail >= Duration::from_micros(900)));
        health.heard(Duration::from_millis(80));
        assert!(health.typical_us() > 5000);
        assert!(health.tail().is_some_and(|tail| tail < Duration::from_millis(2)), "only reads affect the tail");
    }

    #[test]
    fn a_node_that_has_left_returns_only_with_a_new_incarnation() {
        let health = Health::default();
        assert!(!health.has_left(0) && !health.has_left(3));
        health.leaves(3);
        health.link(false, 1);
        health.link(true, 2);
        assert!(health.has_left(3) && health.has_left(2), "an older incarnation has not returned");
        assert!(!health.has_left(4));
        assert_eq!(health.link_since_ms(), 2);
    }

    #[test]
    fn reachability_needs_both_the_link_and_the_failure_detector() {
        let health = Health::default();
        assert!(!health.is_reachable(), "no link yet");
        health.link(true, 0);
        assert!(health.is_reachable());
        health.swim(false, true);
        assert!(!health.is_reachable());
        health.swim(true, false);
        health.link(false, 0);
        assert!(!health.is_reachable());
    }

    #[test]
    fn a_responding_node_stays_reachable_when_others_report_it_down() {
        let health = Health::default();
        health.link(true, 0);
        health.swim(false, false);
        assert!(health.is_reachable() && health.is_suspected(), "it has missed no heartbeat");
        for _ in 0..3 {
            assert!(health.wants_ping());
            health.pinged(true);
            assert!(health.is_reachable());
        }
        assert!(health.wants_ping());
        health.pinged(false);
        assert!(!health.is_reachable() && !health.wants_ping(), "one missed ping confirms the report");
        assert_eq!(health.fallen(), (1, 0));
        health.swim(true, false);
        assert!(health.is_reachable() && !health.is_suspected());
    }

    #[test]
    fn a_silent_node_reported_down_is_unreachable_until_it_answers_a_ping() {
        let health = Health::default();
        health.link(true, 0);
        health.set_contact(true, false);
        health.swim(false, false);
        assert!(!health.is_reachable());
        assert_eq!(health.fallen(), (1, 0));
        assert!(health.wants_ping());
        health.pinged(true);
        assert!(health.is_reachable());
    }

    #[test]
    fn a_node_that_announced_its_shutdown_is_down_even_if_it_responds() {
        let health = Health::default();
        health.link(true, 0);
        health.answered();
        health.swim(false, true);
        assert!(!health.is_reachable() && !health.wants_ping());
    }

    #[test]
    fn three_late_responses_make_a_node_unreachable_until_it_responds_again() {
        let health = Health::default();
        health.link(true, 0);
        for _ in 0..5 {
            health.late();
            health.late();
            health.answered();
        }
        assert!(health.is_reachable(), "never three in a row");
        (0..3).for_each(|_| health.late());
        assert!(!health.is_reachable());
        assert!(health.wants_ping());
        assert!(!health.wants_ping(), "one ping at a time");
        health.pinged(false);
        assert!(!health.is_reachable());
        assert!(health.wants_ping());
        health.pinged(true);
        assert!(health.is_reachable());
        assert!(!health.wants_ping());
    }
}
