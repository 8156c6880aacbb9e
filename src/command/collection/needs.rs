//! What a command on a collection has to see of it, told from its words: all members, those it names, or those of some ranks.
//!
//! The rows of the command table name these functions; long collections are read by them ([`crate::domain::object::indexed`]).

use super::many::Pop;
use super::{geo, sorted_set};
use crate::command::arguments::is;
use crate::domain::collection::{FindRanges, Needs};
use crate::util::codec::integer::parse_integer;
use bytes::Bytes;

/// Whoever wants more elements than these is told by the way that watches how much memory answers take.
const ELEMENTS_MAX: usize = 4096;

/// So many members HSCAN and its kin tell at a time, if nobody says otherwise.
const PAGE_MEMBERS: usize = 10;

/// Tells what a request needs.
pub type FindNeeds = fn(&[Bytes]) -> Needs;

/// Everything.
pub fn all(_words: &[Bytes]) -> Needs {
    Needs::All
}

/// All members, which are told one after the other.
pub fn each(_words: &[Bytes]) -> Needs {
    Needs::Each
}

/// The members it names.
pub fn named(_words: &[Bytes]) -> Needs {
    Needs::Named
}

/// The members it names, each with a value behind it.
pub fn named_with_values(_words: &[Bytes]) -> Needs {
    Needs::Paired { is_second: false }
}

/// The members it names, each behind a score.
pub fn named_with_scores(_words: &[Bytes]) -> Needs {
    Needs::Paired { is_second: true }
}

/// How many there are.
pub fn number(_words: &[Bytes]) -> Needs {
    Needs::Number
}

/// Whether there is a collection at all, and of what kind.
pub fn existence(_words: &[Bytes]) -> Needs {
    Needs::First(1)
}

/// What LPOP takes.
pub fn popped_head(words: &[Bytes]) -> Needs {
    popped(words).filter(|count| *count <= ELEMENTS_MAX).map_or(Needs::All, Needs::First)
}

/// What RPOP takes.
pub fn popped_tail(words: &[Bytes]) -> Needs {
    popped(words).filter(|count| *count <= ELEMENTS_MAX).map_or(Needs::All, Needs::Last)
}

/// What LMOVE and RPOPLPUSH take.
pub fn moved(words: &[Bytes]) -> Needs {
    if words.get(3).is_some_and(|end| is(end, "LEFT")) { Needs::First(1) } else { Needs::Last(1) }
}

/// What LMPOP and ZMPOP take of their only key; of several keys, whether they hold anything.
pub fn popped_of_any(words: &[Bytes]) -> Needs {
    match Pop::read(&words[1..], |end| Some(is(end, "RIGHT") || is(end, "MAX"))) {
        Ok(Pop { keys: [_], from_end, count }) => match (is(&words[0], "ZMPOP"), from_end) {
            (true, false) => Needs::Least(count),
            (true, true) => Needs::Greatest(count),
            _ if count > ELEMENTS_MAX => Needs::All,
            (false, false) => Needs::First(count),
            (false, true) => Needs::Last(count),
        },
        _ => Needs::First(1),
    }
}

/// What LREM takes.
pub fn equal(words: &[Bytes]) -> Needs {
    index(words, 2).map_or(Needs::All, Needs::Equal)
}

/// The element at the index that its third word is.
pub fn at_index(words: &[Bytes]) -> Needs {
    between(index(words, 2), index(words, 2), 1)
}

/// Those from its third word to its fourth.
pub fn range(words: &[Bytes]) -> Needs {
    between(index(words, 2), index(words, 3), 2)
}

/// What LTRIM takes.
pub fn trimmed(words: &[Bytes]) -> Needs {
    match (index(words, 2), index(words, 3)) {
        (Some(start), Some(end)) => Needs::Outside { start, end },
        _ => Needs::All,
    }
}

/// What ZPOPMIN takes.
pub fn least(words: &[Bytes]) -> Needs {
    popped(words).map_or(Needs::All, Needs::Least)
}

/// What ZPOPMAX takes.
pub fn greatest(words: &[Bytes]) -> Needs {
    popped(words).map_or(Needs::All, Needs::Greatest)
}

/// What SPOP draws.
pub fn drawn(words: &[Bytes]) -> Needs {
    popped(words).map_or(Needs::All, Needs::Drawn)
}

/// What SRANDMEMBER and its kin draw: by a negative count with repetitions.
pub fn sampled(words: &[Bytes]) -> Needs {
    match index(words, 2) {
        Some(count @ ..0) => Needs::Repeated(usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX)),
        _ => drawn(words),
    }
}

/// What HSCAN and its kin tell at a time.
pub fn page(words: &[Bytes]) -> Needs {
    let cursor = words.get(2).and_then(|cursor| std::str::from_utf8(cursor).ok()?.parse().ok());
    let mut count = Some(PAGE_MEMBERS);
    for pair in words.get(3..).unwrap_or_default().chunks(2) {
        if let [name, number] = pair
            && name.eq_ignore_ascii_case(b"COUNT")
        {
            count = parse_integer(number).and_then(|number| usize::try_from(number).ok()).filter(|count| *count > 0);
        }
    }
    match (cursor, count) {
        (Some(from), Some(count)) => Needs::Page { from, count },
        _ => Needs::All,
    }
}

/// A range of a sorted set.
pub fn span(words: &[Bytes]) -> Needs {
    sorted_set::range::needs(words)
}

/// What ZCOUNT and ZLEXCOUNT count.
pub fn between_ends(words: &[Bytes]) -> Needs {
    match span(words) {
        Needs::Span { ends, .. } => Needs::Between(ends),
        refused => refused,
    }
}

/// The members in the cells that a search for places looks through.
pub fn near(_words: &[Bytes]) -> Needs {
    Needs::Ranges(FindRanges(geo::search::ranges))
}

/// Where LINSERT puts its element.
pub fn pivot(_words: &[Bytes]) -> Needs {
    Needs::Pivot
}

/// What LPOS compares.
pub fn elements(_words: &[Bytes]) -> Needs {
    Needs::Elements
}

/// What ZRANK counts.
pub fn rank(_words: &[Bytes]) -> Needs {
    Needs::Place { is_reverse: false }
}

/// What ZREVRANK counts.
pub fn reverse_rank(_words: &[Bytes]) -> Needs {
    Needs::Place { is_reverse: true }
}

fn index(words: &[Bytes], at: usize) -> Option<i64> {
    words.get(at).and_then(|word| parse_integer(word))
}

fn popped(words: &[Bytes]) -> Option<usize> {
    match words.get(2) {
        None => Some(1),
        Some(count) => parse_integer(count).and_then(|count| usize::try_from(count).ok()).map(|count| count.max(1)),
    }
}

/// The elements from one index to another; `words` of its words name them.
fn between(start: Option<i64>, end: Option<i64>, words: u8) -> Needs {
    const MAX: i64 = ELEMENTS_MAX as i64;
    const MIN: i64 = -MAX;
    match (start, end) {
        // An earlier release knows these.
        (Some(0..), Some(end @ 0..MAX)) => Needs::First(end as usize + 1),
        (Some(start @ MIN..0), Some(..0)) => Needs::Last(start.unsigned_abs() as usize),
        (Some(start), Some(end)) => Needs::Ranks { start, end, is_reverse: false, words },
        _ => Needs::All,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::table::{Found, find};
    use crate::domain::collection::{Ends, score_order};

    #[test]
    fn commands_see_what_they_name_or_an_end() {
        let needs = |line: &str| {
            let words: Vec<Bytes> = line.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
            let Found::Command(entry) = find(&words) else { panic!("{line} is no command") };
            (entry.command.needs)(&words)
        };
        let scores = |from, below| Ends::Scores(score_order(from), score_order(below));
        let span = |ends, is_reverse, skipped, count| Needs::Span { ends, is_reverse, skipped, count };
        for (line, wanted) in [
            ("hget h f", Needs::Named),
            ("HGETALL h", Needs::Each),
            ("ZINCRBY z 1 a", Needs::Paired { is_second: true }),
            ("HSET h f v g w", Needs::Paired { is_second: false }),
            ("ZRANGE z 5 -1 REV", Needs::Ranks { start: 5, end: -1, is_reverse: true, words: 2 }),
            ("ZRANGE z - + BYLEX", span(Ends::Names, false, 0, usize::MAX)),
            ("ZRANGE z - + BYLEX WITHSCORES", Needs::Number),
            ("ZRANGEBYSCORE z 0 (1 LIMIT 2 3", span(scores(0.0, 1.0), false, 2, 3)),
            ("ZRANGE z (1 0 BYSCORE REV", span(scores(0.0, 1.0), true, 0, usize::MAX)),
            ("ZCOUNT z 0 (1", Needs::Between(scores(0.0, 1.0))),
            ("ZPOPMIN z", Needs::Least(1)),
            ("ZREVRANK z a", Needs::Place { is_reverse: true }),
            ("SPOP s 3", Needs::Drawn(3)),
            ("SRANDMEMBER s -3", Needs::Repeated(3)),
            ("HSCAN h 7 COUNT 20 MATCH x*", Needs::Page { from: 7, count: 20 }),
            ("LTRIM l 0 9", Needs::Outside { start: 0, end: 9 }),
            ("LLEN l", Needs::Number),
            ("LPOP l", Needs::First(1)),
            ("LPOP l 0", Needs::First(1)),
            ("RPOP l 7", Needs::Last(7)),
            ("RPOP l x", Needs::All),
            ("LPOP l -1", Needs::All),
            ("LRANGE l 0 99", Needs::First(100)),
            ("LRANGE l -5 -2", Needs::Last(5)),
            ("LRANGE l 0 -1", Needs::Ranks { start: 0, end: -1, is_reverse: false, words: 2 }),
            ("LRANGE l 0 9999", Needs::Ranks { start: 0, end: 9999, is_reverse: false, words: 2 }),
            ("LINDEX l 9999", Needs::Ranks { start: 9999, end: 9999, is_reverse: false, words: 1 }),
            ("LINDEX l -1", Needs::Last(1)),
            ("LSET l 2 x", Needs::First(3)),
        ] {
            assert_eq!(needs(line), wanted, "{line}");
        }
    }
}
