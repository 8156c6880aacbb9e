//! WAIT and WAITAOF: tracks the acknowledgements of a connection's writes, and confirms their replicas.
//!
//! Redis counts the replicas of a primary. Here the coordinator's own copy plays the role of the primary, so a write
//! that all N home nodes have acknowledged counts as N−1. As in Redis, both commands cover all earlier writes of the
//! connection, including those on which they have reported before.

use super::in_flight_batch::InFlightBatch;
use super::remote_writes::RemoteWrites;
use crate::coordinator::Coordinator;
use crate::domain::causality::NodeTag;
use crate::dynamo::message::data_plane::{DATA, RequestKind};
use crate::dynamo::message::publish::Published;
use crate::dynamo::message::transaction::{Request, Response};
use crate::dynamo::transaction::receipt::Receipt;
use crate::membership::view::{Node, View};
use crate::runtime::env::wall_ms;
use futures_util::StreamExt;
use futures_util::future::{Either, join_all, select};
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

/// The maximum number of batches that are tracked while their acknowledgements are incomplete. Beyond that, the oldest
/// batch is counted with the acknowledgements that it has.
const ROUNDS_MAX: usize = 64;

/// The pause before WAIT asks a node again that could not count the replicas of its writes.
const CONFIRM_EVERY: Duration = Duration::from_millis(20);

/// How long the nodes have for their fsyncs before the coordinator looks for further copies.
const HEDGE_AFTER: Duration = Duration::from_millis(20);

/// How long `WAIT` lets the home nodes apply a transaction before it asks for their fsyncs, on a network without delay.
const HURRY_AFTER: Duration = Duration::from_millis(2);

/// How long `WAIT` counts acknowledgements before it also waits for the cluster to become stable, on a network without delay.
const STABLE_AFTER: Duration = Duration::from_millis(50);

/// A node that was disconnected this long before a write ended cannot have acknowledged it.
const ABSENT_MS: u64 = 2000;

/// The acknowledgements of one connection's writes. It costs little unless the client waits for them.
#[derive(Default)]
pub struct AckLog {
    wake: Arc<Notify>,
    log: Mutex<Log>,
    /// The messages of committed transactions, if the client is connected to another node.
    relayed: Mutex<Option<Vec<Published>>>,
}

/// The effects of a forwarded transaction that concern its client's node.
#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct Relayed {
    least: Option<usize>,
    receipts: Vec<Receipt>,
    /// The pub/sub messages that the executor has left to the client's node.
    pub messages: Vec<Published>,
}

#[derive(Default)]
struct Log {
    /// The lowest number of acknowledgements among the finished writes. Only a stable cluster raises it.
    least: Option<usize>,
    /// The direct writes that may get more acknowledgements.
    open: VecDeque<Arc<InFlightBatch>>,
    /// The other plain writes whose final number of replicas is not known yet, by the node that has run them.
    remote: Vec<RemoteWrites>,
    /// The transactions that were acknowledged before they were applied, by executor.
    receipts: Vec<Receipt>,
    /// The writes that WAITAOF has to cover, or `None` before the first write.
    unsynced: Option<Unsynced>,
    /// The nodes that may have acknowledged the finished ones among those writes, or `None` if any node may have.
    replicas: Option<BTreeSet<NodeTag>>,
}

/// The writes that WAITAOF reports on. A WAIT in between does not affect them.
#[derive(Clone, Copy)]
struct Unsynced {
    /// When the first of them ended, in Unix milliseconds.
    since_ms: u64,
    /// Whether WAITAOF has reported on them. The next write then starts a new series.
    is_reported: bool,
}

impl Log {
    fn fold(&mut self, acknowledged: Option<usize>) {
        self.least = [self.least, acknowledged].into_iter().flatten().min();
    }

    fn begin_write(&mut self) {
        if self.unsynced.is_none_or(|unsynced| unsynced.is_reported) {
            self.unsynced = Some(Unsynced { since_ms: wall_ms(), is_reported: false });
            self.replicas = Some(BTreeSet::new());
        }
    }

    /// Stops tracking the finished batches, and keeps only their lowest number of acknowledgements.
    fn prune(&mut self) {
        while let Some(in_flight) = self.open.front() {
            let (acknowledged, settled) = in_flight.acknowledged();
            if !settled && self.open.len() <= ROUNDS_MAX {
                return;
            }
            self.replicas = None;
            self.open.pop_front();
            self.fold(acknowledged);
        }
    }

    fn add_remote(&mut self, writes: RemoteWrites) {
        self.begin_write();
        match self.remote.iter_mut().find(|known| known.node == writes.node) {
            Some(known) => known.merge(&writes),
            None => self.remote.push(writes),
        }
    }

    /// The fewest acknowledgements among all writes.
    fn standing(&self) -> Option<usize> {
        let logged = self
            .receipts
            .iter()
            .map(Receipt::replicas_at_reply)
            .chain(self.remote.iter().map(RemoteWrites::replicas_at_reply));
        self.open.iter().filter_map(|in_flight| in_flight.acknowledged().0).chain(logged).chain(self.least).min()
    }
}

impl AckLog {
    /// Adds the writes of a group in which this connection took part.
    pub(in crate::coordinator) fn include(&self, group: &AckLog) {
        let (least, open, remote) = {
            let log = group.log.lock();
            (log.least, log.open.clone(), log.remote.clone())
        };
        remote.into_iter().for_each(|writes| self.note_remote(writes));
        least.into_iter().for_each(|least| self.note_ended(least));
        open.into_iter().for_each(|open| self.note_open(open));
        group.receipts().into_iter().for_each(|receipt| self.note_receipt(receipt));
    }

    /// The receipts of the transactions whose final number of replicas is not known yet.
    pub fn receipts(&self) -> Vec<Receipt> {
        self.log.lock().receipts.clone()
    }

    /// Records transactions that were acknowledged before they were applied.
    pub fn note_receipt(&self, receipt: Receipt) {
        let mut log = self.log.lock();
        log.begin_write();
        match log.receipts.iter_mut().find(|known| known.executor == receipt.executor) {
            Some(known) => known.merge(&receipt),
            None => log.receipts.push(receipt),
        }
    }

    /// Replaces a receipt with the final number of replicas besides the first.
    fn settle_receipt(&self, receipt: &Receipt, replicas: usize) {
        let mut log = self.log.lock();
        log.receipts.retain(|known| known != receipt);
        log.replicas.iter_mut().for_each(|nodes| nodes.extend(&receipt.homes));
        log.fold(Some(replicas));
    }

    /// Makes this the log of a client that is connected to another node.
    pub fn start_relaying(&self) {
        *self.relayed.lock() = Some(Vec::new());
    }

    /// Whether the client is connected to another node.
    pub fn is_relaying(&self) -> bool {
        self.relayed.lock().is_some()
    }

    /// If the client is connected to another node, moves the messages into the log so that the client's node publishes
    /// them.
    pub(in crate::coordinator) fn relay<T>(&self, messages: &mut Vec<(Published, T)>) {
        if let Some(relayed) = &mut *self.relayed.lock() {
            relayed.extend(messages.drain(..).map(|(published, _)| published));
        }
    }

    /// Empties the log. Writes that are still in flight count with the acknowledgements that they have.
    pub fn take_relayed(&self) -> Relayed {
        let Log { least, open, remote, receipts, .. } = std::mem::take(&mut *self.log.lock());
        let remote = remote.iter().map(RemoteWrites::replicas_at_reply);
        let least = open.iter().filter_map(|in_flight| in_flight.acknowledged().0).chain(remote).chain(least).min();
        Relayed { least, receipts, messages: self.relayed.lock().as_mut().map(std::mem::take).unwrap_or_default() }
    }

    /// Records the writes that another node has executed for this connection.
    pub fn note_relayed(&self, Relayed { least, receipts, .. }: Relayed) {
        least.into_iter().for_each(|least| self.note_ended(least));
        receipts.into_iter().for_each(|receipt| self.note_receipt(receipt));
    }

    /// Remembers a batch that wrote something.
    pub(in crate::coordinator) fn note(&self, in_flight: Arc<InFlightBatch>) {
        let mut log = self.log.lock();
        in_flight.take_remote_writes(|writes| log.add_remote(writes));
        drop(log);
        self.note_open(in_flight);
    }

    pub(super) fn note_remote(&self, writes: RemoteWrites) {
        self.log.lock().add_remote(writes);
    }

    /// Replaces some writes with the final number of their replicas besides the first, unless more have followed.
    fn settle_remote(&self, writes: &RemoteWrites, replicas: usize) {
        let mut log = self.log.lock();
        log.remote.retain(|known| known != writes);
        // A fallback node may have been counted in place of a home node that has missed a write.
        log.replicas.take_if(|_| replicas + 1 < writes.copies.into());
        log.replicas.iter_mut().for_each(|nodes| nodes.extend(&writes.homes));
        log.fold(Some(replicas));
    }

    fn note_open(&self, open: Arc<InFlightBatch>) {
        let (acknowledged, settled) = open.acknowledged();
        if acknowledged.is_none() {
            return;
        }
        let mut log = self.log.lock();
        log.begin_write();
        if settled {
            log.replicas = None;
            log.fold(acknowledged);
        } else {
            open.notify(self.wake.clone());
            log.open.push_back(open);
        }
        log.prune();
    }

    /// Records finished writes, with the number of replicas other than the first that acknowledged them.
    pub fn note_ended(&self, replicas: usize) {
        let mut log = self.log.lock();
        log.begin_write();
        log.fold(Some(replicas));
        log.replicas = None;
    }

    /// The number of replicas besides the first that are known to have each write, or `None` if nothing was written.
    pub fn standing(&self) -> Option<usize> {
        self.log.lock().standing()
    }

    /// Records that every write so far has this many replicas besides the first.
    fn settle_all(&self, replicas: usize) {
        let mut log = self.log.lock();
        *log = Log { least: Some(replicas), unsynced: log.unsynced, ..Log::default() };
    }

    /// When the first write that WAITAOF has to cover ended, in Unix milliseconds; `None` if nothing was ever written.
    /// The next write starts a new series.
    fn begin_fsync(&self) -> Option<u64> {
        self.log.lock().unsynced.as_mut().map(|unsynced| {
            unsynced.is_reported = true;
            unsynced.since_ms
        })
    }

    /// The nodes that may have acknowledged the writes that WAITAOF has to cover, or `None` if any node may have.
    fn replicas(&self) -> Option<BTreeSet<NodeTag>> {
        let log = self.log.lock();
        let mut nodes = log.replicas.clone().filter(|_| log.open.is_empty() && log.remote.is_empty())?;
        nodes.extend(log.receipts.iter().flat_map(|receipt| &receipt.homes));
        Some(nodes)
    }
}

/// Confirms the replicas of a connection's transactions for `WAIT`, and makes its writes durable for `WAITAOF`.
///
/// A connection records how many replicas have acknowledged its writes, but not which. The coordinator asks their home
/// nodes to fsync, or all nodes if a fallback node may have been counted. It assumes that every node that fails to confirm
/// the fsync was one of those replicas, so the result is a lower bound.
impl Coordinator {
    /// Waits until `wanted` replicas besides the first have a connection's writes, or until the limit. Returns how many
    /// have, or `all` if nothing was written.
    pub async fn wait_for_replicas(
        &self,
        acks: &AckLog,
        (wanted, all): (usize, usize),
        limit: Option<Duration>,
    ) -> usize {
        let counting = async {
            self.confirm_receipts(acks, wanted).await;
            loop {
                let acknowledged = acks.wake.notified();
                if acks.standing().is_none_or(|replicas| replicas >= wanted) {
                    return;
                }
                if acks.log.lock().remote.iter().all(|writes| writes.replicas_at_reply() >= wanted) {
                    acknowledged.await;
                } else if !self.confirm_remote(acks, wanted).await {
                    sleep(CONFIRM_EVERY).await;
                }
            }
        };
        tokio::select! {
            biased;
            () = counting => {}
            replicas = self.await_stable_replicas(wanted) => acks.settle_all(replicas),
            () = async { sleep(limit.unwrap_or_default()).await }, if limit.is_some() => {}
        }
        acks.log.lock().prune();
        acks.standing().unwrap_or(all)
    }

    /// Asks the nodes that have run a connection's plain writes how many replicas have them, unless `wanted` replicas besides
    /// the first are known. Returns whether all have responded.
    async fn confirm_remote(&self, acks: &AckLog, wanted: usize) -> bool {
        let remote =
            Vec::from_iter(acks.log.lock().remote.iter().filter(|writes| writes.replicas_at_reply() < wanted).cloned());
        let confirm = |writes: RemoteWrites| async move {
            self.count_replicas(&writes).await.inspect(|replicas| acks.settle_remote(&writes, *replicas)).is_some()
        };
        !join_all(remote.into_iter().map(confirm)).await.contains(&false)
    }

    /// Waits until every earlier write in the cluster has at least `wanted` replicas besides the first, and returns their
    /// number. This also finds the copies that repair has delivered, and those of writes that the log no longer tracks.
    async fn await_stable_replicas(&self, wanted: usize) -> usize {
        // The connection may have written to any database.
        let replicas = || {
            let view = self.glance();
            let members = view.nodes.iter().filter(|node| !node.is_dead).count();
            view.policies.iter().map(|policy| usize::from(policy.n)).fold(members, usize::min).saturating_sub(1)
        };
        loop {
            sleep(STABLE_AFTER + 6 * self.peers.round_trip()).await;
            if replicas() >= wanted
                && self.wait_until_stable(self.lock_wait_max()).await.is_ok()
                && replicas() >= wanted
            {
                return replicas();
            }
        }
    }

    /// Asks the executors of a connection's transactions how many replicas have applied them. An executor is not asked
    /// if `wanted` replicas besides the first have already confirmed its transactions.
    async fn confirm_receipts(&self, acks: &AckLog, wanted: usize) {
        let view = self.view();
        for receipt in acks.receipts() {
            if receipt.replicas_at_reply() >= wanted {
                continue;
            }
            let request = Request::ListMissed(receipt.first, receipt.last);
            let ask = |node, request| self.ask_participant(&view, node, request);
            let mut call = Box::pin(ask(receipt.executor, request));
            let patience = HURRY_AFTER + 3 * self.peers.round_trip();
            let response = match timeout(patience, &mut call).await {
                Ok(response) => response,
                Err(_) => {
                    // Writes that need an fsync are waiting to share one, but a client now waits for them.
                    let is_spread = view.policies.iter().all(|policy| usize::from(policy.n) < receipt.homes.len());
                    let may_wait = is_spread || view.policies.iter().any(|policy| policy.dw > 0);
                    let homes = receipt.homes.iter().filter(|_| may_wait);
                    let fsyncs = join_all(homes.map(|node| ask(*node, Request::Apply(Vec::new(), true))));
                    match select(call, fsyncs).await {
                        Either::Left((response, _)) => response,
                        Either::Right((_, call)) => call.await,
                    }
                }
            };
            let missed = if let Response::Missed(missed) = &response { missed } else { &receipt.homes };
            acks.settle_receipt(&receipt, receipt.replicas_without(missed));
        }
    }

    async fn ask_participant(&self, view: &View, node: NodeTag, request: Request) -> Response {
        let Some(node) = view.index_of_tag(node) else { return Response::Refused };
        self.participant.call(view, node as u16, request, 2 * self.request_timeout()).await
    }

    /// Waits up to `patience` until `wanted` copies of each of the connection's writes exist, and asks their nodes to
    /// fsync them. `fsynced` counts the durable copies as the nodes respond, so the caller can stop waiting once it has
    /// enough. If the connection has never written, the count is `all`.
    pub async fn fsync_writes(
        &self,
        acks: &AckLog,
        (wanted, all): (usize, usize),
        patience: Duration,
        fsynced: &watch::Sender<usize>,
    ) {
        let Some(since_ms) = acks.begin_fsync() else { return raise(fsynced, all) };
        let copies = self.count_copies(acks, (wanted, all), patience).await;
        // A slow node counts as one of the copies, so only a further copy can make up for it. That copy may be newer
        // than its node's first fsync.
        let hedge = async {
            if (wanted..all).contains(&copies) && !patience.is_zero() {
                sleep(HEDGE_AFTER).await;
                let more = self.count_copies(acks, (all, all), patience).await;
                if more > copies {
                    self.fsync_copies(acks, (more, all), since_ms, fsynced).await;
                }
            }
        };
        tokio::join!(self.fsync_copies(acks, (copies, all), since_ms, fsynced), hedge);
    }

    /// Waits up to `patience` for `wanted` copies of each write, and returns how many exist.
    async fn count_copies(&self, acks: &AckLog, (wanted, all): (usize, usize), patience: Duration) -> usize {
        self.wait_for_replicas(acks, (wanted.saturating_sub(1), all.saturating_sub(1)), Some(patience)).await + 1
    }

    /// Asks every node that may hold one of the copies to fsync.
    async fn fsync_copies(
        &self,
        acks: &AckLog,
        (copies, all): (usize, usize),
        since_ms: u64,
        fsynced: &watch::Sender<usize>,
    ) {
        let (view, mut responses) = (self.view(), FuturesUnordered::new());
        let replicas = match view.nodes.len() > all {
            true => {
                let _ = timeout(HEDGE_AFTER + self.peers.round_trip(), self.confirm_remote(acks, usize::MAX)).await;
                acks.replicas()
            }
            false => None,
        };
        let may_hold = |node: &Node| replicas.as_ref().is_none_or(|replicas| replicas.contains(&node.tag));
        for (at, node) in view.nodes.iter().enumerate().filter(|(_, node)| may_hold(node)) {
            if at == view.me
                || (node.link.is_some() && !node.health.is_link_down_since(since_ms.saturating_sub(ABSENT_MS)))
            {
                responses.push(self.fsync_at(node));
            }
        }
        let mut unconfirmed = responses.len();
        while let Some(is_confirmed) = responses.next().await {
            unconfirmed -= usize::from(is_confirmed);
            raise(fsynced, copies.saturating_sub(unconfirmed));
        }
    }

    async fn fsync_at(&self, node: &Node) -> bool {
        let (request, limit) = (vec![DATA, RequestKind::Fsync as u8], self.request_timeout());
        match &node.link {
            Some(link) => node.is_reachable() && link.ask(request, limit).await.is_ok_and(|body| body[..] == [1]),
            None => timeout(limit, self.stability.fsync_now()).await == Ok(true),
        }
    }
}

fn raise(fsynced: &watch::Sender<usize>, count: usize) {
    fsynced.send_modify(|known| *known = count.max(*known));
}
