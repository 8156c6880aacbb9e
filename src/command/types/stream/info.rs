//! `XINFO`, which describes a stream, its groups and their consumers.
//!
//! The fields that Redis 8 has added appear only if the stream uses their feature, because older libraries such as
//! go-redis reject unknown fields. They come last, so that the others keep their positions in a RESP2 reply.

use super::groups::{named, subcommand_syntax_error};
use super::lag::Progress;
use super::layout::{Group, NODE_ENTRIES, Stream, first};
use super::producers::{self, Idempotency};
use crate::command::arguments::{integer, is};
use crate::command::types::Call;
use crate::resp::reply::Reply;
use bytes::Bytes;

/// The default `COUNT` of `XINFO STREAM FULL`.
const DEFAULT_COUNT: usize = 10;

type Field = (&'static str, Reply);

/// Counts the memory of one element of the reply.
fn counted(stream: &mut Stream<'_>, reply: Reply) -> Result<Reply, Reply> {
    stream.reserve(reply.bytes()).map(|()| reply)
}

/// `XINFO STREAM key [FULL [COUNT count]]`
pub fn stream(call: &Call<'_>, stream: &mut Stream<'_>) -> Result<Reply, Reply> {
    stream.require_key()?;
    let full_count = match &call.arguments[3..] {
        [] => None,
        [full] if is(full, "FULL") => Some(DEFAULT_COUNT),
        [full, option, count] if is(full, "FULL") && is(option, "COUNT") => Some(match integer(count)? {
            0 => usize::MAX,
            count => usize::try_from(count).unwrap_or(DEFAULT_COUNT),
        }),
        _ => return Err(subcommand_syntax_error(call.arguments)),
    };
    let ranks = stream.entry_ranks();
    // There is no radix tree, so these two fields estimate the one that Redis would have.
    let nodes = ranks.len().div_ceil(NODE_ENTRIES);
    let mut fields = vec![
        ("length", Reply::number(ranks.len())),
        ("radix-tree-keys", Reply::number(nodes)),
        ("radix-tree-nodes", Reply::number(nodes + 1)),
        ("last-generated-id", stream.header.last_id.reply()),
        ("max-deleted-entry-id", stream.header.max_deleted_id.reply()),
        ("entries-added", Reply::Integer(stream.header.entries_added as i64)),
        ("recorded-first-entry-id", stream.first_id().reply()),
    ];
    let Some(count) = full_count else {
        fields.push(("groups", Reply::number(stream.group_count())));
        for (name, entry) in [("first-entry", stream.entries(ranks).next()), ("last-entry", stream.last_entry())] {
            fields.push((name, entry.map_or(Ok(Reply::Null), |(id, entry)| stream.entry_reply(id, &entry))?));
        }
        fields.extend(idempotency(stream, call.now_ms));
        return Ok(Reply::fields(fields));
    };
    fields.push(("entries", Reply::Array(stream.entry_replies(first(ranks, count))?)));
    let groups = stream.groups().map(|(name, group)| full_group(stream, &name, group, count));
    fields.push(("groups", Reply::Array(groups.collect::<Result<_, _>>()?)));
    fields.extend(idempotency(stream, call.now_ms));
    Ok(Reply::fields(fields))
}

fn idempotency(stream: &Stream<'_>, now_ms: u64) -> Vec<Field> {
    let state @ Idempotency { duration_s, max_size, added, duplicates } = Idempotency::of(stream);
    let (producers, ids) = producers::tracked(stream, now_ms);
    if state == Idempotency::default() && producers == 0 {
        return Vec::new();
    }
    vec![
        ("idmp-duration", Reply::Integer(duration_s as i64)),
        ("idmp-maxsize", Reply::Integer(max_size as i64)),
        ("pids-tracked", Reply::number(producers)),
        ("iids-tracked", Reply::number(ids)),
        ("iids-added", Reply::Integer(added as i64)),
        ("iids-duplicates", Reply::Integer(duplicates as i64)),
    ]
}

fn position(stream: &Stream<'_>, group: Group) -> [Field; 3] {
    [
        ("last-delivered-id", group.last_id.reply()),
        ("entries-read", group.entries_read.map_or(Reply::Null, |read| Reply::Integer(read as i64))),
        ("lag", Progress::of(stream).lag(group).map_or(Reply::Null, Reply::Integer)),
    ]
}

fn full_group(stream: &mut Stream<'_>, name: &Bytes, group: Group, count: usize) -> Result<Reply, Reply> {
    let mut consumers = Vec::new();
    for (consumer, times) in stream.consumers(name) {
        let pending = full_pending(stream, name, Some(&consumer[..]), count)?;
        let fields = [
            ("name", counted(stream, Reply::Bulk(consumer))?),
            ("seen-time", Reply::Integer(times.seen_ms as i64)),
            ("active-time", Reply::Integer(times.active_ms.map_or(-1, |ms| ms as i64))),
        ];
        consumers.push(Reply::fields(fields.into_iter().chain(pending)));
    }
    let mut fields = vec![("name", counted(stream, Reply::Bulk(name.clone()))?)];
    fields.extend(position(stream, group));
    fields.extend(full_pending(stream, name, None, count)?);
    fields.push(("consumers", Reply::Array(consumers)));
    let released = stream.released_ranks(name).len();
    fields.extend((released > 0).then(|| ("nacked-count", Reply::number(released))));
    Ok(Reply::fields(fields))
}

/// The number of pending entries of a group or consumer, and the first `count` of them.
fn full_pending(
    stream: &mut Stream<'_>,
    group: &[u8],
    consumer: Option<&[u8]>,
    count: usize,
) -> Result<[Field; 2], Reply> {
    let (ranks, mut replies) = (stream.all_pending_ranks(group, consumer), Vec::new());
    for (id, pending) in stream.pending_at(group, first(ranks.clone(), count)) {
        let mut parts = vec![id.reply()];
        parts.extend(consumer.is_none().then_some(Reply::Bulk(pending.consumer)));
        parts.extend([pending.delivered_ms, pending.deliveries].map(|value| Reply::Integer(value as i64)));
        replies.push(counted(stream, Reply::Array(parts))?);
    }
    Ok([("pel-count", Reply::number(ranks.len())), ("pending", Reply::Array(replies))])
}

/// `XINFO GROUPS key`
pub fn groups(_call: &Call<'_>, stream: &mut Stream<'_>) -> Result<Reply, Reply> {
    stream.require_key()?;
    let replies = stream.groups().map(|(name, group)| {
        let fields = [
            ("name", Reply::Bulk(name.clone())),
            ("consumers", Reply::number(stream.consumer_count(&name))),
            ("pending", Reply::number(stream.all_pending_ranks(&name, None).len())),
        ];
        let reply = Reply::fields(fields.into_iter().chain(position(stream, group)));
        counted(stream, reply)
    });
    replies.collect::<Result<_, _>>().map(Reply::Array)
}

/// `XINFO CONSUMERS key group`
pub fn consumers(call: &Call<'_>, stream: &mut Stream<'_>) -> Result<Reply, Reply> {
    stream.require_key()?;
    let (group, since) = (named(call.arguments, stream)?, |ms: u64| call.now_ms.saturating_sub(ms) as i64);
    let replies = stream.consumers(group).map(|(name, consumer)| {
        let reply = Reply::fields([
            ("name", Reply::Bulk(name.clone())),
            ("pending", Reply::number(stream.all_pending_ranks(group, Some(&name[..])).len())),
            ("idle", Reply::Integer(since(consumer.seen_ms))),
            ("inactive", Reply::Integer(consumer.active_ms.map_or(-1, since))),
        ]);
        counted(stream, reply)
    });
    replies.collect::<Result<_, _>>().map(Reply::Array)
}
