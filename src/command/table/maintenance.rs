//! Command table rows for the maintenance and test commands: saving, shutdown and memory diagnostics.

use super::argument::{integer, key, one_of, token};
use super::build::{command, container};
use super::flag::{ADMIN, ALLOW_BUSY, FAST, LOADING, NO_ASYNC_LOADING, NO_MULTI, NOSCRIPT, READONLY, STALE};
use super::{Command, Group, lookups};

const OPERATOR: u16 = ADMIN | NOSCRIPT | LOADING | STALE;
const SAVING: u16 = ADMIN | NOSCRIPT | NO_ASYNC_LOADING;
const OF_EACH_NODE: &[&str] = &["nondeterministic_output", "request_policy:all_shards", "response_policy:special"];
const EVERYWHERE: &[&str] = &["request_policy:all_shards", "response_policy:all_succeeded"];

pub(super) const COMMANDS: &[Command] = &[
    command("save", 1, SAVING | NO_MULTI, Group::Server)
        .costs("O(N) in the bytes not synced yet")
        .help("1.0.0", "Fsyncs all writes that this node has accepted."),
    command("bgsave", -1, SAVING, Group::Server)
        .help("1.0.0", "Fsyncs all writes that this node has accepted, in the background.")
        .takes_arguments(&[token("schedule", "SCHEDULE").optional()]),
    command("bgrewriteaof", 1, SAVING, Group::Server)
        .help("1.0.0", "Does the same as BGSAVE, because the log is never rewritten as a whole."),
    command("lastsave", 1, LOADING | STALE | FAST, Group::Server)
        .categories(&["admin", "dangerous"])
        .tips(&["nondeterministic_output"])
        .help("1.0.0", "Returns the Unix time of the last successful SAVE or BGSAVE."),
    command("role", 1, NOSCRIPT | LOADING | STALE | FAST, Group::Server)
        .categories(&["admin", "dangerous"])
        .help("2.8.12", "Returns the replication role, which is master on every node."),
    command("lolwut", -1, READONLY | FAST, Group::Server)
        .costs("O(N) in the number of partitions")
        .help("5.0.0", "Draws the ring.")
        .takes_arguments(&[integer("version").after("VERSION").optional()]),
    command("shutdown", -1, OPERATOR | NO_MULTI | ALLOW_BUSY, Group::Server)
        .costs("O(N) in the bytes not synced yet")
        .help("1.0.0", "Stops this node. Acknowledged writes are kept regardless of the options.")
        .takes_arguments(&[
            one_of("nosave_save", &[token("nosave", "NOSAVE"), token("save", "SAVE")]).optional(),
            token("now", "NOW").optional(),
            token("force", "FORCE").optional(),
            token("abort", "ABORT").optional(),
        ]),
    command("debug", -2, OPERATOR, Group::Server)
        .costs("Depends on the subcommand.")
        .help("1.0.0", "A container for debugging commands. Requires enable-debug-command."),
    container("memory", Group::Server, MEMORY).help("4.0.0", "A container for memory diagnostics commands."),
    container("module", Group::Server, MODULE).help("4.0.0", "A container for module commands."),
];

const MEMORY: &[Command] = &[
    command("doctor", 2, 0, Group::Server).tips(OF_EACH_NODE).help("4.0.0", "Reports memory problems on this node."),
    command("help", 2, LOADING | STALE, Group::Server).help("4.0.0", "Lists the subcommands."),
    command("malloc-stats", 2, 0, Group::Server).tips(OF_EACH_NODE).help("4.0.0", "Shows the allocator's statistics."),
    command("purge", 2, 0, Group::Server)
        .tips(EVERYWHERE)
        .help("4.0.0", "Asks the allocator to release unused memory."),
    command("stats", 2, 0, Group::Server)
        .tips(OF_EACH_NODE)
        .help("4.0.0", "Returns a breakdown of this node's memory usage."),
    command("usage", -3, READONLY, Group::Server)
        .looks_up(lookups::none)
        .keys_from(2, 2, 1, &["RO"])
        .costs("O(N) in the key's siblings")
        .help("4.0.0", "Returns the size in bytes of one replica of a key.")
        .takes_arguments(&[key("key"), integer("count").after("SAMPLES").optional()]),
];

const MODULE: &[Command] = &[
    command("help", 2, LOADING | STALE, Group::Server).help("5.0.0", "Lists the subcommands."),
    command("list", 2, ADMIN | NOSCRIPT, Group::Server)
        .tips(&["nondeterministic_output_order"])
        .help("4.0.0", "Lists the Redis modules whose commands are built in."),
];
