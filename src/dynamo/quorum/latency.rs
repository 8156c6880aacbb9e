//! Latency estimates for peers, which decide which replica to read first and when to hedge a read (Dynamo paper §6.1).
//!
//! # Contract
//! - Each frame yields one sample, regardless of how many requests it contains. The driver calls [`Latency::age`] once
//!   a second.
//! - [`Latency::typical_us`] follows roughly the last dozen samples. It decays during seconds without a sample, so that
//!   a peer that was avoided for being slow is eventually tried again.
//! - [`Latency::tail_us`] is the requested percentile of the response times in the last few seconds. It overestimates
//!   by at most 25%.
//!
//! # Non-goals
//! This module reads no clock and does not decide which peers are reachable: a slow peer is not a failed one.

use crate::util::histogram::{self, bucket, greatest};

/// Four [buckets](crate::util::histogram) for each doubling.
const BITS: u32 = 2;

/// Enough buckets for any 32-bit number of microseconds, which is over an hour.
const BUCKETS: usize = bucket(u32::MAX as u64, BITS) + 1;

/// The weight of a new sample. It decays by one eighth each second.
const WEIGHT: u32 = 1 << 10;

/// The tail is estimated only if the total weight is at least that of this many new samples.
const MEASUREMENTS_MIN: u32 = 16;

/// Peers that respond within this time count as equally fast, so the preference list decides between them.
const SAME_US: u32 = 1000;

/// The response times of one peer.
#[derive(Clone, Debug)]
pub struct Latency {
    typical_us: u32,
    buckets: [u32; BUCKETS],
    measured: bool,
}

impl Default for Latency {
    /// Starts without any samples.
    fn default() -> Latency {
        Latency { typical_us: 0, buckets: [0; BUCKETS], measured: false }
    }
}

impl Latency {
    /// Records the duration of a read that was answered or has timed out.
    pub fn answered(&mut self, took_us: u32) {
        self.heard(took_us);
        let bucket = &mut self.buckets[bucket(took_us.into(), BITS)];
        *bucket = bucket.saturating_add(WEIGHT);
    }

    /// Records the duration of any other request. It affects the typical latency, but not the tail latency of reads.
    pub fn heard(&mut self, took_us: u32) {
        let (old, new) = (u64::from(self.typical_us), u64::from(took_us));
        let mixed = if old == 0 { new } else { (old * 7 + new).div_ceil(8) };
        // The mean of two 32-bit numbers fits into 32 bits.
        self.typical_us = mixed as u32;
        self.measured = true;
    }

    /// Decays the samples. Call this once a second.
    pub fn age(&mut self) {
        self.buckets.iter_mut().for_each(|weight| *weight -= weight.div_ceil(8));
        if !std::mem::take(&mut self.measured) {
            self.typical_us -= self.typical_us / 16;
        }
    }

    /// The typical response time in microseconds; 0 if unknown.
    pub fn typical_us(&self) -> u32 {
        self.typical_us
    }

    /// The given percentile of the read latency, in microseconds; `None` if there are too few samples.
    pub fn tail_us(&self, percentile: u8) -> Option<u32> {
        let weights = self.buckets.iter().map(|weight| u64::from(*weight));
        if weights.clone().sum::<u64>() < u64::from(MEASUREMENTS_MIN * WEIGHT) {
            return None;
        }
        let end = greatest(histogram::percentile(weights, percentile.into())?, BITS);
        Some(u32::try_from(end).unwrap_or(u32::MAX))
    }
}

/// Ranks a peer relative to the fastest candidate. All peers that are less than twice as slow get rank 0, so that load
/// does not oscillate between similar ones.
pub fn rank(typical_us: u32, quickest_us: u32) -> u32 {
    (typical_us.max(SAME_US) / quickest_us.max(SAME_US)).max(1).ilog2()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn one_slow_response_demotes_a_peer_and_fast_ones_restore_it() {
        let mut latency = Latency::default();
        (0..100).for_each(|_| latency.answered(300));
        assert_eq!((latency.typical_us(), rank(latency.typical_us(), 300)), (300, 0));
        latency.answered(200_000);
        assert!(rank(latency.typical_us(), 300) > 3, "{latency:?}");
        (0..60).for_each(|_| latency.heard(300));
        assert_eq!(rank(latency.typical_us(), 300), 0, "{}", latency.typical_us());
    }

    #[test]
    fn an_avoided_peer_is_eventually_tried_again() {
        let mut latency = Latency::default();
        latency.answered(200_000);
        latency.age();
        assert_eq!(latency.typical_us(), 200_000, "the estimate does not decay in a second that has a sample");
        let seconds = (0..).take_while(|_| {
            latency.age();
            rank(latency.typical_us(), 300) > 0
        });
        assert!((20..200).contains(&seconds.count()));
    }

    #[test]
    fn the_tail_needs_enough_samples_and_old_ones_decay() {
        let mut latency = Latency::default();
        (0..15).for_each(|_| latency.answered(100));
        assert_eq!(latency.tail_us(99), None);
        latency.answered(100);
        assert!(latency.tail_us(99).is_some());
        (0..1000).for_each(|_| latency.answered(50_000));
        (0..60).for_each(|_| latency.age());
        assert_eq!(latency.tail_us(50), None);
        (0..100).for_each(|_| latency.answered(100));
        assert!(latency.tail_us(99).is_some_and(|us| us < 200), "slow responses from a minute ago no longer count");
    }

    #[test]
    fn peers_with_similar_latency_have_the_same_rank() {
        assert_eq!((rank(0, 0), rank(999, 0), rank(1999, 0), rank(2000, 0)), (0, 0, 0, 1));
        assert_eq!((rank(9000, 5000), rank(5000, 9000), rank(10_000, 5000), rank(u32::MAX, 5000)), (0, 0, 1, 19));
    }

    proptest! {
        #[test]
        fn the_tail_overestimates_the_exact_percentile_by_at_most_a_quarter(
            mut took in proptest::collection::vec(1u32..100_000_000, 16..200), percentile in 1u8..=100
        ) {
            let mut latency = Latency::default();
            took.iter().for_each(|us| latency.answered(*us));
            took.sort_unstable();
            let exact = took[(took.len() * usize::from(percentile)).div_ceil(100) - 1];
            let tail = latency.tail_us(percentile).unwrap();
            prop_assert!(tail >= exact && tail <= exact + exact / 4 + 1, "{tail} for {exact}");
        }

        #[test]
        fn any_duration_can_be_recorded(took in any::<u32>()) {
            let mut latency = Latency::default();
            (0..20).for_each(|_| latency.answered(took));
            prop_assert!(latency.tail_us(100).is_some_and(|tail| tail >= took));
            prop_assert_eq!(latency.typical_us(), took);
        }
    }
}
