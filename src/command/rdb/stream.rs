//! Converts a stream to and from its form in a `DUMP` payload.
//!
//! ```text
//! stream     a length, then that many nodes; the number of entries; the last ID;
//!            (19) the first ID, the greatest deleted ID, the entries added; a length, then that many groups;
//!            (26) the idempotent IDs (see `stream_producers`)
//! node       a string with the 16 bytes of a base ID; a string with a listpack:
//!            live entries, deleted entries, the number of shared fields, those fields, 0, then the entries
//! entry      flags (1: deleted, 2: it has the shared fields), the two differences from the base ID,
//!            either the values, or the number of fields and the pairs; then the number of these items
//! group      name, last ID, (19) entries read; a length, then that many pending entries;
//!            a length, then that many consumers; (27) a length, then the 16 bytes of each released ID
//! pending    16 bytes of ID, u64 delivery time, the number of deliveries
//! consumer   name, u64 seen time, (21) u64 active time; a length, then the 16 bytes of each ID that it owns
//! ```
//! Other IDs are two lengths. The types are 15 (Redis 5), 19 (Redis 7.0), 21 (Redis 7.2), 26 (Redis 8.6) and 27
//! (Redis 8.8). A part that is marked with a type exists from that type on.

use super::reader::{Limits, open_string, take, take_length};
use super::writer::{Listpack, put_length, put_raw_string};
use super::{containers, stream_producers};
use crate::command::arguments::parse_integer;
use crate::command::types::stream::id::Id;
use crate::command::types::stream::lag::Progress;
use crate::command::types::stream::layout::{
    Consumer, Fields, Group, Header, IDEMPOTENCY, NODE_ENTRIES, Pending, Queue, RELEASED, Stream, known,
};
use crate::domain::allowance::Allowance;
use crate::domain::collection::{Change, Collection, Kind, Member};
use bytes::Bytes;
use std::collections::{BTreeMap, HashMap};

/// The RDB stream type of Redis 5 and 6.
pub const TYPE_FIRST: u8 = 15;
/// The RDB stream type that Dynamis writes if it suffices, because Redis 7.0 can read it.
pub const TYPE_WITH_COUNTERS: u8 = 19;
/// The RDB stream type of Redis 7.2.
pub const TYPE_WITH_ACTIVE_TIME: u8 = 21;
/// The RDB stream type of Redis 8.6, which ends with a record of idempotent producers.
pub const TYPE_WITH_PRODUCERS: u8 = 26;
/// The RDB stream type of Redis 8.8, in which each group ends with the IDs of the pending entries that no consumer
/// owns.
pub const TYPE_WITH_RELEASED: u8 = 27;

const DELETED: i64 = 1;
const SHARED_FIELDS: i64 = 2;

/// The tags of the records that need a later type than [`TYPE_WITH_COUNTERS`], latest type first.
pub(super) const LATER_TYPES: [(&[u8], u8); 2] = [(RELEASED, TYPE_WITH_RELEASED), (IDEMPOTENCY, TYPE_WITH_PRODUCERS)];

/// The type with which the stream that has these members is written.
pub fn type_of(members: &[Member]) -> u8 {
    let stream = Stream::open(&members, Allowance::default().meter());
    let needed = LATER_TYPES.into_iter().find(|(tag, _)| !stream.within(tag).is_empty());
    needed.map_or(TYPE_WITH_COUNTERS, |(_, number)| number)
}

/// Appends the stream that has these members.
pub fn pack(out: &mut Vec<u8>, members: &[Member]) {
    let stream = Stream::open(&members, Allowance::default().meter());
    let (ranks, number) = (stream.entry_ranks(), type_of(members));
    put_length(out, ranks.len().div_ceil(NODE_ENTRIES) as u64);
    put_nodes(out, &members[ranks.clone()]);
    put_counters(out, stream.header, stream.first_id(), ranks.len());
    put_length(out, stream.group_count() as u64);
    stream.groups().for_each(|(name, group)| put_group(out, &stream, &name, group, number));
    if number >= TYPE_WITH_PRODUCERS {
        stream_producers::pack(out, &stream);
    }
}

/// Appends the nodes that hold these entries.
pub(super) fn put_nodes(out: &mut Vec<u8>, entries: &[Member]) {
    for node in entries.chunks(NODE_ENTRIES) {
        let entries = Stream::open(&node, Allowance::default().meter()).entries(0..node.len());
        put_node(out, &entries.map(|(id, fields)| (id, fields.items().collect())).collect::<Vec<_>>());
    }
}

/// Appends everything between the nodes and the number of groups.
pub(super) fn put_counters(out: &mut Vec<u8>, header: Header, first_id: Id, length: usize) {
    put_length(out, length as u64);
    for id in [header.last_id, first_id, header.max_deleted_id] {
        put_id(out, id);
    }
    put_length(out, header.entries_added);
}

fn put_id(out: &mut Vec<u8>, id: Id) {
    put_length(out, id.ms());
    put_length(out, id.sequence());
}

fn put_node(out: &mut Vec<u8>, entries: &[(Id, Vec<Bytes>)]) {
    let Some((base, shared)) = entries.first() else { return };
    let mut node = Listpack::default();
    node.put_integers([entries.len() as i64, 0, shared.len() as i64 / 2]);
    shared.iter().step_by(2).for_each(|field| node.put_string(field));
    node.put_integers([0]);
    for (id, items) in entries {
        let is_shared = items.iter().step_by(2).eq(shared.iter().step_by(2));
        let (ms, sequence) = (id.ms().wrapping_sub(base.ms()), id.sequence().wrapping_sub(base.sequence()));
        node.put_integers([if is_shared { SHARED_FIELDS } else { 0 }, ms as i64, sequence as i64]);
        let pairs = items.len() as i64 / 2;
        if is_shared {
            items.iter().skip(1).step_by(2).for_each(|value| node.put_string(value));
        } else {
            node.put_integers([pairs]);
            items.iter().for_each(|item| node.put_string(item));
        }
        node.put_integers([if is_shared { pairs + 3 } else { 2 * pairs + 4 }]);
    }
    put_raw_string(out, &base.0.to_be_bytes());
    put_raw_string(out, &node.finish());
}

pub(super) fn put_group_start(out: &mut Vec<u8>, name: &[u8], group: Group) {
    put_raw_string(out, name);
    put_id(out, group.last_id);
    put_length(out, group.entries_read.unwrap_or(u64::MAX));
}

pub(super) fn put_pending(out: &mut Vec<u8>, id: Id, pending: &Pending) {
    out.extend_from_slice(&id.0.to_be_bytes());
    out.extend_from_slice(&pending.delivered_ms.to_le_bytes());
    put_length(out, pending.deliveries);
}

pub(super) fn put_consumer_start(out: &mut Vec<u8>, name: &[u8], times: Consumer, number: u8) {
    put_raw_string(out, name);
    out.extend_from_slice(&times.seen_ms.to_le_bytes());
    if number >= TYPE_WITH_ACTIVE_TIME {
        out.extend_from_slice(&times.active_ms.unwrap_or(u64::MAX).to_le_bytes());
    }
}

fn put_group(out: &mut Vec<u8>, stream: &Stream<'_>, name: &[u8], group: Group, number: u8) {
    put_group_start(out, name, group);
    let (ranks, mut owned) = (stream.all_pending_ranks(name, None), HashMap::<Bytes, Vec<Id>>::new());
    let mut released = Vec::new();
    put_length(out, ranks.len() as u64);
    for (id, pending) in stream.pending_at(name, ranks) {
        put_pending(out, id, &pending);
        match pending.queue {
            Queue::Released(position) => released.push((position, id)),
            Queue::None | Queue::ByTime => owned.entry(pending.consumer).or_default().push(id),
        }
    }
    put_length(out, stream.consumer_count(name) as u64);
    for (consumer, times) in stream.consumers(name) {
        put_consumer_start(out, &consumer, times, number);
        let ids = owned.remove(&consumer).unwrap_or_default();
        put_length(out, ids.len() as u64);
        ids.iter().for_each(|id| out.extend_from_slice(&id.0.to_be_bytes()));
    }
    if number >= TYPE_WITH_RELEASED {
        released.sort_unstable();
        put_length(out, released.len() as u64);
        released.iter().for_each(|(_, id)| out.extend_from_slice(&id.0.to_be_bytes()));
    }
}

/// Reads a stream of type `number`; `None` if it is malformed or contradicts itself.
pub fn open(number: u8, bytes: &mut Bytes, limits: &mut Limits<'_>) -> Option<Collection> {
    let mut decoder = Decoder::default();
    let mut members = decoder.nodes(bytes, limits)?;
    decoder.finish(number, bytes, limits, &mut |more| members.extend(more))?;
    members.sort_by(|one, other| one.name.cmp(&other.name));
    Some(Collection::new(Kind::Stream, members))
}

/// Reads a stream in steps: first its nodes, and then the rest. It produces the members in no particular order.
#[derive(Default)]
pub(super) struct Decoder {
    /// The counters of the entries so far.
    progress: Progress,
}

impl Decoder {
    /// Reads a length and that many nodes, and returns their entries.
    pub(super) fn nodes(&mut self, bytes: &mut Bytes, limits: &mut Limits<'_>) -> Option<Vec<Member>> {
        let mut stream = empty_stream();
        stream.header = self.progress.header;
        for _ in 0..take_length(bytes)? {
            open_node(&mut stream, &mut self.progress, bytes, limits)?;
        }
        self.progress.header = stream.header;
        // Skip the first member, which is the header, because it is not final yet.
        Some(written(stream).skip(1).collect())
    }

    /// Reads everything after the nodes, and passes the members to `emit`.
    pub(super) fn finish(
        self,
        number: u8,
        bytes: &mut Bytes,
        limits: &mut Limits<'_>,
        emit: &mut dyn FnMut(Vec<Member>),
    ) -> Option<()> {
        let (mut stream, mut progress) = (empty_stream(), self.progress);
        let (stated_length, last_id) = (take_length(bytes)?, take_id(bytes)?);
        let (mut max_deleted_id, mut entries_added) = (Id::MIN, progress.length);
        if number >= TYPE_WITH_COUNTERS {
            take_id(bytes)?;
            (max_deleted_id, entries_added) = (take_id(bytes)?, take_length(bytes)?);
        }
        // Early releases of Redis 5 miscounted the entries after a trim.
        if (stated_length != progress.length && number != TYPE_FIRST) || last_id < progress.header.last_id {
            return None;
        }
        stream.header = Header { last_id, max_deleted_id, entries_added };
        progress.header = stream.header;
        stream.touch();
        for _ in 0..take_length(bytes)? {
            open_group(&mut stream, &progress, number, bytes, limits, emit)?;
        }
        if number >= TYPE_WITH_PRODUCERS {
            stream_producers::open(&mut stream, bytes, limits)?;
        }
        emit(written(stream).collect());
        Some(())
    }
}

fn empty_stream() -> Stream<'static> {
    const NO_MEMBERS: &[Member] = &[];
    Stream::open(&NO_MEMBERS, Allowance::default().meter())
}

fn written(stream: Stream<'_>) -> impl Iterator<Item = Member> {
    stream
        .finish()
        .0
        .into_iter()
        .filter_map(|change| if let Change::Put(member) = change { Some(member) } else { None })
}

/// The two members that record a pending entry.
fn pending_members(group: &[u8], id: Id, pending: &Pending) -> Option<Vec<Member>> {
    let mut stream = empty_stream();
    stream.put_pending(group, id, pending).ok()?;
    Some(written(stream).skip(1).collect())
}

fn take_id(bytes: &mut Bytes) -> Option<Id> {
    Some(Id::new(take_length(bytes)?, take_length(bytes)?))
}

fn take_integer(items: &mut &[Bytes]) -> Option<i64> {
    parse_integer(items.split_off_first()?)
}

/// Consumes a count, followed by `count * each` items.
fn take_counted<'a>(items: &mut &'a [Bytes], each: usize) -> Option<&'a [Bytes]> {
    let count = usize::try_from(take_integer(items)?).ok()?.checked_mul(each)?;
    items.split_off(..count)
}

/// Adds the entries of one node, and counts them in `progress`.
fn open_node(
    stream: &mut Stream<'_>,
    progress: &mut Progress,
    bytes: &mut Bytes,
    limits: &mut Limits<'_>,
) -> Option<()> {
    let base = Id(u128::from_be_bytes(open_string(bytes, limits)?[..].try_into().ok()?));
    // The limit for strings applies to the fields and values, not to the node that contains them.
    let node = open_string(bytes, &mut Limits { string_bytes: u64::MAX, meter: &mut *limits.meter })?;
    let node = containers::listpack(node, limits)?;
    let mut items = node.get(2..)?;
    let shared = take_counted(&mut items, 1)?;
    take_integer(&mut items)?;
    while !items.is_empty() {
        let (flags, ms, sequence) = (take_integer(&mut items)?, take_integer(&mut items)?, take_integer(&mut items)?);
        let id = Id::new(base.ms().wrapping_add_signed(ms), base.sequence().wrapping_add_signed(sequence));
        let pairs: Vec<Bytes> = match flags & SHARED_FIELDS {
            0 => take_counted(&mut items, 2)?.to_vec(),
            _ => shared.iter().zip(items.split_off(..shared.len())?).flat_map(<[&Bytes; 2]>::from).cloned().collect(),
        };
        take_integer(&mut items)?;
        if flags & DELETED != 0 {
            continue;
        } else if pairs.is_empty() || id <= stream.header.last_id {
            return None;
        }
        limits.meter.add(pairs.iter().map(Bytes::len).sum()).ok()?;
        stream.put_entry(id, Fields::new(&pairs));
        stream.header.last_id = id;
        if progress.length == 0 {
            progress.first_id = id;
        }
        progress.length += 1;
    }
    Some(())
}

fn open_group(
    stream: &mut Stream<'_>,
    progress: &Progress,
    number: u8,
    bytes: &mut Bytes,
    limits: &mut Limits<'_>,
    emit: &mut dyn FnMut(Vec<Member>),
) -> Option<()> {
    let (name, last_id) = (open_string(bytes, limits)?, take_id(bytes)?);
    let entries_read =
        if number >= TYPE_WITH_COUNTERS { known(take_length(bytes)?) } else { progress.added_up_to(last_id) };
    let group = Group { last_id, entries_read, indexed_up_to: None };
    stream.group(&name).is_none().then(|| stream.put_group(&name, group))?;
    let mut unowned = BTreeMap::new();
    for _ in 0..take_length(bytes)? {
        limits.count_items(2)?;
        let (id, delivered_ms) = (Id(u128::from_be_bytes(take(bytes)?)), u64::from_le_bytes(take(bytes)?));
        unowned.insert(id, (delivered_ms, take_length(bytes)?)).is_none().then_some(())?;
    }
    for _ in 0..take_length(bytes)? {
        let (consumer, seen_ms) = (open_string(bytes, limits)?, u64::from_le_bytes(take(bytes)?));
        let active_ms = if number >= TYPE_WITH_ACTIVE_TIME { u64::from_le_bytes(take(bytes)?) } else { seen_ms };
        let times = Consumer { seen_ms, active_ms: known(active_ms) };
        limits.meter.add(name.len() + consumer.len()).ok()?;
        stream.consumer(&name, &consumer).is_none().then(|| stream.put_consumer(&name, &consumer, times))?;
        for _ in 0..take_length(bytes)? {
            let id = Id(u128::from_be_bytes(take(bytes)?));
            let (delivered_ms, deliveries) = unowned.remove(&id)?;
            limits.meter.add(2 * (name.len() + consumer.len())).ok()?;
            emit(pending_members(&name, id, &group.delivery(&consumer, delivered_ms, deliveries))?);
        }
    }
    for position in 0..if number >= TYPE_WITH_RELEASED { take_length(bytes)? } else { 0 } {
        let id = Id(u128::from_be_bytes(take(bytes)?));
        let (_, deliveries) = unowned.remove(&id)?;
        limits.meter.add(2 * name.len()).ok()?;
        emit(pending_members(&name, id, &Pending::released(position + 1, deliveries))?);
    }
    unowned.is_empty().then_some(())
}
