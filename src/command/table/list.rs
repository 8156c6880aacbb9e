//! Command table rows for the list commands.

use super::argument::{Argument, COUNT, KEY, integer, key, one_of, string, token};
use super::build::command;
use super::collection::{counts, pops};
use super::event::{Emits, Event};
use super::execution::MultiKey;
use super::flag::{DENYOOM, FAST, READONLY, WRITE};
use super::{Command, Group, cost};
use crate::command::arguments::is;
use crate::command::types::list::{self, End};
use crate::command::types::many::Pop;
use crate::command::types::{Evaluate, held, in_place, needs};
use crate::domain::collection::{AccessPattern, Kind};
use crate::resp::listed::Shape;
use bytes::Bytes;

const KEY_AND_ELEMENTS: &[Argument] = &[KEY, string("element").multiple()];

/// A command that adds elements at one end.
const fn pushes(name: &'static str, evaluate: Evaluate) -> Command {
    command(name, -3, WRITE | DENYOOM | FAST, Group::List)
        .evaluates(evaluate)
        .signals()
        .needs(needs::existence)
        .counts_omitted()
        .one_key(&["RW", "insert"])
        .costs(cost::EACH)
        .takes_arguments(KEY_AND_ELEMENTS)
}

pub(super) const COMMANDS: &[Command] = &[
    pushes("lpush", |call, keys| list::push(call, keys, End::Head))
        .blind()
        .emits(b'l', "lpush")
        .help("1.0.0", "Prepends elements to a list and returns its length."),
    pushes("rpush", |call, keys| list::push(call, keys, End::Tail))
        .blind()
        .emits(b'l', "rpush")
        .help("1.0.0", "Appends elements to a list and returns its length."),
    pushes("lpushx", |call, keys| list::push_if_exists(call, keys, End::Head))
        .emits(b'l', "lpush")
        .help("2.2.0", "Prepends elements to a list only if the list exists."),
    pushes("rpushx", |call, keys| list::push_if_exists(call, keys, End::Tail))
        .emits(b'l', "rpush")
        .help("2.2.0", "Appends elements to a list only if the list exists."),
    pops("lpop", Group::List, list::lpop).needs(needs::popped_head).emits_removal(b'l', "lpop").help(
        "1.0.0",
        "Removes and returns the first elements of a list. During a network partition, two nodes may return \
         the same element.",
    ),
    pops("rpop", Group::List, list::rpop).needs(needs::popped_tail).emits_removal(b'l', "rpop").help(
        "1.0.0",
        "Removes and returns the last elements of a list. During a network partition, two nodes may return \
         the same element.",
    ),
    counts("llen", Group::List, |_, keys| held::length(keys, Kind::List))
        .help("1.0.0", "Counts the elements of a list."),
    command("lrange", 4, READONLY, Group::List)
        .evaluates(list::lrange)
        .needs(needs::range)
        .streams(Shape::Values)
        .answers_in_place(in_place::lrange)
        .one_key(&["RO", "access"])
        .costs(cost::RANGE)
        .help("1.0.0", "Returns the elements between two indexes.")
        .takes_arguments(&[KEY, integer("start"), integer("stop")]),
    command("lindex", 3, READONLY, Group::List)
        .evaluates(list::lindex)
        .needs(needs::at_index)
        .one_key(&["RO", "access"])
        .costs(cost::RANK)
        .help("1.0.0", "Returns the element at an index.")
        .takes_arguments(&[KEY, integer("index")]),
    command("lset", 4, WRITE | DENYOOM, Group::List)
        .evaluates(list::lset)
        .needs(needs::at_index)
        .emits(b'l', "lset")
        .even_if_unchanged()
        .one_key(&["RW", "update"])
        .costs(cost::RANK)
        .help("1.0.0", "Replaces the element at an index.")
        .takes_arguments(&[KEY, integer("index"), string("element")]),
    command("ltrim", 4, WRITE, Group::List)
        .evaluates(list::ltrim)
        .needs(needs::trimmed)
        .emits_removal(b'l', "ltrim")
        .even_if_unchanged()
        .one_key(&["RW", "delete"])
        .costs("O(log N) for each element that is removed")
        .help("1.0.0", "Trims a list to the elements between two indexes.")
        .takes_arguments(&[KEY, integer("start"), integer("stop")]),
    command("lpos", -3, READONLY, Group::List)
        .evaluates(list::search::lpos)
        .needs(|_| AccessPattern::Elements)
        .answers_in_place(in_place::lpos)
        .one_key(&["RO", "access"])
        .costs(cost::ALL)
        .help("6.0.6", "Returns the indexes of matching elements in a list.")
        .takes_arguments(&[
            KEY,
            string("element"),
            integer("rank").after("RANK").optional(),
            integer("num-matches").after("COUNT").optional(),
            integer("len").after("MAXLEN").optional(),
        ]),
    command("linsert", 5, WRITE | DENYOOM, Group::List)
        .evaluates(list::search::linsert)
        .needs(|_| AccessPattern::Pivot)
        .counts_omitted()
        .emits(b'l', "linsert")
        .one_key(&["RW", "insert"])
        .costs(cost::ALL)
        .help("2.2.0", "Inserts an element before or after another element.")
        .takes_arguments(&[
            KEY,
            one_of("where", &[token("before", "BEFORE"), token("after", "AFTER")]),
            string("pivot"),
            string("element"),
        ]),
    command("lrem", 4, WRITE, Group::List)
        .evaluates(list::search::lrem)
        .needs(needs::equal)
        .emits_removal(b'l', "lrem")
        .one_key(&["RW", "delete"])
        .costs(cost::ALL)
        .help("1.0.0", "Removes matching elements from a list and returns the number removed.")
        .takes_arguments(&[KEY, integer("count"), string("element")]),
    command("lmove", 5, WRITE | DENYOOM, Group::List)
        .evaluates(list::transfer::lmove)
        .needs(needs::moved)
        .multi_key(MultiKey::MovesElement)
        .one_key(&["RW", "access", "delete"])
        .keys_from(2, 2, 1, &["RW", "insert"])
        .costs(cost::RANK)
        .help("6.2.0", "Moves an element from one end of a list to one end of another list, atomically.")
        .takes_arguments(&[
            key("source"),
            key("destination").of_second_keys(),
            one_of("wherefrom", &[token("left", "LEFT"), token("right", "RIGHT")]),
            one_of("whereto", &[token("left", "LEFT"), token("right", "RIGHT")]),
        ]),
    command("rpoplpush", 3, WRITE | DENYOOM, Group::List)
        .evaluates(list::transfer::rpoplpush)
        .needs(needs::moved)
        .multi_key(MultiKey::MovesElement)
        .one_key(&["RW", "access", "delete"])
        .keys_from(2, 2, 1, &["RW", "insert"])
        .deprecated("6.2.0", "`LMOVE` with the `RIGHT` and `LEFT` arguments")
        .costs(cost::RANK)
        .help("1.2.0", "Moves the last element of a list to the head of another list, atomically.")
        .takes_arguments(&[key("source"), key("destination").of_second_keys()]),
    command("lmpop", -4, WRITE, Group::List)
        .evaluates(list::transfer::lmpop)
        .needs(needs::popped_of_first_list)
        .multi_key(MultiKey::PopsFirst)
        .emits_as(Emits::Chosen(lmpop_event))
        .counted_keys(1, &["RW", "access", "delete"])
        .costs(cost::EACH)
        .help("7.0.0", "Removes and returns elements from the first non-empty list.")
        .takes_arguments(&[
            integer("numkeys"),
            KEY.multiple(),
            one_of("where", &[token("left", "LEFT"), token("right", "RIGHT")]),
            COUNT,
        ]),
];

fn lmpop_event(arguments: &[Bytes]) -> Option<Event> {
    let pop = Pop::read(&arguments[1..], |end| Some(is(end, "RIGHT"))).ok()?;
    Some(Event::removal(b'l', if pop.from_end { "rpop" } else { "lpop" }))
}
