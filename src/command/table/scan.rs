//! Command table rows for the commands that iterate over all keys.

use super::argument::{Argument, integer, pattern, string};
use super::build::command;
use super::flag::{FAST, READONLY};
use super::{Command, Group};

const OPTIONS: &[Argument] = &[
    integer("cursor"),
    pattern("pattern").after("MATCH").optional(),
    integer("count").after("COUNT").optional(),
    string("type").after("TYPE").optional(),
];

pub(super) const COMMANDS: &[Command] = &[
    command("scan", -2, READONLY, Group::Generic)
        .tips(&["nondeterministic_output", "request_policy:special"])
        .costs("O(1) for each call, O(N) in the number of keys for all calls until the cursor is 0 again")
        .help("2.8.0", "Iterates over the keys of the database.")
        .takes_arguments(OPTIONS),
    command("keys", 2, READONLY, Group::Generic)
        .categories(&["keyspace", "dangerous"])
        .tips(&["request_policy:all_shards", "nondeterministic_output_order"])
        .costs("O(N) in the number of keys")
        .help("1.0.0", "Lists all keys of the database whose names match.")
        .takes_arguments(&[pattern("pattern")]),
    command("randomkey", 1, READONLY, Group::Generic)
        .tips(&["request_policy:all_shards", "nondeterministic_output"])
        .costs("O(1), O(N) in the number of tombstones not yet garbage-collected")
        .help("1.0.0", "Returns a random key of the database."),
    command("dbsize", 1, READONLY | FAST, Group::Server)
        .categories(&["keyspace"])
        .tips(&["request_policy:all_shards", "response_policy:agg_sum"])
        .costs("O(1), O(N) in the number of keys of slots where some have just expired, and of partitions whose copies differ")
        .help("1.0.0", "Counts the keys of the database."),
];
