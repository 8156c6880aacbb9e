//! The indexes of long collections, as a cache: which keys have one, and which of them are kept.

use super::delta_chain::INDEXED_BYTES_MAX;
use super::delta_writer::Open;
use bytes::Bytes;
use foldhash::HashMap;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

/// All indexes together are of records with at most so many bytes.
const INDEXES_BYTES_MAX: usize = 4 * INDEXED_BYTES_MAX;

/// So many keys are remembered whose collections are long.
const KEYS_MAX: usize = 1024;

/// How often a collection that cannot be indexed is changed before that is tried again.
pub(super) const CHANGES_UNFIT: u8 = 64;

/// The index of so many bytes is made in a few milliseconds.
pub(super) const QUICK_BYTES_MAX: usize = 256 << 10;

/// How soon a key's index can be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IndexState {
    /// It is to have none.
    None,
    /// To make it may take long.
    Cold,
    /// At once, or nearly. The collection has about so many bytes.
    Warm(usize),
}

/// Of which long collections a scan shows no value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Skip {
    /// Of none.
    Nothing,
    /// Of those that have an index now.
    Indexed,
    /// Also of those that would take long to read.
    Slow,
}

/// What is known of a key with a long collection.
pub(super) enum Slot {
    /// It may be indexed, and has so many bytes.
    Known(usize),
    /// Its index is being made without the key's lock, by who has this ticket. Whoever changes the collection takes this away.
    Loading(u64),
    /// Somebody works with its index, which has so many bytes.
    InUse(usize),
    Open(Box<Open>),
    /// It could not be indexed; how many changes that is believed.
    Unfit(u8),
}

impl Slot {
    fn bytes(&self) -> usize {
        if let Slot::Open(open) = self { open.indexed.bytes() } else { 0 }
    }
}

/// The indexes.
#[derive(Default)]
pub(super) struct Indexes {
    /// [`Slots::filter`], looked at first and without the lock: most keys have no slot.
    filter: AtomicU64,
    slots: Mutex<Slots>,
}

#[derive(Default)]
pub(super) struct Slots {
    slots: HashMap<Bytes, Slot>,
    pub(super) bytes: usize,
    tickets: u64,
    /// A counting filter: the [`bit`] of each key that has a slot, and for each bit how many have it.
    filter: u64,
    counts: HashMap<u64, usize>,
}

/// By the last byte of a key's token, which is a hash.
fn bit(key: &[u8]) -> u64 {
    1 << (key.get(7).copied().unwrap_or_default() % 64)
}

impl Slots {
    /// Gives what the key had.
    pub(super) fn put(&mut self, key: &[u8], slot: Slot) -> Option<Slot> {
        self.bytes += slot.bytes();
        if let Some(own) = self.slots.get_mut(key) {
            self.bytes -= own.bytes();
            return Some(std::mem::replace(own, slot));
        }
        if self.slots.len() >= KEYS_MAX
            && let Some(other) = self.cheap_to_forget()
        {
            self.remove(&other);
        }
        self.filter |= bit(key);
        *self.counts.entry(bit(key)).or_default() += 1;
        self.slots.insert(Bytes::copy_from_slice(key), slot)
    }

    /// The shortest of a few: many short collections that come and go leave a long one its index.
    fn cheap_to_forget(&self) -> Option<Bytes> {
        let cost = |slot: &Slot| if matches!(slot, Slot::Loading(_)) { usize::MAX } else { slot.bytes() };
        self.slots.iter().take(8).min_by_key(|(_, slot)| cost(slot)).map(|(key, _)| key.clone())
    }

    pub(super) fn remove(&mut self, key: &[u8]) -> Option<Slot> {
        let slot = self.slots.remove(key)?;
        self.bytes -= slot.bytes();
        let count = self.counts.entry(bit(key)).or_default();
        *count -= 1;
        if *count == 0 {
            self.filter &= !bit(key);
        }
        Some(slot)
    }
}

impl Indexes {
    pub(super) fn change<T>(&self, change: impl FnOnce(&mut Slots) -> T) -> T {
        let mut slots = self.slots.lock();
        let answer = change(&mut slots);
        self.filter.store(slots.filter, Ordering::Release);
        answer
    }

    fn may_have(&self, key: &[u8]) -> bool {
        self.filter.load(Ordering::Acquire) & bit(key) != 0
    }

    pub(super) fn has(&self, key: &[u8]) -> bool {
        self.may_have(key) && !matches!(self.slots.lock().slots.get(key), None | Some(Slot::Unfit(_)))
    }

    /// `None` if nothing is remembered of the key.
    pub(super) fn state(&self, key: &[u8]) -> Option<IndexState> {
        if !self.may_have(key) {
            return None;
        }
        Some(match self.slots.lock().slots.get(key)? {
            Slot::Open(open) => IndexState::Warm(open.indexed.bytes()),
            Slot::InUse(bytes) | Slot::Known(bytes @ ..=QUICK_BYTES_MAX) => IndexState::Warm(*bytes),
            Slot::Known(_) | Slot::Loading(_) => IndexState::Cold,
            Slot::Unfit(_) => IndexState::None,
        })
    }

    pub(super) fn long_bytes(&self, key: &[u8]) -> usize {
        if !self.may_have(key) {
            return 0;
        }
        match self.slots.lock().slots.get(key) {
            Some(Slot::Known(bytes) | Slot::InUse(bytes)) => *bytes,
            slot => slot.map_or(0, Slot::bytes),
        }
    }

    /// The ticket of [`Slot::Loading`]; `None` if there is nothing to load. Under the key's lock.
    pub(super) fn begin_loading(&self, key: &[u8]) -> Option<u64> {
        self.change(|slots| {
            if matches!(slots.slots.get(key), Some(Slot::Open(_) | Slot::Unfit(_))) {
                return None;
            }
            slots.tickets += 1;
            slots.put(key, Slot::Loading(slots.tickets));
            Some(slots.tickets)
        })
    }

    /// Whether nothing has happened to a collection since this ticket was given. Under the key's lock.
    pub(super) fn is_loading(&self, key: &[u8], ticket: u64) -> bool {
        matches!(self.slots.lock().slots.get(key), Some(Slot::Loading(own)) if *own == ticket)
    }

    /// Whether a collection has an index now.
    pub(super) fn is_open(&self, key: &[u8]) -> bool {
        self.may_have(key) && matches!(self.slots.lock().slots.get(key), Some(Slot::Open(_)))
    }

    /// The record of a long collection was read.
    pub(super) fn note(&self, key: &[u8], bytes: usize) {
        self.change(|slots| {
            if !slots.slots.contains_key(key) {
                slots.put(key, Slot::Known(bytes));
            }
        });
    }

    /// A record was changed without its index; `long_bytes`: to a long collection of so many. Under the key's lock.
    pub(super) fn changed(&self, key: &[u8], long_bytes: Option<usize>) {
        if !self.may_have(key) && long_bytes.is_none() {
            return;
        }
        let index = self.change(|slots| {
            let before = slots.remove(key);
            match (long_bytes, &before) {
                (None, _) => None,
                (Some(_), Some(Slot::Unfit(changes @ 1..))) => slots.put(key, Slot::Unfit(changes - 1)),
                (Some(bytes), _) => slots.put(key, Slot::Known(bytes)),
            };
            before
        });
        // Let go of without the lock.
        drop(index);
    }

    /// Takes an index out to work with it. Under the key's lock.
    pub(super) fn take(&self, key: &[u8]) -> Option<Slot> {
        self.change(|slots| match slots.slots.get(key) {
            Some(Slot::Open(open)) => slots.put(key, Slot::InUse(open.indexed.bytes())),
            Some(Slot::Known(_) | Slot::Loading(_) | Slot::InUse(_)) => slots.put(key, Slot::Known(INDEXED_BYTES_MAX)),
            Some(Slot::Unfit(changes)) => Some(Slot::Unfit(*changes)),
            None => None,
        })
    }

    /// Keeps an index for the next one. Others go if they are too long together. Under the key's lock.
    pub(super) fn keep(&self, key: &[u8], open: Box<Open>) {
        let dropped = self.change(|slots| {
            slots.put(key, Slot::Open(open));
            let mut dropped = Vec::new();
            while slots.bytes > INDEXES_BYTES_MAX {
                let is_other = |(other, slot): &(&Bytes, &Slot)| matches!(slot, Slot::Open(_)) && other[..] != *key;
                let Some((other, slot)) = slots.slots.iter().find(is_other) else { break };
                dropped.push(slots.put(&other.clone(), Slot::Known(slot.bytes())));
            }
            dropped
        });
        drop(dropped);
    }
}
