//! Online backfill of the data that is derived from the records: key counts, Merkle trees and the due index.
//!
//! Without a checkpoint, or after a failed commit, these summaries are unknown. A background scan reads all records once,
//! in key order, while the node serves clients. [`Frontier`] decides which concurrent changes are applied to them.
//!
//! # Contract
//! - The summaries are correct for every slot that the scan has passed ([`Replica::is_counted`]), and unknown for the
//!   others. A caller that needs those reads the keys, waits ([`Replica::counted`]), or asks another node.
//! - The scan takes no pauses while any caller is waiting for it.
//! - The backfill can be restarted at any time. A crash restarts it and has no other cost.
//!
//! [`Frontier`]: super::frontier::Frontier

pub(in crate::replica) mod state;

use super::share::{Change, Share};
use super::tally::Tally;
use crate::domain::key::{SLOTS, Slots, StorageKey};
use crate::domain::object::Object;
use crate::domain::object::record::Record;
use crate::domain::object::value::Held;
use crate::replica::Replica;
use crate::storage::commit::paged::deltas::Skip;
use crate::storage::error::StorageError;
use crate::util::simulated::is_simulated;
use bytes::Bytes;
use parking_lot::MutexGuard;
use state::token_of;
use std::collections::HashSet;
use std::ops::ControlFlow;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// A page ends after this many bytes of records.
const PAGE_BYTES: usize = 1 << 20;

/// The number of keys in a page. A simulation uses few, so that a node can crash between pages.
fn page_keys() -> usize {
    if is_simulated() { 8 } else { 4096 }
}

/// A caller stops waiting for the backfill if no page is read for this long.
const PAGE_TIME_MAX: Duration = Duration::from_secs(5);

/// A guard that a waiting caller holds to make the scan run without pauses.
struct UrgencyGuard<'a>(&'a watch::Sender<usize>);

impl Drop for UrgencyGuard<'_> {
    fn drop(&mut self) {
        self.0.send_modify(|waiting| *waiting -= 1);
    }
}

impl Replica {
    /// Invalidates the summaries and starts a new backfill. Returns at once, without calling the store.
    pub fn begin_backfill(&self) {
        let mut frontier = self.backfill.frontier.lock();
        frontier.begin();
        self.backfill.stale.store(true, Ordering::Release);
        self.backfill.counted.store(0, Ordering::Release);
        self.backfill.keys.store(0, Ordering::Relaxed);
        self.backfill.running.send_replace(true);
    }

    /// Whether a backfill is running, so that the summaries of some slots are unknown.
    pub fn is_backfilling(&self) -> bool {
        self.backfill.is_running()
    }

    /// Whether the records of these slots are counted.
    pub fn is_counted(&self, slots: Slots) -> bool {
        slots.last < self.backfill.slots()
    }

    /// Returns the backfill's progress as a percentage, and the number of keys counted.
    pub fn backfilled(&self) -> (u8, u64) {
        let percent = u32::from(self.backfill.slots()) * 100 / u32::from(SLOTS);
        (percent as u8, self.backfill.keys.load(Ordering::Relaxed))
    }

    /// How many slots are not counted yet.
    pub fn slots_to_count(&self) -> u16 {
        SLOTS - self.backfill.slots().min(SLOTS)
    }

    /// Waits for the backfill, which runs without pauses meanwhile. Returns false if it stops making progress, because
    /// the disk has stalled, cannot be read, or fails commits, each of which restarts the backfill.
    pub async fn counted(&self) -> bool {
        if !self.is_backfilling() {
            return true;
        }
        self.backfill.hurried.send_modify(|waiting| *waiting += 1);
        let _hurry = UrgencyGuard(&self.backfill.hurried);
        let pages = || self.backfill.pages.load(Ordering::Relaxed);
        loop {
            let (before, mut running) = (pages(), self.backfill.running.subscribe());
            let failures = self.store.object_failures();
            // The sender lives in `self`, so waiting cannot fail.
            let ended = timeout(PAGE_TIME_MAX, running.wait_for(|running| !running)).await.is_ok();
            if ended || pages() == before || self.store.object_failures() != failures {
                return ended;
            }
        }
    }

    /// Waits until a backfill is needed.
    pub async fn to_backfill(&self) {
        drop(self.backfill.running.subscribe().wait_for(|running| *running).await);
    }

    /// Returns once some caller is waiting for the backfill to finish.
    pub async fn backfill_hurried(&self) {
        drop(self.backfill.hurried.subscribe().wait_for(|waiting| *waiting > 0).await);
    }

    /// Counts all records at once. Reads the whole store.
    pub fn count_all(&self) -> Result<(), StorageError> {
        self.begin_backfill();
        while self.backfill_page()?.is_some() {}
        Ok(())
    }

    /// Counts the next page of records. Returns the number of bytes read, or `None` if the backfill is complete. After
    /// an error, the next call rereads the page. Reads the disk.
    pub fn backfill_page(&self) -> Result<Option<u64>, StorageError> {
        let mut span = self.backfill.reading.lock();
        self.reset_if_stale(&span);
        let (pass, from, to) = {
            let mut frontier = self.backfill.frontier.lock();
            if self.backfill.stale.load(Ordering::Acquire) {
                return Ok(Some(0));
            }
            let Some(from) = frontier.next().cloned() else { return Ok(None) };
            let to = token_of(&from).0.checked_add(*span).map(|to| Bytes::copy_from_slice(&to.to_be_bytes()));
            frontier.open(to.clone());
            (frontier.pass(), from, to)
        };
        let mut page = Page::new(self);
        let end = page.read(&from, to.as_deref())?;
        let Page { found, bytes, .. } = page;
        *span = match &end {
            Some(end) => (token_of(end).0 - token_of(&from).0).max(1).saturating_mul(2),
            None => span.saturating_mul(2),
        };
        self.backfill.pages.fetch_add(1, Ordering::Relaxed);
        // A key's share must enter the index before its next change does.
        let mut tally = self.summaries.tally.lock();
        let read = self.backfill.frontier.lock().close(pass, end.or(to), found);
        if let Some(read) = read {
            self.backfill.keys.fetch_add(read.found.len() as u64, Ordering::Relaxed);
            for (key, share) in &read.found {
                if let Some(key) = StorageKey::from_bytes(key.clone()) {
                    self.apply_change(&mut tally, &Change::new(&key, &Share::default(), share));
                }
            }
            self.backfill.publish(&read);
        }
        Ok(Some(bytes))
    }

    /// Empties the summaries if a new backfill has begun.
    pub(super) fn reset_if_stale(&self, _reading: &MutexGuard<'_, u64>) {
        if self.backfill.stale.load(Ordering::Acquire) {
            let _moving = self.summaries.layers.write();
            let mut tally = self.summaries.tally.lock();
            self.backfill.stale.store(false, Ordering::Release);
            let (due, has_lost_expiries) = tally.due.for_recount();
            self.expired.has_lost.fetch_or(has_lost_expiries, Ordering::Relaxed);
            *tally = Tally { last_note: tally.last_note, due, ..Tally::default() };
            self.counts.clear();
            self.trees.clear();
            self.gc_candidates.set_tombstones(0);
        }
    }

    /// Starts a backfill if a commit has failed, because the summaries include its writes.
    pub(in crate::replica) fn recount_after_failure(&self) {
        let (mut recounted, failures) = (self.failures_recounted.lock(), self.store.object_failures());
        if std::mem::replace(&mut *recounted, failures) < failures {
            self.begin_backfill();
        }
    }
}

/// A page that is being read.
pub(super) struct Page<'a> {
    replica: &'a Replica,
    pub found: Vec<(Bytes, Share)>,
    pub bytes: u64,
}

impl Page<'_> {
    pub fn new(replica: &Replica) -> Page<'_> {
        Page { replica, found: Vec::new(), bytes: 0 }
    }

    /// Reads the page. Returns the first key that did not fit, or `None` if all of them did.
    pub fn read(&mut self, from: &[u8], to: Option<&[u8]>) -> Result<Option<Bytes>, StorageError> {
        // These keys changed before the page was opened, but a scan may not see them yet.
        let uncommitted: HashSet<Bytes> = self.replica.store.changed_keys(from, to).into_iter().collect();
        for key in &uncommitted {
            self.read_key(key)?;
        }
        let (mut end, mut looked, mut bytes) = (None, 0, 0);
        let mut result = Ok(());
        self.replica.store.scan_objects(from, to, Skip::Slow, &mut |key, record| {
            if looked >= page_keys() || bytes >= PAGE_BYTES {
                end = Some(Bytes::copy_from_slice(key));
                return ControlFlow::Break(());
            }
            (looked, bytes) = (looked + 1, bytes + key.len() + record.map_or(0, <[u8]>::len));
            if uncommitted.is_empty() || !uncommitted.contains(key) {
                match record {
                    Some(record) => self.take(key, &Bytes::copy_from_slice(record)),
                    None => result = self.read_key(key).map(|read| bytes += read),
                }
            }
            if result.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        result?;
        self.bytes += bytes as u64;
        Ok(end)
    }

    /// Counts the newest version of a key, and returns its size. A large collection is read one page at a time.
    fn read_key(&mut self, name: &[u8]) -> Result<usize, StorageError> {
        if let Some(key) = StorageKey::from_bytes(Bytes::copy_from_slice(name))
            && let Some(snapshot) = self.replica.lend(&key)
            && let Some(sample) = snapshot.sample()
        {
            self.count(&key, &sample, Share::of_index(&key, &snapshot));
            return Ok(snapshot.bytes());
        }
        let record = self.replica.store.get(name)?;
        Ok(record.inspect(|record| self.take(name, record)).map_or(0, |record| record.len()))
    }

    /// A damaged record counts as absent.
    fn take(&mut self, key: &[u8], record: &Bytes) {
        let Some(key) = StorageKey::from_bytes(Bytes::copy_from_slice(key)) else { return };
        let Ok(Record { object, .. }) = Record::decode(record) else {
            return self.replica.counts.omits_damaged.store(true, Ordering::Relaxed);
        };
        self.count(&key, &object, Share::of(&key, &object));
    }

    fn count(&mut self, key: &StorageKey, object: &Object<Held>, share: Share) {
        let replica = self.replica;
        replica.flushes.seen.note(key.database(), object, replica.tag);
        self.found.push((Bytes::copy_from_slice(key.as_bytes()), share));
    }
}
