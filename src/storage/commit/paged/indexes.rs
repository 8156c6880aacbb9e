//! The cache of the B+ trees (indexes) of large collections: tracks which keys have one and decides which stay in
//! memory.
//!
//! # Contract
//! - The cache stays within its memory budget, except for the data that the current command reads and for members that
//!   have no page yet. When those members take two thirds of the budget, the cache is [under
//!   pressure](Indexes::is_under_pressure), and changing them also writes pages.
//! - Eviction approximates least recently used order with the CLOCK (second chance) algorithm. It removes individual
//!   pages of a large index, or all of a small one. An index that is expensive to rebuild is evicted only as a last
//!   resort.
//! - After evicting an index, the cache remembers that its key holds a large collection.

use super::delta_writer::Open;
use bytes::Bytes;
use foldhash::HashMap;
use indexmap::{IndexMap, IndexSet};
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// The memory overhead of one cached key.
const SLOT_BYTES: usize = 128;

/// Keys get `1 / KEYS_SHARE` of the budget, and indexes get the rest.
const KEYS_SHARE: usize = 8;

/// The assumed size of a collection that has not been read yet.
const UNKNOWN_BYTES: usize = 64 << 20;

/// The minimum memory to free in one step. A smaller index is evicted entirely.
const EVICTED_BYTES_MIN: usize = 256 << 10;

/// The maximum length of the write-back queue. A collection that does not fit is queued on its next use.
const QUEUED_MAX: usize = 1 << 16;

/// After indexing a collection fails, it is retried after this many changes.
pub(in crate::storage::commit) const CHANGES_UNFIT: u8 = 64;

/// A collection of up to this size can be indexed in a few milliseconds.
pub const QUICK_BYTES_MAX: usize = 256 << 10;

/// The number of locks in [`Indexes::loading`].
const LANES: usize = 64;

/// The number of words in [`Slots::filter`].
const FILTER_WORDS: usize = 256;

/// How soon a key's index can be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IndexState {
    /// The key cannot be indexed.
    None,
    /// The index may be slow to build.
    Cold,
    /// The index is cached or quick to build. Holds the collection's approximate size in bytes.
    Warm(usize),
}

/// Selects the large collections whose values a scan skips.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Skip {
    /// Skips no collections.
    Nothing,
    /// Skips collections that have a cached index or are stored in pages.
    Indexed,
    /// Skips collections that have a cached index or would be slow to read.
    Slow,
    /// Skips all large collections.
    All,
}

/// The cache entry of a large collection.
pub(in crate::storage::commit) enum Slot {
    /// The index is not loaded. Holds the collection's size in bytes.
    Known(usize),
    /// The holder of this ticket is building the index without the key's lock. Any change to the collection cancels it.
    Loading(u64),
    /// A caller has taken the index out. Holds the collection's size and the index's memory use.
    InUse(usize, usize),
    Open(Box<Open>),
    /// The collection could not be indexed. Holds the number of changes until the next attempt.
    Unfit(u8),
}

impl Slot {
    /// The slot of a damaged collection. It forces a full read, which detects the damage. Its number of changes until
    /// the next attempt is zero, so the repaired copy can be indexed immediately.
    pub const DAMAGED: Slot = Slot::Unfit(0);

    fn memory_bytes(&self) -> usize {
        match self {
            Slot::Open(open) => open.memory_bytes(),
            Slot::InUse(_, memory_bytes) => *memory_bytes,
            _ => 0,
        }
    }

    /// Returns the memory that only a write-back can free.
    fn dirty_bytes(&self) -> usize {
        match self {
            Slot::Open(open) if !open.is_cheap_to_rebuild() => open.memory_bytes() - open.evictable_bytes(),
            _ => 0,
        }
    }
}

pub(in crate::storage::commit) struct Indexes {
    /// [`Slots::filter`], which is checked without the lock, because most keys have no slot.
    filter: Arc<[AtomicU64]>,
    is_under_pressure: AtomicBool,
    slots: Mutex<Slots>,
    /// One lock per [`lane`]; see [`Indexes::turn_to_load`].
    loading: [Mutex<()>; LANES],
}

#[derive(Default)]
pub(in crate::storage::commit) struct Slots {
    /// Each slot has a flag that says whether it was used since the CLOCK hand last passed it.
    slots: IndexMap<Bytes, (Slot, bool), foldhash::fast::RandomState>,
    hand: usize,
    budget: usize,
    /// The memory of the indexes, and of the keys.
    index_bytes: usize,
    key_bytes: usize,
    /// How much of the indexes' memory counts against the budget, and how much of it is dirty.
    charged_bytes: usize,
    dirty_bytes: usize,
    /// The keys that are waiting for a write-back.
    queue: IndexSet<Bytes, foldhash::fast::RandomState>,
    evictions: u64,
    tickets: u64,
    /// A counting filter with the [`bit`] of every cached key set. `counts` holds the number of keys per bit.
    filter: Arc<[AtomicU64]>,
    counts: HashMap<(usize, u64), usize>,
}

/// Chooses a lane by the last byte of the key's token, which is a hash.
fn lane(key: &[u8]) -> usize {
    usize::from(key.get(7).copied().unwrap_or_default()) % LANES
}

/// The word and the mask of a key's bit in the filter.
fn bit(key: &[u8]) -> (usize, u64) {
    (usize::from(key.get(6).copied().unwrap_or_default()) % FILTER_WORDS, 1 << lane(key))
}

impl Slots {
    fn get(&self, key: &[u8]) -> Option<&Slot> {
        self.slots.get(key).map(|(slot, _)| slot)
    }

    /// Sets a key's slot and returns the previous one.
    pub fn put(&mut self, key: &[u8], slot: Slot) -> Option<Slot> {
        self.count_in(&slot);
        if let Some(own) = self.slots.get_mut(key) {
            let (before, _) = std::mem::replace(own, (slot, true));
            self.count_out(&before);
            return Some(before);
        }
        self.key_bytes += SLOT_BYTES + key.len();
        // Evict the keys of small collections first, because a large collection whose key was evicted has to be read in
        // full. Keys with an open index go last, since indexes have their own budget.
        let is_cheap = |_: &[u8], slot: &Slot| matches!(slot, Slot::Known(..=QUICK_BYTES_MAX) | Slot::Unfit(_));
        let is_shut = |_: &[u8], slot: &Slot| !matches!(slot, Slot::Open(_) | Slot::Loading(_));
        while self.key_bytes > self.budget / KEYS_SHARE
            && let Some(other) =
                self.unused(is_cheap).or_else(|| self.unused(is_shut)).or_else(|| self.unused(|_, _| true))
        {
            self.remove(&other);
        }
        let (word, mask) = bit(key);
        self.filter[word].fetch_or(mask, Ordering::Release);
        *self.counts.entry(bit(key)).or_default() += 1;
        self.slots.insert(Bytes::copy_from_slice(key), (slot, true));
        None
    }

    /// Returns the memory that counts against the budget. Dirty memory is capped, so that an oversized collection
    /// neither evicts all others nor is evicted before its write-back.
    fn charge(&self, slot: &Slot) -> usize {
        let Slot::Open(open) = slot else { return 0 };
        open.memory_bytes() - slot.dirty_bytes().saturating_sub(self.budget / 4 * 3)
    }

    fn count_in(&mut self, slot: &Slot) {
        self.index_bytes += slot.memory_bytes();
        self.charged_bytes += self.charge(slot);
        self.dirty_bytes += slot.dirty_bytes();
    }

    fn count_out(&mut self, slot: &Slot) {
        self.index_bytes -= slot.memory_bytes();
        self.charged_bytes -= self.charge(slot);
        self.dirty_bytes -= slot.dirty_bytes();
    }

    /// Queues a key for write-back. Returns false if the queue is full.
    fn enqueue(&mut self, key: &[u8]) -> bool {
        let has_room = self.queue.len() < QUEUED_MAX;
        if has_room {
            self.queue.insert(Bytes::copy_from_slice(key));
        }
        has_room
    }

    /// Advances the CLOCK hand to the next key that satisfies `may_go` and has not been used since the last pass.
    fn unused(&mut self, may_go: impl Fn(&[u8], &Slot) -> bool) -> Option<Bytes> {
        for _ in 0..2 * self.slots.len() {
            self.hand = (self.hand + 1) % self.slots.len();
            let (key, (slot, is_used)) = self.slots.get_index_mut(self.hand)?;
            if may_go(key, slot) && !std::mem::take(is_used) {
                return Some(key.clone());
            }
        }
        None
    }

    /// Evicts pages, and whole indexes other than that of `key`, until the cache fits its budget.
    fn evict_beside(&mut self, key: &[u8]) -> Vec<Slot> {
        let goes_whole = |other: &[u8], open: &Open| {
            other != key && open.is_cheap_to_rebuild() && open.evictable_bytes() <= EVICTED_BYTES_MIN
        };
        let gives_way = |other: &[u8], slot: &Slot| match slot {
            Slot::Open(open) => goes_whole(other, open) || open.evictable_bytes() > 0,
            _ => false,
        };
        let mut evicted = Vec::new();
        while let Some(excess @ 1..) = self.charged_bytes.checked_sub(self.budget - self.budget / KEYS_SHARE) {
            let other = match self.unused(gives_way) {
                Some(other) if matches!(self.get(&other), Some(Slot::Open(open)) if goes_whole(&other, open)) => other,
                Some(other) if self.evict_pages(&other, excess.max(EVICTED_BYTES_MIN)) > 0 => continue,
                _ => match self.unused(|other, slot| matches!(slot, Slot::Open(_)) && other != key) {
                    Some(other) => other,
                    None => break,
                },
            };
            let Some(Slot::Open(open)) = self.get(&other) else { break };
            evicted.extend(self.put(&other, Slot::Known(open.indexed.bytes())));
            self.evictions += 1;
        }
        evicted
    }

    /// Evicts about `bytes` of an index's pages. Returns the amount freed.
    fn evict_pages(&mut self, key: &[u8], bytes: usize) -> usize {
        let Some(at) = self.slots.get_index_of(key) else { return 0 };
        let mut slot = std::mem::replace(&mut self.slots[at].0, Slot::Known(0));
        self.count_out(&slot);
        let freed = if let Slot::Open(open) = &mut slot { open.evict(bytes) } else { 0 };
        self.count_in(&slot);
        self.slots[at].0 = slot;
        freed
    }

    fn remove(&mut self, key: &[u8]) -> Option<Slot> {
        let (slot, _) = self.slots.swap_remove(key)?;
        self.count_out(&slot);
        self.key_bytes -= SLOT_BYTES + key.len();
        let count = self.counts.entry(bit(key)).or_default();
        *count -= 1;
        if *count == 0 {
            let (word, mask) = bit(key);
            self.filter[word].fetch_and(!mask, Ordering::Release);
            self.counts.remove(&(word, mask));
        }
        Some(slot)
    }
}

impl Indexes {
    /// Creates an empty cache with a budget in bytes.
    pub fn new(budget: u64) -> Indexes {
        let filter: Arc<[AtomicU64]> = (0..FILTER_WORDS).map(|_| AtomicU64::new(0)).collect();
        let slots =
            Slots { filter: filter.clone(), budget: usize::try_from(budget).unwrap_or(usize::MAX), ..Slots::default() };
        Indexes {
            filter,
            is_under_pressure: AtomicBool::new(false),
            slots: Mutex::new(slots),
            loading: [const { Mutex::new(()) }; LANES],
        }
    }

    pub fn budget(&self) -> usize {
        self.slots.lock().budget
    }

    /// Returns the memory in use and the number of evicted indexes.
    pub fn stats(&self) -> (u64, u64) {
        let slots = self.slots.lock();
        ((slots.index_bytes + slots.key_bytes) as u64, slots.evictions)
    }

    pub fn change<T>(&self, change: impl FnOnce(&mut Slots) -> T) -> T {
        change(&mut self.slots.lock())
    }

    /// Whether dirty pages used too much of the budget when an index was last returned to the cache.
    pub fn is_under_pressure(&self) -> bool {
        self.is_under_pressure.load(Ordering::Relaxed)
    }

    /// Takes the keys that wait for a write-back. Under pressure, they include those whose write-back was put off.
    pub fn take_queue(&self) -> Vec<Bytes> {
        let Slots { slots, queue, .. } = &mut *self.slots.lock();
        if self.is_under_pressure() {
            let dirty = slots.iter().filter(|(_, (slot, _))| slot.dirty_bytes() > 0).map(|(key, _)| key.clone());
            queue.extend(dirty.take(QUEUED_MAX));
        }
        queue.drain(..).collect()
    }

    fn may_have(&self, key: &[u8]) -> bool {
        let (word, mask) = bit(key);
        self.filter[word].load(Ordering::Acquire) & mask != 0
    }

    pub fn has(&self, key: &[u8]) -> bool {
        self.may_have(key) && !matches!(self.slots.lock().get(key), None | Some(Slot::Unfit(_)))
    }

    /// Returns `None` if the key is not in the cache. On a slow disk, even a small index takes long to load.
    pub fn state(&self, key: &[u8], is_disk_slow: impl FnOnce() -> bool) -> Option<IndexState> {
        if !self.may_have(key) {
            return None;
        }
        Some(match self.slots.lock().get(key)? {
            Slot::Open(open) => IndexState::Warm(open.indexed.bytes()),
            Slot::InUse(bytes, _) => IndexState::Warm(*bytes),
            Slot::Known(bytes @ ..=QUICK_BYTES_MAX) if !is_disk_slow() => IndexState::Warm(*bytes),
            Slot::Known(_) | Slot::Loading(_) => IndexState::Cold,
            Slot::Unfit(_) => IndexState::None,
        })
    }

    pub fn paged_bytes(&self, key: &[u8]) -> usize {
        if !self.may_have(key) {
            return 0;
        }
        match self.slots.lock().get(key) {
            Some(Slot::Known(bytes) | Slot::InUse(bytes, _)) => *bytes,
            Some(Slot::Open(open)) => open.indexed.bytes(),
            Some(Slot::Loading(_)) => UNKNOWN_BYTES,
            Some(Slot::Unfit(_)) | None => 0,
        }
    }

    /// Serializes the loading of an index. Take it before the key's lock. Without this lock, a second loader would
    /// cancel the first one's ticket, and the first would have to rebuild the index under the key's lock.
    pub fn turn_to_load(&self, key: &[u8]) -> MutexGuard<'_, ()> {
        self.loading[lane(key)].lock()
    }

    /// Returns a ticket for [`Slot::Loading`], or `None` if there is nothing to load. Requires the key's lock.
    pub fn begin_loading(&self, key: &[u8]) -> Option<u64> {
        self.change(|slots| {
            if matches!(slots.get(key), Some(Slot::Open(_) | Slot::Unfit(_))) {
                return None;
            }
            slots.tickets += 1;
            slots.put(key, Slot::Loading(slots.tickets));
            Some(slots.tickets)
        })
    }

    /// Whether the collection is unchanged since `ticket` was issued. Requires the key's lock.
    pub fn is_loading(&self, key: &[u8], ticket: u64) -> bool {
        matches!(self.slots.lock().get(key), Some(Slot::Loading(own)) if *own == ticket)
    }

    /// Whether a collection's index is in the cache now.
    pub fn is_open(&self, key: &[u8]) -> bool {
        self.may_have(key) && matches!(self.slots.lock().get(key), Some(Slot::Open(_)))
    }

    /// Records that a key holds a large collection of this size, unless the key is already cached.
    pub fn note(&self, key: &[u8], bytes: usize) {
        self.change(|slots| {
            if slots.get(key).is_none() {
                slots.put(key, Slot::Known(bytes));
            }
        });
    }

    /// Records a large collection of unknown size. Returns whether the cache has capacity for more keys.
    pub fn note_large(&self, key: &[u8]) -> bool {
        self.note(key, UNKNOWN_BYTES);
        let slots = self.slots.lock();
        slots.key_bytes < slots.budget / KEYS_SHARE / 2
    }

    /// Records that part of a collection is missing or corrupted.
    pub fn note_damage(&self, key: &[u8]) {
        drop(self.change(|slots| slots.put(key, Slot::DAMAGED)));
    }

    /// Notes that a record was changed without its index. `paged_bytes` is its new size if it now holds a paged
    /// collection. Call it under the key's lock.
    pub fn changed(&self, key: &[u8], paged_bytes: Option<usize>) {
        if !self.may_have(key) && paged_bytes.is_none() {
            return;
        }
        let index = self.change(|slots| {
            let before = match (paged_bytes, slots.get(key)) {
                (None, _) => slots.remove(key),
                (Some(_), Some(&Slot::Unfit(changes @ 1..))) => slots.put(key, Slot::Unfit(changes - 1)),
                (Some(bytes), _) => slots.put(key, Slot::Known(bytes)),
            };
            // A smaller collection is split into pages when it is next used.
            if matches!(slots.get(key), Some(Slot::Known(bytes)) if *bytes > QUICK_BYTES_MAX) {
                slots.enqueue(key);
            }
            before
        });
        // Free the index outside the lock.
        if let Some(Slot::Open(open)) = index {
            open.discard();
        }
    }

    /// Takes an index out of the cache for use. Requires the key's lock.
    pub fn take(&self, key: &[u8]) -> Option<Slot> {
        self.change(|slots| match slots.get(key) {
            Some(Slot::Open(open)) => slots.put(key, Slot::InUse(open.indexed.bytes(), open.memory_bytes())),
            Some(Slot::Known(_) | Slot::Loading(_) | Slot::InUse(..)) => slots.put(key, Slot::Known(UNKNOWN_BYTES)),
            Some(Slot::Unfit(changes)) => Some(Slot::Unfit(*changes)),
            None => None,
        })
    }

    /// Drops a taken index that no longer matches the stored data. Requires the key's lock.
    pub fn discard(&self, key: &[u8], open: Box<Open>) {
        drop(self.change(|slots| slots.put(key, Slot::Known(open.indexed.bytes()))));
        open.discard();
    }

    /// Returns an index to the cache, and evicts pages and other indexes to fit the budget. Requires the key's lock.
    pub fn keep(&self, key: &[u8], mut open: Box<Open>) {
        let evicted = self.change(|slots| {
            open.is_queued =
                open.is_queued || ((open.wants_write_back(false) || open.has_obsolete()) && slots.enqueue(key));
            slots.put(key, Slot::Open(open));
            self.is_under_pressure.store(slots.dirty_bytes > slots.budget / 3 * 2, Ordering::Relaxed);
            slots.evict_beside(key)
        });
        for slot in evicted {
            if let Slot::Open(open) = slot {
                open.discard();
            }
        }
    }
}
