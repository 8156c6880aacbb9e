//! Reads the [due index](super::due_index), and the records that it names.

use super::due_index::{Consumer, EXPIRED, Entry, PAGE_ENTRIES, StoredPage};
use super::share::NEVER;
use crate::domain::key::StorageKey;
use crate::domain::object::record::is_large_collection;
use crate::replica::Replica;
use crate::runtime::env::spawn_blocking;
use crate::storage::engine::DerivedRequest;
use crate::storage::error::StorageError;
use bytes::Bytes;
use parking_lot::MutexGuard;
use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;

/// How many pages of reminders one step drops.
const DROPPED_PAGES_MAX: usize = 32;

/// The exclusive time limits for a consumer's ends of keys, deadlines of fields and reminders.
pub type DueBefore = [u64; 3];

/// Receives a key's record, or `None` for a large collection whose index is loaded.
type VisitDue<'a> = dyn FnMut(&StorageKey, Option<&Bytes>) -> Result<(), StorageError> + 'a;

impl Replica {
    /// Whether a consumer may have work. Does not read the disk.
    pub fn is_due(&self, consumer: Consumer, before: DueBefore) -> bool {
        let tally = self.summaries.tally.lock();
        consumer.cursors().into_iter().zip(before).any(|(cursor, to)| tally.due.is_due(cursor, to))
    }

    /// Whether any garbage may be waiting for the watermark.
    pub fn may_have_garbage(&self) -> bool {
        self.is_due(Consumer::Reaper, [NEVER; 3])
    }

    /// Has a consumer visit a key at the given time.
    pub fn remind(&self, consumer: Consumer, time: u64, key: &StorageKey) {
        self.summaries.tally.lock().due.remind(consumer, time, key.as_bytes());
    }

    /// Has a consumer start over with all expired keys. Until it does, writes leave it no reminders. Only the consumer's
    /// own task may call this.
    pub fn rewind(&self, consumer: Consumer) {
        let mut tally = self.summaries.tally.lock();
        consumer.cursors()[..2].iter().for_each(|cursor| tally.due.rewind(*cursor));
    }

    /// Rewinds a consumer that is not needed now, and drops some of its reminders.
    pub async fn rest(self: &Arc<Self>, consumer: Consumer) {
        self.rewind(consumer);
        if self.is_due(consumer, [0, 0, NEVER]) {
            let replica = self.clone();
            let has_more = move |_| replica.take_due(consumer, [0, 0, NEVER]).is_ok_and(|(_, has_more)| has_more);
            // What is left goes with the next call.
            let _ = spawn_blocking(move || (0..DROPPED_PAGES_MAX).all(has_more)).await;
        }
    }

    /// Takes a page of the keys that are due. Also returns whether there are more. Reads the disk.
    pub fn take_due(
        &self,
        consumer: Consumer,
        before: DueBefore,
    ) -> Result<(BTreeSet<StorageKey>, bool), StorageError> {
        let _reading = self.summaries.layers.read_recursive();
        let (mut keys, mut has_more) = (BTreeSet::new(), false);
        for (cursor, to) in consumer.cursors().into_iter().zip(before) {
            let (page, is_cut) =
                self.step(cursor, to).inspect_err(|_| keys.iter().for_each(|key| self.remind(consumer, 0, key)))?;
            keys.extend(page.iter().filter_map(Entry::key));
            has_more |= is_cut;
        }
        if !keys.is_empty() {
            // A write enters the index just before its record becomes visible.
            self.store.wait_for_edits();
        }
        Ok((keys, has_more))
    }

    /// Visits a page of the keys that are due, and returns whether there are more. No checkpoint begins meanwhile, so
    /// a crash cannot lose a reminder whose work is undone. Reads the disk.
    pub(in crate::replica) fn visit_due(
        &self,
        consumer: Consumer,
        before: DueBefore,
        visit: &mut VisitDue<'_>,
    ) -> Result<bool, StorageError> {
        let _reading = self.summaries.layers.read();
        let (keys, has_more) = self.take_due(consumer, before)?;
        self.visit_keys(consumer, &Vec::from_iter(keys), visit).map(|()| has_more)
    }

    /// Visits those of the keys that exist. After an error, the consumer is reminded of all of them.
    pub(in crate::replica) fn visit_keys(
        &self,
        consumer: Consumer,
        keys: &[StorageKey],
        visit: &mut VisitDue<'_>,
    ) -> Result<(), StorageError> {
        let visited = keys.iter().try_for_each(|key| {
            let mut record = self.store.get_without_deltas(key.as_bytes())?;
            if record.as_deref().is_some_and(is_large_collection) {
                self.store.load_index(key.as_bytes())?;
                if self.store.read_indexed(key.as_bytes(), |_| ())?.is_some() {
                    return visit(key, None);
                }
                record = self.store.get(key.as_bytes())?;
            }
            record.map_or(Ok(()), |record| visit(key, Some(&record)))
        });
        visited.inspect_err(|_| keys.iter().for_each(|key| self.remind(consumer, 0, key)))
    }

    /// Moves a cursor by one page. The caller holds the lock on the layers.
    pub(super) fn step(&self, cursor: usize, to: u64) -> Result<(BTreeSet<Entry>, bool), StorageError> {
        let from = self.summaries.tally.lock().due.wanted(cursor, to);
        let stored = from.map(|from| self.stored_page(&from, to)).transpose()?;
        let mut tally = self.summaries.tally.lock();
        let (entries, has_more) = tally.due.step(cursor, to, stored);
        for key in entries.iter().take_while(|_| cursor == EXPIRED).filter_map(Entry::key) {
            self.counts.made(key.database(), key.token().slot()).add(0, 0, 1);
        }
        Ok((entries, has_more))
    }

    fn stored_page(&self, from: &Entry, to: u64) -> Result<StoredPage, StorageError> {
        let mut page = StoredPage { entries: BTreeSet::new(), next: from.at(NEVER) };
        self.derived(DerivedRequest::Scan(&from.encode(), &from.at(NEVER).encode(), &mut |key, _| {
            match Entry::decode(key) {
                Some(entry) if entry.time >= to || page.entries.len() == PAGE_ENTRIES => {
                    page.next = entry;
                    return ControlFlow::Break(());
                }
                entry => page.entries.extend(entry),
            }
            ControlFlow::Continue(())
        }))?;
        Ok(page)
    }

    /// Whether [`Replica::count_expired`] may have work.
    pub fn has_uncounted_expiries(&self) -> bool {
        self.summaries.tally.lock().due.is_due(EXPIRED, self.clock.now_ms() + 1)
    }

    /// Brings the counts of expired keys up to date. They stay at that time until the guard is dropped. Reads the disk.
    pub fn count_expired(&self, now_ms: impl FnOnce() -> u64) -> Result<MutexGuard<'_, ()>, StorageError> {
        let counting = self.summaries.counting.lock();
        let (to, mut tally) = (now_ms().saturating_add(1), self.summaries.tally.lock());
        if tally.due.is_beyond(EXPIRED, to) {
            // The clock has moved back.
            tally.due.rewind(EXPIRED);
            self.counts.clear_expired();
        }
        let mut has_more = tally.due.is_due(EXPIRED, to);
        drop(tally);
        while has_more {
            // A count does not queue behind a checkpoint that is waiting for the reaper.
            let _reading = self.summaries.layers.read_recursive();
            has_more = self.step(EXPIRED, to)?.1;
        }
        Ok(counting)
    }

    /// The mean time to live of a database's local keys that expire, in milliseconds, or 0 if none does.
    pub fn mean_ttl_ms(&self, database: u8) -> u64 {
        let (now_ms, tally) = (self.clock.now_ms(), self.summaries.tally.lock());
        let [all, expired] = [&tally.due.ends, &tally.due.passed[EXPIRED]].map(|ends| ends[usize::from(database)]);
        let mean_ms = (all.sum_ms - expired.sum_ms).checked_div((all.count - expired.count).into());
        mean_ms.and_then(|at_ms| u64::try_from(at_ms).ok()).map_or(0, |at_ms| at_ms.saturating_sub(now_ms))
    }
}
