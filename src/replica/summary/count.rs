//! Key counts by slot and database. Every write updates them, so that `DBSIZE` does not have to scan.
//!
//! A key counts while any of its siblings has a value. An expired key still counts until it is overwritten or
//! garbage-collected. [`crate::replica::Replica::count`] therefore subtracts the keys that the
//! [due index](super::due_index) shows as expired.

use super::tally::SlotCounter;
use crate::domain::key::{DATABASES, SLOTS, Slots, StorageKey};
use crate::domain::object::indexed::Indexed;
use crate::domain::object::record::Record;
use crate::domain::object::value::Metadata;
use crate::dynamo::merkle::tree::{LEAF_BITS, Run, SLOT_LEAVES};
use crate::dynamo::message::keys::State;
use crate::dynamo::scan::slot_ranges::SlotRanges;
use crate::replica::Replica;
use crate::storage::commit::paged::deltas::Skip;
use crate::storage::engine::Keyspace;
use crate::storage::error::StorageError;
use bytes::Bytes;
use std::ops::ControlFlow;
use std::sync::atomic::{Ordering, fence};

/// A scan reads through up to this many empty slots, which limits the number of its seeks.
const GAP_SLOTS_MAX: u16 = 16;

/// The same limit for a count, in Merkle leaves.
const GAP_LEAVES_MAX: u32 = 64;

impl Replica {
    /// Counts a database's live local keys in the given slots. Scans the slots if the backfill has not reached them, or a
    /// purge is pending.
    pub fn count(&self, slots: Slots, database: u8) -> Result<u64, StorageError> {
        self.count_at(slots, database, || self.clock.now_ms())
    }

    /// Like [`Replica::count`], with the given clock.
    pub(in crate::replica) fn count_at(
        &self,
        slots: Slots,
        database: u8,
        now_ms: impl Fn() -> u64,
    ) -> Result<u64, StorageError> {
        while self.is_counted(slots) && !self.flushes.is_pending(database) {
            let pass = self.backfill.pass();
            let _counting = self.count_expired(&now_ms)?;
            let _unchanged = self.summaries.tally.lock();
            if self.is_counted(slots) && self.backfill.pass() == pass {
                let counters = self.counts.slot_counters(database).get(slots.first.into()..=slots.last.into());
                return Ok(counters.unwrap_or_default().iter().map(SlotCounter::live).sum());
            }
        }
        let (now_ms, mut live) = (now_ms(), 0);
        for (from, to) in self.occupied_ranges(database, slots) {
            self.store.scan_objects(&from, to.as_ref().map(|to| to.as_slice()), Skip::Indexed, &mut |key, value| {
                live += u64::from(
                    self.scanned(database, key, value).is_some_and(|(_, head)| State::until_ms_of(&head) > now_ms),
                );
                ControlFlow::Continue(())
            })?;
        }
        Ok(live)
    }

    /// The ranges of storage keys within some slots in which a database may have records.
    fn occupied_ranges(&self, database: u8, slots: Slots) -> Vec<([u8; 8], Option<[u8; 8]>)> {
        let version = self.counts_version();
        let [first, end] = [slots.first, slots.last + 1].map(|slot| u32::from(slot) * SLOT_LEAVES as u32);
        let leaves = Vec::from_iter((first..end).map(|index| Run { bits: LEAF_BITS, index }));
        let held = (first..end).zip(self.trees.sums(database, &leaves)).filter(|(_, sum)| sum.count > 0);
        let held = Vec::from_iter(held.map(|(leaf, _)| leaf));
        if version.is_none() || self.counts_version() != version {
            return vec![slots.range()];
        }
        held.chunk_by(|leaf, next| next - leaf <= GAP_LEAVES_MAX)
            .map(|near| Run::range_of_leaves(near[0], near[near.len() - 1] - near[0] + 1))
            .collect()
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
                None => {
                    let _memory = self.large_work.charge(self.decoded_bytes(&key));
                    self.peek(&key).ok()?.into_metadata()
                }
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
        let keys = |slot: u16| self.counts.slot_counters(database).get(usize::from(slot)).map_or(0, SlotCounter::keys);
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
