//! The JSON commands that search and edit arrays.

use super::job::{Job, wrong_value};
use super::limits::{check_depth, check_size};
use super::text::{Node, Type, inside};
use crate::command::arguments::integer;
use crate::command::types::Effect;
use crate::resp::reply::Reply;

const ARRAY: (Type, &str) = (Type::Array, "an array");

fn length(job: Job<'_>, array: Node<'_>) -> Result<i64, Reply> {
    Ok(array.children(job.budget)?.count() as i64)
}

fn element<'a>(job: Job<'_>, array: Node<'a>, index: i64) -> Result<Option<Node<'a>>, Reply> {
    let mut indexes = 0..;
    array.find(job.budget, |_| indexes.next() == Some(index))
}

/// Counts a negative index from the end.
fn resolve(index: i64, length: i64) -> i64 {
    if index < 0 { index + length } else { index }
}

/// The index of the nearest element.
fn nearest(index: i64, length: i64) -> i64 {
    resolve(index, length).min(length - 1).max(0)
}

fn integer_or(job: Job<'_>, at: usize, default: i64) -> Result<i64, Reply> {
    job.arguments.get(at).map_or(Ok(default), |argument| integer(argument))
}

/// `JSON.ARRAPPEND key path value [value …]`: the new length.
pub fn append(job: Job<'_>) -> Result<Effect, Reply> {
    add(job, None, 3)
}

/// `JSON.ARRINSERT key path index value [value …]`: the new length.
pub fn insert(job: Job<'_>) -> Result<Effect, Reply> {
    add(job, Some(integer(&job.arguments[3])?), 4)
}

fn add(job: Job<'_>, index: Option<i64>, first_value: usize) -> Result<Effect, Reply> {
    // The list has a comma at both ends, and each insertion takes the one that it needs.
    let (mut list, mut depth) = (vec![b','], 0);
    for at in first_value..job.arguments.len() {
        let value = job.value(at)?;
        depth = value.depth.max(depth);
        list.extend(value.text);
        list.push(b',');
        check_size(list.len())?;
    }
    let (list, path) = (&list[..], job.path(2)?);
    job.edit(&path, ARRAY, |array, edits| {
        check_depth(array.depth + 1 + depth)?;
        let length = length(job, array)?;
        match index.map(|index| resolve(index, length)).filter(|index| *index != length) {
            Some(index) => {
                let next = element(job, array, index)?.ok_or_else(|| Reply::error("ERR index out of bounds"))?;
                edits.insert(next.start, &list[1..])?;
            }
            None if length == 0 => edits.insert(array.end() - 1, inside(list))?,
            None => edits.insert(array.end() - 1, &list[..list.len() - 1])?,
        }
        Ok(Reply::Integer(length + (job.arguments.len() - first_value) as i64))
    })
}

/// `JSON.ARRPOP key [path [index]]`: the removed element.
pub fn pop(job: Job<'_>) -> Result<Effect, Reply> {
    let (path, index) = (job.at_most(4)?.path(2)?, integer_or(job, 3, -1)?);
    job.edit(&path, ARRAY, |array, edits| {
        let Some(popped) = element(job, array, nearest(index, length(job, array)?))? else { return Ok(Reply::Null) };
        edits.remove(popped.entry())?;
        job.bulk(popped.text)
    })
}

/// `JSON.ARRTRIM key path start stop`: keeps an inclusive range, and returns the new length.
pub fn trim(job: Job<'_>) -> Result<Effect, Reply> {
    let (path, start, stop) = (job.path(2)?, integer(&job.arguments[3])?, integer(&job.arguments[4])?);
    job.edit(&path, ARRAY, |array, edits| {
        let length = length(job, array)?;
        let (start, stop) = (resolve(start, length).max(0), nearest(stop, length));
        if start > stop || length == 0 {
            return edits.replace(&array, &b"[]"[..]).map(|()| Reply::Integer(0));
        }
        if let Some(before) = element(job, array, start - 1)? {
            edits.remove(array.start + 1..before.end())?;
        }
        if let Some(after) = element(job, array, stop + 1)? {
            edits.remove(after.start..array.end() - 1)?;
        }
        Ok(Reply::Integer(stop + 1 - start))
    })
}

/// `JSON.ARRINDEX key path value [start [stop]]`: the first index, or -1. `stop` is exclusive, and 0 means the end.
pub fn index(job: Job<'_>) -> Result<Effect, Reply> {
    let (path, wanted) = (job.at_most(6)?.path(2)?, job.value(3)?);
    let (start, stop) = (integer_or(job, 4, 0)?, integer_or(job, 5, 0)?);
    let root = job.document()?.ok_or_else(|| path.not_found(""))?;
    let reply = job.describe(root, &path, |array| {
        if array.kind() != Type::Array {
            return if path.is_legacy { Err(wrong_value("array", &array)) } else { Ok(Reply::Null) };
        }
        let length = length(job, array)?;
        let stop = if stop == 0 { length } else { resolve(stop, length) };
        for (index, element) in (0..stop).zip(array.children(job.budget)?).skip(nearest(start, length) as usize) {
            if element.equals(&Node::root(&wanted.text), job.budget)? {
                return Ok(Reply::Integer(index));
            }
        }
        Ok(Reply::Integer(-1))
    })?;
    Effect::reply(reply.ok_or_else(|| path.not_found(""))?)
}
