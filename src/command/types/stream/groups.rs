//! `XGROUP`, which creates and removes groups and consumers, and the errors that the group commands share.

use super::event::Event;
use super::id::Id;
use super::idempotency::{LIMITS_OPTION, parse_limits};
use super::layout::{Consumer, Group, Stream};
use super::producers::Idempotency;
use crate::command::arguments::{integer, is};
use crate::command::types::Call;
use crate::resp::reply::Reply;
use bytes::Bytes;

/// The longest part of an argument that an error quotes.
const QUOTED_BYTES_MAX: usize = 256;

/// Quotes an argument so that it is safe to include in an error message.
pub fn quoted(argument: &[u8]) -> String {
    let text = String::from_utf8_lossy(&argument[..argument.len().min(QUOTED_BYTES_MAX)]);
    format!("'{}'", text.replace(['\r', '\n'], " "))
}

/// The error for unknown options of a subcommand of `XGROUP` or `XINFO`.
pub fn subcommand_syntax_error(arguments: &[Bytes]) -> Reply {
    let (command, subcommand) = (String::from_utf8_lossy(&arguments[0]).to_uppercase(), quoted(&arguments[1]));
    Reply::error(format!("ERR unknown subcommand or wrong number of arguments for {subcommand}. Try {command} HELP."))
}

/// Finds a group. A missing key and a missing group cause the same `NOGROUP` error, which ends with `suffix`.
pub fn find(stream: &Stream<'_>, key: &[u8], group: &[u8], suffix: &str) -> Result<Group, Reply> {
    stream.group(group).ok_or_else(|| {
        Reply::error(format!("NOGROUP No such key {} or consumer group {}{suffix}", quoted(key), quoted(group)))
    })
}

/// Checks that the group of an `XGROUP` or `XINFO` subcommand exists, and returns its name.
pub fn named<'a>(arguments: &'a [Bytes], stream: &Stream<'_>) -> Result<&'a Bytes, Reply> {
    require_key(stream)?;
    let (key, group) = (&arguments[2], &arguments[3]);
    stream.group(group).map(|_| group).ok_or_else(|| {
        Reply::error(format!("NOGROUP No such consumer group {} for key name {}", quoted(group), quoted(key)))
    })
}

/// Records that a consumer has tried to read or claim entries, and creates it if necessary.
pub fn see_consumer(stream: &mut Stream<'_>, group: &[u8], consumer: &[u8], now_ms: u64, is_active: bool) {
    let known = stream.consumer(group, consumer);
    if known.is_none() {
        stream.emit(Event::CreateConsumer);
    }
    let active_ms = if is_active { Some(now_ms) } else { known.and_then(|known| known.active_ms) };
    stream.put_consumer(group, consumer, Consumer { seen_ms: now_ms, active_ms });
}

fn require_key(stream: &Stream<'_>) -> Result<(), Reply> {
    if stream.exists() {
        return Ok(());
    }
    Err(Reply::error(
        "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the MKSTREAM \
         option to create an empty stream automatically.",
    ))
}

/// The options of `CREATE` and `SETID`.
#[derive(Default)]
struct Options {
    entries_read: Option<u64>,
    makes_stream: bool,
    /// The limits for the idempotent IDs of a new stream.
    limits: Option<Idempotency>,
}

fn options(arguments: &[Bytes], stream: &Stream<'_>, is_create: bool) -> Result<Options, Reply> {
    let (mut rest, mut options) = (&arguments[5..], Options::default());
    loop {
        rest = match rest {
            [] => return Ok(options),
            [option, after @ ..] if is_create && is(option, "MKSTREAM") => {
                options.makes_stream = true;
                after
            }
            [option, value, after @ ..] if is(option, "ENTRIESREAD") => {
                options.entries_read = match integer(value)? {
                    ..-1 => return Err(Reply::error("ERR value for ENTRIESREAD must be positive or -1")),
                    read => u64::try_from(read).ok().map(|read| read.min(stream.header.entries_added)),
                };
                after
            }
            [option, duration, size, after @ ..] if is_create && is(option, LIMITS_OPTION) => {
                options.limits = Some(parse_limits(duration, size)?);
                after
            }
            _ => return Err(subcommand_syntax_error(arguments)),
        };
    }
}

/// `XGROUP CREATE key group id|$ [MKSTREAM] [ENTRIESREAD entries-read]`
pub fn create(call: &Call<'_>, stream: &mut Stream<'_>) -> Result<Reply, Reply> {
    let Options { entries_read, makes_stream, limits } = options(call.arguments, stream, true)?;
    if !makes_stream {
        require_key(stream)?;
    }
    let (group, id) = (&call.arguments[3], &call.arguments[4]);
    let last_id = if *id == "$" { stream.header.last_id } else { Id::parse(id)? };
    if stream.group(group).is_some() {
        return Err(Reply::error("BUSYGROUP Consumer Group name already exists"));
    }
    if let Some(limits) = limits.filter(|_| !stream.exists()) {
        limits.store(stream);
    }
    // A DEL that was concurrent with a delivery may have left pending entries without their group.
    stream.remove_group(group)?;
    stream.put_group(group, Group { last_id, entries_read, indexed_up_to: None });
    stream.emit(Event::CreateGroup);
    Ok(Reply::Ok)
}

/// `XGROUP SETID key group id|$ [ENTRIESREAD entries-read]`
pub fn set_id(call: &Call<'_>, stream: &mut Stream<'_>) -> Result<Reply, Reply> {
    let Options { entries_read, .. } = options(call.arguments, stream, false)?;
    let (group, id) = (named(call.arguments, stream)?, &call.arguments[4]);
    let last_id = if *id == "$" { stream.header.last_id } else { Id::parse_bound(id, 0)? };
    let indexed_up_to = stream.group(group).and_then(|group| group.indexed_up_to);
    stream.put_group(group, Group { last_id, entries_read, indexed_up_to });
    stream.emit(Event::SetGroupId);
    Ok(Reply::Ok)
}

/// `XGROUP DESTROY key group`
pub fn destroy(call: &Call<'_>, stream: &mut Stream<'_>) -> Result<Reply, Reply> {
    require_key(stream)?;
    let exists = stream.group(&call.arguments[3]).is_some();
    if exists {
        stream.remove_group(&call.arguments[3])?;
        stream.emit(Event::DestroyGroup);
    }
    Ok(Reply::Integer(exists.into()))
}

/// `XGROUP CREATECONSUMER key group consumer`
pub fn create_consumer(call: &Call<'_>, stream: &mut Stream<'_>) -> Result<Reply, Reply> {
    let (group, consumer) = (named(call.arguments, stream)?, &call.arguments[4]);
    let is_new = stream.consumer(group, consumer).is_none();
    if is_new {
        see_consumer(stream, group, consumer, call.now_ms, false);
    }
    Ok(Reply::Integer(is_new.into()))
}

/// `XGROUP DELCONSUMER key group consumer`
pub fn delete_consumer(call: &Call<'_>, stream: &mut Stream<'_>) -> Result<Reply, Reply> {
    let (group, consumer) = (named(call.arguments, stream)?, &call.arguments[4]);
    if stream.consumer(group, consumer).is_none() {
        return Ok(Reply::number(0));
    }
    let ranks = stream.all_pending_ranks(group, Some(&consumer[..]));
    for (id, _) in stream.pending_at(group, ranks.clone()) {
        stream.reserve(2 * group.len() + consumer.len())?;
        stream.remove_pending(group, id);
    }
    stream.remove_consumer(group, consumer);
    stream.emit(Event::DeleteConsumer);
    Ok(Reply::number(ranks.len()))
}
