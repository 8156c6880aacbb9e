//! A shard of the memtable: hash tables that split as they grow. Clean entries are evicted with the CLOCK algorithm.

use bytes::Bytes;
use hashbrown::HashTable;
use hashbrown::hash_table::Entry;
use smallvec::{SmallVec, smallvec};

use crate::domain::key::StorageKey;
use crate::domain::object::record::is_whole;
use crate::storage::key_value::KeyValue;

/// As many bits of a key say which shard.
pub(super) const SHARD_BITS: u32 = 10;

/// A bucket of more entries is parted, if that is likely to help. So many fit into a hash table with room for 256.
pub(super) const BUCKET_ENTRIES_MAX: usize = 224;

/// There are no more buckets than that for each entry: else entries that cannot be parted would make ever more of them.
pub(super) const BUCKETS_PER_ENTRY_MAX: usize = 8;

/// What an entry costs beside its key and record.
pub(super) const ENTRY_BYTES: u64 = 112;

/// The most memory that a bucket takes for each entry, records apart. One that is three quarters full takes half as much.
pub(super) const BUCKET_BYTES_PER_ENTRY_MAX: usize = 3 * size_of::<MemtableEntry>();

/// The table number of cached entries, whose records are already in the tables on disk.
pub(super) const CLEAN: u32 = 0;

/// Laid out so that a shard with one bucket is found in one piece.
pub(super) struct Buckets {
    pub(super) buckets: SmallVec<[HashTable<MemtableEntry>; 1]>,
    /// Counts every change.
    pub(super) changes: u64,
    pub(super) entries: u32,
    hand: u32,
    /// As many bits of a key, after those of the shard, say which bucket.
    pub(super) bits: u8,
}

/// There are millions: a [`KeyValue`] taken apart, so that nothing is lost to alignment.
pub(super) struct MemtableEntry {
    /// The first eight bytes of the key.
    pub(super) head: u64,
    /// The key, and behind it the record.
    pub(super) whole: Bytes,
    /// The table that it belongs to, or [`CLEAN`].
    pub(super) table: u32,
    key_bytes: u16,
    kind: Kind,
    /// Somebody asked for it since the last look.
    pub(super) wanted: bool,
}

/// What an entry holds, and whether its key [lies behind](lies_behind) another: then it is looked at for the hash.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Removal,
    Record,
    RemovalBehind,
    RecordBehind,
}

/// A key, compared by its head first: most comparisons need no more, and that lies in the entry itself.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place<'a> {
    pub(super) head: u64,
    key: &'a [u8],
}

impl Place<'_> {
    pub(super) fn of(key: &[u8]) -> Place<'_> {
        Place { head: head(key), key }
    }
}

impl MemtableEntry {
    /// An entry for a key that an engine takes.
    pub(super) fn new(keyed: KeyValue, table: u32, wanted: bool) -> MemtableEntry {
        let head = head(keyed.key());
        let kind = match (keyed.has_value, lies_behind(keyed.key())) {
            (false, false) => Kind::Removal,
            (true, false) => Kind::Record,
            (false, true) => Kind::RemovalBehind,
            (true, true) => Kind::RecordBehind,
        };
        MemtableEntry { head, whole: keyed.whole, table, key_bytes: keyed.key_bytes as u16, kind, wanted }
    }

    fn hash(&self) -> u64 {
        match self.kind {
            Kind::Removal | Kind::Record => hash(self.head),
            Kind::RemovalBehind | Kind::RecordBehind => hash_of_key(self.head, self.key()),
        }
    }

    /// Else the key is removed.
    pub(super) fn has_record(&self) -> bool {
        matches!(self.kind, Kind::Record | Kind::RecordBehind)
    }

    pub(super) fn key(&self) -> &[u8] {
        &self.whole[..usize::from(self.key_bytes)]
    }

    pub(super) fn record(&self) -> Option<Bytes> {
        self.has_record().then(|| self.whole.slice(usize::from(self.key_bytes)..))
    }

    /// Whether none of its values lies apart.
    pub(super) fn is_whole(&self) -> bool {
        is_whole(&self.whole[usize::from(self.key_bytes)..])
    }

    pub(super) fn keyed(&self) -> KeyValue {
        KeyValue { whole: self.whole.clone(), key_bytes: self.key_bytes.into(), has_value: self.has_record() }
    }

    pub(super) fn place(&self) -> Place<'_> {
        Place { head: self.head, key: self.key() }
    }

    pub(super) fn bytes(&self) -> u64 {
        ENTRY_BYTES + self.whole.len() as u64
    }
}

/// The first eight bytes of a key as a number; a shorter one is filled up with zeros.
pub(super) fn head(key: &[u8]) -> u64 {
    let padded = || std::array::from_fn(|at| key.get(at).copied().unwrap_or_default());
    u64::from_be_bytes(key.first_chunk().copied().unwrap_or_else(padded))
}

/// What a table goes by. Heads of one shard begin alike, and other keys than storage keys may end alike.
fn hash(head: u64) -> u64 {
    let mixed = head.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    mixed ^ (mixed >> 32)
}

/// Whether a key names something that lies behind a record. There may be thousands behind one, all with its head: they go by their ends as well.
fn lies_behind(key: &[u8]) -> bool {
    StorageKey::bytes_behind(key).is_some_and(|bytes| bytes > 0)
}

fn hash_of_key(head: u64, key: &[u8]) -> u64 {
    match key.last_chunk() {
        // They differ in their last bytes, and a product carries differences only upwards.
        Some(end) if lies_behind(key) => hash(head ^ u64::from_be_bytes(*end)),
        _ => hash(head),
    }
}

/// Makes a bucket smaller from which entries were taken. Where entries come and go it doubles now and then, and would stay so.
pub(super) fn tidy(bucket: &mut HashTable<MemtableEntry>) {
    if bucket.allocation_size() > BUCKET_BYTES_PER_ENTRY_MAX * bucket.len() {
        bucket.shrink_to(bucket.len() * 3 / 2, MemtableEntry::hash);
    }
}

impl Buckets {
    pub(super) fn new() -> Buckets {
        Buckets { buckets: smallvec![HashTable::new()], changes: 0, entries: 0, hand: 0, bits: 0 }
    }

    pub(super) fn bucket_of(&self, head: u64) -> usize {
        // In two steps: by 64 at once is no shift.
        ((head << SHARD_BITS) >> 1 >> (63 - u32::from(self.bits))) as usize
    }

    pub(super) fn find(&mut self, head: u64, key: &[u8]) -> Option<&mut MemtableEntry> {
        let bucket = self.bucket_of(head);
        self.buckets[bucket].find_mut(hash_of_key(head, key), |entry| entry.head == head && entry.key() == key)
    }

    /// An entry that may be the one of this head.
    pub(super) fn glance(&self, head: u64) -> Option<&MemtableEntry> {
        self.buckets[self.bucket_of(head)].find(hash(head), |entry| entry.head == head)
    }

    /// Puts an entry in; gives the one it replaces.
    pub(super) fn put(&mut self, entry: MemtableEntry) -> Option<MemtableEntry> {
        self.changes += 1;
        let (head, bucket) = (entry.head, self.bucket_of(entry.head));
        let same = |other: &MemtableEntry| other.head == head && other.key() == entry.key();
        match self.buckets[bucket].entry(entry.hash(), same, MemtableEntry::hash) {
            Entry::Occupied(mut place) => return Some(std::mem::replace(place.get_mut(), entry)),
            Entry::Vacant(place) => drop(place.insert(entry)),
        }
        self.entries += 1;
        if self.buckets[bucket].len() > BUCKET_ENTRIES_MAX
            && self.buckets.len() * 2 <= self.entries as usize * BUCKETS_PER_ENTRY_MAX
        {
            self.part();
        }
        None
    }

    /// Makes twice as many buckets.
    fn part(&mut self) {
        self.bits += 1;
        let more = (0..self.buckets.len() * 2).map(|_| HashTable::new()).collect();
        for entry in std::mem::replace(&mut self.buckets, more).into_iter().flatten() {
            let bucket = self.bucket_of(entry.head);
            self.buckets[bucket].insert_unique(entry.hash(), entry, MemtableEntry::hash);
        }
    }

    /// Throws away the clean entries of one bucket that nobody wants; gives their bytes.
    pub(super) fn make_room(&mut self) -> u64 {
        self.hand = (self.hand + 1) % self.buckets.len() as u32;
        let (mut freed, bucket) = (0, &mut self.buckets[self.hand as usize]);
        let before = bucket.len();
        bucket.retain(|entry| {
            let stays = entry.table != CLEAN || std::mem::take(&mut entry.wanted);
            freed += if stays { 0 } else { entry.bytes() };
            stays
        });
        self.entries -= (before - bucket.len()) as u32;
        tidy(bucket);
        freed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    #[test]
    fn what_lies_behind_one_record_is_spread_over_its_table() {
        let record = StorageKey::new(0, b"a long hash").unwrap();
        let entry = |number: u32| {
            let key = [record.as_bytes(), &7u64.to_be_bytes(), &number.to_be_bytes()].concat();
            MemtableEntry::new(KeyValue::copied(&key, b"a block"), CLEAN, false)
        };
        // A table takes the lowest bits for the place.
        let places: HashSet<u64> = (0..5000).map(|number| entry(number).hash() % 8192).collect();
        assert!(places.len() > 3000, "{}", places.len());
        let whole = MemtableEntry::new(KeyValue::copied(record.as_bytes(), b"the record"), CLEAN, false);
        assert_eq!(whole.hash(), hash(whole.head), "found by its head alone, too");
    }
}
