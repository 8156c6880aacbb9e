//! `MODULE LIST`: lists the Redis modules whose types are built in. GUI tools send this command before any other.

use crate::command::step::Step;
use crate::command::table::group::MODULES;
use crate::command::{CommandContext, done, help_lines};
use crate::resp::reply::Reply;
use bytes::Bytes;

/// `MODULE LIST`
pub fn list(_context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    let modules = MODULES.iter().map(|(_, name, version)| {
        Reply::Map(vec![
            (Reply::text("name"), Reply::text(*name)),
            (Reply::text("ver"), Reply::Integer(*version)),
            (Reply::text("path"), Reply::text("")),
            (Reply::text("args"), Reply::Array(Vec::new())),
        ])
    });
    done(Reply::Array(modules.collect()))
}

/// `MODULE HELP`
pub fn help(_context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    help_lines(
        "MODULE <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
        &["LIST", "    Return the modules whose types are built in. This server loads no others."],
    )
}
