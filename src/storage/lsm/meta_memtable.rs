//! The memtable for hints and metadata: a persistent (copy-on-write) ordered map, so that a scan sees one snapshot
//! while commits continue. Objects are in [`memtable`](super::memtable).
//!
//! # Contract
//! - A [`MemtableRange`] copies nothing. It shares with the table every part that has not changed since the range was
//!   created; a part is 1/256 of a keyspace.
//! - A key without a value is a tombstone, which hides any value in older tables.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;

use crate::storage::engine::{Keyspace, Write};

/// There is one shard for each value of a key's first byte.
const SHARDS: usize = 256;

/// A key with its first 24 bytes as numbers. They are stored inline and decide most comparisons, even between the notes
/// of transactions, which share a long prefix.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    head: [u64; 3],
    bytes: Bytes,
}

impl Key {
    pub(super) fn new(bytes: Bytes) -> Key {
        let (mut head, known) = ([[0; 8]; 3], bytes.len().min(24));
        head.as_flattened_mut()[..known].copy_from_slice(&bytes[..known]);
        Key { head: head.map(u64::from_be_bytes), bytes }
    }

    fn shard(&self) -> usize {
        (self.head[0] >> 56) as usize
    }
}

type MetaShard = BTreeMap<Key, Option<Bytes>>;

/// The unflushed hints and metadata.
pub(super) struct MetaMemtable {
    spaces: [Vec<Arc<MetaShard>>; 3],
}

impl Default for MetaMemtable {
    fn default() -> MetaMemtable {
        MetaMemtable { spaces: std::array::from_fn(|_| vec![Arc::default(); SHARDS]) }
    }
}

impl MetaMemtable {
    pub(super) fn apply(&mut self, write: &Write) {
        let key = Key::new(write.keyed.shared_key());
        let shard = &mut self.spaces[write.space.index()][key.shard()];
        Arc::make_mut(shard).insert(key, write.keyed.shared_value());
    }

    /// Looks up a key. Returns `Some(None)` for a tombstone.
    pub(super) fn get(&self, space: Keyspace, key: &Key) -> Option<Option<Bytes>> {
        self.spaces[space.index()][key.shard()].get(key).cloned()
    }

    /// Returns a snapshot of `from..to` (unbounded if `to` is `None`).
    pub(super) fn part(&self, space: Keyspace, from: &[u8], to: Option<&[u8]>) -> MemtableRange {
        let from = Key::new(Bytes::copy_from_slice(from));
        let to = to.map(|to| Key::new(Bytes::copy_from_slice(to)));
        let shards = from.shard()..=to.as_ref().map_or(SHARDS - 1, Key::shard);
        let is_empty = to.as_ref().is_some_and(|to| *to <= from);
        let shards = if is_empty { Vec::new() } else { self.spaces[space.index()][shards].to_vec() };
        MemtableRange { shards, from, to }
    }
}

/// A snapshot of a key range.
pub(super) struct MemtableRange {
    shards: Vec<Arc<MetaShard>>,
    from: Key,
    to: Option<Key>,
}

impl MemtableRange {
    /// Iterates over the entries in key order.
    pub(super) fn entries(&self) -> impl Iterator<Item = (&[u8], Option<&[u8]>)> {
        let upper = self.to.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
        let entries = self.shards.iter().flat_map(move |shard| shard.range((Bound::Included(&self.from), upper)));
        entries.map(|(key, value)| (&key.bytes[..], value.as_deref()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn ranges_are_sorted_snapshots(
            writes in proptest::collection::vec(
                (proptest::collection::vec(prop_oneof![Just(0u8), Just(1), Just(255)], 1..12), proptest::option::of(0u8..9)), 0..60),
            cloned_at in 0usize..60,
            (from, to) in (
                proptest::collection::vec(prop_oneof![Just(0u8), Just(1), Just(255)], 0..12),
                proptest::option::of(proptest::collection::vec(prop_oneof![Just(0u8), Just(1), Just(255)], 0..12))),
        ) {
            let mut table = MetaMemtable::default();
            let mut model = BTreeMap::new();
            let mut moments = Vec::new();
            for (at, (key, value)) in writes.iter().enumerate() {
                if at == cloned_at {
                    moments.push((table.part(Keyspace::Hints, &from, to.as_deref()), model.clone()));
                }
                let value = value.map(|value| Bytes::from(vec![value]));
                table.apply(&Write::new(Keyspace::Hints, key, value.clone()));
                model.insert(Bytes::from(key.clone()), value);
            }
            for (key, value) in &model {
                let key = Key::new(key.clone());
                prop_assert_eq!(table.get(Keyspace::Hints, &key), Some(value.clone()));
                prop_assert_eq!(table.get(Keyspace::Objects, &key), None);
            }
            moments.push((table.part(Keyspace::Hints, &from, to.as_deref()), model));
            for (part, model) in moments {
                let seen: Vec<_> = part.entries().map(|(key, value)| (Bytes::copy_from_slice(key), value.map(Bytes::copy_from_slice))).collect();
                let inside = |key: &Bytes| key[..] >= from[..] && to.as_ref().is_none_or(|to| key[..] < to[..]);
                let wanted: Vec<_> = model.into_iter().filter(|(key, _)| inside(key)).collect();
                prop_assert_eq!(seen, wanted);
            }
        }
    }
}
