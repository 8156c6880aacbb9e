//! The upgrade gate: refuses the requests that the previous release could not evaluate or store, until the upgrade is
//! confirmed. The rows of the command table say which requests those are.
//!
//! Contract: a refused request changes nothing. After `MULTI`, it is refused when it is queued, which discards the
//! transaction. In a script, `redis.call` raises the error.

use crate::command::table::Entry;
use crate::command::{Server, failure};
use crate::dynamo::message::operation::Failure;
use crate::resp::reply::Reply;
use bytes::Bytes;

/// The error for a request that has to wait for the end of the upgrade.
#[inline]
pub(super) fn refusal(server: &Server, Entry { command, .. }: &Entry, arguments: &[Bytes]) -> Option<Reply> {
    let (level, _) = command.needs_level.filter(|(_, is_new)| command.takes(arguments.len()) && is_new(arguments))?;
    let membership = server.coordinator.membership();
    (!membership.all_support(level)).then(|| match membership.node_below(level) {
        Some(node) => failure::reply(Failure::OutdatedNode(node)),
        None => Reply::error("ERR this command needs a confirmed upgrade; nothing was changed; run DYN.CONFIRMUPGRADE"),
    })
}
