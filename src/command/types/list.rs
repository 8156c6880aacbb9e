//! The list commands that access elements at the ends or by index.

pub mod search;
pub mod transfer;

use super::held::{bulks, change, members, places};
use super::{Call, Effect};
use crate::command::arguments::{count, integer, wrong_number_of_arguments};
use crate::domain::collection::{Change, Held, Kind, Member};
use crate::resp::reply::Reply;
use bytes::Bytes;

const LIST: Kind = Kind::List;

/// One end of a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The left end, at index 0.
    Head,
    /// The right end.
    Tail,
}

impl End {
    pub fn push(self, element: Bytes) -> Change {
        match self {
            End::Head => Change::PushHead(element),
            End::Tail => Change::PushTail(element),
        }
    }

    /// Up to `count` elements, starting from this end.
    pub fn take(self, elements: &[Member], count: usize) -> Vec<&Member> {
        match self {
            End::Head => elements.iter().take(count).collect(),
            End::Tail => elements.iter().rev().take(count).collect(),
        }
    }
}

/// The changes that remove these elements.
pub fn removals<'a>(elements: impl IntoIterator<Item = &'a Member>) -> Vec<Change> {
    elements.into_iter().map(|element| Change::Remove(element.name.clone())).collect()
}

/// The elements' values as bulk strings.
pub fn values<'a>(elements: impl IntoIterator<Item = &'a Member>) -> Vec<Reply> {
    bulks(elements.into_iter().map(|element| &element.value))
}

/// `LPUSH` and `RPUSH key element [element …]`: pushes the elements one by one, and returns the new length.
pub fn push(call: &Call<'_>, keys: &[Held], end: End) -> Result<Effect, Reply> {
    let (list, new) = (members(keys, 0, LIST)?, &call.arguments[2..]);
    change(Reply::number(list.len() + new.len()), LIST, new.iter().cloned().map(|element| end.push(element)).collect())
}

/// `LPUSHX` and `RPUSHX key element [element …]`: like [`push`], but returns 0 if the list does not exist.
pub fn push_if_exists(call: &Call<'_>, keys: &[Held], end: End) -> Result<Effect, Reply> {
    if members(keys, 0, LIST)?.is_empty() { Effect::reply(Reply::Integer(0)) } else { push(call, keys, end) }
}

/// `LPOP key [count]`: removes and returns the first element, or the first `count` elements.
pub fn lpop(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    pop(call, keys, End::Head, "lpop")
}

/// `RPOP key [count]`: removes and returns the last element, or the last `count` elements in reverse order.
pub fn rpop(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    pop(call, keys, End::Tail, "rpop")
}

fn pop(call: &Call<'_>, keys: &[Held], end: End, command: &str) -> Result<Effect, Reply> {
    let wanted = match &call.arguments[2..] {
        [] => None,
        [wanted] => Some(count(wanted)?),
        _ => return Err(wrong_number_of_arguments(command)),
    };
    let list = members(keys, 0, LIST)?;
    let taken = end.take(list, wanted.unwrap_or(1));
    let mut replies = values(taken.iter().copied());
    let reply = match wanted {
        None => replies.pop().unwrap_or(Reply::Null),
        Some(_) if list.is_empty() => Reply::NullArray,
        Some(_) => Reply::Array(replies),
    };
    change(reply, LIST, removals(taken))
}

/// `LRANGE key start stop`: the elements between two indexes, both included.
pub fn lrange(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    let (start, end) = (integer(&call.arguments[2])?, integer(&call.arguments[3])?);
    let list = members(keys, 0, LIST)?;
    Effect::reply(Reply::Array(values(&list[places(start, end, list.len())])))
}

/// `LTRIM key start stop`: removes all elements outside the range.
pub fn ltrim(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    let (start, end) = (integer(&call.arguments[2])?, integer(&call.arguments[3])?);
    let list = members(keys, 0, LIST)?;
    let kept = places(start, end, list.len());
    change(Reply::Ok, LIST, removals(list[..kept.start].iter().chain(&list[kept.end..])))
}

/// The element at an index; negative ones count from the end.
fn at(list: &[Member], index: i64) -> Option<&Member> {
    places(index, index, list.len()).next().map(|place| &list[place])
}

/// `LINDEX key index`: the element, or nil.
pub fn lindex(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    let list = members(keys, 0, LIST)?;
    if list.is_empty() {
        return Effect::reply(Reply::Null);
    }
    let found = at(list, integer(&call.arguments[2])?);
    Effect::reply(found.map_or(Reply::Null, |element| Reply::Bulk(element.value.clone())))
}

/// `LSET key index element`: replaces the element at an index.
pub fn lset(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    let list = members(keys, 0, LIST)?;
    if list.is_empty() {
        return Err(Reply::error("ERR no such key"));
    }
    let found = at(list, integer(&call.arguments[2])?).ok_or_else(|| Reply::error("ERR index out of range"))?;
    change(Reply::Ok, LIST, vec![Change::Put(Member { name: found.name.clone(), value: call.arguments[3].clone() })])
}

#[cfg(test)]
mod tests {
    use crate::command::types::tests::support::check;

    #[test]
    fn elements_are_changed_by_position() {
        check(&[
            ("LPUSH l x y", ":6; l: push x to the head, push y to the head"),
            ("RPUSH new x", ":1; new: push x to the tail"),
            ("RPUSHX none x", ":0"),
            ("LPOP l", "\"a\"; l: remove 0"),
            ("RPOP l 2", "*[\"c\", \"a\"]; l: remove 3, remove 2"),
            ("LPOP l 0", "*[]"),
            ("LPOP none 0", "*nil"),
            ("LSET l -1 x", "+OK; l: put 3=x"),
            ("LTRIM l 1 -2", "+OK; l: remove 0, remove 3"),
            ("LTRIM l 0 -1", "+OK"),
            ("LTRIM l 5 9", "+OK; l: remove 0, remove 1, remove 2, remove 3"),
        ]);
    }
}
