//! Runs the [updates](crate::command::types::update): sends each to its key's first home, and evaluates those that arrive there.
//!
//! The result of a command is one byte of [`Facts`], followed by its encoded reply.

use super::encoded_reply;
use crate::command::arguments::target::{acknowledged, or_reply, reply_or_error};
use crate::command::step::{Operations, Outcomes, Step, Then};
use crate::command::table::{Command, Found, Group, find, flag};
use crate::command::types::string::comparison::Comparison;
use crate::command::{CommandContext, failure, storable};
use crate::domain::update::{KeyState, Request, Update};
use crate::dynamo::message::operation::{Edit, Outcome, Work};
use crate::resp::encode::Protocol;
use crate::resp::reply::Reply;
use crate::util::codec::body::Body;
use bytes::Bytes;
use foldhash::{HashSet, HashSetExt};
use smallvec::smallvec;

/// Enough capacity for the facts and a number.
const RESULT_BYTES: usize = 32;

/// Precomputed results for each encoding of [`Facts`], so that the most common replies need no allocation.
static OK: [[u8; 6]; 256] = with_all_facts(*b"?+OK\r\n");
static NULL: [[u8; 6]; 256] = with_all_facts(*b"?$-1\r\n");
static INTEGERS: [[[u8; 5]; 256]; 2] = [with_all_facts(*b"?:0\r\n"), with_all_facts(*b"?:1\r\n")];

const fn with_all_facts<const BYTES: usize>(result: [u8; BYTES]) -> [[u8; BYTES]; 256] {
    let (mut all, mut facts) = ([result; 256], 0);
    while facts < all.len() {
        all[facts][0] = facts as u8;
        facts += 1;
    }
    all
}

/// What a command has found and done, for keyspace events and statistics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Facts {
    /// Whether the key existed before the command.
    pub existed: bool,
    /// Whether the command wrote a string.
    pub has_put: bool,
    pub has_deleted: bool,
    /// Whether it changed only the expiry.
    pub has_set_expiry: bool,
    /// Whether the string or expiry that it wrote makes the key expire.
    pub expires: bool,
    /// Whether the key had an expiry before the command.
    pub had_expiry: bool,
}

impl Facts {
    /// The facts in the outcome of one command, unless that failed.
    pub fn of(outcome: &Outcome) -> Option<Facts> {
        let Outcome::Edited(edited) = outcome else { return None };
        let byte = edited.result.replies().first()?.as_ref().ok()?.first()?;
        let [existed, has_put, has_deleted, has_set_expiry, expires, had_expiry] =
            std::array::from_fn(|bit| byte >> bit & 1 == 1);
        Some(Facts { existed, has_put, has_deleted, has_set_expiry, expires, had_expiry })
    }

    fn encode(state: &KeyState, update: &Update) -> u8 {
        let bits = [
            state.exists(),
            matches!(update, Update::Put(..) | Update::Patch(_)),
            matches!(update, Update::Delete),
            matches!(update, Update::Expire(_)),
            matches!(update, Update::Put(_, Some(_)) | Update::Expire(Some(_)))
                || (matches!(update, Update::Patch(_)) && state.expiry.is_some()),
            state.expiry.is_some(),
        ];
        bits.into_iter().rfold(0, |byte, bit| byte << 1 | u8::from(bit))
    }
}

/// Runs any update.
pub fn run(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let Found::Command(entry) = find(arguments) else { return Step::Reply(failure::out_of_step()) };
    or_reply(match entry.command.has_several_keys(arguments) {
        true => delete_all(context, entry.command, arguments),
        false => update_one(context, entry.command, arguments),
    })
}

/// Evaluates a request on the node that stores its key.
pub fn evaluate(request: &Request, state: &KeyState, now_ms: u64) -> Result<(Bytes, Update), String> {
    let entry = find(&request.arguments).entry().filter(|entry| entry.command.takes(request.arguments.len()));
    let updater = entry
        .and_then(|entry| entry.command.update)
        .ok_or("ERR the node that stores this key does not support this command; nothing was changed")?;
    let (reply, update) = match updater(request, state, now_ms) {
        Err(Reply::Error(line)) => return Err(line),
        updated => updated.unwrap_or_else(|reply| (reply, Update::Keep)),
    };
    let facts = Facts::encode(state, &update);
    let common = match reply {
        Reply::Ok => Some(&OK[usize::from(facts)][..]),
        Reply::Null if !request.resp3 => Some(&NULL[usize::from(facts)][..]),
        Reply::Integer(number @ (0 | 1)) => Some(&INTEGERS[number as usize][usize::from(facts)][..]),
        _ => None,
    };
    if let Some(result) = common {
        return Ok((Bytes::from_static(result), update));
    }
    let claim = request.allowance.claim(reply.bytes()).map_err(|refused| refused.line())?;
    let mut result = Body::from(Vec::with_capacity(RESULT_BYTES));
    result.end().push(facts);
    reply.encode(if request.resp3 { Protocol::Resp3 } else { Protocol::Resp2 }, &mut result);
    Ok((claim.cover(result.into_bytes()), update))
}

/// Whether a request that is evaluated on the node that stores its key sets a deadline.
pub fn sets_deadline(arguments: &[Bytes]) -> bool {
    find(arguments).entry().is_some_and(|entry| entry.command.sets_deadline(arguments))
}

fn ignores_value(command: &Command, arguments: &[Bytes]) -> bool {
    match command.name {
        "set" => !Comparison::is_among(&arguments[3..]),
        "setnx" => true,
        "delex" => arguments.len() == 2,
        _ => command.group == Group::Generic,
    }
}

/// Builds the request in which an update is sent to its key's first home.
pub fn request(context: &CommandContext, command: &Command, arguments: Vec<Bytes>) -> Request {
    let returns_value = returns_value(command, &arguments);
    Request {
        resp3: context.session.protocol == Protocol::Resp3,
        needs_value: !ignores_value(command, &arguments) || returns_value,
        returns_value,
        frees_space: !command.is(flag::DENYOOM) && command.name != "persist",
        value_bytes_max: context.server.config.load().proto_max_bulk_len,
        allowance: Default::default(),
        arguments,
    }
}

fn returns_value(command: &Command, arguments: &[Bytes]) -> bool {
    !(command.lookups)(arguments).is_empty()
}

fn update_one(context: &CommandContext, command: &Command, arguments: &[Bytes]) -> Result<Step, Reply> {
    let request = request(context, command, arguments.to_vec());
    if let Err(too_long) = storable(&arguments[1]) {
        // Such a key is always absent, so only a command that would create it fails.
        let request = Request { allowance: context.allowance(), ..request };
        let (result, update) = evaluate(&request, &KeyState::default(), context.now_ms).map_err(Reply::Error)?;
        return if update == Update::Keep { Ok(Step::Reply(Reply::Encoded(result.slice(1..)))) } else { Err(too_long) };
    }
    let operation = context.operation(&arguments[1], Edit::kind(Work::Update(vec![request])))?;
    let then = match returns_value(command, arguments) {
        // The scheduler does not combine such steps, so the replies of a pipeline need not all fit into memory at once.
        true => Then::With(Box::new(|outcomes, now_ms| Step::Reply(reply(outcomes, now_ms)))),
        false => Then::Plain(reply),
    };
    Ok(Step::Ask(smallvec![operation], then))
}

fn reply(mut outcomes: Outcomes, _now_ms: u64) -> Reply {
    match encoded_reply(outcomes.pop()) {
        Ok(result) if result.is_empty() => failure::out_of_step(),
        Ok(result) => Reply::Encoded(result.slice(1..)),
        Err(error) => error,
    }
}

/// `DEL` or `UNLINK` with several keys.
fn delete_all(context: &CommandContext, command: &Command, arguments: &[Bytes]) -> Result<Step, Reply> {
    let mut named = HashSet::with_capacity(arguments.len());
    let keys = arguments[1..].iter().filter(|key| storable(key).is_ok() && named.insert(*key));
    let deletion = |key: &Bytes| {
        let request = request(context, command, vec![arguments[0].clone(), key.clone()]);
        context.operation(key, Edit::kind(Work::Update(vec![request])))
    };
    let count = |mut outcomes: Outcomes, _| {
        outcomes.retain(|outcome| Facts::of(outcome).is_none_or(|facts| facts.has_deleted));
        reply_or_error(acknowledged(outcomes).map(|deleted| Reply::Integer(deleted as i64)))
    };
    Ok(Step::Ask(keys.map(deletion).collect::<Result<Operations, Reply>>()?, Then::Plain(count)))
}
