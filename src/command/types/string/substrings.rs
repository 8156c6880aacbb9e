//! `GETRANGE`, and the index ranges that it shares with the bitmap commands. Indexes, replies and errors match Redis 7.

use crate::command::CommandContext;
use crate::command::arguments::integer;
use crate::command::arguments::target::Target;
use crate::command::step::Step;
use crate::resp::reply::Reply;
use bytes::Bytes;

/// `GETRANGE key start end`: the bytes between two indexes, both included; negative ones count from the end.
/// `SUBSTR` is its old name.
pub fn getrange(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    getrange_at(Target::named(context, &arguments[1])?, arguments)
}

/// The maximum size of a value that a command may create, in bytes (`proto-max-bulk-len`).
pub fn value_bytes_max(context: &CommandContext) -> u64 {
    context.server.config.load().proto_max_bulk_len
}

fn getrange_at(target: Target, arguments: &[Bytes]) -> Result<Step, Reply> {
    let (start, end) = (integer(&arguments[2])?, integer(&arguments[3])?);
    Ok(target.reply_from_string(move |value| {
        let value = value.unwrap_or_default();
        let piece = range(start, end, value.len() as u64);
        Ok(Reply::Bulk(piece.map_or(Bytes::new(), |(from, to)| value.slice(from as usize..to as usize))))
    }))
}

/// Converts inclusive indexes into a half-open range, clamped to `length`. Negative indexes count from the end. Returns
/// `None` if the range is empty.
pub fn range(start: i64, end: i64, length: u64) -> Option<(u64, u64)> {
    if start < 0 && end < 0 && start > end {
        return None;
    }
    clamped_range(start, end, length)
}

/// Like [`range`], but compares negative indexes only after clamping them to zero, as Redis's BITPOS does.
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
