//! Connection commands: `PING`, `ECHO`, `HELLO`, `AUTH`, `SELECT`, `QUIT` and `RESET`.
//!
//! Contract: error texts match Redis. Checking a wrong password takes as long as checking the right one. A rejected
//! `HELLO` changes nothing, except that, as in Redis, an authentication earlier in the same command stays in effect.

pub mod pubsub;
pub mod client;
pub mod wait;
pub mod transaction;

use super::acl::log::{Reason, Refused};
use super::acl::refusals;
use super::acl::users::Users;
use super::arguments::{database, integer, is, parse_integer, syntax_error, wrong_number_of_arguments};
use super::step::Step;
use super::{CommandContext, REDIS_VERSION, done, text};
use crate::resp::encode::Protocol;
use crate::resp::reply::Reply;
use crate::session::user::DEFAULT_USER;
use crate::session::{PortKind, Session};
use bytes::Bytes;

const NO_PASSWORD: &str = "ERR AUTH <password> called without any password configured for the default user. Are you sure \
                           your configuration is correct?";
const WRONG_PASSWORD: &str = "WRONGPASS invalid username-password pair or user is disabled.";
const HELLO_UNAUTHENTICATED: &str = "NOAUTH HELLO must be called with the client already authenticated, otherwise the \
                                     HELLO AUTH <user> <pass> option can be used to authenticate the client and select the RESP protocol version at the same time";
/// The error for a client name that contains a space or control character.
pub const BAD_NAME: &str = "ERR Client names cannot contain spaces, newlines or special characters.";

/// `PING [message]`
pub fn ping(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    if context.session.is_subscribed() && context.session.protocol == Protocol::Resp2 {
        return done(pubsub::ping(arguments));
    }
    done(match arguments {
        [_] => Reply::Simple("PONG"),
        [_, message] => Reply::Bulk(message.clone()),
        _ => wrong_number_of_arguments("ping"),
    })
}

/// `ECHO message`
pub fn echo(_context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    done(Reply::Bulk(arguments[1].clone()))
}

/// `SELECT index`
pub fn select(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let elsewhere = |index: i64| index != 0 && i32::try_from(index).is_ok();
    if context.session.port_kind == PortKind::ClusterView && integer(&arguments[1]).is_ok_and(elsewhere) {
        return Err(Reply::error("ERR SELECT is not allowed in cluster mode"));
    }
    context.session.scope.database = database(&arguments[1])?;
    Ok(done(Reply::Ok))
}

/// `READONLY`: any owner of a key may serve this connection's reads, even after the key's master has returned.
pub fn readonly(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    context.session.cluster_session.reads_anywhere = true;
    done(Reply::Ok)
}

/// `READWRITE`: undoes READONLY.
pub fn readwrite(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    context.session.cluster_session.reads_anywhere = false;
    done(Reply::Ok)
}

/// `QUIT`
pub fn quit(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    context.session.closing = true;
    context.session.client.has_quit.store(true, std::sync::atomic::Ordering::Relaxed);
    done(Reply::Ok)
}

/// `RESET`
pub fn reset(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    context.session.reset(context.server.users.default());
    done(Reply::Simple("RESET"))
}

/// `AUTH [username] password`
pub fn auth(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let users = &context.server.users;
    done(match log_in(context.session, &arguments[1..], users) {
        Ok(()) => Reply::Ok,
        Err(refusal) => refusal_reply(context, &arguments[0], refusal),
    })
}

/// `HELLO [protover [AUTH username password] [SETNAME clientname]]`
pub fn hello(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let users = &context.server.users;
    let mode = if context.session.port_kind == PortKind::ClusterView { "cluster" } else { "standalone" };
    done(match greet(context.session, &arguments[1..], users) {
        Ok(()) => properties(context.session, mode, Some("master")),
        Err(refusal) => refusal_reply(context, &arguments[0], refusal),
    })
}

/// `AUTH` on the Sentinel port, which has its own `users`.
pub fn sentinel_auth(session: &mut Session, arguments: &[Bytes], users: &Users) -> Reply {
    log_in(session, &arguments[1..], users).map_or_else(Refusal::into_reply, |()| Reply::Ok)
}

/// `HELLO` on the Sentinel port, which has its own `users`.
pub fn sentinel_hello(session: &mut Session, arguments: &[Bytes], users: &Users) -> Reply {
    greet(session, &arguments[1..], users).map_or_else(Refusal::into_reply, |()| properties(session, "sentinel", None))
}

/// Why AUTH or HELLO is refused.
#[derive(Debug, PartialEq)]
enum Refusal {
    /// Anything but a wrong password.
    Other(Reply),
    /// There is no user with this name and password.
    Password(Bytes),
}

impl Refusal {
    fn into_reply(self) -> Reply {
        if let Refusal::Other(reply) = self { reply } else { Reply::error(WRONG_PASSWORD) }
    }
}

impl From<Reply> for Refusal {
    fn from(reply: Reply) -> Refusal {
        Refusal::Other(reply)
    }
}

/// The reply to a refusal. A wrong password is also recorded in ACL LOG.
fn refusal_reply(context: &CommandContext, command: &Bytes, refusal: Refusal) -> Reply {
    if let Refusal::Password(name) = &refusal {
        let refused = Refused {
            reason: Reason::Auth,
            context: if context.session.transaction.is_some() { "multi" } else { "toplevel" },
            object: command.to_vec(),
            user: text(name).into_owned(),
        };
        refusals::note(context.server, context.session, refused);
    }
    refusal.into_reply()
}

/// Logs in with `[username] password`.
fn log_in(session: &mut Session, arguments: &[Bytes], users: &Users) -> Result<(), Refusal> {
    let (name, password) = match arguments {
        [_] if users.default().rules().any_password => return Err(Reply::error(NO_PASSWORD).into()),
        [password] => (Bytes::from_static(DEFAULT_USER.as_bytes()), password),
        [name, password] => (name.clone(), password),
        _ => return Err(syntax_error().into()),
    };
    let Some(user) = users.log_in(&name, password) else { return Err(Refusal::Password(name)) };
    session.become_user(user, true);
    if !users.has(&session.user) {
        // The user was deleted after the password check, and that deletion may have missed this connection.
        session.client.kill();
    }
    Ok(())
}

fn greet(session: &mut Session, arguments: &[Bytes], users: &Users) -> Result<(), Refusal> {
    let protocol = match arguments.first().map(|version| parse_integer(version)) {
        None => None,
        Some(None) => return Err(Reply::error("ERR Protocol version is not an integer or out of range").into()),
        Some(Some(2)) => Some(Protocol::Resp2),
        Some(Some(3)) => Some(Protocol::Resp3),
        Some(Some(_)) => return Err(Reply::error("NOPROTO unsupported protocol version").into()),
    };
    let (mut login, mut name, mut options) = (None, None, arguments.get(1..).unwrap_or_default());
    while let [option, values @ ..] = options {
        match values {
            [_, _, rest @ ..] if is(option, "AUTH") => (login, options) = (Some(&values[..2]), rest),
            [given, rest @ ..] if is(option, "SETNAME") && is_printable(given) => (name, options) = (Some(given), rest),
            [_, ..] if is(option, "SETNAME") => return Err(Reply::error(BAD_NAME).into()),
            _ => return Err(Reply::error(format!("ERR Syntax error in HELLO option '{}'", text(option))).into()),
        }
    }
    if let Some(login) = login {
        log_in(session, login, users)?;
    }
    if !session.is_logged_in() {
        return Err(Reply::error(HELLO_UNAUTHENTICATED).into());
    }
    if let Some(name) = name {
        session.client.facts.lock().name = Bytes::copy_from_slice(name);
    }
    if let Some(protocol) = protocol {
        session.switch_protocol(protocol);
    }
    Ok(())
}

/// The reply to `HELLO`.
fn properties(session: &Session, mode: &str, role: Option<&str>) -> Reply {
    let version = if session.protocol == Protocol::Resp3 { 3 } else { 2 };
    let mut fields = vec![
        ("server", Reply::text("redis")),
        ("version", Reply::text(REDIS_VERSION)),
        ("proto", Reply::Integer(version)),
        ("id", Reply::Integer(session.client.id as i64)),
        ("mode", Reply::text(mode)),
    ];
    fields.extend(role.map(|role| ("role", Reply::text(role))));
    fields.push(("modules", Reply::Array(Vec::new())));
    Reply::fields(fields)
}

/// Whether a name can appear in `CLIENT LIST`: printable ASCII without spaces.
pub fn is_printable(name: &[u8]) -> bool {
    name.iter().all(|byte| (b'!'..=b'~').contains(byte))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::arguments::target::test_support::{arguments, session};
    use crate::config::Config;

    fn users(password: &str) -> Users {
        let mut config = Config::default();
        config.set("requirepass", password).unwrap();
        Users::new(&config)
    }

    fn refusal(session: &mut Session, text: &str, password: &str) -> String {
        match greet(session, &arguments(text), &users(password)) {
            Err(Refusal::Other(Reply::Error(text))) => text,
            Err(Refusal::Password(name)) => format!("wrong for {}", String::from_utf8_lossy(&name)),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn hello_returns_the_same_errors_as_redis() {
        let mut session = session(true);
        assert_eq!(refusal(&mut session, "4", ""), "NOPROTO unsupported protocol version");
        assert_eq!(refusal(&mut session, "x", ""), "ERR Protocol version is not an integer or out of range");
        assert_eq!(refusal(&mut session, "3 foo", ""), "ERR Syntax error in HELLO option 'foo'");
        assert_eq!(refusal(&mut session, "3 auth a", ""), "ERR Syntax error in HELLO option 'auth'");
        assert_eq!(refusal(&mut session, "3 SETNAME a\nb", ""), BAD_NAME);
        assert_eq!(session.protocol, Protocol::Resp2);
    }

    #[test]
    fn hello_applies_all_its_options_or_none() {
        let mut session = session(false);
        assert_eq!(refusal(&mut session, "3", "secret"), HELLO_UNAUTHENTICATED);
        assert_eq!(refusal(&mut session, "3 AUTH default wrong SETNAME x", "secret"), "wrong for default");
        assert_eq!((session.protocol, session.authenticated), (Protocol::Resp2, false));
        assert!(session.client.facts.lock().name.is_empty());
        greet(&mut session, &arguments("3 AUTH default secret SETNAME x"), &users("secret")).unwrap();
        assert_eq!((session.protocol, session.authenticated), (Protocol::Resp3, true));
        assert_eq!(session.client.facts.lock().name, "x");
        greet(&mut session, &[], &users("secret")).unwrap();
        assert_eq!(session.protocol, Protocol::Resp3);
    }

    #[test]
    fn auth_requires_the_password_of_the_named_user() {
        let mut session = session(false);
        let mut tell = |text: &str, password: &str| log_in(&mut session, &arguments(text), &users(password));
        assert_eq!(tell("a", ""), Err(Reply::error(NO_PASSWORD).into()));
        assert_eq!(tell("default anything", ""), Ok(()));
        assert_eq!(tell("other anything", ""), Err(Refusal::Password("other".into())));
        assert_eq!(tell("a b c", "p"), Err(syntax_error().into()));
        assert_eq!(tell("q", "p"), Err(Refusal::Password("default".into())));
        assert_eq!(tell("p", "p"), Ok(()));
    }
}
