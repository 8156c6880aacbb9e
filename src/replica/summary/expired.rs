//! Finds the keys that have expired on this node, for expiry notifications.
//!
//! # Contract
//! - While nothing watches for expiries, overwriting a key that has an expiry costs one check of a number, and other
//!   operations cost nothing.
//! - Only slots in which a key has expired are scanned; the [slot counters](super::slot_counter) identify those slots.
//!   Any scan of a slot, whatever its purpose, records the expired keys that it finds, because the slot's counter does
//!   not report those expiries again after the scan.
//! - If an expired key is overwritten or garbage-collected before a scan finds it, that operation records it.
//! - Memory is bounded: at most [`NOTED_MAX`] keys are recorded between two calls of [`Replica::take_expired`].
//!
//! [`NOTED_MAX`]: buffer::NOTED_MAX

pub mod buffer;

use crate::domain::key::{DATABASES, SLOTS, Slots};
use crate::dynamo::expiry_events::Expiry;
use crate::replica::Replica;
use crate::storage::error::StorageError;
use std::sync::atomic::Ordering;

/// The maximum number of consecutive slots in one scan.
const SLOTS_AT_ONCE: u16 = 16;

impl Replica {
    /// Returns the databases and slots in which keys have expired since the last scan.
    pub fn slots_with_expired(&self, now_ms: u64) -> Vec<(u8, Slots)> {
        // If only fields are watched and none is known to expire, scan just the slots whose deadlines are unknown.
        let is_needed = self.expired.watches_keys() || self.counts.has_field_deadlines.load(Ordering::Relaxed);
        let due_ms = if is_needed { now_ms } else { 0 };
        let mut runs: Vec<(u8, Slots)> = Vec::new();
        for database in 0..DATABASES {
            let counters = self.counts.slot_counters(database);
            for (slot, _) in (0..SLOTS).zip(counters).filter(|(_, counter)| counter.soonest_ms() <= due_ms) {
                match runs.last_mut() {
                    Some((of, run)) if *of == database && run.last + 1 == slot && slot - run.first < SLOTS_AT_ONCE => {
                        run.last = slot;
                    }
                    _ => runs.push((database, Slots { first: slot, last: slot })),
                }
            }
        }
        runs
    }

    /// Scans the given slots and records their expired keys. Reads the disk.
    pub fn look_for_expired(&self, runs: &[(u8, Slots)], now_ms: u64) -> Result<(), StorageError> {
        runs.iter().try_for_each(|(database, slots)| self.look(*slots, *database, now_ms).map(drop))
    }

    /// Returns the expiries recorded since the last call.
    pub fn take_expired(&self) -> Vec<Expiry> {
        std::mem::take(&mut *self.expired.noted.lock())
    }
}

#[cfg(test)]
mod tests {
    use crate::domain::causality::{Actor, Dot, Hlc, NodeTag};
    use crate::domain::key::StorageKey;
    use crate::domain::object::Object;
    use crate::domain::object::Sibling;
    use crate::replica::summary::expired::buffer::ExpiredKeys;
    use bytes::Bytes;

    fn object(hlc: u64, expiry: Option<u64>) -> Object {
        let dot = Dot { hlc: Hlc(hlc), actor: Actor { node: NodeTag(1), actor_epoch: Hlc(1) } };
        let mut object = Object::default();
        object.overwrite(Sibling::new(dot, NodeTag(1), Some(Bytes::from_static(b"v")), expiry));
        object
    }

    #[test]
    fn replacing_an_expired_value_records_an_expiry_but_extending_it_does_not() {
        let (expired, key) = (ExpiredKeys::default(), StorageKey::new(0, b"k").unwrap());
        let noted = |before: &Object, after: &Object| {
            expired.note(&key, before, after, 100);
            expired.noted.lock().drain(..).map(|expiry| expiry.at_ms).collect::<Vec<_>>()
        };
        assert!(noted(&object(5, Some(60)), &object(6, None)).is_empty(), "recording is off");
        expired.watch(Some(50));
        assert_eq!(noted(&object(5, Some(60)), &object(6, None)), [60]);
        assert_eq!(noted(&object(5, Some(60)), &Object::default()), [60], "garbage-collected");
        assert!(noted(&object(5, Some(60)), &object(5, Some(500))).is_empty(), "the expiry was extended");
        assert!(noted(&object(5, Some(101)), &object(6, None)).is_empty(), "the value had not expired");
        assert!(noted(&object(5, Some(49)), &object(6, None)).is_empty(), "it expired before recording began");
        assert!(noted(&Object::default(), &object(6, Some(1))).is_empty(), "the key did not exist");
        expired.watch_keys(None);
        assert!(noted(&object(5, Some(60)), &object(6, None)).is_empty(), "only fields are watched");
    }
}
