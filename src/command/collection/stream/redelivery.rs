//! `XNACK`, which releases pending entries, and the `CLAIM` option of `XREADGROUP`, which delivers them again.
//!
//! Released entries are claimed first, in the order of their release, and then the others, longest idle first. A group
//! builds its index by delivery time at its first `CLAIM`, so that other groups do not pay for one.

use super::groups::{self, quoted};
use super::id::{self, Id};
use super::layout::{BY_TIME, DELIVERIES_MAX, Group, ID_BYTES, Pending, Queue, Stream, id_of, sized};
use crate::command::arguments::{integer, is};
use crate::command::collection::Call;
use crate::command::collection::held::number;
use crate::resp::reply::Reply;
use bytes::Bytes;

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
    let (start, mut released) = (next_position(stream, group).unwrap_or_default(), 0);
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
    Ok(number(released))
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
    let newly_indexed = if group.has_time_index { Vec::new() } else { build_time_index(stream, name, group)? };
    let newly_indexed = newly_indexed.into_iter().take_while(|(ms, _)| *ms <= latest_ms).map(|(_, id)| id);
    let prefix = sized(BY_TIME, name);
    let idle = stream.rank(&prefix)..stream.rank_after(&[&prefix[..], &latest_ms.to_be_bytes()].concat());
    let indexed = stream.names(stream.released_ranks(name)).chain(stream.names(idle));
    let mut replies = Vec::new();
    for id in indexed.map(|name| id_of(&name)).chain(newly_indexed) {
        // As in Redis, a deleted entry stays pending.
        let (Some(fields), Some(before)) = (stream.entry(id), stream.pending(name, id)) else { continue };
        let reply = stream.entry_reply(id, &fields)?;
        replies.push(with_history(reply, now_ms.saturating_sub(before.delivered_ms), before.deliveries));
        stream.put_pending(name, id, &group.delivery(consumer, now_ms, before.deliveries.saturating_add(1)))?;
        if replies.len() == count {
            break;
        }
    }
    Ok(replies)
}

/// Indexes a group's pending entries by time. Returns them in that order, since ranges do not show a command's changes.
fn build_time_index(stream: &mut Stream<'_>, name: &[u8], group: &mut Group) -> Result<Vec<(u64, Id)>, Reply> {
    group.has_time_index = true;
    stream.put_group(name, *group);
    let mut entries = Vec::new();
    for (id, pending) in stream.pending_at(name, stream.all_pending_ranks(name, None)) {
        if pending.queue == Queue::None {
            entries.push((pending.delivered_ms, id));
            stream.put_pending(name, id, &Pending { queue: Queue::ByTime, ..pending })?;
        }
    }
    entries.sort_unstable();
    Ok(entries)
}

/// Extends the reply for an entry with its idle time and the number of its earlier deliveries.
pub fn with_history(mut entry: Reply, idle_ms: u64, deliveries: u64) -> Reply {
    if let Reply::Array(parts) = &mut entry {
        parts.extend([idle_ms, deliveries].map(|value| Reply::Integer(value as i64)));
    }
    entry
}
