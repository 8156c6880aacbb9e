//! The commands that read a string and then write it. Those that modify the value keep its expiry, and never let it grow
//! beyond `proto-max-bulk-len`.

use super::comparison::Comparison;
use crate::command::arguments::{Lifetime, integer, is, parse_integer, syntax_error, wrong_number_of_arguments};
use crate::command::types::any;
use crate::command::types::update::{Updated, string};
use crate::domain::update::{KeyState, Request, Update};
use crate::resp::reply::Reply;
use crate::util::long_double::LongDouble;
use bytes::Bytes;

#[derive(Debug, Default)]
pub struct SetOptions {
    /// True for `XX`, and false for `NX`.
    pub must_exist: Option<bool>,
    comparison: Option<(Comparison, Bytes)>,
    get: bool,
    pub lifetime: Lifetime,
}

impl SetOptions {
    /// Parses the arguments after the value.
    pub fn read(arguments: &[Bytes]) -> Result<SetOptions, Reply> {
        let (mut options, mut at) = (SetOptions::default(), 0);
        while let Some(argument) = arguments.get(at) {
            if is(argument, "NX") && options.must_exist != Some(true) {
                options.must_exist = Some(false);
                at += 1;
            } else if is(argument, "XX") && options.must_exist != Some(false) {
                options.must_exist = Some(true);
                at += 1;
            } else if is(argument, "GET") {
                options.get = true;
                at += 1;
            } else if let Some(used) = options.lifetime.take(arguments, at) {
                at += used;
            } else {
                // As in Redis, `NX` and `XX` are refused before a comparison, but not after it.
                let is_allowed = |new: &Comparison| {
                    options.must_exist.is_none() && options.comparison.as_ref().is_none_or(|(old, _)| old == new)
                };
                let comparison = Comparison::named(argument).filter(is_allowed).zip(arguments.get(at + 1).cloned());
                options.comparison = Some(comparison.ok_or_else(syntax_error)?);
                at += 2;
            }
        }
        if options.lifetime == Lifetime::Persist { Err(syntax_error()) } else { Ok(options) }
    }

    /// Splits a whole `MSETEX` request into its keys and values, and its options.
    pub fn of_msetex(arguments: &[Bytes]) -> Result<(&[Bytes], SetOptions), Reply> {
        let count = parse_integer(&arguments[1]).filter(|count| (1..=i64::from(i32::MAX)).contains(count));
        let count = count.ok_or_else(|| Reply::error("ERR invalid numkeys value"))? as usize;
        let (pairs, options) = arguments[2..]
            .split_at_checked(2 * count)
            .ok_or_else(|| Reply::error("ERR wrong number of key-value pairs"))?;
        let options = SetOptions::read(options)?;
        if options.get || options.comparison.is_some() { Err(syntax_error()) } else { Ok((pairs, options)) }
    }

    /// Whether the key's state affects the write or the reply.
    pub fn depends_on_key(&self) -> bool {
        self.must_exist.is_some() || self.comparison.is_some() || self.get || self.lifetime == Lifetime::Keep
    }
}

/// `SET` with a condition, `GET` or `KEEPTTL`.
pub fn set(request: &Request, state: &KeyState, now_ms: u64) -> Updated {
    let options = SetOptions::read(&request.arguments[3..])?;
    let expiry =
        if options.lifetime == Lifetime::Keep { state.expiry } else { options.lifetime.moment(now_ms, "set")? };
    let old = if options.get { string(state)?.map_or(Reply::Null, Reply::Bulk) } else { Reply::Null };
    if options.must_exist.is_some_and(|must_exist| must_exist != state.exists()) {
        return Ok((old, Update::Keep));
    }
    if let Some((comparison, operand)) = &options.comparison
        && !comparison.holds(string(state)?.as_deref(), operand)?
    {
        return Ok((old, Update::Keep));
    }
    Ok((if options.get { old } else { Reply::Ok }, Update::Put(request.arguments[2].clone(), expiry)))
}

/// `DELEX key [IFEQ value|IFNE value|IFDEQ digest|IFDNE digest]`: 1 if the key is deleted, and otherwise 0.
pub fn delex(request: &Request, state: &KeyState, now_ms: u64) -> Updated {
    match &request.arguments[2..] {
        [option, operand] if state.exists() => {
            let value = string(state)
                .map_err(|_| Reply::error("ERR Key should be of string type if conditions are specified"))?;
            let comparison = Comparison::named(option)
                .ok_or_else(|| Reply::error("ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE"))?;
            any::only_if(comparison.holds(value.as_deref(), operand)?, Update::Delete)
        }
        [] | [_, _] => any::del(request, state, now_ms),
        _ => Err(wrong_number_of_arguments("delex")),
    }
}

/// Valkey's `DELIFEQ key value`: 1 if the key is deleted, and otherwise 0.
pub fn delifeq(request: &Request, state: &KeyState, _now_ms: u64) -> Updated {
    any::only_if(string(state)?.as_ref() == Some(&request.arguments[2]), Update::Delete)
}

/// `SETNX key value`: 1 if the key was absent and is written, and otherwise 0.
pub fn setnx(request: &Request, state: &KeyState, _now_ms: u64) -> Updated {
    Ok(match state.exists() {
        true => (Reply::Integer(0), Update::Keep),
        false => (Reply::Integer(1), Update::Put(request.arguments[2].clone(), None)),
    })
}

/// `GETSET key value`: the old value or nil. The new one does not expire.
pub fn getset(request: &Request, state: &KeyState, _now_ms: u64) -> Updated {
    Ok((string(state)?.map_or(Reply::Null, Reply::Bulk), Update::Put(request.arguments[2].clone(), None)))
}

/// `GETDEL key`: the deleted value or nil.
pub fn getdel(_request: &Request, state: &KeyState, _now_ms: u64) -> Updated {
    Ok(string(state)?.map_or((Reply::Null, Update::Keep), |value| (Reply::Bulk(value), Update::Delete)))
}

/// `GETEX key [EX s|PX ms|EXAT s|PXAT ms|PERSIST]`: the value or nil.
pub fn getex(request: &Request, state: &KeyState, now_ms: u64) -> Updated {
    let (mut lifetime, mut at) = (Lifetime::default(), 2);
    while at < request.arguments.len() {
        at += lifetime.take(&request.arguments, at).ok_or_else(syntax_error)?;
    }
    if lifetime == Lifetime::Keep {
        return Err(syntax_error());
    }
    // As in Redis, a missing key returns nil even if the amount is invalid.
    let Some(value) = string(state)? else { return Ok((Reply::Null, Update::Keep)) };
    let update = match lifetime.moment(now_ms, "getex")? {
        Some(at) if at <= now_ms => Update::Delete,
        Some(at) => Update::Expire(Some(at)),
        None if lifetime == Lifetime::Persist && state.expiry.is_some() => Update::Expire(None),
        None => Update::Keep,
    };
    Ok((Reply::Bulk(value), update))
}

/// `INCRBYFLOAT key increment`: the new number, as text.
pub fn incrbyfloat(request: &Request, state: &KeyState, _now_ms: u64) -> Updated {
    let number = |text: &[u8]| LongDouble::parse(text).ok_or_else(|| Reply::error("ERR value is not a valid float"));
    let sum = number(string(state)?.as_deref().unwrap_or(b"0"))?.plus(number(&request.arguments[2])?);
    let text = Bytes::from(sum.ok_or_else(|| Reply::error("ERR increment would produce NaN or Infinity"))?.text());
    Ok((Reply::Bulk(text.clone()), Update::Put(text, state.expiry)))
}

/// `APPEND key value`: the new length.
pub fn append(request: &Request, state: &KeyState, _now_ms: u64) -> Updated {
    let tail = &request.arguments[2];
    // As in Redis, only the parser checks the length of a new value.
    let Some(old) = string(state)? else {
        return Ok((Reply::Integer(tail.len() as i64), Update::Put(tail.clone(), None)));
    };
    write_at(request, &old, old.len() as u64, tail)
}

/// `SETRANGE key offset value`: the new length. A gap is filled with zeros.
pub fn setrange(request: &Request, state: &KeyState, _now_ms: u64) -> Updated {
    let offset =
        u64::try_from(integer(&request.arguments[2])?).map_err(|_| Reply::error("ERR offset is out of range"))?;
    let (old, patch) = (string(state)?.unwrap_or_default(), &request.arguments[3]);
    if patch.is_empty() {
        return Ok((Reply::Integer(old.len() as i64), Update::Keep));
    }
    write_at(request, &old, offset, patch)
}

fn write_at(request: &Request, old: &[u8], offset: u64, patch: &Bytes) -> Updated {
    let end = offset.checked_add(patch.len() as u64).filter(|end| *end <= request.value_bytes_max);
    let end = end.ok_or_else(|| Reply::error("ERR string exceeds maximum allowed size (proto-max-bulk-len)"))? as usize;
    Ok((Reply::Integer(old.len().max(end) as i64), Update::Patch(vec![(offset as usize, patch.clone())])))
}
