//! Puts back the elements that a blocking pop has removed but not sent to its client.
//!
//! Several nodes *hold* the elements, but only one decides. The executor logs them before the commit, and they travel
//! with each proposal of that commit. An acceptor logs them before its vote, which makes them as durable
//! as the pop, without an fsync or a round trip. The client's node *owns* the pop. It logs that the pop is *settled* once
//! it has sent the elements, has put them back, or knows that none were taken. The holders then forget them, and one
//! that misses that notice [inquires](crate::dynamo::message::pops).
//!
//! # Contract
//! - Only the owner puts elements back, and never those of a settled pop. Holders wait for an owner or executor that is
//!   down, until it is removed from the cluster.
//! - An owner that crashes may not have logged its last replies, so their elements can be delivered twice.
//! - A pop whose commit is in doubt waits for its group's recovery, as the key's lock does. An aborted pop has removed
//!   nothing, and another client may have taken its elements since, so they are not put back.
//! - They go back to their old positions, by a plain write that is repeated until it succeeds. That write replaces an
//!   element that is still there, so it never leaves two copies in the key.

mod journal;

use super::peers::Peers;
use super::previous_release;
use super::transaction::calls::frame_body;
use super::transaction::participant::Participant;
use crate::domain::causality::NodeTag;
use crate::domain::collection::Write;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::dynamo::message::operation::{Edit, Failure, Operation, Outcome, Work};
use crate::dynamo::message::pops::{Message, Pop, PopId};
use crate::dynamo::message::transaction::{GroupHeader, GroupId, decode, encode};
use crate::peer::link::Link;
use crate::replica::Replica;
use crate::replica::gc::in_flight::EpochGuard;
use crate::runtime::env::{random_u64, spawn};
use crate::runtime::ticks;
use bytes::Bytes;
use journal::{Held, Journal};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tokio::time::{sleep, timeout};

/// The pause after a failure to put elements back.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The pause between two rounds of inquiries.
const INQUIRY_INTERVAL: Duration = Duration::from_millis(300);

/// The elements that a pop has removed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Popped {
    /// The key from which the elements were popped.
    pub key: StorageKey,
    /// The write that puts the elements back.
    pub undo: Write,
}

/// A pop that its owner is working on. If it is dropped before it is settled, its elements are put back.
pub struct Delivery {
    deliveries: Arc<Deliveries>,
    pub id: PopId,
    executor: NodeTag,
    /// The elements, once the pop is known to be committed. Without them, the owner waits for a holder's offer.
    pub popped: Option<Popped>,
}

impl Delivery {
    /// Records that the client has the elements, or that the pop has certainly taken none.
    pub fn settle(mut self) {
        self.deliveries.settle(self.id, false);
        if self.popped.take().is_some() {
            self.deliveries.send(self.executor, Message::Forget(self.id));
        }
    }
}

impl Drop for Delivery {
    fn drop(&mut self) {
        match self.popped.take() {
            Some(popped) => self.deliveries.undo(self.id, popped),
            None => _ = self.deliveries.state.lock().active.remove(&self.id),
        }
    }
}

impl std::fmt::Debug for Delivery {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        (self.id, &self.popped).fmt(formatter)
    }
}

/// Runs a plain write. It yields `None` once the node has stopped.
type RunWrite = Box<dyn Fn(Operation) -> Pin<Box<dyn Future<Output = Option<Outcome>> + Send>> + Send + Sync>;

struct State {
    journal: Journal,
    /// The pops that this node is running, delivering or putting back as their owner.
    active: BTreeSet<PopId>,
}

/// A node's part in blocking pops, as their owner, executor or holder.
pub struct Deliveries {
    peers: Peers,
    replica: Arc<Replica>,
    participant: Arc<Participant>,
    run_write: RunWrite,
    process: OnceLock<u64>,
    count: AtomicU64,
    state: Mutex<State>,
    /// Notified when this node starts to hold elements.
    filled: Notify,
    is_stopping: AtomicBool,
    /// The number of pops that were undone.
    pub put_back: AtomicU64,
}

impl Deliveries {
    pub(super) fn new(
        peers: Peers,
        replica: Arc<Replica>,
        participant: Arc<Participant>,
        run_write: RunWrite,
    ) -> Arc<Deliveries> {
        let state = Mutex::new(State { journal: Journal::open(&replica), active: BTreeSet::new() });
        let (process, count, filled, is_stopping, put_back) = Default::default();
        let deliveries = Arc::new(Deliveries {
            peers,
            replica,
            participant,
            run_write,
            process,
            count,
            state,
            filled,
            is_stopping,
            put_back,
        });
        let own = Arc::downgrade(&deliveries);
        let _ = deliveries
            .participant
            .pops_of
            .set(Box::new(move |groups| own.upgrade().map_or_else(Vec::new, |own| own.pops_of(groups))));
        deliveries
    }

    /// Starts a pop for a client of this node, which runs here unless it has another executor.
    pub fn begin(self: &Arc<Self>, executor: Option<NodeTag>) -> Delivery {
        let (process, number) = (*self.process.get_or_init(random_u64), self.count.fetch_add(1, Relaxed));
        let id = PopId { origin: self.me(), process, number };
        self.state.lock().active.insert(id);
        Delivery { deliveries: self.clone(), id, executor: executor.unwrap_or(id.origin), popped: None }
    }

    /// Logs a pop that this node is about to commit. If that fails, the pop goes ahead anyway, because it may free disk
    /// space.
    pub async fn log(&self, id: PopId, group: Option<GroupHeader>, popped: &Popped) {
        let (pop, elements) = (Pop { id, group }, Bytes::from(encode(popped)));
        let is_in_cluster = pop.group.is_some();
        let acceptors = pop.other_acceptors().filter_map(|node| self.link(node));
        let send = |link: &Link, message: Message| link.tell(frame_body(message.body()));
        let sync = previous_release::send_elements_ahead(acceptors, (&pop, &elements), send);
        let (report, logged) = oneshot::channel();
        self.state.lock().journal.hold(pop, elements, id.origin == self.me(), sync, move || _ = report.send(()));
        self.filled.notify_one();
        // On a single node, the commit follows in the same log.
        if is_in_cluster {
            let _ = timeout(self.peers.request_timeout(), logged).await;
        }
    }

    /// The pops of some groups, with their elements.
    fn pops_of(&self, is_committed: &dyn Fn(GroupId) -> bool) -> Vec<(Pop, Bytes)> {
        if is_broken(Mutation::PopsAreNotCopied) {
            return Vec::new();
        }
        let state = self.state.lock();
        let held = state
            .journal
            .held
            .values()
            .filter(|held| held.pop.group.as_ref().is_some_and(|group| is_committed(group.id)));
        held.map(|held| (held.pop.clone(), held.elements.clone())).collect()
    }

    /// Logs the elements of a pop on which this node is about to vote.
    pub(super) fn hold_copy(&self, pop: Pop, elements: Bytes) {
        let (is_own, journal) = (pop.id.origin == self.me(), &mut self.state.lock().journal);
        // A node with a stalled disk does not vote.
        if !journal.held.contains_key(&pop.id) && !self.replica.is_stalled() {
            journal.hold(pop, elements, is_own, false, || {});
            self.filled.notify_one();
        }
    }

    /// Records that this node does not know whether a pop that it has logged was committed.
    pub fn note_doubt(&self, id: PopId) {
        self.state.lock().journal.note_doubt(id);
    }

    /// Deletes the elements of a pop that is settled or has certainly changed nothing.
    pub fn forget(self: &Arc<Self>, id: PopId) {
        let held = self.state.lock().journal.forget(id);
        self.release_copies(held);
    }

    fn settle(self: &Arc<Self>, id: PopId, sync: bool) {
        let held = self.state.lock().journal.settle(id, sync);
        self.release_copies(held);
    }

    /// The executor sends these notices, so that they follow the copies on the same links.
    fn release_copies(self: &Arc<Self>, pop: Option<Pop>) {
        if let Some(pop) = pop.filter(|pop| pop.executor() == self.me()) {
            pop.other_acceptors().for_each(|node| self.send(node, Message::Forget(pop.id)));
        }
    }

    fn me(&self) -> NodeTag {
        self.peers.glance().own().tag
    }

    fn link(&self, node: NodeTag) -> Option<Arc<Link>> {
        let view = self.peers.glance();
        view.node_of_tag(node).filter(|node| !node.is_dead)?.link.clone()
    }

    /// Whether a node is worth waiting for: it has not been removed.
    fn exists(&self, node: NodeTag) -> bool {
        node == self.me() || self.link(node).is_some()
    }

    fn owner(&self, pop: &Pop) -> NodeTag {
        pop.owner(|node| self.exists(node)).unwrap_or_else(|| self.me())
    }

    fn send(self: &Arc<Self>, node: NodeTag, message: Message) {
        if node == self.me() {
            self.receive(message);
        } else if let Some(link) = self.link(node) {
            link.tell(frame_body(message.body()));
        }
    }

    /// Handles a message before the next frame of its link.
    pub(super) fn receive(self: &Arc<Self>, message: Message) {
        let mut state = self.state.lock();
        let State { journal, active } = &mut *state;
        let (node, next) = match message {
            Message::Hold(pop, elements) => {
                drop(state);
                return self.hold_copy(pop, elements);
            }
            Message::Forget(id) => {
                drop(state);
                return self.forget(id);
            }
            Message::Inquire(pop, holder) | Message::Offer(pop, holder) if journal.settled.contains(pop.id) => {
                (holder, Message::Forget(pop.id))
            }
            Message::Inquire(pop, holder) => {
                let is_in_doubt = journal.held.get(&pop.id).is_some_and(|held| held.is_in_doubt);
                drop(state);
                return self.offer_if_committed(pop, holder, is_in_doubt);
            }
            Message::Offer(pop, _) if active.contains(&pop.id) => return,
            Message::Offer(pop, holder) => (holder, Message::Want(pop.id)),
            Message::Want(id) => {
                let Some(Held { pop, elements, .. }) = journal.held.get(&id) else { return };
                (self.owner(pop), Message::Return(pop.clone(), elements.clone()))
            }
            Message::Return(pop, elements) => {
                if self.owner(&pop) == self.me()
                    && !journal.settled.contains(pop.id)
                    && let Some(popped) = decode(&elements)
                    && active.insert(pop.id)
                {
                    drop(state);
                    self.undo(pop.id, popped);
                }
                return;
            }
        };
        drop(state);
        self.send(node, next);
    }

    fn offer_if_committed(self: &Arc<Self>, pop: Pop, holder: NodeTag, is_in_doubt: bool) {
        match pop.group.as_ref().map_or(Some(false), |group| self.participant.was_aborted(group.id)) {
            None => {}
            // A late recovery also reports a committed group as aborted. The report is therefore reliable only if the
            // executor has left the commit in doubt.
            Some(true) if is_in_doubt => self.settle(pop.id, false),
            Some(_) => self.send(self.owner(&pop), Message::Offer(pop, holder)),
        }
    }

    /// Inquires about the elements that stay here for long. It never returns.
    pub(super) async fn watch(self: &Arc<Self>) {
        loop {
            let is_overdue = |held: &mut Held| std::mem::replace(&mut held.is_overdue, true).then(|| held.pop.clone());
            let overdue: Vec<Pop> = self.state.lock().journal.held.values_mut().filter_map(is_overdue).collect();
            for pop in overdue {
                let asked = if self.exists(pop.executor()) { pop.executor() } else { self.me() };
                self.send(asked, Message::Inquire(pop, self.me()));
            }
            if self.state.lock().journal.held.is_empty() {
                self.filled.notified().await;
            }
            ticks::pause(INQUIRY_INTERVAL).await;
        }
    }

    /// Puts back the elements of an active pop, and settles it.
    fn undo(self: &Arc<Self>, id: PopId, popped: Popped) {
        let (own, guard) = (self.clone(), self.delay_stop());
        spawn(async move {
            // Without the fsync, a power failure would let the next holder return the elements again.
            own.write_back(guard, popped, || own.settle(id, true)).await;
            own.state.lock().active.remove(&id);
        });
    }

    /// Writes the elements and calls `done`, unless the node stops first.
    async fn write_back(&self, mut guard: Option<EpochGuard>, Popped { key, undo }: Popped, done: impl FnOnce()) {
        let kind = Edit::kind(Work::Write { writes: vec![undo], expiry: None, if_absent: false });
        let operation = Operation::new(key, kind);
        while let Some(epoch) = guard {
            match (self.run_write)(operation.clone()).await {
                None => return,
                Some(Outcome::Edited(_)) => {}
                Some(Outcome::Failed(Failure::WrongType)) => {
                    tracing::warn!(
                        "dropped the elements of an undelivered pop, because their key now has another type"
                    );
                }
                _ => {
                    drop(epoch);
                    sleep(RETRY_INTERVAL).await;
                    guard = self.delay_stop();
                    continue;
                }
            }
            self.put_back.fetch_add(1, Relaxed);
            return done();
        }
    }

    /// A guard for which a shutdown waits, or `None` if it is too late for that.
    fn delay_stop(&self) -> Option<EpochGuard> {
        let epoch = self.replica.in_flight.enter();
        (!self.is_stopping.load(SeqCst)).then_some(epoch)
    }

    /// Starts no more writes. If a shutdown came between such a write and its record, the next start would repeat it.
    pub fn stop(&self) {
        self.is_stopping.store(true, SeqCst);
    }
}
