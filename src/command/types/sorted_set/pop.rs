//! `ZPOPMIN`, `ZPOPMAX` and `ZMPOP`: remove and return the members with the lowest or highest scores.

use super::{SORTED_SET, ranked, scored};
use crate::command::arguments::{count, is, syntax_error};
use crate::command::types::held::{change, change_at, members, pairs};
use crate::command::types::many::Pop;
use crate::command::types::scored::Scored;
use crate::command::types::{Call, Effect};
use crate::domain::collection::{Change, Held};
use crate::resp::reply::Reply;
use bytes::Bytes;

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
    let taken = take(scored(keys, 0)?, wanted.unwrap_or(1), from_end);
    // RESP3 nests the pairs only if the request has a count.
    let reply = pairs(call.resp3 && wanted.is_some(), with_scores(&taken));
    change(reply, SORTED_SET, removed(&taken))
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
        let taken = take(scored(keys, place)?, request.count, request.from_end);
        let reply = Reply::Array(vec![Reply::Bulk(name.clone()), pairs(true, with_scores(&taken))]);
        return change_at(place, reply, SORTED_SET, removed(&taken));
    }
    Effect::reply(Reply::NullArray)
}

fn take(members: Vec<Scored<'_>>, wanted: usize, from_end: bool) -> Vec<Scored<'_>> {
    let length = members.len();
    if !from_end {
        return ranked(members, 0, wanted);
    }
    let mut taken = ranked(members, length.saturating_sub(wanted), length);
    taken.reverse();
    taken
}

fn with_scores<'a>(taken: &'a [Scored<'_>]) -> impl Iterator<Item = (Bytes, Reply)> + 'a {
    taken.iter().map(|member| (member.name.clone(), Reply::Double(member.score)))
}

fn removed(taken: &[Scored<'_>]) -> Vec<Change> {
    taken.iter().map(|member| Change::Remove(member.name.clone())).collect()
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
