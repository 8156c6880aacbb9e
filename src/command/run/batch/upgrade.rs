//! The upgrade gate: refuses the requests that the previous release could not evaluate or store, until every node runs
//! this release. The rows of the command table say which requests those are.
//!
//! Contract: a refused request changes nothing. After `MULTI`, it is refused when it is queued, which discards the
//! transaction. In a script, `redis.call` raises the error.

use crate::command::table::Entry;
use crate::command::{Server, failure};
use crate::dynamo::message::operation::Failure;
use crate::resp::reply::Reply;
use bytes::Bytes;

/// Whether some requests of a command may be refused. They must then take the general path.
#[inline]
pub(super) fn concerns(server: &Server, entry: &Entry) -> bool {
    entry.command.needs_upgrade.is_some() && server.coordinator.membership().may_be_upgrading()
}

/// The error for a request that has to wait for the end of the upgrade.
pub(super) fn refusal(server: &Server, Entry { command, .. }: &Entry, arguments: &[Bytes]) -> Option<Reply> {
    command.needs_upgrade.filter(|is_new| command.takes(arguments.len()) && is_new(arguments))?;
    Some(failure::reply(Failure::OutdatedNode(server.coordinator.membership().node_awaiting_upgrade()?)))
}
