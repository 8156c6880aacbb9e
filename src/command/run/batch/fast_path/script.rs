//! The fast path for a read buffer that holds one script, on a single node.

use crate::command::run::batch::reply_memory::ReplyMemory;
use crate::command::table::Entry;
use crate::command::{Server, script};
use crate::domain::allowance::Claim;
use crate::resp::reply::Reply;
use crate::resp::request::Request;
use crate::session::Session;
use std::sync::Arc;

/// Returns the script's reply and the memory of that reply, or `None` if the script has not run.
pub async fn run(server: &Arc<Server>, session: &Session, entry: &Entry, request: &Request) -> Option<(Reply, Claim)> {
    let mut reply = script::run_combined(server, session, entry, &request.arguments).await?;
    let mut memory = ReplyMemory::default();
    memory.was_waited_for = true;
    let claim = memory.count(&session.read_budget, entry, false, &mut reply);
    Some((reply, claim))
}
