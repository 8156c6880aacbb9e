//! The sorted set commands that access members by name, and helpers that order members by score.

pub mod add;
pub mod algebra;
pub mod pop;
pub mod range;

use super::held::{Scored, bulks, members, pairs, scan};
use super::names::Lookup;
use super::{Call, Effect};
use crate::command::arguments::{is, syntax_error, wrong_number_of_arguments};
use crate::domain::collection::{Change, Held, Kind, Member};
use crate::resp::encode::double;
use crate::resp::reply::Reply;
use std::cmp::Ordering;

const SORTED_SET: Kind = Kind::SortedSet;

/// The members of `keys[place]` with their scores, unsorted.
pub fn scored(keys: &[Held], place: usize) -> Result<Vec<Scored<'_>>, Reply> {
    Ok(members(keys, place, SORTED_SET)?.iter().map(Scored::of).collect())
}

/// The members with ranks `start..end`, in order. Only these are sorted, so a small range takes linear time.
pub fn ranked(mut members: Vec<Scored<'_>>, start: usize, end: usize) -> Vec<Scored<'_>> {
    let end = end.min(members.len());
    if start >= end {
        return Vec::new();
    }
    if end < members.len() {
        members.select_nth_unstable_by(end, Scored::order);
        members.truncate(end);
    }
    if start > 0 {
        members.select_nth_unstable_by(start, Scored::order);
        members.drain(..start);
    }
    members.sort_unstable_by(Scored::order);
    members
}

/// Up to `count` members from rank `start`, in descending order if `reverse` is set.
fn window(members: Vec<Scored<'_>>, start: usize, count: usize, reverse: bool) -> Vec<Scored<'_>> {
    let length = members.len();
    let (start, end) = (start.min(length), start.saturating_add(count).min(length));
    if !reverse {
        return ranked(members, start, end);
    }
    let mut found = ranked(members, length - end, length - start);
    found.reverse();
    found
}

/// The names of some members, alone or with their scores. With `nests`, each name and its score form an array.
fn members_reply(members: &[Scored<'_>], with_scores: bool, nests: bool) -> Reply {
    match with_scores {
        true => pairs(nests, members.iter().map(|member| (member.name.clone(), Reply::Double(member.score)))),
        false => Reply::Array(bulks(members.iter().map(|member| member.name))),
    }
}

fn removals(members: &[Scored<'_>]) -> Vec<Change> {
    members.iter().map(|member| Change::Remove(member.name.clone())).collect()
}

/// `ZSCORE key member`: the score, or nil.
pub fn zscore(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    let found = Lookup::new(members(keys, 0, SORTED_SET)?, 1).get(&call.arguments[2]);
    Effect::reply(score_reply(found))
}

/// `ZMSCORE key member [member …]`: each score or nil, in order.
pub fn zmscore(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    let names = &call.arguments[2..];
    let lookup = Lookup::new(members(keys, 0, SORTED_SET)?, names.len());
    Effect::reply(Reply::Array(names.iter().map(|name| score_reply(lookup.get(name))).collect()))
}

fn score_reply(found: Option<&Member>) -> Reply {
    found.map_or(Reply::Null, |member| Reply::Double(Scored::of(member).score))
}

/// `ZRANK key member [WITHSCORE]`: returns the member's rank in ascending order, or nil.
pub fn zrank(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    rank(call, keys, Ordering::Less)
}

/// `ZREVRANK key member [WITHSCORE]`: returns the member's rank in descending order, or nil.
pub fn zrevrank(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    rank(call, keys, Ordering::Greater)
}

fn rank(call: &Call<'_>, keys: &[Held], side: Ordering) -> Result<Effect, Reply> {
    let with_score = match &call.arguments[3..] {
        [] => false,
        [option] if is(option, "WITHSCORE") => true,
        [_] => return Err(syntax_error()),
        _ => return Err(wrong_number_of_arguments(if side == Ordering::Less { "zrank" } else { "zrevrank" })),
    };
    let members = members(keys, 0, SORTED_SET)?;
    let Some(found) = Lookup::new(members, 1).get(&call.arguments[2]).map(Scored::of) else {
        return Effect::reply(if with_score { Reply::NullArray } else { Reply::Null });
    };
    let rank = Reply::number(members.iter().filter(|member| Scored::of(member).order(&found) == side).count());
    Effect::reply(if with_score { Reply::Array(vec![rank, Reply::Double(found.score)]) } else { rank })
}

/// `ZSCAN key cursor [MATCH pattern] [COUNT count]`
pub fn zscan(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    scan(call, keys, SORTED_SET, |member, replies| {
        replies.extend([Reply::Bulk(member.name.clone()), Reply::text(double(Scored::of(member).score))]);
    })
}
