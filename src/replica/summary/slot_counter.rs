//! The key counters behind `DBSIZE`: one for each slot and database, which also tracks how many of its keys have
//! expired.
//!
//! # Contract
//! - [`SlotCounter::change`] never takes a lock. It costs nothing when an existing key without an expiry is
//!   overwritten.
//! - [`SlotCounter::live`] is exact for any time before the slot's *soonest* expiry, once the keys that expired earlier
//!   are known. It never guesses: if it cannot give an exact count, it says so, and the caller scans the slot
//!   ([`SlotCounter::begin`], [`SlotCounter::looked`]).
//! - The result of a scan is saved only if no key with an expiry was added, removed or changed in that slot during the
//!   scan.
//!
//! A database's counters are allocated on its first write and take 512 KiB.

use crate::domain::key::{DATABASES, SLOTS, StorageKey};
use crate::domain::object::Object;
use crate::domain::object::value::Value;
use crate::dynamo::message::keys::State;
use std::num::NonZeroU64;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU32, AtomicU64, Ordering, fence};

/// An object's contribution to its slot counter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::replica) struct KeyState {
    /// Whether the key has a value, expired or not.
    key: bool,
    /// Whether any of the key's values expires.
    expires: bool,
    /// When the key expires, in Unix milliseconds. It is 0 if the key has no value, and `u64::MAX` if it never expires.
    until_ms: u64,
    /// The earliest deadline of any hash field. When it passes, the slot is scanned to find out when the whole hash
    /// expires.
    first_field_ms: Option<NonZeroU64>,
}

impl KeyState {
    /// Returns the state of an object.
    pub fn of<V: Value>(object: &Object<V>) -> KeyState {
        KeyState {
            key: object.has_value(),
            expires: object.has_expiry(),
            until_ms: State::until_ms_of(object),
            first_field_ms: object.first_field_deadline().and_then(NonZeroU64::new),
        }
    }

    /// Returns the state of a collection whose members all have this expiry.
    pub fn until(expiry: Option<u64>) -> KeyState {
        KeyState { key: true, expires: expiry.is_some(), until_ms: expiry.unwrap_or(u64::MAX), first_field_ms: None }
    }

    /// Adds the earliest deadline of a hash's fields.
    pub fn with_fields(self, first_deadline: Option<u64>) -> KeyState {
        KeyState { first_field_ms: first_deadline.and_then(NonZeroU64::new), ..self }
    }

    /// When the key expires, in Unix milliseconds. It is 0 if the key has no value, and `u64::MAX` if it never expires.
    pub fn until_ms(&self) -> u64 {
        self.until_ms
    }

    /// Whether the key or one of its fields has expired or will expire.
    pub fn lapses(&self) -> bool {
        self.key && (self.until_ms != u64::MAX || self.first_field_ms.is_some())
    }
}

/// The key counts of one slot in one database.
#[derive(Debug)]
pub(super) struct SlotCounter {
    keys: AtomicI32,
    expires: AtomicI32,
    /// A lower bound for the first expiry after the last scan, in Unix milliseconds, or `u64::MAX` if there is none.
    soonest_ms: AtomicU64,
    /// Counts the changes to keys that have an expiry.
    changes: AtomicU32,
    /// The number of expired keys at the last scan. `lapsed_at` holds [`SlotCounter::changes`] as of that scan.
    lapsed: AtomicU32,
    lapsed_at: AtomicU32,
}

impl Default for SlotCounter {
    fn default() -> SlotCounter {
        SlotCounter {
            keys: AtomicI32::new(0),
            expires: AtomicI32::new(0),
            soonest_ms: AtomicU64::new(u64::MAX),
            changes: AtomicU32::new(0),
            lapsed: AtomicU32::new(0),
            lapsed_at: AtomicU32::new(0),
        }
    }
}

/// The state of a counter when a scan began.
#[derive(Clone, Copy, Debug)]
pub(super) struct Begun {
    changes: u32,
    soonest_ms: u64,
}

/// The result of scanning one slot.
#[derive(Clone, Copy, Debug)]
pub(super) struct Found {
    /// The number of live keys.
    pub live: u64,
    /// The number of keys whose values have expired.
    pub lapsed: u32,
    /// When the next key or hash field expires, or `u64::MAX` if none does.
    pub soonest_ms: u64,
}

impl Default for Found {
    fn default() -> Found {
        Found { live: 0, lapsed: 0, soonest_ms: u64::MAX }
    }
}

impl Found {
    /// Adds a scanned record. Returns its expiry time if it has expired.
    pub fn add<V: Value>(&mut self, object: &Object<V>, now_ms: u64) -> Option<u64> {
        match State::until_ms_of(object) {
            0 => None,
            until_ms if until_ms <= now_ms => {
                self.lapsed += 1;
                Some(until_ms)
            }
            until_ms => {
                self.live += 1;
                self.soonest_ms = self.soonest_ms.min(until_ms);
                None
            }
        }
    }
}

impl SlotCounter {
    /// Updates the counts when a record changes.
    fn change(&self, before: KeyState, after: KeyState) {
        if (before.key, before.expires) != (after.key, after.expires) {
            self.keys.fetch_add(i32::from(after.key) - i32::from(before.key), Ordering::Relaxed);
            self.expires.fetch_add(i32::from(after.expires) - i32::from(before.expires), Ordering::Relaxed);
        }
        if before.lapses() || after.lapses() {
            // Increment before lowering `soonest_ms`. If a concurrent scan misses the increment, the `fetch_min` below
            // still lowers the time that the scan stored.
            self.changes.fetch_add(1, Ordering::AcqRel);
            if after.lapses() {
                let first_ms = after.first_field_ms.map_or(u64::MAX, NonZeroU64::get);
                self.soonest_ms.fetch_min(after.until_ms.min(first_ms), Ordering::AcqRel);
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

    /// The number of live keys, or `None` if the slot must be scanned.
    pub fn live(&self, now_ms: u64) -> Option<u64> {
        // Load these in the reverse of the order in which a scan stores them.
        let is_unchanged = self.lapsed_at.load(Ordering::Acquire) == self.changes.load(Ordering::Acquire);
        let lapsed = self.lapsed.load(Ordering::Acquire);
        let is_known = lapsed == 0 || is_unchanged;
        let none_since = now_ms < self.soonest_ms.load(Ordering::Acquire);
        (is_known && none_since).then(|| self.keys().saturating_sub(lapsed.into()))
    }

    /// A lower bound for the first expiry after the last scan, in Unix milliseconds, or `u64::MAX` if there is none.
    pub fn soonest_ms(&self) -> u64 {
        self.soonest_ms.load(Ordering::Acquire)
    }

    /// Captures the counter's state before a scan of the whole slot.
    pub fn begin(&self) -> Begun {
        Begun { changes: self.changes.load(Ordering::Acquire), soonest_ms: self.soonest_ms.load(Ordering::Acquire) }
    }

    /// Saves the result of a scan, which must have seen every record that existed when it began.
    pub fn looked(&self, begun: Begun, found: Found) {
        if self.changes.load(Ordering::Acquire) != begun.changes {
            return;
        }
        self.lapsed.store(found.lapsed, Ordering::Release);
        self.lapsed_at.store(begun.changes, Ordering::Release);
        let sooner =
            self.soonest_ms.compare_exchange(begun.soonest_ms, found.soonest_ms, Ordering::AcqRel, Ordering::Acquire);
        if sooner.is_ok() && self.changes.load(Ordering::Acquire) != begun.changes {
            self.soonest_ms.store(0, Ordering::Release);
        }
    }

    /// Whether hash fields may have deadlines in a slot in which no key has an expiry.
    pub fn has_only_field_deadlines(&self) -> bool {
        self.keys() > 0
            && self.expires() == 0
            && (self.soonest_ms() != u64::MAX || self.lapsed.load(Ordering::Acquire) > 0)
    }

    /// Restores saved counts, where a negative `expires` stands for [`SlotCounter::has_only_field_deadlines`].
    /// The soonest expiry is unknown until the next scan.
    pub fn restore(&self, keys: i64, expires: i64) {
        self.clear();
        self.keys.store(i32::try_from(keys).unwrap_or(i32::MAX), Ordering::Relaxed);
        self.expires.store(i32::try_from(expires.max(0)).unwrap_or(i32::MAX), Ordering::Relaxed);
        if expires != 0 {
            self.soonest_ms.store(0, Ordering::Release);
        }
    }

    /// Resets the counter to an empty slot.
    fn clear(&self) {
        self.keys.store(0, Ordering::Relaxed);
        self.expires.store(0, Ordering::Relaxed);
        self.lapsed.store(0, Ordering::Relaxed);
        self.soonest_ms.store(u64::MAX, Ordering::Release);
    }
}

/// The counters of all slots and databases.
#[derive(Debug, Default)]
pub struct SlotCounters {
    databases: [OnceLock<Vec<SlotCounter>>; DATABASES as usize],
    /// Whether a hash field with a deadline has been written or scanned since the node started.
    pub(super) has_field_deadlines: AtomicBool,
    /// Whether the last backfill found a record that it could not decode, and so did not count.
    pub(super) omits_damaged: AtomicBool,
}

impl SlotCounters {
    /// Updates the counts when a record changes.
    pub(in crate::replica) fn change(&self, key: &StorageKey, before: KeyState, after: KeyState) {
        if after.first_field_ms.is_some() && !self.has_field_deadlines.load(Ordering::Relaxed) {
            self.has_field_deadlines.store(true, Ordering::Relaxed);
        }
        if before != after || after.first_field_ms.is_some() {
            self.made(key.database())[usize::from(key.token().slot())].change(before, after);
        }
    }

    /// Returns a slot's counter, or `None` if its database has never been written to.
    pub(super) fn slot_counter(&self, slot: u16, database: u8) -> Option<&SlotCounter> {
        self.slot_counters(database).get(usize::from(slot))
    }

    /// Returns a database's counters by slot. The slice is empty if the database has never been written to.
    pub(super) fn slot_counters(&self, database: u8) -> &[SlotCounter] {
        self.databases.get(usize::from(database)).and_then(OnceLock::get).map_or(&[], Vec::as_slice)
    }

    /// Returns a database's counters, allocating them if necessary.
    pub(super) fn made(&self, database: u8) -> &[SlotCounter] {
        self.databases[usize::from(database)].get_or_init(|| (0..SLOTS).map(|_| SlotCounter::default()).collect())
    }

    pub(super) fn clear(&self) {
        // A reader that sees a cleared counter must also see that a backfill has begun.
        fence(Ordering::Release);
        self.omits_damaged.store(false, Ordering::Relaxed);
        self.databases.iter().filter_map(OnceLock::get).flatten().for_each(SlotCounter::clear);
    }
}
