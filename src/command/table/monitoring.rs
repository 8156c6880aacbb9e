//! Command table rows for the monitoring commands: `MONITOR`, `SLOWLOG` and `LATENCY`.

use super::argument::{integer, string};
use super::build::{command, container};
use super::flag::{ADMIN, LOADING, NOSCRIPT, STALE};
use super::{Command, Group};

const HELP: u16 = LOADING | STALE;
const SLOW: u16 = ADMIN | LOADING | STALE;
const OPERATOR: u16 = ADMIN | NOSCRIPT | LOADING | STALE;
const RESET: &[&str] = &["request_policy:all_nodes", "response_policy:all_succeeded"];
const VARIES: &[&str] = &["nondeterministic_output", "request_policy:all_nodes", "response_policy:special"];

pub(super) const COMMANDS: &[Command] = &[
    command("monitor", 1, OPERATOR, Group::Server)
        .help("1.0.0", "Shows every command that this node runs for a client."),
    container("slowlog", Group::Server, SLOWLOG).help("2.2.12", "A container for slow log commands."),
    container("latency", Group::Server, LATENCY).help("2.8.13", "A container for latency diagnostics commands."),
];

const SLOWLOG: &[Command] = &[
    command("get", -2, SLOW, Group::Server)
        .tips(&["request_policy:all_nodes", "nondeterministic_output"])
        .costs("O(N) in the number of entries")
        .help("2.2.12", "Returns this node's most recent slow commands.")
        .takes_arguments(&[integer("count").optional()]),
    command("help", 2, HELP, Group::Server).help("6.2.0", "Lists the subcommands."),
    command("len", 2, SLOW, Group::Server)
        .tips(&["request_policy:all_nodes", "response_policy:agg_sum", "nondeterministic_output"])
        .help("2.2.12", "Counts the entries of the slow log."),
    command("reset", 2, SLOW, Group::Server)
        .tips(RESET)
        .costs("O(N) in the number of entries")
        .help("2.2.12", "Empties the slow log."),
];

const LATENCY: &[Command] = &[
    command("doctor", 2, OPERATOR, Group::Server)
        .tips(VARIES)
        .help("2.8.13", "Returns a human-readable latency report with advice."),
    command("graph", 3, OPERATOR, Group::Server)
        .tips(VARIES)
        .help("2.8.13", "Draws a graph of an event's recent latency.")
        .takes_arguments(&[string("event")]),
    command("help", 2, HELP, Group::Server).help("2.8.13", "Lists the subcommands."),
    command("histogram", -2, OPERATOR, Group::Server)
        .tips(VARIES)
        .costs("O(N) in the number of commands")
        .help("7.0.0", "Returns the latency distribution of each command.")
        .takes_arguments(&[string("command").optional().multiple()]),
    command("history", 3, OPERATOR, Group::Server)
        .tips(VARIES)
        .help("2.8.13", "Returns the time and duration of an event's latency spikes.")
        .takes_arguments(&[string("event")]),
    command("latest", 2, OPERATOR, Group::Server)
        .tips(VARIES)
        .help("2.8.13", "Returns the latest and the worst latency of each event."),
    command("reset", -2, OPERATOR, Group::Server)
        .tips(RESET)
        .help("2.8.13", "Resets the latency data of the given events, or of all.")
        .takes_arguments(&[string("event").optional().multiple()]),
];
