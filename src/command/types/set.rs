//! The set commands that access members by name.

pub mod algebra;

use super::held::{bulks, change, members, scan};
use super::names::{Lookup, Names};
use super::{Call, Effect};
use crate::domain::collection::{Change, Held, Kind, Member, Write};
use crate::resp::reply::Reply;
use bytes::Bytes;

const SET: Kind = Kind::Set;

/// A member without a value.
pub fn member(name: &Bytes) -> Member {
    Member { name: name.clone(), value: Bytes::new() }
}

/// `SADD key member [member …]`: returns the number of members added. Existing members are not rewritten.
pub fn sadd(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    let names = &call.arguments[2..];
    let lookup = Lookup::new(members(keys, 0, SET)?, names.len());
    let mut new = Names::with_capacity(names.len());
    for name in names.iter().filter(|name| lookup.get(name).is_none()) {
        new.insert(name, ());
    }
    let changes: Vec<Change> = new.into_entries().into_iter().map(|(name, ())| Change::Put(member(name))).collect();
    change(Reply::number(changes.len()), SET, changes)
}

/// `SMEMBERS key`: all members.
pub fn smembers(_call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    Effect::reply(Reply::Set(bulks(members(keys, 0, SET)?.iter().map(|member| &member.name))))
}

/// `SISMEMBER key member`: 1 or 0.
pub fn sismember(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    let found = Lookup::new(members(keys, 0, SET)?, 1).get(&call.arguments[2]);
    Effect::reply(Reply::number(found.iter().count()))
}

/// `SMISMEMBER key member [member …]`: 1 or 0 for each.
pub fn smismember(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    let names = &call.arguments[2..];
    let lookup = Lookup::new(members(keys, 0, SET)?, names.len());
    Effect::reply(Reply::Array(names.iter().map(|name| Reply::number(lookup.get(name).iter().count())).collect()))
}

/// `SMOVE source destination member`: returns 1 if the source contained the member, and 0 otherwise.
pub fn smove(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    let [_, from, to, name] = call.arguments else { return Effect::reply(Reply::Integer(0)) };
    let source = members(keys, 0, SET)?;
    if keys.first().is_none_or(|held| *held == Held::Nothing) {
        return Effect::reply(Reply::Integer(0));
    }
    let destination = members(keys, 1, SET)?;
    if Lookup::new(source, 1).get(name).is_none() {
        return Effect::reply(Reply::Integer(0));
    }
    let mut writes = Vec::new();
    if from != to {
        // Add before removing, so that a concurrent reader sees the member twice rather than not at all.
        if Lookup::new(destination, 1).get(name).is_none() {
            writes.push((1, Write::Change(SET, vec![Change::Put(member(name))])));
        }
        writes.push((0, Write::Change(SET, vec![Change::Remove(name.clone())])));
    }
    Ok(Effect { reply: Reply::Integer(1), writes })
}

/// `SSCAN key cursor [MATCH pattern] [COUNT count]`
pub fn sscan(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    scan(call, keys, SET, |member, replies| replies.push(Reply::Bulk(member.name.clone())))
}

#[cfg(test)]
mod tests {
    use crate::command::types::tests::support::check;

    #[test]
    fn existing_members_are_not_rewritten() {
        check(&[
            ("SADD s a d d e", ":2; s: put d=, put e="),
            ("SADD s a", ":0"),
            ("SREM s a a x", ":1; s: remove a"),
            ("SREM none a", ":0"),
        ]);
    }

    #[test]
    fn a_member_is_added_before_it_is_removed() {
        check(&[
            ("SMOVE s t a", ":1; t: put a=; s: remove a"),
            ("SMOVE s t c", ":1; s: remove c"),
            ("SMOVE s s a", ":1"),
            ("SMOVE s t x", ":0"),
            ("SMOVE none h a", ":0"),
            ("SMOVE s h x", "-WRONGTYPE Operation against a key holding the wrong kind of value"),
        ]);
    }
}
