//! Drives [self-healing](crate::dynamo::gossip::healing): watches for a node that stays down, asks the other nodes
//! about it, and proposes its removal.
//!
//! # Waits
//! An attempt waits [`TIMEOUT`] for the other nodes, and is repeated for as long as the node is down.

use super::call::ask;
use super::view::{Node, View};
use super::{Command, Membership};
use crate::domain::causality::{Hlc, NodeId};
use crate::dynamo::gossip::healing::{Obstacle, Outages, check, pairs_need_homes};
use crate::dynamo::message::change::{Observation, OutageReport};
use crate::dynamo::message::control::Control;
use crate::runtime::env::spawn_blocking;
use crate::runtime::ticks;
use futures_util::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// How often the other nodes' health is sampled. Time is counted in ticks, so a pause of this process does not count.
const TICK: Duration = Duration::from_secs(1);

/// How long a node may take to respond.
const TIMEOUT: Duration = Duration::from_secs(2);

/// This node's settings, copies and disk space.
pub struct HealingInputs {
    /// `auto-forget-after-ms`. Zero disables self-healing.
    pub delay: Duration,
    /// `auto-forget-below-n`.
    pub below_n: bool,
    /// Whether this node may lack writes that it has acknowledged.
    pub is_incomplete: bool,
    /// The size of the store.
    pub used_bytes: u64,
    /// By how much the store can grow before it refuses writes.
    pub spare_bytes: u64,
}

impl Membership {
    /// Forgets a node that has been down for too long. It never returns. `times` returns this node's clock and the cluster
    /// watermark, and lets that watermark catch up with the clock if its argument is true.
    pub async fn heal(self: Arc<Self>, inputs: impl Fn() -> HealingInputs, times: impl Fn(bool) -> (Hlc, Hlc)) {
        let (mut outages, mut logged, mut unhealable_for) = (Outages::default(), None, Duration::ZERO);
        for tick in 0usize.. {
            ticks::pause(TICK).await;
            let view = self.view();
            let is_down = |node: &&Node| !node.is_dead && !node.is_reachable();
            let mut down: Vec<NodeId> = view.nodes.iter().filter(is_down).map(|node| node.id).collect();
            down.sort_unstable();
            let up = view.nodes.iter().filter(|node| node.responds()).map(|node| node.id);
            let (now, watermark) = times(down.is_empty() && outages.awaits_watermark() && !inputs().delay.is_zero());
            outages.observe_quorums(up, pairs_need_homes(&view.policies), now, watermark);
            let dead = || down.iter().map(NodeId::to_string).collect::<Vec<_>>().join(",");
            let lasted = outages.observe(&down, TICK);
            if lasted.is_none() && !down.is_empty() {
                let delay = inputs().delay;
                if !delay.is_zero() && (unhealable_for..unhealable_for + TICK).contains(&delay) {
                    let why = Obstacle::TooMany(down.len());
                    tracing::warn!(member = %dead(), "cannot forget a dead node automatically: {why}");
                }
                unhealable_for += TICK;
            } else {
                unhealable_for = Duration::ZERO;
            }
            let Some(lasted) = lasted else {
                (*self.outage.lock(), logged) = (Observation::default(), None);
                continue;
            };
            let HealingInputs { delay, below_n, is_incomplete, used_bytes, spare_bytes } = inputs();
            let is_overdue = !delay.is_zero() && lasted > delay;
            let report = OutageReport { missing: Some(down[0]), is_overdue, used_bytes, spare_bytes };
            *self.outage.lock() = Observation { report, also_missing: down.get(1).copied(), is_incomplete };
            // The voters take turns, because each attempt involves all nodes.
            if !is_overdue || tick % view.nodes.len() != view.me || !view.is_read_from(view.me) {
                continue;
            }
            let dead = dead();
            match self.forget_if_safe(view, &down, below_n).await {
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

    async fn forget_if_safe(&self, view: Arc<View>, down: &[NodeId], below_n: bool) -> Result<(), String> {
        let observed = join_all(view.nodes.iter().map(|node| self.outage_report_of(node))).await;
        let agreeing = observed.iter().flatten().filter(|(_, of)| of.also_missing.as_ref() == down.get(1));
        let reports: BTreeMap<NodeId, OutageReport> = agreeing.map(|(id, of)| (*id, of.report)).collect();
        let incomplete: BTreeSet<NodeId> =
            observed.iter().flatten().filter(|(_, of)| of.is_incomplete).map(|(id, _)| *id).collect();
        let (version, dead) = (view.version, down.iter().copied().collect());
        // Computing the ring of a large cluster takes a while.
        let checked = spawn_blocking(move || {
            check(&dead, &view.configuration, (&view.ring, view.founded), (&reports, &incomplete), below_n)
        });
        checked.await.map_err(|error| error.to_string())?.map_err(|obstacle| obstacle.to_string())?;
        let ids = down.iter().copied().collect();
        let outcome = self.ask_driver(|done| Command::ProposeRemoval { ids, version, done }).await;
        outcome.ok_or("this node is stopping")?.map_err(|refusal| refusal.to_string())
    }

    pub(super) fn outage_response(&self) -> Control {
        Control::Observed(*self.outage.lock())
    }

    async fn outage_report_of(&self, node: &Node) -> Option<(NodeId, Observation)> {
        let Some(link) = &node.link else { return Some((node.id, *self.outage.lock())) };
        if !node.is_reachable() {
            return None;
        }
        match ask(link, Control::AskOutage, TIMEOUT).await {
            Ok(Control::Observed(seen)) => Some((node.id, seen)),
            _ => None,
        }
    }
}
