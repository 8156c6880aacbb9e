//! The commands for entries that a group has delivered: `XACK`, `XPENDING`, `XCLAIM` and `XAUTOCLAIM`.

use super::groups::{self, quoted, see_consumer};
use super::id::Id;
use super::layout::{Fields, Group, Pending, Stream, first};
use crate::command::arguments::{integer, is, parse_integer, syntax_error};
use crate::command::types::Call;
use crate::resp::reply::Reply;
use bytes::Bytes;

const DEFAULT_CLAIM_COUNT: usize = 100;

/// Redis's limit for the `COUNT` of `XAUTOCLAIM`.
const CLAIM_COUNT_MAX: i64 = i64::MAX / 16;

/// `XAUTOCLAIM` examines at most this many pending entries for each one that it may claim.
const ATTEMPTS_PER_CLAIM: usize = 10;

/// `XACK key group id [id ...]`
pub fn xack(call: &Call<'_>, stream: &mut Stream<'_>) -> Result<Reply, Reply> {
    let (group, mut acknowledged) = (&call.arguments[2], 0);
    if stream.group(group).is_some() {
        for id in &call.arguments[3..] {
            acknowledged += usize::from(stream.remove_pending(group, Id::parse(id)?));
        }
    }
    Ok(Reply::number(acknowledged))
}

/// `XPENDING key group [[IDLE min-idle-time] start end count [consumer]]`
pub fn xpending(call: &Call<'_>, stream: &mut Stream<'_>) -> Result<Reply, Reply> {
    let (key, group) = (&call.arguments[1], &call.arguments[2]);
    let (min_idle_ms, range) = match &call.arguments[3..] {
        [] => return groups::find(stream, key, group, "").and_then(|_| summary(stream, group)),
        options if !(3..=6).contains(&options.len()) => return Err(syntax_error()),
        [option, idle, range @ ..] if is(option, "IDLE") => (integer(idle)?.max(0) as u64, range),
        range => (0, range),
    };
    let [start, end, count, consumer @ ..] = range else { return Err(syntax_error()) };
    let (count, start, end) = (integer(count)?.max(0) as usize, Id::parse_start(start)?, Id::parse_end(end)?);
    groups::find(stream, key, group, "")?;
    let ranks = stream.pending_ranks(group, consumer.first().map(|name| &name[..]), start, end);
    let ranks = if min_idle_ms == 0 { first(ranks, count) } else { ranks };
    let mut replies = Vec::new();
    let is_idle = |(_, pending): &(Id, Pending)| pending.is_idle(min_idle_ms, call.now_ms);
    for (id, pending) in stream.pending_at(group, ranks).filter(is_idle).take(count) {
        stream.reserve(pending.consumer.len())?;
        let (idle, deliveries) = (pending.idle_ms(call.now_ms).map_or(-1, |ms| ms as i64), pending.deliveries as i64);
        let consumer = Reply::Bulk(pending.consumer);
        replies.push(Reply::Array(vec![id.reply(), consumer, Reply::Integer(idle), Reply::Integer(deliveries)]));
    }
    Ok(Reply::Array(replies))
}

fn summary(stream: &mut Stream<'_>, group: &[u8]) -> Result<Reply, Reply> {
    let ranks = stream.all_pending_ranks(group, None);
    if ranks.is_empty() {
        return Ok(Reply::Array(vec![Reply::number(0), Reply::Null, Reply::Null, Reply::NullArray]));
    }
    let mut consumers = Vec::new();
    for (name, _) in stream.consumers(group) {
        let count = stream.all_pending_ranks(group, Some(&name[..])).len();
        if count > 0 {
            stream.reserve(name.len())?;
            consumers.push(Reply::Array(vec![Reply::Bulk(name), Reply::text(count.to_string())]));
        }
    }
    let id_at = |rank: usize| stream.pending_at(group, rank..rank + 1).next().map_or(Reply::Null, |(id, _)| id.reply());
    Ok(Reply::Array(vec![
        Reply::number(ranks.len()),
        id_at(ranks.start),
        id_at(ranks.end - 1),
        Reply::Array(consumers),
    ]))
}

/// How `XCLAIM` or `XAUTOCLAIM` transfers entries.
struct Claim<'a> {
    group: &'a Bytes,
    consumer: &'a Bytes,
    min_idle_ms: u64,
    delivered_ms: u64,
    /// The `RETRYCOUNT` option, which overrides the delivery count.
    deliveries: Option<u64>,
    returns_only_ids: bool,
}

impl<'a> Claim<'a> {
    fn new(call: &Call<'a>, command: &str) -> Result<Claim<'a>, Reply> {
        Ok(Claim {
            group: &call.arguments[2],
            consumer: &call.arguments[3],
            min_idle_ms: option_value(&call.arguments[4], "min-idle-time", command)?.max(0) as u64,
            delivered_ms: call.now_ms,
            deliveries: None,
            returns_only_ids: false,
        })
    }

    /// Gives the consumer an entry with `deliveries` earlier deliveries, and returns its part of the reply.
    fn take(
        &self,
        stream: &mut Stream<'_>,
        group: Group,
        id: Id,
        fields: &Fields,
        deliveries: u64,
    ) -> Result<Reply, Reply> {
        let deliveries = self.deliveries.unwrap_or(deliveries.saturating_add(u64::from(!self.returns_only_ids)));
        stream.put_pending(self.group, id, &group.delivery(self.consumer, self.delivered_ms, deliveries))?;
        if self.returns_only_ids { Ok(id.reply()) } else { stream.entry_reply(id, fields) }
    }
}

fn option_value(argument: &[u8], name: &str, command: &str) -> Result<i64, Reply> {
    parse_integer(argument).ok_or_else(|| Reply::error(format!("ERR Invalid {name} argument for {command}")))
}

/// `XCLAIM key group consumer min-idle-time id [id ...] [IDLE ms] [TIME ms] [RETRYCOUNT count] [FORCE] [JUSTID] [LASTID
/// id]`
pub fn xclaim(call: &Call<'_>, stream: &mut Stream<'_>) -> Result<Reply, Reply> {
    let group = groups::find(stream, &call.arguments[1], &call.arguments[2], "")?;
    let mut claim = Claim::new(call, "XCLAIM")?;
    let ids: Vec<Id> = call.arguments[5..].iter().map_while(|id| Id::parse(id).ok()).collect();
    let (mut options, mut is_forced, mut last_id) = (call.arguments[5 + ids.len()..].iter(), false, Id::MIN);
    let past = |ms: i64| u64::try_from(ms).map_or(call.now_ms, |ms| ms.min(call.now_ms));
    while let Some(option) = options.next() {
        if is(option, "FORCE") {
            is_forced = true;
            continue;
        } else if is(option, "JUSTID") {
            claim.returns_only_ids = true;
            continue;
        }
        match options.next() {
            Some(value) if is(option, "IDLE") => {
                let idle = option_value(value, "IDLE option", "XCLAIM")?;
                claim.delivered_ms = past((call.now_ms as i64).saturating_sub(idle));
            }
            Some(value) if is(option, "TIME") => {
                claim.delivered_ms = past(option_value(value, "TIME option", "XCLAIM")?)
            }
            Some(value) if is(option, "RETRYCOUNT") => {
                claim.deliveries = u64::try_from(option_value(value, "RETRYCOUNT option", "XCLAIM")?).ok();
            }
            Some(value) if is(option, "LASTID") => last_id = Id::parse(value)?,
            _ => return Err(Reply::error(format!("ERR Unrecognized XCLAIM option {}", quoted(option)))),
        }
    }
    if last_id > group.last_id {
        stream.put_group(claim.group, Group { last_id, ..group });
    }
    let mut claimed = Vec::new();
    for id in ids {
        let Some(fields) = stream.entry(id) else {
            stream.remove_pending(claim.group, id);
            continue;
        };
        let deliveries = match stream.pending(claim.group, id) {
            Some(pending) if pending.is_idle(claim.min_idle_ms, call.now_ms) => pending.deliveries,
            None if is_forced => 1,
            _ => continue,
        };
        claimed.push(claim.take(stream, group, id, &fields, deliveries)?);
    }
    see_consumer(stream, claim.group, claim.consumer, call.now_ms, !claimed.is_empty());
    Ok(Reply::Array(claimed))
}

/// `XAUTOCLAIM key group consumer min-idle-time start [COUNT count] [JUSTID]`
pub fn xautoclaim(call: &Call<'_>, stream: &mut Stream<'_>) -> Result<Reply, Reply> {
    let (mut claim, start) = (Claim::new(call, "XAUTOCLAIM")?, Id::parse_start(&call.arguments[5])?);
    let (mut options, mut count) = (call.arguments[6..].iter(), DEFAULT_CLAIM_COUNT);
    while let Some(option) = options.next() {
        if is(option, "JUSTID") {
            claim.returns_only_ids = true;
            continue;
        }
        let value = options.next().filter(|_| is(option, "COUNT")).ok_or_else(syntax_error)?;
        let value = parse_integer(value).filter(|count| (1..=CLAIM_COUNT_MAX).contains(count));
        count = value.ok_or_else(|| Reply::error("ERR COUNT must be > 0"))? as usize;
    }
    let group = groups::find(stream, &call.arguments[1], claim.group, "")?;
    let mut candidates = stream.pending_at(claim.group, stream.pending_ranks(claim.group, None, start, Id::MAX));
    let (mut claimed, mut deleted) = (Vec::new(), Vec::new());
    for (id, pending) in candidates.by_ref().take(count * ATTEMPTS_PER_CLAIM) {
        match stream.entry(id) {
            None => {
                stream.reserve(2 * claim.group.len() + pending.consumer.len())?;
                stream.remove_pending(claim.group, id);
                deleted.push(id.reply());
            }
            Some(_) if !pending.is_idle(claim.min_idle_ms, call.now_ms) => {}
            Some(fields) => claimed.push(claim.take(stream, group, id, &fields, pending.deliveries)?),
        }
        if claimed.len() + deleted.len() == count {
            break;
        }
    }
    see_consumer(stream, claim.group, claim.consumer, call.now_ms, !claimed.is_empty());
    let cursor = candidates.next().map_or(Id::MIN, |(id, _)| id);
    Ok(Reply::Array(vec![cursor.reply(), Reply::Array(claimed), Reply::Array(deleted)]))
}
