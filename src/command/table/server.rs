//! Command table rows for the server commands.

use super::argument::{Argument, block, integer, one_of, pattern, string, token};
use super::build::{command, container};
use super::flag::{ADMIN, ALLOW_BUSY, FAST, LOADING, NO_ASYNC_LOADING, NO_MULTI, NOSCRIPT, STALE, WRITE};
use super::{Command, Group};

const DEFAULT: u16 = LOADING | STALE;
const OPERATOR: u16 = ADMIN | NOSCRIPT | LOADING | STALE;
const EVERYWHERE: &[&str] = &["request_policy:all_shards", "response_policy:all_succeeded"];
const FLUSH_TYPE: Argument = one_of("async", &[token("async", "ASYNC"), token("sync", "SYNC")]).optional();
const FILTERS: &[Argument] =
    &[string("module-name").after("MODULE"), string("category").after("ACLCAT"), pattern("pattern").after("PATTERN")];
const UNORDERED: &[&str] = &["nondeterministic_output_order"];

pub(super) const COMMANDS: &[Command] = &[
    command("replconf", -1, ADMIN | NOSCRIPT | LOADING | STALE | ALLOW_BUSY, Group::Server)
        .help("3.0.0", "Sets the options of a following SYNC."),
    command("sync", 1, ADMIN | NOSCRIPT | NO_ASYNC_LOADING | NO_MULTI, Group::Server)
        .help("1.0.0", "Sends the data of the cluster as an RDB file, for redis-cli --rdb."),
    command("psync", -3, ADMIN | NOSCRIPT | NO_ASYNC_LOADING | NO_MULTI, Group::Server)
        .help("2.8.0", "Returns an error, because Dynamis has no Redis replicas.")
        .takes_arguments(&[string("replicationid"), integer("offset")]),
    command("info", -1, DEFAULT, Group::Server)
        .categories(&["dangerous"])
        .tips(&["nondeterministic_output", "request_policy:all_shards", "response_policy:special"])
        .help("1.0.0", "Returns information and statistics about the server, by section.")
        .takes_arguments(&[string("section").optional().multiple()]),
    command("time", 1, LOADING | STALE | FAST, Group::Server)
        .tips(&["nondeterministic_output"])
        .help("2.6.0", "Returns this node's Unix time, in seconds and microseconds."),
    command("flushdb", -1, WRITE, Group::Server)
        .categories(&["keyspace", "dangerous"])
        .tips(EVERYWHERE)
        .costs("O(N) in the number of keys, in the background")
        .help("1.0.0", "Removes all keys of the database, on all nodes.")
        .takes_arguments(&[FLUSH_TYPE]),
    command("flushall", -1, WRITE, Group::Server)
        .categories(&["keyspace", "dangerous"])
        .tips(EVERYWHERE)
        .costs("O(N) in the number of keys, in the background")
        .help("1.0.0", "Removes all keys of all databases, on all nodes.")
        .takes_arguments(&[FLUSH_TYPE]),
    container("config", Group::Server, CONFIG).help("2.0.0", "A container for configuration commands."),
    command("command", -1, DEFAULT, Group::Server)
        .categories(&["connection"])
        .tips(UNORDERED)
        .costs("O(N) in the number of commands")
        .with_subcommands(COMMAND)
        .help("2.8.13", "Describes all commands."),
];

const CONFIG: &[Command] = &[
    command("get", -3, OPERATOR, Group::Server)
        .costs("O(N) in the number of settings")
        .help("2.0.0", "Shows the settings whose names match.")
        .takes_arguments(&[block("parameter", &[string("parameter")]).multiple()]),
    command("help", 2, DEFAULT, Group::Server).help("5.0.0", "Lists the subcommands."),
    command("resetstat", 2, OPERATOR, Group::Server).help("2.0.0", "Resets the counters reported by INFO."),
    command("rewrite", 2, OPERATOR, Group::Server)
        .costs("O(N) in the length of the file")
        .help("2.8.0", "Writes the current settings to the configuration file."),
    command("set", -4, OPERATOR, Group::Server)
        .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"])
        .costs("O(N) in the number of settings")
        .help("2.0.0", "Changes settings of this node, all or none.")
        .takes_arguments(&[block("parameter_value", &[string("parameter"), string("value")]).multiple()]),
];

/// A subcommand that describes the commands of the table.
const fn describes(name: &'static str) -> Command {
    command(name, -2, DEFAULT, Group::Server)
        .categories(&["connection"])
        .tips(UNORDERED)
        .costs("O(N) in the number of commands")
}

const COMMAND: &[Command] = &[
    command("count", 2, DEFAULT, Group::Server).categories(&["connection"]).help("2.8.13", "Counts the commands."),
    describes("docs")
        .help("7.0.0", "Documents commands.")
        .takes_arguments(&[string("command-name").optional().multiple()]),
    command("getkeys", -4, DEFAULT, Group::Server)
        .categories(&["connection"])
        .costs("O(N) in the number of arguments")
        .help("2.8.13", "Returns the keys among a command's arguments.")
        .takes_arguments(&[string("command"), string("arg").optional().multiple()]),
    command("getkeysandflags", -4, DEFAULT, Group::Server)
        .categories(&["connection"])
        .costs("O(N) in the number of arguments")
        .help("7.0.0", "Returns the keys among a command's arguments, with their access flags.")
        .takes_arguments(&[string("command"), string("arg").optional().multiple()]),
    command("help", 2, DEFAULT, Group::Server).categories(&["connection"]).help("5.0.0", "Lists the subcommands."),
    describes("info")
        .help("2.8.13", "Describes commands.")
        .takes_arguments(&[string("command-name").optional().multiple()]),
    describes("list")
        .help("7.0.0", "Lists the names of the commands.")
        .takes_arguments(&[one_of("filterby", FILTERS).after("FILTERBY").optional()]),
];
