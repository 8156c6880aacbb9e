//! Command table rows for the stream commands.

use super::argument::{Argument, COUNT, KEY, block, integer, one_of, string, token, unix_time};
use super::build::{command, container};
use super::flag::{DENYOOM, FAST, LOADING, READONLY, STALE, WRITE};
use super::place::{Access, Find};
use super::{Command, Group, cost};
use crate::command::types::blocking;
use crate::command::types::stream::layout::EvaluateStream;
use crate::command::types::stream::{delete, entries, groups, idempotency, info, pending, read, redelivery};

const GROUP: Argument = string("group");
const CONSUMER: Argument = string("consumer");
const BLOCK: Argument = integer("milliseconds").after("BLOCK").optional();
const JUSTID: Argument = token("justid", "JUSTID").optional();
const STREAMS: Argument = block("streams", &[KEY.multiple(), string("id").multiple()]).after("STREAMS");
const GROUP_ID: Argument = one_of("id-selector", &[string("id"), token("new-id", "$")]);
const ENTRIES_READ: Argument = integer("entries-read").after("ENTRIESREAD").optional();
const STRATEGY: Argument = one_of("strategy", &[token("maxlen", "MAXLEN"), token("minid", "MINID")]);
const OPERATOR: Argument = one_of("operator", &[token("equal", "="), token("approximately", "~")]).optional();
const LIMIT: Argument = integer("count").after("LIMIT").optional();
const POLICY: Argument =
    one_of("condition", &[token("keepref", "KEEPREF"), token("delref", "DELREF"), token("acked", "ACKED")]).optional();
const IDS: Argument = block("ids", &[integer("numids"), string("id").multiple()]).after("IDS");
const IDMP: Argument = block("idmp", &[string("pid"), string("iid")]).after("IDMP");

const EACH_ENTRY: &str = "O(log N) for each entry that is added, removed or returned";
const VARIES: &[&str] = &["nondeterministic_output"];

/// A command on one stream, which is its first argument.
const fn on_stream(name: &'static str, arity: i8, flags: u16, access: Access, evaluate: EvaluateStream) -> Command {
    command(name, arity, flags, Group::Stream).evaluates_stream(evaluate).one_key(access)
}

pub(super) const COMMANDS: &[Command] = &[
    on_stream("xadd", -5, WRITE | DENYOOM | FAST, &["RW", "update"], entries::xadd)
        .signals()
        .note("UPDATE instead of INSERT because of the optional trimming feature")
        .tips(VARIES)
        .costs(EACH_ENTRY)
        .help("5.0.0", "Appends an entry to a stream and returns its ID.")
        .takes_arguments(&[
            KEY,
            token("nomkstream", "NOMKSTREAM").optional(),
            POLICY,
            one_of("idmp", &[string("pid").after("IDMPAUTO"), IDMP]).optional(),
            block("trim", &[STRATEGY, OPERATOR, string("threshold"), LIMIT]).optional(),
            one_of("id-selector", &[token("auto-id", "*"), string("id")]),
            block("data", &[string("field"), string("value")]).multiple(),
        ]),
    on_stream("xlen", 2, READONLY | FAST, &["RO"], entries::xlen)
        .costs(cost::RANK)
        .help("5.0.0", "Counts the entries of a stream.")
        .takes_arguments(&[KEY]),
    on_stream("xrange", -4, READONLY, &["RO", "access"], entries::xrange)
        .costs(cost::RANGE)
        .help("5.0.0", "Returns the entries between two IDs.")
        .takes_arguments(&[KEY, string("start"), string("end"), COUNT]),
    on_stream("xrevrange", -4, READONLY, &["RO", "access"], entries::xrevrange)
        .costs(cost::RANGE)
        .help("5.0.0", "Returns the entries between two IDs, newest first.")
        .takes_arguments(&[KEY, string("end"), string("start"), COUNT]),
    on_stream("xdel", -3, WRITE | FAST, &["RW", "delete"], delete::xdel)
        .costs(EACH_ENTRY)
        .help("5.0.0", "Deletes entries and returns the number deleted.")
        .takes_arguments(&[KEY, string("id").multiple()]),
    on_stream("xtrim", -4, WRITE, &["RW", "delete"], entries::xtrim)
        .tips(VARIES)
        .costs(EACH_ENTRY)
        .help("5.0.0", "Removes the oldest entries of a stream and returns the number removed.")
        .takes_arguments(&[KEY, block("trim", &[STRATEGY, OPERATOR, string("threshold"), LIMIT, POLICY])]),
    on_stream("xsetid", -3, WRITE | DENYOOM | FAST, &["RW", "update"], entries::xsetid)
        .costs(cost::RANK)
        .help("5.0.0", "Sets the last ID and the counters of a stream.")
        .takes_arguments(&[
            KEY,
            string("last-id"),
            integer("entries-added").after("ENTRIESADDED").optional(),
            string("max-deleted-id").after("MAXDELETEDID").optional(),
        ]),
    command("xread", -4, READONLY, Group::Stream)
        .evaluates_stream(read::xread)
        .keys_found(1, Find::Streams, &["RO", "access"])
        .blocks(blocking::stream)
        .costs(cost::RANGE)
        .help("5.0.0", "Returns the entries after an ID from each of several streams, and can wait for them.")
        .takes_arguments(&[COUNT, BLOCK, STREAMS]),
    command("xreadgroup", -7, WRITE, Group::Stream)
        .evaluates_stream(read::xreadgroup)
        .keys_found(4, Find::Streams, &["RW", "access"])
        .blocks(blocking::stream)
        .costs(EACH_ENTRY)
        .help("5.0.0", "Delivers new or pending entries to a consumer of a group, and can wait for them.")
        .takes_arguments(&[
            block("group-block", &[GROUP, CONSUMER]).after("GROUP"),
            COUNT,
            BLOCK,
            integer("min-idle-time").after("CLAIM").optional(),
            token("noack", "NOACK").optional(),
            STREAMS,
        ]),
    on_stream("xack", -4, WRITE | FAST, &["RW", "update"], pending::xack)
        .costs(EACH_ENTRY)
        .help("5.0.0", "Acknowledges pending entries and returns the number acknowledged.")
        .takes_arguments(&[KEY, GROUP, string("id").multiple()]),
    on_stream("xpending", -3, READONLY, &["RO", "access"], pending::xpending)
        .tips(VARIES)
        .costs("O(log N) for each consumer or pending entry that is examined")
        .help("5.0.0", "Summarizes or lists the pending entries of a group.")
        .takes_arguments(&[KEY, GROUP, block("filters", PENDING_FILTERS).optional()]),
    on_stream("xclaim", -6, WRITE | FAST, &["RW", "update"], pending::xclaim)
        .tips(VARIES)
        .costs(EACH_ENTRY)
        .help("5.0.0", "Transfers pending entries to a consumer.")
        .takes_arguments(&[
            KEY,
            GROUP,
            CONSUMER,
            string("min-idle-time"),
            string("id").multiple(),
            integer("ms").after("IDLE").optional(),
            unix_time("unix-time-milliseconds").after("TIME").optional(),
            integer("count").after("RETRYCOUNT").optional(),
            token("force", "FORCE").optional(),
            JUSTID,
            string("lastid").after("LASTID").optional(),
        ]),
    on_stream("xautoclaim", -6, WRITE | FAST, &["RW", "delete"], pending::xautoclaim)
        .tips(VARIES)
        .costs("O(log N) for each pending entry that is examined")
        .help("6.2.0", "Finds idle pending entries and transfers them to a consumer.")
        .takes_arguments(&[KEY, GROUP, CONSUMER, string("min-idle-time"), string("start"), COUNT, JUSTID]),
    on_stream("xdelex", -5, WRITE | FAST, &["RW", "delete"], delete::xdelex)
        .costs("O(log N) for each ID, and with DELREF or ACKED for each group")
        .help("8.2.0", "Deletes entries, with a policy for those that a group has not acknowledged.")
        .takes_arguments(&[KEY, POLICY, IDS]),
    on_stream("xackdel", -6, WRITE | FAST, &["RW", "update", "delete"], delete::xackdel)
        .costs("O(log N) for each ID, and with DELREF or ACKED for each group")
        .help("8.2.0", "Acknowledges pending entries and deletes them.")
        .takes_arguments(&[KEY, GROUP, POLICY, IDS]),
    on_stream("xnack", -7, WRITE | FAST, &["RW", "update"], redelivery::xnack)
        .costs("O(log N) for each ID")
        .help("8.8.0", "Releases pending entries, so that any consumer can claim them at once.")
        .takes_arguments(&[
            KEY,
            GROUP,
            one_of("mode", &[token("silent", "SILENT"), token("fail", "FAIL"), token("fatal", "FATAL")]),
            IDS,
            integer("count").after("RETRYCOUNT").optional(),
            token("force", "FORCE").optional(),
        ]),
    on_stream("xcfgset", -2, WRITE | FAST, &["RW", "update"], idempotency::xcfgset)
        .costs("O(log N) for each idempotent ID that is removed")
        .help("8.6.0", "Sets how many idempotent IDs a stream remembers, and for how long.")
        .takes_arguments(&[
            KEY,
            integer("idmp-duration").after("IDMP-DURATION").optional(),
            integer("idmp-maxsize").after("IDMP-MAXSIZE").optional(),
        ]),
    on_stream("xidmprecord", 5, WRITE | DENYOOM | FAST, &["RW", "update"], idempotency::xidmprecord)
        .costs(cost::RANK)
        .help("8.6.2", "Gives an existing entry an idempotent ID.")
        .takes_arguments(&[KEY, string("pid"), string("iid"), string("stream-id")]),
    container("xgroup", Group::Stream, XGROUP).categories(&[]).help("5.0.0", "Manages consumer groups."),
    container("xinfo", Group::Stream, XINFO).categories(&[]).help("5.0.0", "Describes streams and consumer groups."),
];

const PENDING_FILTERS: &[Argument] = &[
    integer("min-idle-time").after("IDLE").optional(),
    string("start"),
    string("end"),
    integer("count"),
    CONSUMER.optional(),
];

/// A subcommand of `XGROUP` or `XINFO`.
const fn subcommand(name: &'static str, arity: i8, flags: u16, access: Access, evaluate: EvaluateStream) -> Command {
    command(name, arity, flags, Group::Stream).evaluates_stream(evaluate).keys_from(2, 2, 1, access)
}

const HELP: Command = command("help", 2, LOADING | STALE, Group::Stream).help("5.0.0", "Lists the subcommands.");

const XGROUP: &[Command] = &[
    subcommand("create", -5, WRITE | DENYOOM, &["RW", "insert"], groups::create)
        .costs(cost::RANK)
        .help("5.0.0", "Creates a consumer group.")
        .takes_arguments(&[KEY, GROUP, GROUP_ID, token("mkstream", "MKSTREAM").optional(), ENTRIES_READ]),
    subcommand("createconsumer", 5, WRITE | DENYOOM, &["RW", "insert"], groups::create_consumer)
        .costs(cost::RANK)
        .help("6.2.0", "Creates a consumer in a group.")
        .takes_arguments(&[KEY, GROUP, CONSUMER]),
    subcommand("delconsumer", 5, WRITE, &["RW", "delete"], groups::delete_consumer)
        .costs("O(log N) for each of its pending entries")
        .help("5.0.0", "Removes a consumer and returns the number of entries that it had pending.")
        .takes_arguments(&[KEY, GROUP, CONSUMER]),
    subcommand("destroy", 4, WRITE, &["RW", "delete"], groups::destroy)
        .costs("O(log N) for each of its consumers and pending entries")
        .help("5.0.0", "Removes a consumer group.")
        .takes_arguments(&[KEY, GROUP]),
    HELP,
    subcommand("setid", -5, WRITE, &["RW", "update"], groups::set_id)
        .costs(cost::RANK)
        .help("5.0.0", "Sets the last delivered ID of a group.")
        .takes_arguments(&[KEY, GROUP, GROUP_ID, ENTRIES_READ]),
];

const XINFO: &[Command] = &[
    subcommand("consumers", 4, READONLY, &["RO", "access"], info::consumers)
        .tips(VARIES)
        .costs("O(log N) for each consumer")
        .help("5.0.0", "Lists the consumers of a group.")
        .takes_arguments(&[KEY, GROUP]),
    subcommand("groups", 3, READONLY, &["RO", "access"], info::groups)
        .costs("O(log N) for each group")
        .help("5.0.0", "Lists the consumer groups of a stream.")
        .takes_arguments(&[KEY]),
    HELP,
    subcommand("stream", -3, READONLY, &["RO", "access"], info::stream)
        .costs("O(log N) for each idempotent producer")
        .help("5.0.0", "Describes a stream.")
        .takes_arguments(&[KEY, block("full-block", &[token("full", "FULL"), COUNT]).optional()]),
];
