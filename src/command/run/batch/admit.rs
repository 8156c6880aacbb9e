//! Admission checks that a request must pass before its handler runs, and the errors for rejected requests.
//!
//! # Contract
//! - The checks and their order match Redis: unknown command, wrong number of arguments, missing authentication,
//!   command not allowed in a transaction, and missing permission.
//! - A request's permissions are checked once, even if it is split into parts or retried. A command queued in a
//!   transaction is checked again when the transaction runs.
//! - A request that the upgrade gate refuses changes nothing. After `MULTI`, it is refused when it is queued, which
//!   discards the transaction. In a script, `redis.call` raises the error.

use super::pending_reply::PendingReply;
use crate::command::acl::check::{Denied, check, refused_patterns};
use crate::command::acl::log::{Reason, Refused};
use crate::command::acl::{refusals, unsupported};
use crate::command::arguments::wrong_number_of_arguments;
use crate::command::connection::pubsub;
use crate::command::handlers::{Handler, handler};
use crate::command::observe::monitor;
use crate::command::script::calls;
use crate::command::table::{self, Entry, Found, flag};
use crate::command::{Server, failure, text};
use crate::dynamo::message::operation::Failure;
use crate::resp::encode::Protocol;
use crate::resp::reply::Reply;
use crate::session::Session;
use bytes::Bytes;

/// The error for a client that has not logged in.
pub const NOT_AUTHENTICATED: &str = "NOAUTH Authentication required.";

/// The maximum number of argument bytes quoted in the error for an unknown command.
const SHOWN_BYTES: usize = 128;

/// Returns a request's handler, or the error with which Redis would reject it. A `child` of EXEC was admitted when it
/// was queued, so only its name, arity and permissions are checked again.
pub fn admit(
    found: Option<&'static Entry>,
    arguments: &[Bytes],
    session: &Session,
    child: bool,
    permitted: &mut Option<Result<(), Denied>>,
) -> Result<Handler, Reply> {
    let Some(entry) = found else { return Err(Reply::error(not_found(arguments))) };
    let handler = handler(entry).filter(|_| entry.command.takes(arguments.len()));
    let Some(handler) = handler else { return Err(wrong_number_of_arguments(&entry.name)) };
    if child {
        return permission_refusal(entry, arguments, session, child, permitted).map_or(Ok(handler), Err);
    }
    if !session.is_logged_in() && !entry.command.is(flag::NO_AUTH) {
        return Err(Reply::error(NOT_AUTHENTICATED));
    }
    if session.transaction.is_some() && entry.command.is(flag::NO_MULTI) {
        return Err(Reply::error("ERR Command not allowed inside a transaction"));
    }
    if let Some(refusal) = permission_refusal(entry, arguments, session, child, permitted) {
        return Err(refusal);
    }
    if session.is_subscribed() && session.protocol == Protocol::Resp2 && !pubsub::is_for_subscribers(&entry.name) {
        return Err(pubsub::not_for_subscribers(&entry.name));
    }
    if session.is_monitor && monitor::touches_keys(entry) {
        return Err(Reply::error(monitor::NO_KEYS));
    }
    Ok(handler)
}

/// Truncates an argument at its first NUL, as C's `printf` does.
fn printed(argument: &[u8]) -> &[u8] {
    argument.split(|byte| *byte == 0).next().unwrap_or_default()
}

/// The error for an unknown command or subcommand.
fn not_found(arguments: &[Bytes]) -> String {
    let first = |argument: &Bytes| text(printed(&argument[..argument.len().min(SHOWN_BYTES)])).into_owned();
    if let Found::NoSubcommand(container) = table::find(arguments) {
        let name = container.name.to_uppercase();
        return format!("ERR unknown subcommand '{}'. Try {name} HELP.", first(&arguments[1]));
    }
    let mut shown = String::new();
    for argument in &arguments[1..] {
        if shown.len() >= SHOWN_BYTES {
            break;
        }
        shown.push_str(&format!("'{}' ", text(printed(&argument[..argument.len().min(SHOWN_BYTES - shown.len())]))));
    }
    if let Some(feature) = unsupported::feature(&arguments[0]) {
        shown += &format!("(Dynamis does not support {feature}; nothing was changed; keep that data in Redis)");
    }
    format!("ERR unknown command '{}', with args beginning with: {shown}", first(&arguments[0]))
}

/// Returns an error if the user may not run the request. `permitted` caches the result of the check.
pub(super) fn permission_refusal(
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

/// Records a denied request in `ACL LOG`.
pub(super) fn log_denial(
    server: &Server,
    session: &Session,
    pending: &PendingReply,
    arguments: &[Bytes],
    denied: Denied,
) {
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

/// The *upgrade gate*: until the upgrade is confirmed, it refuses the requests that the previous release could not
/// evaluate or store. The rows of the command table say which requests those are.
#[inline]
pub(super) fn upgrade_refusal(server: &Server, Entry { command, .. }: &Entry, arguments: &[Bytes]) -> Option<Reply> {
    let (level, _) = command.needs_level.filter(|(_, is_new)| command.takes(arguments.len()) && is_new(arguments))?;
    let membership = server.coordinator.membership();
    (!membership.all_support(level)).then(|| match membership.node_below(level) {
        Some(node) => failure::reply(Failure::OutdatedNode(node)),
        None => Reply::error("ERR this command needs a confirmed upgrade; nothing was changed; run DYN.CONFIRMUPGRADE"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::arguments::target::test_support::{arguments, error_line, session};
    use crate::session::user::{Rules, User};
    use std::sync::Arc;

    fn refusal(text: &str, authenticated: bool) -> String {
        refusal_to(&session(authenticated), text)
    }

    fn refusal_to(session: &Session, text: &str) -> String {
        let arguments = arguments(text);
        let found = table::find(&arguments).entry();
        admit(found, &arguments, session, false, &mut None).err().map(error_line).unwrap_or_default()
    }

    #[test]
    fn rejections_match_redis() {
        assert_eq!(refusal("foo a b", true), "ERR unknown command 'foo', with args beginning with: 'a' 'b' ");
        for (name, feature) in [("FT.SEARCH", "search"), ("ts.add", "time series"), ("VADD", "vector sets")] {
            let start = format!("ERR unknown command '{name}', with args beginning with: ");
            assert!(refusal(name, true).starts_with(&format!("{start}(Dynamis does not support {feature};")));
        }
        assert_eq!(refusal("FOO", true), "ERR unknown command 'FOO', with args beginning with: ");
        assert_eq!(refusal("client foo", true), "ERR unknown subcommand 'foo'. Try CLIENT HELP.");
        assert_eq!(
            refusal("CLIENT MAINT_NOTIFICATIONS ON", true),
            "ERR unknown subcommand 'MAINT_NOTIFICATIONS'. Try CLIENT HELP."
        );
        assert_eq!(refusal("GET", true), "ERR wrong number of arguments for 'get' command");
        assert_eq!(refusal("get a b", true), "ERR wrong number of arguments for 'get' command");
        assert_eq!(refusal("CLIENT", true), "ERR wrong number of arguments for 'client' command");
        assert_eq!(refusal("CLIENT setname", true), "ERR wrong number of arguments for 'client|setname' command");
        assert_eq!(refusal("get a", true), "");
    }

    #[test]
    fn long_arguments_are_cut_where_redis_cuts_them() {
        let long = "a".repeat(200);
        let expected = format!("ERR unknown command 'foo', with args beginning with: '{}' ", "a".repeat(128));
        assert_eq!(refusal(&format!("foo {long} b"), true), expected);
    }

    #[test]
    fn resp2_subscribers_cannot_run_ordinary_commands() {
        let mut session = session(true);
        session.subscriptions = [0, 0, 1];
        let context = "only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context";
        assert_eq!(refusal_to(&session, "GET a"), format!("ERR Can't execute 'get': {context}"));
        assert_eq!(refusal_to(&session, "client ID"), format!("ERR Can't execute 'client|id': {context}"));
        assert_eq!(refusal_to(&session, "get"), "ERR wrong number of arguments for 'get' command");
        for allowed in ["ping", "SUBSCRIBE a", "punsubscribe", "ssubscribe a", "quit", "reset"] {
            assert_eq!(refusal_to(&session, allowed), "", "{allowed}");
        }
        session.protocol = Protocol::Resp3;
        assert_eq!(refusal_to(&session, "get a"), "");
    }

    #[test]
    fn commands_without_permission_are_rejected() {
        let mut session = session(true);
        let mut rules = Rules::everything();
        rules.selectors[0].keys = Some(Vec::new());
        session.become_user(Arc::new(User::new("a", rules)), true);
        assert_eq!(refusal_to(&session, "ping"), "");
        assert_eq!(
            refusal_to(&session, "get a"),
            "NOPERM this user has no permissions to access one of the keys used as arguments"
        );
        assert_eq!(refusal_to(&session, "get"), "ERR wrong number of arguments for 'get' command");
    }

    #[test]
    fn unauthenticated_clients_may_only_log_in_or_quit() {
        assert_eq!(refusal("get a", false), "NOAUTH Authentication required.");
        assert_eq!(refusal("get", false), "ERR wrong number of arguments for 'get' command");
        for open in ["auth x", "hello", "hello 3", "quit", "reset"] {
            assert_eq!(refusal(open, false), "", "{open}");
        }
    }
}
