//! Carries a group from its vote to its release, either for its executor or for a node that recovers it.
//!
//! # Contract
//! - A node that holds a lock or a vote asks the executor about the group after [`SILENCE_MAX`], and recovers the group
//!   unless the executor says that it is still running. A false suspicion only aborts the group.
//! - No key is unlocked before every write is on a majority of its home nodes.
//! - A failed recovery is repeated until the group has ended.

use super::calls::{Calls, homes_of};
use super::copies::bytes_of;
use super::participant::Entry;
use crate::coordinator::Coordinator;
use crate::domain::causality::NodeTag;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::dynamo::message::change::Ballot;
use crate::dynamo::message::transaction::{Decision, Ending, Group, Request, Response, Write};
use crate::dynamo::transaction::homes::{Homes, Nodes};
use crate::dynamo::transaction::votes::{Poll, Tally};
use crate::membership::view::View;
use crate::runtime::env::{catch_panic, random_u64, spawn};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// How long a group may be silent before its executor is asked about it, and how long that has to respond.
const SILENCE_MAX: Duration = Duration::from_millis(400);

/// How often open groups are checked. Competing recoveries also pause for up to this long.
const TICK: Duration = Duration::from_millis(50);

/// How often a node without open groups tidies up.
const IDLE_TICK: Duration = Duration::from_secs(10);

/// How many ballots one recovery tries.
const BALLOTS_MAX: usize = 4;

impl Coordinator {
    /// Resolves the groups whose executors have fallen silent, forever.
    pub(in crate::coordinator) async fn watch_groups(self: &Arc<Self>) {
        loop {
            let is_idle = {
                let (view, mut state) = (self.view(), self.participant.state.lock());
                self.tidy_up(&mut state);
                for entry in state.groups.values_mut() {
                    let is_up =
                        view.index_of_tag(entry.group.id.executor).is_some_and(|at| view.nodes[at].is_reachable());
                    if entry.heard.elapsed() >= if is_up { self.silence_max() } else { 2 * TICK } {
                        self.start_resolving(entry);
                    }
                }
                state.groups.is_empty() && !self.participant.abstains.load(Relaxed)
            };
            if is_idle {
                let _ = timeout(IDLE_TICK, self.participant.opened.notified()).await;
            }
            sleep(TICK).await;
        }
    }

    fn silence_max(&self) -> Duration {
        SILENCE_MAX + 3 * self.membership.round_trip()
    }

    /// Starts one attempt to close a group at this node, unless one is running.
    pub(super) fn start_resolving(self: &Arc<Self>, entry: &mut Entry) {
        if std::mem::replace(&mut entry.is_being_resolved, true) {
            return;
        }
        let (coordinator, group) = (self.clone(), entry.group.clone());
        spawn(async move {
            let is_running = catch_panic(coordinator.resolve(&group)).await.unwrap_or(false);
            if let Some(entry) = coordinator.participant.state.lock().groups.get_mut(&group.id) {
                (entry.is_being_resolved, entry.heard) = (false, Instant::now());
                entry.failed_recoveries = if is_running { 0 } else { entry.failed_recoveries.saturating_add(1) };
            }
        });
    }

    /// Returns whether the executor is still running the group.
    async fn resolve(self: &Arc<Self>, group: &Group) -> bool {
        let (_epoch, view) = (self.replica.in_flight.enter(), self.view());
        let keys_if_ended = || {
            let state = self.participant.state.lock();
            state.groups.get(&group.id).map(|entry| entry.has_ended.then(|| entry.keys.clone()))
        };
        if keys_if_ended() == Some(None) {
            let ask = |executor| self.call(&view, executor as u16, Request::IsRunning(group.id), self.silence_max());
            if let Some(response) = view.index_of_tag(group.id.executor).map(ask)
                && response.await == Response::Done
            {
                return true;
            }
            if is_broken(Mutation::LocksExpire) {
                self.close_group(&mut self.participant.state.lock(), group.id);
                return false;
            }
        }
        if keys_if_ended() == Some(None) {
            let _guard = self.write_gate.commit().await;
            self.recover(group).await;
        }
        if let Some(Some(keys)) = keys_if_ended()
            && self.catch_up_with_majority(&view, &keys).await
        {
            self.close_group(&mut self.participant.state.lock(), group.id);
        }
        false
    }

    /// Decides a group's outcome, applies its writes and releases it. Returns whether it was committed, or `None` if too
    /// few nodes have responded.
    pub(super) async fn recover(self: &Arc<Self>, group: &Group) -> Option<bool> {
        let view = self.view();
        let is_committed = match self.decide(&view, group).await {
            Tally::Failed(_) => return None,
            Tally::Ended(is_committed) => is_committed,
            Tally::Agreed(decision) => {
                if let Decision::Commit(writes) = &decision {
                    self.apply(&view, group, writes, 0).await?;
                }
                self.stats.transactions_recovered.fetch_add(1, Relaxed);
                let (executor, is_committed) = (group.id.executor, decision != Decision::Abort);
                tracing::info!(%executor, is_committed, "recovered a group of transactions that its node did not finish");
                is_committed
            }
        };
        // A recovering node does not know which nodes hold the locks.
        let release = Request::Release(group.clone(), Ending::Recovered { is_committed });
        self.tell(&view, 0..view.nodes.len() as u16, &release);
        Some(is_committed)
    }

    async fn decide(self: &Arc<Self>, view: &View, group: &Group) -> Tally {
        let (deadline, mut tally) = (Instant::now() + self.request_timeout(), Tally::Failed(Ballot::default()));
        for _ in 0..BALLOTS_MAX {
            let Tally::Failed(highest) = tally else { break };
            let ballot = Ballot { round: highest.round + 1, by: view.own().tag };
            tally = match self.poll(view, group, ballot, None).await {
                Tally::Agreed(decision) if !is_broken(Mutation::RecoverySkipsAccept) => {
                    self.poll(view, group, ballot, Some(decision)).await
                }
                tally => tally,
            };
            // Without a higher ballot, too few acceptors are reachable.
            if !matches!(tally, Tally::Failed(highest) if highest > ballot) || Instant::now() >= deadline {
                break;
            }
            sleep(TICK.mul_f64(random_u64() as f64 / u64::MAX as f64)).await;
        }
        tally
    }

    /// Runs one phase of Paxos.
    pub(super) async fn poll(
        self: &Arc<Self>,
        view: &View,
        group: &Group,
        ballot: Ballot,
        decision: Option<Decision>,
    ) -> Tally {
        let bytes = if let Some(Decision::Commit(writes)) = &decision { writes.iter().map(bytes_of).sum() } else { 0 };
        let mut poll = Poll::new(group.acceptors.len(), ballot, decision.clone().unwrap_or(Decision::Abort));
        let (mut calls, mut tally) = (Calls::new(self, view, self.time_for(bytes)), None);
        for acceptor in group.acceptors.iter() {
            match view.index_of_tag(*acceptor).filter(|at| !view.nodes[*at].is_dead) {
                Some(at) => calls.send(at as u16, Request::Vote(group.clone(), ballot, decision.clone())),
                // Its votes have left the cluster with it.
                None => tally = tally.or(poll.count(Response::Abstained)),
            }
        }
        while tally.is_none()
            && let Some((_, response)) = calls.next().await
        {
            if matches!(response, Response::Outbid(_)) {
                // A higher ballot is quicker than waiting for an acceptor that may be down.
                calls.wait_only_for_stragglers();
            }
            tally = poll.count(response);
        }
        tally.unwrap_or_else(|| poll.failure())
    }

    /// Sends committed writes to their home nodes, and waits for `w` of each if that is more than a majority. Returns
    /// the nodes that have not acknowledged theirs, or `None` if a write is not on a majority.
    pub(super) async fn apply(
        self: &Arc<Self>,
        view: &View,
        group: &Group,
        writes: &[Write],
        w: u8,
    ) -> Option<Vec<NodeTag>> {
        let (mut all_homes, mut shares) = (Vec::<Homes>::new(), BTreeMap::<u16, Vec<Write>>::new());
        for write in writes {
            let homes = homes_of(view, &write.key);
            homes.all().for_each(|home| shares.entry(home).or_default().push(write.clone()));
            if !all_homes.contains(&homes) {
                all_homes.push(homes);
            }
        }
        let mut missed: Nodes = shares.keys().copied().collect();
        let mut calls = Calls::new(self, view, self.time_for(writes.iter().map(bytes_of).sum()));
        shares.into_iter().for_each(|(home, share)| calls.send(home, Request::Apply(share, group.needs_fsync)));
        let is_enough = |missed: &Nodes, w: u8| {
            let has_write = |node| !missed.contains(&node);
            all_homes.iter().all(|homes| {
                homes.has_majority(has_write) && homes.count(has_write) >= homes.read.len().min(usize::from(w))
            })
        };
        while let Some((from, response)) = calls.next().await {
            missed.retain(|node| *node != from || response != Response::Done);
            if is_enough(&missed, w) {
                calls.wait_only_for_stragglers();
            }
        }
        let tags: Vec<NodeTag> = missed.iter().map(|node| view.nodes[usize::from(*node)].tag).collect();
        tags.iter().for_each(|node| self.replica.in_flight.miss(*node));
        is_enough(&missed, 0).then_some(tags)
    }
}
