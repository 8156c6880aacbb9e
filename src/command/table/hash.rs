//! Command table rows for the hash commands.

use super::argument::{COUNT, CURSOR, KEY, MATCH, block, double, integer, string, token};
use super::build::command;
use super::collection::{counts, on_members, samples, scans};
use super::flag::{DENYOOM, FAST, READONLY, WRITE};
use super::{Command, Group, cost};
use crate::command::types::{Evaluate, hash, held, in_place, random};
use crate::domain::collection::{AccessPattern, Kind};
use crate::resp::listed::Shape;

/// A command that writes the fields that it names.
const fn writes_fields(name: &'static str, arity: i8, evaluate: Evaluate) -> Command {
    command(name, arity, WRITE | DENYOOM | FAST, Group::Hash)
        .evaluates(evaluate)
        .needs(|_| AccessPattern::Paired { is_second: false })
        .costs(cost::EACH)
}

/// A command that reads the fields that it names.
const fn reads_fields(name: &'static str, arity: i8, evaluate: Evaluate) -> Command {
    on_members(name, arity, READONLY | FAST, Group::Hash, evaluate)
}

/// A command that returns something of every field.
const fn reads_all(name: &'static str, evaluate: Evaluate) -> Command {
    command(name, 2, READONLY, Group::Hash)
        .evaluates(evaluate)
        .needs(|_| AccessPattern::Each)
        .one_key(&["RO", "access"])
        .tips(&["nondeterministic_output_order"])
        .costs(cost::ALL)
        .takes_arguments(&[KEY])
}

pub(super) const COMMANDS: &[Command] = &[
    writes_fields("hset", -4, hash::hset)
        .blind()
        .emits(b'h', "hset")
        .even_if_unchanged()
        .one_key(&["RW", "update"])
        .help("2.0.0", "Sets fields of a hash and returns the number of new fields.")
        .takes_arguments(&[KEY, block("field_value", &[string("field"), string("value")]).multiple()]),
    writes_fields("hmset", -4, hash::hmset)
        .blind()
        .emits(b'h', "hset")
        .even_if_unchanged()
        .one_key(&["RW", "update"])
        .deprecated("4.0.0", "`HSET` with multiple field-value pairs")
        .help("2.0.0", "Sets fields of a hash.")
        .takes_arguments(&[KEY, block("field_value", &[string("field"), string("value")]).multiple()]),
    writes_fields("hsetnx", 4, hash::hsetnx)
        .conditional()
        .emits(b'h', "hset")
        .one_key(&["RW", "insert"])
        .help("2.0.0", "Sets a field of a hash only if the field does not exist.")
        .takes_arguments(&[KEY, string("field"), string("value")]),
    reads_fields("hget", 3, hash::hget)
        .one_key(&["RO", "access"])
        .help("2.0.0", "Returns the value of a field.")
        .takes_arguments(&[KEY, string("field")]),
    reads_fields("hmget", -3, hash::hmget)
        .one_key(&["RO", "access"])
        .help("2.0.0", "Returns the values of several fields.")
        .takes_arguments(&[KEY, string("field").multiple()]),
    reads_all("hgetall", hash::hgetall)
        .streams(Shape::Map)
        .answers_in_place(in_place::hgetall)
        .help("2.0.0", "Returns all fields and values of a hash."),
    reads_all("hkeys", hash::hkeys).streams(Shape::Names).help("2.0.0", "Returns all fields of a hash."),
    reads_all("hvals", hash::hvals).streams(Shape::Values).help("2.0.0", "Returns all values of a hash."),
    counts("hlen", Group::Hash, |_, keys| held::length(keys, Kind::Hash)).help("2.0.0", "Counts the fields of a hash."),
    reads_fields("hexists", 3, hash::hexists)
        .one_key(&["RO"])
        .help("2.0.0", "Checks whether a field exists in a hash.")
        .takes_arguments(&[KEY, string("field")]),
    reads_fields("hstrlen", 3, hash::hstrlen)
        .one_key(&["RO"])
        .help("3.2.0", "Returns the length in bytes of a field's value.")
        .takes_arguments(&[KEY, string("field")]),
    on_members("hdel", -3, WRITE | FAST, Group::Hash, |call, keys| held::remove(call, keys, Kind::Hash))
        .emits_removal(b'h', "hdel")
        .one_key(&["RW", "delete"])
        .help("2.0.0", "Removes fields from a hash and returns the number removed.")
        .takes_arguments(&[KEY, string("field").multiple()]),
    writes_fields("hincrby", 4, hash::hincrby)
        .emits(b'h', "hincrby")
        .even_if_unchanged()
        .one_key(&["RW", "access", "update"])
        .help("2.0.0", "Increments the integer value of a field. Concurrent increments on different nodes all count.")
        .takes_arguments(&[KEY, string("field"), integer("increment")]),
    writes_fields("hincrbyfloat", 4, hash::hincrbyfloat)
        .emits(b'h', "hincrbyfloat")
        .even_if_unchanged()
        .one_key(&["RW", "access", "update"])
        .help("2.6.0", "Increments the floating-point value of a field, as a read followed by a write.")
        .takes_arguments(&[KEY, string("field"), double("increment")]),
    samples("hrandfield", Group::Hash, random::hrandfield)
        .help("6.2.0", "Returns random fields of a hash.")
        .takes_arguments(&[
            KEY,
            block("options", &[integer("count"), token("withvalues", "WITHVALUES").optional()]).optional(),
        ]),
    scans("hscan", Group::Hash, hash::hscan)
        .help("2.8.0", "Iterates over the fields and values of a hash.")
        .takes_arguments(&[KEY, CURSOR, MATCH, COUNT, token("novalues", "NOVALUES").optional()]),
];
