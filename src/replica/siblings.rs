//! The limits on siblings, and the metric for the most siblings of a string.

use super::Replica;
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::sibling_limits::SiblingLimits;
use crate::domain::object::value::Value;
use std::sync::atomic::Ordering::Relaxed;

/// The number of keys that the metric remembers, so that it can fall to the next one after a merge.
const CROWDED_KEYS_MAX: usize = 128;

fn live_strings<V: Value>(object: &Object<V>, now_ms: u64) -> usize {
    object.live(now_ms).filter(|sibling| sibling.name.is_none()).count()
}

impl Replica {
    /// Sets `max-siblings`.
    pub fn set_siblings_max(&self, limit: u32) {
        self.siblings_max.store(limit, Relaxed);
    }

    /// Sets the maximum total size of the siblings of one name.
    pub fn set_sibling_bytes_max(&self, bytes: u64) {
        self.sibling_bytes_max.store(bytes, Relaxed);
    }

    pub(super) fn sibling_limits(&self) -> SiblingLimits {
        let bytes = usize::try_from(self.sibling_bytes_max.load(Relaxed)).unwrap_or(usize::MAX);
        SiblingLimits { count: self.siblings_max.load(Relaxed) as usize, bytes }
    }

    /// Records a write that has left several strings or tombstones.
    pub(super) fn note_siblings<V: Value>(&self, key: &StorageKey, object: &Object<V>) {
        let count = live_strings(object, self.clock.now_ms());
        if count < 2 {
            return;
        }
        let mut keys = self.crowded_keys.lock();
        // The key is copied, because it may be a slice of a large frame.
        keys.insert(key.in_database(key.database()), count);
        if keys.len() > CROWDED_KEYS_MAX
            && let Some(least) = keys.iter().min_by_key(|(_, count)| **count).map(|(key, _)| key.clone())
        {
            keys.remove(&least);
        }
    }

    /// The most live siblings of a string that was written since this node started, or 0 if none has several.
    pub fn most_siblings(&self) -> usize {
        self.crowded_keys.lock().values().copied().max().unwrap_or(0)
    }

    /// Lowers [`Replica::most_siblings`] after merges, deletes and expiries. Doing so in each write would slow down those
    /// that never meet a sibling. Reads the disk.
    pub fn recount_siblings(&self) {
        for _ in 0..CROWDED_KEYS_MAX {
            let most = self.crowded_keys.lock().iter().max_by_key(|(_, count)| **count).map(|(k, n)| (k.clone(), *n));
            let Some((key, known)) = most else { return };
            let copy = (!self.has_index(&key)).then(|| self.peek(&key).ok()).flatten();
            let count = copy.map_or(0, |copy| live_strings(&copy.into_metadata(), self.clock.now_ms()));
            let mut keys = self.crowded_keys.lock();
            if count >= known || keys.get(&key) != Some(&known) {
                return;
            }
            match count {
                0 | 1 => keys.remove(&key),
                _ => keys.insert(key, count),
            };
        }
    }
}
