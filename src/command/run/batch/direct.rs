//! Runs a script's command synchronously on its transaction's workspace, without a batch or a scheduler.
//!
//! Contract: replies and statistics are the same as on the general path. That path runs every command that would have
//! to wait, is denied, or is observed by a monitor, keyspace events or client tracking.

use super::lookups::Lookups;
use super::{accesses, permission, upgrade};
use crate::command::handlers::handler;
use crate::command::run::collection;
use crate::command::step::{Outcomes, Step};
use crate::command::table::{Entry, flag};
use crate::command::{CommandContext, DirectCall};
use crate::coordinator::request::fast_path_switch;
use crate::domain::collection::AccessPattern;
use crate::dynamo::message::operation::{Edit, Operation, OperationKind, Outcome, Work};
use crate::resp::reply::Reply;
use crate::runtime::offload;
use bytes::Bytes;

/// Runs a command whose arity is valid. Returns `None` if it needs the general path. It has then changed nothing,
/// unless it is part of an inline run.
pub fn run(context: &mut CommandContext, call: DirectCall<'_>) -> Option<Reply> {
    let DirectCall { entry, arguments, .. } = call;
    if !is_direct(context, entry, arguments) {
        return None;
    }
    let mut lookups = Lookups::default();
    let reply = match reads_named_members(entry, arguments) {
        true => read_members(context, &call, &mut lookups)?,
        false if collection::edits_one_key(entry) => edit_members(context, &call)?,
        false => run_steps(context, &call, &mut lookups)?,
    };
    accesses::record(context.server, context.session, entry, [arguments]);
    call.tally.hits += lookups.hits;
    call.tally.misses += lookups.misses;
    call.tally.add(entry.number, &reply);
    Some(reply)
}

fn is_direct(
    CommandContext { server, session, .. }: &CommandContext,
    entry: &'static Entry,
    arguments: &[Bytes],
) -> bool {
    let command = entry.command;
    fast_path_switch::is_open()
        && (command.keys[0].is_some() || matches!(command.name, "time" | "publish" | "select" | "ping" | "echo"))
        && session.tracking.is_none()
        && !server.clients.is_watched()
        && !server.keyspace_events.concerns(entry)
        && upgrade::refusal(server, entry, arguments).is_none()
        && permission::refusal(entry, arguments, session, false, &mut None).is_none()
}

fn run_steps(context: &mut CommandContext, call: &DirectCall<'_>, lookups: &mut Lookups) -> Option<Reply> {
    let mut step = handler(call.entry)?(context, call.arguments);
    while let Step::Ask(mut operations, then) = step {
        let is_allowed = match call.is_inline {
            true => !may_take_long(context, call.entry, &operations),
            // Only an inline run can be rolled back, so other runs must not give up after a write.
            false => operations.len() == 1 && then.answers(),
        };
        let outcomes = is_allowed.then(|| run_operations(context, call, &mut operations, lookups))??;
        step = then.run(outcomes, context.now_ms);
    }
    match (step.is_deferred(), step) {
        (false, Step::Reply(reply)) => Some(reply),
        _ => None,
    }
}

fn run_operations(
    context: &CommandContext,
    call: &DirectCall<'_>,
    operations: &mut [Operation],
    lookups: &mut Lookups,
) -> Option<Outcomes> {
    let outcomes = call.transaction.try_run(&context.server.coordinator, operations, &context.session.read_budget)?;
    let outcomes = Outcomes::from_vec(outcomes);
    lookups.came(call.entry, call.arguments, &outcomes, context.now_ms);
    Some(outcomes)
}

/// Whether a command may process all of a large collection. Job queues call `XTRIM` for each job, to remove few entries.
fn may_take_long(context: &CommandContext, Entry { command, .. }: &Entry, operations: &[Operation]) -> bool {
    let is_short = (command.is(flag::FAST) && command.update.is_none())
        || command.multi_key.reads_excerpts()
        || matches!(command.name, "xtrim" | "lindex");
    let replica = context.server.coordinator.replica();
    let is_large =
        |Operation { key, .. }: &Operation| replica.has_index(key) && offload::is_large(0, replica.paged_bytes(key));
    !is_short && operations.iter().any(is_large)
}

/// Runs a command such as `HSET`, which needs none of the decisions that its handler makes.
fn edit_members(context: &CommandContext, call: &DirectCall<'_>) -> Option<Reply> {
    let (entry, arguments, session) = (call.entry, call.arguments, &*context.session);
    let request = collection::configured_request(context, entry, arguments, (entry.command.needs)(arguments));
    let mut operations = [context.operation(&arguments[1], Edit::kind(Work::Run(vec![request]))).ok()?];
    if call.is_inline && may_take_long(context, entry, &operations) {
        return None;
    }
    match call.transaction.try_run(&context.server.coordinator, &mut operations, &session.read_budget)?.pop()? {
        Outcome::Edited(edited) => Some(edited.result.into_replies().pop()?.map_or_else(Reply::Error, Reply::Encoded)),
        _ => None,
    }
}

fn reads_named_members(Entry { command, .. }: &Entry, arguments: &[Bytes]) -> bool {
    command.is(flag::READONLY)
        && command.evaluate.is_some()
        && !command.has_several_keys(arguments)
        && (command.needs)(arguments) == AccessPattern::Named
}

/// Runs a command such as `HGET`. Its handler would copy all members of a small collection out of the workspace.
fn read_members(context: &CommandContext, call: &DirectCall<'_>, lookups: &mut Lookups) -> Option<Reply> {
    let request = collection::request(call.entry, call.arguments, AccessPattern::Named, context.session.protocol);
    let mut operations = [context.operation(&call.arguments[1], OperationKind::Query(Box::new(request))).ok()?];
    let encoded = match run_operations(context, call, &mut operations, lookups)?.pop()? {
        Outcome::Edited(edited) => edited.result.into_replies().pop()?,
        Outcome::Got(object) => {
            let request = operations[0].kind.requests().first()?;
            collection::evaluate_request(request, &object.select(request, context.now_ms), context.now_ms).reply
        }
        _ => return None,
    };
    (!context.session.read_budget.is_over()).then(|| encoded.map_or_else(Reply::Error, Reply::Encoded))
}
