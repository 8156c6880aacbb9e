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
use std::sync::atomic::{Ordering, fence};

/// A scan reads through up to this many empty slots, which limits the number of its seeks.
const GAP_SLOTS_MAX: u16 = 16;

impl Replica {
    /// Encodes the counters for a clean shutdown: the numbers of keys and of expiring keys, ordered by slot and then by
    /// database, followed by the number of tombstones. Each is an i64. The number of expiring keys is -1 if only hash
    /// fields expire.
    pub fn counts_saved(&self) -> Vec<u8> {
        let mut out = Vec::new();
        for slot in 0..SLOTS {
            for database in 0..DATABASES {
                let cell = self.counts.slot_counter(slot, database);
                put_i64(&mut out, cell.map_or(0, SlotCounter::keys) as i64);
                let expires =
                    |cell: &SlotCounter| if cell.has_only_field_deadlines() { -1 } else { cell.expires() as i64 };
                put_i64(&mut out, cell.map_or(0, expires));
            }
        }
        put_i64(&mut out, self.gc_candidates.tombstones());
        out
    }

    /// Restores the counters saved at a clean shutdown. If the file is damaged or has another format, this fails and
    /// the caller must recount.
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

    /// Counts a database's live local keys in the given slots. Scans the disk for slots in which keys have recently
    /// expired or that the backfill has not reached, and for all slots while a purge is pending.
    pub fn count(&self, slots: Slots, database: u8) -> Result<u64, StorageError> {
        self.count_at(slots, database, self.clock.now_ms())
    }

    /// Like [`Replica::count`], at the time `now_ms`.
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

    /// Counts the live keys in the given slots by scanning them. Caches the result in the slot counters, and records
    /// the keys that have [expired](super::expired).
    pub(super) fn look(&self, slots: Slots, database: u8, now_ms: u64) -> Result<u64, StorageError> {
        let begun: Vec<_> = (slots.first..=slots.last)
            .map(|slot| self.counts.slot_counter(slot, database).map(SlotCounter::begin))
            .collect();
        let (is_flushing, counted) = (self.flushes.is_pending(database), self.backfill.slots());
        // These slots have changes that the scan cannot see yet.
        let uncommitted: HashSet<u16> = self.store.uncommitted_keys().into_iter().filter_map(slot_of).collect();
        let mut found = vec![Found::default(); begun.len()];
        let (from, to) = slots.range();
        self.store.scan_objects(&from, to.as_ref().map(|to| to.as_slice()), Skip::Indexed, &mut |key, value| {
            if let Some((key, object)) = self.scanned(database, key, value) {
                let found = &mut found[usize::from(key.token().slot() - slots.first)];
                if let Some(at_ms) = found.add(&object, now_ms) {
                    self.expired.found(key, &object, at_ms, false);
                } else if object.has_members() {
                    let from_index = || {
                        self.store
                            .read_indexed(key.as_bytes(), |index| index.nearest_sibling_deadlines(now_ms))
                            .ok()
                            .flatten()
                    };
                    let nearest =
                        value.is_none().then(from_index).flatten().unwrap_or_else(|| object.nearest_deadlines(now_ms));
                    if let Some(next_ms) = nearest.next {
                        found.soonest_ms = found.soonest_ms.min(next_ms);
                        self.counts.has_field_deadlines.store(true, Ordering::Relaxed);
                    }
                    self.expired.found_fields(&key, nearest);
                }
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

    /// Decodes a scanned record if it belongs to `database`. A large collection that the scan skipped is represented by
    /// one member.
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

    /// Uses the random number `dice` to pick a local key within `cover`, and returns its slot. Returns `None` if there
    /// are no such keys, or during a backfill.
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

    /// Returns the slot at which the number of local keys, counted from slot `from`, reaches `keys`. Returns the last
    /// slot if there are fewer keys, and `from` during a backfill.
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

    /// Narrows slot ranges to the parts in which a database has keys here, including expired ones. Returns `None` if the
    /// counts may be too low.
    pub(in crate::replica) fn occupied_slots(&self, database: u8, ranges: &[Slots]) -> Option<Vec<Slots>> {
        let version = self.counts_version()?;
        let (counters, mut occupied) = (self.counts.slot_counters(database), Vec::<Slots>::new());
        for range in ranges {
            let slots = (range.first..=range.last).zip(counters.iter().skip(range.first.into()));
            for (slot, _) in slots.filter(|(_, counter)| counter.keys() > 0) {
                match occupied.last_mut() {
                    Some(run) if run.last >= range.first && slot - run.last - 1 <= GAP_SLOTS_MAX => run.last = slot,
                    _ => occupied.push(Slots { first: slot, last: slot }),
                }
            }
        }
        // As with a seqlock, this detects a backfill that has cleared the counters meanwhile.
        fence(Ordering::Acquire);
        (self.counts_version() == Some(version)).then_some(occupied)
    }

    /// A number that changes with every backfill, or `None` if the counters do not cover all records.
    fn counts_version(&self) -> Option<u64> {
        let is_complete = self.snapshot_databases.is_none()
            && !self.is_backfilling()
            && !self.counts.omits_damaged.load(Ordering::Relaxed);
        is_complete.then(|| self.backfill.pages.load(Ordering::Relaxed))
    }

    /// Counts a database's live local keys in one slot, like [`Replica::count`].
    pub fn count_slot(&self, slot: u16, database: u8) -> Result<u64, StorageError> {
        self.store.read_barrier();
        self.count(Slots { first: slot, last: slot }, database)
    }

    /// Returns up to `most` of a database's live local keys in one slot. Reads the disk.
    pub fn keys_of_slot(&self, slot: u16, database: u8, most: usize) -> Result<Vec<Bytes>, StorageError> {
        self.store.read_barrier();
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

    /// Whether this node holds any key, including expired ones. Reads the disk during a backfill.
    pub fn holds_data(&self) -> bool {
        let is_counted =
            || (0..DATABASES).any(|database| self.counts.slot_counters(database).iter().any(|cell| cell.keys() > 0));
        match self.is_backfilling() {
            // Uncommitted or unreadable records may hold keys.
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

    /// Returns a database's numbers of keys and of expiring keys on this node. They include expired keys, and flushed
    /// keys that are not purged yet. They are too low while [`Replica::is_backfilling`].
    pub fn keyspace(&self, database: u8) -> (u64, u64) {
        let cells = self.counts.slot_counters(database);
        (cells.iter().map(SlotCounter::keys).sum(), cells.iter().map(SlotCounter::expires).sum())
    }
}

fn slot_of(key: Bytes) -> Option<u16> {
    StorageKey::from_bytes(key).map(|key| key.token().slot())
}
