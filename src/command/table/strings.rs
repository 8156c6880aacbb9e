//! Command table rows for the string commands, including those for counters and substrings.

use super::argument::{Argument, KEY, block, double, integer, key, one_of, string, token, unix_time};
use super::build::command;
use super::event::{Emits, Event};
use super::execution::MultiKey;
use super::flag::{DENYOOM, FAST, READONLY, WRITE};
use super::place::Find;
use super::{Command, Group, lookups};
use crate::command::arguments::has_option;
use crate::command::types::string::comparison::Comparison;
use crate::command::types::string::updates::SetOptions;
use crate::command::types::string::{increx, updates};
use bytes::Bytes;
use std::ops::Range;

const VALUE: Argument = string("value");
const CONDITIONS: &[Argument] = &[
    token("nx", "NX"),
    token("xx", "XX"),
    string("ifeq-value").after("IFEQ"),
    string("ifne-value").after("IFNE"),
    integer("ifdeq-digest").after("IFDEQ"),
    integer("ifdne-digest").after("IFDNE"),
];
pub(super) const EXPIRATION: [Argument; 5] = [
    integer("seconds").after("EX"),
    integer("milliseconds").after("PX"),
    unix_time("unix-time-seconds").after("EXAT"),
    unix_time("unix-time-milliseconds").after("PXAT"),
    token("keepttl", "KEEPTTL"),
];
const EXPIRATION_OR_PERSIST: Argument =
    one_of("expiration", &[EXPIRATION[0], EXPIRATION[1], EXPIRATION[2], EXPIRATION[3], token("persist", "PERSIST")])
        .optional();

/// A command that adds to a number. Its event is `incrby` unless the row names another.
const fn counter(name: &'static str, arguments: i8) -> Command {
    command(name, arguments, WRITE | DENYOOM | FAST, Group::String)
        .one_key(&["RW", "access", "update"])
        .emits(b'$', "incrby")
}

pub(super) const COMMANDS: &[Command] = &[
    command("get", 2, READONLY | FAST, Group::String)
        .one_key(&["RO", "access"])
        .help("1.0.0", "Returns the value of a key, or the newest value if the key has siblings.")
        .takes_arguments(&[KEY]),
    command("set", -3, WRITE | DENYOOM, Group::String)
        .blind_if(|arguments| !["XX", "GET", "KEEPTTL"].iter().any(|option| has_option(arguments, 3, option)))
        .conditional_if(|arguments| has_option(arguments, 3, "NX") || Comparison::is_among(&arguments[3..]))
        .updates(updates::set)
        .looks_up(looks_up_with_get)
        .emits(b'$', "set")
        .one_key(&["RW", "access", "update", "variable_flags"])
        .note("RW and ACCESS due to the optional `GET` argument")
        .help("1.0.0", "Sets the value of a key, replacing all its siblings.")
        .takes_arguments(&[
            KEY,
            VALUE,
            one_of("condition", CONDITIONS).optional(),
            token("get", "GET").optional(),
            one_of("expiration", &EXPIRATION).optional(),
        ]),
    command("setnx", 3, WRITE | DENYOOM | FAST, Group::String)
        .conditional()
        .updates(updates::setnx)
        .emits(b'$', "set")
        .one_key(&["OW", "insert"])
        .help("1.0.0", "Sets a key only if it does not exist.")
        .takes_arguments(&[KEY, VALUE]),
    command("setex", 4, WRITE | DENYOOM, Group::String)
        .blind()
        .emits(b'$', "set")
        .one_key(&["OW", "update"])
        .help("2.0.0", "Sets a key and its time to live in seconds.")
        .takes_arguments(&[KEY, integer("seconds"), VALUE]),
    command("psetex", 4, WRITE | DENYOOM, Group::String)
        .blind()
        .emits(b'$', "set")
        .one_key(&["OW", "update"])
        .help("2.6.0", "Sets a key and its time to live in milliseconds.")
        .takes_arguments(&[KEY, integer("milliseconds"), VALUE]),
    command("getset", 3, WRITE | DENYOOM | FAST, Group::String)
        .updates(updates::getset)
        .looks_up(lookups::first)
        .emits(b'$', "set")
        .one_key(&["RW", "access", "update"])
        .help("1.0.0", "Sets a key and returns its previous value.")
        .deprecated("6.2.0", "`SET` with the `!GET` argument")
        .takes_arguments(&[KEY, VALUE]),
    command("getdel", 2, WRITE | FAST, Group::String)
        .updates(updates::getdel)
        .looks_up(lookups::first)
        .one_key(&["RW", "access", "delete"])
        .help("6.2.0", "Returns the value of a key and deletes the key.")
        .takes_arguments(&[KEY]),
    command("getex", -2, WRITE | FAST, Group::String)
        .updates(updates::getex)
        .looks_up(lookups::first)
        .one_key(&["RW", "access", "update"])
        .note("RW and UPDATE because it changes the TTL")
        .help("6.2.0", "Returns the value of a key and sets or removes its expiry.")
        .takes_arguments(&[KEY, EXPIRATION_OR_PERSIST]),
    command("mget", -2, READONLY | FAST, Group::String)
        .multi_key(MultiKey::OneRound)
        .keys(-1, 1, &["RO", "access"])
        .tips(&["request_policy:multi_shard"])
        .costs("O(N) in the number of keys")
        .help("1.0.0", "Returns the values of several keys.")
        .takes_arguments(&[KEY.multiple()]),
    command("mset", -3, WRITE | DENYOOM, Group::String)
        .blind()
        .multi_key(MultiKey::OneRound)
        .emits(b'$', "set")
        .keys(-1, 2, &["OW", "update"])
        .tips(&["request_policy:multi_shard", "response_policy:all_succeeded"])
        .costs("O(N) in the number of keys")
        .help("1.0.1", "Sets several keys.")
        .takes_arguments(&[block("key_value", &[KEY, VALUE]).multiple()]),
    command("msetnx", -3, WRITE | DENYOOM, Group::String)
        .has_steps_if(|_| true)
        .emits(b'$', "set")
        .keys(-1, 2, &["OW", "insert"])
        .tips(&["request_policy:multi_shard", "response_policy:agg_min"])
        .costs("O(N) in the number of keys")
        .help("1.0.1", "Sets several keys only if none of them exists.")
        .takes_arguments(&[block("key_value", &[KEY, VALUE]).multiple()]),
    command("msetex", -4, WRITE | DENYOOM, Group::String)
        .blind()
        .conditional_if(|arguments| SetOptions::of_msetex(arguments).is_ok_and(|(_, options)| options.depends_on_key()))
        .multi_key(MultiKey::OneRound)
        .emits(b'$', "set")
        .keys_found(1, Find::Counted { step: 2 }, &["OW", "update"])
        .tips(&["request_policy:multi_shard", "response_policy:all_succeeded"])
        .costs("O(N) in the number of keys")
        .help("8.4.0", "Sets several keys with one expiry, optionally only if all or none of them exist.")
        .takes_arguments(&[
            integer("numkeys"),
            block("data", &[KEY, VALUE]).multiple(),
            one_of("condition", CONDITIONS.split_at(2).0).optional(),
            one_of("expiration", &EXPIRATION).optional(),
        ]),
    command("delex", -2, WRITE | FAST, Group::String)
        .conditional_if(|arguments| arguments.len() == 4)
        .updates(updates::delex)
        .looks_up(|arguments| 0..usize::from(arguments.len() == 4))
        .one_key(&["RW", "delete", "variable_flags"])
        .costs("O(N) in the length of the value")
        .help("8.4.0", "Deletes a key, optionally depending on its value or digest.")
        .takes_arguments(&[KEY, one_of("condition", CONDITIONS.split_at(2).1).optional()]),
    command("delifeq", 3, WRITE | FAST, Group::String)
        .conditional()
        .updates(updates::delifeq)
        .one_key(&["RM", "delete"])
        .costs("O(N) in the length of the value")
        .help("9.0.0", "Deletes a key if it has the given value.")
        .takes_arguments(&[KEY, VALUE]),
    command("digest", 2, READONLY | FAST, Group::String)
        .one_key(&["RO", "access"])
        .costs("O(N) in the length of the value")
        .help("8.4.0", "Returns a hash of a key's value, for use with IFDEQ and IFDNE.")
        .takes_arguments(&[KEY]),
    command("strlen", 2, READONLY | FAST, Group::String)
        .one_key(&["RO"])
        .help("2.2.0", "Returns the length in bytes of a key's value.")
        .takes_arguments(&[KEY]),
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
    command("append", 3, WRITE | DENYOOM | FAST, Group::String)
        .updates(updates::append)
        .emits(b'$', "append")
        .one_key(&["RW", "insert"])
        .costs("O(N) in the length of the value, which is read and written whole")
        .help("2.0.0", "Appends to a key's value and returns its new length.")
        .takes_arguments(&[KEY, string("value")]),
    command("getrange", 4, READONLY, Group::String)
        .one_key(&["RO", "access"])
        .costs("O(N) in the length of the value")
        .help("2.4.0", "Returns the substring between two indexes, inclusive.")
        .takes_arguments(&[KEY, integer("start"), integer("end")]),
    command("substr", 4, READONLY, Group::String)
        .one_key(&["RO", "access"])
        .costs("O(N) in the length of the value")
        .help("1.0.0", "The old name of GETRANGE.")
        .deprecated("2.0.0", "`GETRANGE`")
        .takes_arguments(&[KEY, integer("start"), integer("end")]),
    command("setrange", 4, WRITE | DENYOOM, Group::String)
        .updates(updates::setrange)
        .emits(b'$', "setrange")
        .one_key(&["RW", "update"])
        .costs("O(N) in the length of the value, which is read and written whole")
        .help("2.2.0", "Overwrites part of a value and returns its new length. A gap is padded with zero bytes.")
        .takes_arguments(&[KEY, integer("offset"), string("value")]),
    command("lcs", -3, READONLY, Group::String)
        .multi_key(MultiKey::OneRound)
        .keys(2, 1, &["RO", "access"])
        .costs("O(N*M) in the lengths of the values")
        .help("7.0.0", "Finds the longest common subsequence of two strings.")
        .takes_arguments(&[
            key("key1"),
            key("key2"),
            token("len", "LEN").optional(),
            token("idx", "IDX").optional(),
            integer("len").after("MINMATCHLEN").optional(),
            token("withmatchlen", "WITHMATCHLEN").optional(),
        ]),
];

/// `SET` reads its key for the client only with the `GET` option.
fn looks_up_with_get(arguments: &[Bytes]) -> Range<usize> {
    0..usize::from(has_option(arguments, 3, "GET"))
}
