//! Updates: commands that read a key and then replace, delete or expire it as a whole, such as `APPEND`, `DEL` and
//! `EXPIRE`.
//!
//! Such a command is a pure function from a [`KeyState`] to a reply and an [`Update`]. It is sent to the key's first
//! home node, which evaluates and applies it in one step, so it cannot lose a race. Consecutive commands on one key
//! [combine](evaluate_all) into a single write.

use crate::domain::allowance::{Allowance, Claim, Refused};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A string that outgrows its buffer gets this fraction of its size as spare capacity.
const SPARE_SHARE: usize = 16;

/// One command, as it is sent to the node that evaluates it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Request {
    /// The command's name, its key, and its other arguments.
    pub arguments: Vec<Bytes>,
    pub resp3: bool,
    /// Whether the command needs the bytes of a string.
    pub needs_value: bool,
    /// Whether its reply may contain the whole string.
    pub returns_value: bool,
    /// Whether a node with a full disk accepts the command.
    pub frees_space: bool,
    /// The longest value that the command may build: `proto-max-bulk-len` of the client's node.
    pub value_bytes_max: u64,
    /// Where the command claims memory. The node that evaluates it sets this.
    #[serde(skip)]
    pub allowance: Allowance,
}

impl Request {
    /// Whether the command computes the string that it writes from the old one, unlike `GETSET` and a conditional `SET`.
    fn derives_value(&self) -> bool {
        self.needs_value
            && !self.returns_value
            && !self.arguments.first().is_some_and(|name| name.eq_ignore_ascii_case(b"set"))
    }
}

/// A key as a command sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyState {
    pub content: Content,
    /// When the key expires, in Unix milliseconds.
    pub expiry: Option<u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Content {
    #[default]
    Absent,
    /// A string. It may be left empty unless a command [needs it](Request::needs_value).
    String(Bytes),
    Collection,
}

/// The change that a command makes. Times are in Unix milliseconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Update {
    Keep,
    /// Replaces the key with a string that has this expiry.
    Put(Bytes, Option<u64>),
    /// Overwrites parts of the string, each at an offset, and keeps the expiry. The string is padded with zeros to reach
    /// them. [`evaluate_all`] turns this into a [`Update::Put`], and copies the string only once for many patches.
    Patch(Vec<(usize, Bytes)>),
    Delete,
    /// Creates an absent key and deletes it again, which `WATCH` has to notice.
    CreateAndDelete,
    /// Sets or removes the expiry of an existing key.
    Expire(Option<u64>),
}

/// Evaluates a command at a time in Unix milliseconds. Returns its encoded result, or an error line.
pub type Evaluate = fn(&Request, &KeyState, u64) -> Result<(Bytes, Update), String>;

/// The result of several commands.
#[derive(Debug)]
pub struct Evaluated {
    /// The encoded result or the error line of each command.
    pub replies: Vec<Result<Bytes, String>>,
    /// Their combined effect.
    pub update: Update,
    /// Whether that is a string which they have derived from the old one, without replacing or deleting the key.
    pub is_edit: bool,
}

impl KeyState {
    pub fn exists(&self) -> bool {
        self.content != Content::Absent
    }
}

impl Content {
    fn patched_len(&self, parts: &[(usize, Bytes)]) -> usize {
        let old = if let Content::String(old) = self { old.len() } else { 0 };
        parts.iter().map(|(offset, part)| offset + part.len()).fold(old, usize::max)
    }
}

/// The memory of a string that patches are changing.
#[derive(Default)]
struct Buffer {
    claim: Claim,
    capacity: usize,
}

impl Buffer {
    /// Patches the string, in place if it is already in this buffer. An error changes nothing.
    fn patch(&mut self, content: &mut Content, parts: &[(usize, Bytes)], allowance: &Allowance) -> Result<(), Refused> {
        let length = content.patched_len(parts);
        let old: &[u8] = if let Content::String(old) = content { old } else { &[] };
        let mut value = Vec::new();
        if length > self.capacity {
            let capacity = length + self.capacity / SPARE_SHARE;
            *self = Buffer { claim: allowance.claim(capacity)?, capacity };
            value.reserve_exact(capacity);
            value.extend_from_slice(old);
        } else if let Content::String(own) = std::mem::take(content) {
            value = own.into();
        }
        value.resize(length, 0);
        parts.iter().for_each(|(offset, part)| value[*offset..][..part.len()].copy_from_slice(part));
        *content = Content::String(value.into());
        Ok(())
    }
}

/// Evaluates commands in order. Returns `None` if they have to wait for memory.
pub fn evaluate_all(evaluate: Evaluate, requests: &[Request], state: KeyState, now_ms: u64) -> Option<Evaluated> {
    evaluate_all_with(evaluate, requests, state, now_ms, |_, patch| patch())
}

/// Runs a patch that has to fill this many bytes of new memory.
pub type RunPatch = fn(usize, &mut dyn FnMut() -> Result<(), Refused>) -> Result<(), Refused>;

/// Like [`evaluate_all`], but lets the caller offload slow patches. A request of a few bytes can build a huge string.
pub fn evaluate_all_with(
    evaluate: Evaluate,
    requests: &[Request],
    mut state: KeyState,
    now_ms: u64,
    run_patch: RunPatch,
) -> Option<Evaluated> {
    let (mut replies, mut combined) = (Vec::with_capacity(requests.len()), Update::Keep);
    let (existed, mut replaces) = (state.exists(), false);
    let mut buffer = Buffer::default();
    for request in requests {
        let evaluated = evaluate(request, &state, now_ms).and_then(|(reply, update)| {
            if let Update::Patch(parts) = &update {
                let length = state.content.patched_len(parts);
                let new_bytes = if length > buffer.capacity { length } else { 0 };
                run_patch(new_bytes, &mut || buffer.patch(&mut state.content, parts, &request.allowance))
                    .map_err(|refused| refused.line())?;
            }
            Ok((reply, update))
        });
        let (reply, update) = match evaluated {
            Ok((reply, update)) => (Ok(reply), update),
            Err(line) if line == Refused::Deferred.line() => return None,
            Err(line) => (Err(line), Update::Keep),
        };
        replies.push(reply);
        match &update {
            Update::Keep => continue,
            Update::Patch(_) => {}
            Update::Put(value, expiry) => state = KeyState { content: Content::String(value.clone()), expiry: *expiry },
            Update::Delete | Update::CreateAndDelete => state = KeyState::default(),
            Update::Expire(expiry) => state.expiry = *expiry,
        }
        if matches!(update, Update::Put(..) | Update::Delete) {
            buffer = Buffer::default();
            replaces |= update == Update::Delete || !request.derives_value();
        }
        if state.expiry.is_some_and(|at| at <= now_ms) {
            state = KeyState::default();
        }
        combined = match (combined, update) {
            (Update::Put(value, _), Update::Expire(expiry)) => Update::Put(value, expiry),
            (patch @ Update::Patch(_), Update::Expire(_)) => patch,

            (_, update) => update,
        };
    }
    if let Update::Patch(_) = combined {
        combined = match state.content {
            Content::String(value) => Update::Put(buffer.claim.cover(value), state.expiry),
            _ => Update::Delete,
        };
    }
    if combined == Update::Delete && !existed {
        combined = Update::CreateAndDelete;
    }
    Some(Evaluated { replies, is_edit: matches!(combined, Update::Put(..)) && !replaces, update: combined })
}
