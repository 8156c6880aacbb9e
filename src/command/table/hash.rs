//! Command table rows for the hash commands.

use super::argument::{Argument, block, double, integer, key, pattern, string, token};
use super::build::command;
use super::flag::{DENYOOM, FAST, READONLY, WRITE};
use super::{Command, Group, cost};
use crate::command::types::{hash, in_place, needs, random};
use crate::resp::listed::Shape;

const KEY: Argument = key("key");

pub(super) const COMMANDS: &[Command] = &[
    command("hset", -4, WRITE | DENYOOM | FAST, Group::Hash)
        .blind()
        .evaluates(hash::hset)
        .needs(needs::named_with_values)
        .emits(b'h', "hset")
        .even_if_unchanged()
        .one_key(&["RW", "update"])
        .costs(cost::EACH)
        .help("2.0.0", "Sets fields of a hash and returns the number of new fields.")
        .takes_arguments(&[KEY, block("field_value", &[string("field"), string("value")]).multiple()]),
    command("hmset", -4, WRITE | DENYOOM | FAST, Group::Hash)
        .blind()
        .evaluates(hash::hmset)
        .needs(needs::named_with_values)
        .emits(b'h', "hset")
        .even_if_unchanged()
        .one_key(&["RW", "update"])
        .deprecated("4.0.0", "`HSET` with multiple field-value pairs")
        .costs(cost::EACH)
        .help("2.0.0", "Sets fields of a hash.")
        .takes_arguments(&[KEY, block("field_value", &[string("field"), string("value")]).multiple()]),
    command("hsetnx", 4, WRITE | DENYOOM | FAST, Group::Hash)
        .conditional()
        .evaluates(hash::hsetnx)
        .needs(needs::named_with_values)
        .emits(b'h', "hset")
        .one_key(&["RW", "insert"])
        .costs(cost::EACH)
        .help("2.0.0", "Sets a field of a hash only if the field does not exist.")
        .takes_arguments(&[KEY, string("field"), string("value")]),
    command("hget", 3, READONLY | FAST, Group::Hash)
        .evaluates(hash::hget)
        .needs(needs::named)
        .one_key(&["RO", "access"])
        .costs(cost::EACH)
        .help("2.0.0", "Returns the value of a field.")
        .takes_arguments(&[KEY, string("field")]),
    command("hmget", -3, READONLY | FAST, Group::Hash)
        .evaluates(hash::hmget)
        .needs(needs::named)
        .one_key(&["RO", "access"])
        .costs(cost::EACH)
        .help("2.0.0", "Returns the values of several fields.")
        .takes_arguments(&[KEY, string("field").multiple()]),
    command("hgetall", 2, READONLY, Group::Hash)
        .evaluates(hash::hgetall)
        .needs(needs::each)
        .streams(Shape::Map)
        .answers_in_place(in_place::hgetall)
        .one_key(&["RO", "access"])
        .tips(&["nondeterministic_output_order"])
        .costs(cost::ALL)
        .help("2.0.0", "Returns all fields and values of a hash.")
        .takes_arguments(&[KEY]),
    command("hkeys", 2, READONLY, Group::Hash)
        .evaluates(hash::hkeys)
        .needs(needs::each)
        .streams(Shape::Names)
        .one_key(&["RO", "access"])
        .tips(&["nondeterministic_output_order"])
        .costs(cost::ALL)
        .help("2.0.0", "Returns all fields of a hash.")
        .takes_arguments(&[KEY]),
    command("hvals", 2, READONLY, Group::Hash)
        .evaluates(hash::hvals)
        .needs(needs::each)
        .streams(Shape::Values)
        .one_key(&["RO", "access"])
        .tips(&["nondeterministic_output_order"])
        .costs(cost::ALL)
        .help("2.0.0", "Returns all values of a hash.")
        .takes_arguments(&[KEY]),
    command("hlen", 2, READONLY | FAST, Group::Hash)
        .evaluates(hash::hlen)
        .needs(needs::number)
        .counts_omitted()
        .one_key(&["RO"])
        .help("2.0.0", "Counts the fields of a hash.")
        .takes_arguments(&[KEY]),
    command("hexists", 3, READONLY | FAST, Group::Hash)
        .evaluates(hash::hexists)
        .needs(needs::named)
        .one_key(&["RO"])
        .costs(cost::EACH)
        .help("2.0.0", "Checks whether a field exists in a hash.")
        .takes_arguments(&[KEY, string("field")]),
    command("hstrlen", 3, READONLY | FAST, Group::Hash)
        .evaluates(hash::hstrlen)
        .needs(needs::named)
        .one_key(&["RO"])
        .costs(cost::EACH)
        .help("3.2.0", "Returns the length in bytes of a field's value.")
        .takes_arguments(&[KEY, string("field")]),
    command("hdel", -3, WRITE | FAST, Group::Hash)
        .evaluates(hash::hdel)
        .needs(needs::named)
        .emits_removal(b'h', "hdel")
        .one_key(&["RW", "delete"])
        .costs(cost::EACH)
        .help("2.0.0", "Removes fields from a hash and returns the number removed.")
        .takes_arguments(&[KEY, string("field").multiple()]),
    command("hincrby", 4, WRITE | DENYOOM | FAST, Group::Hash)
        .evaluates(hash::hincrby)
        .needs(needs::named_with_values)
        .emits(b'h', "hincrby")
        .even_if_unchanged()
        .one_key(&["RW", "access", "update"])
        .costs(cost::EACH)
        .help("2.0.0", "Increments the integer value of a field. Concurrent increments on different nodes all count.")
        .takes_arguments(&[KEY, string("field"), integer("increment")]),
    command("hincrbyfloat", 4, WRITE | DENYOOM | FAST, Group::Hash)
        .evaluates(hash::hincrbyfloat)
        .needs(needs::named_with_values)
        .emits(b'h', "hincrbyfloat")
        .even_if_unchanged()
        .one_key(&["RW", "access", "update"])
        .costs(cost::EACH)
        .help("2.6.0", "Increments the floating-point value of a field, as a read followed by a write.")
        .takes_arguments(&[KEY, string("field"), double("increment")]),
    command("hrandfield", -2, READONLY, Group::Hash)
        .random()
        .evaluates(random::hrandfield)
        .needs(needs::sampled)
        .one_key(&["RO", "access"])
        .tips(&["nondeterministic_output"])
        .costs(cost::EACH)
        .help("6.2.0", "Returns random fields of a hash.")
        .takes_arguments(&[
            KEY,
            block("options", &[integer("count"), token("withvalues", "WITHVALUES").optional()]).optional(),
        ]),
    command("hscan", -3, READONLY, Group::Hash)
        .evaluates(hash::hscan)
        .needs(needs::page)
        .one_key(&["RO", "access"])
        .tips(&["nondeterministic_output"])
        .costs(cost::EACH)
        .help("2.8.0", "Iterates over the fields and values of a hash.")
        .takes_arguments(&[
            KEY,
            integer("cursor"),
            pattern("pattern").after("MATCH").optional(),
            integer("count").after("COUNT").optional(),
            token("novalues", "NOVALUES").optional(),
        ]),
];
