//! What the listeners have learned and the copier has yet to act on, including the dirty set. It does no I/O.

use bytes::Bytes;
use std::collections::{BTreeMap, HashSet};
use std::time::Instant;

/// Beyond this size, the dirty set is dropped in favor of a pass.
const DIRTY_BYTES_MAX: usize = 256 << 20;

/// The memory overhead of each dirty key.
const KEY_BYTES: usize = 96;

/// Keys by their database in the source.
pub type Keys = BTreeMap<u64, HashSet<Bytes>>;

pub fn count(keys: &Keys) -> usize {
    keys.values().map(HashSet::len).sum()
}

pub fn contains(keys: &Keys, database: u64, key: &Bytes) -> bool {
    keys.get(&database).is_some_and(|keys| keys.contains(key))
}

/// The changes of all shards. One set serves them all, because a key can move from one shard to another.
#[derive(Default)]
pub struct Changes {
    pub dirty: Keys,
    bytes: usize,
    /// When the oldest dirty key became dirty.
    pub since: Option<Instant>,
    /// When the source last replicated a write. Deletions do not count, because they may be caused by expiry.
    pub written_at: Option<Instant>,
    /// Whether changes may have been missed.
    pub needs_pass: bool,
    pub has_new_functions: bool,
    /// Why the migration has to stop.
    pub failure: Option<String>,
}

impl Changes {
    pub fn add(&mut self, database: u64, key: Bytes, now: Instant) {
        let bytes = key.len() + KEY_BYTES;
        self.since.get_or_insert(now);
        if self.dirty.entry(database).or_default().insert(key) {
            self.bytes += bytes;
        }
        if self.bytes > DIRTY_BYTES_MAX {
            self.take();
            self.needs_pass = true;
        }
    }

    /// Empties the dirty set. This must come before the keys are read, or a write in between would be lost.
    pub fn take(&mut self) -> (Keys, Option<Instant>) {
        self.bytes = 0;
        (std::mem::take(&mut self.dirty), self.since.take())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_dirty_set_is_replaced_by_a_pass() {
        let (mut changes, names) = (Changes::default(), Bytes::from(vec![0; 1 << 20]));
        (0..1000).for_each(|_| changes.add(0, names.clone(), Instant::now()));
        assert_eq!((count(&changes.dirty), changes.needs_pass), (1, false));
        (1..256).for_each(|database| changes.add(database, names.clone(), Instant::now()));
        assert_eq!((count(&changes.dirty), changes.needs_pass), (0, true));
    }
}
