//! Command table rows for the list commands.

use super::argument::{Argument, integer, key, one_of, string, token};
use super::build::command;
use super::flag::{DENYOOM, FAST, READONLY, WRITE};
use super::{Command, Group, cost};
use crate::command::collection::needs;

const KEY: Argument = key("key");

pub(super) const COMMANDS: &[Command] = &[
    command("lpush", -3, WRITE | DENYOOM | FAST, Group::List)
        .needs(needs::existence)
        .tells_length()
        .one_key(&["RW", "insert"])
        .costs(cost::EACH)
        .help("1.0.0", "Prepends elements to a list and returns its length.")
        .takes_arguments(&[KEY, string("element").multiple()]),
    command("rpush", -3, WRITE | DENYOOM | FAST, Group::List)
        .needs(needs::existence)
        .tells_length()
        .one_key(&["RW", "insert"])
        .costs(cost::EACH)
        .help("1.0.0", "Appends elements to a list and returns its length.")
        .takes_arguments(&[KEY, string("element").multiple()]),
    command("lpushx", -3, WRITE | DENYOOM | FAST, Group::List)
        .needs(needs::existence)
        .tells_length()
        .one_key(&["RW", "insert"])
        .costs(cost::EACH)
        .help("2.2.0", "Prepends elements to a list only if the list exists.")
        .takes_arguments(&[KEY, string("element").multiple()]),
    command("rpushx", -3, WRITE | DENYOOM | FAST, Group::List)
        .needs(needs::existence)
        .tells_length()
        .one_key(&["RW", "insert"])
        .costs(cost::EACH)
        .help("2.2.0", "Appends elements to a list only if the list exists.")
        .takes_arguments(&[KEY, string("element").multiple()]),
    command("lpop", -2, WRITE | FAST, Group::List)
        .needs(needs::popped_head)
        .one_key(&["RW", "access", "delete"])
        .costs(cost::EACH)
        .help(
            "1.0.0",
            "Removes and returns the first elements of a list. During a network partition, two nodes may return \
             the same element.",
        )
        .takes_arguments(&[KEY, integer("count").optional()]),
    command("rpop", -2, WRITE | FAST, Group::List)
        .needs(needs::popped_tail)
        .one_key(&["RW", "access", "delete"])
        .costs(cost::EACH)
        .help(
            "1.0.0",
            "Removes and returns the last elements of a list. During a network partition, two nodes may return \
             the same element.",
        )
        .takes_arguments(&[KEY, integer("count").optional()]),
    command("llen", 2, READONLY | FAST, Group::List)
        .needs(needs::number)
        .tells_length()
        .one_key(&["RO"])
        .help("1.0.0", "Counts the elements of a list.")
        .takes_arguments(&[KEY]),
    command("lrange", 4, READONLY, Group::List)
        .needs(needs::range)
        .one_key(&["RO", "access"])
        .costs(cost::RANGE)
        .help("1.0.0", "Returns the elements between two indexes.")
        .takes_arguments(&[KEY, integer("start"), integer("stop")]),
    command("lindex", 3, READONLY, Group::List)
        .needs(needs::at_index)
        .one_key(&["RO", "access"])
        .costs(cost::RANK)
        .help("1.0.0", "Returns the element at an index.")
        .takes_arguments(&[KEY, integer("index")]),
    command("lset", 4, WRITE | DENYOOM, Group::List)
        .needs(needs::at_index)
        .one_key(&["RW", "update"])
        .costs(cost::RANK)
        .help("1.0.0", "Replaces the element at an index.")
        .takes_arguments(&[KEY, integer("index"), string("element")]),
    command("ltrim", 4, WRITE, Group::List)
        .needs(needs::trimmed)
        .one_key(&["RW", "delete"])
        .costs("O(log N) for each element that is removed")
        .help("1.0.0", "Trims a list to the elements between two indexes.")
        .takes_arguments(&[KEY, integer("start"), integer("stop")]),
    command("lpos", -3, READONLY, Group::List)
        .needs(needs::elements)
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
        .needs(needs::pivot)
        .tells_length()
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
        .needs(needs::equal)
        .one_key(&["RW", "delete"])
        .costs(cost::ALL)
        .help("1.0.0", "Removes matching elements from a list and returns the number removed.")
        .takes_arguments(&[KEY, integer("count"), string("element")]),
    command("lmove", 5, WRITE | DENYOOM, Group::List)
        .needs(needs::moved)
        .one_key(&["RW", "access", "delete"])
        .keys_from(2, 2, 1, &["RW", "insert"])
        .costs(cost::RANK)
        .help("6.2.0", "Moves an element from one end of a list to one end of another list, in two writes.")
        .takes_arguments(&[
            key("source"),
            key("destination").of_second_keys(),
            one_of("wherefrom", &[token("left", "LEFT"), token("right", "RIGHT")]),
            one_of("whereto", &[token("left", "LEFT"), token("right", "RIGHT")]),
        ]),
    command("rpoplpush", 3, WRITE | DENYOOM, Group::List)
        .needs(needs::moved)
        .one_key(&["RW", "access", "delete"])
        .keys_from(2, 2, 1, &["RW", "insert"])
        .deprecated("6.2.0", "`LMOVE` with the `RIGHT` and `LEFT` arguments")
        .costs(cost::RANK)
        .help("1.2.0", "Moves the last element of a list to the head of another list, in two writes.")
        .takes_arguments(&[key("source"), key("destination").of_second_keys()]),
    command("lmpop", -4, WRITE, Group::List)
        .needs(needs::popped_of_any)
        .counted_keys(1, &["RW", "access", "delete"])
        .costs(cost::EACH)
        .help("7.0.0", "Removes and returns elements from the first non-empty list.")
        .takes_arguments(&[
            integer("numkeys"),
            key("key").multiple(),
            one_of("where", &[token("left", "LEFT"), token("right", "RIGHT")]),
            integer("count").after("COUNT").optional(),
        ]),
];
