//! WAIT and WAITAOF: tracks the acknowledgements of a connection's writes, and confirms their replicas.
//!
//! Redis counts the replicas of a primary. Here the coordinator's own copy plays the role of the primary, so a write
//! that all N home nodes have acknowledged counts as N−1.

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
use tokio::time::{Instant, sleep, timeout};

/// The maximum number of batches that are tracked while their acknowledgements are incomplete. Beyond that, the oldest
/// batch is counted with the acknowledgements that it has.
const ROUNDS_MAX: usize = 64;

/// How often WAIT polls the replicas of forwarded writes.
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

/// Writes that may get more acknowledgements.
#[derive(Clone)]
enum Open {
    Batch(Arc<InFlightBatch>),
    Remote(Arc<RemoteWrites>),
}

impl Open {
    /// See [`RemoteWrites::add_homes`].
    fn add_homes(&self, nodes: &mut BTreeSet<NodeTag>) -> bool {
        matches!(self, Open::Remote(writes) if writes.add_homes(nodes))
    }

    /// See [`InFlightBatch::acknowledged`].
    fn acknowledged(&self) -> (Option<usize>, bool) {
        match self {
            Open::Batch(in_flight) => in_flight.acknowledged(),
            Open::Remote(writes) => (writes.acknowledged(), writes.is_settled()),
        }
    }
}

#[derive(Default)]
struct Log {
    /// The lowest number of acknowledgements among the finished writes that WAIT reports on.
    least: Option<usize>,
    /// Whether WAIT has reported on them. Repeated calls do so again, and only the next write starts a new series.
    is_reported: bool,
    open: VecDeque<Open>,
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
    /// The lowest number of acknowledgements among these writes.
    least: Option<usize>,
    /// When the first of them ended, in Unix milliseconds.
    since_ms: u64,
    /// Whether WAITAOF has reported on them. The next write then starts a new series.
    is_reported: bool,
}

type Finished = fn(&Log) -> Option<usize>;

impl Log {
    fn fold(&mut self, acknowledged: Option<usize>) {
        self.least = [self.least, acknowledged].into_iter().flatten().min();
        if let Some(unsynced) = &mut self.unsynced {
            unsynced.least = [unsynced.least, acknowledged].into_iter().flatten().min();
        }
    }

    fn begin_write(&mut self) {
        if std::mem::take(&mut self.is_reported) {
            self.least = None;
        }
        if self.unsynced.is_none_or(|unsynced| unsynced.is_reported) {
            self.unsynced = Some(Unsynced { least: None, since_ms: wall_ms(), is_reported: false });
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
            self.replicas.take_if(|nodes| !in_flight.add_homes(nodes));
            self.open.pop_front();
            self.fold(acknowledged);
        }
    }

    /// The open writes about which the home nodes have to be asked.
    fn away(&self) -> Vec<Arc<RemoteWrites>> {
        let unsettled = |open: &Open| match open {
            Open::Remote(writes) if !writes.is_settled() => Some(writes.clone()),
            _ => None,
        };
        self.open.iter().filter_map(unsettled).collect()
    }

    /// The fewest acknowledgements among the open batches and the finished writes that `finished` selects.
    fn standing(&self, finished: Finished) -> Option<usize> {
        let logged = self.receipts.iter().map(Receipt::replicas_at_reply);
        self.open.iter().filter_map(|in_flight| in_flight.acknowledged().0).chain(logged).chain(finished(self)).min()
    }
}

impl AckLog {
    /// Adds the writes of a group in which this connection took part.
    pub(in crate::coordinator) fn include(&self, group: &AckLog) {
        let (least, open) = {
            let log = group.log.lock();
            (log.least, log.open.clone())
        };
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
        let Log { least, open, receipts, .. } = std::mem::take(&mut *self.log.lock());
        let least = open.iter().filter_map(|in_flight| in_flight.acknowledged().0).chain(least).min();
        Relayed { least, receipts, messages: self.relayed.lock().as_mut().map(std::mem::take).unwrap_or_default() }
    }

    /// Records the writes that another node has executed for this connection.
    pub fn note_relayed(&self, Relayed { least, receipts, .. }: Relayed) {
        least.into_iter().for_each(|least| self.note_ended(least));
        receipts.into_iter().for_each(|receipt| self.note_receipt(receipt));
    }

    /// Remembers a batch that wrote something.
    pub(in crate::coordinator) fn note(&self, in_flight: Arc<InFlightBatch>) {
        if let Some(writes) = in_flight.take_remote_writes() {
            self.note_remote(writes);
        }
        self.note_open(Open::Batch(in_flight));
    }

    pub(super) fn note_remote(&self, writes: RemoteWrites) {
        self.note_open(Open::Remote(Arc::new(writes)));
    }

    fn note_open(&self, open: Open) {
        let (acknowledged, settled) = open.acknowledged();
        if acknowledged.is_none() {
            return;
        }
        let mut log = self.log.lock();
        log.begin_write();
        if settled {
            log.replicas.take_if(|nodes| !open.add_homes(nodes));
            log.fold(acknowledged);
        } else {
            if let Open::Batch(in_flight) = &open {
                in_flight.notify(self.wake.clone());
            }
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

    /// Waits until `replicas` replicas besides the coordinator have acknowledged each write of the current series,
    /// or until the timeout, if there is one. Returns how many have, or `all` if nothing was written.
    pub async fn wait(&self, replicas: usize, timeout: Option<Duration>, all: usize) -> usize {
        let standing = self.wait_for(replicas, timeout, all, |log| log.least).await;
        let mut log = self.log.lock();
        log.prune();
        log.is_reported = true;
        standing
    }

    /// Records that every write so far has this many replicas besides the first, and that WAIT has reported it.
    fn settle_all(&self, replicas: usize) {
        let mut log = self.log.lock();
        let unsynced = log.unsynced.map(|unsynced| Unsynced { least: Some(replicas), ..unsynced });
        *log = Log { least: Some(replicas), is_reported: true, unsynced, ..Log::default() };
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
    async fn replicas(&self) -> Option<BTreeSet<NodeTag>> {
        let (mut nodes, away) = {
            let log = self.log.lock();
            (log.replicas.clone()?, log.away())
        };
        confirm(&away).await;
        let log = self.log.lock();
        nodes.extend(log.receipts.iter().flat_map(|receipt| &receipt.homes).chain(log.replicas.as_ref()?));
        log.open.iter().all(|open| open.add_homes(&mut nodes)).then_some(nodes)
    }

    /// As [`AckLog::wait`], for the writes that WAITAOF has to cover. It can be repeated.
    async fn wait_unsynced(&self, replicas: usize, timeout: Duration, all: usize) -> usize {
        let standing = self.wait_for(replicas, Some(timeout), all, |log| log.unsynced?.least).await;
        self.log.lock().prune();
        standing
    }

    async fn wait_for(&self, replicas: usize, timeout: Option<Duration>, all: usize, finished: Finished) -> usize {
        let deadline = timeout.map(|timeout| Instant::now() + timeout);
        loop {
            let rung = self.wake.notified();
            let standing = self.log.lock().standing(finished).unwrap_or(all);
            if standing >= replicas {
                return standing;
            }
            let away = self.log.lock().away();
            // A stalled home node must not delay the client beyond its timeout.
            let confirming = confirm(&away);
            match deadline {
                Some(deadline) => drop(tokio::time::timeout_at(deadline, confirming).await),
                None => confirming.await,
            }
            if !away.is_empty() && self.log.lock().standing(finished).unwrap_or(all) >= replicas {
                continue;
            }
            // Acknowledgements to another coordinator do not wake this task, so it has to poll.
            let soon = (!away.is_empty()).then(|| Instant::now() + CONFIRM_EVERY);
            let late = match [deadline, soon].into_iter().flatten().min() {
                Some(until) => tokio::time::timeout_at(until, rung).await.is_err() && deadline == Some(until),
                None => {
                    rung.await;
                    false
                }
            };
            if late {
                return self.log.lock().standing(finished).unwrap_or(all);
            }
        }
    }
}

async fn confirm(away: &[Arc<RemoteWrites>]) {
    for writes in away {
        writes.confirm().await;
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
        let counting = async { acks.wait(wanted, self.confirm_receipts(acks, wanted, limit).await, all).await };
        tokio::select! {
            biased;
            replicas = counting => replicas,
            replicas = self.await_stable_replicas(wanted) => {
                acks.settle_all(replicas);
                replicas
            }
        }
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
    /// if `wanted` replicas besides the first have already confirmed its transactions. Returns the remaining time.
    async fn confirm_receipts(&self, acks: &AckLog, wanted: usize, limit: Option<Duration>) -> Option<Duration> {
        let (view, started) = (self.view(), Instant::now());
        let confirm = async {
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
        };
        match limit {
            Some(limit) => _ = timeout(limit, confirm).await,
            None => confirm.await,
        }
        limit.map(|limit| limit.saturating_sub(started.elapsed()))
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
        let patience = self.confirm_receipts(acks, wanted.saturating_sub(1), Some(patience)).await.unwrap_or_default();
        acks.wait_unsynced(wanted.saturating_sub(1), patience, all.saturating_sub(1)).await + 1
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
            true => timeout(HEDGE_AFTER + self.peers.round_trip(), acks.replicas()).await.ok().flatten(),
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
