//! Command table rows for the sorted set commands.

use super::argument::{Argument, block, double, integer, key, one_of, string, token};
use super::build::command;
use super::event::{Emits, Event};
use super::execution::MultiKey;
use super::flag::{DENYOOM, FAST, READONLY, WRITE};
use super::keys::{COUNT, CURSOR, MATCH};
use super::{Command, Group, cost};
use crate::command::arguments::{has_option, is};
use crate::command::types::many::Pop;
use crate::command::types::sorted_set::algebra::{Join, Output, combine};
use crate::command::types::sorted_set::range::{self, By, Order};
use crate::command::types::{Evaluate, needs, random, sorted_set};
use crate::domain::collection::AccessPattern;
use crate::resp::listed::Shape;
use bytes::Bytes;

const KEY: Argument = key("key");
const WEIGHTS: Argument = integer("weight").after("WEIGHTS").optional().multiple();
const AGGREGATE: Argument =
    one_of("aggregate", &[token("sum", "SUM"), token("min", "MIN"), token("max", "MAX"), token("count", "COUNT")])
        .after("AGGREGATE")
        .optional();
const WITH_SCORES: Argument = token("withscores", "WITHSCORES").optional();
const LIMIT: Argument = block("offset_count", &[integer("offset"), integer("count")]).after("LIMIT").optional();
const SORT_BY: Argument = one_of("sortby", &[token("byscore", "BYSCORE"), token("bylex", "BYLEX")]).optional();
const REVERSE: Argument = token("rev", "REV").optional();

/// A command that reads a combination of sorted sets.
const fn combines(name: &'static str, evaluate: Evaluate) -> Command {
    command(name, -3, READONLY, Group::SortedSet).evaluates(evaluate).counted_keys(1, &["RO", "access"])
}

/// A command that stores a combination of sorted sets.
const fn stores(name: &'static str, evaluate: Evaluate) -> Command {
    command(name, -4, WRITE | DENYOOM, Group::SortedSet)
        .evaluates(evaluate)
        .stores_in_first_key()
        .emits(b'z', name)
        .one_key(&["OW", "update"])
        .counted_keys(2, &["RO", "access"])
}

/// A command that reads one sorted set.
const fn reads(name: &'static str, arity: i8, flags: u16, evaluate: Evaluate) -> Command {
    command(name, arity, flags, Group::SortedSet).evaluates(evaluate).one_key(&["RO", "access"])
}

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
    command("zadd", -4, WRITE | DENYOOM | FAST, Group::SortedSet)
        .signals()
        .blind_if(adds_blindly)
        .evaluates(sorted_set::add::zadd)
        .needs(needs::named_with_scores)
        .emits_as(Emits::Chosen(zadd_event))
        .one_key(&["RW", "update"])
        .costs(cost::EACH)
        .help("1.2.0", "Sets the scores of members and returns the number of new members.")
        .takes_arguments(&[
            KEY,
            one_of("condition", &[token("nx", "NX"), token("xx", "XX")]).optional(),
            one_of("comparison", &[token("gt", "GT"), token("lt", "LT")]).optional(),
            token("change", "CH").optional(),
            token("increment", "INCR").optional(),
            block("score_member", &[double("score"), string("member")]).multiple(),
        ]),
    command("zincrby", 4, WRITE | DENYOOM | FAST, Group::SortedSet)
        .evaluates(sorted_set::add::zincrby)
        .needs(needs::named_with_scores)
        .emits(b'z', "zincr")
        .one_key(&["RW", "access", "update"])
        .costs(cost::EACH)
        .help("1.2.0", "Increments the score of a member. Concurrent integer increments on different nodes all count.")
        .takes_arguments(&[KEY, integer("increment"), string("member")]),
    command("zrem", -3, WRITE | FAST, Group::SortedSet)
        .evaluates(sorted_set::zrem)
        .needs(|_| AccessPattern::Named)
        .emits_removal(b'z', "zrem")
        .one_key(&["RW", "delete"])
        .costs(cost::EACH)
        .help("1.2.0", "Removes members from a sorted set and returns the number removed.")
        .takes_arguments(&[KEY, string("member").multiple()]),
    command("zcard", 2, READONLY | FAST, Group::SortedSet)
        .evaluates(sorted_set::zcard)
        .needs(|_| AccessPattern::Number)
        .counts_omitted()
        .one_key(&["RO"])
        .help("1.2.0", "Counts the members of a sorted set.")
        .takes_arguments(&[KEY]),
    reads("zscore", 3, READONLY | FAST, sorted_set::zscore)
        .needs(|_| AccessPattern::Named)
        .costs(cost::EACH)
        .help("1.2.0", "Returns the score of a member.")
        .takes_arguments(&[KEY, string("member")]),
    reads("zmscore", -3, READONLY | FAST, sorted_set::zmscore)
        .needs(|_| AccessPattern::Named)
        .costs(cost::EACH)
        .help("6.2.0", "Returns the scores of several members.")
        .takes_arguments(&[KEY, string("member").multiple()]),
    reads("zrank", -3, READONLY | FAST, sorted_set::zrank)
        .needs(|_| AccessPattern::Place { is_reverse: false })
        .counts_omitted()
        .costs(cost::RANK)
        .help("2.0.0", "Returns the rank of a member, by ascending score.")
        .takes_arguments(&[KEY, string("member"), token("withscore", "WITHSCORE").optional()]),
    reads("zrevrank", -3, READONLY | FAST, sorted_set::zrevrank)
        .needs(|_| AccessPattern::Place { is_reverse: true })
        .counts_omitted()
        .costs(cost::RANK)
        .help("2.0.0", "Returns the rank of a member, by descending score.")
        .takes_arguments(&[KEY, string("member"), token("withscore", "WITHSCORE").optional()]),
    command("zpopmin", -2, WRITE | FAST, Group::SortedSet)
        .evaluates(sorted_set::pop::zpopmin)
        .needs(needs::least)
        .emits_removal(b'z', "zpopmin")
        .one_key(&["RW", "access", "delete"])
        .costs(cost::EACH)
        .help(
            "5.0.0",
            "Removes and returns the lowest-scoring members. During a network partition, two nodes may return the \
             same member.",
        )
        .takes_arguments(&[KEY, integer("count").optional()]),
    command("zpopmax", -2, WRITE | FAST, Group::SortedSet)
        .evaluates(sorted_set::pop::zpopmax)
        .needs(needs::greatest)
        .emits_removal(b'z', "zpopmax")
        .one_key(&["RW", "access", "delete"])
        .costs(cost::EACH)
        .help(
            "5.0.0",
            "Removes and returns the highest-scoring members. During a network partition, two nodes may return \
             the same member.",
        )
        .takes_arguments(&[KEY, integer("count").optional()]),
    command("zmpop", -4, WRITE, Group::SortedSet)
        .evaluates(sorted_set::pop::zmpop)
        .needs(needs::popped_of_first_sorted_set)
        .multi_key(MultiKey::PopsFirst)
        .emits_as(Emits::Chosen(zmpop_event))
        .counted_keys(1, &["RW", "access", "delete"])
        .costs(cost::EACH)
        .help("7.0.0", "Removes and returns members from the first non-empty sorted set.")
        .takes_arguments(&[
            integer("numkeys"),
            key("key").multiple(),
            one_of("where", &[token("min", "MIN"), token("max", "MAX")]),
            integer("count").after("COUNT").optional(),
        ]),
    reads("zrandmember", -2, READONLY, random::zrandmember)
        .random()
        .needs(needs::sampled)
        .tips(&["nondeterministic_output"])
        .costs(cost::EACH)
        .help("6.2.0", "Returns random members of a sorted set.")
        .takes_arguments(&[KEY, block("options", &[integer("count"), WITH_SCORES]).optional()]),
    reads("zscan", -3, READONLY, sorted_set::zscan)
        .needs(needs::page)
        .tips(&["nondeterministic_output"])
        .costs(cost::EACH)
        .help("2.8.0", "Iterates over the members and scores of a sorted set.")
        .takes_arguments(&[KEY, CURSOR, MATCH, COUNT, token("noscores", "NOSCORES").optional()]),
    combines("zunion", |call, keys| combine(call, keys, Join::Union, Output::Returned))
        .multi_key(MultiKey::Union)
        .costs(cost::ALL_KEYS)
        .help("6.2.0", "Returns the union of sorted sets.")
        .takes_arguments(&[integer("numkeys"), key("key").multiple(), WEIGHTS, AGGREGATE, WITH_SCORES]),
    combines("zinter", |call, keys| combine(call, keys, Join::Intersection, Output::Returned))
        .multi_key(MultiKey::Intersection)
        .costs(cost::INTERSECTION)
        .help("6.2.0", "Returns the intersection of sorted sets.")
        .takes_arguments(&[integer("numkeys"), key("key").multiple(), WEIGHTS, AGGREGATE, WITH_SCORES]),
    combines("zdiff", |call, keys| combine(call, keys, Join::Difference, Output::Returned))
        .multi_key(MultiKey::Difference)
        .costs(cost::DIFFERENCE)
        .help("6.2.0", "Returns the difference between the first sorted set and the others.")
        .takes_arguments(&[integer("numkeys"), key("key").multiple(), WITH_SCORES]),
    stores("zunionstore", |call, keys| combine(call, keys, Join::Union, Output::Stored))
        .multi_key(MultiKey::Union)
        .costs(cost::ALL_KEYS)
        .help("2.0.0", "Stores the union of sorted sets in a key.")
        .takes_arguments(&[
            key("destination"),
            integer("numkeys"),
            key("key").of_second_keys().multiple(),
            WEIGHTS,
            AGGREGATE,
        ]),
    stores("zinterstore", |call, keys| combine(call, keys, Join::Intersection, Output::Stored))
        .multi_key(MultiKey::Intersection)
        .costs(cost::INTERSECTION)
        .help("2.0.0", "Stores the intersection of sorted sets in a key.")
        .takes_arguments(&[
            key("destination"),
            integer("numkeys"),
            key("key").of_second_keys().multiple(),
            WEIGHTS,
            AGGREGATE,
        ]),
    stores("zdiffstore", |call, keys| combine(call, keys, Join::Difference, Output::Stored))
        .multi_key(MultiKey::Difference)
        .costs(cost::DIFFERENCE)
        .help("6.2.0", "Stores the difference between the first sorted set and the others in a key.")
        .takes_arguments(&[key("destination"), integer("numkeys"), key("key").of_second_keys().multiple()]),
    combines("zintercard", |call, keys| combine(call, keys, Join::Intersection, Output::Counted))
        .multi_key(MultiKey::Intersection)
        .costs(cost::INTERSECTION)
        .help("7.0.0", "Counts the members in the intersection of sorted sets.")
        .takes_arguments(&[integer("numkeys"), key("key").multiple(), integer("limit").after("LIMIT").optional()]),
    reads_range("zrange", |call, keys| range::read(call, keys, Order::Chosen))
        .needs(|arguments| range::needs(arguments, Order::Chosen))
        .help("1.2.0", "Returns the members in a rank, score or lexicographical range.")
        .takes_arguments(&[KEY, string("start"), string("stop"), SORT_BY, REVERSE, LIMIT, WITH_SCORES]),
    command("zrangestore", -5, WRITE | DENYOOM, Group::SortedSet)
        .evaluates(range::zrangestore)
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
    reads_range("zrevrange", |call, keys| range::read(call, keys, Order::Descending(By::Rank)))
        .needs(|arguments| range::needs(arguments, Order::Descending(By::Rank)))
        .deprecated("6.2.0", "`ZRANGE` with the `REV` argument")
        .help("1.2.0", "Returns the members in a rank range, by descending score.")
        .takes_arguments(&[KEY, integer("start"), integer("stop"), WITH_SCORES]),
    reads_range("zrangebyscore", |call, keys| range::read(call, keys, Order::Ascending(By::Score)))
        .needs(|arguments| range::needs(arguments, Order::Ascending(By::Score)))
        .deprecated("6.2.0", "`ZRANGE` with the `BYSCORE` argument")
        .help("1.0.5", "Returns the members in a score range.")
        .takes_arguments(&[KEY, double("min"), double("max"), WITH_SCORES, LIMIT]),
    reads_range("zrevrangebyscore", |call, keys| range::read(call, keys, Order::Descending(By::Score)))
        .needs(|arguments| range::needs(arguments, Order::Descending(By::Score)))
        .deprecated("6.2.0", "`ZRANGE` with the `REV` and `BYSCORE` arguments")
        .help("2.2.0", "Returns the members in a score range, by descending score.")
        .takes_arguments(&[KEY, double("max"), double("min"), WITH_SCORES, LIMIT]),
    reads_range("zrangebylex", |call, keys| range::read(call, keys, Order::Ascending(By::Name)))
        .needs(|arguments| range::needs(arguments, Order::Ascending(By::Name)))
        .deprecated("6.2.0", "`ZRANGE` with the `BYLEX` argument")
        .help("2.8.9", "Returns the members in a lexicographical range. All scores must be equal.")
        .takes_arguments(&[KEY, string("min"), string("max"), LIMIT]),
    reads_range("zrevrangebylex", |call, keys| range::read(call, keys, Order::Descending(By::Name)))
        .needs(|arguments| range::needs(arguments, Order::Descending(By::Name)))
        .deprecated("6.2.0", "`ZRANGE` with the `REV` and `BYLEX` arguments")
        .help("2.8.9", "Returns the members in a lexicographical range, in reverse order. All scores must be equal.")
        .takes_arguments(&[KEY, string("max"), string("min"), LIMIT]),
    command("zcount", 4, READONLY | FAST, Group::SortedSet)
        .evaluates(range::zcount)
        .needs(|arguments| needs::count_in_range(arguments, By::Score))
        .counts_omitted()
        .one_key(&["RO", "access"])
        .costs(cost::RANK)
        .help("2.0.0", "Counts the members in a score range.")
        .takes_arguments(&[KEY, double("min"), double("max")]),
    command("zlexcount", 4, READONLY | FAST, Group::SortedSet)
        .evaluates(range::zlexcount)
        .needs(|arguments| needs::count_in_range(arguments, By::Name))
        .counts_omitted()
        .one_key(&["RO", "access"])
        .costs(cost::RANK)
        .help("2.8.9", "Counts the members in a lexicographical range. All scores must be equal.")
        .takes_arguments(&[KEY, string("min"), string("max")]),
    removes_range("zremrangebyrank", |call, keys| range::remove(call, keys, By::Rank))
        .needs(|arguments| range::needs(arguments, Order::Ascending(By::Rank)))
        .help("2.0.0", "Removes the members in a rank range and returns the number removed.")
        .takes_arguments(&[KEY, integer("start"), integer("stop")]),
    removes_range("zremrangebyscore", |call, keys| range::remove(call, keys, By::Score))
        .needs(|arguments| range::needs(arguments, Order::Ascending(By::Score)))
        .help("1.2.0", "Removes the members in a score range and returns the number removed.")
        .takes_arguments(&[KEY, double("min"), double("max")]),
    removes_range("zremrangebylex", |call, keys| range::remove(call, keys, By::Name))
        .needs(|arguments| range::needs(arguments, Order::Ascending(By::Name)))
        .help(
            "2.8.9",
            "Removes the members in a lexicographical range and returns the number removed. All scores must be equal.",
        )
        .takes_arguments(&[KEY, string("min"), string("max")]),
];

fn zadd_event(arguments: &[Bytes]) -> Option<Event> {
    Some(Event::change(b'z', if has_option(arguments, 2, "INCR") { "zincr" } else { "zadd" }))
}

fn zmpop_event(arguments: &[Bytes]) -> Option<Event> {
    let pop = Pop::read(&arguments[1..], |end| Some(is(end, "MAX"))).ok()?;
    Some(Event::removal(b'z', if pop.from_end { "zpopmax" } else { "zpopmin" }))
}

/// Whether a `ZADD` or `GEOADD` has no option that depends on the old score.
pub(super) fn adds_blindly(arguments: &[Bytes]) -> bool {
    let first = arguments.iter().skip(2).find(|argument| !is(argument, "CH"));
    first.is_none_or(|first| !["NX", "XX", "GT", "LT", "INCR"].iter().any(|option| is(first, option)))
}
