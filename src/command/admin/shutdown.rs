//! `SHUTDOWN`: stops the node in the same way as SIGTERM.
//!
//! # Contract
//! - On success there is no reply; the connection closes.
//! - Acknowledged writes survive even with `NOSAVE`, because they are already in the log. `NOW` and `FORCE` have no
//!   effect, because a shutdown never waits for replicas and a disk failure does not cancel it.
//! - A shutdown cannot be aborted once it has begun.

pub mod signal;

use crate::command::arguments::{has_option, is, syntax_error};
use crate::command::step::Step;
use crate::command::{CommandContext, done};
use crate::resp::reply::Reply;
use bytes::Bytes;

/// `SHUTDOWN [NOSAVE|SAVE] [NOW] [FORCE] [ABORT]`
pub fn shutdown(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let shutdown = &context.server.shutdown;
    if aborts(&arguments[1..])? {
        return Err(match shutdown.is_asked() {
            true => Reply::error("ERR the shutdown has begun and cannot be aborted"),
            false => Reply::error("ERR No shutdown in progress."),
        });
    }
    tracing::info!(client = %context.session.client.address, "SHUTDOWN: stopping");
    context.session.closing = true;
    context.session.muted = true;
    shutdown.ask();
    Ok(done(Reply::Ok))
}

/// Validates the options, and returns whether `ABORT` was given.
fn aborts(options: &[Bytes]) -> Result<bool, Reply> {
    let has = |name: &str| has_option(options, 0, name);
    let are_all_among = |names: &[&str]| options.iter().all(|option| names.iter().any(|name| is(option, name)));
    let is_valid = match has("ABORT") {
        true => are_all_among(&["ABORT"]),
        false => are_all_among(&["SAVE", "NOSAVE", "NOW", "FORCE"]) && !(has("SAVE") && has("NOSAVE")),
    };
    if is_valid { Ok(has("ABORT")) } else { Err(syntax_error()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_match_redis() {
        let read = |text: &str| {
            let arguments: Vec<Bytes> =
                text.split_whitespace().map(|argument| Bytes::from(argument.to_owned())).collect();
            aborts(&arguments).ok()
        };
        assert_eq!(read(""), Some(false));
        assert_eq!(read("nosave NOW force"), Some(false));
        assert_eq!(read("ABORT"), Some(true));
        for wrong in ["SAVE NOSAVE", "ABORT NOW", "x"] {
            assert_eq!(read(wrong), None, "{wrong}");
        }
    }
}
