//! Detects that this node can be called but cannot call others, as behind a wrong egress rule.
//!
//! Such a node answers probes, so its peers would keep sending it work that it cannot finish. One *one-way* peer is just
//! a broken link. Two can be the majority of a key's home nodes, so the node then gives up its role as first home.

use crate::domain::causality::NodeTag;
use std::collections::BTreeMap;
use std::time::Duration;

/// A peer that has sent no probe for this long may be down, or cut off in both directions.
const EVIDENCE_LASTS: Duration = Duration::from_secs(1);

/// The peers whose probes arrive although this node's probes do not reach them.
#[derive(Debug, Default)]
pub(super) struct OneWayPeers(BTreeMap<NodeTag, Evidence>);

#[derive(Debug)]
struct Evidence {
    /// After a cut, the two directions recover at slightly different times. Probes before this time prove nothing.
    counts_from: Duration,
    last_probe: Duration,
}

impl OneWayPeers {
    /// Records a probe from a peer that this node cannot call.
    pub fn probed(&mut self, from: NodeTag, patience: Duration, now: Duration) {
        self.expire(now);
        self.0.entry(from).or_insert(Evidence { counts_from: now + patience, last_probe: now }).last_probe = now;
    }

    /// Records that this node can call a peer.
    pub fn reached(&mut self, peer: NodeTag, now: Duration) {
        self.expire(now);
        self.0.remove(&peer);
    }

    pub fn contains(&self, peer: NodeTag) -> bool {
        self.0.get(&peer).is_some_and(|evidence| evidence.last_probe >= evidence.counts_from)
    }

    pub fn are_several(&self) -> bool {
        self.0.len() > 1 && self.0.keys().filter(|peer| self.contains(**peer)).count() > 1
    }

    fn expire(&mut self, now: Duration) {
        self.0.retain(|_, evidence| now < evidence.last_probe + EVIDENCE_LASTS);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lasting_and_recent_evidence_from_two_peers_counts() {
        let (mut peers, ms) = (OneWayPeers::default(), Duration::from_millis);
        let probes = [(1, 0), (2, 0), (1, 200), (2, 199), (2, 200), (2, 1100), (2, 1200), (1, 1200), (1, 1400)];
        let verdicts = probes.map(|(peer, at)| {
            peers.probed(NodeTag(peer), ms(200), ms(at));
            peers.are_several()
        });
        assert_eq!(verdicts, [false, false, false, false, true, true, false, false, true]);
        peers.reached(NodeTag(1), ms(1400));
        assert!(!peers.are_several() && peers.contains(NodeTag(2)));
    }
}
