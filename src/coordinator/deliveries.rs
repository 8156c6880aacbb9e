//! The journal of elements that a blocking pop has removed but not yet sent to its client.
//!
//! A job must not be lost because its worker's node fails between the commit and the reply. The worker's node therefore
//! logs the elements before the commit, and puts them back unless it has written them to the socket.
//!
//! If another node executes the pop, that node logs the elements. It keeps them until the client's node has logged them
//! too. If the confirmation is late, it asks that node, which may also have got the reply from the
//! [ledger](crate::dynamo::ledger). It asks at once, because a later failure of that node would leave only a guess.
//!
//! # Contract
//! - Elements are put back if the client has gone, or if the node restarts. After a restart, a client may already have
//!   received them, so they can be delivered twice.
//! - A pop whose commit is in doubt waits for its group's recovery, as the key's lock does. An aborted pop has removed
//!   nothing, and another client may have taken its elements since, so they are not put back.
//! - They go back to their old positions, by a plain write that is repeated until it succeeds. That write replaces an
//!   element that is still there, so it never leaves two copies in the key.
//!
//! # Format
//! The `Meta` keyspace holds a [`Popped`], encoded with postcard, under `delivery/`, a random number for each start of
//! the process, and a counter (both big-endian). The name of a forwarded pop continues with its origin and request ID.

use super::ledger::Ticket;
use super::peers::Peers;
use super::transaction::participant::Participant;
use crate::domain::causality::NodeTag;
use crate::domain::collection::Write;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::dynamo::message::data_plane::{DATA, RequestKind};
use crate::dynamo::message::failover::Request;
use crate::dynamo::message::operation::{Edit, Failure, Operation, Outcome, Work};
use crate::dynamo::message::transaction::{GroupId, RequestId, decode, encode};
use crate::peer::link::Link;
use crate::replica::Replica;
use crate::runtime::env::{random_u64, spawn};
use crate::storage::commit::batch::Batch;
use crate::storage::engine::Keyspace;
use bytes::Bytes;
use foldhash::HashMap;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::ops::ControlFlow;
use std::pin::{Pin, pin};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

const PREFIX: &[u8] = b"delivery/";

/// The pause after a failure to put elements back.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The pause between two attempts to learn what has become of a pop.
const ASK_INTERVAL: Duration = Duration::from_millis(100);

/// The wait for a confirmation has this many steps, so that a pause of this process cannot use all of it.
const HANDOVER_STEPS: u32 = 10;

/// An entry that moves from the journal of a pop's executor to that of the client's node.
#[derive(Debug, Serialize, Deserialize)]
pub struct Handover {
    name: Bytes,
    popped: Popped,
}

impl Handover {
    /// The handover of elements that were found in a record. The executor learns of it when it asks.
    pub fn recovered(popped: Popped) -> Handover {
        Handover { name: Bytes::new(), popped }
    }
}

/// The elements that a pop has removed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Popped {
    /// The key from which the elements were popped.
    pub key: StorageKey,
    /// The write that puts the elements back.
    pub undo: Write,
}

/// An entry of the journal. Dropping it puts its elements back.
pub struct Delivery {
    deliveries: Arc<Deliveries>,
    name: Bytes,
    popped: Option<Popped>,
}

impl Delivery {
    /// Offers the entry to the client's node, and keeps it until that node confirms. A shutdown waits for the handover
    /// to end.
    pub fn hand_over(self) -> Option<Handover> {
        let handover = Handover { name: self.name.clone(), popped: self.popped.clone()? };
        let (confirm, confirmed) = oneshot::channel();
        self.deliveries.offered.lock().insert(self.name.clone(), confirm);
        let epoch = self.deliveries.replica.in_flight.enter();
        spawn(async move {
            let (_epoch, step) = (epoch, self.deliveries.peers.lock_wait_max() / HANDOVER_STEPS);
            let is_settled = {
                let asking = async {
                    // An origin that says no may still be about to read the reply.
                    while self.deliveries.ask_origin(&self.name).await != Some(true) {}
                };
                let mut settled = pin!(async {
                    tokio::select! { biased; _ = confirmed => {}, () = asking => {} }
                });
                let mut steps = 0;
                while steps < HANDOVER_STEPS
                    && !is_broken(Mutation::HandsOverUnconfirmed)
                    && timeout(step, &mut settled).await.is_err()
                {
                    steps += 1;
                }
                steps < HANDOVER_STEPS
            };
            self.deliveries.offered.lock().remove(&self.name);
            if is_settled {
                self.settle();
            }
        });
        Some(handover)
    }

    /// Keeps the entry until a recovery has decided the pop's group, which this node has left in doubt. The elements are
    /// then put back, unless the group was aborted.
    pub fn await_recovery(self, participant: Arc<Participant>, group: GroupId) {
        spawn(async move {
            loop {
                match participant.was_aborted(group) {
                    None => sleep(ASK_INTERVAL).await,
                    Some(true) => return self.settle(),
                    Some(false) => return,
                }
            }
        });
    }

    /// Deletes the entry, because the client has the elements or the pop has certainly changed nothing.
    pub fn settle(mut self) {
        self.popped = None;
        self.deliveries.forget(self.name.clone());
    }
}

impl Drop for Delivery {
    fn drop(&mut self) {
        if let Some(popped) = self.popped.take() {
            spawn(self.deliveries.clone().put_back(self.name.clone(), popped));
        }
    }
}

impl std::fmt::Debug for Delivery {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.popped.fmt(formatter)
    }
}

/// Runs a plain write. It yields `None` once the node has stopped.
type RunWrite = Box<dyn Fn(Operation) -> Pin<Box<dyn Future<Output = Option<Outcome>> + Send>> + Send + Sync>;

/// A node's journal.
pub struct Deliveries {
    peers: Peers,
    replica: Arc<Replica>,
    run_write: RunWrite,
    /// The name prefix of the entries that this process writes.
    prefix: OnceLock<Vec<u8>>,
    count: AtomicU64,
    is_restored: AtomicBool,
    /// The entries that wait for another node to log them, by name.
    offered: Mutex<HashMap<Bytes, oneshot::Sender<()>>>,
    /// The number of pops that were undone.
    pub put_back: AtomicU64,
}

impl Deliveries {
    pub(super) fn new(peers: Peers, replica: Arc<Replica>, run_write: RunWrite) -> Arc<Deliveries> {
        let (prefix, count, is_restored, offered, put_back) = Default::default();
        Arc::new(Deliveries { peers, replica, run_write, prefix, count, is_restored, offered, put_back })
    }

    fn prefix(&self) -> &[u8] {
        self.prefix.get_or_init(|| [PREFIX, &random_u64().to_be_bytes()].concat())
    }

    /// Logs a pop that is about to commit. If the entry cannot be written, the pop goes ahead anyway, because it may
    /// free disk space.
    pub async fn begin(self: &Arc<Self>, popped: Popped, ticket: Option<&Ticket>) -> Delivery {
        let number = self.count.fetch_add(1, Relaxed);
        let request = ticket.map(|ticket| encode(&(ticket.origin, ticket.id))).unwrap_or_default();
        let name = Bytes::from([self.prefix(), &number.to_be_bytes(), &request].concat());
        let (mut batch, (report, logged)) = (Batch::new(), oneshot::channel());
        self.replica.store().put_meta(&mut batch, Keyspace::Meta, name.clone(), Some(encode(&popped).into()));
        self.replica.submit(batch, false, move |_| _ = report.send(()));
        // On a single node, the commit follows in the same log.
        if self.peers.glance().nodes.len() > 1 {
            let _ = timeout(self.peers.request_timeout(), logged).await;
        }
        Delivery { deliveries: self.clone(), name, popped: Some(popped) }
    }

    /// Logs a pop that another node has executed, and then tells that node to delete its own entry.
    pub async fn take_over(self: &Arc<Self>, executor: &Link, handover: Handover) -> Delivery {
        let delivery = self.begin(handover.popped, None).await;
        executor.tell([&[DATA, RequestKind::DeliveryLogged as u8][..], &handover.name[..]].concat());
        delivery
    }

    /// Ends a [handover](Delivery::hand_over), because the client's node has logged the entry.
    pub(super) fn confirm_handover(&self, name: &[u8]) {
        if let Some(confirm) = self.offered.lock().remove(name) {
            // This fails only if the wait has just ended.
            let _ = confirm.send(());
        }
    }

    fn forget(&self, name: Bytes) {
        let mut batch = Batch::new();
        self.replica.store().put_meta(&mut batch, Keyspace::Meta, name, None);
        self.replica.submit(batch, false, drop);
    }

    /// The origin and the request of a forwarded pop.
    fn request_of(&self, name: &[u8]) -> Option<(NodeTag, RequestId)> {
        name.get(self.prefix().len() + size_of::<u64>()..).and_then(decode)
    }

    /// Pauses, and asks whether the origin of a pop has taken care of an entry. Returns `None` if that is not known yet.
    /// An origin that is down has not.
    async fn ask_origin(&self, name: &[u8]) -> Option<bool> {
        sleep(ASK_INTERVAL).await;
        let Some((origin, id)) = self.request_of(name) else { return Some(false) };
        let view = self.peers.view();
        let node = view.index_of_tag(origin).map(|at| &view.nodes[at]).filter(|node| !node.standing().is_lost());
        let Some(link) = node.and_then(|node| node.link.as_ref()) else { return Some(false) };
        decode(&link.ask(Request::IsPopSettled(id).body(), self.peers.request_timeout()).await.ok()?)?
    }

    async fn put_back(self: Arc<Self>, name: Bytes, Popped { key, undo }: Popped) {
        let mut is_settled = self.request_of(&name).is_none().then_some(false);
        while is_settled.is_none() {
            is_settled = self.ask_origin(&name).await;
        }
        if is_settled == Some(true) {
            return self.forget(name);
        }
        let kind = Edit::kind(Work::Write { writes: vec![undo], expiry: None, if_absent: false });
        let operation = Operation::new(key, kind);
        loop {
            match (self.run_write)(operation.clone()).await {
                None => return,
                Some(Outcome::Edited(_)) => break,
                Some(Outcome::Failed(Failure::WrongType)) => {
                    tracing::warn!(
                        "dropped the elements of an undelivered pop, because their key now has another type"
                    );
                    break;
                }
                _ => sleep(RETRY_INTERVAL).await,
            }
        }
        self.put_back.fetch_add(1, Relaxed);
        self.forget(name);
    }

    /// Puts back the elements that earlier processes of this node have not delivered.
    pub(super) fn restore(self: &Arc<Self>) {
        if self.is_restored.swap(true, Relaxed) {
            return;
        }
        let scanned = self.replica.store().scan(Keyspace::Meta, PREFIX, None, &mut |name, entry| {
            if !name.starts_with(PREFIX) {
                return ControlFlow::Break(());
            }
            if let Some(popped) = decode(entry).filter(|_| !name.starts_with(self.prefix())) {
                spawn(self.clone().put_back(Bytes::copy_from_slice(name), popped));
            }
            ControlFlow::Continue(())
        });
        if let Err(error) = scanned {
            tracing::warn!(%error, "could not read the journal of undelivered pops; check this node's disk and restart it");
        }
    }
}
