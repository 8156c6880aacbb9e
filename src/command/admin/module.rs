//! MODULE LIST: there are no modules. Tools with a window ask for them before they do anything else.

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
