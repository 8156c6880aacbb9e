//! Command table rows for `SORT` and `SORT_RO`.

use super::argument::{Argument, KEY, block, integer, key, one_of, pattern, token};
use super::build::command;
use super::event::{Emits, Event};
use super::flag::{DENYOOM, READONLY, WRITE};
use super::place::{Find, Options};
use super::{Command, Group};
use crate::command::types::sort;
use bytes::Bytes;

const PATTERNS: &str = "For the optional BY/GET keyword. It is marked 'unknown' because the key names derive from the content of the key we sort";
const ORDER: Argument = one_of("order", &[token("asc", "ASC"), token("desc", "DESC")]).optional();
const LIMIT: Argument = block("offset_count", &[integer("offset"), integer("count")]).after("LIMIT").optional();
const DESTINATION: &str = "For the optional STORE keyword. It is marked 'unknown' because the keyword can appear anywhere in the argument array";
const OPTIONS: Options = Options(&[("BY", 1), ("GET", 1), ("LIMIT", 2), ("STORE", 1)]);

/// The arguments that a SORT request gives to an option that takes one: BY, GET or STORE.
pub fn arguments_of<'a>(option: &'a str, arguments: &'a [Bytes]) -> impl Iterator<Item = &'a Bytes> {
    places_of(option, arguments).filter_map(|place| arguments.get(place + 1))
}

/// The places at which an option is given with all its arguments.
pub fn places_of<'a>(option: &'a str, arguments: &'a [Bytes]) -> impl Iterator<Item = usize> {
    OPTIONS.places(arguments, 2).filter(|place| arguments[*place].eq_ignore_ascii_case(option.as_bytes()))
}

pub(super) const COMMANDS: &[Command] = &[
    command("sort", -2, WRITE | DENYOOM, Group::Generic)
        .evaluates(sort::sort)
        .reads_further_keys(sort::further_keys)
        .stores_in_last_key()
        .emits_as(Emits::Chosen(sort_event))
        .one_key(&["RO", "access"])
        .keys_found(0, Find::Hidden(None), &["RO", "access"])
        .note(PATTERNS)
        .keys_found(2, Find::Hidden(Some(("STORE", OPTIONS))), &["OW", "update"])
        .note(DESTINATION)
        .categories(&["set", "sortedset", "list", "dangerous"])
        .costs("O(N log N) in the number of elements")
        .help("1.0.0", "Sorts the elements of a list, set or sorted set, and returns or stores the result.")
        .takes_arguments(&[
            KEY,
            pattern("pattern").of_second_keys().after("BY").optional(),
            LIMIT,
            pattern("pattern").of_second_keys().after("GET").optional().multiple_with_token(),
            ORDER,
            token("sorting", "ALPHA").optional(),
            key("destination").of_third_keys().after("STORE").optional(),
        ]),
    command("sort_ro", -2, READONLY, Group::Generic)
        .evaluates(sort::sort)
        .reads_further_keys(sort::further_keys)
        .one_key(&["RO", "access"])
        .keys_found(0, Find::Hidden(None), &["RO", "access"])
        .note(PATTERNS)
        .categories(&["set", "sortedset", "list", "dangerous"])
        .costs("O(N log N) in the number of elements")
        .help("7.0.0", "Sorts the elements of a list, set or sorted set, and returns the result.")
        .takes_arguments(&[
            KEY,
            pattern("pattern").of_second_keys().after("BY").optional(),
            LIMIT,
            pattern("pattern").of_second_keys().after("GET").optional().multiple_with_token(),
            ORDER,
            token("sorting", "ALPHA").optional(),
        ]),
];

fn sort_event(arguments: &[Bytes]) -> Option<Event> {
    arguments_of("STORE", arguments).next().map(|_| Event::change(b'l', "sortstore"))
}
