//! Detects within a second that this node has lost contact with a quorum, so that its clients can go elsewhere.
//!
//! The failure detector probes one node at a time, so it takes many seconds to notice that all of them are gone. This
//! module therefore sends heartbeats of its own. Each response also lists the nodes that the peer cannot hear, which
//! distinguishes a [network partition](crate::dynamo::standing::Standing::is_lost) from a fault of this node.
//!
//! # Contract
//! - A node is *cut off* if the nodes that respond to it make up neither a read quorum nor a write quorum of database 0.
//!   Half of the partitions need a quorum of home nodes. In a best-effort database with sloppy quorums, any nodes count.
//! - A peer stops counting as soon as its link is down, or once it has been silent for half of `suspicion-timeout-ms`.
//! - Silence is counted in ticks, so a node that was paused does not blame its peers.

use super::Membership;
use super::view::{Node, View};
use crate::domain::causality::NodeId;
use crate::domain::key::Partition;
use crate::domain::policy::Policy;
use crate::dynamo::message::control::Control;
use crate::peer::link::{CallError, Link};
use crate::runtime::ticks;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

const TICK: Duration = Duration::from_millis(100);

/// The number of peers that get a heartbeat in each tick while all of them respond.
const HEARTBEATS_PER_TICK: usize = 2;

/// A peer is overdue after the round trip and a sixth of `suspicion-timeout-ms`, but at least this many ticks. Asking
/// all peers then delays further responses on busy machines, so the setting must be able to break that cycle.
const OVERDUE_TICKS_MIN: u32 = 2;

/// The shortest silence that counts as a loss of contact.
const SILENCE_MIN: Duration = Duration::from_millis(500);

/// The timeout of a heartbeat call. It is long, because an overdue call makes the link reconnect.
const HEARTBEAT_TIME_MAX: Duration = Duration::from_secs(30);

/// For how many ticks a peer counts as lagging after its link was last congested.
const LAGGING_TICKS: u32 = 10;

/// The most partitions that are examined for a strict quorum.
const SAMPLED_PARTITIONS: u32 = 256;

/// For how many consecutive ticks a peer has shown each symptom.
#[derive(Default)]
struct Symptoms {
    unheard_since: Option<Instant>,
    unanswered: u32,
    unreachable: u32,
    suspected: u32,
    /// Unlike the others, this count runs down.
    lagging: u32,
}

impl Symptoms {
    fn observe(&mut self, node: &Node, unheard_since: Option<Instant>) {
        let count = |ticks: u32, persists: bool| if persists { ticks.saturating_add(1) } else { 0 };
        let has_answered = std::mem::replace(&mut self.unheard_since, unheard_since) != unheard_since;
        self.unanswered = count(if has_answered { 0 } else { self.unanswered }, unheard_since.is_some());
        self.unreachable = count(self.unreachable, !node.is_reachable());
        self.suspected = count(self.suspected, node.health.is_suspected());
    }
}

fn send_heartbeat(view: &Arc<View>, link: &Link) {
    let (view, peer) = (Arc::downgrade(view), link.peer());
    let done = move |response: Result<Bytes, CallError>| {
        let Ok(Ok(response)) = response.map(|body| Control::decode(&body)) else { return };
        for node in view.upgrade().iter().flat_map(|view| &view.nodes).filter(|node| node.id != peer) {
            let is_heard = matches!(&response, Control::Unheard(nodes) if !nodes.contains(&node.tag));
            node.health.set_unheard_by_peer(!is_heard);
        }
    };
    link.call(Control::Heartbeat.encode_probe(), HEARTBEAT_TIME_MAX, Box::new(done));
}

fn ticks(time: Duration) -> u32 {
    (time.as_millis() / TICK.as_millis()) as u32
}

impl View {
    /// Whether the nodes that respond make up a read or write quorum of this policy.
    pub fn reaches_quorum(&self, policy: Policy) -> bool {
        self.nodes.iter().all(Node::responds) || self.is_quorum(policy, |at| self.nodes[at].responds())
    }

    /// Whether the nodes that respond make up a read or write quorum of this policy for any key at all.
    pub fn serves_any_key(&self, policy: Policy) -> bool {
        let (served, _) = self.count_quorums(policy, |at| self.nodes[at].responds());
        served > 0
    }

    /// The policy of database 0.
    pub fn main_policy(&self) -> Policy {
        self.policies[usize::from(self.places.databases().stored(0))]
    }

    fn is_quorum(&self, policy: Policy, responds: impl Fn(usize) -> bool) -> bool {
        let (served, sampled) = self.count_quorums(policy, responds);
        2 * served >= sampled
    }

    /// Samples the partitions. Returns how many of them have a quorum, and how many were examined.
    fn count_quorums(&self, policy: Policy, responds: impl Fn(usize) -> bool) -> (usize, usize) {
        let needed = usize::from(policy.r.min(policy.w).min(policy.n));
        let is_enough = |nodes: &[u16]| nodes.iter().filter(|at| responds(usize::from(**at))).count() >= needed;
        if policy.sloppy {
            return (is_enough(self.ring.preference(Partition(0))).into(), 1);
        }
        let count = self.ring.partitions().count();
        let sample = (0..count).step_by(count.div_ceil(SAMPLED_PARTITIONS) as usize);
        let served = sample.clone().filter(|at| is_enough(self.ring.homes(Partition(*at as u16), policy.n.into())));
        (served.count(), sample.len())
    }
}

impl Membership {
    /// The policy of the Redis commands in database 0.
    pub fn main_policy(&self, view: &View) -> Policy {
        self.for_redis(view, view.places.databases().stored(0), view.main_policy())
    }

    /// Whether this node is cut off, as the module defines it.
    pub fn is_cut_off(&self, view: &View) -> bool {
        !view.reaches_quorum(self.main_policy(view))
    }

    /// Sends heartbeats, and records which peers respond. It never returns.
    pub async fn watch_contact(self: Arc<Self>) {
        let (mut peers, mut turn) = (BTreeMap::<NodeId, Symptoms>::new(), 0);
        loop {
            ticks::pause(TICK).await;
            let view = self.view();
            let links = view.nodes.iter().filter_map(|node| Some((node, node.link.as_ref()?)));
            let links: Vec<_> = links.filter(|(_, link)| link.is_up()).collect();
            let limit = ticks(self.silence_max());
            let overdue = ticks(self.detector.suspicion / 6).max(OVERDUE_TICKS_MIN) + ticks(self.round_trip());
            let mut before = std::mem::take(&mut peers);
            for (node, link) in &links {
                let mut symptoms = before.remove(&node.id).unwrap_or_default();
                symptoms.observe(node, link.unheard_since());
                let is_silent = symptoms.unanswered.max(symptoms.unreachable) >= limit;
                node.health.set_contact(is_silent, symptoms.suspected >= limit);
                symptoms.lagging = if link.is_congested() { LAGGING_TICKS } else { symptoms.lagging.saturating_sub(1) };
                node.health.set_lagging(symptoms.lagging > 0);
                peers.insert(node.id, symptoms);
            }
            // One overdue peer may be the first sign of a partition, so all peers are asked at once.
            let asks_all = peers.values().any(|symptoms| symptoms.unanswered == overdue);
            let count = if asks_all { links.len() } else { HEARTBEATS_PER_TICK.min(links.len()) };
            for _ in 0..count {
                turn = (turn + 1) % links.len();
                send_heartbeat(&view, links[turn].1);
            }
            self.publish_cut_off(self.is_cut_off(&view));
        }
    }

    fn publish_cut_off(&self, is_cut_off: bool) {
        if !self.cut_off.send_if_modified(|was| std::mem::replace(was, is_cut_off) != is_cut_off) {
            return;
        }
        if is_cut_off {
            tracing::warn!("this node cannot reach a quorum and is not ready; check the network and the other nodes");
        } else {
            tracing::info!("this node reaches a quorum again");
        }
    }

    fn silence_max(&self) -> Duration {
        (self.detector.suspicion / 2).max(SILENCE_MIN) + 2 * self.round_trip()
    }

    /// Follows [`Membership::is_cut_off`], at most one tick late.
    pub fn cut_off_changes(&self) -> watch::Receiver<bool> {
        self.cut_off.subscribe()
    }

    /// Pings all peers, and returns whether those that respond make up a quorum for any of these policies. Unlike
    /// [`View::reaches_quorum`], this notices a partition that has only just begun.
    pub async fn confirm_quorum(&self, policies: &[Policy]) -> bool {
        let view = self.view();
        // The channel holds at most one response from each node.
        let (sender, mut responses) = mpsc::unbounded_channel();
        for (at, node) in view.nodes.iter().enumerate().filter(|(_, node)| node.standing().is_heard()) {
            let (Some(link), sender) = (&node.link, sender.clone()) else { continue };
            let done = move |response: Result<_, _>| _ = sender.send((at, response.is_ok()));
            link.call(Control::Ping.encode_probe(), self.silence_max(), Box::new(done));
        }
        drop(sender);
        let mut responded: Vec<bool> = (0..view.nodes.len()).map(|at| at == view.me).collect();
        while !policies.iter().any(|policy| view.is_quorum(*policy, |at| responded[at])) {
            let Some((at, has_responded)) = responses.recv().await else { return false };
            responded[at] = has_responded;
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_smaller_quorum_decides_and_a_strict_one_counts_only_home_nodes() {
        let view = View::five();
        let nodes_needed = |r, w, sloppy| {
            (1..=5).find(|count| view.is_quorum(Policy { r, w, sloppy, ..Policy::default() }, |at| at < *count))
        };
        assert_eq!(nodes_needed(2, 2, true), Some(2));
        assert_eq!(nodes_needed(1, 3, true), Some(1));
        assert_eq!(nodes_needed(3, 3, true), Some(3));
        assert_eq!(nodes_needed(3, 3, false), Some(5));
    }
}
