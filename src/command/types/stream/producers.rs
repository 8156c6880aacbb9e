//! The *idempotent IDs* that a stream remembers for each producer, so that a repeated `XADD` adds no second entry.
//!
//! # Contract
//! - An idempotent ID is stored in the same write as its entry, and outlives the entry's deletion.
//! - As in Redis, its age is that of its entry's ID. Once expired, it is ignored until a later idempotent
//!   `XADD` removes it.
//! - A stream without a record of its [`Idempotency`] has the default one, so other streams pay nothing.

use super::id::Id;
use super::layout::{HISTORY, ID_BYTES, IDEMPOTENCY, PRODUCER, SENT, Stream, first, id_of, sized, with_id};
use crate::resp::reply::Reply;
use bytes::{Buf, Bytes};
use std::ops::Range;

/// The longest time for which a stream can remember an idempotent ID.
pub const DURATION_S_MAX: u64 = 86_400;

/// The most idempotent IDs that a stream can remember for one producer.
pub const IDS_MAX: u64 = 10_000;

/// The most expired IDs that one command removes for each producer.
const SWEPT_IDS_MAX: usize = 32;

/// The most idle producers whose IDs one command removes. It exceeds the one producer that a command can add.
const SWEPT_PRODUCERS_MAX: usize = 2;

/// The limits and counters of a stream's idempotent IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Idempotency {
    /// How long an ID is remembered.
    pub duration_s: u64,
    /// The most IDs that are remembered for each producer.
    pub max_size: u64,
    /// The number of IDs that were ever added.
    pub added: u64,
    /// The number of duplicates that were ever detected.
    pub duplicates: u64,
}

impl Default for Idempotency {
    fn default() -> Idempotency {
        Idempotency { duration_s: 100, max_size: 100, added: 0, duplicates: 0 }
    }
}

impl Idempotency {
    /// Reads the record of a stream.
    pub fn of(stream: &Stream<'_>) -> Idempotency {
        stream.get(IDEMPOTENCY).map_or_else(Idempotency::default, |mut value| {
            let [duration_s, max_size, added, duplicates] = [(); 4].map(|()| value.try_get_u64().unwrap_or_default());
            Idempotency { duration_s, max_size, added, duplicates }
        })
    }

    /// Replaces the record of a stream.
    pub fn store(self, stream: &mut Stream<'_>) {
        let numbers = [self.duration_s, self.max_size, self.added, self.duplicates];
        let value = (self != Idempotency::default()).then(|| numbers.map(u64::to_be_bytes).concat().into());
        stream.set(Bytes::from_static(IDEMPOTENCY), value);
    }

    /// The greatest entry ID whose idempotent ID has expired.
    fn last_expired(self, now_ms: u64) -> Id {
        Id::new(now_ms.saturating_sub(self.duration_s.saturating_mul(1000)), u64::MAX)
    }
}

/// What identifies a message across the attempts to add it.
#[derive(Clone, Copy)]
pub struct Message<'a> {
    pub producer: &'a [u8],
    /// Its ID among the messages of that producer.
    pub idempotent_id: &'a [u8],
}

impl Message<'_> {
    /// The ID of the message's entry, if the stream still remembers it.
    pub fn entry_id(self, stream: &Stream<'_>, now_ms: u64) -> Option<Id> {
        self.stored_id(stream).filter(|id| *id > Idempotency::of(stream).last_expired(now_ms))
    }

    /// Remembers the message's entry, and removes the producer's surplus IDs and some expired ones.
    pub fn remember(self, stream: &mut Stream<'_>, id: Id, now_ms: u64) -> Result<(), Reply> {
        let limits = Idempotency::of(stream);
        Idempotency { added: limits.added.saturating_add(1), ..limits }.store(stream);
        let last_expired = limits.last_expired(now_ms);
        if id <= last_expired {
            return Ok(());
        }
        sweep(stream, last_expired)?;
        let history = History::of(stream, self.producer);
        let surplus = (history.ranks.len() + 1).saturating_sub(limits.max_size as usize);
        let count = history.count_up_to(stream, last_expired).min(SWEPT_IDS_MAX).max(surplus);
        history.remove_oldest(stream, count)?;
        if let Some(earlier) = self.stored_id(stream) {
            self.remove(stream, earlier);
        }
        self.put(stream, id);
        let newest = history.newest(stream);
        if let Some(newest) = newest {
            stream.set(producer_name(self.producer, newest), None);
        }
        put_producer(stream, self.producer, newest.filter(|_| count < history.ranks.len()).unwrap_or(id).max(id));
        Ok(())
    }

    /// Stores the records of the message, but not that of its [producer](put_producer).
    pub fn put(self, stream: &mut Stream<'_>, id: Id) {
        stream.set(self.sent_name(), Some(with_id(&[], id)));
        stream.set(self.history_name(id), Some(Bytes::new()));
    }

    fn remove(self, stream: &mut Stream<'_>, id: Id) {
        stream.set(self.sent_name(), None);
        stream.set(self.history_name(id), None);
    }

    fn stored_id(self, stream: &Stream<'_>) -> Option<Id> {
        stream.get(&self.sent_name()).map(|value| id_of(&value))
    }

    fn sent_name(self) -> Bytes {
        [&sized(SENT, self.producer)[..], self.idempotent_id].concat().into()
    }

    fn history_name(self, id: Id) -> Bytes {
        [&sized(HISTORY, self.producer)[..], &id.0.to_be_bytes(), self.idempotent_id].concat().into()
    }
}

/// The idempotent IDs of one producer, oldest first.
struct History<'a> {
    producer: &'a [u8],
    prefix: Vec<u8>,
    ranks: Range<usize>,
}

impl<'a> History<'a> {
    fn of(stream: &Stream<'_>, producer: &'a [u8]) -> History<'a> {
        let prefix = sized(HISTORY, producer);
        History { producer, ranks: stream.within(&prefix), prefix }
    }

    fn count_up_to(&self, stream: &Stream<'_>, id: Id) -> usize {
        stream.rank_after(&with_id(&self.prefix, id)).saturating_sub(self.ranks.start)
    }

    fn newest(&self, stream: &Stream<'_>) -> Option<Id> {
        stream.last_name(self.ranks.clone()).map(|name| split(&name, &self.prefix).0)
    }

    fn remove_oldest(&self, stream: &mut Stream<'_>, count: usize) -> Result<(), Reply> {
        stream.names(first(self.ranks.clone(), count)).try_for_each(|name| {
            let (id, idempotent_id) = split(&name, &self.prefix);
            Message { producer: self.producer, idempotent_id }.remove(stream, id);
            stream.reserve(2 * name.len())
        })
    }
}

/// Removes some IDs of the producers whose newest ID has expired.
fn sweep(stream: &mut Stream<'_>, last_expired: Id) -> Result<(), Reply> {
    let idle = stream.rank(PRODUCER)..stream.rank_after(&with_id(PRODUCER, last_expired));
    for name in stream.names(first(idle, SWEPT_PRODUCERS_MAX)) {
        let history = History::of(stream, split(&name, PRODUCER).1);
        let count = history.count_up_to(stream, last_expired);
        history.remove_oldest(stream, count.min(SWEPT_IDS_MAX))?;
        if count <= SWEPT_IDS_MAX {
            stream.set(name, None);
        }
    }
    Ok(())
}

/// Records the entry of a producer's newest idempotent ID.
pub fn put_producer(stream: &mut Stream<'_>, producer: &[u8], newest: Id) {
    stream.set(producer_name(producer, newest), Some(Bytes::new()));
}

fn producer_name(producer: &[u8], newest: Id) -> Bytes {
    [PRODUCER, &newest.0.to_be_bytes(), producer].concat().into()
}

/// Splits the name of a producer or history record into the entry ID after `prefix`, and the rest.
pub fn split<'a>(name: &'a [u8], prefix: &[u8]) -> (Id, &'a [u8]) {
    let (start, rest) = name.split_at(name.len().min(prefix.len() + ID_BYTES));
    (id_of(start), rest)
}

/// The numbers of producers and of idempotent IDs, without those that have expired.
pub fn tracked(stream: &Stream<'_>, now_ms: u64) -> (usize, usize) {
    let last_expired = Idempotency::of(stream).last_expired(now_ms);
    let active = stream.rank_after(&with_id(PRODUCER, last_expired))..stream.rank_after(PRODUCER);
    let live_ids = |name: Bytes| {
        let history = History::of(stream, split(&name, PRODUCER).1);
        history.ranks.len().saturating_sub(history.count_up_to(stream, last_expired))
    };
    (active.len(), stream.names(active).map(live_ids).sum())
}

/// Removes all producers and their idempotent IDs.
pub fn clear(stream: &mut Stream<'_>) -> Result<(), Reply> {
    [PRODUCER, HISTORY, SENT].into_iter().try_for_each(|tag| stream.remove_ranks(stream.within(tag)))
}
