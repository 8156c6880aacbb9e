//! Outlier detection: finds the peers that keep responding much more slowly than the others.
//!
//! Each second, a peer's second-longest response time is compared with that of the median peer. This detects a node
//! that is distant or pauses often, and ignores a single pause. Load that affects all peers, or this node itself,
//! raises the threshold instead.

use crate::domain::causality::NodeTag;
use std::collections::BTreeMap;
use std::time::Duration;

const WINDOW: Duration = Duration::from_secs(1);

/// A peer is an outlier if it takes this many times as long as the median peer, and longer than [`OUTLIER_MIN`].
const OUTLIER_FACTOR: u32 = 3;
const OUTLIER_MIN: Duration = Duration::from_millis(20);

/// A peer becomes slow when it was an outlier in this many of the last eight windows.
const WINDOWS_TO_BECOME_SLOW: u32 = 5;

/// A slow peer stays slow while it was an outlier in this many of the last eight windows.
const WINDOWS_TO_STAY_SLOW: u32 = 2;

/// The two longest samples of a window, longest first.
#[derive(Debug, Default)]
struct Longest([Option<Duration>; 2]);

impl Longest {
    fn record(&mut self, sample: Duration) {
        let [first, second] = self.0;
        self.0 = [first.max(Some(sample)), second.max(first.min(Some(sample)))];
    }

    /// Ends the window, unless it has fewer than two samples.
    fn take_second(&mut self) -> Option<Duration> {
        self.0[1].inspect(|_| self.0 = [None; 2])
    }
}

#[derive(Debug, Default)]
struct Peer {
    longest: Longest,
    /// One bit for each recent window, which is set if the peer was an outlier.
    outliers: u8,
    is_slow: bool,
}

/// One node's measurements of its peers.
#[derive(Debug, Default)]
pub(super) struct SlowPeers {
    peers: BTreeMap<NodeTag, Peer>,
    own_lag: Longest,
    window_end: Duration,
}

impl SlowPeers {
    pub(super) fn record(&mut self, tag: NodeTag, response_time: Duration) {
        self.peers.entry(tag).or_default().longest.record(response_time);
    }

    /// Ends the window when it is due. `lag` is how late this node's timer has fired.
    pub(super) fn tick(&mut self, lag: Duration, now: Duration) {
        self.own_lag.record(lag);
        if now < self.window_end {
            return;
        }
        self.window_end = now + WINDOW;
        let own_lag = self.own_lag.take_second().unwrap_or(lag);
        let mut measured: Vec<_> =
            self.peers.values_mut().filter_map(|peer| Some((peer.longest.take_second()?, peer))).collect();
        measured.sort_by_key(|(time, _)| *time);
        let Some(&(median, _)) = measured.get(measured.len().saturating_sub(1) / 2) else { return };
        let threshold = OUTLIER_MIN.max(OUTLIER_FACTOR * median.max(own_lag));
        for (time, peer) in measured {
            peer.outliers = (peer.outliers << 1) | u8::from(time > threshold);
            let needed = if peer.is_slow { WINDOWS_TO_STAY_SLOW } else { WINDOWS_TO_BECOME_SLOW };
            peer.is_slow = peer.outliers.count_ones() >= needed;
        }
    }

    pub(super) fn contains(&self, tag: NodeTag) -> bool {
        self.peers.get(&tag).is_some_and(|peer| peer.is_slow)
    }

    pub(super) fn retain(&mut self, is_member: impl Fn(NodeTag) -> bool) {
        self.peers.retain(|tag, _| is_member(*tag));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Probes four peers 20 times a second, and returns the slow ones. `response_ms` takes the probe's number.
    fn slow_after(seconds: u64, lag_ms: u64, response_ms: impl Fn(u64) -> [u64; 4]) -> Vec<u64> {
        let (mut slow, ms) = (SlowPeers::default(), Duration::from_millis);
        for probe in 0..=seconds * 20 {
            slow.tick(ms(lag_ms), ms(probe * 50));
            (0..).zip(response_ms(probe)).for_each(|(peer, time)| slow.record(NodeTag(peer), ms(time)));
        }
        (0..4).filter(|peer| slow.contains(NodeTag(*peer))).collect()
    }

    #[test]
    fn distant_and_pausing_peers_become_slow_after_five_seconds() {
        let times = |probe| [2, 80, 2, if probe % 4 == 1 { 30 } else { 2 }];
        assert!(slow_after(4, 0, times).is_empty());
        assert_eq!(slow_after(5, 0, times), [1, 3]);
    }

    #[test]
    fn shared_load_and_rare_pauses_make_no_peer_slow() {
        assert!(slow_after(20, 0, |_| [2, 80, 80, 200]).is_empty());
        assert!(slow_after(20, 30, |_| [2, 2, 2, 80]).is_empty());
        assert!(slow_after(20, 0, |probe| [1, 1, 15, if probe % 20 == 1 { 500 } else { 1 }]).is_empty());
    }

    #[test]
    fn a_slow_peer_recovers_after_seven_good_seconds() {
        let times = |probe| [2, 2, 2, if probe < 200 { 80 } else { 2 }];
        assert_eq!(slow_after(16, 0, times), [3]);
        assert!(slow_after(17, 0, times).is_empty());
    }
}
