//! Waits until all earlier writes are on the disks of all their home nodes.
//!
//! Each node is asked for its latest timestamp. The node's [watermark](crate::dynamo::stability) passes that timestamp
//! once every write that the node had started is durable everywhere.

use super::Coordinator;
use crate::domain::causality::{Hlc, NodeTag};
use crate::domain::ring_config::Phase;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(25);

impl Coordinator {
    /// Whether this node may lack writes that it has acknowledged, until it has compared its copies with the others.
    pub fn may_lack_writes(&self) -> bool {
        self.replica.is_rebuilding() || self.participant.may_lack_writes()
    }

    /// Waits for at most about `limit`. The error describes what was still missing, and can follow the word "because".
    pub async fn wait_until_stable(&self, limit: Duration) -> Result<(), String> {
        let (deadline, mut goals) = (Instant::now() + limit, BTreeMap::new());
        loop {
            match self.check_stable(&mut goals).await {
                Err(_) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
                result => return result,
            }
        }
    }

    async fn check_stable(&self, goals: &mut BTreeMap<NodeTag, Hlc>) -> Result<(), String> {
        let view = self.view();
        let members = || view.nodes.iter().filter(|node| !node.is_dead);
        let down = |address| format!("the node at {address} is down; restart it, or remove it from the cluster");
        for node in members() {
            if let Entry::Vacant(goal) = goals.entry(node.tag) {
                let last = match &node.link {
                    None => Some(self.replica.clock.last()),
                    Some(link) if node.is_reachable() => self.peers.membership.last_timestamp(link).await,
                    Some(_) => None,
                };
                goal.insert(last.ok_or_else(|| down(node.address()))?);
            }
        }
        let behind = members().find(|node| self.stability.watermark_of(node.tag) < goals[&node.tag]);
        match (behind, members().find(|node| node.link.is_some() && !node.is_reachable())) {
            // After a node has restarted or was removed, anti-entropy must first finish comparing all copies.
            (None, _) if !self.stability.status().in_round => Ok(()),
            (_, Some(node)) => Err(down(node.address())),
            _ if view.phase != Phase::Stable => {
                Err("the ring is changing; DYN.RING CHANGE shows the progress".to_owned())
            }
            (Some(node), _) => {
                Err(format!("the node at {} is still repairing replicas; see its DYN.BACKGROUND", node.address()))
            }
            (None, _) => Err("the nodes are still comparing their replicas; see DYN.BACKGROUND".to_owned()),
        }
    }
}
