//! The state that a [caller](super::Caller), such as a connection or a background task, keeps between its batches.

use super::ledger::Ticket;
use super::pubsub::{PubSub, Received};
use super::request::acks::AckLog;
use super::request::shared_batch::Backoff;
use super::request::waits::WaitTally;
use super::snapshot::Snapshot;
use super::transaction::open::Open;
use crate::domain::causality::NodeId;
use crate::dynamo::message::publish::{MessageId, Published, Sender};
use crate::dynamo::message::transaction::RequestId;
use crate::dynamo::message_order::Marks;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tokio::sync::oneshot;

/// The state that all batches of a connection share, including those of its scripts.
#[derive(Default)]
pub struct CallerState {
    /// Which replicas have acknowledged the connection's writes.
    pub acks: AckLog,
    /// The waits that the connection has yet to report to the slow log.
    pub waits: WaitTally,
    /// Keeps the connection's reads out of shared batches while they find large or locked values.
    pub(super) shared_reads: Backoff,
    /// Whether the script of an aborted `EXEC` has tried to write a stream. The next attempt then declares that.
    pub(super) has_found_stream: AtomicBool,
    /// Whether the last transaction was confined to the home nodes of its declared keys, and has not committed. The
    /// next attempt then locks its keys at majorities, and does not share a group with unrelated transactions.
    pub needs_locks: AtomicBool,
    transaction: Mutex<Option<Arc<Open>>>,
    /// Lets plain commands avoid locking `transaction`.
    has_transaction: AtomicBool,
    snapshot: Mutex<Option<Arc<Snapshot>>>,
    ticket: Mutex<Option<Arc<Ticket>>>,
    writer: AtomicU64,
    is_background: AtomicBool,
    /// The latest messages that this node has sent for the connection.
    marks: Mutex<Marks>,
}

impl CallerState {
    /// The snapshot that the connection's backup reads use.
    pub fn snapshot(&self) -> Option<Arc<Snapshot>> {
        self.snapshot.lock().clone()
    }

    /// Directs the connection's backup reads at a snapshot, or at the live data.
    pub fn set_snapshot(&self, snapshot: Option<Arc<Snapshot>>) {
        *self.snapshot.lock() = snapshot;
    }

    /// Identifies the forwarded request to which the connection's transactions belong.
    pub fn ticket(&self) -> Option<Arc<Ticket>> {
        self.ticket.lock().clone()
    }

    /// Whether this node has declined the forwarded request, which its origin will then run elsewhere.
    pub fn has_declined(&self) -> bool {
        self.ticket().is_some_and(|ticket| ticket.is_declined.load(Ordering::Relaxed))
    }

    pub fn set_ticket(&self, ticket: Option<Arc<Ticket>>) {
        *self.ticket.lock() = ticket;
    }

    /// Marks the connection as background work.
    pub fn set_background(&self) {
        self.is_background.store(true, Ordering::Relaxed);
    }

    /// Whether the throttle ignores the connection's latency.
    pub fn is_background(&self) -> bool {
        self.is_background.load(Ordering::Relaxed)
    }

    /// The ID that identifies the connection's changes to this node's listener; 0 unless it was set.
    #[inline]
    pub fn writer(&self) -> u64 {
        self.writer.load(Ordering::Relaxed)
    }

    /// Sets the [writer](CallerState::writer). The writes of a connection that has one are not combined with those of
    /// others.
    pub fn set_writer(&self, writer: u64) {
        self.writer.store(writer, Ordering::Relaxed);
    }

    /// Publishes a message of the connection at once.
    pub fn publish(&self, pubsub: &Arc<PubSub>, published: &Published) -> Received {
        pubsub.publish(published, None, &mut self.marks.lock())
    }

    /// Publishes a message of the connection. A transaction keeps it until it has committed.
    pub fn publish_after_commit(&self, pubsub: &Arc<PubSub>, published: Published) -> Received {
        let Some(open) = self.transaction() else {
            return self.publish(pubsub, &published);
        };
        let (report, sent) = oneshot::channel();
        open.hold_back(published, report);
        Box::pin(async move { if let Ok(received) = sent.await { received.await } else { 0 } })
    }

    /// Publishes the messages that an executor has returned, or those in the record of the request `recorded`.
    pub fn publish_relayed(&self, pubsub: &Arc<PubSub>, messages: &[Published], recorded: Option<RequestId>) {
        for (position, published) in (0..).zip(messages) {
            let copy = recorded.map(|request| (MessageId::of(request, position), Sender::Origin));
            drop(pubsub.publish(published, copy, &mut self.marks.lock()));
        }
    }

    /// Waits until the messages of another node cannot overtake those that this node has sent for the connection.
    pub async fn flush_messages(&self, pubsub: &Arc<PubSub>, node: NodeId) {
        let awaited = pubsub.awaited_before(node, &mut self.marks.lock());
        if !awaited.is_empty() {
            Box::pin(pubsub.delivered(&awaited)).await;
        }
    }

    #[inline]
    pub fn transaction(&self) -> Option<Arc<Open>> {
        if self.has_transaction.load(Ordering::Relaxed) { self.transaction.lock().clone() } else { None }
    }

    pub(super) fn set_transaction(&self, open: Option<Arc<Open>>) {
        self.has_transaction.store(open.is_some(), Ordering::Relaxed);
        *self.transaction.lock() = open;
    }

    /// Creates a caller whose operations run in the given transaction. They fail once the transaction has ended.
    pub fn within(open: Arc<Open>) -> CallerState {
        let state = CallerState::default();
        state.set_transaction(Some(open));
        state
    }
}
