//! Ranges of a sorted set by rank, by score and by name: ZRANGE with its older forms, ZRANGESTORE, ZCOUNT, ZLEXCOUNT,
//! ZREMRANGEBY….

use super::{SORTED_SET, members_reply, removals, scored, window};
use crate::command::arguments::double::range_end;
use crate::command::arguments::{integer, is, syntax_error};
use crate::command::types::held::{Scored, change, places, store};
use crate::command::types::{Call, Effect};
use crate::domain::collection::{AccessPattern, Ends, Held, score_order};
use crate::resp::reply::Reply;
use bytes::Bytes;

/// The property by which a range selects members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum By {
    Rank,
    Score,
    Name,
}

/// The order in which a command selects members.
#[derive(Clone, Copy, Debug)]
pub enum Order {
    /// The options choose it, as those of `ZRANGE` and `ZRANGESTORE` do.
    Chosen,
    Ascending(By),
    Descending(By),
}

/// One end of a range of names.
#[derive(Clone, Copy, Debug, PartialEq)]
enum End<'a> {
    /// `-`: before all names.
    Before,
    /// `[name` includes the name, and `(name` excludes it.
    At { name: &'a [u8], included: bool },
    /// `+`: after all names.
    After,
}

/// A range of scores or names that selects members, such as `(1.5 +inf`, `[a (b` or `- +`.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Bounds<'a> {
    /// Each bound is paired with a flag that says whether it is inclusive.
    Scores {
        min: (f64, bool),
        max: (f64, bool),
    },
    Names {
        min: End<'a>,
        max: End<'a>,
    },
}

impl<'a> Bounds<'a> {
    /// Reads a range of scores.
    fn scores(min: &[u8], max: &[u8]) -> Result<Bounds<'a>, Reply> {
        let end = |argument: &[u8]| match argument {
            [b'(', number @ ..] => range_end(number).map(|number| (number, false)),
            number => range_end(number).map(|number| (number, true)),
        };
        let ends = end(min).zip(end(max)).ok_or_else(|| Reply::error("ERR min or max is not a float"))?;
        Ok(Bounds::Scores { min: ends.0, max: ends.1 })
    }

    /// Parses a lexicographic range, which assumes that all members have the same score.
    fn names(min: &'a [u8], max: &'a [u8]) -> Result<Bounds<'a>, Reply> {
        let end = |argument: &'a [u8]| match argument {
            b"-" => Some(End::Before),
            b"+" => Some(End::After),
            [b'[', name @ ..] => Some(End::At { name, included: true }),
            [b'(', name @ ..] => Some(End::At { name, included: false }),
            _ => None,
        };
        let ends = end(min).zip(end(max));
        let (min, max) = ends.ok_or_else(|| Reply::error("ERR min or max not valid string range item"))?;
        Ok(Bounds::Names { min, max })
    }

    /// The bounds in the form that a B+ tree lookup uses.
    fn ends(&self) -> Ends {
        match *self {
            Bounds::Scores { min: (min, with_min), max: (max, with_max) } => {
                Ends::Scores(score_order(min) + u64::from(!with_min), score_order(max) + u64::from(with_max))
            }
            Bounds::Names { .. } => Ends::Names,
        }
    }

    fn contains(&self, member: &Scored<'_>) -> bool {
        match *self {
            Bounds::Scores { min: (min, with_min), max: (max, with_max) } => {
                let (score, above, below) = (member.score, member.score > min, member.score < max);
                (above || (with_min && score == min)) && (below || (with_max && score == max))
            }
            Bounds::Names { min, max } => {
                let name = &member.name[..];
                let is_above = match min {
                    End::Before => true,
                    End::At { name: min, included } => name > min || (included && name == min),
                    End::After => false,
                };
                is_above
                    && match max {
                        End::Before => false,
                        End::At { name: max, included } => name < max || (included && name == max),
                        End::After => true,
                    }
            }
        }
    }
}

/// The options that follow the bounds of a range.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Options {
    by: By,
    reverse: bool,
    with_scores: bool,
    /// The offset and count of `LIMIT`.
    offset: i64,
    limit: i64,
}

impl Options {
    /// Parses the options. A stored result always includes scores, so `WITHSCORES` is then rejected.
    fn read(arguments: &[Bytes], order: Order, stored: bool) -> Result<Options, Reply> {
        let (mut chosen, mut reversed) = match order {
            Order::Chosen => (None, None),
            Order::Ascending(by) => (Some(by), Some(false)),
            Order::Descending(by) => (Some(by), Some(true)),
        };
        let (mut with_scores, mut offset, mut limit) = (false, 0, -1);
        let mut rest = arguments;
        while let [argument, after @ ..] = rest {
            rest = after;
            match argument {
                argument if !stored && is(argument, "WITHSCORES") => with_scores = true,
                argument if is(argument, "LIMIT") && after.len() >= 2 => {
                    (offset, limit) = (integer(&after[0])?, integer(&after[1])?);
                    rest = &after[2..];
                }
                // Each may appear once, and only if the command name does not already determine it.
                argument if reversed.is_none() && is(argument, "REV") => reversed = Some(true),
                argument if chosen.is_none() && is(argument, "BYLEX") => chosen = Some(By::Name),
                argument if chosen.is_none() && is(argument, "BYSCORE") => chosen = Some(By::Score),
                _ => return Err(syntax_error()),
            }
        }
        let (by, reverse) = (chosen.unwrap_or(By::Rank), reversed.unwrap_or(false));
        if limit != -1 && by == By::Rank {
            let text = "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX";
            return Err(Reply::error(text));
        }
        if with_scores && by == By::Name {
            let text = "ERR syntax error, WITHSCORES not supported in combination with BYLEX";
            return Err(Reply::error(text));
        }
        Ok(Options { by, reverse, with_scores, offset, limit })
    }

    /// The members between two bounds, in reply order.
    fn select<'a>(
        self,
        ends: &[Bytes],
        members: impl FnOnce() -> Result<Vec<Scored<'a>>, Reply>,
    ) -> Result<Vec<Scored<'a>>, Reply> {
        let (first, second) = (&ends[0], &ends[1]);
        let (min, max) = if self.reverse { (second, first) } else { (first, second) };
        let bounds = match self.by {
            By::Rank => {
                let (start, end) = (integer(first)?, integer(second)?);
                let members = members()?;
                let places = places(start, end, members.len());
                return Ok(window(members, places.start, places.len(), self.reverse));
            }
            By::Score => Bounds::scores(min, max)?,
            By::Name => Bounds::names(min, max)?,
        };
        let mut members = members()?;
        members.retain(|member| bounds.contains(member));
        // A negative offset selects nothing, and a negative count means no limit.
        let Ok(offset) = usize::try_from(self.offset) else { return Ok(Vec::new()) };
        Ok(window(members, offset, usize::try_from(self.limit).unwrap_or(usize::MAX), self.reverse))
    }
}

/// The access pattern of a range command. A request with invalid arguments needs no members.
pub fn needs(arguments: &[Bytes], order: Order) -> AccessPattern {
    let needs = || {
        let [_, _, first, second, options @ ..] = arguments else { return None };
        let Options { by, reverse: is_reverse, offset, limit, .. } = Options::read(options, order, false).ok()?;
        let (min, max) = if is_reverse { (second, first) } else { (first, second) };
        let bounds = match by {
            By::Rank => {
                let (start, end) = (integer(first).ok()?, integer(second).ok()?);
                return Some(AccessPattern::Ranks { start, end, is_reverse, arguments: 2 });
            }
            By::Score => Bounds::scores(min, max).ok()?,
            By::Name => Bounds::names(min, max).ok()?,
        };
        // A negative offset selects nothing, and a negative count means no limit.
        let [skipped, count] = [offset, limit].map(|number| usize::try_from(number).unwrap_or(usize::MAX));
        Some(AccessPattern::Span { ends: bounds.ends(), is_reverse, skipped, count })
    };
    needs().unwrap_or(AccessPattern::Number)
}

/// `ZRANGE key min max [BYSCORE|BYLEX] [REV] [LIMIT offset count] [WITHSCORES]`, and its older forms such as
/// `ZREVRANGEBYSCORE`, whose names determine the order.
pub fn read(call: &Call<'_>, keys: &[Held], order: Order) -> Result<Effect, Reply> {
    let options = Options::read(&call.arguments[4..], order, false)?;
    let found = options.select(&call.arguments[2..4], || scored(keys, 0))?;
    Effect::reply(members_reply(&found, options.with_scores, call.resp3))
}

/// `ZRANGESTORE destination source min max [BYSCORE|BYLEX] [REV] [LIMIT offset count]`: returns the number stored.
pub fn zrangestore(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    let options = Options::read(&call.arguments[5..], Order::Chosen, true)?;
    let found = options.select(&call.arguments[3..5], || scored(keys, 1))?;
    store(SORTED_SET, found.iter().map(Scored::kept).collect())
}

/// `ZCOUNT key min max`: how many members have a score in the range.
pub fn zcount(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    count(Bounds::scores(&call.arguments[2], &call.arguments[3])?, keys)
}

/// `ZLEXCOUNT key min max`: how many members have a name in the range.
pub fn zlexcount(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    count(Bounds::names(&call.arguments[2], &call.arguments[3])?, keys)
}

fn count(bounds: Bounds<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    Effect::reply(Reply::number(scored(keys, 0)?.iter().filter(|member| bounds.contains(member)).count()))
}

/// `ZREMRANGEBYRANK`, `ZREMRANGEBYSCORE` and `ZREMRANGEBYLEX key min max`: returns the number of members removed.
pub fn remove(call: &Call<'_>, keys: &[Held], by: By) -> Result<Effect, Reply> {
    let options = Options::read(&[], Order::Ascending(by), false)?;
    let found = options.select(&call.arguments[2..4], || scored(keys, 0))?;
    change(Reply::number(found.len()), SORTED_SET, removals(&found))
}

#[cfg(test)]
mod tests {
    use crate::command::types::tests::support::check;

    #[test]
    fn ranges_are_returned_removed_and_stored() {
        check(&[
            ("ZRANGE z 0 1 WITHSCORES", "*[\"a\", \"1\", \"b\", \"2.5\"]"),
            ("ZRANGE z (1 +inf BYSCORE LIMIT 1 5", "*[\"c\"]"),
            ("ZRANGE z 3 1 BYSCORE REV", "*[\"c\", \"b\", \"a\"]"),
            ("ZREVRANGEBYSCORE z 3 1 LIMIT 1 1", "*[\"b\"]"),
            ("ZREMRANGEBYRANK z -2 -1", ":2; z: remove b, remove c"),
            ("ZREMRANGEBYSCORE z 5 9", ":0"),
            ("ZRANGESTORE new z 0 0 REV", ":1; new: SortedSet c=3"),
            ("ZRANGESTORE q none 0 0", ":0; q: delete"),
        ]);
    }
}
