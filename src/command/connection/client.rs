//! `CLIENT`: lists, names, pauses and kills connections.
//!
//! # Contract
//! - `KILL` accepts any combination of Redis's filters, and acts only on this node's clients.
//! - `UNBLOCK` releases a client that is in a blocking command, but a paused client must wait until the [`pause`] ends.

pub mod line;
pub mod pause;
pub mod tracking;

use super::{BAD_NAME, is_printable};
use crate::command::arguments::{integer, is, parse_integer, syntax_error, wrong_subcommand};
use crate::command::step::Step;
use crate::command::{CommandContext, done, text};
use crate::config::ClientListScope;
use crate::dynamo::message::status::{ListedClient, StatusRequest};
use crate::membership::view::Node;
use crate::resp::reply::Reply;
use crate::session::Replies;
use crate::session::client::{Client, Facts, Unblock};
use crate::session::clients::Clients;
use crate::session::user::User;
use bytes::Bytes;
use line::describe;
use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// `CLIENT ID`
pub fn id(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    done(Reply::Integer(context.session.client.id as i64))
}

/// `CLIENT GETNAME`
pub fn getname(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    let name = context.session.client.facts.lock().name.clone();
    done(if name.is_empty() { Reply::Null } else { Reply::Bulk(name) })
}

/// `CLIENT SETNAME name`
pub fn setname(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    if !is_printable(&arguments[2]) {
        return done(Reply::error(BAD_NAME));
    }
    context.session.client.facts.lock().name = Bytes::copy_from_slice(&arguments[2]);
    done(Reply::Ok)
}

/// `CLIENT SETINFO LIB-NAME|LIB-VER value`
pub fn setinfo(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let field: fn(&mut Facts) -> &mut Bytes = match &arguments[2] {
        attribute if is(attribute, "LIB-NAME") => |facts| &mut facts.library_name,
        attribute if is(attribute, "LIB-VER") => |facts| &mut facts.library_version,
        other => return done(Reply::error(format!("ERR Unrecognized option '{}'", text(other)))),
    };
    if !is_printable(&arguments[3]) {
        let attribute = text(&arguments[2]).to_lowercase();
        return done(Reply::error(format!("ERR {attribute} cannot contain spaces, newlines or special characters.")));
    }
    *field(&mut context.session.client.facts.lock()) = Bytes::copy_from_slice(&arguments[3]);
    done(Reply::Ok)
}

/// `CLIENT NO-EVICT ON|OFF`
pub fn no_evict(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    context.session.client.no_evict.store(on_or_off(&arguments[2]).ok_or_else(syntax_error)?, Relaxed);
    Ok(done(Reply::Ok))
}

/// `CLIENT NO-TOUCH ON|OFF`
pub fn no_touch(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    context.session.client.no_touch.store(on_or_off(&arguments[2]).ok_or_else(syntax_error)?, Relaxed);
    Ok(done(Reply::Ok))
}

fn on_or_off(argument: &[u8]) -> Option<bool> {
    if is(argument, "ON") { Some(true) } else { is(argument, "OFF").then_some(false) }
}

/// `CLIENT REPLY ON|OFF|SKIP`
pub fn reply(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let session = &mut *context.session;
    if is(&arguments[2], "ON") {
        session.replies = Replies::On;
        session.muted = false;
        session.answered_anyway = true;
    } else if is(&arguments[2], "OFF") {
        session.replies = Replies::Off;
        session.muted = true;
    } else if is(&arguments[2], "SKIP") {
        if session.replies != Replies::Off {
            session.replies = Replies::SkipNext;
        }
        session.muted = true;
    } else {
        return done(syntax_error());
    }
    done(Reply::Ok)
}

/// `CLIENT INFO`
pub fn info(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    done(Reply::Verbatim(describe(&context.session.client)))
}

/// `CLIENT LIST [TYPE type] [ID id …]`
pub fn list(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let mut wanted = context.server.clients.all();
    let is_cluster = context.server.config.load().client_list_scope == ClientListScope::Cluster;
    match &arguments[2..] {
        [] if is_cluster => return Ok(list_cluster(context, |_| true)),
        [] => {}
        [option, kind] if is(option, "TYPE") => {
            let kind = Type::read(kind)?;
            if is_cluster {
                return Ok(list_cluster(context, move |client| kind == Type::of(client.is_subscribed)));
            }
            wanted.retain(|client| kind == Type::of(client.is_subscribed()));
        }
        [option, ids @ ..] if is(option, "ID") && !ids.is_empty() => {
            let ids: Option<Vec<i64>> = ids.iter().map(|id| parse_integer(id)).collect();
            let ids = ids.ok_or_else(|| Reply::error("ERR Invalid client ID"))?;
            if is_cluster {
                let ids: HashSet<i64> = ids.into_iter().collect();
                return Ok(list_cluster(context, move |client| ids.contains(&(client.id as i64))));
            }
            let all = std::mem::take(&mut wanted);
            let named = |id: i64| all.iter().find(|client| client.id as i64 == id).cloned();
            wanted = ids.into_iter().filter_map(named).collect();
        }
        _ => return Err(syntax_error()),
    }
    // Limit the reply's memory, because the request can repeat the ID of a client with a long name many times.
    let (mut meter, mut lines) = (context.allowance().meter(), String::new());
    for line in wanted.iter().map(|client| describe(client)) {
        meter.add(line.len())?;
        lines.push_str(&line);
    }
    Ok(done(Reply::Verbatim(lines)))
}

/// Redis's types of clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Type {
    /// A client without subscriptions, including one that runs `MONITOR`.
    Normal,
    /// Has subscriptions.
    Pubsub,
    /// Redis's master and replica types, which match no client in Dynamis.
    Replication,
}

impl Type {
    fn read(kind: &[u8]) -> Result<Type, Reply> {
        match kind {
            kind if is(kind, "NORMAL") => Ok(Type::Normal),
            kind if is(kind, "PUBSUB") => Ok(Type::Pubsub),
            kind if ["MASTER", "SLAVE", "REPLICA"].iter().any(|other| is(kind, other)) => Ok(Type::Replication),
            other => Err(Reply::error(format!("ERR Unknown client type '{}'", text(other)))),
        }
    }

    fn of(is_subscribed: bool) -> Type {
        if is_subscribed { Type::Pubsub } else { Type::Normal }
    }
}

/// Selects the clients that `CLIENT KILL` disconnects.
#[derive(Debug, Default)]
struct Filter {
    id: Option<u64>,
    address: Option<String>,
    local_address: Option<String>,
    kind: Option<Type>,
    user: Option<Arc<User>>,
    keep_me: bool,
    oldest_s: Option<u64>,
}

impl Filter {
    /// Parses the filters. `user` looks up a user by name.
    fn read(options: &[Bytes], user: impl Fn(&str) -> Option<Arc<User>>) -> Result<Filter, Reply> {
        let mut filter = Filter { keep_me: true, ..Filter::default() };
        for pair in options.chunks(2) {
            let [name, value] = pair else { return Err(syntax_error()) };
            match name {
                name if is(name, "ID") => filter.id = Some(positive(value, "client-id")?),
                name if is(name, "TYPE") => filter.kind = Some(Type::read(value)?),
                name if is(name, "USER") => {
                    let unknown = || Reply::error(format!("ERR No such user '{}'", text(value)));
                    filter.user = Some(user(&text(value)).ok_or_else(unknown)?);
                }
                name if is(name, "ADDR") => filter.address = Some(text(value).into_owned()),
                name if is(name, "LADDR") => filter.local_address = Some(text(value).into_owned()),
                name if is(name, "SKIPME") && is(value, "YES") => filter.keep_me = true,
                name if is(name, "SKIPME") && is(value, "NO") => filter.keep_me = false,
                name if is(name, "MAXAGE") => filter.oldest_s = Some(positive(value, "maxage")?),
                _ => return Err(syntax_error()),
            }
        }
        Ok(filter)
    }

    fn matches(&self, client: &Client, me: u64) -> bool {
        let spared = self.keep_me && client.id == me;
        !spared
            && self.kind.is_none_or(|kind| kind == Type::of(client.is_subscribed()))
            && self.id.is_none_or(|id| client.id == id)
            && self.user.as_ref().is_none_or(|user| Arc::ptr_eq(&client.user.load(), user))
            && self.address.as_ref().is_none_or(|address| client.address == *address)
            && self.local_address.as_ref().is_none_or(|address| client.local_address == *address)
            && self.oldest_s.is_none_or(|age| client.age_s() >= age)
    }
}

fn positive(argument: &[u8], name: &str) -> Result<u64, Reply> {
    match parse_integer(argument) {
        Some(number) if number > 0 => Ok(number as u64),
        _ => Err(Reply::error(format!("ERR {name} should be greater than 0"))),
    }
}

/// `CLIENT KILL addr` or `CLIENT KILL filter value …`
pub fn kill(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let (filter, old_form) = match &arguments[2..] {
        [address] => (Filter { address: Some(text(address).into_owned()), ..Filter::default() }, true),
        options => (Filter::read(options, |name| context.server.users.get(name))?, false),
    };
    let me = context.session.client.id;
    let mut killed = 0;
    for client in context.server.clients.all() {
        if !filter.matches(&client, me) {
            continue;
        }
        killed += 1;
        if client.id == me {
            context.session.closing = true;
        } else {
            client.kill();
        }
    }
    match (old_form, killed) {
        (true, 0) => Err(Reply::error("ERR No such client")),
        (true, _) => Ok(done(Reply::Ok)),
        (false, killed) => Ok(done(Reply::Integer(killed))),
    }
}

/// The reply to `CLIENT HELP`.
pub const HELP: &str = "\
CLIENT <subcommand> [<arg> [value] [opt] ...]. Subcommands are:
CACHING (YES|NO)
    Control tracking for the next command.
CAPA <capability> [<capability> ...]
    Declare the client's capabilities. None of them has an effect.
GETNAME
    Return this connection's name.
GETREDIR
    Return the ID of the connection that receives invalidation messages, 0 for this one, or -1.
ID
    Return this connection's ID.
INFO
    Describe this connection.
KILL <ip:port>
    Close the connection from that address.
KILL <option> <value> [<option> <value> ...]
    Close connections: ID, TYPE, USER, ADDR, LADDR, SKIPME (yes|no), MAXAGE.
LIST [TYPE (NORMAL|MASTER|REPLICA|PUBSUB)] [ID <id> ...]
    Describe connections.
NO-EVICT (ON|OFF)
    Protect this connection from eviction when clients use too much memory.
NO-TOUCH (ON|OFF)
    Set whether this connection's reads count as key accesses.
PAUSE <milliseconds> [WRITE|ALL]
    Suspend all commands, or only the writes, on all nodes.
REPLY (ON|OFF|SKIP)
    Control which replies are sent to this connection.
SETINFO (LIB-NAME|LIB-VER) <value>
    Set the name or version of this connection's client library.
SETNAME <name>
    Name this connection.
TRACKING (ON|OFF) [<option> ...]
    Control key tracking for client-side caching.
TRACKINGINFO
    Return this connection's tracking status.
UNBLOCK <client-id> [TIMEOUT|ERROR]
    Unblock a connection that is waiting in a blocking command.
UNPAUSE
    End the pause.";

/// The maximum size of one node's lines, which is enough for about 50,000 clients.
const NODE_BYTES_MAX: usize = 16 << 20;

const TOO_LARGE: &str =
    "ERR the client list of one node exceeds 16 MiB; set client-list-scope to node, and ask each node";

/// `CLIENT LIST` with `client-list-scope cluster`. It omits the nodes that do not respond within the request timeout.
fn list_cluster(context: &CommandContext, is_wanted: impl Fn(&ListedClient) -> bool + Send + 'static) -> Step {
    let coordinator = context.server.coordinator.clone();
    Step::Wait(Box::pin(async move {
        let view = coordinator.view();
        let mut nodes: Vec<&Node> = view.nodes.iter().collect();
        nodes.retain(|node| node.link.as_ref().map_or(node.id == view.own().id, |link| link.is_up()));
        let mut lines = String::new();
        for response in coordinator.inquiries.ask_status(&nodes, StatusRequest::Clients).await.into_iter().flatten() {
            let Ok(clients) = postcard::from_bytes::<Option<Vec<ListedClient>>>(&response) else { continue };
            let Some(clients) = clients else { return Reply::error(TOO_LARGE) };
            lines.extend(clients.into_iter().filter(&is_wanted).map(|client| client.line));
        }
        Reply::Verbatim(lines)
    }))
}

/// Builds this node's response to [`StatusRequest::Clients`].
pub fn serve_list(clients: &Clients) -> Vec<u8> {
    let mut bytes = 0;
    let listed = clients.all().into_iter().map(|client| {
        let line = describe(&client);
        bytes += line.len();
        (bytes <= NODE_BYTES_MAX).then(|| ListedClient { id: client.id, is_subscribed: client.is_subscribed(), line })
    });
    postcard::to_allocvec(&listed.collect::<Option<Vec<_>>>()).unwrap_or_default()
}

/// `CLIENT UNBLOCK client-id [TIMEOUT|ERROR]`
pub fn unblock(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let (id, how) = read_unblock(&arguments[2..])?;
    let client = context.server.clients.all().into_iter().find(|client| client.id as i64 == id);
    Ok(done(Reply::Integer(i64::from(client.is_some_and(|client| client.unblock(how))))))
}

fn read_unblock(arguments: &[Bytes]) -> Result<(i64, Unblock), Reply> {
    let how = match arguments {
        [_] => Unblock::TimedOut,
        [_, reason] if is(reason, "TIMEOUT") => Unblock::TimedOut,
        [_, reason] if is(reason, "ERROR") => Unblock::WithError,
        [_, _] => return Err(Reply::error("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR")),
        _ => return Err(wrong_subcommand("CLIENT", b"UNBLOCK")),
    };
    Ok((integer(&arguments[0])?, how))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::arguments::target::test_support::arguments;

    #[test]
    fn all_filters_must_match_and_the_caller_is_skipped_by_default() {
        let user = |name: &str| (name == "default").then(|| User::anybody(true));
        let clients = Clients::new();
        let a = clients.enter(9, "h:1".into(), "l:9".into(), 4).unwrap();
        let b = clients.enter(9, "h:2".into(), "l:9".into(), 5).unwrap();
        let matches = |text: &str| {
            let filter = Filter::read(&arguments(text), user).unwrap();
            (filter.matches(&a, a.id), filter.matches(&b, a.id))
        };
        assert_eq!(matches("laddr l:9"), (false, true));
        assert_eq!(matches("LADDR l:9 SKIPME no"), (true, true));
        assert_eq!(matches("laddr l:9 addr h:1 skipme no"), (true, false));
        assert_eq!(matches("type pubsub skipme no"), (false, false));
        assert_eq!(matches("id 2 user default"), (false, true));
        assert_eq!(matches("maxage 1000"), (false, false));
        let refused = |text: &str| Filter::read(&arguments(text), user).unwrap_err();
        assert_eq!(refused("id 0"), Reply::error("ERR client-id should be greater than 0"));
        assert_eq!(refused("type x"), Reply::error("ERR Unknown client type 'x'"));
        assert_eq!(refused("user xx"), Reply::error("ERR No such user 'xx'"));
        assert_eq!(refused("id"), syntax_error());
    }

    #[test]
    fn client_line_has_the_same_fields_as_in_redis() {
        let client = Clients::new().enter(9, "h:1".into(), "l:9".into(), 4).unwrap();
        client.facts.lock().name = "x".into();
        let line = describe(&client);
        assert!(line.starts_with("id=1 addr=h:1 laddr=l:9 fd=4 name=x age=0 idle=0 flags=N db=0 sub=0 "), "{line}");
        assert!(line.ends_with(" cmd=NULL user=default redir=-1 resp=2 lib-name= lib-ver=\n"), "{line}");
    }

    #[test]
    fn client_ids_must_be_integers() {
        assert!(positive(b"1.5", "x").is_err());
        assert_eq!(positive(b"3", "x"), Ok(3));
    }

    #[test]
    fn unblock_arguments_are_parsed_as_in_redis() {
        assert_eq!(read_unblock(&arguments("7")), Ok((7, Unblock::TimedOut)));
        assert_eq!(read_unblock(&arguments("7 Error")), Ok((7, Unblock::WithError)));
        assert_eq!(read_unblock(&arguments("x")), Err(Reply::error("ERR value is not an integer or out of range")));
        let reason = "ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR";
        assert_eq!(read_unblock(&arguments("x foo")), Err(Reply::error(reason)));
    }
}
