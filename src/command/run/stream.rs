//! Runs the [stream commands](crate::command::types::stream).
//!
//! # Contract
//! - A write is evaluated and applied in one step on a node that stores its key. In a cluster it runs only inside a
//!   transaction, so IDs only grow and a group delivers each entry once.
//! - A read is a plain quorum read, which a large stream answers from its index.
//! - `XREAD` and `XREADGROUP` become one request for each stream. With `BLOCK`, the batch repeats them.

use super::collection::{evaluate_request, request};
use super::encoded_reply;
use crate::command::arguments::target::{got, reply_or_error};
use crate::command::step::{Operations, Outcomes, Step, Then};
use crate::command::table::{Entry, Found, find, flag};
use crate::command::types::stream::idempotency::LIMITS_OPTION;
use crate::command::types::stream::producers::Idempotency;
use crate::command::types::stream::read::Read;
use crate::command::{CommandContext, failure};
use crate::domain::allowance::Allowance;
use crate::domain::collection::{AccessPattern, Request};
use crate::dynamo::message::operation::{Edit, Operation, OperationKind, Outcome, Work};
use crate::resp::encode::Protocol;
use crate::resp::reply::Reply;
use crate::session::waiters::Waiter;
use bytes::Bytes;
use smallvec::smallvec;

/// A single node starts no transaction for a stream write, and another node may join before the write starts.
const NOT_ISOLATED: &str = "ERR a node joined while this command was starting; nothing was changed; try again";

/// The reply for a stream that the client's reply omits.
const NO_ENTRIES: Bytes = Bytes::from_static(b"*-1\r\n");

/// The encoded reply for each stream of a request, or the first error.
type Replies = Result<Vec<Bytes>, Reply>;

/// Runs any stream command.
pub fn run(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let Found::Command(entry) = find(arguments) else { return Err(failure::out_of_step()) };
    if matches!(entry.command.name, "xread" | "xreadgroup") {
        return read_streams(context, entry, &Read::parse(arguments)?);
    }
    let key = &arguments[entry.command.key_places(arguments).next().ok_or_else(failure::out_of_step)?];
    if entry.command.is(flag::WRITE) {
        let answer = |mut outcomes: Outcomes, _: u64| reply_or_error(encoded_reply(outcomes.pop()).map(Reply::Encoded));
        return Ok(Step::Ask(smallvec![write(context, entry, key, arguments)?], Then::Plain(answer)));
    }
    let (operation, request) = read(context, entry, key, arguments)?;
    let answer = move |mut outcomes: Outcomes, now_ms| was_read(&request, outcomes.pop(), now_ms).map(Reply::Encoded);
    Ok(Step::Ask(smallvec![operation], Then::try_answer(answer)))
}

fn write(context: &CommandContext, entry: &Entry, key: &Bytes, arguments: &[Bytes]) -> Result<Operation, Reply> {
    if context.session.caller.transaction().is_none() && !context.server.coordinator.is_single_node() {
        return Err(Reply::error(NOT_ISOLATED));
    }
    let mut request = request(entry, arguments, AccessPattern::Ordered, context.session.protocol);
    add_limits(context, entry, &mut request);
    context.operation(key, Edit::kind(Work::Run(vec![request])))
}

/// Adds the `stream-idmp-*` settings to the request of a command that can create a stream.
fn add_limits(context: &CommandContext, entry: &Entry, request: &mut Request) {
    let first_option = match entry.command.name {
        "xadd" => 2,
        "create" => 5,
        _ => return,
    };
    let (config, default) = (context.server.config.load(), Idempotency::default());
    let limits = [config.stream_idmp_duration, config.stream_idmp_maxsize];
    if limits == [default.duration_s, default.max_size] {
        return;
    }
    let [duration, size] = limits.map(|limit| Bytes::from(limit.to_string()));
    request.arguments.splice(first_option..first_option, [LIMITS_OPTION.into(), duration, size]);
}

/// An operation that evaluates a command without applying its changes, and the request for [`was_read`].
fn read(
    context: &CommandContext,
    entry: &Entry,
    key: &Bytes,
    arguments: &[Bytes],
) -> Result<(Operation, Request), Reply> {
    let request = Request {
        allowance: Allowance::deferring(context.session.read_budget.clone()),
        ..request(entry, arguments, AccessPattern::Ordered, context.session.protocol)
    };
    let mut operation = context.operation(key, OperationKind::Get)?;
    if context.server.coordinator.asks(&operation.key) {
        operation.kind = OperationKind::Query(Box::new(request.clone()));
    }
    Ok((operation, request))
}

/// The encoded reply of a [`read`]. The read of a small stream returns the whole stream, which is evaluated here.
fn was_read(request: &Request, outcome: Option<Outcome>, now_ms: u64) -> Result<Bytes, Reply> {
    match outcome {
        None | Some(Outcome::Edited(_)) => encoded_reply(outcome),
        Some(outcome) => {
            evaluate_request(request, &got(outcome)?.held(now_ms).into(), now_ms).reply.map_err(Reply::Error)
        }
    }
}

/// The operations that read every stream of an `XREAD` or `XREADGROUP`, and a function that turns their outcomes into replies.
fn read_each(
    context: &CommandContext,
    (entry, parsed): (&Entry, &Read<'_>),
    options: &[&'static str],
) -> Result<(Operations, impl FnOnce(Outcomes, u64) -> Replies + Send + use<>), Reply> {
    let keys = parsed.keys.iter().enumerate();
    let reads = keys.map(|(index, key)| read(context, entry, key, &parsed.for_stream(index, options)));
    let (operations, requests): (Operations, Vec<Request>) = reads.collect::<Result<_, Reply>>()?;
    let replies = move |outcomes: Outcomes, now_ms: u64| -> Replies {
        requests.iter().zip(outcomes).map(|(request, outcome)| was_read(request, Some(outcome), now_ms)).collect()
    };
    Ok((operations, replies))
}

fn read_streams(context: &CommandContext, entry: &Entry, parsed: &Read<'_>) -> Result<Step, Reply> {
    let (keys, protocol) = (parsed.keys.to_vec(), context.session.protocol);
    if !entry.command.is(flag::WRITE) {
        if let Some(waiter) = &context.session.waiter {
            return read_or_block(context, (entry, parsed), waiter);
        }
        let (reads, replies) = read_each(context, (entry, parsed), &[])?;
        let answer = move |outcomes, now_ms| replies(outcomes, now_ms).map(|all| combine(keys, all, protocol));
        return Ok(Step::Ask(reads, Then::try_answer(answer)));
    }
    let writes = keys.iter().enumerate().map(|(index, key)| write(context, entry, key, &parsed.for_stream(index, &[])));
    let writes = writes.collect::<Result<Operations, Reply>>()?;
    let answer = move |outcomes: Outcomes, _: u64| {
        let replies = outcomes.into_iter().map(Some).map(encoded_reply).collect::<Result<Vec<Bytes>, Reply>>();
        replies.map(|all| combine(keys, all, protocol))
    };
    let deliver = Step::Ask(writes, Then::try_answer(answer));
    if parsed.keys.len() == 1 {
        return Ok(deliver);
    }
    // An error for one stream must not leave entries of the others delivered, so every stream is tried first.
    let (trials, replies) = read_each(context, (entry, parsed), &["COUNT", "1"])?;
    Ok(Step::Ask(trials, Then::try_with(move |outcomes, now_ms| replies(outcomes, now_ms).map(|_| deliver))))
}

/// One attempt of an `XREAD` that may block. The first attempt looks up the last entry of each stream whose ID is `$`.
fn read_or_block(
    context: &CommandContext,
    (entry, parsed): (&Entry, &Read<'_>),
    waiter: &Waiter,
) -> Result<Step, Reply> {
    let (keys, protocol) = (parsed.keys.to_vec(), context.session.protocol);
    let (last_ids, has_blocked) = (waiter.last_ids.clone(), waiter.has_blocked());
    let mut ids = last_ids.get().map_or(parsed.ids, Vec::as_slice).to_vec();
    let reads = keys.iter().zip(&ids).enumerate().map(|(index, (key, id))| {
        let mut arguments = parsed.for_stream(index, &[]);
        arguments.pop();
        arguments.push(id.clone());
        if id == "$" {
            arguments = vec!["xrevrange".into(), key.clone(), "+".into(), "-".into(), "count".into(), "1".into()];
        }
        read(context, entry, key, &arguments)
    });
    let (operations, requests): (Operations, Vec<Request>) = reads.collect::<Result<_, Reply>>()?;
    let answer = move |outcomes: Outcomes, now_ms| {
        let mut replies = Vec::with_capacity(keys.len());
        for ((request, outcome), id) in requests.iter().zip(outcomes).zip(&mut ids) {
            replies.push(match was_read(request, Some(outcome), now_ms) {
                // As in Redis, a blocked client keeps waiting for a stream to replace a value of another type.
                Err(Reply::Error(line)) if has_blocked && line.starts_with("WRONGTYPE ") => NO_ENTRIES,
                Ok(entries) if id == "$" => {
                    // The ID follows the lengths of two arrays and its own.
                    let last = entries.split(|byte| *byte == b'\n').nth(3).map_or(&b"0-0"[..], <[u8]>::trim_ascii);
                    *id = Bytes::copy_from_slice(last);
                    NO_ENTRIES
                }
                reply => reply?,
            });
        }
        last_ids.get_or_init(|| ids);
        Ok(combine(keys, replies, protocol))
    };
    Ok(Step::Ask(operations, Then::try_answer(answer)))
}

/// Builds the reply of `XREAD` or `XREADGROUP` from the replies for its streams.
fn combine(keys: Vec<Bytes>, replies: Vec<Bytes>, protocol: Protocol) -> Reply {
    let served = keys.into_iter().zip(replies).filter(|(_, reply)| !matches!(&reply[..], b"*-1\r\n" | b"_\r\n"));
    let served: Vec<(Reply, Reply)> = served.map(|(key, reply)| (Reply::Bulk(key), Reply::Encoded(reply))).collect();
    match protocol {
        _ if served.is_empty() => Reply::NullArray,
        Protocol::Resp3 => Reply::Map(served),
        Protocol::Resp2 => {
            Reply::Array(served.into_iter().map(|pair| Reply::Array(<[Reply; 2]>::from(pair).into())).collect())
        }
    }
}

/// The reply to `XGROUP HELP`.
pub const XGROUP_HELP: &str = "\
XGROUP <subcommand> [<arg> [value] [opt] ...]. Subcommands are:
CREATE <key> <groupname> <id|$> [MKSTREAM] [ENTRIESREAD <entries_read>]
    Create a consumer group. MKSTREAM creates the stream if it does not exist.
CREATECONSUMER <key> <groupname> <consumer>
    Create a consumer in a group.
DELCONSUMER <key> <groupname> <consumer>
    Remove a consumer and its pending entries.
DESTROY <key> <groupname>
    Remove a group.
SETID <key> <groupname> <id|$> [ENTRIESREAD <entries_read>]
    Set the last delivered ID of a group.";

/// The reply to `XINFO HELP`.
pub const XINFO_HELP: &str = "\
XINFO <subcommand> [<arg> [value] [opt] ...]. Subcommands are:
CONSUMERS <key> <groupname>
    Show the consumers of a group.
GROUPS <key>
    Show the consumer groups of a stream.
STREAM <key> [FULL [COUNT <count>]]
    Show information about a stream.";
