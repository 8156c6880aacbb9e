//! Helpers shared by the evaluators of all collection types: get a key's members after checking its type, remove
//! members, store a result in a key, scan, and order members by score.

use super::names::{Lookup, Names};
use super::{Call, Effect};
use crate::command::arguments::scan::{Options, read_cursor};
use crate::domain::collection::{Change, Collection, Held, Kind, Member, Write, score, score_bytes};
use crate::resp::reply::Reply;
use bytes::Bytes;
use std::cmp::Ordering;
use std::ops::Range;

/// The error for a key whose type does not match the command.
pub fn wrong_type() -> Reply {
    Reply::error("WRONGTYPE Operation against a key holding the wrong kind of value")
}

/// The members of `keys[place]`, or an empty slice if the key does not exist.
pub fn members(keys: &[Held], place: usize, kind: Kind) -> Result<&[Member], Reply> {
    match keys.get(place) {
        None | Some(Held::Nothing) => Ok(&[]),
        Some(Held::Collection(collection)) if collection.kind == kind => Ok(&collection.members),
        Some(_) => Err(wrong_type()),
    }
}

/// The deadline of a field of the first key, in Unix milliseconds.
pub fn field_deadline(keys: &[Held], name: &[u8]) -> Option<u64> {
    if let [Held::Collection(hash), ..] = keys { hash.deadlines.get(name) } else { None }
}

/// Resolves the inclusive indexes `start` and `end` for `length` elements. Negative indexes count from the end.
pub fn places(start: i64, end: i64, length: usize) -> Range<usize> {
    let length = length as i64;
    let place = |index: i64| if index < 0 { index.saturating_add(length) } else { index };
    let (start, end) = (place(start).max(0), place(end).min(length - 1));
    if start > end { 0..0 } else { start as usize..end as usize + 1 }
}

/// Converts values to bulk string replies.
pub fn bulks<'a>(values: impl IntoIterator<Item = &'a Bytes>) -> Vec<Reply> {
    values.into_iter().cloned().map(Reply::Bulk).collect()
}

/// A reply of names with their values or scores: nested pairs in RESP3, or one flat array in RESP2.
pub fn pairs(resp3: bool, pairs: impl Iterator<Item = (Bytes, Reply)>) -> Reply {
    let pairs = pairs.map(|(name, other)| [Reply::Bulk(name), other]);
    Reply::Array(if resp3 { pairs.map(|pair| Reply::Array(pair.into())).collect() } else { pairs.flatten().collect() })
}

/// Changes members of the first key, if there is anything to change.
pub fn change(reply: Reply, kind: Kind, changes: Vec<Change>) -> Result<Effect, Reply> {
    change_at(0, reply, kind, changes)
}

/// Like [`change`], for the key at index `place`.
pub fn change_at(place: usize, reply: Reply, kind: Kind, changes: Vec<Change>) -> Result<Effect, Reply> {
    let writes = if changes.is_empty() { Vec::new() } else { vec![(place, Write::Change(kind, changes))] };
    Ok(Effect { reply, writes })
}

/// Replaces the first key with `members`, regardless of its type, and replies with their number.
pub fn store(kind: Kind, members: Vec<Member>) -> Result<Effect, Reply> {
    store_at(0, kind, members)
}

/// Like [`store`], for the key at index `place`.
pub fn store_at(place: usize, kind: Kind, members: Vec<Member>) -> Result<Effect, Reply> {
    let reply = Reply::number(members.len());
    // A key that looks absent is deleted too, because its expired value may have been renewed on another node.
    let held = if members.is_empty() { Held::Nothing } else { Held::Collection(Collection::new(kind, members)) };
    Ok(Effect { reply, writes: vec![(place, Write::Replace(held))] })
}

/// `HLEN`, `SCARD`, `ZCARD` and `LLEN key`: returns the number of members.
pub fn length(keys: &[Held], kind: Kind) -> Result<Effect, Reply> {
    Effect::reply(Reply::number(members(keys, 0, kind)?.len()))
}

/// `HDEL`, `SREM` and `ZREM key member [member …]`: removes the members, and returns the number removed.
pub fn remove(call: &Call<'_>, keys: &[Held], kind: Kind) -> Result<Effect, Reply> {
    let names = &call.arguments[2..];
    let lookup = Lookup::new(members(keys, 0, kind)?, names.len());
    let mut found = Names::with_capacity(names.len());
    for name in names.iter().filter(|name| lookup.get(name).is_some()) {
        found.insert(name, ());
    }
    let changes: Vec<Change> =
        found.into_entries().into_iter().map(|(name, ())| Change::Remove(name.clone())).collect();
    change(Reply::number(changes.len()), kind, changes)
}

/// `HSCAN`, `SSCAN` and `ZSCAN`: returns all matching members in one reply. `append` adds one member to that reply.
pub fn scan(
    call: &Call<'_>,
    keys: &[Held],
    kind: Kind,
    append: impl Fn(&Member, &mut Vec<Reply>),
) -> Result<Effect, Reply> {
    read_cursor(&call.arguments[2]).ok_or_else(|| Reply::error("ERR invalid cursor"))?;
    let members = members(keys, 0, kind)?;
    let (mut found, mut only_names) = (Vec::new(), false);
    // Redis parses the options only if the key exists.
    if !members.is_empty() {
        let options = Options::read_for(Some(kind), &call.arguments[3..])?;
        only_names = options.only_names;
        found.extend(members.iter().filter(|member| options.wants(&member.name)));
    }
    if kind == Kind::SortedSet {
        found.sort_by(|one, other| Scored::of(one).order(&Scored::of(other)));
    }
    let mut replies = Vec::with_capacity(found.len() * 2);
    match only_names {
        true => replies.extend(found.into_iter().map(|member| Reply::Bulk(member.name.clone()))),
        false => found.into_iter().for_each(|member| append(member, &mut replies)),
    }
    Effect::reply(Reply::Array(vec![Reply::text("0"), Reply::Array(replies)]))
}

/// A member of a sorted set, with its score.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Scored<'a> {
    /// The score, never NaN.
    pub score: f64,
    pub name: &'a Bytes,
}

impl<'a> Scored<'a> {
    /// Decodes a stored member.
    pub fn of(member: &'a Member) -> Scored<'a> {
        Scored { score: score(&member.value).unwrap_or_default(), name: &member.name }
    }

    /// Encodes the member for storage, normalizing a score of -0 to 0.
    pub fn kept(&self) -> Member {
        Member { name: self.name.clone(), value: score_bytes(self.score + 0.0) }
    }

    /// The order of a sorted set: by score, and then by name.
    pub fn order(&self, other: &Scored<'_>) -> Ordering {
        self.score.partial_cmp(&other.score).unwrap_or(Ordering::Equal).then_with(|| self.name.cmp(other.name))
    }
}
