//! The JSON commands that set, merge and remove values of any type.

use super::job::{Job, finish, no_such_key, put, stored};
use super::limits::{Budget, check_depth};
use super::parse::Value;
use super::path::{Path, Segment, Selector};
use super::select::Search;
use super::splice::Edits;
use super::text::{Members, Node, Type, begin_entry, inside};
use crate::command::arguments::{is, syntax_error};
use crate::command::types::Effect;
use crate::domain::collection::{Held, Write};
use crate::resp::reply::Reply;
use bytes::Bytes;
use indexmap::IndexMap;

/// The values of `FPHA`, which lets Redis pack arrays of numbers. Text is not packed, so the option has no effect.
const FLOAT_FORMATS: [&str; 4] = ["BF16", "FP16", "FP32", "FP64"];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Set,
    IfAbsent,
    IfPresent,
    Merge,
}

/// `JSON.SET key path value [NX|XX] [FPHA format]`
pub fn set(job: Job<'_>) -> Result<Effect, Reply> {
    let (mut mode, mut options) = (Mode::Set, job.arguments[4..].iter());
    let is_format = |name: &Bytes| FLOAT_FORMATS.iter().any(|format| is(name, format));
    while let Some(option) = options.next() {
        match mode {
            Mode::Set if is(option, "NX") => mode = Mode::IfAbsent,
            Mode::Set if is(option, "XX") => mode = Mode::IfPresent,
            _ if is(option, "FPHA") && options.next().is_some_and(is_format) => {}
            _ => return Err(syntax_error()),
        }
    }
    write_one(job, mode)
}

/// `JSON.MERGE key path value`
pub fn merge(job: Job<'_>) -> Result<Effect, Reply> {
    write_one(job, Mode::Merge)
}

fn write_one(job: Job<'_>, mode: Mode) -> Result<Effect, Reply> {
    let text = written(job, job.document()?, 2, mode)?;
    finish(if text.is_some() { Reply::Ok } else { Reply::Null }, text)
}

/// `JSON.MSET key path value [key path value …]`: each write sees the earlier ones, and an error cancels all of them.
pub fn mset(job: Job<'_>) -> Result<Effect, Reply> {
    if job.arguments.len() % 3 != 1 {
        return Err(job.wrong_arity());
    }
    let mut changed = IndexMap::<&Bytes, (usize, Vec<u8>)>::new();
    for (place, at) in (1..job.arguments.len()).step_by(3).enumerate() {
        let key = &job.arguments[at];
        let root = match changed.get(key) {
            Some((_, text)) => Some(Node::root(text)),
            None => stored(job.keys, place)?.map(|text| Node::root(text)),
        };
        if let Some(text) = written(job, root, at + 1, Mode::Set)? {
            changed.insert(key, (place, text));
        }
    }
    Ok(Effect { reply: Reply::Ok, writes: changed.into_values().map(|(place, text)| (place, put(text))).collect() })
}

/// Writes the path and the value that start at argument `at`. Returns the new document, or `None` if nothing is written.
fn written(job: Job<'_>, root: Option<Node<'_>>, at: usize, mode: Mode) -> Result<Option<Vec<u8>>, Reply> {
    let (path, value) = (job.path(at)?, job.value(at + 1)?);
    let root = match (root, mode) {
        (None, Mode::IfPresent) => return Ok(None),
        (None, _) | (_, Mode::Set | Mode::IfPresent) if path.is_root() => return Ok(Some(value.text)),
        (None, _) => return Err(Reply::error("ERR new objects must be created at the root")),
        (Some(root), _) => root,
    };
    let mut matches = job.select(root, &path)?;
    match (matches.iter().map(|node| node.depth).max(), mode) {
        (None, Mode::IfPresent) | (Some(_), Mode::IfAbsent) => return Ok(None),
        (None, _) => return with_new_member(job, root, &path, &value),
        (Some(depth), _) => check_depth(depth + value.depth)?,
    }
    if mode == Mode::Merge {
        matches.sort_unstable_by_key(|node| node.start);
        matches.dedup_by_key(|node| node.start);
        return patch_all(root, &matches, Node::root(&value.text), job.budget);
    }
    let mut edits = Edits::new(root, job.budget);
    for node in &matches {
        edits.replace(node, &value.text[..])?;
    }
    edits.apply()
}

/// Adds the member that the last segment of a path names, if the rest of the path leads to an object.
fn with_new_member(job: Job<'_>, root: Node<'_>, path: &Path<'_>, value: &Value) -> Result<Option<Vec<u8>>, Reply> {
    let Some((last, rest)) = path.segments.split_last().filter(|_| path.segments.iter().all(Segment::is_singular))
    else {
        return Err(Reply::error("ERR wrong static path"));
    };
    let Selector::Name(name) = &last.selectors[0] else { return Err(Reply::error("ERR array index out of range")) };
    let parent = Search::new(job.budget).select(root, rest)?.pop();
    let Some(parent) = parent.filter(|parent| parent.kind() == Type::Object) else { return Ok(None) };
    check_depth(parent.depth + 1 + value.depth)?;
    let opening = if inside(parent.text).is_empty() { "\"" } else { ",\"" };
    let mut edits = Edits::new(root, job.budget);
    edits.insert(parent.end() - 1, [opening.as_bytes(), &name[..], b"\":", &value.text[..]].concat())?;
    edits.apply()
}

/// Applies a JSON Merge Patch (RFC 7396) to `targets`, which lie within `outer` and are distinct and sorted by position.
/// A target inside another is patched first. Returns the new text of `outer`, or `None` if there are no targets.
fn patch_all(
    outer: Node<'_>,
    mut targets: &[Node<'_>],
    patch: Node<'_>,
    budget: &Budget<'_>,
) -> Result<Option<Vec<u8>>, Reply> {
    let mut edits = Edits::new(outer, budget);
    while let [target, rest @ ..] = targets {
        let (nested, later) = rest.split_at(rest.partition_point(|node| node.start < target.end()));
        let (old, mut new) = (patch_all(*target, nested, patch, budget)?, Vec::new());
        merge_value(Some(old.as_deref().map_or(*target, Node::root)), patch, &mut new, budget)?;
        edits.replace(target, new)?;
        targets = later;
    }
    edits.apply()
}

fn merge_value(target: Option<Node<'_>>, patch: Node<'_>, out: &mut Vec<u8>, budget: &Budget<'_>) -> Result<(), Reply> {
    if patch.kind() != Type::Object {
        out.extend_from_slice(patch.text);
        return Ok(());
    }
    let mut changes: Members<'_> = patch.members(budget)?;
    out.push(b'{');
    if let Some(target) = target.filter(|target| target.kind() == Type::Object) {
        for member in target.children(budget)? {
            match changes.swap_remove(member.name) {
                Some(change) => merge_member(Some(member), change, out, budget)?,
                None => {
                    begin_entry(out, member.name);
                    out.extend_from_slice(member.text);
                }
            }
        }
    }
    for addition in patch.children(budget)?.filter(|change| changes.contains_key(change.name)) {
        merge_member(None, addition, out, budget)?;
    }
    out.push(b'}');
    Ok(())
}

fn merge_member(old: Option<Node<'_>>, change: Node<'_>, out: &mut Vec<u8>, budget: &Budget<'_>) -> Result<(), Reply> {
    if change.kind() == Type::Null {
        return Ok(());
    }
    begin_entry(out, change.name);
    merge_value(old, change, out, budget)
}

/// `JSON.DEL key [path]` and `JSON.FORGET`: the number of deleted values. Deleting the root deletes the key.
pub fn del(job: Job<'_>) -> Result<Effect, Reply> {
    let path = job.at_most(3)?.path(2)?;
    let Some(root) = job.document()? else { return Effect::reply(Reply::number(0)) };
    let mut edits = Edits::new(root, job.budget);
    for node in job.select(root, &path)? {
        if node.depth == 0 {
            return Ok(Effect { reply: Reply::number(1), writes: vec![(0, Write::Replace(Held::Nothing))] });
        }
        edits.remove(node.entry())?;
    }
    finish(Reply::number(edits.prune()), edits.apply()?)
}

/// `JSON.CLEAR key [path]`: empties arrays and objects, sets numbers to 0, and returns the number of changed values.
pub fn clear(job: Job<'_>) -> Result<Effect, Reply> {
    let path = job.at_most(3)?.path(2)?;
    let root = job.document()?.ok_or_else(no_such_key)?;
    let mut edits = Edits::new(root, job.budget);
    for node in job.select(root, &path)? {
        let cleared = match node.kind() {
            Type::Array if node.text != b"[]" => "[]",
            Type::Object if node.text != b"{}" => "{}",
            Type::Number if node.number().as_float() != 0.0 => "0",
            _ => continue,
        };
        edits.replace(&node, cleared.as_bytes())?;
    }
    finish(Reply::number(edits.prune()), edits.apply()?)
}
