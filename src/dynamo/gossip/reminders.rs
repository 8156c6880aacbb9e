//! Chooses the nodes to which an unchanged progress report is repeated while no ring change is running.
//!
//! A restarted node has to learn again that every node knows the ring, and any report can be lost. Repeating it to
//! every node would make an idle node's traffic grow with the cluster. It therefore goes to the nodes that have just
//! connected, and to a few others in rotation.

use crate::domain::causality::NodeId;
use std::collections::{BTreeMap, BTreeSet};

/// The number of nodes that get each repetition in rotation.
const ROTATING: usize = 6;

/// How many repetitions a node gets after it connects. It ignores reports until it has finished starting.
const AFTER_CONNECTING: u8 = 10;

/// One node's rotation.
#[derive(Clone, Debug, Default)]
pub struct Reminders {
    turn: usize,
    /// The number of repetitions that each newly connected node has yet to get.
    owed: BTreeMap<NodeId, u8>,
}

impl Reminders {
    /// Records that the link to a node has come up.
    pub fn connected(&mut self, node: NodeId) {
        self.owed.insert(node, AFTER_CONNECTING);
    }

    /// Returns the nodes among `peers` that get the next repetition.
    pub fn recipients(&mut self, peers: &[NodeId]) -> BTreeSet<NodeId> {
        self.turn = (self.turn + ROTATING) % peers.len().max(1);
        let rotating = peers.iter().cycle().skip(self.turn).take(ROTATING);
        let recipients = rotating.chain(self.owed.keys()).copied().collect();
        self.owed.values_mut().for_each(|owed| *owed -= 1);
        self.owed.retain(|_, owed| *owed > 0);
        recipients
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_node_is_reminded_in_turn_and_a_connecting_one_at_once() {
        let (peers, mut reminders): (Vec<NodeId>, _) =
            ((0..100).map(|n| NodeId([n; 20])).collect(), Reminders::default());
        reminders.connected(peers[99]);
        assert!((0..AFTER_CONNECTING).all(|_| reminders.recipients(&peers).contains(&peers[99])));
        let rounds: Vec<_> = (0..peers.len().div_ceil(ROTATING)).map(|_| reminders.recipients(&peers)).collect();
        assert!(rounds.iter().all(|round| round.len() == ROTATING));
        assert_eq!(rounds.into_iter().flatten().collect::<BTreeSet<_>>().len(), peers.len());
        assert!(reminders.recipients(&[]).is_empty());
    }
}
