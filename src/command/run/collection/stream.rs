//! Evaluates a request for one stream.

use crate::command::arguments::is;
use crate::command::table::{Found, find};
use crate::command::types::held::change;
use crate::command::types::stream::event::Events;
use crate::command::types::stream::id;
use crate::command::types::stream::layout::{EvaluateStream, Stream};
use crate::command::types::{Call, Effect};
use crate::domain::collection::{Kind, Member, Ordered, Request};
use crate::resp::reply::Reply;
use bytes::Bytes;

/// The evaluator of a request, if it is a stream command.
pub(super) fn evaluator(arguments: &[Bytes]) -> Option<EvaluateStream> {
    match find(Events::command_of(arguments).unwrap_or(arguments)) {
        Found::Command(entry) => entry.command.evaluate_stream,
        _ => None,
    }
}

/// Runs an evaluator on the members of a stream.
pub(super) fn evaluate(
    evaluate: EvaluateStream,
    request: &Request,
    members: &dyn Ordered,
    now_ms: u64,
) -> Result<Effect, Reply> {
    let Request { arguments, resp3, seed, allowance, .. } = request;
    let traced = Events::command_of(arguments);
    let call = Call { arguments: traced.unwrap_or(arguments), now_ms, resp3: *resp3, seed: *seed, allowance };
    let mut stream = Stream::open(members, allowance.meter());
    let reply = evaluate(&call, &mut stream)?;
    let (changes, events) = stream.finish();
    let reply = if traced.is_some() { Reply::Several(vec![Reply::Integer(events.0), reply]) } else { reply };
    change(reply, Kind::Stream, changes)
}

/// The error in a request's arguments, if Redis reports it before it checks the type of the key.
pub(super) fn argument_error(evaluator: EvaluateStream, request: &Request, now_ms: u64) -> Option<Reply> {
    const PARSED_FIRST: [&str; 8] =
        ["XADD", "XTRIM", "XSETID", "XRANGE", "XREVRANGE", "XPENDING", "XAUTOCLAIM", "XIDMPRECORD"];
    const MISSING_KEY: [&str; 3] = ["NOGROUP", "ERR no such key", "ERR The XGROUP subcommand requires the key"];
    const NO_MEMBERS: &[Member] = &[];
    let command = Events::command_of(&request.arguments).unwrap_or(&request.arguments).first()?;
    let error = evaluate(evaluator, request, &NO_MEMBERS, now_ms).err()?;
    let comes_first =
        PARSED_FIRST.iter().any(|name| is(command, name)) || (is(command, "XGROUP") && error != id::invalid());
    let is_about_key = matches!(&error, Reply::Error(line) if MISSING_KEY.iter().any(|start| line.starts_with(start)));
    (comes_first && !is_about_key).then_some(error)
}
