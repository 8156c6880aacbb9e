//! The rows of the sorted-set commands that name members.

use super::argument::{Argument, block, double, integer, key, one_of, pattern, string, token};
use super::build::command;
use super::flag::{DENYOOM, FAST, READONLY, WRITE};
use super::{Command, Group, cost};
use crate::command::collection::needs;

const KEY: Argument = key("key");
const WEIGHTS: Argument = integer("weight").after("WEIGHTS").optional().multiple();
const AGGREGATE: Argument =
    one_of("aggregate", &[token("sum", "SUM"), token("min", "MIN"), token("max", "MAX")]).after("AGGREGATE").optional();
const WITH_SCORES: Argument = token("withscores", "WITHSCORES").optional();

pub(super) const COMMANDS: &[Command] = &[
    command("zadd", -4, WRITE | DENYOOM | FAST, Group::SortedSet)
        .needs(needs::named_with_scores)
        .one_key(&["RW", "update"])
        .costs(cost::EACH)
        .help("1.2.0", "Sets scores of members and tells how many are new.")
        .takes_arguments(&[
            KEY,
            one_of("condition", &[token("nx", "NX"), token("xx", "XX")]).optional(),
            one_of("comparison", &[token("gt", "GT"), token("lt", "LT")]).optional(),
            token("change", "CH").optional(),
            token("increment", "INCR").optional(),
            block("score_member", &[double("score"), string("member")]).multiple(),
        ]),
    command("zincrby", 4, WRITE | DENYOOM | FAST, Group::SortedSet)
        .needs(needs::named_with_scores)
        .one_key(&["RW", "access", "update"])
        .costs(cost::EACH)
        .help("1.2.0", "Adds to the score of a member; whole increments of several nodes at once all count.")
        .takes_arguments(&[KEY, integer("increment"), string("member")]),
    command("zrem", -3, WRITE | FAST, Group::SortedSet)
        .needs(needs::named)
        .one_key(&["RW", "delete"])
        .costs(cost::EACH)
        .help("1.2.0", "Removes members from a sorted set and tells how many there were.")
        .takes_arguments(&[KEY, string("member").multiple()]),
    command("zcard", 2, READONLY | FAST, Group::SortedSet)
        .needs(needs::number)
        .tells_length()
        .one_key(&["RO"])
        .help("1.2.0", "Counts the members of a sorted set.")
        .takes_arguments(&[KEY]),
    command("zscore", 3, READONLY | FAST, Group::SortedSet)
        .needs(needs::named)
        .one_key(&["RO", "access"])
        .costs(cost::EACH)
        .help("1.2.0", "Shows the score of a member.")
        .takes_arguments(&[KEY, string("member")]),
    command("zmscore", -3, READONLY | FAST, Group::SortedSet)
        .needs(needs::named)
        .one_key(&["RO", "access"])
        .costs(cost::EACH)
        .help("6.2.0", "Shows the scores of several members.")
        .takes_arguments(&[KEY, string("member").multiple()]),
    command("zrank", 3, READONLY | FAST, Group::SortedSet)
        .needs(needs::rank)
        .tells_length()
        .one_key(&["RO", "access"])
        .costs(cost::RANK)
        .help("2.0.0", "Tells how many members stand before one.")
        .takes_arguments(&[KEY, string("member")]),
    command("zrevrank", 3, READONLY | FAST, Group::SortedSet)
        .needs(needs::reverse_rank)
        .tells_length()
        .one_key(&["RO", "access"])
        .costs(cost::RANK)
        .help("2.0.0", "Tells how many members stand behind one.")
        .takes_arguments(&[KEY, string("member")]),
    command("zpopmin", -2, WRITE | FAST, Group::SortedSet)
        .needs(needs::least)
        .one_key(&["RW", "access", "delete"])
        .costs(cost::EACH)
        .help("5.0.0", "Removes the members with the least scores and tells them; nodes cut off from each other may tell the same one.")
        .takes_arguments(&[KEY, integer("count").optional()]),
    command("zpopmax", -2, WRITE | FAST, Group::SortedSet)
        .needs(needs::greatest)
        .one_key(&["RW", "access", "delete"])
        .costs(cost::EACH)
        .help(
            "5.0.0",
            "Removes the members with the greatest scores and tells them; nodes cut off from each other may tell the same one.",
        )
        .takes_arguments(&[KEY, integer("count").optional()]),
    command("zmpop", -4, WRITE, Group::SortedSet)
        .needs(needs::popped_of_any)
        .counted_keys(1, &["RW", "access", "delete"])
        .costs(cost::EACH)
        .help("7.0.0", "Removes members from the first of several sorted sets that has any, and tells them.")
        .takes_arguments(&[
            integer("numkeys"),
            key("key").multiple(),
            one_of("where", &[token("min", "MIN"), token("max", "MAX")]),
            integer("count").after("COUNT").optional(),
        ]),
    command("zrandmember", -2, READONLY, Group::SortedSet)
        .needs(needs::sampled)
        .one_key(&["RO", "access"])
        .tips(&["nondeterministic_output"])
        .costs(cost::EACH)
        .help("6.2.0", "Draws members of a sorted set by chance.")
        .takes_arguments(&[KEY, block("options", &[integer("count"), WITH_SCORES]).optional()]),
    command("zscan", -3, READONLY, Group::SortedSet)
        .needs(needs::page)
        .tells_length()
        .one_key(&["RO", "access"])
        .tips(&["nondeterministic_output"])
        .costs(cost::EACH)
        .help("2.8.0", "Lists the members of a sorted set, with their scores, that match.")
        .takes_arguments(&[
            KEY,
            integer("cursor"),
            pattern("pattern").after("MATCH").optional(),
            integer("count").after("COUNT").optional(),
        ]),
    command("zunion", -3, READONLY, Group::SortedSet)
        .counted_keys(1, &["RO", "access"])
        .costs(cost::ALL_KEYS)
        .help("6.2.0", "Shows the members that any of several sorted sets has.")
        .takes_arguments(&[integer("numkeys"), key("key").multiple(), WEIGHTS, AGGREGATE, WITH_SCORES]),
    command("zinter", -3, READONLY, Group::SortedSet)
        .counted_keys(1, &["RO", "access"])
        .costs(cost::INTERSECTION)
        .help("6.2.0", "Shows the members that all of several sorted sets have.")
        .takes_arguments(&[integer("numkeys"), key("key").multiple(), WEIGHTS, AGGREGATE, WITH_SCORES]),
    command("zdiff", -3, READONLY, Group::SortedSet)
        .counted_keys(1, &["RO", "access"])
        .costs(cost::DIFFERENCE)
        .help("6.2.0", "Shows the members of a sorted set that others do not have.")
        .takes_arguments(&[integer("numkeys"), key("key").multiple(), WITH_SCORES]),
    command("zunionstore", -4, WRITE | DENYOOM, Group::SortedSet)
        .one_key(&["OW", "update"])
        .counted_keys(2, &["RO", "access"])
        .costs(cost::ALL_KEYS)
        .help("2.0.0", "Keeps the members that any of several sorted sets has under a key.")
        .takes_arguments(&[
            key("destination"),
            integer("numkeys"),
            key("key").of_second_keys().multiple(),
            WEIGHTS,
            AGGREGATE,
        ]),
    command("zinterstore", -4, WRITE | DENYOOM, Group::SortedSet)
        .one_key(&["OW", "update"])
        .counted_keys(2, &["RO", "access"])
        .costs(cost::INTERSECTION)
        .help("2.0.0", "Keeps the members that all of several sorted sets have under a key.")
        .takes_arguments(&[
            key("destination"),
            integer("numkeys"),
            key("key").of_second_keys().multiple(),
            WEIGHTS,
            AGGREGATE,
        ]),
    command("zdiffstore", -4, WRITE | DENYOOM, Group::SortedSet)
        .one_key(&["OW", "update"])
        .counted_keys(2, &["RO", "access"])
        .costs(cost::DIFFERENCE)
        .help("6.2.0", "Keeps the members of a sorted set that others do not have under a key.")
        .takes_arguments(&[key("destination"), integer("numkeys"), key("key").of_second_keys().multiple()]),
    command("zintercard", -3, READONLY, Group::SortedSet)
        .counted_keys(1, &["RO", "access"])
        .costs(cost::INTERSECTION)
        .help("7.0.0", "Counts the members that all of several sorted sets have.")
        .takes_arguments(&[integer("numkeys"), key("key").multiple(), integer("limit").after("LIMIT").optional()]),
];
