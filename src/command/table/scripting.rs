//! Command table rows for the scripting commands.

use super::argument::{Argument, integer, key, one_of, string, token};
use super::build::{command, container};
use super::flag::{ALLOW_BUSY, DENYOOM, LOADING, NOSCRIPT, READONLY, SKIP_MONITOR, STALE, WRITE};
use super::{Command, Group};

const BY_BODY: &[Argument] = &[string("script"), integer("numkeys"), KEYS, ARGUMENTS];
const BY_DIGEST: &[Argument] = &[string("sha1"), integer("numkeys"), KEYS, ARGUMENTS];
const BY_NAME: &[Argument] = &[string("function"), integer("numkeys"), KEYS, ARGUMENTS];
const FLUSH_MODE: &[Argument] = &[one_of("async", &[token("async", "ASYNC"), token("sync", "SYNC")]).optional()];
const KEYS: Argument = key("key").optional().multiple();
const ARGUMENTS: Argument = string("arg").optional().multiple();
const ALL_NODES: &[&str] = &["request_policy:all_nodes", "response_policy:all_succeeded"];
const ALL_SHARDS: &[&str] = &["request_policy:all_shards", "response_policy:all_succeeded"];

/// A command that runs a script or a function. `flags` is 0 or [`READONLY`].
const fn runs(name: &'static str, flags: u16, arguments: &'static [Argument]) -> Command {
    command(name, -3, NOSCRIPT | STALE | SKIP_MONITOR | flags, Group::Scripting)
        .counted_keys(2, if flags == READONLY { &["RO", "access"] } else { &["RW", "access", "update"] })
        .costs("Depends on the script")
        .takes_arguments(arguments)
}

pub(super) const COMMANDS: &[Command] = &[
    runs("eval", 0, BY_BODY).help("2.6.0", "Runs a Lua script as a transaction."),
    runs("evalsha", 0, BY_DIGEST).help("2.6.0", "Runs the cached Lua script that has this SHA-1 digest."),
    runs("eval_ro", READONLY, BY_BODY).help("7.0.0", "Runs a Lua script that may only read."),
    runs("evalsha_ro", READONLY, BY_DIGEST).help("7.0.0", "Runs a cached Lua script that may only read."),
    runs("fcall", 0, BY_NAME).help("7.0.0", "Runs a function as a transaction."),
    runs("fcall_ro", READONLY, BY_NAME).help("7.0.0", "Runs a function that has the no-writes flag."),
    container("function", Group::Scripting, FUNCTION)
        .categories(&[])
        .help("7.0.0", "A container for function commands."),
    container("script", Group::Scripting, SCRIPT).categories(&[]).help("2.6.0", "A container for script commands."),
];

const SCRIPT: &[Command] = &[
    command("exists", -3, NOSCRIPT, Group::Scripting)
        .tips(&["request_policy:all_shards", "response_policy:agg_logical_and"])
        .costs("O(N) in the number of digests")
        .help("2.6.0", "Checks whether any node has cached these scripts.")
        .takes_arguments(&[string("sha1").multiple()]),
    command("flush", -2, NOSCRIPT, Group::Scripting)
        .tips(ALL_NODES)
        .costs("O(N) in the number of cached scripts")
        .help("2.6.0", "Empties the script cache of every node.")
        .takes_arguments(FLUSH_MODE),
    command("help", 2, LOADING | STALE, Group::Scripting).help("5.0.0", "Lists the subcommands."),
    command("kill", 2, NOSCRIPT | ALLOW_BUSY, Group::Scripting)
        .tips(&["request_policy:all_shards", "response_policy:one_succeeded"])
        .help("2.6.0", "Stops the long-running scripts of every node, and discards their writes."),
    command("load", 3, NOSCRIPT | STALE, Group::Scripting)
        .tips(ALL_NODES)
        .costs("O(N) in the length of the script")
        .help("2.6.0", "Adds a script to the cache of every node.")
        .takes_arguments(&[string("script")]),
    command("show", 3, NOSCRIPT | STALE, Group::Scripting)
        .help("8.0.0", "Returns the source of a script that any node has cached.")
        .takes_arguments(&[string("sha1")]),
];

const LIBRARIES: &str = "O(N) in the size of all libraries";

const FUNCTION: &[Command] = &[
    command("delete", 3, WRITE | NOSCRIPT, Group::Scripting)
        .tips(ALL_SHARDS)
        .costs(LIBRARIES)
        .help("7.0.0", "Deletes a library on every node.")
        .takes_arguments(&[string("library-name")]),
    command("dump", 2, NOSCRIPT, Group::Scripting).costs(LIBRARIES).help("7.0.0", "Serializes all libraries."),
    command("flush", -2, WRITE | NOSCRIPT, Group::Scripting)
        .tips(ALL_SHARDS)
        .costs(LIBRARIES)
        .help("7.0.0", "Deletes all libraries on every node.")
        .takes_arguments(FLUSH_MODE),
    command("help", 2, LOADING | STALE, Group::Scripting).help("7.0.0", "Lists the subcommands."),
    command("kill", 2, NOSCRIPT | ALLOW_BUSY, Group::Scripting)
        .tips(&["request_policy:all_shards", "response_policy:one_succeeded"])
        .help("7.0.0", "Stops the long-running functions and scripts of every node, and discards their writes."),
    command("list", -2, NOSCRIPT, Group::Scripting)
        .tips(&["nondeterministic_output_order"])
        .costs(LIBRARIES)
        .help("7.0.0", "Lists the libraries and their functions.")
        .takes_arguments(&[
            string("library-name-pattern").after("LIBRARYNAME").optional(),
            token("withcode", "WITHCODE").optional(),
        ]),
    command("load", -3, WRITE | DENYOOM | NOSCRIPT, Group::Scripting)
        .tips(ALL_SHARDS)
        .costs(LIBRARIES)
        .help("7.0.0", "Stores a library on every node.")
        .takes_arguments(&[token("replace", "REPLACE").optional(), string("function-code")]),
    command("restore", -3, WRITE | DENYOOM | NOSCRIPT, Group::Scripting)
        .tips(ALL_SHARDS)
        .costs(LIBRARIES)
        .help("7.0.0", "Stores the libraries of a dump on every node.")
        .takes_arguments(&[
            string("serialized-value"),
            one_of("policy", &[token("flush", "FLUSH"), token("append", "APPEND"), token("replace", "REPLACE")])
                .optional(),
        ]),
    command("stats", 2, NOSCRIPT | ALLOW_BUSY, Group::Scripting)
        .tips(&["nondeterministic_output", "request_policy:all_shards", "response_policy:special"])
        .help("7.0.0", "Counts the libraries and functions, and shows a long-running function of this node."),
];
