//! `MODULE LIST`: returns an empty list. GUI tools send this command before any other.

use crate::command::step::Step;
use crate::command::{CommandContext, done, help_lines};
use crate::resp::reply::Reply;
use bytes::Bytes;

/// `MODULE LIST`
pub fn list(_context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    done(Reply::Array(Vec::new()))
}

/// `MODULE HELP`
pub fn help(_context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    help_lines(
        "MODULE <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
        &["LIST", "    Return a list of loaded modules. There are none: this server loads no modules."],
    )
}
