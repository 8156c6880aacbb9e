//! Recovers the groups that their executors have not finished.
//!
//! # Contract
//! - A node that holds a lock or a vote asks the executor about the group after [`ASK_AFTER`], and recovers the group
//!   unless the executor says that it is still running. A false suspicion only aborts the group.
//! - A recovery unlocks no key before every write is on a majority of its home nodes, or on all those that were not
//!   declared dead.
//! - It publishes the [flushes](super::flush_record) of the group before it unlocks its keys.
//! - A failed recovery is repeated until the group has ended. A node does not interfere if another node is already
//!   recovering the group.

use super::calls::Calls;
use super::distribution::{Distribution, Learners};
use super::flush_record;
use super::footprint::LOCK_BYTES;
use super::participant::{Entry, Participant};
use super::scope::Scope;
use super::voting::{Proposal, Reply, time_to_process};
use crate::domain::causality::{Context, NodeTag};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::domain::object::changes::rebase_changes;
use crate::dynamo::message::change::Ballot;
use crate::dynamo::message::transaction::{Decision, Ending, GroupHeader, NewState, Request, Response, Write};
use crate::dynamo::transaction::homes::{Homes, Nodes};
use crate::dynamo::transaction::votes::Tally;
use crate::membership::view::View;
use crate::repair::stability::StabilityDriver;
use crate::runtime::env::{catch_panic, random_u64, spawn};
use crate::runtime::offload;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// How long a group may be silent before its executor is asked about it.
const ASK_AFTER: Duration = Duration::from_millis(100);

/// How long the executor has to respond.
const SILENCE_MAX: Duration = Duration::from_millis(400);

/// How often open groups are checked. Competing recoveries also pause for up to this long.
const TICK: Duration = Duration::from_millis(25);

/// How often a node without open groups tidies up.
const IDLE_TICK: Duration = Duration::from_secs(10);

/// How many ballots one recovery tries.
const BALLOTS_MAX: usize = 4;

/// The most extra time that the executor of a large or long-running group has to respond.
const EXTRA_SILENCE_MAX: Duration = Duration::from_secs(3);

/// A hint that is handed off during one sweep can be missed at both of its nodes, but the next sweep finds it.
const SWEEPS: usize = 2;

/// An attempt to end a group has failed. If it lacked a majority, these are the nodes that were unreachable.
#[derive(Default)]
pub(super) struct Unresolved(Vec<NodeTag>);

impl Unresolved {
    /// The failure of a step that needed a majority of each of these sets.
    fn of(view: &View, mut sets: impl Iterator<Item = Homes>) -> Unresolved {
        let short =
            sets.find(|homes| !homes.can_end_group(|at| view.node(at).is_reachable(), |at| view.node(at).is_dead));
        let nodes = short.iter().flat_map(Homes::all).map(|at| view.node(at));
        Unresolved(nodes.filter(|node| !node.is_reachable() && !node.is_dead).map(|node| node.tag).collect())
    }

    fn of_keys<'a>(view: &View, group: &GroupHeader, keys: impl Iterator<Item = &'a StorageKey>) -> Unresolved {
        Unresolved::of(view, keys.map(|key| Scope::of(group).homes(view, key)))
    }
}

impl Participant {
    /// Resolves the groups whose executors have fallen silent, forever.
    pub async fn watch_groups(self: &Arc<Self>, stability: &StabilityDriver) {
        loop {
            let is_idle = {
                let (view, mut state) = (self.peers.view(), self.state.lock());
                self.tidy_up(&mut state, stability);
                for entry in state.groups.values_mut() {
                    if entry.held.heard.elapsed() >= self.patience(&view, entry) {
                        self.start_resolving(entry);
                    }
                }
                state.groups.is_empty() && !state.abstention.is_active() && !self.is_unsure()
            };
            if is_idle {
                let _ = timeout(IDLE_TICK, self.opened.notified()).await;
            }
            sleep(TICK).await;
        }
    }

    /// How long a group may be silent before this node tries to resolve it.
    fn patience(&self, view: &View, entry: &Entry) -> Duration {
        match view.node_of_tag(entry.header.id.executor) {
            Some(node) if node.is_reachable() => ASK_AFTER + 3 * self.peers.round_trip(),
            // The executor cannot be asked, but is still connected, so the fault may be this node's own.
            Some(node) if node.link.as_ref().is_some_and(|link| link.incoming().is_some()) => self.silence_max(),
            _ if entry.held.opened.elapsed() < SILENCE_MAX => Duration::ZERO,
            _ => ASK_AFTER,
        }
    }

    fn silence_max(&self) -> Duration {
        SILENCE_MAX + 3 * self.peers.round_trip()
    }

    /// Starts one attempt to close a group at this node, unless one is running.
    pub(super) fn start_resolving(self: &Arc<Self>, entry: &mut Entry) {
        if std::mem::replace(&mut entry.held.is_being_resolved, true) {
            return;
        }
        let (participant, group) = (self.clone(), entry.header.clone());
        spawn(async move {
            let resolved = catch_panic(offload::scope(pin!(participant.resolve(&group)))).await;
            if let Some(entry) = participant.state.lock().groups.get_mut(&group.id) {
                (entry.held.is_being_resolved, entry.held.heard) = (false, Instant::now());
                entry.held.is_being_recovered = false;
                entry.held.missing_nodes = resolved.ok().and_then(Result::err).unwrap_or_default().0;
            }
        });
    }

    /// Calls a function on a group's entry, if the group is open.
    fn with_entry<T>(&self, group: &GroupHeader, visit: impl FnOnce(&mut Entry) -> T) -> Option<T> {
        self.state.lock().groups.get_mut(&group.id).map(visit)
    }

    /// Whether a node says that it is executing or recovering a group. Large work can stall a node and is costly to
    /// repeat, so the node has more time to respond if the group is old or has large collections.
    async fn is_running_at(self: &Arc<Self>, view: &View, node: NodeTag, group: &GroupHeader) -> bool {
        let Some(node) = view.index_of_tag(node) else { return false };
        let (age, keys) =
            self.with_entry(group, |entry| (entry.held.opened.elapsed(), entry.held.keys.clone())).unwrap_or_default();
        let mut extra = age.saturating_sub(2 * self.silence_max());
        for key in keys.iter().flat_map(|keys| keys.iter()) {
            extra += time_to_process(LOCK_BYTES + self.replica.paged_bytes(key));
            if extra >= EXTRA_SILENCE_MAX {
                break;
            }
        }
        let time = self.silence_max() + extra.min(EXTRA_SILENCE_MAX);
        self.call(view, node as u16, Request::IsRunning(group.id), time).await == Response::Done
    }

    /// Succeeds if the group is closed, or if other work is going to end it.
    async fn resolve(self: &Arc<Self>, group: &GroupHeader) -> Result<(), Unresolved> {
        let (_epoch, view) = (self.replica.in_flight.enter(), self.peers.view());
        let applying = self.applying.first_keys();
        if self.with_entry(group, |entry| applying.iter().any(|key| entry.held.holds_in_any_region(key))) == Some(true)
        {
            // A recovery or catch-up would only fetch the writes that this node is applying.
            return Ok(());
        }
        let keys_if_ended = || self.with_entry(group, |entry| entry.has_ended().then(|| entry.held.keys.clone()));
        if keys_if_ended() == Some(None) {
            if self.is_running_at(&view, group.id.executor, group).await {
                return Ok(());
            }
            if view.node_of_tag(group.id.executor).is_some_and(|node| node.is_reachable()) {
                // The response uses another connection than the release, and may have overtaken it.
                sleep(TICK).await;
            }
            if is_broken(Mutation::LocksExpire) {
                self.close_group(&mut self.state.lock(), group.id);
                return Ok(());
            }
        }
        if keys_if_ended() == Some(None) {
            let _guard = self.write_gate.commit().await;
            self.with_entry(group, |entry| entry.held.is_being_recovered = true);
            let recovered = self.recover(group).await;
            self.with_entry(group, |entry| entry.held.is_being_recovered = false);
            if keys_if_ended() == Some(None) {
                return recovered.map(drop);
            }
        }
        if let Some(Some(keys)) = keys_if_ended() {
            let keys = keys.concat();
            if !self.catch_up_with_majority(&view, Scope::of(group), &keys).await {
                return Err(Unresolved::of_keys(&view, group, keys.iter()));
            }
            self.close_group(&mut self.state.lock(), group.id);
        }
        Ok(())
    }

    /// Decides a group's outcome, applies its writes and releases it. Returns whether it was committed.
    pub(super) async fn recover(self: &Arc<Self>, group: &GroupHeader) -> Result<bool, Unresolved> {
        let view = self.peers.view();
        let is_committed = match self.decide(&view, group).await {
            Tally::Failed(_) => {
                let read = group.acceptors.iter().filter_map(|node| Some(view.index_of_tag(*node)? as u16)).collect();
                return Err(Unresolved::of(&view, [Homes::new(read, Nodes::new())].into_iter()));
            }
            Tally::Ended(is_committed) => is_committed,
            Tally::Agreed(decision) => {
                if let Decision::Commit(writes) = &decision {
                    let writes = self.surviving_writes(&view, group, writes).await;
                    let mut is_applied = self.distribute(&view, group, writes.clone()).await;
                    if !is_applied && let Some(rebased) = Box::pin(self.rebased_writes(&view, group, &writes)).await {
                        is_applied = self.distribute(&view, group, rebased).await;
                    }
                    if !is_applied {
                        return Err(Unresolved::of_keys(&view, group, writes.iter().map(|write| &write.key)));
                    }
                    if !self.publish_flushes(flush_record::in_writes(&writes)).await {
                        return Err(Unresolved::default());
                    }
                    writes.iter().for_each(|write| self.replica.report_late_copy(&write.key));
                }
                self.recovered.fetch_add(1, Relaxed);
                let (executor, is_committed) = (group.id.executor, decision != Decision::Abort);
                tracing::info!(%executor, is_committed, "recovered a group of transactions that its node did not finish");
                is_committed
            }
        };
        // A recovering node does not know which nodes hold the locks.
        let release = Request::Release(group.clone(), Ending::Recovered { is_committed });
        self.send_one_way(&view, 0..view.nodes.len() as u16, &release);
        Ok(is_committed)
    }

    /// Sends a recovered group's writes to their home nodes, and returns whether enough of those have applied them.
    async fn distribute(self: &Arc<Self>, view: &View, group: &GroupHeader, writes: Arc<[Write]>) -> bool {
        let proposal = Proposal::new(view, Scope::of(group), writes, Reply::Never);
        let mut distribution = Distribution::new(self, view, group, &proposal);
        distribution.send_writes();
        // Any node counts as having missed a recovered group, so the learners' responses do not matter.
        drop(Learners::send(self, view, group, &proposal));
        distribution.finish(0).await.1
    }

    async fn decide(self: &Arc<Self>, view: &View, group: &GroupHeader) -> Tally {
        let (deadline, mut tally) = (Instant::now() + self.peers.request_timeout(), Tally::Failed(Ballot::default()));
        for _ in 0..BALLOTS_MAX {
            let Tally::Failed(highest) = tally else { break };
            // Outbidding a running recovery would make it send the writes again, so this node yields. The executor does
            // not, because it needs to know the outcome.
            let may_yield = highest.round > 0 && highest.by != view.own().tag && !self.own_groups.is_running(group.id);
            if may_yield && self.is_running_at(view, highest.by, group).await {
                break;
            }
            let ballot = Ballot { round: highest.round + 1, by: view.own().tag };
            tally = match self.poll(view, group, ballot, None).await {
                tally if is_broken(Mutation::RecoverySkipsAccept) => tally,
                Tally::Agreed(Decision::Commit(writes)) => {
                    self.propose(view, group, ballot, &Proposal::new(view, Scope::of(group), writes, Reply::Never))
                        .await
                        .0
                }
                Tally::Agreed(Decision::Abort) => self.poll(view, group, ballot, Some(Decision::Abort)).await,
                tally => tally,
            };
            // A retry helps only if a higher ballot has won. Any other failure means that too few acceptors are
            // reachable.
            if !matches!(tally, Tally::Failed(highest) if highest > ballot) || Instant::now() >= deadline {
                break;
            }
            sleep(TICK.mul_f64(random_u64() as f64 / u64::MAX as f64)).await;
        }
        tally
    }
}

/// Lets a recovery apply changes to a large collection although part of their base no longer exists.
///
/// A transaction can build on a write that only one node has. If that node then loses power or its disk, the committed
/// changes fit no copy, and their keys would stay locked forever.
///
/// # Contract
/// The changes cover the missing writes, which would count as deleted if they turned up later. A write therefore counts as
/// lost only if every node, including the fallback nodes, lacks it and has no draft or other group that could bring it.
impl Participant {
    /// A group's writes, based on only what still exists. Returns `None` unless something is known to be lost.
    async fn rebased_writes(
        self: &Arc<Self>,
        view: &View,
        group: &GroupHeader,
        writes: &[Write],
    ) -> Option<Arc<[Write]>> {
        let has_base = |write: &Write| matches!(write.state, NewState::Changes(_));
        let keys = Vec::from_iter(writes.iter().filter(|write| has_base(write)).map(|write| write.key.clone()));
        if keys.is_empty() {
            return None;
        }
        let mut contexts = self.seen_anywhere(view, group, keys).await?.into_iter();
        let mut rebased = writes.to_vec();
        for write in &mut rebased {
            if let NewState::Changes(changes) = &mut write.state {
                *changes = rebase_changes(changes, &contexts.next()?).ok()?;
            }
        }
        (rebased != writes).then(|| rebased.into())
    }

    /// For each key, the writes that some node has seen. Returns `None` if any node cannot say.
    async fn seen_anywhere(
        self: &Arc<Self>,
        view: &View,
        group: &GroupHeader,
        keys: Vec<StorageKey>,
    ) -> Option<Vec<Context>> {
        let living = (0..).zip(&view.nodes).filter(|(_, node)| !node.is_dead);
        let nodes = living.map(|(at, node)| node.is_reachable().then_some(at)).collect::<Option<Nodes>>()?;
        let mut contexts = vec![Context::new(); keys.len()];
        let request = Request::InspectUnlocked(keys, vec![group.id]);
        for _ in 0..SWEEPS {
            let mut calls = Calls::new(self, view, self.peers.request_timeout());
            calls.send_to_all(&nodes, &request);
            for _ in 0..nodes.len() {
                let (Response::Copies(copies) | Response::UnsureCopies(copies)) = calls.next().await?.1 else {
                    return None;
                };
                for (context, summary) in contexts.iter_mut().zip(copies.summaries) {
                    context.join(&summary?.seen);
                }
            }
        }
        Some(contexts)
    }
}
