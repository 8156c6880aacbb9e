//! The index of keys by due time, without its I/O. It drives `DBSIZE`, expiry events and garbage collection.
//!
//! Its entries are in the [derived tables](crate::storage::derived), and the changes since the last checkpoint are in
//! memory. An entry that is added and removed between two checkpoints never reaches the tables, so renewing a session
//! does not grow the index.
//!
//! # Contract
//! - Two queues mirror the records: one has the time at which each key ends, and one the first deadline of each hash.
//! - Each [`Consumer`] passes over those once, and also empties a queue of its own *reminders*. A write behind its cursor
//!   leaves it a reminder, so it misses nothing. A needless reminder costs one read.
//! - One more queue holds the [expiries](super::expired) that wait for their events. Its entries describe themselves,
//!   because their records may be gone.
//! - A cursor reads the tables only if they may have an entry for it.

use super::share::{Change, NEVER};
use crate::domain::key::{DATABASES, StorageKey};
use crate::domain::object::gc::gone;
use std::collections::{BTreeMap, BTreeSet, btree_map};
use std::sync::Arc;

/// The most entries that one step takes from each layer.
pub(super) const PAGE_ENTRIES: usize = 256;

/// The memory of an entry in addition to its key.
const ENTRY_BYTES: usize = 72;

/// The first byte of each queue's keys in the tables.
const ENDS: u8 = 16;
const FIELDS: u8 = 17;
const REMINDERS: u8 = 18;
const EXPIRIES: u8 = 21;

/// The cursors that add up the ends behind them: those of the expired keys, and those that the scrub has seen. Three
/// cursors for each consumer follow.
pub(super) const EXPIRED: usize = 0;
pub(super) const AUDITED: usize = 1;

/// The last cursor, which empties the queue of expiries.
pub(super) const UNPUBLISHED: usize = 2 + 3 * Consumer::ALL.len();

/// A task that visits the keys that are due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consumer {
    /// Garbage collection. Its reminders are GC watermarks, and all other times are Unix milliseconds.
    Reaper,
    /// The search for expiries to publish.
    Events,
    /// The replacement of expired values while garbage collection is stalled.
    Replacer,
}

impl Consumer {
    const ALL: [Consumer; 3] = [Consumer::Reaper, Consumer::Events, Consumer::Replacer];

    /// Its cursors over the ends, the fields and its reminders.
    pub(super) fn cursors(self) -> [usize; 3] {
        [2, 3, 4].map(|first| first + 3 * self as usize)
    }

    fn queues(self) -> [u8; 3] {
        [ENDS, FIELDS, REMINDERS + self as u8]
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Entry {
    queue: u8,
    pub time: u64,
    /// The first bytes of the key. They decide nearly every comparison, which then need not load the key.
    head: u64,
    pub key: Box<[u8]>,
}

impl Entry {
    fn new(queue: u8, time: u64, key: &[u8]) -> Entry {
        let padded = || std::array::from_fn(|at| key.get(at).copied().unwrap_or(0));
        Entry {
            queue,
            time,
            head: u64::from_be_bytes(key.first_chunk().copied().unwrap_or_else(padded)),
            key: key.into(),
        }
    }

    /// The position before all entries of this queue that have the given time.
    pub fn at(&self, time: u64) -> Entry {
        Entry::new(self.queue, time, &[])
    }

    pub fn key(&self) -> Option<StorageKey> {
        StorageKey::from_bytes(self.key.clone().into())
    }

    pub fn encode(&self) -> Vec<u8> {
        [&[self.queue], &self.time.to_be_bytes()[..], &self.key].concat()
    }

    pub fn decode(bytes: &[u8]) -> Option<Entry> {
        let (queue, rest) = bytes.split_first()?;
        let (time, key) = rest.split_first_chunk()?;
        Some(Entry::new(*queue, u64::from_be_bytes(*time), key))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mark {
    Added,
    Removed,
    /// Added after a removal, so an older layer may have it too.
    Restored,
}

pub(super) type Layer = BTreeMap<Entry, Mark>;

/// The number and the sum of some end times.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(super) struct Ends {
    pub count: i64,
    pub sum_ms: i128,
}

impl Ends {
    fn add(&mut self, time: u64, sign: i8) {
        self.count += i64::from(sign);
        self.sum_ms += i128::from(time) * i128::from(sign);
    }
}

pub(super) type EndsByDatabase = [Ends; DATABASES as usize];

struct Cursor {
    /// The smallest entry that it has not passed.
    next: Entry,
    /// The tables have nothing for it before this time.
    stored_from: u64,
}

/// What the tables hold from a cursor on.
pub(super) struct StoredPage {
    pub entries: BTreeSet<Entry>,
    /// The entry that follows them, or the end of the queue.
    pub next: Entry,
}

pub(super) struct DueIndex {
    /// The changes since the last cut, and their size.
    active: Layer,
    pub bytes: usize,
    /// The changes that a checkpoint is writing.
    pub frozen: Arc<Layer>,
    /// Whether the tables belong to this index. If not, they count as empty.
    pub is_stored: bool,
    cursors: Vec<Cursor>,
    pub ends: EndsByDatabase,
    /// The part of `ends` that is behind [`EXPIRED`] and [`AUDITED`].
    pub passed: [EndsByDatabase; 2],
}

impl Default for DueIndex {
    fn default() -> DueIndex {
        let queues =
            [ENDS; 2].into_iter().chain(Consumer::ALL.into_iter().flat_map(Consumer::queues)).chain([EXPIRIES]);
        let cursor = |queue| Cursor { next: Entry::new(queue, 0, &[]), stored_from: NEVER };
        let (active, bytes, frozen, is_stored, ends, passed) = Default::default();
        DueIndex { active, bytes, frozen, is_stored, cursors: queues.map(cursor).collect(), ends, passed }
    }
}

impl DueIndex {
    /// Continues with the entries that an earlier incarnation has left in the tables.
    pub fn restore(&mut self, ends: EndsByDatabase) {
        (self.is_stored, self.ends) = (true, ends);
        self.cursors.iter_mut().for_each(|cursor| cursor.stored_from = 0);
    }

    /// Applies a write, and returns by how much it changes the number of expired keys.
    pub fn change(&mut self, change: &Change<'_>) -> i32 {
        let database = usize::from(change.database);
        let expired = self.passed[EXPIRED][database].count;
        for (at, queue) in Consumer::Reaper.queues().into_iter().enumerate() {
            let (before, after) = (change.before.times[at], change.after.times[at]);
            let entry = |time| Entry::new(queue, time, change.key);
            if before != NEVER && before != after {
                let old = entry(before);
                self.count(database, &old, -1);
                self.remove(old);
            }
            if after == NEVER {
                continue;
            }
            if queue == REMINDERS {
                self.remind(Consumer::Reaper, after, change.key);
                continue;
            }
            let new = entry(after);
            for consumer in Consumer::ALL {
                if new < self.cursors[consumer.cursors()[at]].next {
                    self.remind(
                        consumer,
                        if consumer == Consumer::Reaper { gone(after, 0).0 } else { after },
                        change.key,
                    );
                }
            }
            if before != after {
                self.count(database, &new, 1);
                self.add(new);
            }
        }
        (self.passed[EXPIRED][database].count - expired) as i32
    }

    fn count(&mut self, database: usize, entry: &Entry, sign: i8) {
        if entry.queue == ENDS {
            self.ends[database].add(entry.time, sign);
            for (passed, _) in self.passed.iter_mut().zip(&self.cursors).filter(|(_, cursor)| *entry < cursor.next) {
                passed[database].add(entry.time, sign);
            }
        }
    }

    /// Has a consumer visit a key at the given time.
    pub fn remind(&mut self, consumer: Consumer, time: u64, key: &[u8]) {
        self.enqueue(consumer.cursors()[2], time, key);
    }

    /// Adds an entry to the queue that a cursor empties.
    pub fn enqueue(&mut self, cursor: usize, time: u64, key: &[u8]) {
        let next = &mut self.cursors[cursor].next;
        if time <= next.time {
            *next = next.at(time);
        }
        if time != NEVER {
            let entry = Entry::new(next.queue, time, key);
            self.add(entry);
        }
    }

    /// The index from which a recount starts. It keeps the expiries that are in memory, because no record shows them.
    /// Also returns whether the tables may have had others.
    pub fn for_recount(&self) -> (DueIndex, bool) {
        let (mut new, Cursor { next, stored_from }) = (DueIndex::default(), &self.cursors[UNPUBLISHED]);
        for (entry, mark) in self.frozen.range(next..).chain(self.active.range(next..)) {
            if *mark == Mark::Removed { new.remove(entry.clone()) } else { new.add(entry.clone()) }
        }
        (new, *stored_from != NEVER)
    }

    fn add(&mut self, entry: Entry) {
        let bytes = ENTRY_BYTES + entry.key.len();
        match self.active.entry(entry) {
            btree_map::Entry::Vacant(place) => {
                place.insert(Mark::Added);
                self.bytes += bytes;
            }
            btree_map::Entry::Occupied(mut old) if *old.get() == Mark::Removed => *old.get_mut() = Mark::Restored,
            btree_map::Entry::Occupied(_) => {}
        }
    }

    fn remove(&mut self, entry: Entry) {
        let bytes = ENTRY_BYTES + entry.key.len();
        match self.active.entry(entry) {
            btree_map::Entry::Vacant(place) => {
                place.insert(Mark::Removed);
                self.bytes += bytes;
            }
            btree_map::Entry::Occupied(old) if *old.get() == Mark::Added => {
                old.remove();
                self.bytes -= bytes;
            }
            btree_map::Entry::Occupied(mut old) => *old.get_mut() = Mark::Removed,
        }
    }

    /// Whether a cursor may find something before the time `to`.
    pub fn is_due(&self, cursor: usize, to: u64) -> bool {
        let Cursor { next, stored_from } = &self.cursors[cursor];
        let has_entry = |layer: &Layer| layer.range(next..&next.at(to)).next().is_some();
        next.time < to && (*stored_from < to || has_entry(&self.active) || has_entry(&self.frozen))
    }

    /// Whether a cursor may have passed an entry of the time `to` or later.
    pub fn is_beyond(&self, cursor: usize, to: u64) -> bool {
        let next = &self.cursors[cursor].next;
        *next > next.at(to)
    }

    /// Moves a cursor back to the start of its queue.
    pub fn rewind(&mut self, cursor: usize) {
        if self.is_beyond(cursor, 0) {
            let next = self.cursors[cursor].next.at(0);
            self.cursors[cursor] = Cursor { next, stored_from: if self.is_stored { 0 } else { NEVER } };
            self.passed.get_mut(cursor).into_iter().for_each(|passed| *passed = EndsByDatabase::default());
        }
    }

    /// Where to read the tables before the next step, if that is necessary.
    pub fn wanted(&self, cursor: usize, to: u64) -> Option<Entry> {
        let Cursor { next, stored_from } = &self.cursors[cursor];
        (next.time < to && *stored_from < to).then(|| next.clone())
    }

    /// Moves a cursor one page towards the time `to`. Returns the entries that it has passed, and whether there are more.
    pub fn step(&mut self, cursor: usize, to: u64, stored: Option<StoredPage>) -> (BTreeSet<Entry>, bool) {
        let Cursor { next, stored_from } = &mut self.cursors[cursor];
        // A reminder may have moved the cursor back since the caller decided not to read.
        if next.time >= to || (stored.is_none() && *stored_from < to) {
            return (BTreeSet::new(), next.time < to);
        }
        let StoredPage { mut entries, next: following } =
            stored.unwrap_or_else(|| StoredPage { entries: BTreeSet::new(), next: next.at(*stored_from) });
        let mut end = next.at(to).min(following.clone());
        for layer in [&*self.frozen, &self.active] {
            end = layer.range(&*next..&end).nth(PAGE_ENTRIES).map_or(&end, |(entry, _)| entry).clone();
        }
        *stored_from = entries.split_off(&end).first().unwrap_or(&following).time;
        for (entry, mark) in self.frozen.range(&*next..&end).chain(self.active.range(&*next..&end)) {
            if *mark == Mark::Removed {
                entries.remove(entry)
            } else {
                entries.insert(entry.clone())
            };
        }
        let has_more = end.time < to;
        *next = end;
        for entry in &entries {
            if entry.queue >= REMINDERS {
                self.remove(entry.clone());
            } else if let Some(passed) = self.passed.get_mut(cursor)
                && let Some(key) = entry.key()
            {
                passed[usize::from(key.database())].add(entry.time, 1);
            }
        }
        (entries, has_more)
    }

    /// Sets the changes so far aside for a checkpoint.
    pub fn freeze(&mut self) {
        assert!(self.frozen.is_empty(), "one checkpoint runs at a time");
        (self.frozen, self.bytes) = (Arc::new(std::mem::take(&mut self.active)), 0);
    }

    /// Records that the tables have the frozen changes.
    pub fn release_frozen(&mut self) {
        let frozen = std::mem::take(&mut self.frozen);
        self.is_stored = true;
        for Cursor { next, stored_from } in &mut self.cursors {
            let first = frozen.range(&*next..&next.at(NEVER)).next();
            *stored_from = first.map_or(NEVER, |(entry, _)| entry.time).min(*stored_from);
        }
    }
}
