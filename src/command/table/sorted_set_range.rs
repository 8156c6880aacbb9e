//! Command table rows for the sorted set range commands.

use super::argument::{Argument, block, double, integer, key, one_of, string, token};
use super::build::command;
use super::execution::MultiKey;
use super::flag::{DENYOOM, FAST, READONLY, WRITE};
use super::{Command, Group, cost};
use crate::command::types::{Evaluate, needs, sorted_set};
use crate::resp::listed::Shape;

const KEY: Argument = key("key");
const WITH_SCORES: Argument = token("withscores", "WITHSCORES").optional();
const LIMIT: Argument = block("offset_count", &[integer("offset"), integer("count")]).after("LIMIT").optional();
const SORT_BY: Argument = one_of("sortby", &[token("byscore", "BYSCORE"), token("bylex", "BYLEX")]).optional();
const REVERSE: Argument = token("rev", "REV").optional();

/// A command that returns the members in a range.
const fn reads_range(name: &'static str, evaluate: Evaluate) -> Command {
    command(name, -4, READONLY, Group::SortedSet)
        .evaluates(evaluate)
        .streams(Shape::Scores)
        .one_key(&["RO", "access"])
        .costs(cost::RANGE)
}

/// A command that removes the members in a range.
const fn removes_range(name: &'static str, evaluate: Evaluate) -> Command {
    command(name, 4, WRITE, Group::SortedSet)
        .evaluates(evaluate)
        .emits_removal(b'z', name)
        .one_key(&["RW", "delete"])
        .costs(cost::RANGE)
}

pub(super) const COMMANDS: &[Command] = &[
    reads_range("zrange", sorted_set::range::zrange)
        .needs(needs::span)
        .help("1.2.0", "Returns the members in a rank, score or lexicographical range.")
        .takes_arguments(&[KEY, string("start"), string("stop"), SORT_BY, REVERSE, LIMIT, WITH_SCORES]),
    command("zrangestore", -5, WRITE | DENYOOM, Group::SortedSet)
        .evaluates(sorted_set::range::zrangestore)
        .multi_key(MultiKey::Range)
        .stores_in_first_key()
        .emits(b'z', "zrangestore")
        .one_key(&["OW", "update"])
        .keys_from(2, 2, 1, &["RO", "access"])
        .costs(cost::RANGE)
        .help("6.2.0", "Stores the members in a rank, score or lexicographical range in a key.")
        .takes_arguments(&[
            key("dst"),
            key("src").of_second_keys(),
            string("min"),
            string("max"),
            SORT_BY,
            REVERSE,
            LIMIT,
        ]),
    reads_range("zrevrange", sorted_set::range::zrevrange)
        .needs(needs::reversed_ranks)
        .deprecated("6.2.0", "`ZRANGE` with the `REV` argument")
        .help("1.2.0", "Returns the members in a rank range, by descending score.")
        .takes_arguments(&[KEY, integer("start"), integer("stop"), WITH_SCORES]),
    reads_range("zrangebyscore", sorted_set::range::zrangebyscore)
        .needs(needs::scores)
        .deprecated("6.2.0", "`ZRANGE` with the `BYSCORE` argument")
        .help("1.0.5", "Returns the members in a score range.")
        .takes_arguments(&[KEY, double("min"), double("max"), WITH_SCORES, LIMIT]),
    reads_range("zrevrangebyscore", sorted_set::range::zrevrangebyscore)
        .needs(needs::reversed_scores)
        .deprecated("6.2.0", "`ZRANGE` with the `REV` and `BYSCORE` arguments")
        .help("2.2.0", "Returns the members in a score range, by descending score.")
        .takes_arguments(&[KEY, double("max"), double("min"), WITH_SCORES, LIMIT]),
    reads_range("zrangebylex", sorted_set::range::zrangebylex)
        .needs(needs::names)
        .deprecated("6.2.0", "`ZRANGE` with the `BYLEX` argument")
        .help("2.8.9", "Returns the members in a lexicographical range. All scores must be equal.")
        .takes_arguments(&[KEY, string("min"), string("max"), LIMIT]),
    reads_range("zrevrangebylex", sorted_set::range::zrevrangebylex)
        .needs(needs::reversed_names)
        .deprecated("6.2.0", "`ZRANGE` with the `REV` and `BYLEX` arguments")
        .help("2.8.9", "Returns the members in a lexicographical range, in reverse order. All scores must be equal.")
        .takes_arguments(&[KEY, string("max"), string("min"), LIMIT]),
    command("zcount", 4, READONLY | FAST, Group::SortedSet)
        .evaluates(sorted_set::range::zcount)
        .needs(needs::count_of_scores)
        .counts_omitted()
        .one_key(&["RO", "access"])
        .costs(cost::RANK)
        .help("2.0.0", "Counts the members in a score range.")
        .takes_arguments(&[KEY, double("min"), double("max")]),
    command("zlexcount", 4, READONLY | FAST, Group::SortedSet)
        .evaluates(sorted_set::range::zlexcount)
        .needs(needs::count_of_names)
        .counts_omitted()
        .one_key(&["RO", "access"])
        .costs(cost::RANK)
        .help("2.8.9", "Counts the members in a lexicographical range. All scores must be equal.")
        .takes_arguments(&[KEY, string("min"), string("max")]),
    removes_range("zremrangebyrank", sorted_set::range::zremrangebyrank)
        .needs(needs::ranks)
        .help("2.0.0", "Removes the members in a rank range and returns the number removed.")
        .takes_arguments(&[KEY, integer("start"), integer("stop")]),
    removes_range("zremrangebyscore", sorted_set::range::zremrangebyscore)
        .needs(needs::scores)
        .help("1.2.0", "Removes the members in a score range and returns the number removed.")
        .takes_arguments(&[KEY, double("min"), double("max")]),
    removes_range("zremrangebylex", sorted_set::range::zremrangebylex)
        .needs(needs::names)
        .help(
            "2.8.9",
            "Removes the members in a lexicographical range and returns the number removed. All scores must be equal.",
        )
        .takes_arguments(&[KEY, string("min"), string("max")]),
];
