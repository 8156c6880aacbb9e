//! Drives [self-healing](crate::dynamo::gossip::healing): watches for a node that stays down, asks the other nodes
//! about it, and requests its removal.
//!
//! # Waits
//! An attempt waits [`TIMEOUT`] for the other nodes, and is repeated for as long as the node is down.

use super::Membership;
use super::call::ask;
use super::ring_request::RingRequest;
use super::view::{Node, View};
use crate::domain::causality::NodeId;
use crate::dynamo::gossip::healing::{Outages, check};
use crate::dynamo::message::change::OutageReport;
use crate::dynamo::message::control::Control;
use crate::runtime::env::spawn_blocking;
use crate::runtime::ticks;
use futures_util::future::join_all;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// How often the other nodes' health is sampled. Time is counted in ticks, so a pause of this process does not count.
const TICK: Duration = Duration::from_secs(1);

/// How long a node may take to respond.
const TIMEOUT: Duration = Duration::from_secs(2);

/// This node's setting and disk space.
pub struct HealingInputs {
    /// `auto-forget-after-ms`. Zero disables self-healing.
    pub delay: Duration,
    /// `auto-forget-below-n`.
    pub below_n: bool,
    /// The size of the store.
    pub used_bytes: u64,
    /// By how much the store can grow before it refuses writes.
    pub spare_bytes: u64,
}

impl Membership {
    /// Forgets a node that has been down for too long. It never returns.
    pub async fn heal(self: Arc<Self>, inputs: impl Fn() -> HealingInputs) {
        let (mut outages, mut logged) = (Outages::default(), None);
        for tick in 0usize.. {
            ticks::pause(TICK).await;
            let view = self.view();
            let is_down = |node: &&Node| !node.is_dead && !node.is_reachable();
            let down: Vec<NodeId> = view.nodes.iter().filter(is_down).map(|node| node.id).collect();
            let Some((dead, lasted)) = outages.observe(&down, TICK) else {
                (*self.outage.lock(), logged) = (OutageReport::default(), None);
                continue;
            };
            let HealingInputs { delay, below_n, used_bytes, spare_bytes } = inputs();
            let is_overdue = !delay.is_zero() && lasted > delay;
            *self.outage.lock() = OutageReport { missing: Some(dead), is_overdue, used_bytes, spare_bytes };
            // The nodes take turns, because each attempt involves all of them.
            if !is_overdue || tick % view.nodes.len() != view.me {
                continue;
            }
            match self.forget_if_safe(view, dead, below_n).await {
                Ok(()) => {
                    tracing::warn!(member = %dead, "forgetting a node that has been down for auto-forget-after-ms")
                }
                Err(why) if logged.as_ref() == Some(&why) => {}
                Err(why) => {
                    tracing::warn!(member = %dead, "cannot forget a dead node automatically: {why}; will retry");
                    logged = Some(why);
                }
            }
        }
    }

    async fn forget_if_safe(&self, view: Arc<View>, dead: NodeId, below_n: bool) -> Result<(), String> {
        let reports = join_all(view.nodes.iter().map(|node| self.outage_report_of(node))).await;
        let reports: BTreeMap<NodeId, OutageReport> = reports.into_iter().flatten().collect();
        let version = view.version;
        // Computing the ring of a large cluster takes a while.
        let checked =
            spawn_blocking(move || check(dead, &view.configuration, (&view.ring, view.founded), &reports, below_n));
        checked.await.map_err(|error| error.to_string())?.map_err(|obstacle| obstacle.to_string())?;
        if self.view().version != version {
            return Err("the ring has just changed".to_owned());
        }
        self.requested_change(RingRequest::Forget { ids: [dead].into(), force: false }).await
    }

    async fn outage_report_of(&self, node: &Node) -> Option<(NodeId, OutageReport)> {
        let Some(link) = &node.link else { return Some((node.id, *self.outage.lock())) };
        if !node.is_reachable() {
            return None;
        }
        match ask(link, Control::AskOutage, TIMEOUT).await {
            Ok(Control::Outage(report)) => Some((node.id, report)),
            _ => None,
        }
    }
}
