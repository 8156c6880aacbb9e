//! A shard of the memtable: hash tables that split as they grow. Clean entries are evicted with the CLOCK algorithm.

use bytes::Bytes;
use hashbrown::HashTable;
use hashbrown::hash_table::Entry;
use smallvec::{SmallVec, smallvec};

use crate::domain::key::StorageKey;
use crate::domain::object::record::is_whole;
use crate::storage::key_value::KeyValue;

/// The number of leading key bits that select the shard.
pub(super) const SHARD_BITS: u32 = 10;

/// A larger bucket is split, if that is likely to help. This is the capacity of a hash table with 256 slots.
pub(super) const BUCKET_ENTRIES_MAX: usize = 224;

/// Limits splitting, because entries with the same prefix would otherwise double the buckets forever.
pub(super) const BUCKETS_PER_ENTRY_MAX: usize = 8;

/// The memory overhead of an entry, in addition to its key and record.
pub(super) const ENTRY_BYTES: u64 = 112;

/// The maximum memory of a bucket per entry, excluding records. A bucket that is three quarters full uses half of this.
pub(super) const BUCKET_BYTES_PER_ENTRY_MAX: usize = 3 * size_of::<MemtableEntry>();

/// The table number of cached entries, whose records are already in the tables on disk.
pub(super) const CLEAN: u32 = 0;

/// The contents of a shard. A single bucket is stored inline, which saves an indirection.
pub(super) struct Buckets {
    pub(super) buckets: SmallVec<[HashTable<MemtableEntry>; 1]>,
    /// Counts every change.
    pub(super) changes: u64,
    pub(super) entries: u32,
    hand: u32,
    /// The number of key bits, after the shard's, that select the bucket.
    pub(super) bits: u8,
    /// Whether a snapshot has not copied this shard yet, and so needs the entries that are replaced.
    pub(super) is_shared: bool,
}

/// An entry. There are millions, so the fields of [`KeyValue`] are inlined to avoid padding.
pub(super) struct MemtableEntry {
    /// The first eight bytes of the key.
    pub(super) head: u64,
    /// The key, followed by the record.
    pub(super) whole: Bytes,
    /// The table that the entry belongs to, or [`CLEAN`].
    pub(super) table: u32,
    key_bytes: u16,
    kind: Kind,
    /// Whether the entry was used since the last eviction pass.
    pub(super) wanted: bool,
}

/// Whether an entry is a record or a tombstone, and whether it is a [block or page](is_block_or_page), which hashes
/// differently.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Removal,
    Record,
    RemovalBehind,
    RecordBehind,
}

/// A key that compares by its first eight bytes first. They are stored inline and decide most comparisons.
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
    /// Creates an entry. The key must have a valid length.
    pub(super) fn new(keyed: KeyValue, table: u32, wanted: bool) -> MemtableEntry {
        let head = head(keyed.key());
        let kind = match (keyed.has_value, is_block_or_page(keyed.key())) {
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

    /// Returns false for a tombstone.
    pub(super) fn has_record(&self) -> bool {
        matches!(self.kind, Kind::Record | Kind::RecordBehind)
    }

    pub(super) fn key(&self) -> &[u8] {
        &self.whole[..usize::from(self.key_bytes)]
    }

    pub(super) fn record(&self) -> Option<Bytes> {
        self.has_record().then(|| self.whole.slice(usize::from(self.key_bytes)..))
    }

    /// Whether the record refers to no blobs.
    pub(super) fn is_whole(&self) -> bool {
        is_whole(&self.whole[usize::from(self.key_bytes)..])
    }

    pub(super) fn keyed(&self) -> KeyValue {
        KeyValue {
            whole: self.whole.clone(),
            key_bytes: self.key_bytes.into(),
            has_value: self.has_record(),
            splice: None,
        }
    }

    pub(super) fn place(&self) -> Place<'_> {
        Place { head: self.head, key: self.key() }
    }

    pub(super) fn bytes(&self) -> u64 {
        ENTRY_BYTES + self.whole.len() as u64
    }
}

/// The first eight bytes of a key as a number; a shorter one is padded with zeros.
pub(super) fn head(key: &[u8]) -> u64 {
    let padded = || std::array::from_fn(|at| key.get(at).copied().unwrap_or_default());
    u64::from_be_bytes(key.first_chunk().copied().unwrap_or_else(padded))
}

/// Mixes the bits of a head. Heads in one shard share a prefix, and keys other than storage keys may share a suffix.
fn hash(head: u64) -> u64 {
    let mixed = head.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    mixed ^ (mixed >> 32)
}

/// Whether a key belongs to a block or page. Thousands of these can share one head, so their suffix is hashed too.
fn is_block_or_page(key: &[u8]) -> bool {
    StorageKey::bytes_behind(key).is_some_and(|bytes| bytes > 0)
}

fn hash_of_key(head: u64, key: &[u8]) -> u64 {
    match key.last_chunk() {
        // The keys differ in their last bytes. Those must be the low bits, because multiplication only spreads bits
        // upwards.
        Some(end) if is_block_or_page(key) => hash(head ^ u64::from_be_bytes(*end)),
        _ => hash(head),
    }
}

/// Shrinks a bucket after removals. Churn sometimes doubles a hash table, which never shrinks by itself.
pub(super) fn tidy(bucket: &mut HashTable<MemtableEntry>) {
    if bucket.allocation_size() > BUCKET_BYTES_PER_ENTRY_MAX * bucket.len() {
        bucket.shrink_to(bucket.len() * 3 / 2, MemtableEntry::hash);
    }
}

impl Buckets {
    pub(super) fn new() -> Buckets {
        Buckets { buckets: smallvec![HashTable::new()], changes: 0, entries: 0, hand: 0, bits: 0, is_shared: false }
    }

    pub(super) fn bucket_of(&self, head: u64) -> usize {
        // Shift in two steps, because a shift by 64 would overflow.
        ((head << SHARD_BITS) >> 1 >> (63 - u32::from(self.bits))) as usize
    }

    pub(super) fn find(&mut self, head: u64, key: &[u8]) -> Option<&mut MemtableEntry> {
        let bucket = self.bucket_of(head);
        self.buckets[bucket].find_mut(hash_of_key(head, key), |entry| entry.head == head && entry.key() == key)
    }

    /// Finds an entry by its head alone, without comparing keys.
    pub(super) fn glance(&self, head: u64) -> Option<&MemtableEntry> {
        self.buckets[self.bucket_of(head)].find(hash(head), |entry| entry.head == head)
    }

    /// Inserts an entry and returns the one that it replaces.
    pub(super) fn put(&mut self, entry: MemtableEntry) -> Option<MemtableEntry> {
        self.changes += 1;
        let (head, bucket) = (entry.head, self.bucket_of(entry.head));
        let adds_record = !is_block_or_page(entry.key());
        let same = |other: &MemtableEntry| other.head == head && other.key() == entry.key();
        match self.buckets[bucket].entry(entry.hash(), same, MemtableEntry::hash) {
            Entry::Occupied(mut place) => return Some(std::mem::replace(place.get_mut(), entry)),
            Entry::Vacant(place) => drop(place.insert(entry)),
        }
        self.entries += 1;
        // The pages of a collection all have the same head, so a split cannot separate them. It would only add empty
        // buckets for eviction to visit.
        let records = || self.buckets[bucket].iter().filter(|entry| !is_block_or_page(entry.key()));
        if self.buckets[bucket].len() > BUCKET_ENTRIES_MAX
            && adds_record
            && self.buckets.len() * 2 <= self.entries as usize * BUCKETS_PER_ENTRY_MAX
            && records().nth(BUCKET_ENTRIES_MAX).is_some()
        {
            self.part();
        }
        None
    }

    /// Doubles the number of buckets.
    fn part(&mut self) {
        self.bits += 1;
        let more = (0..self.buckets.len() * 2).map(|_| HashTable::new()).collect();
        for entry in std::mem::replace(&mut self.buckets, more).into_iter().flatten() {
            let bucket = self.bucket_of(entry.head);
            self.buckets[bucket].insert_unique(entry.hash(), entry, MemtableEntry::hash);
        }
    }

    /// Evicts the clean, unused entries of one bucket. Returns the bytes freed.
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

    /// Evicts until `bytes` are freed, but visits at most `filled_max` buckets that have entries, and none twice.
    pub(super) fn make_room_for(&mut self, bytes: u64, filled_max: usize) -> u64 {
        let (mut freed, mut filled) = (0, 0);
        for _ in 0..self.buckets.len() {
            freed += self.make_room();
            filled += usize::from(!self.buckets[self.hand as usize].is_empty());
            if freed >= bytes || filled == filled_max {
                break;
            }
        }
        freed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    #[test]
    fn the_pages_of_one_collection_do_not_split_their_bucket() {
        let (record, mut buckets) = (StorageKey::new(0, b"a large hash").unwrap(), Buckets::new());
        let pages = (0..5000u32).map(|number| [record.as_bytes(), &7u64.to_be_bytes(), &number.to_be_bytes()].concat());
        for key in pages.chain([record.as_bytes().to_vec()]) {
            buckets.put(MemtableEntry::new(KeyValue::copied(&key, b"a page"), CLEAN, false));
        }
        buckets.make_room();
        assert_eq!((buckets.buckets.len(), buckets.entries), (1, 0));
    }

    #[test]
    fn the_blocks_of_one_record_hash_to_different_slots() {
        let record = StorageKey::new(0, b"a long hash").unwrap();
        let entry = |number: u32| {
            let key = [record.as_bytes(), &7u64.to_be_bytes(), &number.to_be_bytes()].concat();
            MemtableEntry::new(KeyValue::copied(&key, b"a block"), CLEAN, false)
        };
        // A hash table chooses the slot by the lowest bits.
        let places: HashSet<u64> = (0..5000).map(|number| entry(number).hash() % 8192).collect();
        assert!(places.len() > 3000, "{}", places.len());
        let whole = MemtableEntry::new(KeyValue::copied(record.as_bytes(), b"the record"), CLEAN, false);
        assert_eq!(whole.hash(), hash(whole.head), "the head alone gives the same hash");
    }
}
