//! Intersection, union and difference of sets, including the variants that store the result.

use super::member;
use crate::command::arguments::{integer_from, is, syntax_error};
use crate::command::types::held::{bulks, members, store};
use crate::command::types::names::{Lookup, Names};
use crate::command::types::{Call, Effect};
use crate::domain::collection::{Held, Kind, Member, sort_integer_set};
use crate::resp::reply::Reply;
use bytes::Bytes;

const SET: Kind = Kind::Set;

/// Combines several sets into one. It may stop after the given number of members.
pub type Join = for<'a> fn(&[&'a [Member]], usize) -> Vec<&'a Bytes>;

/// `SINTERCARD numkeys key [key …] [LIMIT limit]`: returns the size of the intersection, up to the limit.
pub fn sintercard(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    let arguments = &call.arguments[1..];
    let count = integer_from(1, &arguments[0], "ERR numkeys should be greater than 0")?;
    let options = usize::try_from(count).ok().and_then(|count| arguments[1..].get(count..));
    let options = options.ok_or_else(|| Reply::error("ERR Number of keys can't be greater than number of args"))?;
    let mut limit = 0;
    for option in options.chunks(2) {
        match option {
            [name, value] if is(name, "LIMIT") => limit = integer_from(0, value, "ERR LIMIT can't be negative")?,
            _ => return Err(syntax_error()),
        }
    }
    let wanted = if limit == 0 { usize::MAX } else { limit as usize };
    Effect::reply(Reply::number(intersection(&sets(keys, 0)?, wanted).len()))
}

/// `SINTER`, `SUNION` and `SDIFF key [key …]`
pub fn reply_with(join: Join, keys: &[Held]) -> Result<Effect, Reply> {
    let mut names = join(&sets(keys, 0)?, usize::MAX);
    sort_integer_set(&mut names, |name| &name[..]);
    Effect::reply(Reply::Set(bulks(names)))
}

/// `SINTERSTORE`, `SUNIONSTORE` and `SDIFFSTORE destination key [key …]`: returns the number of members stored.
pub fn store_result(join: Join, keys: &[Held]) -> Result<Effect, Reply> {
    store(SET, join(&sets(keys, 1)?, usize::MAX).into_iter().map(member).collect())
}

fn sets(keys: &[Held], from: usize) -> Result<Vec<&[Member]>, Reply> {
    (from..keys.len()).map(|place| members(keys, place, SET)).collect()
}

/// The members that are in every set.
pub fn intersection<'a>(sets: &[&'a [Member]], wanted: usize) -> Vec<&'a Bytes> {
    let mut sets = sets.to_vec();
    sets.sort_by_key(|members| members.len());
    let Some((smallest, others)) = sets.split_first() else { return Vec::new() };
    // Return early to avoid indexing the other sets.
    if smallest.is_empty() {
        return Vec::new();
    }
    let others: Vec<Lookup> = others.iter().map(|members| Lookup::new(members, smallest.len())).collect();
    let in_all = |name: &&Bytes| others.iter().all(|other| other.get(name).is_some());
    smallest.iter().map(|member| &member.name).filter(in_all).take(wanted).collect()
}

/// The members that are in any of the sets.
pub fn union<'a>(sets: &[&'a [Member]], _wanted: usize) -> Vec<&'a Bytes> {
    if let [only] = sets {
        return only.iter().map(|member| &member.name).collect();
    }
    let mut names = Names::with_capacity(sets.iter().map(|members| members.len()).max().unwrap_or(0));
    for member in sets.iter().copied().flatten() {
        names.insert(&member.name, ());
    }
    names.into_entries().into_iter().map(|(name, ())| name).collect()
}

/// The members that are only in the first set.
pub fn difference<'a>(sets: &[&'a [Member]], _wanted: usize) -> Vec<&'a Bytes> {
    let Some((first, others)) = sets.split_first() else { return Vec::new() };
    let others: Vec<Lookup> = others.iter().map(|members| Lookup::new(members, first.len())).collect();
    let in_none = |name: &&Bytes| others.iter().all(|other| other.get(name).is_none());
    first.iter().map(|member| &member.name).filter(in_none).collect()
}

#[cfg(test)]
mod tests {
    use crate::command::types::tests::support::check;

    #[test]
    fn stored_results_replace_a_destination_of_any_type() {
        check(&[
            ("SINTER s t", "*[\"c\"]"),
            ("SUNION s none t", "*[\"a\", \"b\", \"c\", \"d\"]"),
            ("SDIFF s t", "*[\"a\", \"b\"]"),
            ("SINTERSTORE q s t", ":1; q: Set c="),
            ("SINTERSTORE q s none", ":0; q: delete"),
            ("SINTERSTORE none s none", ":0; none: delete"),
            ("SDIFFSTORE s s t", ":2; s: Set a= b="),
            ("SUNIONSTORE new t h", "-WRONGTYPE Operation against a key holding the wrong kind of value"),
            ("SINTERCARD 2 s s LIMIT 2", ":2"),
            ("SINTERCARD 2 s", "-ERR Number of keys can't be greater than number of args"),
        ]);
    }
}
