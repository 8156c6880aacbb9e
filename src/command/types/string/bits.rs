//! Bitmap commands: `GETBIT`, `BITCOUNT`, `BITPOS` and `BITOP`. `SETBIT` is an [update](crate::command::types::string::bit_updates).
//!
//! # Contract
//! - The result of `BITOP` has no expiry.
//! - Offsets, ranges, errors and the order of error checks match Redis 7.0. For example, `BITCOUNT` and `BITPOS` do not
//!   parse their range if the key does not exist.

pub mod bitfield;
pub mod bitmap;

use crate::command::CommandContext;
use crate::command::arguments::target::{Target, got, or_reply, put, string};
use crate::command::arguments::{integer, is, syntax_error};
use crate::command::step::{Operations, Outcomes, Step, Then};
use crate::command::types::string::bit_updates::offset;
use crate::command::types::string::substrings::{clamped_range, value_bytes_max};
use crate::domain::object::Object;
use crate::dynamo::message::operation::{Basis, Edit, OperationKind, Work};
use crate::resp::reply::Reply;
use bitmap::Join;
use bytes::Bytes;
use std::ops::Range;

/// `GETBIT key offset`: the bit, 0 beyond the end.
pub fn getbit(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let limit = value_bytes_max(context);
    getbit_at(Target::named(context, &arguments[1])?, arguments, limit)
}

/// `BITCOUNT key [start end [BYTE|BIT]]`: how many bits are set.
pub fn bitcount(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    Ok(bitcount_at(Target::named(context, &arguments[1])?, arguments[2..].to_vec()))
}

/// `BITPOS key bit [start [end [BYTE|BIT]]]`: the position of the first such bit, or -1. Without `end`, the string
/// counts as padded with zeros, so a clear bit is always found.
pub fn bitpos(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    bitpos_at(Target::named(context, &arguments[1])?, arguments)
}

/// `BITOP AND|OR|XOR|NOT|DIFF|DIFF1|ANDOR|ONE destkey key [key …]`: the length of the result, which replaces `destkey`.
/// An empty result deletes `destkey`.
pub fn bitop(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let join = Join::named(arguments)?;
    let targets: Result<Vec<Target>, Reply> = arguments[2..].iter().map(|key| Target::named(context, key)).collect();
    Ok(bitop_at(join, targets?))
}

fn getbit_at(target: Target, arguments: &[Bytes], limit: u64) -> Result<Step, Reply> {
    let at = offset(&arguments[2], None, limit)?;
    Ok(target.reply_from_string(move |value| Ok(Reply::Integer(bitmap::bit(&value.unwrap_or_default(), at).into()))))
}

/// Whether a range counts bits, not bytes.
fn counts_bits(unit: &[u8]) -> Result<bool, Reply> {
    match unit {
        unit if is(unit, "BIT") => Ok(true),
        unit if is(unit, "BYTE") => Ok(false),
        _ => Err(syntax_error()),
    }
}

/// The bits a range names: `start` and `end` count bytes, or bits. `None` if the range is empty.
fn bits_of(start: i64, end: i64, in_bits: bool, bytes: usize) -> Option<Range<u64>> {
    let scale = if in_bits { 1 } else { 8 };
    clamped_range(start, end, bytes as u64 * 8 / scale).map(|(from, to)| from * scale..to * scale)
}

fn bitcount_at(target: Target, arguments: Vec<Bytes>) -> Step {
    target.reply_from_string(move |value| {
        let Some(value) = value else { return Ok(Reply::Integer(0)) };
        let counted = match &arguments[..] {
            [] => Some(0..value.len() as u64 * 8),
            [start, end, unit @ ..] if unit.len() <= 1 => {
                let (start, end) = (integer(start)?, integer(end)?);
                // Redis parses the unit only after its check for an empty range.
                let is_empty = start < 0 && end < 0 && start > end;
                let in_bits = !is_empty && unit.first().map_or(Ok(false), |unit| counts_bits(unit))?;
                bits_of(start, end, in_bits, value.len()).filter(|_| !is_empty)
            }
            _ => return Err(syntax_error()),
        };
        let count = counted.map_or(0, |bits| bitmap::count(&value, bits));
        Ok(Reply::Integer(count as i64))
    })
}

fn bitpos_at(target: Target, arguments: &[Bytes]) -> Result<Step, Reply> {
    let wanted = match integer(&arguments[2])? {
        0 => false,
        1 => true,
        _ => return Err(Reply::error("ERR The bit argument must be 1 or 0.")),
    };
    let arguments = arguments[3..].to_vec();
    Ok(target.reply_from_string(move |value| {
        let Some(value) = value else {
            return Ok(Reply::Integer(if wanted { -1 } else { 0 }));
        };
        let searched = match &arguments[..] {
            [] => bits_of(0, -1, false, value.len()),
            [start] => bits_of(integer(start)?, -1, false, value.len()),
            [start, end, unit @ ..] if unit.len() <= 1 => {
                let start = integer(start)?;
                let in_bits = unit.first().map_or(Ok(false), |unit| counts_bits(unit))?;
                bits_of(start, integer(end)?, in_bits, value.len())
            }
            _ => return Err(syntax_error()),
        };
        // All bits after the last byte are clear. A range without an end includes them, provided that it starts within
        // the value.
        let beyond = (!wanted && arguments.len() < 2).then_some(value.len() as u64 * 8);
        let found = searched.and_then(|bits| bitmap::first(&value, bits, wanted).or(beyond));
        Ok(Reply::Integer(found.map_or(-1, |at| at as i64)))
    }))
}

/// Reads the destination and every source, then writes the destination.
fn bitop_at(join: Join, targets: Vec<Target>) -> Step {
    // Keyspace events depend on whether the destination exists, so it is read too.
    let reads: Operations = targets.iter().map(|target| target.clone().operation(OperationKind::GetString)).collect();
    let writer = targets[0].clone();
    let then = move |outcomes: Outcomes, now_ms| {
        let objects: Result<Vec<Object>, Reply> = outcomes.into_iter().map(got).collect();
        or_reply(objects.and_then(|objects| {
            let values = objects[1..].iter().map(|object| string(object, now_ms).map(Option::unwrap_or_default));
            let values = values.collect::<Result<Vec<Bytes>, Reply>>()?;
            let claim = writer.allowance.claim(values.iter().map(Bytes::len).max().unwrap_or(0))?;
            Ok(keep(writer, join.of(&values)).holding(claim))
        }))
    };
    Step::Ask(reads, Then::With(Box::new(then)))
}

/// Stores the result in the destination. An empty result deletes it as `DEL` does, even if it has expired.
fn keep(writer: Target, result: Vec<u8>) -> Step {
    let reply = Reply::Integer(result.len() as i64);
    let write =
        if result.is_empty() { Edit::kind(Work::deletion()) } else { put(Some(result.into()), None, Basis::Local) };
    writer.change(write, reply)
}

#[cfg(test)]
mod tests;
