//! The key counters behind `DBSIZE`: one for each slot and database.
//!
//! They change under the lock of the [tally](super::tally), and can be read without it. A database's counters are
//! allocated on its first write, and take 192 KiB.

use crate::domain::key::{DATABASES, SLOTS};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering, fence};

/// The key counts of one slot in one database.
#[derive(Debug, Default)]
pub(super) struct SlotCounter {
    keys: AtomicI32,
    expires: AtomicI32,
    expired: AtomicI32,
}

impl SlotCounter {
    #[inline]
    pub fn add(&self, keys: i32, expires: i32, expired: i32) {
        for (count, amount) in [(&self.keys, keys), (&self.expires, expires), (&self.expired, expired)] {
            if amount != 0 {
                count.fetch_add(amount, Ordering::Relaxed);
            }
        }
    }

    /// The number of keys, including expired ones.
    pub fn keys(&self) -> u64 {
        self.keys.load(Ordering::Relaxed).max(0) as u64
    }

    /// How many keys have a value that expires or has expired.
    pub fn expires(&self) -> u64 {
        self.expires.load(Ordering::Relaxed).max(0) as u64
    }

    /// The number of keys that the cursor [`EXPIRED`](super::due_index::EXPIRED) has not passed.
    pub fn live(&self) -> u64 {
        self.keys().saturating_sub(self.expired.load(Ordering::Relaxed).max(0) as u64)
    }
}

/// The counters of all slots and databases.
#[derive(Debug, Default)]
pub struct SlotCounters {
    databases: [OnceLock<Vec<SlotCounter>>; DATABASES as usize],
    /// Whether the last backfill found a record that it could not decode, and so did not count.
    pub(super) omits_damaged: AtomicBool,
}

impl SlotCounters {
    /// Returns a slot's counter, or `None` if its database has never been written to.
    pub(super) fn slot_counter(&self, slot: u16, database: u8) -> Option<&SlotCounter> {
        self.slot_counters(database).get(usize::from(slot))
    }

    /// Returns a database's counters by slot. The slice is empty if the database has never been written to.
    pub(super) fn slot_counters(&self, database: u8) -> &[SlotCounter] {
        self.databases.get(usize::from(database)).and_then(OnceLock::get).map_or(&[], Vec::as_slice)
    }

    /// Returns a slot's counter, allocating those of its database if necessary.
    pub(super) fn made(&self, database: u8, slot: u16) -> &SlotCounter {
        &self.databases[usize::from(database)].get_or_init(|| (0..SLOTS).map(|_| SlotCounter::default()).collect())
            [usize::from(slot)]
    }

    fn all(&self) -> impl Iterator<Item = &SlotCounter> {
        self.databases.iter().filter_map(OnceLock::get).flatten()
    }

    pub(super) fn clear_expired(&self) {
        self.all().for_each(|counter| counter.expired.store(0, Ordering::Relaxed));
    }

    pub(super) fn clear(&self) {
        // A reader that sees a cleared counter must also see that a backfill has begun.
        fence(Ordering::Release);
        self.omits_damaged.store(false, Ordering::Relaxed);
        for SlotCounter { keys, expires, expired } in self.all() {
            [keys, expires, expired].iter().for_each(|count| count.store(0, Ordering::Relaxed));
        }
    }
}
