//! The key counters behind `DBSIZE`, and the tally: the state that changes together with them and the Merkle trees,
//! under one lock.

use super::due_index::{DueIndex, EndsByDatabase};
use super::share::Share;
use crate::domain::key::{DATABASES, SLOTS, Slots};
use crate::storage::key_value::KeyValue;
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering, fence};

/// The tally, and the locks that order the reads and writes of its tables. They are taken in the order of the fields.
#[derive(Default)]
pub(in crate::replica) struct Summaries {
    pub(super) checkpointing: Mutex<()>,
    /// Held while the count of expired keys moves, and until it has been used.
    pub(super) counting: Mutex<()>,
    /// Shared by the users of the tables. It is exclusive while changes move to another layer of the index.
    pub(super) layers: RwLock<()>,
    /// Never held during I/O.
    pub(super) tally: Mutex<Tally>,
}

#[derive(Default)]
pub(super) struct Tally {
    /// The number of the latest note. It is at least that of every note in the journal.
    pub last_note: u64,
    /// The size of the notes since the last cut.
    pub note_bytes: usize,
    pub due: DueIndex,
    /// The slots that have changed since the last cut.
    pub dirty: SlotBits,
    /// The checkpoint that is being written.
    pub cut: Option<Cut>,
    /// The size of the slots in the last checkpoint, or `None` if the tables have no complete one.
    pub saved_bytes: Option<usize>,
    pub watch: Option<Watch>,
}

/// The summaries as of one note. A slot is copied before its next change at the latest.
pub(super) struct Cut {
    pub header: Header,
    /// Whether all records were counted. If not, the checkpoint only frees the memory of the index.
    pub is_complete: bool,
    pub uncopied: SlotBits,
    pub slots: Vec<KeyValue>,
}

/// The values of a checkpoint that belong to no slot. The order of the fields is a stored format.
#[derive(Clone, serde::Serialize, serde::Deserialize)]
pub(super) struct Header {
    pub last_note: u64,
    pub tombstones: i64,
    pub omits_damaged: bool,
    pub ends: EndsByDatabase,
}

/// What an [audit](super::audit) needs in order to see some slots as they were when it began.
pub(super) struct Watch {
    pub slots: Slots,
    /// The first share of each key that has changed since.
    pub originals: BTreeMap<Bytes, Share>,
    pub bytes: usize,
}

/// A set of pairs of a database and a slot.
#[derive(Default)]
pub(super) struct SlotBits(Vec<u64>);

impl SlotBits {
    #[inline]
    fn place(database: u8, slot: u16) -> (usize, u64) {
        debug_assert!(database < DATABASES && slot < SLOTS);
        ((usize::from(database) * usize::from(SLOTS) + usize::from(slot)) / 64, 1 << (slot % 64))
    }

    #[inline]
    pub fn insert(&mut self, database: u8, slot: u16) {
        let (word, bit) = SlotBits::place(database, slot);
        if self.0.len() <= word {
            self.0.resize(word + 1, 0);
        }
        self.0[word] |= bit;
    }

    /// Returns whether the pair was in the set.
    pub fn remove(&mut self, database: u8, slot: u16) -> bool {
        let (word, bit) = SlotBits::place(database, slot);
        self.0.get_mut(word).is_some_and(|word| std::mem::replace(word, *word & !bit) & bit != 0)
    }

    pub fn pop(&mut self) -> Option<(u8, u16)> {
        while self.0.pop_if(|word| *word == 0).is_some() {}
        let number = self.0.last()?.trailing_zeros() as usize + 64 * (self.0.len() - 1);
        let (database, slot) = ((number / usize::from(SLOTS)) as u8, (number % usize::from(SLOTS)) as u16);
        self.remove(database, slot).then_some((database, slot))
    }
}

/// The key counts of one slot in one database.
#[derive(Debug, Default)]
pub(super) struct SlotCounter {
    keys: AtomicI32,
    expires: AtomicI32,
    expired: AtomicI32,
}

impl SlotCounter {
    #[inline]
    pub fn add(&self, keys: i32, expires: i32, expired: i32) {
        for (count, amount) in [(&self.keys, keys), (&self.expires, expires), (&self.expired, expired)] {
            if amount != 0 {
                count.fetch_add(amount, Ordering::Relaxed);
            }
        }
    }

    /// The number of keys, including expired ones.
    pub fn keys(&self) -> u64 {
        self.keys.load(Ordering::Relaxed).max(0) as u64
    }

    /// How many keys have a value that expires or has expired.
    pub fn expires(&self) -> u64 {
        self.expires.load(Ordering::Relaxed).max(0) as u64
    }

    /// The number of keys that the cursor [`EXPIRED`](super::due_index::EXPIRED) has not passed.
    pub fn live(&self) -> u64 {
        self.keys().saturating_sub(self.expired.load(Ordering::Relaxed).max(0) as u64)
    }
}

/// The counters of all slots and databases. They change under the lock of the [`Tally`], and can be read without it. A
/// database's counters are allocated on its first write, and take 192 KiB.
#[derive(Debug, Default)]
pub struct SlotCounters {
    databases: [OnceLock<Vec<SlotCounter>>; DATABASES as usize],
    /// Whether the last backfill found a record that it could not decode, and so did not count.
    pub(super) omits_damaged: AtomicBool,
}

impl SlotCounters {
    /// Returns a database's counters by slot. The slice is empty if the database has never been written to.
    pub(super) fn slot_counters(&self, database: u8) -> &[SlotCounter] {
        self.databases.get(usize::from(database)).and_then(OnceLock::get).map_or(&[], Vec::as_slice)
    }

    /// Returns a slot's counter, allocating those of its database if necessary.
    pub(super) fn made(&self, database: u8, slot: u16) -> &SlotCounter {
        &self.databases[usize::from(database)].get_or_init(|| (0..SLOTS).map(|_| SlotCounter::default()).collect())
            [usize::from(slot)]
    }

    fn all(&self) -> impl Iterator<Item = &SlotCounter> {
        self.databases.iter().filter_map(OnceLock::get).flatten()
    }

    pub(super) fn clear_expired(&self) {
        self.all().for_each(|counter| counter.expired.store(0, Ordering::Relaxed));
    }

    pub(super) fn clear(&self) {
        // A reader that sees a cleared counter must also see that a backfill has begun.
        fence(Ordering::Release);
        self.omits_damaged.store(false, Ordering::Relaxed);
        for SlotCounter { keys, expires, expired } in self.all() {
            [keys, expires, expired].iter().for_each(|count| count.store(0, Ordering::Relaxed));
        }
    }
}
