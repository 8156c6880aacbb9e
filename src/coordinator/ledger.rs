//! The driver of the [ledger](crate::dynamo::ledger) at a target or an acceptor.
//!
//! Records are kept only in memory, because a report says how far back it is complete. Fences are fsynced, because a
//! paused target can outlast a restart of this node.
//!
//! # Format
//! The `Meta` keyspace holds the streams and their highest fenced numbers under `fences`, encoded with postcard.

use super::peers::Peers;
use crate::domain::causality::NodeTag;
use crate::dynamo::ledger::{Absent, Attempt, Ledger, REPLY_BYTES_MAX};
use crate::dynamo::message::failover::{IN_DOUBT, Report, Request, take_trailer};
use crate::dynamo::message::forward::answer_body;
use crate::dynamo::message::operation::{Operation, Outcome};
use crate::dynamo::message::transaction::{Record, RequestId, decode, encode};
use crate::replica::Replica;
use crate::storage::commit::batch::Batch;
use crate::storage::engine::Keyspace;
use crate::storage::error::StorageError;
use crate::util::codec::Damaged;
use bytes::Bytes;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use tokio::time::Instant;

const FENCES: &[u8] = b"fences";

/// The most memory that records may take. They pile up only while an origin waits for a much older request.
const BYTES_MAX: usize = 8 << 20;

/// Identifies a forwarded batch or transaction at its target.
pub struct Ticket {
    pub(super) origin: NodeTag,
    /// The ID of the first operation. The others have consecutive numbers.
    pub id: RequestId,
    /// Set if a transaction could not start here, so that its origin should run it.
    pub is_declined: AtomicBool,
    /// The nodes that the origin will not ask about the request.
    absent: Absent,
    is_in_doubt: AtomicBool,
}

impl Ticket {
    /// Removes the ticket from the end of a request.
    pub(super) fn take(origin: NodeTag, body: &mut Bytes) -> Result<Arc<Ticket>, Damaged> {
        let (id, absent) = take_trailer(body).map(|id| (id, Absent::new())).or_else(|_| take_trailer(body))?;
        Ok(Arc::new(Ticket { origin, id, absent, is_declined: false.into(), is_in_doubt: false.into() }))
    }

    /// Whether the origin would find the request's record at any of these acceptors.
    pub(super) fn may_be_recorded_at(&self, mut acceptors: impl Iterator<Item = NodeTag>) -> bool {
        self.absent.is_empty() || !acceptors.any(|node| self.absent.contains(&node))
    }

    /// Records that this node could not find out whether a write of the request has taken effect.
    pub(super) fn set_in_doubt(&self) {
        self.is_in_doubt.store(true, Relaxed);
    }

    pub(super) fn is_in_doubt(&self) -> bool {
        self.is_in_doubt.load(Relaxed)
    }

    /// Marks a response if the origin should ask the other nodes about the request.
    pub(super) fn mark(&self, response: &mut Vec<u8>) {
        if self.is_in_doubt() && !response.is_empty() {
            response.insert(0, IN_DOUBT);
        }
    }

    /// The ID of an operation, unless it is a read.
    pub(super) fn id_of(&self, Operation { kind, local, .. }: &Operation) -> Option<RequestId> {
        (!kind.is_read()).then(|| RequestId { number: self.id.number + u64::from(local.position), ..self.id })
    }

    /// Asks the origin for permission to write without a record. Returns false if it has stopped waiting.
    pub(super) async fn claim(&self, peers: &Peers) -> bool {
        let view = peers.view();
        let Some(link) = view.node_of_tag(self.origin).and_then(|node| node.link.as_ref()) else {
            return false;
        };
        let response = link.ask(Request::Claim(self.id).body(), peers.request_timeout()).await;
        response.is_ok_and(|body| decode(&body) == Some(true))
    }
}

/// The record of a plain write.
pub(super) fn record(id: RequestId, outcome: &Outcome) -> Record {
    let fits = outcome.bytes() <= REPLY_BYTES_MAX as u64;
    Record { id, reply: fits.then(|| answer_body(std::slice::from_ref(outcome)).into()) }
}

pub struct SharedLedger {
    replica: Arc<Replica>,
    /// The ledger, and since when it has kept all records.
    state: Mutex<(Ledger, Instant)>,
    /// The fences that are on disk. The lock is held while they are saved.
    saved: tokio::sync::Mutex<Vec<(u64, u64)>>,
    /// The fences that were on disk when this node started.
    restored: OnceLock<Vec<(u64, u64)>>,
}

impl SharedLedger {
    pub(super) fn new(replica: Arc<Replica>) -> Arc<SharedLedger> {
        let state = Mutex::new((Ledger::default(), Instant::now()));
        Arc::new(SharedLedger { replica, state, saved: Default::default(), restored: OnceLock::new() })
    }

    /// Restores the fences from before a restart.
    pub(super) fn restore(&self) -> Result<(), StorageError> {
        let saved = self.replica.store().get_other(Keyspace::Meta, FENCES)?;
        let fences: Vec<(u64, u64)> = saved.and_then(|saved| decode(&saved)).unwrap_or_default();
        self.restored.get_or_init(|| fences).iter().for_each(|(stream, number)| self.lock().fence(*stream, *number));
        Ok(())
    }

    /// Calls [`Ledger::abstain`], unless a request was fenced here before this node started. The fence's fsync has then
    /// saved any write with its record, so this node has lost nothing and can refuse the draft.
    pub(super) fn abstain(&self, records: &[Record]) -> bool {
        let covers = |(stream, number): &(u64, u64), id: RequestId| *stream == id.stream && *number >= id.number;
        let mut fences = self.restored.get().into_iter().flatten();
        !fences.any(|fence| records.iter().any(|record| covers(fence, record.id))) && self.with_room().abstain(records)
    }

    pub(super) fn lock(&self) -> MappedMutexGuard<'_, Ledger> {
        MutexGuard::map(self.state.lock(), |state| &mut state.0)
    }

    /// Locks the ledger for new records, and keeps them within their memory limit.
    fn with_room(&self) -> MappedMutexGuard<'_, Ledger> {
        MutexGuard::map(self.state.lock(), |(ledger, complete_since)| {
            if ledger.bytes() > BYTES_MAX {
                ledger.forget_records();
                *complete_since = Instant::now();
            }
            ledger
        })
    }

    pub(super) fn admit(&self, records: &[Record], attempt: Attempt) -> Result<(), RequestId> {
        if records.is_empty() { Ok(()) } else { self.with_room().admit(records, attempt) }
    }

    pub(super) fn end_draft(&self, records: &[Record], has_run: Option<bool>) {
        if !records.is_empty() {
            self.lock().end_draft(records, has_run);
        }
    }

    /// Fences a stream, and reports its records. Returns `None` if the fence could not be saved. The caller has to bound
    /// the wait for the disk.
    pub(super) async fn fence(&self, last: RequestId) -> Option<Report> {
        self.lock().fence(last.stream, last.number);
        let mut saved = self.saved.lock().await;
        if !saved.iter().any(|(stream, number)| *stream == last.stream && *number >= last.number) {
            let fences = self.lock().fences();
            let (mut batch, encoded) = (Batch::new(), encode(&fences).into());
            self.replica.store().put_meta(&mut batch, Keyspace::Meta, Bytes::from_static(FENCES), Some(encoded));
            self.replica.commit(batch, true).await.ok()?;
            *saved = fences;
        }
        let (ledger, complete_since) = &*self.state.lock();
        Some(Report { complete_for: complete_since.elapsed(), fates: ledger.fates(last) })
    }
}
