//! Runs a JSON command within its budget, and provides the steps that most commands share.

use super::limits::{Budget, VALUE_STEPS, steps_for};
use super::parse::{Value, parse};
use super::path::Path;
use super::select::{Matches, Search};
use super::splice::Edits;
use super::text::{Node, Type};
use crate::command::arguments::wrong_number_of_arguments;
use crate::command::types::held::members;
use crate::command::types::{Call, Effect};
use crate::domain::collection::{Change, Held, Kind, Member, Write};
use crate::resp::reply::Reply;
use crate::runtime::offload;
use bytes::Bytes;

/// The steps that a command may take before it would delay the thread's other clients.
const INLINE_STEPS: usize = 512 << 10;

/// One attempt to evaluate a JSON command.
#[derive(Clone, Copy)]
pub struct Job<'a> {
    pub(super) arguments: &'a [Bytes],
    pub(super) resp3: bool,
    pub(super) keys: &'a [Held],
    pub(super) budget: &'a Budget<'a>,
}

/// Evaluates a command. The cost of a path is not known in advance, so a command that turns out to be expensive is
/// offloaded and starts again.
pub fn run(call: &Call<'_>, keys: &[Held], command: fn(Job<'_>) -> Result<Effect, Reply>) -> Result<Effect, Reply> {
    let attempt = |steps| {
        let budget = Budget::new(steps, call.allowance);
        let result = command(Job { arguments: call.arguments, resp3: call.resp3, keys, budget: &budget });
        (result, budget.is_spent())
    };
    let documents = (0..keys.len()).filter_map(|place| stored(keys, place).ok().flatten());
    let input_bytes: usize = documents.chain(call.arguments).map(Bytes::len).sum();
    if input_bytes < INLINE_STEPS
        && let (result, false) = attempt(INLINE_STEPS)
    {
        return result;
    }
    offload::run_if(true, || attempt(steps_for(input_bytes)).0)
}

/// The text of the document in `keys[place]`.
pub fn stored(keys: &[Held], place: usize) -> Result<Option<&Bytes>, Reply> {
    Ok(members(keys, place, Kind::Json)?.first().map(|member| &member.value))
}

/// The write that stores a document and keeps the key's expiry.
pub fn put(text: Vec<u8>) -> Write {
    Write::Change(Kind::Json, vec![Change::Put(Member { name: Bytes::new(), value: Bytes::from(text) })])
}

/// Replies, and stores the new text of the first key if there is one.
pub fn finish(reply: Reply, text: Option<Vec<u8>>) -> Result<Effect, Reply> {
    Ok(Effect { reply, writes: text.into_iter().map(|text| (0, put(text))).collect() })
}

pub fn no_such_key() -> Reply {
    Reply::error("ERR could not perform this operation on a key that doesn't exist")
}

pub fn wrong_value(expected: &str, found: &Node<'_>) -> Reply {
    Reply::error(format!("WRONGTYPE wrong type of path value - expected {expected} but found {}", found.type_name()))
}

impl<'a> Job<'a> {
    /// Refuses a request with more than this many arguments.
    pub(super) fn at_most(self, arguments: usize) -> Result<Self, Reply> {
        if self.arguments.len() <= arguments { Ok(self) } else { Err(self.wrong_arity()) }
    }

    pub(super) fn wrong_arity(self) -> Reply {
        wrong_number_of_arguments(&String::from_utf8_lossy(&self.arguments[0]).to_lowercase())
    }

    pub(super) fn document(self) -> Result<Option<Node<'a>>, Reply> {
        Ok(stored(self.keys, 0)?.map(|text| Node::root(text)))
    }

    /// The path in an argument. An omitted path is the root in the legacy syntax.
    pub(super) fn path(self, at: usize) -> Result<Path<'a>, Reply> {
        Path::parse(self.arguments.get(at).map_or(&b"."[..], |path| &path[..]), self.budget)
    }

    pub(super) fn value(self, at: usize) -> Result<Value, Reply> {
        parse(&self.arguments[at], self.budget)
    }

    pub(super) fn select(self, root: Node<'a>, path: &Path<'_>) -> Result<Matches<'a>, Reply> {
        Search::new(self.budget).select(root, &path.segments)
    }

    pub(super) fn bulk(self, bytes: &[u8]) -> Result<Reply, Reply> {
        self.budget.spend(VALUE_STEPS)?;
        self.budget.reserve(size_of::<Reply>() + bytes.len())?;
        Ok(Reply::Bulk(Bytes::copy_from_slice(bytes)))
    }

    /// Describes every match of a path, or the first match of a legacy path. Returns `None` if that has no match.
    pub(super) fn describe(
        self,
        root: Node<'a>,
        path: &Path<'_>,
        describe: impl Fn(Node<'a>) -> Result<Reply, Reply>,
    ) -> Result<Option<Reply>, Reply> {
        let matches = self.select(root, path)?;
        self.budget.reserve(matches.len() * size_of::<Reply>())?;
        let mut replies = matches.into_iter().map(describe);
        if path.is_legacy {
            replies.next().transpose()
        } else {
            Ok(Some(Reply::Array(replies.collect::<Result<_, _>>()?)))
        }
    }

    /// Edits the matches of one type. Returns a result for each match, which is `None` if it has another type.
    pub(super) fn edit_each<T>(
        self,
        path: &Path<'_>,
        kind: Type,
        edit: impl Fn(Node<'a>, &mut Edits<'a>) -> Result<T, Reply>,
    ) -> Result<(Vec<Option<T>>, Edits<'a>), Reply> {
        let root = self.document()?.ok_or_else(no_such_key)?;
        let (matches, mut edits) = (self.select(root, path)?, Edits::new(root, self.budget));
        self.budget.reserve(matches.len() * size_of::<Reply>())?;
        let results = matches.into_iter().map(|node| (node.kind() == kind).then(|| edit(node, &mut edits)).transpose());
        Ok((results.collect::<Result<_, _>>()?, edits))
    }

    /// Edits the matches of one type, and replies with all results, or with the last one for a legacy path.
    pub(super) fn edit(
        self,
        path: &Path<'_>,
        (kind, noun): (Type, &str),
        edit: impl Fn(Node<'a>, &mut Edits<'a>) -> Result<Reply, Reply>,
    ) -> Result<Effect, Reply> {
        let (results, edits) = self.edit_each(path, kind, edit)?;
        let reply = match path.is_legacy {
            true => {
                results.into_iter().flatten().next_back().ok_or_else(|| path.not_found(&format!(" or not {noun}")))?
            }
            false => Reply::Array(results.into_iter().map(|result| result.unwrap_or(Reply::Null)).collect()),
        };
        finish(reply, edits.apply()?)
    }
}
