//! Access patterns: determines from a command's arguments which members of a collection it must read. These can be all
//! members, the members that it names, or a range of ranks.
//!
//! A row of the command table states its pattern or refers to one of these functions. Reads of large collections use the
//! result ([`crate::domain::object::indexed`]).

use super::geo;
use super::many::Pop;
use super::sorted_set::range::{self, By, Order};
use crate::command::arguments::is;
use crate::command::arguments::scan::{self, read_cursor};
use crate::domain::collection::{AccessPattern, FindRanges};
use crate::util::codec::integer::parse_integer;
use bytes::Bytes;

/// A range within this many elements of one end of a list is read from that end.
const ELEMENTS_MAX: usize = 4096;

/// The error for invalid arguments depends only on the existence and type of the key.
const INVALID: AccessPattern = AccessPattern::First(1);

/// The default `COUNT` of `HSCAN`, `SSCAN` and `ZSCAN`.
const PAGE_MEMBERS: usize = 10;

/// Derives a request's access pattern from its arguments.
pub type FindAccessPattern = fn(&[Bytes]) -> AccessPattern;

/// Only the existence and type of the collection.
pub fn existence(_arguments: &[Bytes]) -> AccessPattern {
    AccessPattern::First(1)
}

/// The elements that `LPOP` removes.
pub fn popped_head(arguments: &[Bytes]) -> AccessPattern {
    popped(arguments).map_or(INVALID, AccessPattern::First)
}

/// The elements that `RPOP` removes.
pub fn popped_tail(arguments: &[Bytes]) -> AccessPattern {
    popped(arguments).map_or(INVALID, AccessPattern::Last)
}

/// The element that `LMOVE` or `RPOPLPUSH` moves.
pub fn moved(arguments: &[Bytes]) -> AccessPattern {
    if arguments.get(3).is_some_and(|end| is(end, "LEFT")) { AccessPattern::First(1) } else { AccessPattern::Last(1) }
}

/// The elements that `LMPOP` removes from a single key. With several keys, it only checks which are empty.
pub fn popped_of_first_list(arguments: &[Bytes]) -> AccessPattern {
    match Pop::read(&arguments[1..], |end| Some(is(end, "RIGHT"))) {
        Ok(Pop { keys: [_], from_end: false, count }) => AccessPattern::First(count),
        Ok(Pop { keys: [_], from_end: true, count }) => AccessPattern::Last(count),
        _ => AccessPattern::First(1),
    }
}

/// The members that `ZMPOP` removes from a single key. With several keys, it only checks which are empty.
pub fn popped_of_first_sorted_set(arguments: &[Bytes]) -> AccessPattern {
    match Pop::read(&arguments[1..], |end| Some(is(end, "MAX"))) {
        Ok(Pop { keys: [_], from_end: false, count }) => AccessPattern::Least(count),
        Ok(Pop { keys: [_], from_end: true, count }) => AccessPattern::Greatest(count),
        _ => AccessPattern::First(1),
    }
}

/// The elements that `LREM` removes.
pub fn equal(arguments: &[Bytes]) -> AccessPattern {
    index(arguments, 2).map_or(INVALID, AccessPattern::Equal)
}

/// The element at the index given after the key.
pub fn at_index(arguments: &[Bytes]) -> AccessPattern {
    between(index(arguments, 2), index(arguments, 2), 1)
}

/// The elements between the two indexes given after the key.
pub fn range(arguments: &[Bytes]) -> AccessPattern {
    between(index(arguments, 2), index(arguments, 3), 2)
}

/// The elements that `LTRIM` removes.
pub fn trimmed(arguments: &[Bytes]) -> AccessPattern {
    match (index(arguments, 2), index(arguments, 3)) {
        (Some(start), Some(end)) => AccessPattern::Outside { start, end },
        _ => INVALID,
    }
}

/// The members that `ZPOPMIN` removes.
pub fn least(arguments: &[Bytes]) -> AccessPattern {
    popped(arguments).map_or(INVALID, AccessPattern::Least)
}

/// The members that `ZPOPMAX` removes.
pub fn greatest(arguments: &[Bytes]) -> AccessPattern {
    popped(arguments).map_or(INVALID, AccessPattern::Greatest)
}

/// The random members that `SPOP` removes.
pub fn drawn(arguments: &[Bytes]) -> AccessPattern {
    popped(arguments).map_or(INVALID, AccessPattern::Drawn)
}

/// A random sample for `SRANDMEMBER` and related commands. A negative count allows repetition.
pub fn sampled(arguments: &[Bytes]) -> AccessPattern {
    match index(arguments, 2) {
        Some(count @ ..0) => AccessPattern::Repeated(usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX)),
        _ => drawn(arguments),
    }
}

/// One page of results for `HSCAN`, `SSCAN` or `ZSCAN`.
pub fn page(arguments: &[Bytes]) -> AccessPattern {
    let cursor = arguments.get(2).and_then(|cursor| read_cursor(cursor));
    let mut count = Some(PAGE_MEMBERS);
    for option in scan::split(arguments.get(3..).unwrap_or_default()) {
        if let [name, number] = option
            && name.eq_ignore_ascii_case(b"COUNT")
        {
            count = parse_integer(number).and_then(|number| usize::try_from(number).ok()).filter(|count| *count > 0);
        }
    }
    match (cursor, count) {
        (Some(from), Some(count)) => AccessPattern::Page { from, count },
        _ => INVALID,
    }
}

/// The number of members in a range of scores or names.
pub fn count_in_range(arguments: &[Bytes], by: By) -> AccessPattern {
    match range::needs(arguments, Order::Ascending(by)) {
        AccessPattern::Span { ends, .. } => AccessPattern::Between(ends),
        refused => refused,
    }
}

/// The members in the geohash cells that a geo search covers.
pub fn near(_arguments: &[Bytes]) -> AccessPattern {
    AccessPattern::Ranges(FindRanges(geo::search::ranges))
}

fn index(arguments: &[Bytes], at: usize) -> Option<i64> {
    arguments.get(at).and_then(|argument| parse_integer(argument))
}

fn popped(arguments: &[Bytes]) -> Option<usize> {
    match arguments.get(2) {
        None => Some(1),
        Some(count) => parse_integer(count).and_then(|count| usize::try_from(count).ok()).map(|count| count.max(1)),
    }
}

/// The elements from `start` to `end`. `arguments` is the number of index arguments in the request.
fn between(start: Option<i64>, end: Option<i64>, arguments: u8) -> AccessPattern {
    const MAX: i64 = ELEMENTS_MAX as i64;
    const MIN: i64 = -MAX;
    match (start, end) {
        (Some(0..), Some(end @ 0..MAX)) => AccessPattern::First(end as usize + 1),
        (Some(start @ MIN..0), Some(..0)) => AccessPattern::Last(start.unsigned_abs() as usize),
        (Some(start), Some(end)) => AccessPattern::Ranks { start, end, is_reverse: false, arguments },
        _ => INVALID,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::arguments::target::test_support::arguments;
    use crate::command::table::{Found, find};
    use crate::domain::collection::{Ends, score_order};

    #[test]
    fn access_patterns_are_derived_from_the_arguments() {
        let needs = |line: &str| {
            let arguments = arguments(line);
            let Found::Command(entry) = find(&arguments) else { panic!("{line} is not a command") };
            (entry.command.needs)(&arguments)
        };
        let scores = |from, below| Ends::Scores(score_order(from), score_order(below));
        let span = |ends, is_reverse, skipped, count| AccessPattern::Span { ends, is_reverse, skipped, count };
        for (line, wanted) in [
            ("hget h f", AccessPattern::Named),
            ("HGETALL h", AccessPattern::Each),
            ("ZINCRBY z 1 a", AccessPattern::Paired { is_second: true }),
            ("HSET h f v g w", AccessPattern::Paired { is_second: false }),
            ("ZRANGE z 5 -1 REV", AccessPattern::Ranks { start: 5, end: -1, is_reverse: true, arguments: 2 }),
            ("ZRANGE z - + BYLEX", span(Ends::Names, false, 0, usize::MAX)),
            ("ZRANGE z - + BYLEX WITHSCORES", AccessPattern::Number),
            ("ZRANGEBYSCORE z 0 (1 LIMIT 2 3", span(scores(0.0, 1.0), false, 2, 3)),
            ("ZRANGE z (1 0 BYSCORE REV", span(scores(0.0, 1.0), true, 0, usize::MAX)),
            ("ZCOUNT z 0 (1", AccessPattern::Between(scores(0.0, 1.0))),
            ("ZPOPMIN z", AccessPattern::Least(1)),
            ("ZREVRANK z a", AccessPattern::Place { is_reverse: true }),
            ("SPOP s 3", AccessPattern::Drawn(3)),
            ("SRANDMEMBER s -3", AccessPattern::Repeated(3)),
            ("HSCAN h 7 COUNT 20 MATCH x*", AccessPattern::Page { from: 7, count: 20 }),
            ("LTRIM l 0 9", AccessPattern::Outside { start: 0, end: 9 }),
            ("LLEN l", AccessPattern::Number),
            ("LPOP l", AccessPattern::First(1)),
            ("LPOP l 0", AccessPattern::First(1)),
            ("RPOP l 7", AccessPattern::Last(7)),
            ("RPOP l x", INVALID),
            ("LPOP l -1", INVALID),
            ("LRANGE l 0 99", AccessPattern::First(100)),
            ("LRANGE l -5 -2", AccessPattern::Last(5)),
            ("LRANGE l 0 -1", AccessPattern::Ranks { start: 0, end: -1, is_reverse: false, arguments: 2 }),
            ("LRANGE l 0 9999", AccessPattern::Ranks { start: 0, end: 9999, is_reverse: false, arguments: 2 }),
            ("LINDEX l 9999", AccessPattern::Ranks { start: 9999, end: 9999, is_reverse: false, arguments: 1 }),
            ("LINDEX l -1", AccessPattern::Last(1)),
            ("LSET l 2 x", AccessPattern::First(3)),
        ] {
            assert_eq!(needs(line), wanted, "{line}");
        }
    }
}
