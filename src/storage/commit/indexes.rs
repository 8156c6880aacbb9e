//! The indexes of long collections, as a cache: which keys have one, and which of them are kept.

use super::delta_chain::INDEXED_BYTES_MAX;
use super::delta_writer::Open;
use bytes::Bytes;
use foldhash::HashMap;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

/// All indexes together are of records with at most so many bytes.
const INDEXES_BYTES_MAX: usize = 4 * INDEXED_BYTES_MAX;

/// So many keys are remembered whose collections are long.
const KEYS_MAX: usize = 1024;

/// How often a collection that cannot be indexed is changed before that is tried again.
pub(super) const CHANGES_UNFIT: u8 = 64;

/// What is known of a key with a long collection.
pub(super) enum Slot {
    /// It may be indexed.
    Known,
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
    /// Looked at first: most nodes have none.
    count: AtomicUsize,
    slots: Mutex<Slots>,
}

#[derive(Default)]
pub(super) struct Slots {
    pub(super) slots: HashMap<Bytes, Slot>,
    pub(super) bytes: usize,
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
            && let Some(other) = self.slots.keys().next().cloned()
        {
            self.remove(&other);
        }
        self.slots.insert(Bytes::copy_from_slice(key), slot)
    }

    pub(super) fn remove(&mut self, key: &[u8]) -> Option<Slot> {
        self.slots.remove(key).inspect(|slot| self.bytes -= slot.bytes())
    }
}

impl Indexes {
    pub(super) fn change<T>(&self, change: impl FnOnce(&mut Slots) -> T) -> T {
        let mut slots = self.slots.lock();
        let answer = change(&mut slots);
        self.count.store(slots.slots.len(), Ordering::Release);
        answer
    }

    pub(super) fn has(&self, key: &[u8]) -> bool {
        self.count.load(Ordering::Acquire) > 0
            && matches!(self.slots.lock().slots.get(key), Some(Slot::Known | Slot::Open(_)))
    }

    /// Whether a collection has an index now.
    pub(super) fn is_open(&self, key: &[u8]) -> bool {
        self.count.load(Ordering::Acquire) > 0 && matches!(self.slots.lock().slots.get(key), Some(Slot::Open(_)))
    }

    /// The record of a long collection was read.
    pub(super) fn note(&self, key: &[u8]) {
        self.change(|slots| {
            if !slots.slots.contains_key(key) {
                slots.put(key, Slot::Known);
            }
        });
    }

    /// A record was changed without its index. Under the key's lock.
    pub(super) fn changed(&self, key: &[u8], is_long: bool) {
        if self.count.load(Ordering::Acquire) == 0 && !is_long {
            return;
        }
        let index = self.change(|slots| {
            let before = slots.remove(key);
            match (is_long, &before) {
                (false, _) => None,
                (true, Some(Slot::Unfit(changes @ 1..))) => slots.put(key, Slot::Unfit(changes - 1)),
                (true, _) => slots.put(key, Slot::Known),
            };
            before
        });
        // Let go of without the lock.
        drop(index);
    }

    /// Takes an index out to work with it. Under the key's lock.
    pub(super) fn take(&self, key: &[u8]) -> Option<Slot> {
        self.change(|slots| match slots.slots.get(key) {
            Some(Slot::Open(_)) => slots.put(key, Slot::Known),
            Some(Slot::Known) => Some(Slot::Known),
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
                let Some(other) = slots.slots.iter().find(is_other).map(|(other, _)| other.clone()) else { break };
                dropped.push(slots.put(&other, Slot::Known));
            }
            dropped
        });
        drop(dropped);
    }
}
