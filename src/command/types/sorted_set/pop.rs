//! `ZPOPMIN`, `ZPOPMAX` and `ZMPOP`: remove and return the members with the lowest or highest scores.

use super::{SORTED_SET, members_reply, removals, scored, window};
use crate::command::arguments::{count, is, syntax_error};
use crate::command::types::held::{change, change_at, members};
use crate::command::types::many::Pop;
use crate::command::types::{Call, Effect};
use crate::domain::collection::Held;
use crate::resp::reply::Reply;

/// `ZPOPMIN key [count]`: removes and returns the members with the lowest scores.
pub fn zpopmin(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    pop(call, keys, false)
}

/// `ZPOPMAX key [count]`: removes and returns the members with the highest scores.
pub fn zpopmax(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    pop(call, keys, true)
}

fn pop(call: &Call<'_>, keys: &[Held], from_end: bool) -> Result<Effect, Reply> {
    let wanted = match &call.arguments[2..] {
        [] => None,
        [wanted] => Some(count(wanted)?),
        _ => return Err(syntax_error()),
    };
    let taken = window(scored(keys, 0)?, 0, wanted.unwrap_or(1), from_end);
    // RESP3 nests the pairs only if the request has a count.
    let reply = members_reply(&taken, true, call.resp3 && wanted.is_some());
    change(reply, SORTED_SET, removals(&taken))
}

/// `ZMPOP numkeys key [key …] MIN|MAX [COUNT count]`: returns the first non-empty key and its popped members.
pub fn zmpop(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    let request = Pop::read(&call.arguments[1..], |argument| {
        if is(argument, "MIN") { Some(false) } else { is(argument, "MAX").then_some(true) }
    })?;
    for (place, name) in request.keys.iter().enumerate() {
        if members(keys, place, SORTED_SET)?.is_empty() {
            continue;
        }
        let taken = window(scored(keys, place)?, 0, request.count, request.from_end);
        let reply = Reply::Array(vec![Reply::Bulk(name.clone()), members_reply(&taken, true, true)]);
        return change_at(place, reply, SORTED_SET, removals(&taken));
    }
    Effect::reply(Reply::NullArray)
}

#[cfg(test)]
mod tests {
    use crate::command::types::tests::support::check;

    #[test]
    fn popped_members_are_removed() {
        check(&[
            ("ZPOPMIN z", "*[\"a\", \"1\"]; z: remove a"),
            ("ZPOPMAX z 2", "*[\"c\", \"3\", \"b\", \"2.5\"]; z: remove c, remove b"),
            ("ZPOPMIN z 0", "*[]"),
            ("ZPOPMIN none", "*[]"),
            ("ZMPOP 3 none y z MIN", "*[\"y\", *[*[\"d\", \"0\"]]]; y: remove d"),
            ("ZMPOP 1 none MAX", "*nil"),
        ]);
    }
}
