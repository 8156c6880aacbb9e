//! Command table rows for the counter commands.

use super::argument::{Argument, double, integer, key, one_of, string, token};
use super::build::command;
use super::event::{Emits, Event};
use super::flag::{DENYOOM, FAST, WRITE};
use super::strings::EXPIRATION_OR_PERSIST;
use super::{Command, Group};
use crate::command::arguments::has_option;
use crate::command::types::string::{increx, updates};

const KEY: Argument = key("key");

/// A command that adds to a number. Its event is `incrby` unless the row names another.
const fn counter(name: &'static str, arguments: i8) -> Command {
    command(name, arguments, WRITE | DENYOOM | FAST, Group::String)
        .one_key(&["RW", "access", "update"])
        .emits(b'$', "incrby")
}

pub(super) const COMMANDS: &[Command] = &[
    counter("incr", 2).help("1.0.0", "Increments the integer value of a key by one.").takes_arguments(&[KEY]),
    counter("decr", 2).help("1.0.0", "Decrements the integer value of a key by one.").takes_arguments(&[KEY]),
    counter("incrby", 3)
        .help("1.0.0", "Increments the integer value of a key by a number.")
        .takes_arguments(&[KEY, integer("increment")]),
    counter("decrby", 3)
        .help("1.0.0", "Decrements the integer value of a key by a number.")
        .takes_arguments(&[KEY, integer("decrement")]),
    counter("incrbyfloat", 3)
        .updates(updates::incrbyfloat)
        .emits(b'$', "incrbyfloat")
        .help("2.6.0", "Increments the floating-point value of a key.")
        .takes_arguments(&[KEY, double("increment")]),
    counter("increx", -2)
        .conditional()
        .updates(increx::increx)
        .emits_as(Emits::Chosen(|arguments| {
            Some(Event::change(b'$', if has_option(arguments, 2, "BYFLOAT") { "incrbyfloat" } else { "incrby" }))
        }))
        .help("8.8.0", "Increments a number within bounds, and sets or removes its expiry.")
        .takes_arguments(&[
            KEY,
            one_of("increment", &[double("float").after("BYFLOAT"), integer("integer").after("BYINT")]).optional(),
            token("saturate", "SATURATE").optional(),
            string("lowerbound").after("LBOUND").optional(),
            string("upperbound").after("UBOUND").optional(),
            EXPIRATION_OR_PERSIST,
            token("enx", "ENX").optional(),
        ]),
];
