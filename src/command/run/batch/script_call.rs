//! Runs a command of a script or an `EXEC` synchronously on its transaction's workspace, without a scheduler.
//!
//! Contract: replies and statistics are the same as on the general path. That path runs every command that would have
//! to wait, is denied, or is observed by a monitor, keyspace events or client tracking.

use super::accesses;
use super::admit::{permission_refusal, upgrade_refusal};
use super::count::Lookups;
use crate::command::handlers::handler;
use crate::command::step::{Outcomes, Step};
use crate::command::table::{Entry, flag};
use crate::command::{CommandContext, DirectCall};
use crate::coordinator::request::switch;
use crate::coordinator::transaction::open::Open;
use crate::dynamo::message::operation::Operation;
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
    let reply = run_steps(context, (entry, arguments), (call.transaction, call.is_inline), &mut lookups)?;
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
    switch::is_open()
        && (command.keys[0].is_some() || matches!(command.name, "time" | "publish" | "select" | "ping" | "echo"))
        && session.tracking.is_none()
        && !server.clients.is_watched()
        && !server.keyspace_events.concerns(entry)
        && upgrade_refusal(server, entry, arguments).is_none()
        && permission_refusal(entry, arguments, session, false, &mut None).is_none()
}

/// Runs an admitted command. With `is_inline`, the caller rolls the transaction back if this returns `None`.
pub(super) fn run_steps(
    context: &mut CommandContext,
    (entry, arguments): (&'static Entry, &[Bytes]),
    (transaction, is_inline): (&Open, bool),
    lookups: &mut Lookups,
) -> Option<Reply> {
    let mut step = handler(entry)?(context, arguments);
    while let Step::Ask(mut operations, then) = step {
        let is_allowed = match is_inline {
            true => !may_take_long(context, entry, &operations),
            // Only an inline run can be rolled back, so other runs must not give up after a write.
            false => operations.len() == 1 && then.answers(),
        };
        let (coordinator, read_budget) = (&context.server.coordinator, &context.session.read_budget);
        let outcomes =
            Outcomes::from_vec(is_allowed.then(|| transaction.try_run(coordinator, &mut operations, read_budget))??);
        lookups.came(entry, arguments, &outcomes, context.now_ms);
        step = then.run(outcomes, context.now_ms);
    }
    match (step.is_deferred(), step) {
        (false, Step::Reply(reply)) => Some(reply),
        _ => None,
    }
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
