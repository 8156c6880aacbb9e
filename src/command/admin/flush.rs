//! `FLUSHDB` and `FLUSHALL`: delete everything written so far, on every node.
//!
//! # Contract
//! - `OK` means that every reachable node has saved the flush. None of them returns, counts or accepts data that was
//!   acknowledged before it. It needs a majority of every partition's home nodes, unless the database
//!   is best-effort. A `DYN.SET` that only an unreachable node has accepted survives.
//! - Inside `MULTI`, a flush takes effect together with the other commands, or not at all.
//! - A flush always covers a whole database. A cluster client sends it to every master, and each of them flushes the
//!   whole database. Data acknowledged before the client began is gone after the first flush, and data written in the
//!   meantime may be removed by a later one.
//! - Each node reclaims its own disk space in the background. With `SYNC`, the reply waits until this node has
//!   finished. With `ASYNC` or no option, it does not wait.
//! - An error that begins with `NOQUORUM` means that the flush applies on this node and will reach the others. Any
//!   other error means that nothing changed.

use crate::command::arguments::{is, syntax_error};
use crate::command::step::Step;
use crate::command::{CommandContext, failure};
use crate::resp::reply::Reply;
use crate::session::PortKind;
use bytes::Bytes;

/// `FLUSHDB [ASYNC|SYNC]`: the session's database.
pub fn flushdb(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    flush(context, arguments, 1 << context.session.stored())
}

/// `FLUSHALL [ASYNC|SYNC]`: flushes all databases, or the only database of the cluster view.
pub fn flushall(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    match context.session.port_kind {
        PortKind::Plain => flush(context, arguments, u16::MAX),
        PortKind::ClusterView => flush(context, arguments, 1 << context.session.stored()),
    }
}

fn flush(context: &mut CommandContext, arguments: &[Bytes], databases: u16) -> Result<Step, Reply> {
    let waits = waits_for_reclaim(&arguments[1..])?;
    let flushed = context.server.coordinator.clone().flush(context.session.caller.clone(), databases, waits);
    Ok(Step::Wait(Box::pin(async move { failure::of_reset(flushed.await, "flush", "flushed") })))
}

/// Whether the reply must wait until the disk space is reclaimed.
fn waits_for_reclaim(arguments: &[Bytes]) -> Result<bool, Reply> {
    match arguments {
        [] => Ok(false),
        [argument] if is(argument, "ASYNC") => Ok(false),
        [argument] if is(argument, "SYNC") => Ok(true),
        _ => Err(syntax_error()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::arguments::target::test_support::arguments;

    #[test]
    fn only_sync_waits_and_anything_else_is_a_syntax_error() {
        assert_eq!(
            [Ok(false), Ok(true), Ok(false)],
            ["async", "Sync", "ASYNC"].map(|argument| waits_for_reclaim(&arguments(argument)))
        );
        assert_eq!(waits_for_reclaim(&[]), Ok(false));
        for text in ["now", "sync async", "async async"] {
            assert_eq!(waits_for_reclaim(&arguments(text)), Err(syntax_error()), "{text}");
        }
    }
}
