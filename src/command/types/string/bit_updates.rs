//! `SETBIT` and `BITFIELD`. They keep the key's expiry, and write the value even if no bit changes.

use crate::command::arguments::{integer, is, parse_integer, syntax_error};
use crate::command::types::string::bits::bitmap;
use crate::command::types::string::bits::field::{Kind, Overflow};
use crate::command::types::update::{Updated, string};
use crate::domain::update::{KeyState, Request, Update};
use crate::resp::reply::Reply;
use bytes::Bytes;
use std::collections::BTreeMap;

/// `SETBIT key offset value`: the previous bit.
pub fn setbit(request: &Request, state: &KeyState, _now_ms: u64) -> Updated {
    let at = offset(&request.arguments[2], None, request.value_bytes_max)?;
    let is_set = match parse_integer(&request.arguments[3]) {
        Some(bit @ (0 | 1)) => bit == 1,
        _ => return Err(Reply::error("ERR bit is not an integer or out of range")),
    };
    let old = string(state)?.unwrap_or_default();
    let offset = (at / 8) as usize;
    let byte = bitmap::with_bit(old.get(offset..=offset).unwrap_or_default(), at % 8, is_set);
    Ok((Reply::Integer(bitmap::bit(&old, at).into()), Update::Patch(vec![(offset, byte.into())])))
}

/// `BITFIELD` with at least one `SET` or `INCRBY`.
pub fn bitfield(request: &Request, state: &KeyState, _now_ms: u64) -> Updated {
    let operations = operations(&request.arguments[2..], request.value_bytes_max)?;
    last_written(&operations).ok_or_else(syntax_error)?;
    let (old, mut written, mut parts) = (string(state)?.unwrap_or_default(), BTreeMap::new(), Vec::new());
    let run = |operation: &FieldOperation| {
        let offsets = (operation.at / 8) as usize..(operation.at + u64::from(operation.kind.bits)).div_ceil(8) as usize;
        let mut part: Vec<u8> = offsets.clone().map(|at| *written.get(&at).or(old.get(at)).unwrap_or(&0)).collect();
        let reply = FieldOperation { at: operation.at % 8, ..*operation }.run(&mut part);
        // As in Redis, an operation that fails still extends the string.
        if operation.action != FieldAction::Get {
            written.extend(offsets.clone().zip(part.iter().copied()));
            parts.push((offsets.start, part.into()));
        }
        reply
    };
    let replies = operations.iter().map(run).collect();
    Ok((Reply::Array(replies), Update::Patch(parts)))
}

/// Parses a bit offset. If `width` is given, `#n` stands for `n` times that width.
pub fn offset(word: &[u8], width: Option<u8>, limit: u64) -> Result<u64, Reply> {
    let (digits, scale) = match (word, width) {
        ([b'#', digits @ ..], Some(width)) => (digits, u64::from(width)),
        _ => (word, 1),
    };
    let bits = parse_integer(digits).and_then(|number| u64::try_from(number).ok());
    let bits = bits.and_then(|number| number.checked_mul(scale)).filter(|bits| bits / 8 < limit);
    bits.ok_or_else(|| Reply::error("ERR bit offset is not an integer or out of range"))
}

/// One subcommand of `BITFIELD`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct FieldOperation {
    kind: Kind,
    at: u64,
    action: FieldAction,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum FieldAction {
    Get,
    Set(i64, Overflow),
    Add(i64, Overflow),
}

/// Parses the subcommands of `BITFIELD`. `limit` is the longest value, in bytes.
pub fn operations(arguments: &[Bytes], limit: u64) -> Result<Vec<FieldOperation>, Reply> {
    let (mut operations, mut overflow, mut at) = (Vec::new(), Overflow::default(), 0);
    while let Some(word) = arguments.get(at) {
        let left = arguments.len() - at - 1;
        if is(word, "OVERFLOW") && left >= 1 {
            overflow = overflow_named(&arguments[at + 1])?;
            at += 2;
            continue;
        }
        let make: Option<fn(i64, Overflow) -> FieldAction> = match word {
            word if is(word, "GET") && left >= 2 => None,
            word if is(word, "SET") && left >= 3 => Some(FieldAction::Set),
            word if is(word, "INCRBY") && left >= 3 => Some(FieldAction::Add),
            _ => return Err(syntax_error()),
        };
        let kind = Kind::named(&arguments[at + 1]).ok_or_else(|| {
            let example = "Use something like i16 u8. Note that u64 is not supported but i64 is.";
            Reply::error(format!("ERR Invalid bitfield type. {example}"))
        })?;
        let place = offset(&arguments[at + 2], Some(kind.bits), limit)?;
        let action = match make {
            None => FieldAction::Get,
            Some(make) => make(integer(&arguments[at + 3])?, overflow),
        };
        at += if make.is_some() { 4 } else { 3 };
        operations.push(FieldOperation { kind, at: place, action });
    }
    Ok(operations)
}

fn overflow_named(word: &[u8]) -> Result<Overflow, Reply> {
    let names = [("WRAP", Overflow::Wrap), ("SAT", Overflow::Saturate), ("FAIL", Overflow::Fail)];
    let named = names.iter().find(|(name, _)| is(word, name)).map(|(_, overflow)| *overflow);
    named.ok_or_else(|| Reply::error("ERR Invalid OVERFLOW type specified"))
}

/// The last bit that a list of operations may write; `None` if it only reads.
pub fn last_written(operations: &[FieldOperation]) -> Option<u64> {
    let written = operations.iter().filter(|operation| operation.action != FieldAction::Get);
    written.map(|operation| operation.at + u64::from(operation.kind.bits) - 1).max()
}

impl FieldOperation {
    /// The field's current number.
    pub fn get(&self, row: &[u8]) -> Reply {
        number(self.kind.read(row, self.at))
    }

    /// Applies the subcommand, and returns its reply.
    fn run(&self, row: &mut [u8]) -> Reply {
        let old = self.kind.read(row, self.at);
        let (wanted, overflow) = match self.action {
            FieldAction::Get => return number(old),
            FieldAction::Set(value, overflow) => (self.kind.given(value), overflow),
            FieldAction::Add(step, overflow) => (old + i128::from(step), overflow),
        };
        let Some(new) = self.kind.fitted(wanted, overflow) else { return Reply::Null };
        self.kind.write(row, self.at, new);
        number(if matches!(self.action, FieldAction::Set(..)) { old } else { new })
    }
}

/// The reply for a field's value. A field has at most 63 unsigned or 64 signed bits, so it fits into an `i64`.
fn number(number: i128) -> Reply {
    Reply::Integer(number as i64)
}
