//! Command table rows for the counter commands.

use super::argument::{Argument, double, integer, key};
use super::build::command;
use super::execution::FastPath;
use super::flag::{DENYOOM, FAST, WRITE};
use super::{Command, Group};
use crate::command::update;

const KEY: Argument = key("key");

const fn counter(name: &'static str, arguments: i8) -> Command {
    command(name, arguments, WRITE | DENYOOM | FAST, Group::String).one_key(&["RW", "access", "update"])
}

pub(super) const COMMANDS: &[Command] = &[
    counter("incr", 2)
        .fast_path(FastPath::Increment { sign: 1 })
        .emits(b'$', "incrby")
        .help("1.0.0", "Increments the integer value of a key by one.")
        .takes_arguments(&[KEY]),
    counter("decr", 2)
        .fast_path(FastPath::Increment { sign: -1 })
        .emits(b'$', "incrby")
        .help("1.0.0", "Decrements the integer value of a key by one.")
        .takes_arguments(&[KEY]),
    counter("incrby", 3)
        .fast_path(FastPath::Increment { sign: 1 })
        .emits(b'$', "incrby")
        .help("1.0.0", "Increments the integer value of a key by a number.")
        .takes_arguments(&[KEY, integer("increment")]),
    counter("decrby", 3)
        .fast_path(FastPath::Increment { sign: -1 })
        .emits(b'$', "incrby")
        .help("1.0.0", "Decrements the integer value of a key by a number.")
        .takes_arguments(&[KEY, integer("decrement")]),
    counter("incrbyfloat", 3)
        .updates(update::strings::incrbyfloat)
        .emits(b'$', "incrbyfloat")
        .help("2.6.0", "Increments the floating-point value of a key.")
        .takes_arguments(&[KEY, double("increment")]),
];
