//! The hash commands. A hash maps fields to values.

use super::held::{bulks, change, field_deadline, members, scan};
use super::names::{Lookup, Names};
use super::{Call, Effect};
use crate::command::arguments::{integer, wrong_number_of_arguments};
use crate::domain::collection::{Change, Held, Kind, Member};
use crate::resp::reply::Reply;
use crate::util::codec::integer::parse_integer;
use crate::util::long_double::LongDouble;
use bytes::Bytes;

const HASH: Kind = Kind::Hash;

/// `HSET key field value [field value …]`: returns the number of fields added.
pub fn hset(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    let (new, changes) = set_fields(call, keys, "hset")?;
    change(Reply::number(new), HASH, changes)
}

/// `HMSET key field value [field value …]`: like `HSET`, but returns `OK`.
pub fn hmset(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    let (_, changes) = set_fields(call, keys, "hmset")?;
    change(Reply::Ok, HASH, changes)
}

fn set_fields(call: &Call<'_>, keys: &[Held], command: &str) -> Result<(usize, Vec<Change>), Reply> {
    let (pairs, rest) = call.arguments[2..].as_chunks::<2>();
    if !rest.is_empty() {
        return Err(wrong_number_of_arguments(command));
    }
    let lookup = Lookup::new(members(keys, 0, HASH)?, pairs.len());
    let mut fields = Names::with_capacity(pairs.len());
    for [field, value] in pairs {
        fields.insert(field, value);
    }
    let fields = fields.into_entries();
    let new = fields.iter().filter(|(field, _)| lookup.get(field).is_none()).count();
    Ok((new, fields.into_iter().map(|(field, value)| put(field, value.clone())).collect()))
}

fn put(field: &Bytes, value: Bytes) -> Change {
    Change::Put(Member { name: field.clone(), value })
}

/// `HSETNX key field value`: sets the field if it does not exist. Returns 1 if it was set, and 0 otherwise.
pub fn hsetnx(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    match value(call, keys)? {
        Some(_) => Effect::reply(Reply::Integer(0)),
        None => change(Reply::Integer(1), HASH, vec![put(&call.arguments[2], call.arguments[3].clone())]),
    }
}

/// The value of the field named by the argument after the key.
fn value<'a>(call: &Call<'_>, keys: &'a [Held]) -> Result<Option<&'a Bytes>, Reply> {
    let member = Lookup::new(members(keys, 0, HASH)?, 1).get(&call.arguments[2]);
    Ok(member.map(|member| &member.value))
}

/// `HGET key field`: the value, or nil.
pub fn hget(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    Effect::reply(value(call, keys)?.cloned().map_or(Reply::Null, Reply::Bulk))
}

/// `HMGET key field [field …]`: each value or nil, in order.
pub fn hmget(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    let fields = &call.arguments[2..];
    let lookup = Lookup::new(members(keys, 0, HASH)?, fields.len());
    let value = |field: &Bytes| lookup.get(field).map_or(Reply::Null, |member| Reply::Bulk(member.value.clone()));
    Effect::reply(Reply::Array(fields.iter().map(value).collect()))
}

/// `HGETALL key`: all fields with their values.
pub fn hgetall(_call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    let pair = |member: &Member| (Reply::Bulk(member.name.clone()), Reply::Bulk(member.value.clone()));
    Effect::reply(Reply::Map(members(keys, 0, HASH)?.iter().map(pair).collect()))
}

/// `HKEYS key`: all fields.
pub fn hkeys(_call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    Effect::reply(Reply::Array(bulks(members(keys, 0, HASH)?.iter().map(|member| &member.name))))
}

/// `HVALS key`: all values.
pub fn hvals(_call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    Effect::reply(Reply::Array(bulks(members(keys, 0, HASH)?.iter().map(|member| &member.value))))
}

/// `HEXISTS key field`: 1 or 0.
pub fn hexists(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    Effect::reply(Reply::number(value(call, keys)?.iter().count()))
}

/// `HSTRLEN key field`: the length of the value in bytes, or 0 if the field does not exist.
pub fn hstrlen(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    Effect::reply(Reply::number(value(call, keys)?.map_or(0, Bytes::len)))
}

/// `HINCRBY key field increment`: returns the new value. Concurrent increments on different nodes all count.
pub fn hincrby(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    let amount = integer(&call.arguments[3])?;
    let before = match value(call, keys)? {
        Some(text) => parse_integer(text).ok_or_else(|| Reply::error("ERR hash value is not an integer"))?,
        None => 0,
    };
    let after = before.checked_add(amount);
    let after = after.ok_or_else(|| Reply::error("ERR increment or decrement would overflow"))?;
    change(Reply::Integer(after), HASH, vec![Change::Add(call.arguments[2].clone(), amount)])
}

/// `HINCRBYFLOAT key field increment`: returns the new value as text. It writes the rounded sum, which a
/// regional database stores as an [increment](crate::domain::object::sum).
pub fn hincrbyfloat(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    let number = |text: &[u8], error| LongDouble::parse(text).ok_or_else(|| Reply::error(error));
    let zero = number(b"0", "ERR value is not a valid float")?;
    let amount = number(&call.arguments[3], "ERR value is not a valid float")?;
    let amount = amount.plus(zero).ok_or_else(|| Reply::error("ERR value is NaN or Infinity"))?;
    let before = value(call, keys)?.map_or(Ok(zero), |text| number(text, "ERR hash value is not a float"))?;
    let after = before.plus(amount).ok_or_else(|| Reply::error("ERR increment would produce NaN or Infinity"))?;
    let text = Bytes::from(after.text());
    let field = Member { name: call.arguments[2].clone(), value: text.clone() };
    change(Reply::Bulk(text), HASH, vec![Change::put(field, field_deadline(keys, &call.arguments[2]))])
}

/// `HSCAN key cursor [MATCH pattern] [COUNT count]`
pub fn hscan(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    scan(call, keys, HASH, |member, replies| {
        replies.extend([Reply::Bulk(member.name.clone()), Reply::Bulk(member.value.clone())]);
    })
}

#[cfg(test)]
mod tests {
    use crate::command::types::tests::support::check;

    #[test]
    fn only_named_fields_change() {
        check(&[
            ("HSET h a 5 d 6 d 7", ":1; h: put a=5, put d=7"),
            ("HMSET new a 1", "+OK; new: put a=1"),
            ("HSETNX h a 5", ":0"),
            ("HSETNX h d 5", ":1; h: put d=5"),
            ("HDEL h a x a b", ":2; h: remove a, remove b"),
            ("HDEL h x", ":0"),
            ("HSET h a", "-ERR wrong number of arguments for 'hset' command"),
            ("HMSET q a 1 b", "-ERR wrong number of arguments for 'hmset' command"),
            ("HSET q a 1", "-WRONGTYPE Operation against a key holding the wrong kind of value"),
        ]);
    }

    #[test]
    fn integer_increments_are_deltas_and_float_increments_overwrite() {
        check(&[
            ("HINCRBY h a 5", ":6; h: add 5 to a"),
            ("HINCRBY h new -5", ":-5; h: add -5 to new"),
            ("HINCRBY h c 1", "-ERR increment or decrement would overflow"),
            ("HINCRBY h b 1", "-ERR hash value is not an integer"),
            ("HINCRBYFLOAT h a 0.5", "\"1.5\"; h: put a=1.5"),
            ("HINCRBYFLOAT h b 1", "-ERR hash value is not a float"),
            ("HINCRBYFLOAT h a inf", "-ERR value is NaN or Infinity"),
        ]);
    }
}
