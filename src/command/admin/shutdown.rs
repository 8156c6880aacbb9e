//! `SHUTDOWN`: stops the node in the same way as SIGTERM.
//!
//! # Contract
//! - On success there is no reply; the connection closes.
//! - Acknowledged writes survive even with `NOSAVE`, because they are already in the log. `NOW` and `FORCE` have no
//!   effect, because a shutdown never waits for replicas and a disk failure does not cancel it.
//! - A shutdown cannot be aborted once it has begun.

pub mod signal;

use crate::command::arguments::{is, syntax_error};
use crate::command::step::Step;
use crate::command::{CommandContext, done};
use crate::resp::reply::Reply;
use bytes::Bytes;

/// `SHUTDOWN [NOSAVE|SAVE] [NOW] [FORCE] [ABORT]`
pub fn shutdown(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let aborts = match Options::read(&arguments[1..]) {
        Ok(aborts) => aborts,
        Err(refusal) => return done(refusal),
    };
    let shutdown = &context.server.shutdown;
    if aborts {
        return done(match shutdown.is_asked() {
            true => Reply::error("ERR the shutdown has begun and cannot be aborted"),
            false => Reply::error("ERR No shutdown in progress."),
        });
    }
    tracing::info!(client = %context.session.client.address, "SHUTDOWN: stopping");
    context.session.closing = true;
    context.session.muted = true;
    shutdown.ask();
    done(Reply::Ok)
}

#[derive(Default)]
struct Options {
    save: bool,
    nosave: bool,
    modifiers: bool,
    abort: bool,
}

impl Options {
    /// Validates the options, and returns whether `ABORT` was given.
    fn read(arguments: &[Bytes]) -> Result<bool, Reply> {
        let mut options = Options::default();
        for argument in arguments {
            match argument {
                argument if is(argument, "SAVE") => options.save = true,
                argument if is(argument, "NOSAVE") => options.nosave = true,
                argument if is(argument, "NOW") || is(argument, "FORCE") => options.modifiers = true,
                argument if is(argument, "ABORT") => options.abort = true,
                _ => return Err(syntax_error()),
            }
        }
        let contradicts = options.save && options.nosave;
        let abort_and_more = options.abort && (options.save || options.nosave || options.modifiers);
        if contradicts || abort_and_more { Err(syntax_error()) } else { Ok(options.abort) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_match_redis() {
        let read = |text: &str| {
            let arguments: Vec<Bytes> =
                text.split_whitespace().map(|argument| Bytes::from(argument.to_owned())).collect();
            Options::read(&arguments).ok()
        };
        assert_eq!(read(""), Some(false));
        assert_eq!(read("nosave NOW force"), Some(false));
        assert_eq!(read("ABORT"), Some(true));
        for wrong in ["SAVE NOSAVE", "ABORT NOW", "x"] {
            assert_eq!(read(wrong), None, "{wrong}");
        }
    }
}
