//! The state that a [caller](super::Caller), such as a connection or a background task, keeps between its batches.

use super::ledger::Ticket;
use super::request::acks::AckLog;
use super::snapshot::Snapshot;
use super::transaction::open::Open;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// The state that all batches of a connection share, including those of its scripts.
#[derive(Default)]
pub struct CallerState {
    /// Which replicas have acknowledged the connection's writes.
    pub acks: AckLog,
    transaction: Mutex<Option<Arc<Open>>>,
    /// Lets plain commands avoid locking `transaction`.
    has_transaction: AtomicBool,
    snapshot: Mutex<Option<Arc<Snapshot>>>,
    ticket: Mutex<Option<Arc<Ticket>>>,
    writer: AtomicU64,
    is_background: AtomicBool,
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

    /// Sets the [ticket](CallerState::ticket).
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

    /// The connection's open transaction.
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
