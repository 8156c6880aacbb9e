//! Command table rows for the blocking pops.

use super::argument::{Argument, COUNT, double, integer, key, one_of, token};
use super::build::command;
use super::event::{Emits, Event};
use super::execution::MultiKey;
use super::flag::{DENYOOM, FAST, WRITE};
use super::{Command, Group, cost};
use crate::command::types::blocking::{self, BlockingPop};
use bytes::Bytes;

const POPPED: &[&str] = &["RW", "access", "delete"];
const TIMEOUT: Argument = double("timeout");
const SIDES: &[Argument] = &[token("left", "LEFT"), token("right", "RIGHT")];
const KEYS_AND_TIMEOUT: &[Argument] = &[key("key").multiple(), TIMEOUT];

const fn pop(name: &'static str, arity: i8, flags: u16, group: Group) -> Command {
    command(name, arity, WRITE | flags, group).blocks(blocking::pop).emits_as(Emits::Chosen(event))
}

const fn pop_one(name: &'static str, flags: u16, group: Group) -> Command {
    pop(name, -3, flags, group).keys(-2, 1, POPPED).costs(cost::RANK).takes_arguments(KEYS_AND_TIMEOUT)
}

const fn transfer(name: &'static str, arity: i8) -> Command {
    command(name, arity, WRITE | DENYOOM, Group::List)
        .blocks(blocking::transfer)
        .multi_key(MultiKey::MovesElement)
        .one_key(POPPED)
        .keys_from(2, 2, 1, &["RW", "insert"])
        .costs(cost::RANK)
}

pub(super) const COMMANDS: &[Command] = &[
    pop_one("blpop", 0, Group::List).help("2.0.0", "Removes and returns the first element of a list, waiting for one."),
    pop_one("brpop", 0, Group::List).help("2.0.0", "Removes and returns the last element of a list, waiting for one."),
    pop_one("bzpopmin", FAST, Group::SortedSet)
        .help("5.0.0", "Removes and returns the lowest-scoring member, waiting for one."),
    pop_one("bzpopmax", FAST, Group::SortedSet)
        .help("5.0.0", "Removes and returns the highest-scoring member, waiting for one."),
    pop("blmpop", -5, 0, Group::List)
        .counted_keys(2, POPPED)
        .costs(cost::EACH)
        .help("7.0.0", "Removes and returns elements from the first non-empty list, waiting for one.")
        .takes_arguments(&[TIMEOUT, integer("numkeys"), key("key").multiple(), one_of("where", SIDES), COUNT]),
    pop("bzmpop", -5, 0, Group::SortedSet)
        .counted_keys(2, POPPED)
        .costs(cost::EACH)
        .help("7.0.0", "Removes and returns members from the first non-empty sorted set, waiting for one.")
        .takes_arguments(&[
            TIMEOUT,
            integer("numkeys"),
            key("key").multiple(),
            one_of("where", &[token("min", "MIN"), token("max", "MAX")]),
            COUNT,
        ]),
    transfer("blmove", 6)
        .help("6.2.0", "Moves an element from one end of a list to one end of another list, waiting for one.")
        .takes_arguments(&[
            key("source"),
            key("destination").of_second_keys(),
            one_of("wherefrom", SIDES),
            one_of("whereto", SIDES),
            TIMEOUT,
        ]),
    transfer("brpoplpush", 4)
        .deprecated("6.2.0", "`BLMOVE` with the `RIGHT` and `LEFT` arguments")
        .help("2.2.0", "Moves the last element of a list to the head of another list, waiting for one.")
        .takes_arguments(&[key("source"), key("destination").of_second_keys(), TIMEOUT]),
];

fn event(arguments: &[Bytes]) -> Option<Event> {
    let request = BlockingPop::read(arguments).ok()?;
    let (class, names) = if request.is_sorted { (b'z', ["zpopmin", "zpopmax"]) } else { (b'l', ["lpop", "rpop"]) };
    Some(Event::removal(class, names[usize::from(request.pop.from_end)]))
}
