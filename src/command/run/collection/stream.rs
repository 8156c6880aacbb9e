//! Evaluates a request for one stream.

use crate::command::collection::held::change;
use crate::command::collection::stream::event::Events;
use crate::command::collection::stream::layout::{EvaluateStream, Stream};
use crate::command::collection::{Call, Effect};
use crate::command::table::{Found, find};
use crate::domain::collection::{Kind, Ordered, Request};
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
