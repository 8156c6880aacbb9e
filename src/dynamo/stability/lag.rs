//! Measures how far each peer is behind the writes that this node has coordinated.
//!
//! A peer is behind from the first write that it misses, until this node's watermark has passed the last one. That is an
//! upper bound, because any node that is down holds the watermark back.

use crate::domain::causality::{Hlc, NodeTag};
use std::collections::BTreeMap;

/// The writes that the peers have missed since this node started.
#[derive(Debug, Default)]
pub struct Lags(BTreeMap<NodeTag, Lag>);

/// The writes that one peer has missed.
#[derive(Clone, Copy, Debug, Default)]
pub struct Lag {
    /// How many there were, including those that have been repaired.
    pub missed: u64,
    /// The Unix time in milliseconds of the oldest one that may still be missing.
    pub since_ms: Option<u64>,
    newest: Hlc,
}

impl Lags {
    /// Adds writes with timestamps up to `newest`.
    pub fn missed(&mut self, node: NodeTag, count: u64, newest: Hlc, now_ms: u64) {
        let lag = self.0.entry(node).or_default();
        *lag = Lag { missed: lag.missed + count, since_ms: lag.since_ms.or(Some(now_ms)), newest };
    }

    /// Records that all home nodes have this node's writes up to its `watermark`.
    pub fn delivered(&mut self, watermark: Hlc) {
        for lag in self.0.values_mut() {
            lag.since_ms = lag.since_ms.filter(|_| watermark < lag.newest).map(|since| since.max(watermark.ms()));
        }
    }

    /// The lag of one peer.
    pub fn of(&self, node: NodeTag) -> Lag {
        self.0.get(&node).copied().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_is_behind_until_the_watermark_passes_its_last_missed_write() {
        let (mut lags, peer) = (Lags::default(), NodeTag(1));
        lags.missed(peer, 2, Hlc::from_ms(100), 100);
        lags.missed(peer, 3, Hlc::from_ms(300), 300);
        let since = [50, 200, 300].map(|watermark| {
            lags.delivered(Hlc::from_ms(watermark));
            lags.of(peer).since_ms
        });
        assert_eq!((since, lags.of(peer).missed), ([Some(100), Some(200), None], 5));
    }
}
