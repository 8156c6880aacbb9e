//! Substring commands: `GETRANGE`, `SETRANGE`, `APPEND` and `STRLEN`.
//!
//! # Contract
//! - `APPEND` and `SETRANGE` read with quorum R, and then write the whole new value with [`Basis::Seen`]. They retry if
//!   another write reaches their coordinator in between. If two coordinators run them concurrently, both results are
//!   kept as siblings.
//! - Both commands preserve the expiry of the value.
//! - Indexes, replies and errors match Redis 7. A value never grows beyond `proto-max-bulk-len`.

use crate::command::CommandContext;
use crate::command::arguments::integer;
use crate::command::arguments::target::{Target, or_reply, put, string};
use crate::command::step::Step;
use crate::domain::object::Object;
use crate::dynamo::message::operation::Basis;
use crate::resp::reply::Reply;
use bytes::Bytes;

/// `APPEND key value`: the length after it.
pub fn append(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let (limit, tail) = (value_bytes_max(context), arguments[2].clone());
    or_reply(Target::named(context, &arguments[1]).map(|target| append_at(target, tail, limit)))
}

/// `GETRANGE key start end`: the bytes between two indexes, both included; negative ones count from the end.
pub fn getrange(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    or_reply(Target::named(context, &arguments[1]).and_then(|target| getrange_at(target, arguments)))
}

/// `SUBSTR key start end`: the old name of [`getrange`].
pub fn substr(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    getrange(context, arguments)
}

/// `SETRANGE key offset value`: the length after it. A gap is filled with zeros.
pub fn setrange(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let limit = value_bytes_max(context);
    or_reply(Target::named(context, &arguments[1]).and_then(|target| setrange_at(target, arguments, limit)))
}

/// The longest value a command may make, in bytes: `proto-max-bulk-len`.
pub fn value_bytes_max(context: &CommandContext) -> u64 {
    context.server.config.load().proto_max_bulk_len
}

/// Writes a value made from the one that was read, in its place and with its expiry, then answers `reply`.
pub fn replace(writer: Target, object: Object, now_ms: u64, value: Vec<u8>, reply: Reply) -> Step {
    let expiry = object.expiry(now_ms);
    writer.change(put(Some(value.into()), expiry, Basis::seen(object)), reply)
}

fn append_at(target: Target, tail: Bytes, limit: u64) -> Step {
    let writer = target.clone();
    target.get_string(move |object, now_ms| {
        let old = string(&object, now_ms)?;
        // Redis, too, checks the length only of a value that was there: the tail alone was checked by the parser.
        if let Some(old) = &old {
            check_length(old.len() as u64, tail.len(), limit)?;
        }
        let old = old.unwrap_or_default();
        let claim = writer.allowance.claim(old.len() + tail.len())?;
        let value = [&old[..], &tail[..]].concat();
        let reply = Reply::Integer(value.len() as i64);
        Ok(replace(writer, object, now_ms, value, reply).holding(claim))
    })
}

fn setrange_at(target: Target, arguments: &[Bytes], limit: u64) -> Result<Step, Reply> {
    let offset =
        u64::try_from(integer(&arguments[2])?).map_err(|_negative| Reply::error("ERR offset is out of range"))?;
    let (writer, patch) = (target.clone(), arguments[3].clone());
    Ok(target.get_string(move |object, now_ms| {
        let old = string(&object, now_ms)?.unwrap_or_default();
        if patch.is_empty() {
            return Ok(Step::Reply(Reply::Integer(old.len() as i64)));
        }
        check_length(offset, patch.len(), limit)?;
        let claim = writer.allowance.claim(old.len().max(offset as usize + patch.len()))?;
        let value = patched(&old, offset as usize, &patch);
        let reply = Reply::Integer(value.len() as i64);
        Ok(replace(writer, object, now_ms, value, reply).holding(claim))
    }))
}

fn getrange_at(target: Target, arguments: &[Bytes]) -> Result<Step, Reply> {
    let (start, end) = (integer(&arguments[2])?, integer(&arguments[3])?);
    Ok(target.get_string(move |object, now_ms| {
        let value = string(&object, now_ms)?.unwrap_or_default();
        let piece = range(start, end, value.len() as u64);
        let bytes = piece.map_or(Bytes::new(), |(from, to)| value.slice(from as usize..to as usize));
        Ok(Step::Reply(Reply::Bulk(bytes)))
    }))
}

fn check_length(kept: u64, added: usize, limit: u64) -> Result<(), Reply> {
    match kept.checked_add(added as u64) {
        Some(bytes) if bytes <= limit => Ok(()),
        _ => Err(Reply::error("ERR string exceeds maximum allowed size (proto-max-bulk-len)")),
    }
}

/// `old` with `patch` written over it from `offset` on.
fn patched(old: &[u8], offset: usize, patch: &[u8]) -> Vec<u8> {
    let mut value = Vec::with_capacity(old.len().max(offset + patch.len()));
    value.extend_from_slice(old);
    value.resize(old.len().max(offset + patch.len()), 0);
    value[offset..offset + patch.len()].copy_from_slice(patch);
    value
}

/// The places `start` to `end` name in something of that length, as from and up to; `None`: an empty range. Both are
/// included, negative ones count from the end, and what lies outside is cut off.
pub fn range(start: i64, end: i64, length: u64) -> Option<(u64, u64)> {
    if start < 0 && end < 0 && start > end {
        return None;
    }
    clamped_range(start, end, length)
}

/// As [`range`], but negative indexes are compared only after they were cut off at the first place, as in Redis's BITPOS.
pub fn clamped_range(start: i64, end: i64, length: u64) -> Option<(u64, u64)> {
    let place = |index: i64| match index {
        0.. => index as u64,
        _ => length.saturating_sub(index.unsigned_abs()),
    };
    let (from, last) = (place(start), place(end).min(length.checked_sub(1)?));
    (from <= last).then_some((from, last + 1))
}

#[cfg(test)]
mod tests;
