//! `XREAD` and `XREADGROUP` for one stream. A request for several streams is [split](Read::for_stream) first.
//!
//! The reply for one stream is its entries, or a null array if the client's reply omits that stream. Nothing here
//! waits.

use super::groups::{self, see_consumer};
use super::id::Id;
use super::lag::Progress;
use super::layout::{Group, Pending, Stream, first};
use super::redelivery;
use crate::command::arguments::{integer, integer_from, is, syntax_error, timeout_ms};
use crate::command::types::Call;
use crate::resp::reply::Reply;
use bytes::Bytes;

/// How often a read with `BLOCK` that finds nothing stores its consumer's seen time. Storing it on every attempt would
/// wake the other blocked consumers, whose attempts would wake this one again.
const SEEN_INTERVAL_MS: u64 = 30_000;

/// A parsed `XREAD` or `XREADGROUP`.
pub struct Read<'a> {
    command: &'a Bytes,
    pub keys: &'a [Bytes],
    /// The ID argument for each key.
    pub ids: &'a [Bytes],
    /// The argument of `BLOCK`.
    pub block_ms: Option<u64>,
    /// The argument of `CLAIM`.
    pub min_idle_ms: Option<u64>,
    /// As in Redis, `CLAIM` applies only to the streams before the first one whose history is read.
    claiming_streams: usize,
    count: usize,
    /// The group and the consumer.
    pub reader: Option<(&'a Bytes, &'a Bytes)>,
    needs_ack: bool,
}

impl<'a> Read<'a> {
    /// Parses everything except the IDs.
    pub fn parse(arguments: &'a [Bytes]) -> Result<Read<'a>, Reply> {
        let command = &arguments[0];
        let has_group = is(command, "XREADGROUP");
        let (mut block_ms, mut count, mut reader, mut needs_ack) = (None, usize::MAX, None, true);
        let (mut rest, mut min_idle_ms) = (&arguments[1..], None);
        let streams = loop {
            rest = match rest {
                [option, streams @ ..] if is(option, "STREAMS") && !streams.is_empty() => break streams,
                [option, value, after @ ..] if is(option, "BLOCK") => {
                    block_ms = Some(timeout_ms(value)?.as_millis() as u64);
                    after
                }
                [option, value, after @ ..] if is(option, "COUNT") => {
                    count = usize::try_from(integer(value)?).ok().filter(|count| *count > 0).unwrap_or(usize::MAX);
                    after
                }
                [option, _, _, ..] if is(option, "GROUP") && !has_group => return Err(needs_group("GROUP")),
                [option, ..] if is(option, "NOACK") && !has_group => return Err(needs_group("NOACK")),
                [option, _, ..] if is(option, "CLAIM") && !has_group => return Err(needs_group("CLAIM")),
                [option, value, after @ ..] if is(option, "CLAIM") => {
                    min_idle_ms = Some(idle_time(value)?);
                    after
                }
                [option, group, consumer, after @ ..] if is(option, "GROUP") => {
                    reader = Some((group, consumer));
                    after
                }
                [option, after @ ..] if is(option, "NOACK") => {
                    needs_ack = false;
                    after
                }
                _ => return Err(syntax_error()),
            };
        };
        if !streams.len().is_multiple_of(2) {
            let (name, symbols) = if has_group { ("xreadgroup", " or '>'") } else { ("xread", ", '+', or '$'") };
            return Err(Reply::error(format!(
                "ERR Unbalanced '{name}' list of streams: for each stream key an ID{symbols} must be specified."
            )));
        } else if has_group && reader.is_none() {
            return Err(Reply::error("ERR Missing GROUP option for XREADGROUP"));
        }
        let (keys, ids) = streams.split_at(streams.len() / 2);
        let claiming_streams = ids.iter().take_while(|id| **id == ">").count();
        Ok(Read { command, keys, ids, block_ms, min_idle_ms, claiming_streams, count, reader, needs_ack })
    }

    /// The arguments of the same request for only one of its streams, with additional options.
    pub fn for_stream(&self, index: usize, options: &[&'static str]) -> Vec<Bytes> {
        // The options are rebuilt because a request may repeat them any number of times.
        let mut arguments = vec![self.command.clone()];
        if let Some((group, consumer)) = self.reader {
            arguments.extend(["GROUP".into(), group.clone(), consumer.clone()]);
        }
        if self.count != usize::MAX {
            arguments.extend(["COUNT".into(), self.count.to_string().into()]);
        }
        if let Some(min_idle_ms) = self.min_idle_ms.filter(|_| index < self.claiming_streams) {
            arguments.extend(["CLAIM".into(), min_idle_ms.to_string().into()]);
        }
        arguments.extend(self.block_ms.iter().flat_map(|_| ["BLOCK", "0"]).map(Bytes::from));
        arguments.extend((!self.needs_ack).then(|| Bytes::from("NOACK")));
        arguments.extend(options.iter().copied().map(Bytes::from));
        arguments.extend(["STREAMS".into(), self.keys[index].clone(), self.ids[index].clone()]);
        arguments
    }
}

fn needs_group(option: &str) -> Reply {
    Reply::error(format!("ERR The {option} option is only supported by XREADGROUP. You called XREAD instead."))
}

fn idle_time(argument: &[u8]) -> Result<u64, Reply> {
    let ms = integer_from(i64::MIN, argument, "ERR min-idle-time is not an integer or out of range")?;
    u64::try_from(ms).map_err(|_| Reply::error("ERR min-idle-time must be a positive integer"))
}

/// `XREAD [COUNT count] [BLOCK milliseconds] STREAMS key id`
pub fn xread(call: &Call<'_>, stream: &mut Stream<'_>) -> Result<Reply, Reply> {
    let read = Read::parse(call.arguments)?;
    let after = match &read.ids[0][..] {
        b"$" => stream.header.last_id,
        b"+" => {
            let last = stream.entry_ranks().next_back().map_or(0..0, |rank| rank..rank + 1);
            return stream.entry_replies(last).map(unless_empty);
        }
        b">" => {
            return Err(Reply::error(
                "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option.",
            ));
        }
        id => Id::parse(id)?,
    };
    let ranks = after.next().map_or(0..0, |start| stream.entry_ranks_between(start, Id::MAX));
    stream.entry_replies(first(ranks, read.count)).map(unless_empty)
}

/// `XREADGROUP GROUP group consumer [COUNT count] [BLOCK milliseconds] [CLAIM min-idle-time] [NOACK] STREAMS key id`
pub fn xreadgroup(call: &Call<'_>, stream: &mut Stream<'_>) -> Result<Reply, Reply> {
    let read = Read::parse(call.arguments)?;
    let reader @ (name, consumer) = read.reader.ok_or_else(syntax_error)?;
    let group = groups::find(stream, &read.keys[0], name, " in XREADGROUP with GROUP option")?;
    let after = match &read.ids[0][..] {
        [symbol @ (b'$' | b'+')] => {
            let symbol = char::from(*symbol);
            return Err(Reply::error(format!(
                "ERR The {symbol} ID is meaningless in the context of XREADGROUP: you want to read the history of this \
                 consumer by specifying a proper ID, or use the > ID to get new messages. The {symbol} ID would just \
                 return an empty result set.",
            )));
        }
        b">" => Id::MAX,
        id => Id::parse(id)?,
    };
    // As in Redis, the greatest ID means the same as `>`.
    let Some(start) = after.next() else { return deliver(&read, reader, group, stream, call.now_ms) };
    see_consumer(stream, name, consumer, call.now_ms, false);
    let ranks = first(stream.pending_ranks(name, Some(&consumer[..]), start, Id::MAX), read.count);
    let history = stream.pending_at(name, ranks);
    let deliver_again = |(id, pending): (Id, Pending)| -> Result<Reply, Reply> {
        let Some(fields) = stream.entry(id) else {
            stream.reserve(0)?;
            return Ok(Reply::Array(vec![id.reply(), Reply::NullArray]));
        };
        stream.put_pending(name, id, &group.delivery(consumer, call.now_ms, pending.deliveries.saturating_add(1)))?;
        stream.entry_reply(id, &fields)
    };
    history.map(deliver_again).collect::<Result<_, _>>().map(Reply::Array)
}

/// Delivers the entries that `CLAIM` selects, and then those that the group has not delivered yet.
fn deliver(
    read: &Read<'_>,
    (name, consumer): (&Bytes, &Bytes),
    mut group: Group,
    stream: &mut Stream<'_>,
    now_ms: u64,
) -> Result<Reply, Reply> {
    let mut replies = match read.min_idle_ms {
        Some(min_idle_ms) => {
            redelivery::claim(stream, (name, consumer), &mut group, (min_idle_ms, read.count), now_ms)?
        }
        None => Vec::new(),
    };
    let ranks = group.last_id.next().map_or(0..0, |start| stream.entry_ranks_between(start, Id::MAX));
    if ranks.is_empty() && replies.is_empty() {
        let seen_ms = stream.consumer(name, consumer).map(|known| known.seen_ms);
        if read.block_ms.is_none() || seen_ms.is_none_or(|seen_ms| now_ms.saturating_sub(seen_ms) >= SEEN_INTERVAL_MS) {
            see_consumer(stream, name, consumer, now_ms, false);
        }
        return Ok(Reply::NullArray);
    }
    let (progress, claimed) = (Progress::of(stream), replies.len());
    let pending = group.delivery(consumer, now_ms, 1);
    for (id, fields) in stream.entries(first(ranks, read.count - claimed)) {
        progress.advance(&mut group, id);
        let reply = stream.entry_reply(id, &fields)?;
        replies.push(if read.min_idle_ms.is_some() { redelivery::with_history(reply, 0, 0) } else { reply });
        if read.needs_ack {
            stream.put_pending(name, id, &pending)?;
        }
    }
    stream.put_group(name, group);
    see_consumer(stream, name, consumer, now_ms, read.needs_ack || claimed > 0);
    Ok(Reply::Array(replies))
}

fn unless_empty(entries: Vec<Reply>) -> Reply {
    if entries.is_empty() { Reply::NullArray } else { Reply::Array(entries) }
}
