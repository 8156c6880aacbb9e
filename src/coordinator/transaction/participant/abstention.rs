//! Decides when a node that has lost data may take part in transactions again.
//!
//! The node may have lost locks and votes, so it abstains until no group from before the loss can rely on them. A round
//! of [causal stability](crate::dynamo::stability) proves that, but needs every node to stay up until the rebuild has
//! finished. The node therefore also surveys the others directly.
//!
//! # Contract
//! - Only the node's *neighbors*, which share a partition with it, have to respond. A group that relies on a lost lock
//!   also needs the lock of a neighbor. The neighbor either has that lock and reports the group, or
//!   [bars](Participant::bar) the executors that have not responded, and so never grants it.
//! - All nodes have to respond if a lost lock could have been a majority by itself, or together with the lock of a
//!   neighbor that has lost data too.
//! - Until the round completes, the node still abstains from the groups before each executor's
//!   [horizon](crate::dynamo::transaction::abstention), and from all groups of one that has not responded yet.

use super::Participant;
use super::notes::bar_key;
use crate::coordinator::transaction::calls::{Calls, Respond};
use crate::domain::causality::{Hlc, NodeTag};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::Partition;
use crate::dynamo::message::transaction::{GroupId, Request, Response, encode};
use crate::dynamo::transaction::abstention::Findings;
use crate::dynamo::transaction::homes::Nodes;
use crate::dynamo::transaction::voter::Note;
use crate::membership::view::{Node, View};
use crate::storage::commit::batch::Batch;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A group can move from a node that has not been asked yet to one that has, so one survey is not enough.
const CLEAN_SURVEYS: usize = 2;

impl Participant {
    /// Whether this node has lost data, and takes part in no transactions yet.
    pub fn is_abstaining(&self) -> bool {
        self.state.lock().abstention.is_total(self.replica.is_rebuilding())
    }

    pub(super) fn list_groups(&self) -> Response {
        let Ok(now) = self.replica.clock.timestamp(self.replica.clock.trusted_ms(), Hlc(0)) else {
            return Response::Refused;
        };
        // The running groups must be read first, because an executor adds a group that is in doubt to its participant
        // state before it removes the group from `running`.
        let mut groups: Vec<GroupId> = self.own_groups.running.lock().iter().copied().collect();
        groups.extend(self.state.lock().groups.keys());
        groups.sort_unstable();
        Response::Groups(now, groups)
    }

    /// Asks some nodes for their groups. Those that do not respond are missing from the result.
    async fn groups_at(self: &Arc<Self>, view: &View, nodes: &[u16]) -> BTreeMap<NodeTag, (Hlc, Vec<GroupId>)> {
        let (mut calls, mut lists) = (Calls::new(self, view, self.peers.request_timeout()), BTreeMap::new());
        calls.send_to_all(nodes, &Request::ListGroups);
        while let Some((from, response)) = calls.next().await {
            if let Response::Groups(now, groups) = response {
                lists.insert(view.node(from).tag, (now, groups));
            }
        }
        lists
    }

    /// Waits until no group from before this node lost its data can rely on it, and records that. Then collects the
    /// horizons of the remaining executors as they return.
    pub async fn await_earlier_groups(self: &Arc<Self>) {
        let (mut findings, mut clean_surveys) = (Findings::default(), 0);
        while self.state.lock().abstention.is_active() {
            if clean_surveys < CLEAN_SURVEYS {
                clean_surveys = if self.survey_groups(&mut findings).await { clean_surveys + 1 } else { 0 };
            } else {
                let view = self.peers.view();
                let returned =
                    nodes_where(&view, |node| node.is_reachable() && !findings.horizons.contains_key(&node.tag));
                let lists = self.groups_at(&view, &returned).await;
                findings.horizons.extend(lists.into_iter().map(|(node, (now, _))| (node, now)));
            }
            if clean_surveys == CLEAN_SURVEYS {
                self.state.lock().abstention.narrow(&findings.horizons);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns whether no earlier group is open, and every executor has either responded or been barred.
    async fn survey_groups(self: &Arc<Self>, findings: &mut Findings) -> bool {
        let view = self.peers.view();
        let (neighbors, node) = (neighbors(&view), |at: &u16| view.node(*at));
        if view.cluster_id == 0 || !neighbors.iter().map(node).all(|node| node.is_dead || node.is_reachable()) {
            return false;
        }
        let (lists, mut open) = (self.groups_at(&view, &nodes_where(&view, Node::is_reachable)).await, Vec::new());
        for (tag, (now, groups)) in &lists {
            findings.horizons.entry(*tag).or_insert(*now);
            open.extend_from_slice(groups);
        }
        let silent = nodes_where(&view, |node| !lists.contains_key(&node.tag));
        if !silent.is_empty() {
            let executors: Vec<NodeTag> = silent.iter().map(|at| node(at).tag).collect();
            let can_bar = |at: &u16| lists.contains_key(&node(at).tag) && node(at).link.is_some();
            if silent.contains(&(view.me as u16)) || has_lone_copies(&view) || !neighbors.iter().all(can_bar) {
                return false;
            }
            let Some(barred) = self.bar_at(&view, &neighbors, &executors, findings).await else { return false };
            open.extend(barred);
        }
        !open.iter().any(|id| findings.is_earlier(id))
    }

    /// Makes each neighbor bar those executors that it has not barred yet, and returns their open groups. Returns `None`
    /// if a neighbor fails. One that has nothing new to bar is asked too, because it may have lost data meanwhile.
    async fn bar_at(
        self: &Arc<Self>,
        view: &View,
        neighbors: &[u16],
        executors: &[NodeTag],
        findings: &mut Findings,
    ) -> Option<Vec<GroupId>> {
        let tag = |at: u16| view.node(at).tag;
        let (mut calls, mut open) = (Calls::new(self, view, self.peers.request_timeout()), Vec::new());
        for &at in neighbors.iter().filter(|_| !is_broken(Mutation::SilentExecutorNotBarred)) {
            let new = executors.iter().copied().filter(|executor| !findings.bars.contains(&(tag(at), *executor)));
            calls.send(at, Request::Bar(new.collect()));
        }
        while !calls.pending.is_empty() {
            let Some((from, Response::Barred(groups))) = calls.next().await else { return None };
            findings.bars.extend(executors.iter().map(|executor| (tag(from), *executor)));
            findings.barred_groups.extend(&groups);
            open.extend(groups);
        }
        Some(open)
    }
}

/// The nodes that have some property, and have not been declared dead.
fn nodes_where(view: &View, is_wanted: impl Fn(&Node) -> bool) -> Nodes {
    (0..).zip(&view.nodes).filter(|(_, node)| !node.is_dead && is_wanted(node)).map(|(at, _)| at).collect()
}

/// The other home nodes of this node's partitions, in both rings and for the highest N.
fn neighbors(view: &View) -> Nodes {
    let other = view.other.as_ref().map(|other| (&other.ring, &other.policies));
    let (me, mut neighbors) = (view.me as u16, BTreeSet::<u16>::new());
    for (ring, policies) in [(&view.ring, &view.policies)].into_iter().chain(other) {
        let widest = policies.iter().map(|policy| usize::from(policy.n)).max().unwrap_or(1);
        let homes = (0..ring.partitions().count()).map(|at| ring.homes(Partition(at as u16), widest));
        neighbors.extend(homes.filter(|homes| homes.contains(&me)).flatten());
    }
    neighbors.into_iter().filter(|node| *node != me).collect()
}

/// Whether a database has N = 1, so that one node's lock is a majority.
fn has_lone_copies(view: &View) -> bool {
    let other = view.other.iter().flat_map(|other| &other.policies);
    view.policies.iter().chain(other).any(|policy| policy.n == 1)
}

/// Keeps the earlier groups of a silent executor from completing their locks, on behalf of a neighbor that has lost data.
///
/// # Contract
/// - A bar is fsynced before it is confirmed, and restored after a restart.
/// - This node grants no lock to a barred executor until that executor has responded to a later request. It then grants
///   the locks of groups that have started since, and lifts the bar once the executor has no earlier group left.
/// - This node reports a barred group as queued, so the executor soon restarts those transactions in a new group.
impl Participant {
    /// Serves [`Request::Bar`](crate::dynamo::message::transaction::Request::Bar).
    pub(super) fn bar(&self, executors: &[NodeTag], respond: Respond) {
        if executors.is_empty() {
            return respond(Response::Barred(Vec::new()));
        }
        let (mut state, mut batch) = (self.state.lock(), Batch::new());
        for &executor in executors {
            let note = (!is_broken(Mutation::BarsNotLogged)).then(|| encode(&Note::Barred(executor)).into());
            self.put_note(&mut batch, bar_key(executor), note);
        }
        self.log_batch(batch, true, Response::Barred(state.bar(executors)), respond);
        self.barred.notify_one();
    }

    /// Lifts the bars of executors that have returned or have been removed, forever.
    pub async fn lift_bars(self: &Arc<Self>) {
        loop {
            while self.state.lock().bars.horizons.is_empty() {
                self.barred.notified().await;
            }
            sleep(POLL_INTERVAL).await;
            let view = self.peers.view();
            let (returned, serial) = {
                let bars = &self.state.lock().bars;
                (nodes_where(&view, |node| node.is_reachable() && bars.horizons.contains_key(&node.tag)), bars.serial)
            };
            let lists = self.groups_at(&view, &returned).await;
            let (view, mut state) = (self.peers.view(), self.state.lock());
            let is_removed = |executor: &NodeTag| view.cluster_id != 0 && view.index_of_tag(*executor).is_none();
            let mut lifted: Vec<NodeTag> = state.bars.horizons.keys().copied().filter(is_removed).collect();
            state.bars.horizons.retain(|executor, _| !is_removed(executor));
            for (executor, (now, groups)) in lists {
                lifted.extend(state.bars.listed(executor, serial, now, &groups).then_some(executor));
            }
            self.forget_notes(lifted.into_iter().map(bar_key));
        }
    }
}
