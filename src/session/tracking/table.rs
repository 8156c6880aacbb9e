//! The tracking table: which *readers* (tracking clients) have cached which keys. As in Redis, it ignores databases,
//! and a key is removed when it is invalidated.

use crate::domain::key::{KEY_BYTES_MAX, StorageKey, Token};
use crate::dynamo::message::interest::Topic;
use bytes::Bytes;
use foldhash::HashMap;
use indexmap::IndexMap;
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet};

/// The maximum total size of the tracked keys' names.
const NAME_BYTES_MAX: usize = 128 << 20;

/// The actions that the caller must perform after a change to the table.
#[derive(Default)]
pub struct Effects {
    /// The invalidation messages, with their readers; `None` stands for all keys.
    pub messages: Vec<(u64, Option<Vec<Bytes>>)>,
    pub held: Vec<Topic>,
    /// The topics to release after that.
    pub released: Vec<Topic>,
}

/// The size of the table.
pub struct Counts {
    /// The tracking clients.
    pub clients: usize,
    /// The tracked keys.
    pub keys: usize,
    /// The number of (key, client) pairs.
    pub items: usize,
    /// The distinct prefixes.
    pub prefixes: usize,
}

/// The readers of one key in the order of their ids, each with the time of its latest read.
type Reads = SmallVec<[(u64, u64); 1]>;

#[derive(Default)]
pub struct Table {
    /// The readers of each key. Entries of disconnected readers are removed lazily.
    keys: IndexMap<Bytes, Reads, foldhash::fast::RandomState>,
    items: usize,
    name_bytes: usize,
    /// The maximum number of tracked keys, or 0 for no limit.
    keys_max: usize,
    prefixes: BTreeMap<Bytes, BTreeSet<u64>>,
    readers: HashMap<u64, Reader>,
    /// A logical clock, which also numbers the readers.
    now: u64,
    /// When each bucket was last reported.
    changed: HashMap<Topic, u64>,
    /// When all keys were last invalidated.
    flushed: u64,
}

#[derive(Default)]
struct Reader {
    /// When the reader's running batch began.
    batch: Option<u64>,
    has_read: bool,
    /// The keys to invalidate at the end of that batch.
    late: BTreeSet<Bytes>,
    has_late_flush: bool,
}

impl Reader {
    fn is_reading_since(&self, read_at: u64) -> bool {
        self.batch.is_some_and(|began| began <= read_at)
    }
}

fn topic(key: &[u8]) -> Topic {
    Topic::of(Token::of(key))
}

impl Table {
    fn tick(&mut self) -> u64 {
        self.now += 1;
        self.now
    }

    /// Adds a reader that is running a batch, and returns its id.
    pub fn add_reader(&mut self) -> u64 {
        let id = self.tick();
        self.readers.insert(id, Reader { batch: Some(id), ..Reader::default() });
        id
    }

    /// Removes a reader. The last one empties the table.
    pub fn remove_reader(&mut self, id: u64, effects: &mut Effects) {
        self.readers.remove(&id);
        self.prefixes.retain(|_, readers| {
            readers.remove(&id);
            !readers.is_empty()
        });
        if self.readers.is_empty() {
            effects.released.extend(self.keys.keys().map(|key| topic(key)));
            *self = Table { keys_max: self.keys_max, now: self.now, ..Table::default() };
        }
    }

    /// Reports all keys with these prefixes to a reader from now on.
    pub fn add_prefixes(&mut self, id: u64, prefixes: &[Bytes]) {
        for prefix in prefixes {
            self.prefixes.entry(prefix.clone()).or_default().insert(id);
        }
    }

    /// Starts a reader's batch.
    pub fn begin_batch(&mut self, id: u64) {
        let now = self.tick();
        if let Some(reader) = self.readers.get_mut(&id) {
            reader.batch = Some(now);
        }
    }

    /// Invalidates some keys at the end of a reader's batch.
    pub fn invalidate_later(&mut self, id: u64, keys: impl Iterator<Item = Bytes>) {
        if let Some(reader) = self.readers.get_mut(&id) {
            reader.late.extend(keys);
        }
    }

    /// Ends a reader's batch, and invalidates the keys that have changed while it was reading them.
    pub fn end_batch(&mut self, id: u64, effects: &mut Effects) {
        let Some(reader) = self.readers.get_mut(&id).map(std::mem::take) else { return };
        if reader.has_late_flush {
            effects.messages.push((id, None));
        } else {
            effects.messages.extend(reader.late.into_iter().map(|key| (id, Some(vec![key]))));
        }
    }

    /// Records a read. `may_be_old` means that the read may miss changes made since its batch began.
    pub fn track(&mut self, id: u64, key: &[u8], may_be_old: bool, effects: &mut Effects) {
        // A key above the length limit cannot exist, so it never changes.
        let Some(reader) = self.readers.get_mut(&id).filter(|_| key.len() <= KEY_BYTES_MAX) else { return };
        let (key, topic) = (Bytes::copy_from_slice(key), topic(key));
        reader.has_read = true;
        if may_be_old && reader.is_reading_since(self.flushed.max(self.changed.get(&topic).copied().unwrap_or(0))) {
            reader.late.insert(key.clone());
        }
        let is_new = !self.keys.contains_key(&key);
        if is_new {
            self.name_bytes += key.len();
            self.evict_down_to(self.keys_max.checked_sub(1).unwrap_or(usize::MAX), effects);
        }
        // The caller has to wait for the topic even if another reader has added the key a moment ago.
        effects.held.push(topic);
        effects.released.extend((!is_new).then_some(topic));
        let reads = self.keys.entry(key).or_default();
        self.items -= reads.len();
        if reads.len() == reads.capacity() {
            reads.retain(|(reader, _)| self.readers.contains_key(reader));
        }
        match reads.binary_search_by_key(&id, |(reader, _)| *reader) {
            Ok(at) => reads[at].1 = self.now,
            Err(at) => reads.insert(at, (id, self.now)),
        }
        self.items += reads.len();
    }

    /// Sets the maximum number of tracked keys.
    pub fn set_keys_max(&mut self, keys_max: usize, effects: &mut Effects) {
        self.keys_max = keys_max;
        if keys_max > 0 {
            self.evict_down_to(keys_max, effects);
        }
    }

    fn evict_down_to(&mut self, count: usize, effects: &mut Effects) {
        while self.keys.len() > count || self.name_bytes > NAME_BYTES_MAX {
            let at = self.tick() as usize % self.keys.len();
            let Some((key, reads)) = self.keys.swap_remove_index(at) else { return };
            self.items -= reads.len();
            self.name_bytes -= key.len();
            effects.released.push(topic(&key));
            for (id, read_at) in reads {
                match self.readers.get_mut(&id) {
                    Some(reader) if reader.is_reading_since(read_at) => _ = reader.late.insert(key.clone()),
                    _ => effects.messages.push((id, Some(vec![key.clone()]))),
                }
            }
        }
    }

    /// Invalidates keys that have changed. The reader whose id is `writer` gets no message, and keeps tracking them.
    pub fn invalidate(&mut self, keys: &[StorageKey], writer: u64, effects: &mut Effects) {
        if self.readers.is_empty() {
            return;
        }
        let now = self.tick();
        for stored in keys {
            self.changed.insert(Topic::of(stored.token()), now);
            let Some((at, key, reads)) = self.keys.get_full_mut(stored.user_key()) else { continue };
            self.items -= reads.len();
            reads.retain(|(id, read_at)| {
                let Some(reader) = self.readers.get_mut(id).filter(|_| *id != writer) else { return *id == writer };
                let is_reading = reader.is_reading_since(*read_at);
                if !is_reading || reader.late.insert(key.clone()) {
                    effects.messages.push((*id, Some(vec![key.clone()])));
                }
                is_reading
            });
            self.items += reads.len();
            if reads.is_empty() {
                self.keys.swap_remove_index(at);
                self.name_bytes -= stored.user_key().len();
                effects.released.push(Topic::of(stored.token()));
            }
        }
        for (prefix, readers) in &self.prefixes {
            let matching: BTreeSet<&[u8]> =
                keys.iter().map(StorageKey::user_key).filter(|key| key.starts_with(prefix)).collect();
            let matching: Vec<Bytes> = matching.into_iter().map(Bytes::copy_from_slice).collect();
            let readers = readers.iter().filter(|id| **id != writer && !matching.is_empty());
            effects.messages.extend(readers.map(|id| (*id, Some(matching.clone()))));
        }
    }

    /// Invalidates all keys at all readers.
    pub fn invalidate_all(&mut self, effects: &mut Effects) {
        self.flushed = self.tick();
        for (id, reader) in &mut self.readers {
            reader.has_late_flush |= reader.has_read;
            effects.messages.push((*id, None));
        }
        self.keys.retain(|key, reads| {
            reads.retain(|(id, read_at)| self.readers.get(id).is_some_and(|reader| reader.is_reading_since(*read_at)));
            effects.released.extend(reads.is_empty().then(|| topic(key)));
            !reads.is_empty()
        });
        self.keys.shrink_to_fit();
        self.items = self.keys.values().map(Reads::len).sum();
        self.name_bytes = self.keys.keys().map(Bytes::len).sum();
    }

    pub fn counts(&self) -> Counts {
        Counts { clients: self.readers.len(), keys: self.keys.len(), items: self.items, prefixes: self.prefixes.len() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_names_are_evicted_before_the_key_limit_is_reached() {
        let (mut table, mut effects) = (Table::default(), Effects::default());
        let (reader, fitting) = (table.add_reader(), NAME_BYTES_MAX / KEY_BYTES_MAX);
        for number in 0..fitting + 10 {
            table.begin_batch(reader);
            table.track(reader, &number.to_le_bytes().repeat(KEY_BYTES_MAX / 8), false, &mut effects);
            table.end_batch(reader, &mut effects);
        }
        assert_eq!((table.counts().keys, effects.messages.len()), (fitting, 10));
    }
}
