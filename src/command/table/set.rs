//! Command table rows for the set commands.

use super::argument::{Argument, COUNT, CURSOR, KEY, MATCH, integer, key, string};
use super::build::command;
use super::collection::{KEY_AND_COUNT, counts, joins, on_members, pops, samples, scans};
use super::execution::MultiKey;
use super::flag::{DENYOOM, FAST, READONLY, WRITE};
use super::place::Access;
use super::{Command, Group, cost};
use crate::command::types::set::algebra::{self, difference, intersection, reply_with, store_result, union};
use crate::command::types::{Evaluate, held, needs, random, set};
use crate::domain::collection::{AccessPattern, Kind};
use crate::resp::listed::Shape;

const SOURCES: &[Argument] = &[KEY.multiple()];
const DESTINATION_AND_SOURCES: &[Argument] = &[key("destination"), KEY.of_second_keys().multiple()];

/// A command that returns a combination of sets.
const fn combines(name: &'static str, join: MultiKey, evaluate: Evaluate) -> Command {
    joins(name, -2, READONLY, Group::Set, join)
        .evaluates(evaluate)
        .keys(-1, 1, &["RO", "access"])
        .tips(&["nondeterministic_output_order"])
        .takes_arguments(SOURCES)
}

/// A command that stores a combination of sets. `access` applies to the destination.
const fn stores(name: &'static str, join: MultiKey, access: Access, evaluate: Evaluate) -> Command {
    joins(name, -3, WRITE | DENYOOM, Group::Set, join)
        .evaluates(evaluate)
        .stores_in_first_key()
        .emits(b's', name)
        .one_key(access)
        .keys_from(2, -1, 1, &["RO", "access"])
        .takes_arguments(DESTINATION_AND_SOURCES)
}

pub(super) const COMMANDS: &[Command] = &[
    on_members("sadd", -3, WRITE | DENYOOM | FAST, Group::Set, set::sadd)
        .blind()
        .emits(b's', "sadd")
        .one_key(&["RW", "insert"])
        .help("1.0.0", "Adds members to a set and returns the number of new members.")
        .takes_arguments(&[KEY, string("member").multiple()]),
    on_members("srem", -3, WRITE | FAST, Group::Set, |call, keys| held::remove(call, keys, Kind::Set))
        .emits_removal(b's', "srem")
        .one_key(&["RW", "delete"])
        .help("1.0.0", "Removes members from a set and returns the number removed.")
        .takes_arguments(&[KEY, string("member").multiple()]),
    command("smembers", 2, READONLY, Group::Set)
        .evaluates(set::smembers)
        .needs(|_| AccessPattern::Each)
        .streams(Shape::Set)
        .one_key(&["RO", "access"])
        .tips(&["nondeterministic_output_order"])
        .costs(cost::ALL)
        .help("1.0.0", "Returns all members of a set.")
        .takes_arguments(&[KEY]),
    counts("scard", Group::Set, |_, keys| held::length(keys, Kind::Set)).help("1.0.0", "Counts the members of a set."),
    on_members("sismember", 3, READONLY | FAST, Group::Set, set::sismember)
        .one_key(&["RO"])
        .help("1.0.0", "Checks whether a member belongs to a set.")
        .takes_arguments(&[KEY, string("member")]),
    on_members("smismember", -3, READONLY | FAST, Group::Set, set::smismember)
        .one_key(&["RO", "access"])
        .help("6.2.0", "Checks whether each of several members belongs to a set.")
        .takes_arguments(&[KEY, string("member").multiple()]),
    on_members("smove", 4, WRITE | FAST, Group::Set, set::smove)
        .multi_key(MultiKey::MovesMember)
        .one_key(&["RW", "access", "delete"])
        .keys_from(2, 2, 1, &["RW", "insert"])
        .help("1.0.0", "Moves a member from one set to another, atomically.")
        .takes_arguments(&[key("source"), key("destination").of_second_keys(), string("member")]),
    pops("spop", Group::Set, random::spop)
        .random()
        .needs(needs::drawn)
        .emits_removal(b's', "spop")
        .tips(&["nondeterministic_output"])
        .help(
            "1.0.0",
            "Removes and returns random members of a set. During a network partition, two nodes may return the \
             same member.",
        ),
    samples("srandmember", Group::Set, random::srandmember)
        .help("1.0.0", "Returns random members of a set.")
        .takes_arguments(KEY_AND_COUNT),
    combines("sinter", MultiKey::Intersection, |_, keys| reply_with(intersection, keys))
        .help("1.0.0", "Returns the intersection of sets."),
    combines("sunion", MultiKey::Union, |_, keys| reply_with(union, keys)).help("1.0.0", "Returns the union of sets."),
    combines("sdiff", MultiKey::Difference, |_, keys| reply_with(difference, keys))
        .help("1.0.0", "Returns the difference between the first set and the others."),
    stores("sinterstore", MultiKey::Intersection, &["RW", "update"], |_, keys| store_result(intersection, keys))
        .help("1.0.0", "Stores the intersection of sets in a key."),
    stores("sunionstore", MultiKey::Union, &["OW", "update"], |_, keys| store_result(union, keys))
        .help("1.0.0", "Stores the union of sets in a key."),
    stores("sdiffstore", MultiKey::Difference, &["OW", "update"], |_, keys| store_result(difference, keys))
        .help("1.0.0", "Stores the difference between the first set and the others in a key."),
    joins("sintercard", -3, READONLY, Group::Set, MultiKey::Intersection)
        .evaluates(algebra::sintercard)
        .counted_keys(1, &["RO", "access"])
        .help("7.0.0", "Counts the members in the intersection of sets.")
        .takes_arguments(&[integer("numkeys"), KEY.multiple(), integer("limit").after("LIMIT").optional()]),
    scans("sscan", Group::Set, set::sscan)
        .help("2.8.0", "Iterates over the members of a set.")
        .takes_arguments(&[KEY, CURSOR, MATCH, COUNT]),
];
