//! Expired keys: which copies have expired, for those who are to be told.
//!
//! # Contract
//! - While nobody watches it costs a write over something that expires one look at a number, and nothing else anything.
//! - Only slots are looked through in which something has expired: the [slot counters](super::slot_counter) know when. Whoever looks
//!   through one, for whatever reason, notes what it finds, since the counter then says that there is nothing new.
//! - What is written anew or forgotten before anybody looks is noted by whoever does that.
//! - It is bounded: at most [`NOTED_MAX`] keys are noted between two [looks](Replica::take_expired).

use super::slot_counter::KeyState;
use crate::domain::key::{DATABASES, SLOTS, Slots, StorageKey};
use crate::domain::object::Object;
use crate::domain::object::value::Value;
use crate::dynamo::expiry_events::Expiry;
use crate::replica::Replica;
use crate::storage::error::StorageError;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

/// So many keys are noted at most.
const NOTED_MAX: usize = 1 << 18;

/// So many slots are looked through one after the other at most.
const SLOTS_AT_ONCE: u16 = 16;

/// Keys that have expired, and that nobody has been told of.
#[derive(Debug)]
pub struct ExpiredKeys {
    /// Only those count that have expired since, in Unix milliseconds; `u64::MAX`: none.
    from_ms: AtomicU64,
    noted: Mutex<Vec<Expiry>>,
}

impl Default for ExpiredKeys {
    fn default() -> ExpiredKeys {
        ExpiredKeys { from_ms: AtomicU64::new(u64::MAX), noted: Mutex::default() }
    }
}

impl ExpiredKeys {
    /// Whether anybody wants to know.
    pub fn is_watched(&self) -> bool {
        self.from_ms() != u64::MAX
    }

    /// What has expired since when counts, in Unix milliseconds; `u64::MAX`: nothing.
    pub fn from_ms(&self) -> u64 {
        self.from_ms.load(Ordering::Relaxed)
    }

    /// Older expiries do not count any more, if any do.
    pub fn forget_before(&self, from_ms: u64) {
        let later = |old: u64| (old != u64::MAX).then(|| old.max(from_ms));
        // An error: nobody watches.
        let _ = self.from_ms.fetch_update(Ordering::Relaxed, Ordering::Relaxed, later);
    }

    /// Somebody wants to know what has expired since this moment; `None`: nobody does.
    pub fn watch(&self, from_ms: Option<u64>) {
        self.from_ms.store(from_ms.unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// A key has expired.
    pub(super) fn found(&self, key: StorageKey, at_ms: u64, is_replaced: bool) {
        if at_ms >= self.from_ms() {
            let mut noted = self.noted.lock();
            if noted.len() < NOTED_MAX {
                noted.push(Expiry { key, at_ms, is_replaced });
            }
        }
    }

    /// A record changes.
    pub(in crate::replica) fn note<V: Value>(
        &self,
        key: &StorageKey,
        before: &Object<V>,
        after: &Object<V>,
        now_ms: u64,
    ) {
        let at_ms = KeyState::of(before).until_ms();
        if at_ms == 0 || at_ms > now_ms {
            return;
        }
        // Where a value is still there, it has been given more time, or something else has changed.
        let stays = |dot| after.sibling(&dot).is_some_and(|sibling| sibling.value.is_some());
        let mut values = before.siblings.iter().filter(|sibling| sibling.value.is_some());
        if values.all(|sibling| !stays(sibling.dot)) {
            self.found(key.clone(), at_ms, true);
        }
    }
}

impl Replica {
    /// Where keys have expired here since somebody looked last.
    pub fn slots_with_expired(&self, now_ms: u64) -> Vec<(u8, Slots)> {
        let mut runs: Vec<(u8, Slots)> = Vec::new();
        for database in 0..DATABASES {
            let counters = self.counts.slot_counters(database);
            for (slot, _) in (0..SLOTS).zip(counters).filter(|(_, counter)| counter.soonest_ms() <= now_ms) {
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

    /// Notes what has expired in some slots. Reads the disk.
    pub fn look_for_expired(&self, runs: &[(u8, Slots)], now_ms: u64) -> Result<(), StorageError> {
        runs.iter().try_for_each(|(database, slots)| self.look(*slots, *database, now_ms).map(drop))
    }

    /// What was noted since the last call.
    pub fn take_expired(&self) -> Vec<Expiry> {
        std::mem::take(&mut *self.expired.noted.lock())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::causality::{Actor, Dot, Hlc, NodeTag};
    use crate::domain::object::Sibling;
    use bytes::Bytes;

    fn object(hlc: u64, expiry: Option<u64>) -> Object {
        let dot = Dot { hlc: Hlc(hlc), actor: Actor { node: NodeTag(1), actor_epoch: Hlc(1) } };
        let mut object = Object::default();
        object.overwrite(Sibling::new(dot, NodeTag(1), Some(Bytes::from_static(b"v")), expiry));
        object
    }

    #[test]
    fn what_had_expired_when_it_was_replaced_is_noted_and_what_got_more_time_is_not() {
        let (expired, key) = (ExpiredKeys::default(), StorageKey::new(0, b"k").unwrap());
        let noted = |before: &Object, after: &Object| {
            expired.note(&key, before, after, 100);
            expired.noted.lock().drain(..).map(|expiry| expiry.at_ms).collect::<Vec<_>>()
        };
        assert!(noted(&object(5, Some(60)), &object(6, None)).is_empty(), "nobody watches");
        expired.watch(Some(50));
        assert_eq!(noted(&object(5, Some(60)), &object(6, None)), [60]);
        assert_eq!(noted(&object(5, Some(60)), &Object::default()), [60], "forgotten");
        assert!(noted(&object(5, Some(60)), &object(5, Some(500))).is_empty(), "it has more time");
        assert!(noted(&object(5, Some(101)), &object(6, None)).is_empty(), "it was alive");
        assert!(noted(&object(5, Some(49)), &object(6, None)).is_empty(), "long ago");
        assert!(noted(&Object::default(), &object(6, Some(1))).is_empty(), "there was nothing");
    }
}
