//! `CLIENT PAUSE`, `UNPAUSE` and `UNBLOCK`.
//!
//! Contract: a pause blocks each of this node's clients at its next command. Running commands continue, and other nodes
//! keep serving their clients. `UNBLOCK` releases a client that is in a blocking command, but a paused client must wait
//! until the pause ends.

use crate::command::arguments::{integer, is, timeout_ms, wrong_subcommand};
use crate::command::step::Step;
use crate::command::{CommandContext, done};
use crate::resp::reply::Reply;
use crate::session::client::Unblock;
use crate::session::pause::Held;
use bytes::Bytes;
use std::time::Duration;
use tokio::time::Instant;

/// `CLIENT PAUSE milliseconds [WRITE|ALL]`
pub fn pause(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let (time, held) = read_pause(&arguments[2..])?;
    context.server.pause.begin(held, Instant::now(), time);
    Ok(done(Reply::Ok))
}

fn read_pause(arguments: &[Bytes]) -> Result<(Duration, Held), Reply> {
    let held = match arguments {
        [_] => Held::All,
        [_, mode] if is(mode, "ALL") => Held::All,
        [_, mode] if is(mode, "WRITE") => Held::Writes,
        [_, _] => return Err(Reply::error("ERR CLIENT PAUSE mode must be WRITE or ALL")),
        _ => return Err(wrong_subcommand("CLIENT", b"PAUSE")),
    };
    Ok((timeout_ms(&arguments[0])?, held))
}

/// `CLIENT UNPAUSE`
pub fn unpause(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    context.server.pause.end();
    done(Reply::Ok)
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
    fn pause_arguments_are_parsed_as_in_redis() {
        assert_eq!(read_pause(&arguments("5")), Ok((Duration::from_millis(5), Held::All)));
        assert_eq!(read_pause(&arguments("5 write")), Ok((Duration::from_millis(5), Held::Writes)));
        assert_eq!(read_pause(&arguments("9223372036854775807 ALL")).map(|read| read.1), Ok(Held::All));
        let refused = |text: &str| match read_pause(&arguments(text)) {
            Err(Reply::Error(line)) => line,
            other => panic!("{other:?}"),
        };
        assert_eq!(refused("x"), "ERR timeout is not an integer or out of range");
        assert_eq!(refused("-1"), "ERR timeout is negative");
        assert_eq!(refused("x foo"), "ERR CLIENT PAUSE mode must be WRITE or ALL");
        assert!(refused("1 write x").starts_with("ERR unknown subcommand or wrong number of arguments for 'PAUSE'."));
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
