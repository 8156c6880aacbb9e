//! Command table rows for the set commands.

use super::argument::{Argument, integer, key, string};
use super::build::command;
use super::execution::MultiKey;
use super::flag::{DENYOOM, FAST, READONLY, WRITE};
use super::keys::{COUNT, CURSOR, MATCH};
use super::{Command, Group, cost};
use crate::command::types::set::algebra::{self, difference, intersection, union};
use crate::command::types::{Evaluate, needs, random, set};
use crate::domain::collection::AccessPattern;
use crate::resp::listed::Shape;

const KEY: Argument = key("key");

/// A command that stores a combination of sets.
const fn stores(name: &'static str, evaluate: Evaluate) -> Command {
    command(name, -3, WRITE | DENYOOM, Group::Set).evaluates(evaluate).stores_in_first_key().emits(b's', name)
}

/// A command that needs only the members that it names.
const fn on_members(name: &'static str, arity: i8, flags: u16, evaluate: Evaluate) -> Command {
    command(name, arity, flags, Group::Set).evaluates(evaluate).needs(|_| AccessPattern::Named).costs(cost::EACH)
}

pub(super) const COMMANDS: &[Command] = &[
    on_members("sadd", -3, WRITE | DENYOOM | FAST, set::sadd)
        .blind()
        .emits(b's', "sadd")
        .one_key(&["RW", "insert"])
        .help("1.0.0", "Adds members to a set and returns the number of new members.")
        .takes_arguments(&[KEY, string("member").multiple()]),
    on_members("srem", -3, WRITE | FAST, set::srem)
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
    command("scard", 2, READONLY | FAST, Group::Set)
        .evaluates(set::scard)
        .needs(|_| AccessPattern::Number)
        .counts_omitted()
        .one_key(&["RO"])
        .help("1.0.0", "Counts the members of a set.")
        .takes_arguments(&[KEY]),
    on_members("sismember", 3, READONLY | FAST, set::sismember)
        .one_key(&["RO"])
        .help("1.0.0", "Checks whether a member belongs to a set.")
        .takes_arguments(&[KEY, string("member")]),
    on_members("smismember", -3, READONLY | FAST, set::smismember)
        .one_key(&["RO", "access"])
        .help("6.2.0", "Checks whether each of several members belongs to a set.")
        .takes_arguments(&[KEY, string("member").multiple()]),
    on_members("smove", 4, WRITE | FAST, set::smove)
        .multi_key(MultiKey::MovesMember)
        .one_key(&["RW", "access", "delete"])
        .keys_from(2, 2, 1, &["RW", "insert"])
        .help("1.0.0", "Moves a member from one set to another, atomically.")
        .takes_arguments(&[key("source"), key("destination").of_second_keys(), string("member")]),
    command("spop", -2, WRITE | FAST, Group::Set)
        .random()
        .evaluates(random::spop)
        .needs(needs::drawn)
        .emits_removal(b's', "spop")
        .one_key(&["RW", "access", "delete"])
        .tips(&["nondeterministic_output"])
        .costs(cost::EACH)
        .help(
            "1.0.0",
            "Removes and returns random members of a set. During a network partition, two nodes may return the \
             same member.",
        )
        .takes_arguments(&[KEY, integer("count").optional()]),
    command("srandmember", -2, READONLY, Group::Set)
        .random()
        .evaluates(random::srandmember)
        .needs(needs::sampled)
        .one_key(&["RO", "access"])
        .tips(&["nondeterministic_output"])
        .costs(cost::EACH)
        .help("1.0.0", "Returns random members of a set.")
        .takes_arguments(&[KEY, integer("count").optional()]),
    command("sinter", -2, READONLY, Group::Set)
        .evaluates(|_, keys| algebra::reply_with(intersection, keys))
        .multi_key(MultiKey::Intersection)
        .keys(-1, 1, &["RO", "access"])
        .tips(&["nondeterministic_output_order"])
        .costs(cost::INTERSECTION)
        .help("1.0.0", "Returns the intersection of sets.")
        .takes_arguments(&[key("key").multiple()]),
    command("sunion", -2, READONLY, Group::Set)
        .evaluates(|_, keys| algebra::reply_with(union, keys))
        .multi_key(MultiKey::Union)
        .keys(-1, 1, &["RO", "access"])
        .tips(&["nondeterministic_output_order"])
        .costs(cost::ALL_KEYS)
        .help("1.0.0", "Returns the union of sets.")
        .takes_arguments(&[key("key").multiple()]),
    command("sdiff", -2, READONLY, Group::Set)
        .evaluates(|_, keys| algebra::reply_with(difference, keys))
        .multi_key(MultiKey::Difference)
        .keys(-1, 1, &["RO", "access"])
        .tips(&["nondeterministic_output_order"])
        .costs(cost::DIFFERENCE)
        .help("1.0.0", "Returns the difference between the first set and the others.")
        .takes_arguments(&[key("key").multiple()]),
    stores("sinterstore", |_, keys| algebra::store_result(intersection, keys))
        .multi_key(MultiKey::Intersection)
        .one_key(&["RW", "update"])
        .keys_from(2, -1, 1, &["RO", "access"])
        .costs(cost::INTERSECTION)
        .help("1.0.0", "Stores the intersection of sets in a key.")
        .takes_arguments(&[key("destination"), key("key").of_second_keys().multiple()]),
    stores("sunionstore", |_, keys| algebra::store_result(union, keys))
        .multi_key(MultiKey::Union)
        .one_key(&["OW", "update"])
        .keys_from(2, -1, 1, &["RO", "access"])
        .costs(cost::ALL_KEYS)
        .help("1.0.0", "Stores the union of sets in a key.")
        .takes_arguments(&[key("destination"), key("key").of_second_keys().multiple()]),
    stores("sdiffstore", |_, keys| algebra::store_result(difference, keys))
        .multi_key(MultiKey::Difference)
        .one_key(&["OW", "update"])
        .keys_from(2, -1, 1, &["RO", "access"])
        .costs(cost::DIFFERENCE)
        .help("1.0.0", "Stores the difference between the first set and the others in a key.")
        .takes_arguments(&[key("destination"), key("key").of_second_keys().multiple()]),
    command("sintercard", -3, READONLY, Group::Set)
        .evaluates(algebra::sintercard)
        .multi_key(MultiKey::Intersection)
        .counted_keys(1, &["RO", "access"])
        .costs(cost::INTERSECTION)
        .help("7.0.0", "Counts the members in the intersection of sets.")
        .takes_arguments(&[integer("numkeys"), key("key").multiple(), integer("limit").after("LIMIT").optional()]),
    command("sscan", -3, READONLY, Group::Set)
        .evaluates(set::sscan)
        .needs(needs::page)
        .one_key(&["RO", "access"])
        .tips(&["nondeterministic_output"])
        .costs(cost::EACH)
        .help("2.8.0", "Iterates over the members of a set.")
        .takes_arguments(&[KEY, CURSOR, MATCH, COUNT]),
];
