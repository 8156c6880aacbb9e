//! Chooses the executor of a transaction, and carries the transaction there.
//!
//! A transaction executes at the first home of the declared key with the lowest hash. Those on a busy key meet in one
//! queue, and share their rounds. A later home node of that key is preferred if it stores all the keys and the earlier
//! ones do not. A [detour](crate::dynamo::transaction::detours) overrides both rules. The choice is only a hint,
//! because majority locks isolate a transaction on any node. A home node that is already running transactions therefore
//! does not forward those whose keys are not locked.

use super::executor::Executor;
use super::participant::Participant;
use super::scope::homes_of;
use crate::coordinator::forwards::{Early, Effects, Forwarded, Forwards};
use crate::coordinator::ledger::Ticket;
use crate::coordinator::request::placement::{homes_at, is_local, unrelated_outages, voter_count};
use crate::coordinator::stats::CoordinatorStats;
use crate::domain::causality::NodeTag;
use crate::domain::key::{StorageKey, Token};
use crate::dynamo::message::data_plane::{DATA, RequestKind};
use crate::dynamo::message::failover::Fate;
use crate::dynamo::message::transaction::{RequestId, encode};
use crate::dynamo::transaction::detours::Detours;
use crate::dynamo::transaction::homes::{Nodes, majority};
use crate::dynamo::transaction::receipt::Receipt;
use crate::membership::view::View;
use crate::peer::frame::PROGRESS_INTERVAL;
use crate::peer::link::Link;
use crate::peer::listener::Responder;
use crate::runtime::env::spawn;
use crate::runtime::offload;
use crate::util::codec::body::Body;
use bytes::Bytes;
use parking_lot::Mutex;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// The voters of a key.
fn homes(view: &View, key: Token, database: u8) -> Nodes {
    homes_at(view, (key, database), voter_count(view, database)).collect()
}

/// Whether a node would run this node's transactions among the same voters.
fn may_execute(view: &View, node: u16, database: u8) -> bool {
    !(is_local(view, database) && view.is_distant(node))
}

fn has_majority_in_region(view: &View, homes: &[u16], node: u16) -> bool {
    let region = |node: u16| &view.node(node).region;
    homes.iter().filter(|home| region(**home) == region(node)).count() >= majority(homes.len())
}

/// Starts the task of a forwarded transaction, which returns the response. An empty response declines the transaction.
pub type Execute = Box<dyn Fn(Bytes, Option<Arc<Ticket>>) -> JoinHandle<Vec<u8>> + Send + Sync>;

/// A node's state for routing transactions.
pub struct Routing {
    executor: Arc<Executor>,
    participant: Arc<Participant>,
    forwards: Arc<Forwards>,
    stats: Arc<CoordinatorStats>,
    execute: OnceLock<Execute>,
    detours: Mutex<Detours>,
    /// The origin of the detours' times, which is unset until the first collision.
    origin: OnceLock<Instant>,
    is_disabled: AtomicBool,
}

impl Routing {
    pub(in crate::coordinator) fn new(
        executor: Arc<Executor>,
        participant: Arc<Participant>,
        forwards: Arc<Forwards>,
        stats: Arc<CoordinatorStats>,
    ) -> Routing {
        let (execute, detours, origin, is_disabled) = Default::default();
        Routing { executor, participant, forwards, stats, execute, detours, origin, is_disabled }
    }

    /// Sets the handler for the transactions of other nodes. A second call changes nothing.
    pub fn set_handler(&self, execute: Execute) {
        let _ = self.execute.set(execute);
    }

    /// Sets whether this node forwards transactions, and commits them as drafts. Tests turn both off to choose the
    /// executor, and to interrupt it while other nodes hold its locks.
    pub fn set_enabled(&self, is_enabled: bool) {
        self.is_disabled.store(!is_enabled, Relaxed);
        self.executor.always_locks_first.store(!is_enabled, Relaxed);
    }

    /// Adds a detour that this node or another has announced.
    pub(in crate::coordinator) fn add_detour(&self, key: Token, executor: NodeTag) {
        self.detours.lock().add(key, executor, self.now());
    }

    fn now(&self) -> Duration {
        self.origin.get_or_init(Instant::now).elapsed()
    }

    /// Whether this node reaches enough home nodes to commit writes to these keys.
    pub fn can_execute(&self, keys: &[Token], database: u8, w: u8) -> bool {
        let view = self.participant.peers.glance();
        keys.iter().all(|key| {
            let homes = homes(&view, *key, database);
            let reachable = homes.iter().filter(|home| view.node(**home).is_reachable());
            reachable.count() >= majority(homes.len()).max(w.into())
        })
    }

    /// Whether this node is a home node of all these keys.
    pub fn stores_all(&self, keys: &[StorageKey]) -> bool {
        let view = self.participant.peers.glance();
        keys.iter().all(|key| homes_of(&view, key).read.contains(&(view.me as u16)))
    }

    /// The link to the executor for these keys, or `None` if the transaction runs on this node.
    pub async fn choose_executor(&self, keys: &[Token], database: u8, w: u8) -> Option<Arc<Link>> {
        // A token starts with its slot, and the lowest of many slots is nearly always in the first partition.
        let (lowest, view) = (*keys.iter().min_by_key(|key| (key.0 as u32, **key))?, self.participant.peers.view());
        if self.is_disabled.load(Relaxed) || !self.can_execute(keys, database, w) {
            return None;
        }
        let detour = self.origin.get().and_then(|origin| self.detours.lock().executor(keys, origin.elapsed()));
        let detour = detour.and_then(|executor| view.index_of_tag(executor)).map(|at| at as u16);
        if detour.is_none() && self.is_cheaper_here(&view, keys, database) {
            return None;
        }
        let voters = homes(&view, lowest, database);
        let mut candidates = voters.clone();
        if keys.len() > 1 {
            // Each command on a large key of which the executor has no copy would cost a round trip. However, every
            // round crosses the regions if the executor has no majority in its own.
            candidates.sort_by_key(|node| {
                let stores_all = keys.iter().all(|key| homes(&view, *key, database).contains(node));
                (view.has_regions() && !has_majority_in_region(&view, &voters, *node), !stores_all)
            });
        }
        candidates.insert_many(0, detour);
        candidates.retain(|node| may_execute(&view, *node, database));
        let wait_max = self.participant.peers.request_timeout() / 2;
        let executor = self.participant.first_homes.executor(&view, &candidates, wait_max).await?;
        if executor == view.me {
            self.detect_collisions(keys, database);
        }
        view.nodes[executor].link.clone()
    }

    /// Whether this node is running other transactions, stores all the keys, and sees no lock on them. Forwarding would
    /// then avoid no collision, and would scatter transactions that can share a group over several smaller ones. It is
    /// still cheaper if it leads to a draft.
    fn is_cheaper_here(&self, view: &View, keys: &[Token], database: u8) -> bool {
        let is_free =
            |key| homes(view, key, database).contains(&(view.me as u16)) && !self.participant.locks.is_locked(key);
        let may_draft = || {
            let first = homes(view, keys[0], database);
            self.participant.may_draft_groups() && keys[1..].iter().all(|key| homes(view, *key, database) == first)
        };
        self.executor.is_busy()
            && self.participant.replica.is_writable()
            && !may_draft()
            && keys.iter().copied().all(is_free)
    }

    /// Checks whether other executors hold keys of a transaction that is about to run here, and announces a detour
    /// for each key on which that keeps happening.
    pub fn detect_collisions(&self, keys: &[Token], database: u8) {
        for key in keys.iter().copied().filter(|key| self.participant.locks.is_locked(*key)) {
            let view = self.participant.peers.glance();
            let me = view.own().tag;
            let Some(holder) = self.participant.holder(key, Some(me)) else { continue };
            let is_rival = view.index_of_tag(holder.executor).is_none_or(|at| may_execute(&view, at as u16, database));
            if !is_rival || !self.detours.lock().collided(key, holder, self.now()) {
                continue;
            }
            // A node without a copy would pay a round trip for each command on a large collection.
            let has_copy = homes(&view, key, database).iter().any(|at| view.node(*at).tag == holder.executor);
            let executor = if has_copy { me.min(holder.executor) } else { me };
            self.add_detour(key, executor);
            let body = [vec![DATA, RequestKind::Detour as u8], encode(&(key.0, executor))].concat();
            let nodes = (0..).zip(&view.nodes).filter(|(at, _)| may_execute(&view, *at, database));
            for link in nodes.filter_map(|(_, node)| node.link.as_ref()) {
                link.tell(body.clone());
            }
        }
    }

    /// Sends a transaction to its executor, and waits for as long as that node reports progress. If this node accepts
    /// its draft, the result is that draft's record, with a receipt.
    pub async fn forward(
        &self,
        executor: &Link,
        body: Vec<u8>,
        effects: Effects,
        (keys, database): (&[Token], u8),
    ) -> (RequestId, Forwarded, Option<Receipt>) {
        self.stats.forwarded.fetch_add(1, Relaxed);
        let ((report, ended), time) =
            (oneshot::channel(), self.participant.peers.request_timeout() + PROGRESS_INTERVAL);
        let report = Arc::new(Mutex::new(Some(report)));
        let end = move |result| drop(report.lock().take().map(|report| report.send(result)));
        let end_early = end.clone();
        let early = Arc::new(move |early| {
            if let Early::Accepted { mut replies, receipt } = early {
                end_early((Forwarded::Lost(vec![Fate::Ran(replies.swap_remove(0).1)], Vec::new()), receipt));
            }
        });
        let absent = unrelated_outages(&self.participant.peers.glance(), keys.iter().map(|key| (*key, database)));
        let (request, done) = ((Body::from(body).unordered(), 1, effects), Box::new(move |result| end((result, None))));
        let id = self.forwards.send(executor, request, absent, time, (Some(early), done));
        let (forwarded, receipt) = ended.await.unwrap_or_else(|_| (Forwarded::Lost(Vec::new(), Vec::new()), None));
        (id, forwarded, receipt)
    }

    /// Executes another node's transaction. A node that is stopping waits for it.
    pub(in crate::coordinator) fn serve(&self, body: Bytes, ticket: Option<Arc<Ticket>>, mut responder: Responder) {
        let Some(execute) = self.execute.get().filter(|_| !self.participant.replica.is_stalled()) else {
            return responder.send(Vec::new());
        };
        self.stats.forwarded_in.fetch_add(1, Relaxed);
        let (epoch, running) = (self.participant.replica.in_flight.enter(), execute(body, ticket.clone()));
        // A large transaction can block its own task for seconds, so another task reports the progress.
        spawn(async move {
            let _epoch = epoch;
            // After a panic, the call times out.
            let Ok(mut response) = responder.with_progress(running).await else { return };
            ticket.inspect(|ticket| ticket.mark(&mut response));
            if offload::is_large(0, response.len()) {
                responder.send_copies(response).await
            } else {
                responder.send(response)
            }
        });
    }
}
