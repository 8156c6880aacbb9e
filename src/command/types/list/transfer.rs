//! The list commands with several keys: LMOVE, RPOPLPUSH, LMPOP.

use super::{End, LIST, removals, values};
use crate::command::arguments::{is, syntax_error};
use crate::command::types::held::{change, change_at, members};
use crate::command::types::many::Pop;
use crate::command::types::{Call, Effect};
use crate::domain::collection::{Change, Held, Write};
use crate::resp::reply::Reply;

/// `LMOVE source destination LEFT|RIGHT LEFT|RIGHT`: moves an element between lists and returns it, or returns nil if
/// the source does not exist.
pub fn lmove(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    let from = end(&call.arguments[3]).ok_or_else(syntax_error)?;
    let to = end(&call.arguments[4]).ok_or_else(syntax_error)?;
    transfer(call, keys, from, to)
}

/// `RPOPLPUSH source destination`: like `LMOVE`, from the tail to the head.
pub fn rpoplpush(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    transfer(call, keys, End::Tail, End::Head)
}

fn end(argument: &[u8]) -> Option<End> {
    if is(argument, "LEFT") { Some(End::Head) } else { is(argument, "RIGHT").then_some(End::Tail) }
}

fn transfer(call: &Call<'_>, keys: &[Held], from: End, to: End) -> Result<Effect, Reply> {
    let Some(taken) = from.take(members(keys, 0, LIST)?, 1).pop() else { return Effect::reply(Reply::Null) };
    members(keys, 1, LIST)?;
    // Add before removing, so that a concurrent reader sees the element twice rather than not at all, and rotating a
    // one-element list never empties it.
    let (added, removed) = (to.push(taken.value.clone()), Change::Remove(taken.name.clone()));
    let reply = Reply::Bulk(taken.value.clone());
    if call.arguments[1] == call.arguments[2] {
        return change(reply, LIST, vec![added, removed]);
    }
    let writes = vec![(1, Write::Change(LIST, vec![added])), (0, Write::Change(LIST, vec![removed]))];
    Ok(Effect { reply, writes })
}

/// `LMPOP numkeys key [key …] LEFT|RIGHT [COUNT count]`: returns the first non-empty key and its popped elements.
pub fn lmpop(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    let request = Pop::read(&call.arguments[1..], |argument| end(argument).map(|end| end == End::Tail))?;
    let end = if request.from_end { End::Tail } else { End::Head };
    for (place, name) in request.keys.iter().enumerate() {
        let list = members(keys, place, LIST)?;
        if !list.is_empty() {
            let taken = end.take(list, request.count);
            let reply = vec![Reply::Bulk(name.clone()), Reply::Array(values(taken.iter().copied()))];
            return change_at(place, Reply::Array(reply), LIST, removals(taken));
        }
    }
    Effect::reply(Reply::NullArray)
}

#[cfg(test)]
mod tests {
    use crate::command::types::tests::support::check;

    #[test]
    fn an_element_is_added_before_it_is_removed() {
        check(&[
            ("LMOVE l new LEFT RIGHT", "\"a\"; new: push a to the tail; l: remove 0"),
            ("RPOPLPUSH l l", "\"c\"; l: push c to the head, remove 3"),
            ("LMOVE none l LEFT LEFT", "$nil"),
            ("LMOVE l h LEFT LEFT", "-WRONGTYPE Operation against a key holding the wrong kind of value"),
            ("LMPOP 2 none l RIGHT COUNT 2", "*[\"l\", *[\"c\", \"a\"]]; l: remove 3, remove 2"),
        ]);
    }
}
