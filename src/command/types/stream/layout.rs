//! Stores a stream as the members of one collection, which are ordered by name.
//!
//! ```text
//! record       name                                  value
//! header       0                                     last ID, greatest deleted ID, u64 entries added
//! idempotency  0, 1                                  u64 seconds, u64 maximum size, u64 IDs added, u64 duplicates
//! producer     0, 2, its newest ID, producer         nothing
//! history      0, 3, [producer], ID, idempotent ID   nothing
//! sent         0, 4, [producer], idempotent ID       ID
//! released     0, 5, [group], u64 position, ID       nothing: it orders the pending entries without a consumer
//! by time      0, 6, [group], u64 delivery time, ID  nothing: it orders the other pending entries
//! group        1, group                              last delivered ID, u64 entries read, optional last indexed ID
//! consumer     2, [group], consumer                  u64 seen time, u64 active time
//! pending      3, [group], ID                        u8 queue, u56 delivery time or position, u64 deliveries, consumer
//! owned        4, [group], [consumer], ID            nothing: it indexes the pending entries by consumer
//! entry        5, ID                                 [field], [value], ...
//! ```
//! Numbers are big-endian, an ID has 16 bytes, and `[x]` is `x` after its length as a u32. An unknown number is
//! `u64::MAX`. The entries must come last, so the records for the features of Redis 8 extend the tag of the header.
//!
//! # Contract
//! - Every change rewrites the header, which also keeps an empty stream alive.
//! - An entry is never rewritten, and adding one changes the header's counters. [`WATCH`](watched) relies on both.
//! - Lengths are counted by rank and never stored. They stay correct if a plain `DEL` is concurrent with a write, and
//!   leaves only the members of that write.
//! - Looking up one record sees the command's own changes. Ranges and counts show the stream before the command.

use super::event::{Event, Events};
use super::id::Id;
use crate::command::types::Call;
use crate::domain::allowance::{DECODED_MEMBER_BYTES, Meter};
use crate::domain::collection::{Change, Member, Ordered};
use crate::domain::object::watch_version::stream as watched;
use crate::resp::reply::Reply;
use bytes::{Buf, BufMut, Bytes};
use std::collections::BTreeMap;
use std::ops::Range;

pub(in crate::command) const HEADER: u8 = watched::HEADER;
pub(in crate::command) const GROUP: u8 = 1;
pub(in crate::command) const CONSUMER: u8 = 2;
pub(in crate::command) const PENDING: u8 = 3;
pub(in crate::command) const OWNED: u8 = 4;
pub(in crate::command) const ENTRY: u8 = watched::ENTRY;

pub(in crate::command) const IDEMPOTENCY: &[u8] = &[HEADER, 1];
pub(in crate::command) const PRODUCER: &[u8] = &[HEADER, 2];
pub(in crate::command) const HISTORY: &[u8] = &[HEADER, 3];
pub(in crate::command) const SENT: &[u8] = &[HEADER, 4];
pub(in crate::command) const RELEASED: &[u8] = &[HEADER, 5];
pub(in crate::command) const BY_TIME: &[u8] = &[HEADER, 6];

/// Delivery counts stop here, so that an entry stays recognizable after `XNACK FATAL`.
pub const DELIVERIES_MAX: u64 = i64::MAX as u64;

/// The width of a pending entry's delivery time or position.
const TIME_BITS: u32 = 56;
const TIME_MAX: u64 = (1 << TIME_BITS) - 1;

pub(super) const ID_BYTES: usize = watched::ID_BYTES;
const UNKNOWN: u64 = u64::MAX;

/// The number of entries in one node of a Redis stream, by default (`stream-node-max-entries`).
pub const NODE_ENTRIES: usize = 100;

pub type EvaluateStream = fn(&Call<'_>, &mut Stream<'_>) -> Result<Reply, Reply>;

/// Whether the member with this name holds a consumer's times.
pub fn is_consumer(name: &[u8]) -> bool {
    name.first() == Some(&CONSUMER)
}

/// Whether a member has the layout of one of the records above. The index by time is never restored.
pub fn is_record(Member { name, value }: &Member) -> bool {
    fn after_sized(bytes: &[u8]) -> Option<&[u8]> {
        let (length, rest) = bytes.split_first_chunk()?;
        rest.get(u32::from_be_bytes(*length) as usize..)
    }
    let is_id = |rest: Option<&[u8]>| rest.is_some_and(|id| id.len() == ID_BYTES);
    let after_pairs = || std::iter::successors(Some(&value[..]), |rest| after_sized(after_sized(rest)?));
    match (&name[..], value.len()) {
        ([HEADER], 40) | ([GROUP, ..], 24) => true,
        ([HEADER, _, rest @ ..], length) => match (&name[..2], length) {
            (IDEMPOTENCY, 32) => rest.is_empty(),
            (PRODUCER, 0) => rest.len() >= ID_BYTES,
            (HISTORY, 0) => after_sized(rest).is_some_and(|ids| ids.len() >= ID_BYTES),
            (SENT, ID_BYTES) => after_sized(rest).is_some(),
            (RELEASED, 0) => is_id(after_sized(rest).and_then(|rest| rest.get(size_of::<u64>()..))),
            _ => false,
        },
        ([CONSUMER, rest @ ..], 16) => after_sized(rest).is_some(),
        ([PENDING, rest @ ..], 16..) => is_id(after_sized(rest)),
        ([OWNED, rest @ ..], 0) => is_id(after_sized(rest).and_then(after_sized)),
        ([ENTRY, id @ ..], 1..) => is_id(Some(id)) && after_pairs().any(<[u8]>::is_empty),
        _ => false,
    }
}

/// Whether the member with this name records a producer or an idempotent ID, both of which expire.
pub fn is_expiring(name: &[u8]) -> bool {
    [PRODUCER, HISTORY, SENT].iter().any(|tag| name.starts_with(tag))
}

/// Whether the member with this name is a consumer group.
pub fn is_group(name: &[u8]) -> bool {
    name.first() == Some(&GROUP)
}

/// Whether the member with this name holds the delivery time and count of a pending entry.
pub fn is_pending(name: &[u8]) -> bool {
    name.first() == Some(&PENDING)
}

/// The counters of a stream.
#[derive(Clone, Copy, Debug, Default)]
pub struct Header {
    /// New entries must have a greater ID.
    pub last_id: Id,
    /// The greatest ID that `XDEL` has removed.
    pub max_deleted_id: Id,
    /// The number of entries that were ever added.
    pub entries_added: u64,
}

/// The position of a consumer group.
#[derive(Clone, Copy, Debug)]
pub struct Group {
    /// The last ID that the group has delivered.
    pub last_id: Id,
    /// The number of entries ever added up to `last_id`, if it is known.
    pub entries_read: Option<u64>,
    /// The ID up to which its pending entries are indexed by delivery time. Once this is set, so is every new delivery.
    pub indexed_up_to: Option<Id>,
}

impl Group {
    /// A pending entry of one of the group's consumers.
    pub fn delivery(self, consumer: &Bytes, delivered_ms: u64, deliveries: u64) -> Pending {
        let queue = if self.indexed_up_to.is_some() { Queue::ByTime } else { Queue::None };
        Pending { delivered_ms, deliveries: deliveries.min(DELIVERIES_MAX), consumer: consumer.clone(), queue }
    }
}

/// A consumer's times, in Unix milliseconds.
#[derive(Clone, Copy, Debug)]
pub struct Consumer {
    /// When the consumer last tried to read or claim entries.
    pub seen_ms: u64,
    /// When the consumer last read or claimed entries successfully.
    pub active_ms: Option<u64>,
}

/// An entry that was delivered and has not been acknowledged.
#[derive(Clone, Debug)]
pub struct Pending {
    /// The time of its last delivery, in Unix milliseconds.
    pub delivered_ms: u64,
    /// The number of its deliveries.
    pub deliveries: u64,
    pub consumer: Bytes,
    /// Where `XREADGROUP` with `CLAIM` finds it.
    pub queue: Queue,
}

/// The index in which a pending entry waits to be claimed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Queue {
    /// Its group has not indexed it, or its entry has been deleted.
    None,
    /// It is indexed by its delivery time.
    ByTime,
    /// It has no consumer, and has this position among the entries that `XNACK` has released. Positions start at 1,
    /// and `CLAIM` moves deleted entries to 0.
    Released(u64),
}

impl Pending {
    /// An entry that no consumer owns.
    pub fn released(position: u64, deliveries: u64) -> Pending {
        Pending { delivered_ms: 0, deliveries, consumer: Bytes::new(), queue: Queue::Released(position) }
    }

    /// The time since its last delivery, or `None` if it has been released.
    pub fn idle_ms(&self, now_ms: u64) -> Option<u64> {
        (!matches!(self.queue, Queue::Released(_))).then(|| now_ms.saturating_sub(self.delivered_ms))
    }

    /// Whether it has been released, or has been idle for at least `min_idle_ms`.
    pub fn is_idle(&self, min_idle_ms: u64, now_ms: u64) -> bool {
        self.idle_ms(now_ms).is_none_or(|idle_ms| idle_ms >= min_idle_ms)
    }

    fn encoded(&self) -> Bytes {
        let (queue, time) = match self.queue {
            Queue::None => (0_u64, self.delivered_ms),
            Queue::ByTime => (1, self.delivered_ms),
            Queue::Released(position) => (2, position),
        };
        let start = (queue << TIME_BITS) | time.min(TIME_MAX);
        [&start.to_be_bytes()[..], &self.deliveries.to_be_bytes(), &self.consumer[..]].concat().into()
    }

    /// The names of the records that index it.
    fn index_names(&self, group: &[u8], id: Id) -> impl Iterator<Item = Bytes> + use<> {
        let owned = || with_id(&prefix(OWNED, &[group, &self.consumer]), id);
        let queued = |tag: &[u8], time: u64| {
            Bytes::from([&sized(tag, group)[..], &time.min(TIME_MAX).to_be_bytes(), &id.0.to_be_bytes()].concat())
        };
        let (name, other) = match self.queue {
            Queue::None => (owned(), None),
            Queue::ByTime => (owned(), Some(queued(BY_TIME, self.delivered_ms))),
            Queue::Released(position) => (queued(RELEASED, position), None),
        };
        std::iter::once(name).chain(other)
    }
}

/// The fields and values of an entry, as they are stored.
#[derive(Clone, Debug)]
pub struct Fields(Bytes);

impl Fields {
    /// Packs alternating fields and values.
    pub fn new(items: &[Bytes]) -> Fields {
        let mut packed = Vec::with_capacity(items.iter().map(|item| size_of::<u32>() + item.len()).sum());
        items.iter().for_each(|item| put_sized(&mut packed, item));
        Fields(packed.into())
    }

    /// The alternating fields and values.
    pub fn items(&self) -> impl Iterator<Item = Bytes> + use<> {
        let mut rest = self.0.clone();
        std::iter::from_fn(move || {
            let length = rest.try_get_u32().ok()? as usize;
            (length <= rest.len()).then(|| rest.split_to(length))
        })
    }
}

/// A stream, and the changes that one command makes to it.
pub struct Stream<'a> {
    members: &'a dyn Ordered,
    /// The stream's counters, which are stored with every change.
    pub header: Header,
    /// The new value of each changed member; `None` removes it.
    changes: BTreeMap<Bytes, Option<Bytes>>,
    events: Events,
    meter: Meter,
}

impl<'a> Stream<'a> {
    /// Opens a stream; a missing key has no members. `meter` counts the memory of the reply.
    pub fn open(members: &'a dyn Ordered, meter: Meter) -> Stream<'a> {
        let mut value = members.value(&[HEADER]).unwrap_or_default();
        let mut header = Header {
            last_id: take_id(&mut value),
            max_deleted_id: take_id(&mut value),
            entries_added: take_number(&mut value),
        };
        // COPY and RESTORE are plain writes. If one was concurrent with XADD, the header may be older than an entry.
        let last = members.member_at(members.count().saturating_sub(1)).filter(|last| last.name.starts_with(&[ENTRY]));
        header.last_id = header.last_id.max(last.map_or(Id::MIN, |last| id_of(&last.name)));
        Stream { members, header, changes: BTreeMap::new(), events: Events::default(), meter }
    }

    /// Whether the key existed before the command.
    pub fn exists(&self) -> bool {
        self.members.count() > 0
    }

    /// Fails if the key does not exist.
    pub fn require_key(&self) -> Result<(), Reply> {
        if self.exists() { Ok(()) } else { Err(Reply::error("ERR no such key")) }
    }

    /// Records a keyspace event.
    pub fn emit(&mut self, event: Event) {
        self.events.add(event);
    }

    /// Counts memory that grows with the stream rather than with the request.
    pub fn reserve(&mut self, bytes: usize) -> Result<(), Reply> {
        Ok(self.meter.add(bytes + DECODED_MEMBER_BYTES)?)
    }

    /// Stores the header even if nothing else changes.
    pub fn touch(&mut self) {
        let mut value = Vec::with_capacity(2 * ID_BYTES + size_of::<u64>());
        value.put_u128(self.header.last_id.0);
        value.put_u128(self.header.max_deleted_id.0);
        value.put_u64(self.header.entries_added);
        self.changes.insert(Bytes::from_static(&[HEADER]), Some(value.into()));
    }

    /// The command's changes, ordered by name, and its events.
    pub fn finish(mut self) -> (Vec<Change>, Events) {
        if !self.changes.is_empty() {
            self.touch();
            if !self.exists() {
                self.emit(Event::New);
            }
        }
        let change = |(name, value): (Bytes, Option<Bytes>)| match value {
            Some(value) => Change::Put(Member { name, value }),
            None => Change::Remove(name),
        };
        (self.changes.into_iter().map(change).collect(), self.events)
    }

    /// The number of entries.
    pub fn length(&self) -> usize {
        self.entry_ranks().len()
    }

    pub fn entry_ranks(&self) -> Range<usize> {
        self.members.rank(&[ENTRY])..self.members.count()
    }

    /// The ranks of the entries from `start` to `end`, both included.
    pub fn entry_ranks_between(&self, start: Id, end: Id) -> Range<usize> {
        self.between(&[ENTRY], start, end)
    }

    pub fn entries(&self, ranks: Range<usize>) -> impl Iterator<Item = (Id, Fields)> + use<'a> {
        self.members.members_at(ranks).map(|member| (id_of(&member.name), Fields(member.value)))
    }

    /// The ID of the first entry, or `0-0` if there is none.
    pub fn first_id(&self) -> Id {
        self.entries(self.entry_ranks()).next().map_or(Id::MIN, |(id, _)| id)
    }

    pub fn last_entry(&self) -> Option<(Id, Fields)> {
        self.entry_ranks().next_back().and_then(|rank| self.entries(rank..rank + 1).next())
    }

    pub fn entry(&self, id: Id) -> Option<Fields> {
        self.get(&with_id(&[ENTRY], id)).map(Fields)
    }

    /// An entry as commands return it.
    pub fn entry_reply(&mut self, id: Id, fields: &Fields) -> Result<Reply, Reply> {
        let items: Vec<Reply> = fields.items().map(Reply::Bulk).collect();
        self.reserve(fields.0.len() + items.len() * size_of::<Reply>())?;
        Ok(Reply::Array(vec![id.reply(), Reply::Array(items)]))
    }

    /// The entries with these ranks, as commands return them.
    pub fn entry_replies(&mut self, ranks: Range<usize>) -> Result<Vec<Reply>, Reply> {
        self.entries(ranks).map(|(id, fields)| self.entry_reply(id, &fields)).collect()
    }

    pub fn put_entry(&mut self, id: Id, fields: Fields) {
        self.changes.insert(with_id(&[ENTRY], id), Some(fields.0));
    }

    /// Removes an entry. It stays pending in the groups that have delivered it.
    pub fn remove_entry(&mut self, id: Id) {
        self.changes.insert(with_id(&[ENTRY], id), None);
    }

    /// Removes the members with these ranks.
    pub fn remove_ranks(&mut self, ranks: Range<usize>) -> Result<(), Reply> {
        self.names(ranks).try_for_each(|name| {
            self.changes.insert(name, None);
            self.reserve(0)
        })
    }

    pub fn group_count(&self) -> usize {
        self.within(&[GROUP]).len()
    }

    /// All groups, ordered by name.
    pub fn groups(&self) -> impl Iterator<Item = (Bytes, Group)> + use<'a> {
        self.members.members_at(self.within(&[GROUP])).map(|member| (member.name.slice(1..), group_of(member.value)))
    }

    pub fn group(&self, group: &[u8]) -> Option<Group> {
        self.get(&[&[GROUP], group].concat()).map(group_of)
    }

    pub fn put_group(&mut self, group: &[u8], Group { last_id, entries_read, indexed_up_to }: Group) {
        let mut value = [&last_id.0.to_be_bytes()[..], &entries_read.unwrap_or(UNKNOWN).to_be_bytes()].concat();
        value.extend(indexed_up_to.into_iter().flat_map(|id| id.0.to_be_bytes()));
        self.changes.insert([&[GROUP], group].concat().into(), Some(value.into()));
    }

    /// Removes a group with its consumers and pending entries.
    pub fn remove_group(&mut self, group: &[u8]) -> Result<(), Reply> {
        self.changes.insert([&[GROUP], group].concat().into(), None);
        [RELEASED, BY_TIME, &[CONSUMER], &[PENDING], &[OWNED]]
            .into_iter()
            .try_for_each(|tag| self.remove_ranks(self.within(&sized(tag, group))))
    }

    pub fn consumer_count(&self, group: &[u8]) -> usize {
        self.within(&prefix(CONSUMER, &[group])).len()
    }

    /// A group's consumers, ordered by name.
    pub fn consumers(&self, group: &[u8]) -> impl Iterator<Item = (Bytes, Consumer)> + use<'a> {
        let prefix = prefix(CONSUMER, &[group]);
        let members = self.members.members_at(self.within(&prefix));
        members.map(move |Member { name, value }| (name.slice(prefix.len().min(name.len())..), consumer_of(value)))
    }

    pub fn consumer(&self, group: &[u8], consumer: &[u8]) -> Option<Consumer> {
        self.get(&consumer_name(group, consumer)).map(consumer_of)
    }

    pub fn put_consumer(&mut self, group: &[u8], consumer: &[u8], Consumer { seen_ms, active_ms }: Consumer) {
        let value = [seen_ms.to_be_bytes(), active_ms.unwrap_or(UNKNOWN).to_be_bytes()].concat();
        self.changes.insert(consumer_name(group, consumer), Some(value.into()));
    }

    /// Removes a consumer, but not its pending entries.
    pub fn remove_consumer(&mut self, group: &[u8], consumer: &[u8]) {
        self.changes.insert(consumer_name(group, consumer), None);
    }

    /// The ranks of the pending entries of a group, or of one of its consumers, from `start` to `end`.
    pub fn pending_ranks(&self, group: &[u8], consumer: Option<&[u8]>, start: Id, end: Id) -> Range<usize> {
        let prefix = consumer.map_or_else(|| prefix(PENDING, &[group]), |consumer| prefix(OWNED, &[group, consumer]));
        self.between(&prefix, start, end)
    }

    /// The ranks of all pending entries of a group, or of one of its consumers.
    pub fn all_pending_ranks(&self, group: &[u8], consumer: Option<&[u8]>) -> Range<usize> {
        self.pending_ranks(group, consumer, Id::MIN, Id::MAX)
    }

    /// The ranks of the records that order a group's released entries.
    pub fn released_ranks(&self, group: &[u8]) -> Range<usize> {
        self.within(&sized(RELEASED, group))
    }

    /// The pending entries of a group that have these [ranks](Stream::pending_ranks).
    pub fn pending_at(&self, group: &[u8], ranks: Range<usize>) -> impl Iterator<Item = (Id, Pending)> + use<'a> {
        let (members, prefix) = (self.members, prefix(PENDING, &[group]));
        members.members_at(ranks).filter_map(move |Member { name, value }| {
            let id = id_of(&name);
            let value = if name.starts_with(&[OWNED]) { members.value(&with_id(&prefix, id))? } else { value };
            Some((id, pending_of(value)))
        })
    }

    /// A group's pending entry with this ID.
    pub fn pending(&self, group: &[u8], id: Id) -> Option<Pending> {
        self.get(&with_id(&prefix(PENDING, &[group]), id)).map(pending_of)
    }

    /// Makes an entry pending, and takes it away from its previous owner.
    pub fn put_pending(&mut self, group: &[u8], id: Id, pending: &Pending) -> Result<(), Reply> {
        let records = if pending.queue == Queue::ByTime { 4 } else { 2 };
        self.reserve(records * group.len() + 2 * pending.consumer.len() + (records - 1) * DECODED_MEMBER_BYTES)?;
        let name = with_id(&prefix(PENDING, &[group]), id);
        self.unindex_pending(&name, group, id);
        self.changes.insert(name, Some(pending.encoded()));
        self.changes.extend(pending.index_names(group, id).map(|name| (name, Some(Bytes::new()))));
        Ok(())
    }

    /// Removes a pending entry, and returns whether it existed.
    pub fn remove_pending(&mut self, group: &[u8], id: Id) -> bool {
        let name = with_id(&prefix(PENDING, &[group]), id);
        let exists = self.unindex_pending(&name, group, id);
        if exists {
            self.changes.insert(name, None);
        }
        exists
    }

    /// Removes the records that index the pending entry with this name, and returns whether it exists.
    fn unindex_pending(&mut self, name: &[u8], group: &[u8], id: Id) -> bool {
        let Some(pending) = self.get(name).map(pending_of) else { return false };
        self.changes.extend(pending.index_names(group, id).map(|name| (name, None)));
        true
    }

    pub(super) fn get(&self, name: &[u8]) -> Option<Bytes> {
        self.changes.get(name).cloned().unwrap_or_else(|| self.members.value(name))
    }

    /// Stores a record, or removes it if there is no value.
    pub(super) fn set(&mut self, name: Bytes, value: Option<Bytes>) {
        self.changes.insert(name, value);
    }

    /// The names of the records with these ranks.
    pub fn names(&self, ranks: Range<usize>) -> impl Iterator<Item = Bytes> + use<'a> {
        let members = self.members;
        (!ranks.is_empty()).then(|| members.members_at(ranks)).into_iter().flatten().map(|member| member.name)
    }

    /// The name of the last record with one of these ranks.
    pub(super) fn last_name(&self, mut ranks: Range<usize>) -> Option<Bytes> {
        self.members.member_at(ranks.next_back()?).map(|member| member.name)
    }

    /// The ranks of the names that start with `prefix`.
    pub fn within(&self, prefix: &[u8]) -> Range<usize> {
        self.rank(prefix)..self.rank_after(prefix)
    }

    /// The number of names that are less than this one.
    pub(super) fn rank(&self, name: &[u8]) -> usize {
        self.members.rank(name)
    }

    /// The rank that follows all names that start with `prefix`.
    pub(super) fn rank_after(&self, prefix: &[u8]) -> usize {
        // The first byte of a prefix is a small tag, so there is always a byte to increment.
        let last = prefix.iter().rposition(|byte| *byte < u8::MAX).unwrap_or_default();
        self.rank(&[&prefix[..last], &[prefix[last] + 1]].concat())
    }

    /// The ranks of the names that consist of `prefix` and an ID from `start` to `end`.
    fn between(&self, prefix: &[u8], start: Id, end: Id) -> Range<usize> {
        let first = self.members.rank(&with_id(prefix, start));
        first..self.members.rank(&[prefix, &end.0.to_be_bytes(), &[0]].concat()).max(first)
    }
}

/// Truncates a range of ranks to its first `count`.
pub fn first(ranks: Range<usize>, count: usize) -> Range<usize> {
    ranks.start..ranks.start + ranks.len().min(count)
}

fn put_sized(out: &mut Vec<u8>, bytes: &[u8]) {
    out.put_u32(bytes.len() as u32);
    out.put_slice(bytes);
}

pub(in crate::command) fn prefix(tag: u8, names: &[&[u8]]) -> Vec<u8> {
    let mut prefix = Vec::with_capacity(1 + names.iter().map(|name| size_of::<u32>() + name.len()).sum::<usize>());
    prefix.push(tag);
    names.iter().for_each(|name| put_sized(&mut prefix, name));
    prefix
}

/// A tag, followed by the length of a name and the name.
pub(in crate::command) fn sized(tag: &[u8], name: &[u8]) -> Vec<u8> {
    [tag, &(name.len() as u32).to_be_bytes(), name].concat()
}

pub(super) fn with_id(prefix: &[u8], id: Id) -> Bytes {
    [prefix, &id.0.to_be_bytes()].concat().into()
}

fn consumer_name(group: &[u8], consumer: &[u8]) -> Bytes {
    [&prefix(CONSUMER, &[group])[..], consumer].concat().into()
}

pub(in crate::command) fn id_of(name: &[u8]) -> Id {
    Id(name.last_chunk::<ID_BYTES>().map_or(0, |id| u128::from_be_bytes(*id)))
}

fn take_id(value: &mut Bytes) -> Id {
    Id(value.try_get_u128().unwrap_or_default())
}

fn take_number(value: &mut Bytes) -> u64 {
    value.try_get_u64().unwrap_or_default()
}

/// Decodes a stored number, where `u64::MAX` means unknown.
pub fn known(number: u64) -> Option<u64> {
    (number != UNKNOWN).then_some(number)
}

pub(in crate::command) fn group_of(mut value: Bytes) -> Group {
    Group {
        last_id: take_id(&mut value),
        entries_read: known(take_number(&mut value)),
        indexed_up_to: value.try_get_u128().ok().map(Id),
    }
}

pub(in crate::command) fn consumer_of(mut value: Bytes) -> Consumer {
    Consumer { seen_ms: take_number(&mut value), active_ms: known(take_number(&mut value)) }
}

pub(in crate::command) fn pending_of(mut value: Bytes) -> Pending {
    let (start, deliveries) = (take_number(&mut value), take_number(&mut value));
    let queue = match start >> TIME_BITS {
        1 => Queue::ByTime,
        2 => return Pending::released(start & TIME_MAX, deliveries),
        _ => Queue::None,
    };
    Pending { delivered_ms: start & TIME_MAX, deliveries, consumer: value, queue }
}
