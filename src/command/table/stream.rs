//! Command table rows for the stream commands.

use super::argument::{Argument, block, integer, key, one_of, string, token, unix_time};
use super::build::{command, container};
use super::flag::{DENYOOM, FAST, LOADING, READONLY, STALE, WRITE};
use super::place::Find;
use super::{Command, Group, cost};
use crate::command::types::blocking;
use crate::command::types::stream::layout::EvaluateStream;
use crate::command::types::stream::{delete, entries, groups, idempotency, info, pending, read, redelivery};

const KEY: Argument = key("key");
const GROUP: Argument = string("group");
const CONSUMER: Argument = string("consumer");
const COUNT: Argument = integer("count").after("COUNT").optional();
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

/// A command that changes one stream.
const fn updates(name: &'static str, arity: i8, flags: u16, evaluate: EvaluateStream) -> Command {
    command(name, arity, flags, Group::Stream).evaluates_stream(evaluate).one_key(&["RW", "update"])
}

/// A command that removes entries of one stream, or their deliveries.
const fn deletes(name: &'static str, arity: i8, flags: u16, evaluate: EvaluateStream) -> Command {
    command(name, arity, flags, Group::Stream).evaluates_stream(evaluate).one_key(&["RW", "delete"])
}

pub(super) const COMMANDS: &[Command] = &[
    updates("xadd", -5, WRITE | DENYOOM | FAST, entries::xadd)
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
    command("xlen", 2, READONLY | FAST, Group::Stream)
        .evaluates_stream(entries::xlen)
        .one_key(&["RO"])
        .costs(cost::RANK)
        .help("5.0.0", "Counts the entries of a stream.")
        .takes_arguments(&[KEY]),
    command("xrange", -4, READONLY, Group::Stream)
        .evaluates_stream(entries::xrange)
        .one_key(&["RO", "access"])
        .costs(cost::RANGE)
        .help("5.0.0", "Returns the entries between two IDs.")
        .takes_arguments(&[KEY, string("start"), string("end"), COUNT]),
    command("xrevrange", -4, READONLY, Group::Stream)
        .evaluates_stream(entries::xrevrange)
        .one_key(&["RO", "access"])
        .costs(cost::RANGE)
        .help("5.0.0", "Returns the entries between two IDs, newest first.")
        .takes_arguments(&[KEY, string("end"), string("start"), COUNT]),
    deletes("xdel", -3, WRITE | FAST, delete::xdel)
        .costs(EACH_ENTRY)
        .help("5.0.0", "Deletes entries and returns the number deleted.")
        .takes_arguments(&[KEY, string("id").multiple()]),
    deletes("xtrim", -4, WRITE, entries::xtrim)
        .tips(VARIES)
        .costs(EACH_ENTRY)
        .help("5.0.0", "Removes the oldest entries of a stream and returns the number removed.")
        .takes_arguments(&[KEY, block("trim", &[STRATEGY, OPERATOR, string("threshold"), LIMIT, POLICY])]),
    updates("xsetid", -3, WRITE | DENYOOM | FAST, entries::xsetid)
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
    updates("xack", -4, WRITE | FAST, pending::xack)
        .costs(EACH_ENTRY)
        .help("5.0.0", "Acknowledges pending entries and returns the number acknowledged.")
        .takes_arguments(&[KEY, GROUP, string("id").multiple()]),
    command("xpending", -3, READONLY, Group::Stream)
        .evaluates_stream(pending::xpending)
        .one_key(&["RO", "access"])
        .tips(VARIES)
        .costs("O(log N) for each consumer or pending entry that is examined")
        .help("5.0.0", "Summarizes or lists the pending entries of a group.")
        .takes_arguments(&[KEY, GROUP, block("filters", PENDING_FILTERS).optional()]),
    updates("xclaim", -6, WRITE | FAST, pending::xclaim)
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
    deletes("xautoclaim", -6, WRITE | FAST, pending::xautoclaim)
        .tips(VARIES)
        .costs("O(log N) for each pending entry that is examined")
        .help("6.2.0", "Finds idle pending entries and transfers them to a consumer.")
        .takes_arguments(&[KEY, GROUP, CONSUMER, string("min-idle-time"), string("start"), COUNT, JUSTID]),
    deletes("xdelex", -5, WRITE | FAST, delete::xdelex)
        .costs("O(log N) for each ID, and with DELREF or ACKED for each group")
        .help("8.2.0", "Deletes entries, with a policy for those that a group has not acknowledged.")
        .takes_arguments(&[KEY, POLICY, IDS]),
    command("xackdel", -6, WRITE | FAST, Group::Stream)
        .evaluates_stream(delete::xackdel)
        .one_key(&["RW", "update", "delete"])
        .costs("O(log N) for each ID, and with DELREF or ACKED for each group")
        .help("8.2.0", "Acknowledges pending entries and deletes them.")
        .takes_arguments(&[KEY, GROUP, POLICY, IDS]),
    updates("xnack", -7, WRITE | FAST, redelivery::xnack)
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
    updates("xcfgset", -2, WRITE | FAST, idempotency::xcfgset)
        .costs("O(log N) for each idempotent ID that is removed")
        .help("8.6.0", "Sets how many idempotent IDs a stream remembers, and for how long.")
        .takes_arguments(&[
            KEY,
            integer("idmp-duration").after("IDMP-DURATION").optional(),
            integer("idmp-maxsize").after("IDMP-MAXSIZE").optional(),
        ]),
    updates("xidmprecord", 5, WRITE | DENYOOM | FAST, idempotency::xidmprecord)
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

const HELP: Command = command("help", 2, LOADING | STALE, Group::Stream).help("5.0.0", "Lists the subcommands.");

const XGROUP: &[Command] = &[
    command("create", -5, WRITE | DENYOOM, Group::Stream)
        .evaluates_stream(groups::create)
        .keys_from(2, 2, 1, &["RW", "insert"])
        .costs(cost::RANK)
        .help("5.0.0", "Creates a consumer group.")
        .takes_arguments(&[KEY, GROUP, GROUP_ID, token("mkstream", "MKSTREAM").optional(), ENTRIES_READ]),
    command("createconsumer", 5, WRITE | DENYOOM, Group::Stream)
        .evaluates_stream(groups::create_consumer)
        .keys_from(2, 2, 1, &["RW", "insert"])
        .costs(cost::RANK)
        .help("6.2.0", "Creates a consumer in a group.")
        .takes_arguments(&[KEY, GROUP, CONSUMER]),
    command("delconsumer", 5, WRITE, Group::Stream)
        .evaluates_stream(groups::delete_consumer)
        .keys_from(2, 2, 1, &["RW", "delete"])
        .costs("O(log N) for each of its pending entries")
        .help("5.0.0", "Removes a consumer and returns the number of entries that it had pending.")
        .takes_arguments(&[KEY, GROUP, CONSUMER]),
    command("destroy", 4, WRITE, Group::Stream)
        .evaluates_stream(groups::destroy)
        .keys_from(2, 2, 1, &["RW", "delete"])
        .costs("O(log N) for each of its consumers and pending entries")
        .help("5.0.0", "Removes a consumer group.")
        .takes_arguments(&[KEY, GROUP]),
    HELP,
    command("setid", -5, WRITE, Group::Stream)
        .evaluates_stream(groups::set_id)
        .keys_from(2, 2, 1, &["RW", "update"])
        .costs(cost::RANK)
        .help("5.0.0", "Sets the last delivered ID of a group.")
        .takes_arguments(&[KEY, GROUP, GROUP_ID, ENTRIES_READ]),
];

const XINFO: &[Command] = &[
    command("consumers", 4, READONLY, Group::Stream)
        .evaluates_stream(info::consumers)
        .keys_from(2, 2, 1, &["RO", "access"])
        .tips(VARIES)
        .costs("O(log N) for each consumer")
        .help("5.0.0", "Lists the consumers of a group.")
        .takes_arguments(&[KEY, GROUP]),
    command("groups", 3, READONLY, Group::Stream)
        .evaluates_stream(info::groups)
        .keys_from(2, 2, 1, &["RO", "access"])
        .costs("O(log N) for each group")
        .help("5.0.0", "Lists the consumer groups of a stream.")
        .takes_arguments(&[KEY]),
    HELP,
    command("stream", -3, READONLY, Group::Stream)
        .evaluates_stream(info::stream)
        .keys_from(2, 2, 1, &["RO", "access"])
        .costs("O(log N) for each idempotent producer")
        .help("5.0.0", "Describes a stream.")
        .takes_arguments(&[KEY, block("full-block", &[token("full", "FULL"), COUNT]).optional()]),
];
