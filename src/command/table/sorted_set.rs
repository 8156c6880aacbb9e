//! Command table rows for the sorted set commands.

use super::argument::{Argument, COUNT, CURSOR, KEY, MATCH, block, double, integer, key, one_of, string, token};
use super::build::command;
use super::collection::{counts, joins, on_members, pops, samples, scans};
use super::event::{Emits, Event};
use super::execution::MultiKey;
use super::flag::{DENYOOM, FAST, READONLY, WRITE};
use super::{Command, Group, cost};
use crate::command::arguments::{has_option, is};
use crate::command::types::many::Pop;
use crate::command::types::sorted_set::algebra::Output::{Counted, Returned, Stored};
use crate::command::types::sorted_set::algebra::{Join, combine};
use crate::command::types::sorted_set::range::{self, By, Order};
use crate::command::types::{Evaluate, held, needs, random, sorted_set};
use crate::domain::collection::{AccessPattern, Kind};
use crate::resp::listed::Shape;
use bytes::Bytes;

const WEIGHTS: Argument = integer("weight").after("WEIGHTS").optional().multiple();
const AGGREGATE: Argument =
    one_of("aggregate", &[token("sum", "SUM"), token("min", "MIN"), token("max", "MAX"), token("count", "COUNT")])
        .after("AGGREGATE")
        .optional();
const WITH_SCORES: Argument = token("withscores", "WITHSCORES").optional();
const LIMIT: Argument = block("offset_count", &[integer("offset"), integer("count")]).after("LIMIT").optional();
const SORT_BY: Argument = one_of("sortby", &[token("byscore", "BYSCORE"), token("bylex", "BYLEX")]).optional();
const REVERSE: Argument = token("rev", "REV").optional();
const STORE_ARGUMENTS: &[Argument] =
    &[key("destination"), integer("numkeys"), KEY.of_second_keys().multiple(), WEIGHTS, AGGREGATE];

/// A command that reads a combination of sorted sets.
const fn combines(name: &'static str, join: MultiKey, evaluate: Evaluate) -> Command {
    joins(name, -3, READONLY, Group::SortedSet, join).evaluates(evaluate).counted_keys(1, &["RO", "access"])
}

/// A command that stores a combination of sorted sets.
const fn stores(name: &'static str, join: MultiKey, evaluate: Evaluate) -> Command {
    joins(name, -4, WRITE | DENYOOM, Group::SortedSet, join)
        .evaluates(evaluate)
        .stores_in_first_key()
        .emits(b'z', name)
        .one_key(&["OW", "update"])
        .counted_keys(2, &["RO", "access"])
}

/// A command that reads the scores of the members that it names.
const fn reads_scores(name: &'static str, arity: i8, evaluate: Evaluate) -> Command {
    on_members(name, arity, READONLY | FAST, Group::SortedSet, evaluate).one_key(&["RO", "access"])
}

/// A command that counts members by their ranks, without reading them.
const fn reads_ranks(name: &'static str, arity: i8, evaluate: Evaluate) -> Command {
    command(name, arity, READONLY | FAST, Group::SortedSet)
        .evaluates(evaluate)
        .counts_omitted()
        .one_key(&["RO", "access"])
        .costs(cost::RANK)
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
        .needs(|_| AccessPattern::Paired { is_second: true })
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
        .needs(|_| AccessPattern::Paired { is_second: true })
        .emits(b'z', "zincr")
        .one_key(&["RW", "access", "update"])
        .costs(cost::EACH)
        .help("1.2.0", "Increments the score of a member. Concurrent integer increments on different nodes all count.")
        .takes_arguments(&[KEY, integer("increment"), string("member")]),
    on_members("zrem", -3, WRITE | FAST, Group::SortedSet, |call, keys| held::remove(call, keys, Kind::SortedSet))
        .emits_removal(b'z', "zrem")
        .one_key(&["RW", "delete"])
        .help("1.2.0", "Removes members from a sorted set and returns the number removed.")
        .takes_arguments(&[KEY, string("member").multiple()]),
    counts("zcard", Group::SortedSet, |_, keys| held::length(keys, Kind::SortedSet))
        .help("1.2.0", "Counts the members of a sorted set."),
    reads_scores("zscore", 3, sorted_set::zscore)
        .help("1.2.0", "Returns the score of a member.")
        .takes_arguments(&[KEY, string("member")]),
    reads_scores("zmscore", -3, sorted_set::zmscore)
        .help("6.2.0", "Returns the scores of several members.")
        .takes_arguments(&[KEY, string("member").multiple()]),
    reads_ranks("zrank", -3, sorted_set::zrank)
        .needs(|_| AccessPattern::Place { is_reverse: false })
        .help("2.0.0", "Returns the rank of a member, by ascending score.")
        .takes_arguments(&[KEY, string("member"), token("withscore", "WITHSCORE").optional()]),
    reads_ranks("zrevrank", -3, sorted_set::zrevrank)
        .needs(|_| AccessPattern::Place { is_reverse: true })
        .help("2.0.0", "Returns the rank of a member, by descending score.")
        .takes_arguments(&[KEY, string("member"), token("withscore", "WITHSCORE").optional()]),
    pops("zpopmin", Group::SortedSet, sorted_set::pop::zpopmin)
        .needs(needs::least)
        .emits_removal(b'z', "zpopmin")
        .help(
            "5.0.0",
            "Removes and returns the lowest-scoring members. During a network partition, two nodes may return the \
             same member.",
        ),
    pops("zpopmax", Group::SortedSet, sorted_set::pop::zpopmax)
        .needs(needs::greatest)
        .emits_removal(b'z', "zpopmax")
        .help(
            "5.0.0",
            "Removes and returns the highest-scoring members. During a network partition, two nodes may return \
             the same member.",
        ),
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
            KEY.multiple(),
            one_of("where", &[token("min", "MIN"), token("max", "MAX")]),
            COUNT,
        ]),
    samples("zrandmember", Group::SortedSet, random::zrandmember)
        .help("6.2.0", "Returns random members of a sorted set.")
        .takes_arguments(&[KEY, block("options", &[integer("count"), WITH_SCORES]).optional()]),
    scans("zscan", Group::SortedSet, sorted_set::zscan)
        .help("2.8.0", "Iterates over the members and scores of a sorted set.")
        .takes_arguments(&[KEY, CURSOR, MATCH, COUNT, token("noscores", "NOSCORES").optional()]),
    combines("zunion", MultiKey::Union, |call, keys| combine(call, keys, Join::Union, Returned))
        .help("6.2.0", "Returns the union of sorted sets.")
        .takes_arguments(&[integer("numkeys"), KEY.multiple(), WEIGHTS, AGGREGATE, WITH_SCORES]),
    combines("zinter", MultiKey::Intersection, |call, keys| combine(call, keys, Join::Intersection, Returned))
        .help("6.2.0", "Returns the intersection of sorted sets.")
        .takes_arguments(&[integer("numkeys"), KEY.multiple(), WEIGHTS, AGGREGATE, WITH_SCORES]),
    combines("zdiff", MultiKey::Difference, |call, keys| combine(call, keys, Join::Difference, Returned))
        .help("6.2.0", "Returns the difference between the first sorted set and the others.")
        .takes_arguments(&[integer("numkeys"), KEY.multiple(), WITH_SCORES]),
    stores("zunionstore", MultiKey::Union, |call, keys| combine(call, keys, Join::Union, Stored))
        .help("2.0.0", "Stores the union of sorted sets in a key.")
        .takes_arguments(STORE_ARGUMENTS),
    stores("zinterstore", MultiKey::Intersection, |call, keys| combine(call, keys, Join::Intersection, Stored))
        .help("2.0.0", "Stores the intersection of sorted sets in a key.")
        .takes_arguments(STORE_ARGUMENTS),
    stores("zdiffstore", MultiKey::Difference, |call, keys| combine(call, keys, Join::Difference, Stored))
        .help("6.2.0", "Stores the difference between the first sorted set and the others in a key.")
        .takes_arguments(&[key("destination"), integer("numkeys"), KEY.of_second_keys().multiple()]),
    combines("zintercard", MultiKey::Intersection, |call, keys| combine(call, keys, Join::Intersection, Counted))
        .help("7.0.0", "Counts the members in the intersection of sorted sets.")
        .takes_arguments(&[integer("numkeys"), KEY.multiple(), integer("limit").after("LIMIT").optional()]),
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
    reads_ranks("zcount", 4, range::zcount)
        .needs(|arguments| needs::count_in_range(arguments, By::Score))
        .help("2.0.0", "Counts the members in a score range.")
        .takes_arguments(&[KEY, double("min"), double("max")]),
    reads_ranks("zlexcount", 4, range::zlexcount)
        .needs(|arguments| needs::count_in_range(arguments, By::Name))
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
