//! The JSON commands that return values, or their types and sizes. RedisJSON treats a missing key or path differently in
//! nearly every command, and clients rely on that.

use super::job::{Job, no_such_key, stored, wrong_value};
use super::limits::{Budget, VALUE_STEPS};
use super::path::{Path, is_legacy};
use super::select::Search;
use super::text::{Node, Type, begin_entry, quote, string_end, unquote};
use crate::command::arguments::is;
use crate::command::types::{Call, Effect};
use crate::domain::collection::Held;
use crate::resp::reply::Reply;
use bytes::Bytes;
use smallvec::SmallVec;
use std::collections::HashSet;

const PRINT_STEPS_PER_BYTE: usize = 4;

/// The whitespace that the options of `JSON.GET` ask for.
#[derive(Default, PartialEq, Eq)]
struct Style<'a> {
    indent: &'a [u8],
    newline: &'a [u8],
    space: &'a [u8],
}

impl Style<'_> {
    fn print(&self, text: &[u8], budget: &Budget<'_>) -> Result<Vec<u8>, Reply> {
        budget.spend(text.len() * PRINT_STEPS_PER_BYTE)?;
        budget.reserve(text.len())?;
        let (mut out, mut at, mut depth) = (Vec::with_capacity(text.len()), 0, 0_usize);
        while at < text.len() {
            let token = match text[at..] {
                [b'"', ..] => &text[at..string_end(text, at)],
                [b'[', b']', ..] | [b'{', b'}', ..] => &text[at..at + 2],
                _ => &text[at..=at],
            };
            at += token.len();
            if matches!(token, b"]" | b"}") {
                depth = depth.saturating_sub(1);
                self.break_line(depth, &mut out, budget)?;
            }
            out.extend_from_slice(token);
            if token == b":" {
                budget.reserve(self.space.len())?;
                out.extend_from_slice(self.space);
            } else if matches!(token, b"[" | b"{" | b",") {
                depth += usize::from(token != b",");
                self.break_line(depth, &mut out, budget)?;
            }
        }
        Ok(out)
    }

    fn break_line(&self, depth: usize, out: &mut Vec<u8>, budget: &Budget<'_>) -> Result<(), Reply> {
        budget.spend(VALUE_STEPS + depth)?;
        budget.reserve(self.newline.len() + depth * self.indent.len())?;
        out.extend_from_slice(self.newline);
        (0..depth).for_each(|_| out.extend_from_slice(self.indent));
        Ok(())
    }
}

/// `JSON.GET key [INDENT text] [NEWLINE text] [SPACE text] [path …]`
pub fn get(job: Job<'_>) -> Result<Effect, Reply> {
    let (mut style, mut paths) = (Style::default(), SmallVec::<[&[u8]; 1]>::new());
    let mut arguments = job.arguments[2..].iter().map(|argument| &argument[..]);
    while let Some(argument) = arguments.next() {
        let mut value = || arguments.next().ok_or_else(|| job.wrong_arity());
        if is(argument, "INDENT") {
            style.indent = value()?;
        } else if is(argument, "NEWLINE") {
            style.newline = value()?;
        } else if is(argument, "SPACE") {
            style.space = value()?;
        } else if is(argument, "FORMAT") {
            return Err(Reply::error(
                "ERR FORMAT is not supported; omit it, or write .FORMAT for a member with this name",
            ));
        } else if !is(argument, "NOESCAPE") {
            paths.push(argument);
        }
    }
    let Some(document) = stored(job.keys, 0)? else { return Effect::reply(Reply::Null) };
    let text = match paths[..] {
        [] | [b"."] => document.clone(),
        [path] => Bytes::from(text_at(job, &mut Search::new(job.budget), Node::root(document), path, is_legacy(path))?),
        _ => Bytes::from(text_by_path(job, Node::root(document), &paths)?),
    };
    Effect::reply(Reply::Bulk(if style == Style::default() { text } else { style.print(&text, job.budget)?.into() }))
}

/// An object with one member for each path.
fn text_by_path<'a>(job: Job<'a>, root: Node<'a>, paths: &[&[u8]]) -> Result<Vec<u8>, Reply> {
    let are_legacy = paths.iter().all(|path| is_legacy(path));
    let (mut out, mut seen, mut search) = (vec![b'{'], HashSet::new(), Search::new(job.budget));
    for path in paths.iter().filter(|path| seen.insert(**path)) {
        let text = text_at(job, &mut search, root, path, are_legacy)?;
        begin_entry(&mut out, &quote(&String::from_utf8_lossy(path)));
        out.extend(text);
    }
    out.push(b'}');
    Ok(out)
}

fn text_at<'a>(
    job: Job<'a>,
    search: &mut Search<'a>,
    root: Node<'a>,
    path: &[u8],
    only_first: bool,
) -> Result<Vec<u8>, Reply> {
    let path = Path::parse(path, job.budget)?;
    text_of(job, &search.select(root, &path.segments)?, only_first)?.ok_or_else(|| path.not_found(""))
}

/// The text of the first match, if there is one, or of an array of all matches.
fn text_of(job: Job<'_>, matches: &[Node<'_>], only_first: bool) -> Result<Option<Vec<u8>>, Reply> {
    if only_first {
        return matches
            .first()
            .map(|node| job.budget.reserve(node.text.len()).map(|()| node.text.to_vec()))
            .transpose();
    }
    let bytes = 1 + matches.iter().map(|node| node.text.len() + 1).sum::<usize>();
    job.budget.reserve(bytes)?;
    let mut out = Vec::with_capacity(bytes);
    out.push(b'[');
    for node in matches {
        begin_entry(&mut out, &[]);
        out.extend_from_slice(node.text);
    }
    out.push(b']');
    Ok(Some(out))
}

/// `JSON.MGET key [key …] path`: a key of another type counts as missing.
pub fn mget(job: Job<'_>) -> Result<Effect, Reply> {
    let (path, mut search) = (job.path(job.arguments.len() - 1)?, Search::new(job.budget));
    let replies = (0..job.keys.len()).map(|place| -> Result<Reply, Reply> {
        let Ok(Some(document)) = stored(job.keys, place) else { return Ok(Reply::Null) };
        let text = text_of(job, &search.select(Node::root(document), &path.segments)?, path.is_legacy)?;
        Ok(text.map_or(Reply::Null, |text| Reply::Bulk(text.into())))
    });
    Effect::reply(Reply::Array(replies.collect::<Result<_, _>>()?))
}

/// `JSON.TYPE key [path]`
pub fn type_of(job: Job<'_>) -> Result<Effect, Reply> {
    let path = job.at_most(3)?.path(2)?;
    let names = match job.document()? {
        Some(root) => job.describe(root, &path, |node| Ok(Reply::Bulk(node.type_name().into())))?,
        None => None,
    };
    let reply = names.unwrap_or(Reply::Null);
    Effect::reply(if job.resp3 { Reply::Array(vec![reply]) } else { reply })
}

/// `JSON.STRLEN key [path]`: the length in bytes.
pub fn strlen(job: Job<'_>) -> Result<Effect, Reply> {
    let length = |node: Node<'_>| job.budget.spend(node.text.len()).map(|()| Reply::number(unquote(node.text).len()));
    inspect(job, Type::String, |_, node| wrong_value("string", node), length)
}

/// `JSON.ARRLEN key [path]`
pub fn arrlen(job: Job<'_>) -> Result<Effect, Reply> {
    let length = |node: Node<'_>| Ok(Reply::number(node.children(job.budget)?.count()));
    inspect(job, Type::Array, |path, _| path.not_found(" or not an array"), length)
}

/// `JSON.OBJLEN key [path]`
pub fn objlen(job: Job<'_>) -> Result<Effect, Reply> {
    let length = |node: Node<'_>| Ok(Reply::number(node.children(job.budget)?.count()));
    inspect(job, Type::Object, |_, node| wrong_value("object", node), length)
}

/// `JSON.OBJKEYS key [path]`
pub fn objkeys(job: Job<'_>) -> Result<Effect, Reply> {
    let names = |node: Node<'_>| {
        let names = node.children(job.budget)?.map(|member| job.bulk(&unquote(member.name)));
        names.collect::<Result<_, Reply>>().map(Reply::Array)
    };
    inspect(job, Type::Object, |path, _| path.not_found(" or not an object"), names)
}

/// Describes the matches of one type. `mismatch` builds the error for a legacy path that matches another type.
fn inspect(
    job: Job<'_>,
    kind: Type,
    mismatch: fn(&Path<'_>, &Node<'_>) -> Reply,
    describe: impl Fn(Node<'_>) -> Result<Reply, Reply>,
) -> Result<Effect, Reply> {
    let path = job.at_most(3)?.path(2)?;
    let Some(root) = job.document()? else {
        return if path.is_legacy { Effect::reply(Reply::Null) } else { Err(no_such_key()) };
    };
    let reply = job.describe(root, &path, |node| match node.kind() == kind {
        true => describe(node),
        false if path.is_legacy => Err(mismatch(&path, &node)),
        false => Ok(Reply::Null),
    })?;
    Effect::reply(reply.or((kind == Type::Object).then_some(Reply::Null)).ok_or_else(|| path.not_found(""))?)
}

/// `JSON.RESP key [path]`
pub fn resp(job: Job<'_>) -> Result<Effect, Reply> {
    let path = job.at_most(3)?.path(2)?;
    let Some(root) = job.document()? else { return Effect::reply(Reply::Null) };
    Effect::reply(job.describe(root, &path, |node| as_resp(job, node))?.ok_or_else(|| path.not_found(""))?)
}

fn as_resp(job: Job<'_>, node: Node<'_>) -> Result<Reply, Reply> {
    job.budget.spend(VALUE_STEPS)?;
    job.budget.reserve(2 * size_of::<Reply>())?;
    Ok(match node.kind() {
        Type::Null => Reply::Null,
        Type::Boolean => Reply::Simple(if node.text == b"true" { "true" } else { "false" }),
        Type::Number => node.number().reply(),
        Type::String => job.bulk(&unquote(node.text))?,
        kind @ (Type::Array | Type::Object) => {
            let mut items = vec![Reply::Simple(if kind == Type::Array { "[" } else { "{" })];
            for child in node.children(job.budget)? {
                if kind == Type::Object {
                    items.push(job.bulk(&unquote(child.name))?);
                }
                items.push(as_resp(job, child)?);
            }
            Reply::Array(items)
        }
    })
}

/// `JSON.DEBUG MEMORY key [path]`: the size of the stored text.
pub fn memory(job: Job<'_>) -> Result<Effect, Reply> {
    let path = job.at_most(4)?.path(3)?;
    Effect::reply(match job.document()? {
        Some(root) => {
            job.describe(root, &path, |node| Ok(Reply::number(node.text.len())))?.ok_or_else(|| path.not_found(""))?
        }
        None if path.is_legacy => Reply::number(0),
        None => Reply::Array(Vec::new()),
    })
}

/// `JSON.DEBUG HELP`
pub fn help(_call: &Call<'_>, _keys: &[Held]) -> Result<Effect, Reply> {
    let lines = ["MEMORY <key> [path] - Returns the size of a value in bytes.", "HELP - Lists the subcommands."];
    Effect::reply(Reply::Array(lines.map(Reply::text).into()))
}
