//! The keys of the large atomic batches that are being edited.
//!
//! No group may commit part of an atomic batch. A small batch guarantees this by blocking all groups while it is
//! edited. A large batch reserves its keys instead, so a group waits only if it contains one of those keys.

use super::paged::delta_chain::record_of;
use super::pending_writes::{EntryId, PendingWrites};
use bytes::Bytes;
use foldhash::HashSet;
use parking_lot::{Condvar, Mutex, MutexGuard};
use std::sync::Arc;

/// The entries of each finished atomic batch that no group has taken yet.
type AtomicBatches = Vec<Vec<EntryId>>;

/// The reserved keys. They change only while the list of atomic batches is locked.
#[derive(Default)]
pub(super) struct Reservations {
    keys: Mutex<Vec<Arc<HashSet<Bytes>>>>,
    ended: Condvar,
}

/// A guard that reserves keys until it is dropped.
pub(super) struct Reservation<'a> {
    all: &'a Reservations,
    batches: &'a Mutex<AtomicBatches>,
    keys: Arc<HashSet<Bytes>>,
}

impl Reservations {
    pub(super) fn reserve<'a>(&'a self, batches: &'a Mutex<AtomicBatches>, keys: HashSet<Bytes>) -> Reservation<'a> {
        let (keys, _not_gathering) = (Arc::new(keys), batches.lock());
        self.keys.lock().push(keys.clone());
        Reservation { all: self, batches, keys }
    }

    /// Waits until no reserved key is in a group, or in an atomic batch that the group might have to take.
    pub(super) fn wait<'a>(
        &self,
        batches: &mut MutexGuard<'_, AtomicBatches>,
        pending: &PendingWrites,
        group: impl Iterator<Item = &'a EntryId> + Clone,
    ) {
        self.ended.wait_while(batches, |batches| {
            self.keys.lock().iter().any(|keys| {
                let entries = group.clone().copied().chain(batches.iter().flatten().copied());
                let mut writes = entries.filter_map(|entry| pending.peek(entry));
                writes.any(|write| keys.contains(record_of(write.key()).unwrap_or(write.key())))
            })
        });
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        let _not_gathering = self.batches.lock();
        self.all.keys.lock().retain(|keys| !Arc::ptr_eq(keys, &self.keys));
        self.all.ended.notify_all();
    }
}
