//! Key counts by slot and database. Every write updates them, so that `DBSIZE` does not have to scan.
//!
//! A key counts while any of its siblings has a value. An expired key still counts until it is overwritten or
//! garbage-collected. [`crate::replica::Replica::count`] therefore scans the slots in which keys have expired since
//! they were last scanned, and no others.

use super::slot_counter::{Found, SlotCounter};
use crate::domain::key::{DATABASES, SLOTS, Slots, StorageKey};
use crate::domain::object::indexed::Indexed;
use crate::domain::object::record::Record;
use crate::domain::object::value::Metadata;
use crate::dynamo::scan::slot_ranges::SlotRanges;
use crate::replica::Replica;
use crate::storage::commit::paged::deltas::Skip;
use crate::storage::engine::Keyspace;
use crate::storage::error::StorageError;
use crate::util::codec::{self, Damaged, Reader, put_i64};
use bytes::Bytes;
use std::collections::HashSet;
use std::ops::ControlFlow;

impl Replica {
    /// The counters as bytes, for a file written at a clean stop: pairs of keys and expires as i64, by slot, then
    /// database; the tombstones, i64.
    pub fn counts_saved(&self) -> Vec<u8> {
        let mut out = Vec::new();
        for slot in 0..SLOTS {
            for database in 0..DATABASES {
                let cell = self.counts.slot_counter(slot, database);
                put_i64(&mut out, cell.map_or(0, SlotCounter::keys) as i64);
                put_i64(&mut out, cell.map_or(0, SlotCounter::expires) as i64);
            }
        }
        put_i64(&mut out, self.gc_candidates.tombstones());
        out
    }

    /// Takes the counters of a clean stop. A damaged or foreign file is an error: count instead.
    pub fn counts_restored(&self, saved: &[u8]) -> Result<(), Damaged> {
        let mut reader = Reader::new(saved);
        if saved.len() != usize::from(SLOTS) * usize::from(DATABASES) * 16 + 8 {
            return Err(codec::Damaged::Malformed("number of slots"));
        }
        for slot in 0..SLOTS {
            for database in 0..DATABASES {
                let (keys, expires) = (reader.i64()?, reader.i64()?);
                if keys > 0 || self.counts.slot_counter(slot, database).is_some() {
                    self.counts.made(database)[usize::from(slot)].restore(keys, expires);
                }
            }
        }
        self.gc_candidates.set_tombstones(reader.i64()?);
        reader.finish()
    }

    /// How many live keys of a database lie in some slots here. Looks at those of slots where some have expired lately or that are
    /// not counted yet, and at all as long as what was flushed is not purged yet: reads the disk.
    pub fn count(&self, slots: Slots, database: u8) -> Result<u64, StorageError> {
        self.count_at(slots, database, self.clock.now_ms())
    }

    /// [`Replica::count`] at some moment.
    pub(in crate::replica) fn count_at(&self, slots: Slots, database: u8, now_ms: u64) -> Result<u64, StorageError> {
        if self.flushes.is_pending(database) {
            return self.look(slots, database, now_ms);
        }
        let (cells, counted) = (self.counts.slot_counters(database), self.backfill.slots());
        let live = |slot: u16| match slot < counted {
            true => cells.get(usize::from(slot)).map_or(Some(0), |cell| cell.live(now_ms)),
            false => None,
        };
        let (mut total, mut slot) = (0, slots.first);
        while slot <= slots.last {
            let Some(count) = live(slot) else {
                let last = (slot..=slots.last).take_while(|slot| live(*slot).is_none()).last().unwrap_or(slot);
                total += self.look(Slots { first: slot, last }, database, now_ms)?;
                slot = last + 1;
                continue;
            };
            total += count;
            slot += 1;
        }
        Ok(total)
    }

    /// Counts the live keys of some slots one by one, and writes down what that says about the next time, and what has
    /// [expired](super::expired).
    pub(super) fn look(&self, slots: Slots, database: u8, now_ms: u64) -> Result<u64, StorageError> {
        let begun: Vec<_> = (slots.first..=slots.last)
            .map(|slot| self.counts.slot_counter(slot, database).map(SlotCounter::begin))
            .collect();
        let (is_flushing, counted) = (self.flushes.is_pending(database), self.backfill.slots());
        // Changed, and not to be seen yet.
        let uncommitted: HashSet<u16> = self.store.uncommitted_keys().into_iter().filter_map(slot_of).collect();
        let mut found = vec![Found::default(); begun.len()];
        let (from, to) = slots.range();
        self.store.scan_objects(&from, to.as_ref().map(|to| to.as_slice()), Skip::Indexed, &mut |key, value| {
            if let Some((key, object)) = self.scanned(database, key, value)
                && let Some(at_ms) = found[usize::from(key.token().slot() - slots.first)].add(&object, now_ms)
            {
                self.expired.found(key, at_ms, false);
            }
            ControlFlow::Continue(())
        })?;
        for ((slot, begun), found) in (slots.first..=slots.last).zip(begun).zip(&found) {
            if let (Some(cell), Some(begun)) = (self.counts.slot_counter(slot, database), begun)
                && !is_flushing
                && slot < counted
                && !uncommitted.contains(&slot)
            {
                cell.looked(begun, *found);
            }
        }
        Ok(found.iter().map(|found| found.live).sum())
    }

    /// What a scan has found, if that is of this database. Of a long collection that it has skipped, one member stands for all.
    pub(super) fn scanned(&self, database: u8, key: &[u8], value: Option<&[u8]>) -> Option<(StorageKey, Metadata)> {
        let key = StorageKey::from_bytes(Bytes::copy_from_slice(key)).filter(|key| key.database() == database)?;
        let part = |indexed: &Indexed| indexed.part(&[]).filter(|_| self.flushes.spares(database, indexed.lowest()));
        let mut head = match value {
            Some(value) => Record::decode(&Bytes::copy_from_slice(value)).ok()?.object.into_metadata(),
            None => match self.store.read_indexed(key.as_bytes(), part).ok()?.flatten() {
                Some(part) => part.into_metadata(),
                None => self.peek(&key).ok()?.into_metadata(),
            },
        };
        self.flushes.drop_flushed(database, &mut head);
        Some((key, head))
    }

    /// The slot, among those covered, of a key kept here; `dice` says which. `None`: no key is kept here, or they are not counted yet.
    pub fn slot_of_key(&self, database: u8, cover: &SlotRanges, dice: u64) -> Option<u16> {
        if self.is_backfilling() {
            return None;
        }
        let slots = || cover.runs().iter().flat_map(|run| run.first..=run.last);
        let keys = |slot: u16| self.counts.slot_counter(slot, database).map_or(0, SlotCounter::keys);
        let mut left = dice.checked_rem(slots().map(keys).sum())?;
        slots().find(|slot| {
            let here = keys(*slot);
            let found = left < here;
            left = left.saturating_sub(here);
            found
        })
    }

    /// The slot with which those from `from` on hold so many keys here; the last there is when they hold fewer. The first one, as
    /// long as nobody knows.
    pub fn slot_after(&self, database: u8, from: u16, keys: u64) -> u16 {
        if self.is_backfilling() {
            return from;
        }
        let mut left = keys;
        let cells = self.counts.slot_counters(database).iter().skip(usize::from(from));
        let found = (from..SLOTS).zip(cells).find(|(_, cell)| {
            left = left.saturating_sub(cell.keys());
            left == 0
        });
        found.map_or(SLOTS - 1, |(slot, _)| slot)
    }

    /// How many live keys of a database lie in a slot here, as [`Replica::count`].
    pub fn count_slot(&self, slot: u16, database: u8) -> Result<u64, StorageError> {
        self.store.commit_barrier()?;
        self.count(Slots { first: slot, last: slot }, database)
    }

    /// Up to `most` live keys of a database that lie in a slot here. Reads the disk.
    pub fn keys_of_slot(&self, slot: u16, database: u8, most: usize) -> Result<Vec<Bytes>, StorageError> {
        self.store.commit_barrier()?;
        let (from, to) = Slots { first: slot, last: slot }.range();
        let (now_ms, mut keys) = (self.clock.now_ms(), Vec::new());
        self.store.scan_objects(&from, to.as_ref().map(|to| to.as_slice()), Skip::Indexed, &mut |key, value| {
            if keys.len() >= most {
                return ControlFlow::Break(());
            }
            if let Some((key, object)) = self.scanned(database, key, value)
                && object.shown(now_ms).is_some()
            {
                keys.push(Bytes::copy_from_slice(key.user_key()));
            }
            ControlFlow::Continue(())
        })?;
        Ok(keys)
    }

    /// Whether this node holds any key, expired ones included. Reads the disk as long as that is not known.
    pub fn holds_data(&self) -> bool {
        let is_counted =
            || (0..DATABASES).any(|database| self.counts.slot_counters(database).iter().any(|cell| cell.keys() > 0));
        match self.is_backfilling() {
            // What is not committed, or cannot be read, may be a key.
            true => !self.store.uncommitted_keys().is_empty() || self.find_key().unwrap_or(true),
            false => is_counted(),
        }
    }

    /// Whether any record has a value.
    fn find_key(&self) -> Result<bool, StorageError> {
        let mut found = false;
        self.store.scan(Keyspace::Objects, &[], None, &mut |_, value| {
            found = Record::decode(&Bytes::copy_from_slice(value)).is_ok_and(|record| record.object.has_value());
            if found { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        Ok(found)
    }

    /// Keys and expiring keys of a database on this node, all its partitions together; expired ones included, and flushed
    /// ones until they are purged. Too few while [`Replica::is_backfilling`].
    pub fn keyspace(&self, database: u8) -> (u64, u64) {
        let cells = self.counts.slot_counters(database);
        (cells.iter().map(SlotCounter::keys).sum(), cells.iter().map(SlotCounter::expires).sum())
    }
}

fn slot_of(key: Bytes) -> Option<u16> {
    StorageKey::from_bytes(key).map(|key| key.token().slot())
}
