//! Command table rows for the scripting commands.

use super::argument::{Argument, integer, key, one_of, string, token};
use super::build::{command, container};
use super::flag::{ALLOW_BUSY, LOADING, NOSCRIPT, READONLY, SKIP_MONITOR, STALE};
use super::{Command, Group};

const EVAL: u16 = NOSCRIPT | STALE | SKIP_MONITOR;
const COST: &str = "Depends on the script";
const BY_BODY: &[Argument] = &[string("script"), integer("numkeys"), KEYS, ARGUMENTS];
const BY_DIGEST: &[Argument] = &[string("sha1"), integer("numkeys"), KEYS, ARGUMENTS];
const KEYS: Argument = key("key").optional().multiple();
const ARGUMENTS: Argument = string("arg").optional().multiple();
const ALL_SHARDS: &[&str] = &["request_policy:all_nodes", "response_policy:all_succeeded"];

pub(super) const COMMANDS: &[Command] = &[
    command("eval", -3, EVAL, Group::Scripting)
        .counted_keys(2, &["RW", "access", "update"])
        .costs(COST)
        .help("2.6.0", "Runs a Lua script as a transaction.")
        .takes_arguments(BY_BODY),
    command("evalsha", -3, EVAL, Group::Scripting)
        .counted_keys(2, &["RW", "access", "update"])
        .costs(COST)
        .help("2.6.0", "Runs the cached Lua script that has this SHA-1 digest.")
        .takes_arguments(BY_DIGEST),
    command("eval_ro", -3, EVAL | READONLY, Group::Scripting)
        .counted_keys(2, &["RO", "access"])
        .costs(COST)
        .help("7.0.0", "Runs a Lua script that may only read.")
        .takes_arguments(BY_BODY),
    command("evalsha_ro", -3, EVAL | READONLY, Group::Scripting)
        .counted_keys(2, &["RO", "access"])
        .costs(COST)
        .help("7.0.0", "Runs a cached Lua script that may only read.")
        .takes_arguments(BY_DIGEST),
    container("script", Group::Scripting, SCRIPT).categories(&[]).help("2.6.0", "A container for script commands."),
];

const SCRIPT: &[Command] = &[
    command("exists", -3, NOSCRIPT, Group::Scripting)
        .tips(&["request_policy:all_shards", "response_policy:agg_logical_and"])
        .costs("O(N) in the number of digests")
        .help("2.6.0", "Checks whether any node has cached these scripts.")
        .takes_arguments(&[string("sha1").multiple()]),
    command("flush", -2, NOSCRIPT, Group::Scripting)
        .tips(ALL_SHARDS)
        .costs("O(N) in the number of cached scripts")
        .help("2.6.0", "Empties the script cache of every node.")
        .takes_arguments(&[one_of("async", &[token("async", "ASYNC"), token("sync", "SYNC")]).optional()]),
    command("help", 2, LOADING | STALE, Group::Scripting).help("5.0.0", "Lists the subcommands."),
    command("kill", 2, NOSCRIPT | ALLOW_BUSY, Group::Scripting)
        .tips(&["request_policy:all_shards", "response_policy:one_succeeded"])
        .help("2.6.0", "Stops the long-running scripts of every node, and discards their writes."),
    command("load", 3, NOSCRIPT | STALE, Group::Scripting)
        .tips(ALL_SHARDS)
        .costs("O(N) in the length of the script")
        .help("2.6.0", "Adds a script to the cache of every node.")
        .takes_arguments(&[string("script")]),
];
