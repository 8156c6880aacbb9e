//! The commands that select random members: `SPOP`, `SRANDMEMBER`, `HRANDFIELD` and `ZRANDMEMBER`.
//!
//! # Contract
//! - Without repetition, the selected members are distinct. A count larger than the collection returns all members.
//! - With repetition, the command fails if the reply would exceed [`REPEATED_BYTES_MAX`]. Redis instead keeps sending
//!   until the client disconnects.

use super::held::{bulks, change, members, pairs};
use super::{Call, Effect};
use crate::command::arguments::{count, integer, is, syntax_error};
use crate::domain::collection::{Change, Held, Kind, Member, score};
use crate::resp::reply::Reply;
use rand::rngs::StdRng;
use rand::seq::index::sample;
use rand::{RngExt, SeedableRng};

/// The maximum total size of a sample with repetition, in bytes.
const REPEATED_BYTES_MAX: usize = 64 << 20;

/// The overhead of each member in a reply.
const MEMBER_BYTES: usize = 64;

/// `SPOP key [count]`: removes and returns random members.
pub fn spop(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    let wanted = match &call.arguments[2..] {
        [] => None,
        [wanted] => Some(count(wanted)?),
        _ => return Err(syntax_error()),
    };
    let drawn = draw(call, members(keys, 0, Kind::Set)?, wanted.unwrap_or(1));
    let changes = drawn.iter().map(|member| Change::Remove(member.name.clone())).collect();
    let names = bulks(drawn.iter().map(|member| &member.name));
    let reply = if wanted.is_some() { Reply::Set(names) } else { names.into_iter().next().unwrap_or(Reply::Null) };
    change(reply, Kind::Set, changes)
}

/// `SRANDMEMBER key [count]`: returns random members. A negative count allows repetition.
pub fn srandmember(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    if call.arguments.len() > 3 {
        // Extra arguments are reported before an invalid count.
        return Err(syntax_error());
    }
    reply_with_sample(call, keys, Kind::Set, "", |_| Reply::Null)
}

/// `HRANDFIELD key [count [WITHVALUES]]`: returns random fields. A negative count allows repetition.
pub fn hrandfield(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    reply_with_sample(call, keys, Kind::Hash, "WITHVALUES", |member| Reply::Bulk(member.value.clone()))
}

/// `ZRANDMEMBER key [count [WITHSCORES]]`: returns random members. A negative count allows repetition.
pub fn zrandmember(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    reply_with_sample(call, keys, Kind::SortedSet, "WITHSCORES", |member| {
        Reply::Double(score(&member.value).unwrap_or_default())
    })
}

/// Replies with a random sample. If the request has the option `with`, each name is paired with `other(member)`.
fn reply_with_sample(
    call: &Call<'_>,
    keys: &[Held],
    kind: Kind,
    with: &str,
    other: impl Fn(&Member) -> Reply,
) -> Result<Effect, Reply> {
    let Some((wanted, options)) = call.arguments[2..].split_first() else {
        let member = draw(call, members(keys, 0, kind)?, 1).pop();
        return Effect::reply(member.map_or(Reply::Null, |member| Reply::Bulk(member.name.clone())));
    };
    let wanted = integer(wanted)?;
    if wanted == i64::MIN {
        let range = format!("{} and {}", -i64::MAX, i64::MAX);
        return Err(Reply::error(format!("ERR value is out of range, value must between {range}")));
    }
    let is_paired = match options {
        [] => false,
        [option] if is(option, with) => true,
        _ => return Err(syntax_error()),
    };
    let number = usize::try_from(wanted.unsigned_abs()).unwrap_or(usize::MAX);
    if is_paired && number > i64::MAX as usize / 2 {
        return Err(Reply::error("ERR value is out of range"));
    }
    let members = members(keys, 0, kind)?;
    let repeated = if wanted < 0 && !members.is_empty() { number.min(REPEATED_BYTES_MAX / MEMBER_BYTES) } else { 0 };
    // A pair takes three `Reply` values, and a name takes one. One more covers the list of sampled members.
    let _claim = call.allowance.claim(repeated * size_of::<Reply>() * if is_paired { 4 } else { 2 })?;
    let drawn = if wanted < 0 { draw_repeated(call, members, number)? } else { draw(call, members, number) };
    Effect::reply(match is_paired {
        true => pairs(call.resp3, drawn.iter().map(|member| (member.name.clone(), other(member)))),
        false => Reply::Array(bulks(drawn.iter().map(|member| &member.name))),
    })
}

/// Samples `wanted` distinct members, or returns all members in order if there are no more than that.
fn draw<'a>(call: &Call<'_>, members: &'a [Member], wanted: usize) -> Vec<&'a Member> {
    if wanted >= members.len() {
        return members.iter().collect();
    }
    let mut random = StdRng::seed_from_u64(call.seed);
    sample(&mut random, members.len(), wanted).into_iter().map(|place| &members[place]).collect()
}

/// Samples `wanted` members with repetition.
fn draw_repeated<'a>(call: &Call<'_>, members: &'a [Member], wanted: usize) -> Result<Vec<&'a Member>, Reply> {
    let (mut random, mut drawn, mut bytes) = (StdRng::seed_from_u64(call.seed), Vec::new(), 0);
    while drawn.len() < wanted && !members.is_empty() {
        let member = &members[random.random_range(..members.len())];
        bytes += member.name.len() + member.value.len() + MEMBER_BYTES;
        if bytes > REPEATED_BYTES_MAX {
            return Err(Reply::error(format!(
                "ERR value is out of range, the reply would exceed {REPEATED_BYTES_MAX} bytes; request fewer members"
            )));
        }
        drawn.push(member);
    }
    Ok(drawn)
}
