//! Checks whether the connection's user may run a request. A denial produces Redis's error and an entry in `ACL LOG`.
//!
//! Contract: a request is checked once, even if it is split into parts or retried. A command queued in a transaction is
//! checked again when the transaction runs.

use super::pending_reply::PendingReply;
use crate::command::Server;
use crate::command::acl::check::{Denied, check, refused_patterns};
use crate::command::acl::log::{Reason, Refused};
use crate::command::acl::refusals;
use crate::command::script::calls;
use crate::command::table::Entry;
use crate::resp::reply::Reply;
use crate::session::Session;
use bytes::Bytes;

/// Returns an error if the user may not run the request. `permitted` caches the result of the check.
pub fn refusal(
    entry: &'static Entry,
    arguments: &[Bytes],
    session: &Session,
    child: bool,
    permitted: &mut Option<Result<(), Denied>>,
) -> Option<Reply> {
    if session.user.is_unlimited() {
        return None;
    }
    let rules = session.user.rules();
    match permitted.get_or_insert_with(|| check(&rules, entry, arguments)) {
        Ok(()) => refused_patterns(&rules, entry, arguments),
        Err(denied) if session.is_script => Some(Reply::Error(calls::denial(*denied))),
        Err(denied) => Some(Reply::error(if child { changed_since(*denied) } else { denial_message(entry, *denied) })),
    }
}

fn denial_message(entry: &Entry, denied: Denied) -> String {
    match denied {
        Denied::Command => format!("NOPERM this user has no permissions to run the '{}' command", entry.name),
        Denied::Key(_) => "NOPERM this user has no permissions to access one of the keys used as arguments".to_owned(),
        Denied::Channel(_) => {
            "NOPERM this user has no permissions to access one of the channels used as arguments".to_owned()
        }
    }
}

/// The error for a command whose permission was revoked after it was queued.
fn changed_since(denied: Denied) -> String {
    let reason = match denied {
        Denied::Command => "no permission to execute the command or subcommand",
        Denied::Key(_) => "no permission to touch the specified keys",
        Denied::Channel(_) => "no permission to access one of the channels used as arguments",
    };
    format!(
        "NOPERM ACLs rules changed between the moment the transaction was accumulated and the EXEC call. This command is no longer \
         allowed for the following reason: {reason}"
    )
}

/// Records a denied request.
pub fn note(server: &Server, session: &Session, pending: &PendingReply, arguments: &[Bytes], denied: Denied) {
    let (reason, object) = match denied {
        Denied::Command => (Reason::Command, pending.found.map(|entry| entry.name.as_bytes()).unwrap_or_default()),
        Denied::Key(place) => (Reason::Key, &arguments[place][..]),
        Denied::Channel(place) => (Reason::Channel, &arguments[place][..]),
    };
    let context = match session.transaction.is_some() || pending.child {
        true => "multi",
        false if session.is_script => "lua",
        false => "toplevel",
    };
    let refused = Refused { reason, context, object: object.to_vec(), user: session.user.name.clone() };
    refusals::note(server, session, refused);
}
