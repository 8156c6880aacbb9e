//! A bounded buffer of the keys that have expired, from which expiry events are published.

use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::value::Value;
use crate::dynamo::expiry_events::Expiry;
use crate::replica::summary::slot_counter::KeyState;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

/// So many keys are noted at most.
const NOTED_MAX: usize = 1 << 18;

/// Keys that have expired, and that nobody has been told of.
#[derive(Debug)]
pub struct ExpiredKeys {
    /// Only those count that have expired since, in Unix milliseconds; `u64::MAX`: none.
    from_ms: AtomicU64,
    pub(super) noted: Mutex<Vec<Expiry>>,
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
    pub(in crate::replica::summary) fn found(&self, key: StorageKey, at_ms: u64, is_replaced: bool) {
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
