//! The list commands that look for an element: LPOS, LINSERT, LREM.

use super::{LIST, removals};
use crate::command::arguments::{integer, integer_from, is, syntax_error};
use crate::command::types::held::{change, members};
use crate::command::types::{Call, Effect};
use crate::domain::collection::{Change, Elements, Held, Member};
use crate::resp::reply::Reply;
use bytes::Bytes;
use std::ops::Range;

/// The number of elements that `LPOS` compares before it checks whether it has enough matches.
const COMPARED_AT_ONCE: usize = 512;

/// LPOS's options.
#[derive(Clone, Copy, Debug)]
struct Options {
    /// The first match to return, counted from 1. A negative rank searches from the end.
    rank: i64,
    /// The number of matches to return, or 0 for all. `None` returns one match without an enclosing array.
    count: Option<usize>,
    /// The maximum number of elements to compare, or 0 for all.
    compared_max: usize,
}

impl Options {
    fn read(arguments: &[Bytes]) -> Result<Options, Reply> {
        let mut options = Options { rank: 1, count: None, compared_max: 0 };
        let positive = |value, error| integer_from(0, value, error).map(|number| number as usize);
        for option in arguments.chunks(2) {
            match option {
                [name, value] if is(name, "RANK") => options.rank = rank(value)?,
                [name, value] if is(name, "COUNT") => {
                    options.count = Some(positive(value, "ERR COUNT can't be negative")?);
                }
                [name, value] if is(name, "MAXLEN") => {
                    options.compared_max = positive(value, "ERR MAXLEN can't be negative")?;
                }
                _ => return Err(syntax_error()),
            }
        }
        Ok(options)
    }
}

fn rank(argument: &[u8]) -> Result<i64, Reply> {
    match integer(argument)? {
        0 => Err(Reply::error(
            "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... \
             or use negative to start from the end of the list",
        )),
        rank => Ok(rank),
    }
}

/// 0 stands for no limit.
fn limit(number: usize) -> usize {
    if number == 0 { usize::MAX } else { number }
}

/// `LPOS key element [RANK rank] [COUNT count] [MAXLEN length]`: the index of the element, or nil; with COUNT an array
/// of indexes.
pub fn lpos(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    let options = Options::read(&call.arguments[3..])?;
    let list = members(keys, 0, LIST)?;
    let positions = |ranks: Range<usize>| Some(ranks.filter(|rank| list[*rank].value == call.arguments[2]).collect());
    Effect::reply(find(options, list.len(), positions).unwrap_or(Reply::Null))
}

/// Evaluates `LPOS` on the pages of a list. Returns `None` if the options are invalid or a page is missing.
pub fn lpos_among(arguments: &[Bytes], elements: &dyn Elements) -> Option<Reply> {
    let options = Options::read(arguments.get(3..)?).ok()?;
    find(options, elements.length()?, |ranks| elements.positions(ranks, &arguments[2]))
}

/// Searches in chunks from one end, until there are enough matches. Returns `None` only if `positions` does.
fn find(options: Options, length: usize, positions: impl Fn(Range<usize>) -> Option<Vec<usize>>) -> Option<Reply> {
    let wanted = options.count.map_or(1, limit);
    let skipped = usize::try_from(options.rank.unsigned_abs()).unwrap_or(usize::MAX) - 1;
    let (compared, mut found) = (limit(options.compared_max).min(length), Vec::new());
    for from in (0..compared).step_by(COMPARED_AT_ONCE) {
        let to = compared.min(from + COMPARED_AT_ONCE);
        match options.rank > 0 {
            true => found.extend(positions(from..to)?),
            false => found.extend(positions(length - to..length - from)?.into_iter().rev()),
        }
        if found.len() >= skipped.saturating_add(wanted) {
            break;
        }
    }
    let mut found = found.into_iter().skip(skipped).take(wanted).map(Reply::number);
    Some(if options.count.is_some() { Reply::Array(found.collect()) } else { found.next().unwrap_or(Reply::Null) })
}

/// `LINSERT key BEFORE|AFTER pivot element`: returns the new length, -1 if the pivot is missing, or 0 if the list is.
pub fn linsert(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    let is_after = match &call.arguments[2] {
        argument if is(argument, "AFTER") => true,
        argument if is(argument, "BEFORE") => false,
        _ => return Err(syntax_error()),
    };
    let list = members(keys, 0, LIST)?;
    if list.is_empty() {
        return Effect::reply(Reply::Integer(0));
    }
    let Some(pivot) = list.iter().position(|element| element.value == call.arguments[3]) else {
        return Effect::reply(Reply::Integer(-1));
    };
    let place = pivot + usize::from(is_after);
    let name = |element: &Member| element.name.clone();
    let after = place.checked_sub(1).and_then(|place| list.get(place)).map(name);
    let insert = Change::Insert { after, before: list.get(place).map(name), value: call.arguments[4].clone() };
    change(Reply::number(list.len() + 1), LIST, vec![insert])
}

/// `LREM key count element`: removes up to `count` matches, or all if it is 0, and returns the number removed. A
/// negative count starts from the end.
pub fn lrem(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    let count = integer(&call.arguments[2])?;
    let list = members(keys, 0, LIST)?;
    let wanted = limit(usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX));
    let matches = |element: &&Member| element.value == call.arguments[3];
    let changes = match count < 0 {
        true => removals(list.iter().rev().filter(matches).take(wanted)),
        false => removals(list.iter().filter(matches).take(wanted)),
    };
    change(Reply::number(changes.len()), LIST, changes)
}

#[cfg(test)]
mod tests {
    use crate::command::types::tests::support::check;

    #[test]
    fn elements_are_found_from_either_end() {
        check(&[
            ("LPOS l a", ":0"),
            ("LPOS l a RANK -1", ":2"),
            ("LPOS l a COUNT 0", "*[:0, :2]"),
            ("LPOS l c MAXLEN 3", "$nil"),
            ("LREM l 1 a", ":1; l: remove 0"),
            ("LREM l -1 a", ":1; l: remove 2"),
            ("LREM l 0 a", ":2; l: remove 0, remove 2"),
        ]);
    }

    #[test]
    fn an_insert_names_both_neighbours() {
        check(&[
            ("LINSERT l BEFORE a x", ":5; l: insert x between nothing and 0"),
            ("LINSERT l AFTER b x", ":5; l: insert x between 1 and 2"),
            ("LINSERT l AFTER c x", ":5; l: insert x between 3 and nothing"),
            ("LINSERT l AFTER x x", ":-1"),
            ("LINSERT none AFTER x x", ":0"),
        ]);
    }
}
