//! `XNACK`, which releases pending entries, and the `CLAIM` option of `XREADGROUP`, which delivers them again.
//!
//! Released entries are claimed first, in the order of their release, and then the others, longest idle first. A group
//! builds its index by delivery time during its first claims, so groups that never use `CLAIM` do not pay for one.

use super::groups::{self, quoted};
use super::id::{self, Id};
use super::layout::{BY_TIME, DELIVERIES_MAX, Group, ID_BYTES, Pending, Queue, RELEASED, Stream, id_of, sized};
use crate::command::arguments::{integer, is};
use crate::command::types::Call;
use crate::resp::reply::Reply;
use bytes::Bytes;
use std::collections::BTreeSet;

/// The most bytes that one `CLAIM` writes to extend the index or to take deleted entries out of it.
const MAINTENANCE_BYTES_MAX: usize = 1 << 20;

/// The approximate size of a pending entry's records, without the names in them.
const PENDING_BYTES: usize = 256;

/// `XNACK key group SILENT|FAIL|FATAL IDS numids id [id ...] [RETRYCOUNT count] [FORCE]`
pub fn xnack(call: &Call<'_>, stream: &mut Stream<'_>) -> Result<Reply, Reply> {
    let group = &call.arguments[2];
    groups::find(stream, &call.arguments[1], group, "")?;
    let adjust: fn(u64) -> u64 = match &call.arguments[3] {
        mode if is(mode, "SILENT") => |deliveries| deliveries.saturating_sub(1),
        mode if is(mode, "FAIL") => |deliveries| deliveries,
        mode if is(mode, "FATAL") => |_| DELIVERIES_MAX,
        _ => return Err(Reply::error("ERR mode must be SILENT, FAIL, or FATAL")),
    };
    let (mut rest, mut ids, mut retry_count, mut is_forced) = (&call.arguments[4..], None, None, false);
    while let Some(option) = rest.split_off_first() {
        if is(option, "IDS") && !rest.is_empty() {
            let too_few = "ERR number of IDs doesn't match numids";
            ids = Some(id::take_list(&mut rest, "ERR numids must be a positive integer", too_few)?);
        } else if is(option, "FORCE") {
            is_forced = true;
        } else if let Some(count) = rest.split_off_first().filter(|_| is(option, "RETRYCOUNT")) {
            let count = u64::try_from(integer(count)?);
            retry_count = Some(count.map_err(|_| Reply::error("ERR Invalid RETRYCOUNT value, must be >= 0"))?);
        } else {
            return Err(Reply::error(format!("ERR Unrecognized XNACK option {}", quoted(option))));
        }
    }
    let ids = ids.ok_or_else(|| Reply::error("ERR syntax error, expected IDS keyword"))?;
    let (start, mut released) = (next_position(stream, group).unwrap_or(1), 0);
    for id in ids {
        let id = Id::parse(id)?;
        let deliveries = match stream.pending(group, id) {
            Some(pending) => pending.deliveries,
            None if is_forced && stream.entry(id).is_some() => 0,
            None => continue,
        };
        let position = start.saturating_add(released as u64);
        stream.put_pending(group, id, &Pending::released(position, retry_count.unwrap_or(adjust(deliveries))))?;
        released += 1;
    }
    Ok(Reply::number(released))
}

/// The position after that of a group's last released entry.
fn next_position(stream: &Stream<'_>, group: &[u8]) -> Option<u64> {
    let name = stream.last_name(stream.released_ranks(group))?;
    u64::from_be_bytes(*name.split_last_chunk::<ID_BYTES>()?.0.last_chunk()?).checked_add(1)
}

/// Gives a consumer up to `count` entries that have been idle for `min_idle_ms`, and returns their part of the reply.
pub fn claim(
    stream: &mut Stream<'_>,
    (name, consumer): (&Bytes, &Bytes),
    group: &mut Group,
    (min_idle_ms, count): (u64, usize),
    now_ms: u64,
) -> Result<Vec<Reply>, Reply> {
    let Some(latest_ms) = now_ms.checked_sub(min_idle_ms) else { return Ok(Vec::new()) };
    // A node whose clock is ahead may have stored a later time, which counts as an idle time of 0.
    let latest_ms = if min_idle_ms == 0 { u64::MAX } else { latest_ms };
    let mut search =
        Search { stream, group: name, latest_ms, count, found: BTreeSet::new(), bytes_left: MAINTENANCE_BYTES_MAX };
    search.read_index()?;
    if group.indexed_up_to != Some(Id::MAX) {
        group.indexed_up_to = Some(search.read_unindexed(group.indexed_up_to.unwrap_or(Id::MIN))?);
        search.stream.put_group(name, *group);
    }
    let (Search { stream, found, .. }, mut replies) = (search, Vec::new());
    for (_, id) in found {
        let (Some(fields), Some(before)) = (stream.entry(id), stream.pending(name, id)) else { continue };
        let reply = stream.entry_reply(id, &fields)?;
        replies.push(with_history(reply, now_ms.saturating_sub(before.delivered_ms), before.deliveries));
        stream.put_pending(name, id, &group.delivery(consumer, now_ms, before.deliveries.saturating_add(1)))?;
    }
    Ok(replies)
}

/// The order in which entries are claimed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Priority {
    Released(u64),
    DeliveredAt(u64),
}

/// Finds the first `count` entries that were released, or delivered by `latest_ms`.
struct Search<'a, 'b> {
    stream: &'a mut Stream<'b>,
    group: &'a [u8],
    latest_ms: u64,
    count: usize,
    found: BTreeSet<(Priority, Id)>,
    /// What remains of [`MAINTENANCE_BYTES_MAX`].
    bytes_left: usize,
}

impl Search<'_, '_> {
    fn read_index(&mut self) -> Result<(), Reply> {
        let names = |tag: &[u8], from: u64, to: u64| {
            let name = |number: u64| [&sized(tag, self.group)[..], &number.to_be_bytes()].concat();
            self.stream.names(self.stream.rank(&name(from))..self.stream.rank_after(&name(to)))
        };
        let queued = names(RELEASED, 1, u64::MAX).chain(names(BY_TIME, 0, self.latest_ms));
        for id in queued.map(|name| id_of(&name)) {
            let Some(pending) = self.stream.pending(self.group, id) else { continue };
            let (priority, queue_if_deleted) = match pending.queue {
                Queue::Released(position) => (Priority::Released(position), Queue::Released(0)),
                Queue::None | Queue::ByTime => (Priority::DeliveredAt(pending.delivered_ms), Queue::None),
            };
            if self.stream.entry(id).is_some() {
                self.add(priority, id)?;
            } else if self.bytes_left > 0 {
                // As in Redis, a deleted entry stays pending, but later claims need not skip it again.
                self.requeue(id, pending, queue_if_deleted)?;
            }
            if self.found.len() == self.count {
                break;
            }
        }
        Ok(())
    }

    /// Searches the pending entries that the index lacks, and adds some of them to it. Returns the new end of the index.
    fn read_unindexed(&mut self, mut indexed_up_to: Id) -> Result<Id, Reply> {
        let ranks = self.stream.pending_ranks(self.group, None, indexed_up_to, Id::MAX);
        let unindexed = self.stream.pending_at(self.group, ranks).filter(|(_, pending)| pending.queue == Queue::None);
        for (id, pending) in unindexed {
            let priority = Priority::DeliveredAt(pending.delivered_ms);
            let is_among_first = self.found.len() < self.count || self.found.last() > Some(&(priority, id));
            if pending.delivered_ms <= self.latest_ms && is_among_first && self.stream.entry(id).is_some() {
                self.add(priority, id)?;
            }
            if self.bytes_left > 0 {
                indexed_up_to = id;
                if self.stream.entry(id).is_some() {
                    self.requeue(id, pending, Queue::ByTime)?;
                }
            }
        }
        Ok(if self.bytes_left > 0 { Id::MAX } else { indexed_up_to })
    }

    fn add(&mut self, priority: Priority, id: Id) -> Result<(), Reply> {
        if self.found.len() == self.count {
            self.found.pop_last();
        } else {
            self.stream.reserve(0)?;
        }
        self.found.insert((priority, id));
        Ok(())
    }

    fn requeue(&mut self, id: Id, pending: Pending, queue: Queue) -> Result<(), Reply> {
        let bytes = PENDING_BYTES + 3 * self.group.len() + 2 * pending.consumer.len();
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
        self.stream.put_pending(self.group, id, &Pending { queue, ..pending })
    }
}

/// Extends the reply for an entry with its idle time and the number of its earlier deliveries.
pub fn with_history(mut entry: Reply, idle_ms: u64, deliveries: u64) -> Reply {
    if let Reply::Array(parts) = &mut entry {
        parts.extend([idle_ms, deliveries].map(|value| Reply::Integer(value as i64)));
    }
    entry
}
