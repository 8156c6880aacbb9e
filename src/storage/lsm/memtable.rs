//! The memtable and row cache for objects. It has one entry per key: the newest record, which is either unflushed or
//! clean.
//!
//! # Contract
//! - An entry either belongs to the table that it will be flushed with, or is *clean*, meaning that the SSTables hold
//!   the same record. Only clean entries are evicted, starting with those that have not been read since the last
//!   eviction pass.
//! - A newer record replaces the older record of its key, even if the older one was due to be flushed first. The newer
//!   record must therefore be durable in the log before the older one's log segment is deleted (see `state::flush`).
//! - [`Memtable::remember`] caches a record read from the SSTables only if nothing near that key has changed since
//!   [`Memtable::look`] returned its token.
//! - A [snapshot](Memtable::snapshot) is copy-on-write. A write preserves only the entry that it replaces. The rest of
//!   a shard's unflushed entries are copied by the next flush, or when the snapshot first scans the shard. The copies
//!   share their records with the memtable.
//!
//! # Ordering
//! The first ten bits of a key select its shard. As a shard fills up, the following bits split it into buckets. A
//! storage key starts with a token, which is a hash apart from the slot, so buckets stay small. They are sorted only on
//! demand.

use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use foldhash::HashMap;
use parking_lot::{Mutex, MutexGuard};
use smallvec::SmallVec;

use super::memtable_shard::{Buckets, CLEAN, MemtableEntry, Place, SHARD_BITS, head, tidy};
use crate::storage::key_value::KeyValue;
use crate::util::prefetch::prefetch;

/// The number of entries that are sorted at a time.
const PAGE_ENTRIES: usize = 256;

/// The maximum number of buckets that one insertion scans for eviction. This is more than enough for one entry.
const BUCKETS_PER_CALL: usize = 8;

/// Once the entries exceed their budget by `1 / EXCESS_SHARE`, a read also evicts from its own shard.
const EXCESS_SHARE: u64 = 32;

/// The number of keys that are prefetched together.
const KEYS_AHEAD: usize = 16;

/// The bytes of a record to prefetch. The hardware prefetcher loads the rest.
const RECORD_BYTES_AHEAD: usize = 1536;

/// The reference count of a [small buffer](crate::util::codec::small_bytes) is at most this far before its data.
const COUNT_BYTES: usize = 16;

/// [Detaching](MemtableSnapshot::detach) a snapshot pauses after this many entries, which take about a quarter of the pause.
const DETACH_SLICE_ENTRIES: usize = 512;
const DETACH_PAUSE: Duration = Duration::from_millis(1);

/// The unflushed and cached records of objects.
pub(super) struct Memtable {
    shards: Box<[Shard]>,
    /// The number of the table that is being filled.
    active: AtomicU32,
    /// The size of the active table's entries.
    active_bytes: AtomicU64,
    /// The size of all entries. Clean entries are evicted while it exceeds `bytes_max`.
    bytes: AtomicU64,
    bytes_max: u64,
    /// The part of `bytes_max` that Bloom filters use.
    lent_bytes: AtomicU64,
    /// The headroom to free after a flush, so that the next table can grow.
    spare_bytes: u64,
    /// The next shard to evict from.
    hand: AtomicUsize,
    snapshots: Mutex<Vec<Weak<MemtableSnapshot>>>,
}

#[repr(align(64))]
struct Shard(Mutex<Buckets>);

/// Unflushed entries in key order.
pub(super) struct Page {
    /// Records and tombstones.
    pub(super) entries: Vec<KeyValue>,
    /// The key at which the next page starts, or `None` after the last page.
    pub(super) next: Option<Bytes>,
}

impl Memtable {
    /// Creates an empty memtable that evicts clean entries above `bytes_max`. A table is full at about `table_bytes`.
    pub(super) fn new(bytes_max: u64, table_bytes: u64) -> Memtable {
        Memtable {
            shards: (0..1 << SHARD_BITS).map(|_| Shard(Mutex::new(Buckets::new()))).collect(),
            active: AtomicU32::new(CLEAN + 1),
            active_bytes: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
            bytes_max,
            lent_bytes: AtomicU64::new(0),
            spare_bytes: table_bytes.min(bytes_max),
            hand: AtomicUsize::new(0),
            snapshots: Mutex::default(),
        }
    }

    /// Sets how much of the budget is used elsewhere.
    pub(super) fn lend(&self, bytes: u64) {
        self.lent_bytes.store(bytes.min(self.bytes_max - self.spare_bytes), Ordering::Relaxed);
    }

    fn budget(&self) -> u64 {
        self.bytes_max - self.lent_bytes.load(Ordering::Relaxed)
    }

    fn shard(&self, head: u64) -> &Mutex<Buckets> {
        &self.shards[shard_of(head)].0
    }

    /// Takes a snapshot of the unflushed entries. Must not run concurrently with `apply`.
    pub(super) fn snapshot(&self) -> Arc<MemtableSnapshot> {
        let snapshot = Arc::new(MemtableSnapshot(self.shards.iter().map(|_| ShardCopy::default()).collect()));
        {
            let mut snapshots = self.snapshots.lock();
            snapshots.retain(|other| other.strong_count() > 0);
            snapshots.push(Arc::downgrade(&snapshot));
        }
        self.shards.iter().for_each(|Shard(buckets)| buckets.lock().is_shared = true);
        snapshot
    }

    /// Locks a shard, and makes sure that every snapshot has its copy of it.
    fn unshared(&self, shard: usize) -> MutexGuard<'_, Buckets> {
        let mut buckets = self.shards[shard].0.lock();
        if buckets.is_shared {
            self.copy_to_snapshots(shard, &mut buckets);
        }
        buckets
    }

    #[cold]
    fn copy_to_snapshots(&self, shard: usize, buckets: &mut Buckets) {
        buckets.is_shared = false;
        let unflushed = || buckets.buckets.iter().flatten().filter(|entry| entry.table != CLEAN);
        for snapshot in self.snapshots.lock().iter().filter_map(Weak::upgrade) {
            let mut unsorted = snapshot.0[shard].unsorted.lock();
            if let Unsorted::Originals(originals) = &mut *unsorted {
                let unchanged = unflushed().filter(|entry| !originals.contains_key(entry.key()));
                let mut entries: Vec<KeyValue> = unchanged.map(MemtableEntry::keyed).collect();
                entries.extend(originals.drain().filter_map(|(_, original)| original));
                *unsorted = Unsorted::Copied(entries);
            }
        }
    }

    /// Gives the entry that a write has replaced to the snapshots that have not copied its shard. Returns whether there
    /// are any. The caller holds the shard's lock.
    #[cold]
    fn preserve(&self, shard: usize, key: &[u8], old: Option<&MemtableEntry>) -> bool {
        let mut is_shared = false;
        for snapshot in self.snapshots.lock().iter().filter_map(Weak::upgrade) {
            if let Unsorted::Originals(originals) = &mut *snapshot.0[shard].unsorted.lock() {
                is_shared = true;
                let original = || old.filter(|old| old.table != CLEAN).map(MemtableEntry::keyed);
                originals.entry(key.into()).or_insert_with(original);
            }
        }
        is_shared
    }

    /// Returns a key's newest record (`None` if it is removed). On a miss, returns a token for [`Memtable::remember`].
    pub(super) fn look(&self, key: &[u8]) -> Result<Option<Bytes>, u64> {
        let head = head(key);
        let mut buckets = self.shard(head).lock();
        let Some(entry) = buckets.find(head, key) else { return Err(buckets.changes) };
        entry.wanted = true;
        Ok(entry.record())
    }

    /// Returns a key's record if it belongs to the active table. Once the replay has ended, such a record is always in
    /// the newest log segment.
    pub(super) fn logged(&self, key: &[u8]) -> Option<Bytes> {
        let (head, active) = (head(key), self.active.load(Ordering::Relaxed));
        self.shard(head).lock().find(head, key).filter(|entry| entry.table == active)?.record()
    }

    /// Stops returning the replayed entries as [logged](Memtable::logged). They are still flushed with the active
    /// table.
    pub(super) fn end_replay(&self) {
        self.active.fetch_add(1, Ordering::Relaxed);
    }

    /// Whether a key has an entry. Does not mark it as recently used.
    pub(super) fn has(&self, key: &[u8]) -> bool {
        let head = head(key);
        self.shard(head).lock().find(head, key).is_some()
    }

    /// Prefetches entries and their records. Each lookup has four cache misses, and this overlaps those of many keys.
    pub(super) fn fetch_ahead(&self, keys: &[&[u8]]) {
        keys.chunks(KEYS_AHEAD).for_each(|keys| self.prefetch(keys.iter().copied(), RECORD_BYTES_AHEAD));
    }

    /// Prefetches up to [`KEYS_AHEAD`] keys. The CPU does not read ahead across a lock, so all locks are taken first.
    fn prefetch<'a>(&self, keys: impl Iterator<Item = &'a [u8]> + Clone, record_bytes: usize) {
        keys.clone().for_each(|key| prefetch(self.shard(head(key)), 1));
        let mut shards = SmallVec::<[_; KEYS_AHEAD]>::new();
        // Waiting for a lock while holding another could deadlock.
        shards.extend(keys.map(head).filter_map(|head| Some((head, self.shard(head).try_lock()?))));
        for entry in shards.iter().filter_map(|(head, buckets)| buckets.glance(*head)) {
            let bytes = entry.whole.len().min(entry.key().len() + record_bytes);
            prefetch(entry.whole.as_ptr().wrapping_sub(COUNT_BYTES), COUNT_BYTES + bytes);
        }
    }

    /// Applies writes to the active table. Must not be called concurrently. `replaced` receives the new and the old
    /// record whenever the old one refers to blobs.
    pub(super) fn apply<'a>(
        &self,
        mut writes: impl Iterator<Item = &'a KeyValue> + Clone,
        replaced: &mut dyn FnMut(&'a KeyValue, &Bytes),
    ) {
        let table = self.active.load(Ordering::Relaxed);
        let (mut added, mut removed_bytes, mut removed_active) = (0, 0, 0);
        for number in 0.. {
            let Some(keyed) = writes.next() else { break };
            if number % KEYS_AHEAD == 0 {
                self.prefetch(writes.clone().take(KEYS_AHEAD).map(KeyValue::key), 0);
            }
            let entry = MemtableEntry::new(keyed.clone(), table, true);
            added += entry.bytes();
            let shard = shard_of(entry.head);
            let mut buckets = self.shards[shard].0.lock();
            let before = buckets.put(entry);
            if buckets.is_shared {
                buckets.is_shared = self.preserve(shard, keyed.key(), before.as_ref());
            }
            // Free the old entry outside the lock.
            drop(buckets);
            if let Some(old) = before {
                if !old.is_whole() {
                    old.record().iter().for_each(|record| replaced(keyed, record));
                }
                removed_bytes += old.bytes();
                removed_active += if old.table == table { old.bytes() } else { 0 };
            }
        }
        // No other thread changes this counter.
        self.active_bytes.store(self.active_bytes() + added - removed_active, Ordering::Relaxed);
        self.bytes.fetch_add(added, Ordering::Relaxed);
        self.bytes.fetch_sub(removed_bytes, Ordering::Relaxed);
        self.make_room(self.budget(), BUCKETS_PER_CALL);
    }

    /// Bytes of the entries that belong to the table that is being filled.
    pub(super) fn active_bytes(&self) -> u64 {
        self.active_bytes.load(Ordering::Relaxed)
    }

    /// Bytes of all entries.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Starts a new table and returns the number of the full one. Must not run concurrently with `apply`.
    pub(super) fn begin_table(&self) -> u32 {
        self.active_bytes.store(0, Ordering::Relaxed);
        self.active.fetch_add(1, Ordering::Relaxed)
    }

    /// Caches a record that was read from the tables on disk, or the fact that they do not hold the key.
    pub(super) fn remember(&self, key: &[u8], record: Option<&[u8]>, change_token: u64) {
        if self.bytes_max == 0 {
            return;
        }
        let keyed = record.map_or_else(|| KeyValue::removed(key), |record| KeyValue::copied(key, record));
        let entry = MemtableEntry::new(keyed, CLEAN, false);
        let bytes = entry.bytes();
        let mut buckets = self.shard(entry.head).lock();
        // Another reader or a writer may have added an entry since the lookup.
        if buckets.changes != change_token {
            return;
        }
        if self.bytes() > self.budget() + self.budget() / EXCESS_SHARE {
            // The keys of one hash tag fill a single shard, whose turn comes too rarely.
            self.bytes.fetch_sub(buckets.make_room_for(bytes, BUCKETS_PER_CALL), Ordering::Relaxed);
        }
        buckets.put(entry);
        // Count the entry under the lock, before a writer can replace it and subtract its size.
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        drop(buckets);
        self.make_room(self.budget(), BUCKETS_PER_CALL);
    }

    /// Returns the next unflushed entries in `from..to` (unbounded if `to` is `None`) from tables up to `last`.
    pub(super) fn page(&self, from: &[u8], to: Option<&[u8]>, last: u32) -> Page {
        let mut found: Vec<(u64, KeyValue)> = Vec::new();
        let (first, end) = (Place::of(from), to.map(Place::of));
        let mut begin = first.head;
        let next = loop {
            let shard = begin >> (64 - SHARD_BITS);
            let buckets = self.shard(begin).lock();
            let (mut bucket, mut next) = (buckets.bucket_of(begin), None);
            while bucket < buckets.buckets.len() && found.len() < PAGE_ENTRIES {
                let entries =
                    buckets.buckets[bucket].iter().filter(|entry| entry.table != CLEAN && entry.table <= last);
                let inside =
                    entries.filter(|entry| entry.place() >= first && end.is_none_or(|end| entry.place() < end));
                found.extend(inside.map(|entry| (entry.head, entry.keyed())));
                bucket += 1;
                let place = (shard << buckets.bits) + bucket as u64;
                next = place.checked_mul(1 << (64 - SHARD_BITS - u32::from(buckets.bits)));
            }
            let next = next.filter(|next| end.is_none_or(|end| *next <= end.head));
            match next {
                Some(next) if found.len() < PAGE_ENTRIES => begin = next,
                next => break next,
            }
        };
        found
            .sort_unstable_by(|(head, entry), (other_head, other)| (head, entry.key()).cmp(&(other_head, other.key())));
        Page { entries: found.into_iter().map(|(_, entry)| entry).collect(), next: next.map(least_key) }
    }

    /// Iterates over the entries of `table` and older tables in key order, in `count` consecutive parts with equally many
    /// shards. Keys that change meanwhile may be omitted.
    pub(super) fn of_table(&self, table: u32, count: usize) -> impl Iterator<Item = impl Iterator<Item = KeyValue>> {
        let start = move |part: usize| least_key((((part << SHARD_BITS) / count) as u64) << (64 - SHARD_BITS));
        (0..count).map(move |part| {
            let (mut from, to) = (Some(start(part)), (part + 1 < count).then(|| start(part + 1)));
            let pages = std::iter::from_fn(move || {
                let page = self.page(&from.take()?, to.as_deref(), table);
                from = page.next;
                Some(page.entries)
            });
            pages.flatten()
        })
    }

    /// Marks the entries of `table` and all older tables as clean.
    pub(super) fn mark_flushed(&self, table: u32) {
        let mut buckets_most = 0;
        for shard in 0..self.shards.len() {
            let mut buckets = self.unshared(shard);
            buckets_most = buckets_most.max(buckets.buckets.len());
            let (mut gone, mut gone_bytes) = (0, 0);
            for bucket in &mut buckets.buckets {
                let before = bucket.len();
                bucket.retain(|entry| {
                    if entry.table == CLEAN || entry.table > table {
                        return true;
                    }
                    entry.table = CLEAN;
                    // Flushed tombstones are dropped.
                    gone_bytes += if entry.has_record() { 0 } else { entry.bytes() };
                    entry.has_record()
                });
                gone += before - bucket.len();
                tidy(bucket);
            }
            buckets.entries -= gone as u32;
            self.bytes.fetch_sub(gone_bytes, Ordering::Relaxed);
        }
        // Allow two passes over all buckets.
        self.make_room(self.budget() - self.spare_bytes, 2 * buckets_most * self.shards.len());
    }

    /// Evicts all clean entries, and prevents reads in progress from caching the records that they find.
    pub(super) fn forget_clean(&self) {
        for Shard(buckets) in &self.shards {
            let mut buckets = buckets.lock();
            buckets.changes += 1;
            // An entry that was read recently survives the first visit to its bucket.
            let freed = (0..2 * buckets.buckets.len()).map(|_| buckets.make_room()).sum();
            self.bytes.fetch_sub(freed, Ordering::Relaxed);
        }
    }

    /// Evicts clean entries until the total fits `bytes_max` or `buckets_max` buckets have been scanned. A recently
    /// used entry survives one pass.
    fn make_room(&self, bytes_max: u64, buckets_max: usize) {
        for _ in 0..buckets_max {
            if self.bytes.load(Ordering::Relaxed) <= bytes_max {
                return;
            }
            let shard = self.hand.fetch_add(1, Ordering::Relaxed) % self.shards.len();
            let mut buckets = self.shards[shard].0.lock();
            let freed = buckets.make_room();
            self.bytes.fetch_sub(freed, Ordering::Relaxed);
        }
    }
}

/// The entries that were unflushed at one moment, by shard.
pub(super) struct MemtableSnapshot(Box<[ShardCopy]>);

/// A snapshot's copy of one shard. The first reader sorts the entries.
#[derive(Default)]
struct ShardCopy {
    unsorted: Mutex<Unsorted>,
    sorted: OnceLock<Vec<KeyValue>>,
}

enum Unsorted {
    /// The keys that have changed since the snapshot, each with the unflushed entry that it had, if any.
    Originals(HashMap<Box<[u8]>, Option<KeyValue>>),
    /// All entries, until they move to [`ShardCopy::sorted`].
    Copied(Vec<KeyValue>),
}

impl Default for Unsorted {
    fn default() -> Unsorted {
        Unsorted::Originals(HashMap::default())
    }
}

impl MemtableSnapshot {
    /// Copies all shards, so that later reads take none of the locks of `source`. It works in short slices, because it
    /// runs at the priority of the serving threads, and on all nodes at once. The pauses add at most about a second.
    pub(super) fn detach(&self, source: &Memtable) {
        let mut copied = 0;
        for shard in 0..self.0.len() {
            copied += self.entries_from(source, shard, &[]).len();
            if copied >= DETACH_SLICE_ENTRIES {
                copied = 0;
                std::thread::sleep(DETACH_PAUSE);
            }
        }
    }

    /// Returns a key's record or tombstone. `source` is the memtable from which the snapshot was taken.
    pub(super) fn get(&self, source: &Memtable, key: &[u8]) -> Option<KeyValue> {
        let (head, shard) = (head(key), shard_of(head(key)));
        if self.0[shard].sorted.get().is_none() {
            // Copying the shard would make a few lookups cost as much as the whole memtable.
            let mut buckets = source.shard(head).lock();
            if let Unsorted::Originals(originals) = &*self.0[shard].unsorted.lock() {
                let unchanged =
                    || buckets.find(head, key).filter(|entry| entry.table != CLEAN).map(|entry| entry.keyed());
                return originals.get(key).cloned().unwrap_or_else(unchanged);
            }
        }
        self.entries_from(source, shard, key).first().filter(|entry| entry.key() == key).cloned()
    }

    /// Iterates over the entries in `from..to` (unbounded if `to` is `None`) in key order.
    pub(super) fn range<'a>(
        &'a self,
        source: &'a Memtable,
        from: &'a [u8],
        to: Option<&'a [u8]>,
    ) -> impl Iterator<Item = &'a KeyValue> {
        (shard_of(head(from))..=shard_of(to.map_or(u64::MAX, head)))
            .flat_map(move |shard| self.entries_from(source, shard, from))
            .take_while(move |entry| to.is_none_or(|to| entry.key() < to))
    }

    fn entries_from(&self, source: &Memtable, shard: usize, from: &[u8]) -> &[KeyValue] {
        let entries = self.0[shard].sorted.get_or_init(|| {
            drop(source.unshared(shard));
            let mut entries = match &mut *self.0[shard].unsorted.lock() {
                Unsorted::Copied(entries) => std::mem::take(entries),
                Unsorted::Originals(_) => unreachable!("the shard has just been copied"),
            };
            entries.sort_unstable_by(|one, other| one.key().cmp(other.key()));
            entries
        });
        &entries[entries.partition_point(|entry| entry.key() < from)..]
    }
}

fn shard_of(head: u64) -> usize {
    (head >> (64 - SHARD_BITS)) as usize
}

/// Returns the smallest key with this head. Heads are padded with zeros, so trailing zeros are removed.
fn least_key(head: u64) -> Bytes {
    let bytes = head.to_be_bytes();
    let length = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    Bytes::copy_from_slice(&bytes[..length])
}

#[cfg(test)]
mod tests {
    use super::super::memtable_shard::{
        BUCKET_BYTES_PER_ENTRY_MAX, BUCKET_ENTRIES_MAX, BUCKETS_PER_ENTRY_MAX, ENTRY_BYTES,
    };
    use super::*;
    use hashbrown::HashTable;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    fn apply(entries: &Memtable, key: &[u8], record: Option<&[u8]>) {
        let keyed = record.map_or_else(|| KeyValue::removed(key), |record| KeyValue::copied(key, record));
        entries.apply(std::iter::once(&keyed), &mut |_, _| ());
    }

    #[test]
    fn a_cached_miss_is_replaced_by_a_write_and_never_flushed() {
        let entries = Memtable::new(1 << 20, 1 << 10);
        let change_token = entries.look(b"key").unwrap_err();
        entries.remember(b"key", None, change_token);
        assert_eq!((entries.look(b"key"), entries.of_table(u32::MAX, 1).flatten().count()), (Ok(None), 0));
        apply(&entries, b"key", Some(b"record"));
        entries.remember(b"key", None, change_token);
        assert_eq!(entries.look(b"key"), Ok(Some(Bytes::from_static(b"record"))));
        assert_eq!(entries.bytes(), held(&entries, |_| true));
    }

    /// Sums the sizes of the entries that `which` selects.
    fn held(entries: &Memtable, which: impl Fn(&MemtableEntry) -> bool) -> u64 {
        let buckets = entries.shards.iter().map(|Shard(buckets)| buckets.lock());
        buckets
            .map(|buckets| {
                buckets.buckets.iter().flatten().filter(|entry| which(entry)).map(MemtableEntry::bytes).sum::<u64>()
            })
            .sum()
    }

    fn pair(entry: &KeyValue) -> (Bytes, Option<Bytes>) {
        (entry.shared_key(), entry.shared_value())
    }

    /// Collects the unflushed entries of a range, page by page.
    fn unflushed(entries: &Memtable, from: &[u8], to: Option<&[u8]>) -> Vec<(Bytes, Option<Bytes>)> {
        let (mut all, mut next) = (Vec::new(), Some(Bytes::copy_from_slice(from)));
        while let Some(from) = next {
            let page = entries.page(&from, to, u32::MAX);
            assert!(page.next.as_ref().is_none_or(|next| *next > from), "each page makes progress");
            all.extend(page.entries.iter().map(pair));
            next = page.next;
        }
        all
    }

    /// Generates short keys, and many with a common prefix.
    fn keys() -> impl Strategy<Value = Vec<u8>> {
        let byte = prop_oneof![Just(0u8), Just(1), Just(0x40), Just(255)];
        let long = (0u16..900).prop_map(|tail| [&[7; 6], &tail.to_be_bytes()[..], &tail.to_le_bytes()].concat());
        prop_oneof![proptest::collection::vec(byte, 1..12), long]
    }

    #[derive(Clone, Debug)]
    enum Step {
        Put(Vec<u8>, Option<u8>),
        BeginTable,
        /// Flushes the full tables.
        File,
        Read(Vec<u8>),
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            40 => (keys(), proptest::option::weighted(0.8, any::<u8>())).prop_map(|(key, value)| Step::Put(key, value)),
            10 => keys().prop_map(Step::Read),
            2 => Just(Step::BeginTable),
            2 => Just(Step::File),
        ]
    }

    proptest! {
        /// The memtable and the tables always agree with a plain map, and each flush receives the right entries.
        #[test]
        fn the_memtable_and_tables_behave_like_a_sorted_map(
            steps in proptest::collection::vec(step(), 1..700),
            (from, to) in (keys(), proptest::option::of(keys())),
            bytes_max in prop_oneof![Just(0u64), Just(20_000), Just(1 << 20)],
        ) {
            let entries = Memtable::new(bytes_max, 5_000);
            let (mut model, mut tables) = (BTreeMap::new(), BTreeMap::<Bytes, Bytes>::new());
            let (mut full, mut changed) = (0, BTreeMap::new());
            for step in steps {
                match step {
                    Step::Put(key, value) => {
                        let value = value.map(|value| vec![value; usize::from(value % 40) + 1]);
                        apply(&entries, &key, value.as_deref());
                        changed.insert(Bytes::from(key.clone()), full + 1);
                        model.insert(Bytes::from(key), value.map(Bytes::from));
                    }
                    Step::BeginTable => {
                        full = entries.begin_table();
                        prop_assert_eq!(entries.active_bytes(), 0);
                    }
                    Step::File => {
                        let written: Vec<_> = entries.of_table(full, 3).flatten().map(|entry| pair(&entry)).collect();
                        prop_assert!(written.is_sorted());
                        for (key, record) in written {
                            prop_assert!(changed[&key] <= full, "the key belongs to a later table");
                            prop_assert_eq!(&model[&key], &record);
                            match record {
                                Some(record) => drop(tables.insert(key, record)),
                                None => drop(tables.remove(&key)),
                            }
                        }
                        entries.mark_flushed(full);
                        changed.retain(|_, table| *table > full);
                        let held = held(&entries, |_| true);
                        prop_assert_eq!(held, entries.bytes.load(Ordering::Relaxed));
                        prop_assert!(held <= bytes_max || held == self::held(&entries, |entry| entry.table != CLEAN));
                    }
                    Step::Read(key) => {
                        // Also covers duplicate keys, which share a shard.
                        entries.fetch_ahead(&[&key, b"other", &key]);
                        let wanted = model.get(&key[..]).cloned().flatten();
                        let found = entries.look(&key).unwrap_or_else(|change_token| {
                            let found = tables.get(&key[..]).cloned();
                            found.iter().for_each(|record| entries.remember(&key, Some(record), change_token));
                            found
                        });
                        prop_assert_eq!(found, wanted);
                    }
                }
            }
            let inside = |key: &&Bytes| key[..] >= from[..] && to.as_ref().is_none_or(|to| key[..] < to[..]);
            let wanted: Vec<_> = changed.keys().filter(inside).map(|key| (key.clone(), model[key].clone())).collect();
            prop_assert_eq!(unflushed(&entries, &from, to.as_deref()), wanted);
        }
    }

    #[test]
    fn writers_preserve_only_what_they_replace_and_a_detached_snapshot_takes_no_lock() {
        let entries = Memtable::new(1 << 20, 0);
        let key = |number: u64| number.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes();
        (0..20_000).for_each(|number| apply(&entries, &key(number), Some(b"old")));
        let (before, snapshot) = (unflushed(&entries, &[], None), entries.snapshot());
        for record in [Some(&b"new"[..]), None] {
            (19_500..20_500).for_each(|number| apply(&entries, &key(number), record));
        }
        let preserved = snapshot.0.iter().map(|copy| match &*copy.unsorted.lock() {
            Unsorted::Originals(originals) => originals.len(),
            Unsorted::Copied(entries) => entries.len(),
        });
        assert_eq!(preserved.sum::<usize>(), 1_000);
        snapshot.detach(&entries);
        let _locks: Vec<_> = entries.shards.iter().map(|Shard(buckets)| buckets.lock()).collect();
        assert_eq!(snapshot.range(&entries, &[], None).map(pair).collect::<Vec<_>>(), before);
    }

    #[test]
    fn a_stale_read_is_not_cached() {
        let entries = Memtable::new(1 << 20, 0);
        let change_token = entries.look(b"key").unwrap_err();
        apply(&entries, b"key", Some(b"new"));
        let full = entries.begin_table();
        entries.mark_flushed(full);
        entries.remember(b"key", Some(b"old"), change_token);
        assert_eq!(entries.look(b"key"), Ok(Some(Bytes::from_static(b"new"))));
        apply(&entries, b"key", None);
        let full = entries.begin_table();
        entries.mark_flushed(full);
        entries.remember(b"key", Some(b"old"), change_token);
        assert!(entries.look(b"key").is_err(), "a flushed tombstone leaves no entry");
    }

    #[test]
    fn buckets_split_by_prefix_and_their_number_is_bounded() {
        let entries = Memtable::new(0, 0);
        for number in 0..20_000u64 {
            let token = (3 << 50) | (number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 14);
            apply(&entries, &token.to_be_bytes(), Some(b"v"));
            apply(&entries, &[&[255; 8], &number.to_be_bytes()[..]].concat(), Some(b"v"));
        }
        let buckets = |head: u64| {
            let buckets = entries.shard(head).lock();
            (buckets.buckets.len(), buckets.buckets.iter().map(HashTable::len).max().unwrap())
        };
        let (_, largest) = buckets(3 << 50);
        assert!(largest <= BUCKET_ENTRIES_MAX, "{largest}");
        let (count, largest) = buckets(u64::MAX);
        assert!(count <= 20_000 * BUCKETS_PER_ENTRY_MAX && largest == 20_000, "{count}");
        assert_eq!(unflushed(&entries, &[], None).len(), 40_000);
    }

    #[test]
    fn buckets_stay_small_under_churn() {
        let entries = Memtable::new(20_000 * (ENTRY_BYTES + 9), 0);
        for number in 0..400_000u64 {
            let key = number.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes();
            let change_token = entries.look(&key).unwrap_err();
            entries.remember(&key, Some(b"v"), change_token);
        }
        let buckets = || entries.shards.iter().map(|Shard(buckets)| buckets.lock());
        let count: u32 = buckets().map(|buckets| buckets.entries).sum();
        let bytes: usize = buckets()
            .flat_map(|buckets| buckets.buckets.iter().map(HashTable::allocation_size).collect::<Vec<_>>())
            .sum();
        assert!(bytes <= count as usize * BUCKET_BYTES_PER_ENTRY_MAX, "{bytes} bytes for {count} entries");
    }

    #[test]
    fn reads_of_one_slot_stay_within_the_budget_that_filters_leave() {
        let entries = Memtable::new(8 << 20, 0);
        entries.lend(4 << 20);
        let mut hits = 0;
        for number in 0..20_000u64 {
            let key = (number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 14).to_be_bytes();
            entries.remember(&key, Some(&[0; 1000]), entries.look(&key).unwrap_err());
            hits += u32::from(entries.look(&key).is_ok());
            assert!(entries.bytes() < 5 << 20, "{} bytes", entries.bytes());
        }
        assert!(hits > 19_000, "only {hits} new entries were cached");
    }

    #[test]
    fn writes_evict_clean_entries_without_waiting_for_a_flush() {
        let entries = Memtable::new(20_000 * (ENTRY_BYTES + 9), 0);
        let change =
            |number: u64| apply(&entries, &number.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes(), Some(b"v"));
        (0..20_000).for_each(change);
        entries.mark_flushed(entries.begin_table());
        (20_000..30_000).for_each(change);
        let bytes = held(&entries, |_| true);
        assert!(bytes <= entries.bytes_max * 11 / 10, "{bytes}");
    }

    #[test]
    fn recently_used_entries_survive_eviction() {
        let entries = Memtable::new(300 * (ENTRY_BYTES + 11), 0);
        let key = |number: u32| [&(number.wrapping_mul(0x9e37_79b9)).to_be_bytes()[..], b"tail"].concat();
        for number in 0..3_000 {
            (0..30).for_each(|wanted| {
                if let Err(change_token) = entries.look(&key(wanted)) {
                    entries.remember(&key(wanted), Some(b"old"), change_token);
                }
            });
            let change_token = entries.look(&key(number + 100)).unwrap_err();
            entries.remember(&key(number + 100), Some(b"new"), change_token);
        }
        let kept = (0..30).filter(|wanted| entries.look(&key(*wanted)).is_ok()).count();
        assert!(kept >= 25, "{kept}");
    }
}
