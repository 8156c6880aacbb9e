//! `SLOWLOG`: the slow commands that this node ran.
//!
//! # Contract
//! - An entry has Redis's six fields: the ID, the Unix time in seconds, the duration in microseconds, the arguments (at
//!   most 32, of at most 128 bytes each, with secrets redacted), the client's address and the client's name.
//! - The duration is the time that the client waited, from the start of the command to its reply, including waits for
//!   other nodes ([`crate::command::run::timings`]). Commands in the same round share one duration. A command that
//!   blocks at the client's request (`WAIT`) is not logged.
//! - An entry also records what the command waited for, and for which replica. Only `DYN.SLOWLOG` shows this, because
//!   some client libraries can parse only entries with exactly six fields.
//! - One batch adds at most a few entries ([`super::observers`]).

pub mod log;

use super::executed::Executed;
use super::phases::Phase;
use super::redact::shown;
use crate::command::arguments::{parse_integer, syntax_error, wrong_subcommand};
use crate::command::step::Step;
use crate::command::{CommandContext, Server, done};
use crate::coordinator::request::waits::Waits;
use crate::membership::view::View;
use crate::resp::reply::Reply;
use crate::session::Session;
use bytes::Bytes;
use log::Slow;

/// The maximum number of arguments in an entry.
const ARGUMENTS_MAX: usize = 32;

/// The length at which an entry truncates an argument.
const ARGUMENT_BYTES_MAX: usize = 128;

/// The number of entries returned if the request has no count.
const DEFAULT_COUNT: usize = 10;

/// Builds the slow log entry for a command.
pub fn entry(executed: &Executed<'_>, session: &Session, now_ms: u64) -> Slow {
    let mut arguments: Vec<Bytes> = Vec::new();
    for (at, argument) in shown(executed.entry, executed.arguments).enumerate() {
        if at + 1 == ARGUMENTS_MAX && executed.arguments.len() > ARGUMENTS_MAX {
            arguments.push(format!("... ({} more arguments)", executed.arguments.len() - at).into());
            break;
        }
        arguments.push(shortened(argument));
    }
    Slow {
        at_s: now_ms / 1000,
        took_us: executed.took_us,
        waits: executed.waits.within(executed.took_us),
        arguments,
        address: session.client.address.clone(),
        name: session.client.facts.lock().name.clone(),
    }
}

fn shortened(argument: &[u8]) -> Bytes {
    if argument.len() <= ARGUMENT_BYTES_MAX {
        return Bytes::copy_from_slice(argument);
    }
    let more = format!("... ({} more bytes)", argument.len() - ARGUMENT_BYTES_MAX);
    [&argument[..ARGUMENT_BYTES_MAX], more.as_bytes()].concat().into()
}

/// `SLOWLOG GET [count]`
pub fn get(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    if arguments.len() > 3 {
        return Err(wrong_subcommand("SLOWLOG", &arguments[1]));
    }
    let count = count(&arguments[2..])?;
    let log = context.server.slow_log.lock();
    Ok(done(Reply::Array(log.newest().take(count).map(|(id, slow)| entry_reply(id, slow)).collect())))
}

/// The number of entries that the arguments of `SLOWLOG GET` or `DYN.SLOWLOG` ask for, where -1 means all.
pub(super) fn count(arguments: &[Bytes]) -> Result<usize, Reply> {
    match arguments {
        [] => Ok(DEFAULT_COUNT),
        [count] => match parse_integer(count) {
            Some(-1) => Ok(usize::MAX),
            Some(count) if count >= 0 => Ok(count as usize),
            _ => Err(Reply::error("ERR count should be greater than or equal to -1")),
        },
        _ => Err(syntax_error()),
    }
}

/// The newest entries, each with the time that it spent in each phase and the replica that it waited for.
pub(super) fn explained(server: &Server, count: usize) -> Reply {
    let (view, log) = (server.coordinator.view(), server.slow_log.lock());
    Reply::Array(log.newest().take(count).map(|(id, slow)| explanation(id, slow, &view)).collect())
}

fn explanation(id: u64, slow: &Slow, view: &View) -> Reply {
    let phase = |phase: Phase| Reply::number(phase.of(&slow.waits, slow.took_us));
    Reply::fields([
        ("id", Reply::number(id)),
        ("unix-time", Reply::number(slow.at_s)),
        ("took-us", Reply::number(slow.took_us)),
        ("command", Reply::Array(slow.arguments.iter().cloned().map(Reply::Bulk).collect())),
        ("client", Reply::text(slow.address.clone())),
        ("client-name", Reply::Bulk(slow.name.clone())),
        ("turn-us", phase(Phase::Turn)),
        ("lock-us", phase(Phase::Lock)),
        ("storage-us", phase(Phase::Storage)),
        ("fsync-us", phase(Phase::Fsync)),
        ("peers-us", phase(Phase::Peers)),
        ("slowest-replica", slowest(&slow.waits, view).map_or(Reply::Null, Reply::text)),
    ])
}

/// The client address of the replica that a command waited for, or its node tag if it has left the cluster.
pub fn slowest(waits: &Waits, view: &View) -> Option<String> {
    let tag = waits.slowest.filter(|_| waits.peers_us > 0)?;
    let known = view.index_of_tag(tag).map(|at| view.nodes[at].client_address());
    Some(known.unwrap_or_else(|| format!("{:016x}", tag.0)))
}

fn entry_reply(id: u64, slow: &Slow) -> Reply {
    Reply::Array(vec![
        Reply::Integer(id as i64),
        Reply::Integer(slow.at_s as i64),
        Reply::Integer(slow.took_us as i64),
        Reply::Array(slow.arguments.iter().cloned().map(Reply::Bulk).collect()),
        Reply::text(slow.address.clone()),
        Reply::Bulk(slow.name.clone()),
    ])
}

/// `SLOWLOG LEN`
pub fn len(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    done(Reply::Integer(context.server.slow_log.lock().len() as i64))
}

/// `SLOWLOG RESET`
pub fn reset(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    context.server.slow_log.lock().clear();
    done(Reply::Ok)
}

/// The reply to `SLOWLOG HELP`.
pub const HELP: &str = "\
SLOWLOG <subcommand> [<arg> [value] [opt] ...]. Subcommands are:
GET [<count>]
    Return top <count> entries from the slowlog (default: 10, -1 mean all).
    Entries are made of:
    id, timestamp, time in microseconds, arguments array, client IP and port,
    client name
LEN
    Return the length of the slowlog.
RESET
    Reset the slowlog.";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::arguments::target::test_support::{self, session};
    use crate::command::text;

    fn kept(arguments: &[&str]) -> Vec<String> {
        let arguments = test_support::arguments(&arguments.join(" "));
        let entry = entry(&Executed { arguments: &arguments, ..Executed::named("mget", 7) }, &session(true), 2500);
        assert_eq!((entry.at_s, entry.took_us, &*entry.address), (2, 7, "a:1"));
        entry.arguments.iter().map(|argument| text(argument).into_owned()).collect()
    }

    #[test]
    fn entry_reports_its_phases_and_the_slowest_replica() {
        let view = View::five();
        let waits = Waits { turn_us: 0, lock_us: 5, peers_us: 60, fsync_us: 10, slowest: Some(view.nodes[2].tag) };
        let slow = |waits| Slow { at_s: 1, took_us: 100, waits, ..Slow::default() };
        let entries = |waits| match explanation(7, &slow(waits), &view) {
            Reply::Map(entries) => entries,
            other => panic!("{other:?}"),
        };
        let value = |entries: &[(Reply, Reply)], name| {
            entries.iter().find(|(key, _)| *key == Reply::text(name)).map(|(_, value)| value.clone())
        };
        let fields = entries(waits);
        let phases = ["turn-us", "lock-us", "storage-us", "fsync-us", "peers-us"].map(|name| value(&fields, name));
        assert_eq!(phases, [0, 5, 25, 10, 60].map(|us| Some(Reply::Integer(us))));
        let third = view.nodes[2].client_address();
        assert_eq!(value(&fields, "slowest-replica"), Some(Reply::text(third)));
        let alone = entries(Waits { peers_us: 0, ..waits });
        assert_eq!(value(&alone, "slowest-replica"), Some(Reply::Null));
    }

    #[test]
    fn arguments_are_truncated_as_in_redis() {
        let arguments = |count| vec!["w"; count];
        assert_eq!(kept(&arguments(32)), arguments(32));
        let cut = kept(&arguments(34));
        assert_eq!((cut.len(), &*cut[31]), (32, "... (3 more arguments)"));
        assert_eq!(kept(&[&"a".repeat(128)]), ["a".repeat(128)]);
        assert_eq!(kept(&[&"a".repeat(130)]), [format!("{}... (2 more bytes)", "a".repeat(128))]);
    }
}
