//! Tracks the keys whose newest value is not fsynced yet, so that no reply shows a write that a power failure could
//! take back.
//!
//! Under [`Fsync::Always`](super::settings::Fsync::Always), a batch [marks](Marks) each key before its change becomes
//! visible. A reader looks the key up after it has read it, and waits for the batch that it finds ([`UnsyncedReads`]).
//!
//! # Invariants
//! - A key has no mark only if its newest value is fsynced.
//! - A batch commits the newest value of its keys, so it is enough to wait for the last batch that has marked a key.
//! - After a failed fsync, the marks stay until a later one succeeds. Readers of those keys get an error meanwhile.

use std::collections::hash_map::Entry;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use foldhash::HashMap;
use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::sync::Notify;
use xxhash_rust::xxh3::xxh3_64;

/// Enough stripes that a few threads rarely contend.
const STRIPES: usize = 16;

/// The error for a read of a write that has not reached the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the latest write of this data could not be saved to the disk")]
pub struct NotSynced;

/// The outcome of one batch's fsync.
#[derive(Default)]
struct Ticket {
    outcome: OnceLock<Result<(), NotSynced>>,
    ended: Notify,
}

type Tickets = SmallVec<[Arc<Ticket>; 1]>;

/// The batches that have changed each key and are not durable yet, oldest first, by the key's hash.
#[derive(Default)]
pub(super) struct UnsyncedKeys {
    stripes: [Mutex<HashMap<u64, Tickets>>; STRIPES],
    /// The number of [`Marks`]. Readers need no lock while it is zero.
    batches: AtomicUsize,
}

impl UnsyncedKeys {
    fn stripe(&self, hash: u64) -> &Mutex<HashMap<u64, Tickets>> {
        &self.stripes[hash as usize % STRIPES]
    }

    /// Adds the latest change of a key to `reads`, unless it is fsynced.
    #[inline]
    pub(super) fn note_read(&self, reads: &mut UnsyncedReads, key: &[u8]) {
        if self.batches.load(Ordering::Acquire) > 0 {
            let hash = xxh3_64(key);
            reads.add_last(self.stripe(hash).lock().get(&hash));
        }
    }

    /// The latest changes of all keys that are not fsynced.
    pub(super) fn all(&self) -> UnsyncedReads {
        let mut reads = UnsyncedReads::default();
        for stripe in &self.stripes {
            stripe.lock().values().for_each(|tickets| reads.add_last(Some(tickets)));
        }
        reads
    }
}

/// The keys that one batch has changed. Dropping it removes the marks, and fails the readers that are still waiting.
pub(super) struct Marks {
    keys: Arc<UnsyncedKeys>,
    ticket: Arc<Ticket>,
    hashes: SmallVec<[u64; 2]>,
}

impl Marks {
    pub(super) fn new(keys: &Arc<UnsyncedKeys>) -> Marks {
        keys.batches.fetch_add(1, Ordering::AcqRel);
        Marks { keys: keys.clone(), ticket: Arc::default(), hashes: SmallVec::new() }
    }

    /// Marks a key. The caller holds the key's lock, and has not made its change visible yet.
    pub(super) fn add(&mut self, key: &[u8]) {
        let hash = xxh3_64(key);
        let mut stripe = self.keys.stripe(hash).lock();
        let tickets = stripe.entry(hash).or_default();
        if !tickets.last().is_some_and(|last| Arc::ptr_eq(last, &self.ticket)) {
            tickets.push(self.ticket.clone());
            self.hashes.push(hash);
        }
    }

    /// Wakes the readers. Only the first call has an effect.
    pub(super) fn end(&self, outcome: Result<(), NotSynced>) {
        if self.ticket.outcome.set(outcome).is_ok() {
            self.ticket.ended.notify_waiters();
        }
    }
}

impl Drop for Marks {
    fn drop(&mut self) {
        for hash in &self.hashes {
            if let Entry::Occupied(mut tickets) = self.keys.stripe(*hash).lock().entry(*hash) {
                tickets.get_mut().retain(|ticket| !Arc::ptr_eq(ticket, &self.ticket));
                if tickets.get().is_empty() {
                    tickets.remove();
                }
            }
        }
        self.keys.batches.fetch_sub(1, Ordering::AcqRel);
        self.end(Err(NotSynced));
    }
}

/// The writes that a caller may have read before their fsync.
#[derive(Clone, Default)]
pub struct UnsyncedReads(Tickets);

impl UnsyncedReads {
    fn add_last(&mut self, tickets: Option<&Tickets>) {
        if let Some(ticket) = tickets.and_then(|tickets| tickets.last())
            && !self.0.last().is_some_and(|last| Arc::ptr_eq(last, ticket))
        {
            self.0.push(ticket.clone());
        }
    }

    /// Leaves out the writes of one batch.
    pub(super) fn remove(&mut self, marks: &Marks) {
        self.0.retain(|ticket| !Arc::ptr_eq(ticket, &marks.ticket));
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The result of [`UnsyncedReads::synced`], or `None` if it would wait.
    pub fn outcome(&self) -> Option<Result<(), NotSynced>> {
        self.0.iter().map(|ticket| ticket.outcome.get().copied()).collect()
    }

    /// Waits until the writes are on disk, for as long as the disk takes.
    pub async fn synced(&self) -> Result<(), NotSynced> {
        for ticket in &self.0 {
            let ended = ticket.ended.notified();
            if ticket.outcome.get().is_none() {
                ended.await;
            }
            (*ticket.outcome.get().expect("readers are woken after the outcome is set"))?;
        }
        Ok(())
    }
}
