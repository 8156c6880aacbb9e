//! Tracks the acknowledgements of a connection's writes, for WAIT and WAITAOF.
//!
//! Redis counts the replicas of a primary. Here the coordinator's own copy plays the role of the primary, so a write
//! that all N home nodes have acknowledged counts as N−1.

use super::in_flight_batch::InFlightBatch;
use super::remote_writes::RemoteWrites;
use crate::domain::causality::NodeTag;
use crate::dynamo::message::publish::Published;
use crate::dynamo::transaction::receipt::Receipt;
use crate::runtime::env::wall_ms;
use parking_lot::Mutex;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The maximum number of batches that are tracked while their acknowledgements are incomplete. Beyond that, the oldest
/// batch is counted with the acknowledgements that it has.
const ROUNDS_MAX: usize = 64;

/// How often WAIT polls the replicas of forwarded writes.
const CONFIRM_EVERY: Duration = Duration::from_millis(20);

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
    /// The lowest number of acknowledgements among the writes that have finished since the last WAIT.
    least: Option<usize>,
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
    pub(in crate::coordinator) fn settle_receipt(&self, receipt: &Receipt, replicas: usize) {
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

    /// Waits until `replicas` replicas besides the coordinator have acknowledged each of the connection's writes since
    /// the last call, or until the timeout, if there is one. Returns how many have, or `all` if nothing was written.
    pub async fn wait(&self, replicas: usize, timeout: Option<Duration>, all: usize) -> usize {
        self.answer(self.wait_for(replicas, timeout, all, |log| log.least).await)
    }

    /// When the first write that WAITAOF has to cover ended, in Unix milliseconds; `None` if nothing was ever written.
    /// The next write starts a new series.
    pub(in crate::coordinator) fn begin_fsync(&self) -> Option<u64> {
        self.log.lock().unsynced.as_mut().map(|unsynced| {
            unsynced.is_reported = true;
            unsynced.since_ms
        })
    }

    /// The nodes that may have acknowledged the writes that WAITAOF has to cover, or `None` if any node may have.
    pub(in crate::coordinator) async fn replicas(&self) -> Option<BTreeSet<NodeTag>> {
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
    pub(in crate::coordinator) async fn wait_unsynced(&self, replicas: usize, timeout: Duration, all: usize) -> usize {
        let standing = self.wait_for(replicas, Some(timeout), all, |log| log.unsynced?.least).await;
        self.log.lock().prune();
        standing
    }

    async fn wait_for(&self, replicas: usize, timeout: Option<Duration>, all: usize, finished: Finished) -> usize {
        let deadline = timeout.map(|timeout| Instant::now() + timeout);
        loop {
            let rung = self.wake.notified();
            tokio::pin!(rung);
            rung.as_mut().enable();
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

    /// Resets the count, so that the next WAIT ignores the finished writes that this one has covered.
    fn answer(&self, standing: usize) -> usize {
        let mut log = self.log.lock();
        log.prune();
        log.least = None;
        standing
    }
}

async fn confirm(away: &[Arc<RemoteWrites>]) {
    for writes in away {
        writes.confirm().await;
    }
}
