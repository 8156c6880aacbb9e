//! `FUNCTION FLUSH`: always succeeds, because Dynamis has no functions.
//!
//! Test harnesses and clients call it to clean up.

use crate::command::arguments::is;
use crate::command::step::Step;
use crate::command::{CommandContext, done, help_lines, text};
use crate::resp::reply::Reply;
use bytes::Bytes;

/// `FUNCTION FLUSH [ASYNC|SYNC]`
pub fn flush(_context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    done(match &arguments[2..] {
        [] => Reply::Ok,
        [mode] if is(mode, "ASYNC") || is(mode, "SYNC") => Reply::Ok,
        [_] => Reply::error("ERR FUNCTION FLUSH only supports SYNC|ASYNC option"),
        _ => Reply::error(format!(
            "ERR unknown subcommand or wrong number of arguments for '{}'. Try FUNCTION HELP.",
            text(&arguments[1])
        )),
    })
}

/// `FUNCTION HELP`
pub fn help(_context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    help_lines(
        "FUNCTION <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
        &["FLUSH [ASYNC|SYNC]", "    Delete all functions. There are none: this server runs no functions."],
    )
}
