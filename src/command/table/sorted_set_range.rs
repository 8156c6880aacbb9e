//! Command table rows for the sorted set range commands.

use super::argument::{Argument, block, double, integer, key, one_of, string, token};
use super::build::command;
use super::execution::MultiKey;
use super::flag::{DENYOOM, FAST, READONLY, WRITE};
use super::{Command, Group, cost};
use crate::command::types::{needs, sorted_set};
use crate::resp::listed::Shape;

const KEY: Argument = key("key");
const WITH_SCORES: Argument = token("withscores", "WITHSCORES").optional();
const LIMIT: Argument = block("offset_count", &[integer("offset"), integer("count")]).after("LIMIT").optional();
const SORT_BY: Argument = one_of("sortby", &[token("byscore", "BYSCORE"), token("bylex", "BYLEX")]).optional();
const REVERSE: Argument = token("rev", "REV").optional();

pub(super) const COMMANDS: &[Command] = &[
    command("zrange", -4, READONLY, Group::SortedSet)
        .evaluates(sorted_set::range::zrange)
        .needs(needs::span)
        .streams(Shape::Scores)
        .one_key(&["RO", "access"])
        .costs(cost::RANGE)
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
    command("zrevrange", -4, READONLY, Group::SortedSet)
        .evaluates(sorted_set::range::zrevrange)
        .needs(needs::reversed_ranks)
        .streams(Shape::Scores)
        .one_key(&["RO", "access"])
        .deprecated("6.2.0", "`ZRANGE` with the `REV` argument")
        .costs(cost::RANGE)
        .help("1.2.0", "Returns the members in a rank range, by descending score.")
        .takes_arguments(&[KEY, integer("start"), integer("stop"), WITH_SCORES]),
    command("zrangebyscore", -4, READONLY, Group::SortedSet)
        .evaluates(sorted_set::range::zrangebyscore)
        .needs(needs::scores)
        .streams(Shape::Scores)
        .one_key(&["RO", "access"])
        .deprecated("6.2.0", "`ZRANGE` with the `BYSCORE` argument")
        .costs(cost::RANGE)
        .help("1.0.5", "Returns the members in a score range.")
        .takes_arguments(&[KEY, double("min"), double("max"), WITH_SCORES, LIMIT]),
    command("zrevrangebyscore", -4, READONLY, Group::SortedSet)
        .evaluates(sorted_set::range::zrevrangebyscore)
        .needs(needs::reversed_scores)
        .streams(Shape::Scores)
        .one_key(&["RO", "access"])
        .deprecated("6.2.0", "`ZRANGE` with the `REV` and `BYSCORE` arguments")
        .costs(cost::RANGE)
        .help("2.2.0", "Returns the members in a score range, by descending score.")
        .takes_arguments(&[KEY, double("max"), double("min"), WITH_SCORES, LIMIT]),
    command("zrangebylex", -4, READONLY, Group::SortedSet)
        .evaluates(sorted_set::range::zrangebylex)
        .needs(needs::names)
        .streams(Shape::Scores)
        .one_key(&["RO", "access"])
        .deprecated("6.2.0", "`ZRANGE` with the `BYLEX` argument")
        .costs(cost::RANGE)
        .help("2.8.9", "Returns the members in a lexicographical range. All scores must be equal.")
        .takes_arguments(&[KEY, string("min"), string("max"), LIMIT]),
    command("zrevrangebylex", -4, READONLY, Group::SortedSet)
        .evaluates(sorted_set::range::zrevrangebylex)
        .needs(needs::reversed_names)
        .streams(Shape::Scores)
        .one_key(&["RO", "access"])
        .deprecated("6.2.0", "`ZRANGE` with the `REV` and `BYLEX` arguments")
        .costs(cost::RANGE)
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
    command("zremrangebyrank", 4, WRITE, Group::SortedSet)
        .evaluates(sorted_set::range::zremrangebyrank)
        .needs(needs::ranks)
        .emits_removal(b'z', "zremrangebyrank")
        .one_key(&["RW", "delete"])
        .costs(cost::RANGE)
        .help("2.0.0", "Removes the members in a rank range and returns the number removed.")
        .takes_arguments(&[KEY, integer("start"), integer("stop")]),
    command("zremrangebyscore", 4, WRITE, Group::SortedSet)
        .evaluates(sorted_set::range::zremrangebyscore)
        .needs(needs::scores)
        .emits_removal(b'z', "zremrangebyscore")
        .one_key(&["RW", "delete"])
        .costs(cost::RANGE)
        .help("1.2.0", "Removes the members in a score range and returns the number removed.")
        .takes_arguments(&[KEY, double("min"), double("max")]),
    command("zremrangebylex", 4, WRITE, Group::SortedSet)
        .evaluates(sorted_set::range::zremrangebylex)
        .needs(needs::names)
        .emits_removal(b'z', "zremrangebylex")
        .one_key(&["RW", "delete"])
        .costs(cost::RANGE)
        .help(
            "2.8.9",
            "Removes the members in a lexicographical range and returns the number removed. All scores must be equal.",
        )
        .takes_arguments(&[KEY, string("min"), string("max")]),
];
