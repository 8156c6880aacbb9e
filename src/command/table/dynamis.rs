//! Command table rows for the `DYN.*` commands, which expose siblings, contexts, quorums and replica placement.

use super::argument::{Argument, COUNT, KEY, block, integer, one_of, string, token};
use super::build::command;
use super::flag::{ADMIN, DENYOOM, FAST, LOADING, NO_MULTI, NOSCRIPT, READONLY, SKIP_SLOWLOG, WRITE};
use super::strings::EXPIRATION;
use super::{Command, Group};

const FIELD: Argument = string("field").after("FIELD").optional();
const CONTEXT: Argument = string("context").after("CONTEXT").optional();
const R: Argument = integer("r").after("R").optional();
const W: Argument = integer("w").after("W").optional();
const ID: Argument = string("id").after("ID").optional();
const SINCE: &str = "0.1.0";
/// The flags of administrative commands that also work while this node waits for its place in the ring.
const CHANGES: u16 = ADMIN | LOADING;

/// A command whose reply can differ between nodes and between calls.
const fn reports(name: &'static str, arity: i8, flags: u16) -> Command {
    command(name, arity, flags, Group::Dynamis).tips(&["nondeterministic_output"])
}

pub(super) const COMMANDS: &[Command] = &[
    command("dyn.get", -2, READONLY | FAST, Group::Dynamis)
        .one_key(&["RO", "access"])
        .categories(&["string"])
        .help(SINCE, "Returns all siblings of a key and their causal context.")
        .takes_arguments(&[
            KEY,
            FIELD,
            R,
            token("local", "LOCAL").optional(),
            token("deadlines", "DEADLINES").optional(),
        ]),
    command("dyn.set", -3, WRITE | DENYOOM, Group::Dynamis)
        .emits(b'$', "set")
        .one_key(&["OW", "update"])
        .categories(&["string"])
        .help(
            SINCE,
            "Writes a value that replaces the siblings covered by the context. Without a context, adds a sibling.",
        )
        .takes_arguments(&[KEY, FIELD, string("value"), CONTEXT, W, one_of("expiration", &EXPIRATION).optional(), ID]),
    command("dyn.del", -2, WRITE, Group::Dynamis)
        .one_key(&["RM", "delete"])
        .categories(&["keyspace"])
        .help(
            SINCE,
            "Deletes the siblings covered by the context. Without a context, deletes all that a read quorum holds.",
        )
        .takes_arguments(&[KEY, FIELD, CONTEXT, W, ID]),
    reports("dyn.siblings", -2, READONLY)
        .costs("O(N) in the number of examined keys")
        .categories(&["keyspace"])
        .help(SINCE, "Iterates over the keys and fields that have siblings.")
        .takes_arguments(&[integer("cursor"), string("pattern").after("MATCH").optional(), COUNT]),
    reports("dyn.scan", -2, READONLY)
        .costs("O(N) in the number of returned keys")
        .categories(&["keyspace"])
        .help(SINCE, "Lists keys with their digests, in storage order, from a majority of their home nodes.")
        .takes_arguments(&[
            string("cursor"),
            block("slots", &[integer("first"), integer("last")]).after("SLOTS").optional(),
            COUNT,
        ]),
    reports("dyn.dump", -2, READONLY)
        .one_key(&["RO", "access"])
        .costs("O(N) in the length of the value")
        .categories(&["keyspace"])
        .help(SINCE, "Returns a key's digest and its RDB record, from a majority of its home nodes.")
        .takes_arguments(&[
            KEY,
            one_of("mode", &[token("small", "SMALL"), integer("cursor").after("CURSOR")]).optional(),
        ]),
    command("dyn.restore", -4, WRITE | DENYOOM, Group::Dynamis)
        .one_key(&["RW", "update"])
        .categories(&["keyspace", "dangerous"])
        .costs("O(N) in the number of records")
        .help(SINCE, "Adds a piece to a stream or a hash that is being restored.")
        .takes_arguments(&[
            KEY,
            one_of(
                "piece",
                &[
                    block("record", &[string("name"), string("value")]).multiple(),
                    string("payload").after("FIELDS"),
                    block("sibling", &[string("field"), string("value"), integer("deadline")]).after("SIBLING"),
                ],
            ),
        ]),
    command("dyn.restoring", -1, ADMIN, Group::Dynamis)
        .help(SINCE, "Returns or sets the ID of the backup that is being restored into an empty cluster.")
        .takes_arguments(&[string("backup-id").optional()]),
    reports("dyn.snapshot", -2, ADMIN | NO_MULTI | NOSCRIPT)
        .help(SINCE, "Creates, selects or releases a snapshot of the cluster for DYN.SCAN and DYN.DUMP.")
        .takes_arguments(&[
            one_of(
                "action",
                &[token("create", "CREATE"), string("use-id").after("USE"), string("release-id").after("RELEASE")],
            ),
            token("partial", "PARTIAL").optional(),
        ]),
    reports("dyn.changes", -1, READONLY | NO_MULTI)
        .costs("O(N) in the number of returned keys")
        .categories(&["keyspace"])
        .help(SINCE, "Lists the keys that have changed since this connection's last call.")
        .takes_arguments(&[token("complete", "COMPLETE").optional()]),
    command("dyn.stable", 2, NO_MULTI, Group::Dynamis)
        .categories(&["connection"])
        .help(SINCE, "Waits until every earlier write is on the disks of all its home nodes.")
        .takes_arguments(&[integer("timeout-ms")]),
    command("dyn.backedup", -2, ADMIN, Group::Dynamis)
        .help(SINCE, "Records that a backup which began this long ago is complete, and when the next one is due.")
        .takes_arguments(&[one_of(
            "record",
            &[
                block("backup", &[integer("age-ms"), integer("interval-ms").after("EVERY").optional()]),
                token("stop", "STOP"),
            ],
        )]),
    command("dyn.restoredfrom", 2, ADMIN, Group::Dynamis)
        .help(SINCE, "Records that a whole backup of another cluster has been restored into this one.")
        .takes_arguments(&[string("cluster-id")]),
    reports("dyn.explain", -2, READONLY)
        .one_key(&["RO", "access"])
        .costs("O(N) in the number of replicas")
        .categories(&["keyspace"])
        .help(SINCE, "Returns the replicas of a key and what each of them stores.")
        .takes_arguments(&[KEY, FIELD, integer("count").after("PREVIEW").optional()]),
    command("dyn.quorum", -1, FAST, Group::Dynamis)
        .categories(&["connection"])
        .help(SINCE, "Gets or sets how many replicas this connection's standard commands wait for.")
        .takes_arguments(&[R, W]),
    command("dyn.database", -2, ADMIN, Group::Dynamis)
        .help(SINCE, "Gets or sets a database's policy, on all nodes.")
        .takes_arguments(&[
            integer("index"),
            one_of("kind", &[token("local", "LOCAL"), token("regional", "REGIONAL"), token("exact", "EXACT")])
                .after("KIND")
                .optional(),
            integer("n").after("N").optional(),
            R,
            W,
            integer("dw").after("DW").optional(),
            one_of("sloppy", &[token("yes", "YES"), token("no", "NO")]).after("SLOPPY").optional(),
            one_of("conflict", &[token("siblings", "SIBLINGS"), token("newest", "NEWEST")])
                .after("CONFLICT")
                .optional(),
            one_of("best-effort", &[token("auto", "AUTO"), token("yes", "YES"), token("no", "NO")])
                .after("BEST-EFFORT")
                .optional(),
            one_of("first-homes", &[token("auto", "AUTO"), token("shared", "SHARED"), token("spread", "SPREAD")])
                .after("FIRST-HOMES")
                .optional(),
            one_of("reads", &[token("quorum", "QUORUM"), token("leased", "LEASED")]).after("READS").optional(),
        ]),
    reports("dyn.ring", -1, READONLY | LOADING)
        .costs("O(N) in the number of partitions")
        .help(SINCE, "Returns the home nodes of each partition."),
    command("dyn.leave", -1, CHANGES, Group::Dynamis)
        .help(SINCE, "Makes a node (by default this one) hand over its data and stop.")
        .takes_arguments(&[string("node-id").optional(), token("force", "FORCE").optional()]),
    command("dyn.replace", 2, CHANGES, Group::Dynamis)
        .help(SINCE, "Replaces a dead node with this new node.")
        .takes_arguments(&[string("dead-node-id")]),
    command("dyn.regions", -1, ADMIN, Group::Dynamis)
        .help(SINCE, "Names the cluster's regions, or shows the round trip to each and how far it is behind.")
        .takes_arguments(&[
            one_of("regions", &[string("name").multiple(), token("none", "NONE")]).optional(),
            token("force", "FORCE").optional(),
        ]),
    command("dyn.split", -1, CHANGES, Group::Dynamis).help(SINCE, "Doubles the number of partitions."),
    command("dyn.cancel", -1, CHANGES, Group::Dynamis)
        .help(SINCE, "Cancels the ring changes that reads do not use yet."),
    command("dyn.acceptloss", 1, ADMIN, Group::Dynamis)
        .help(SINCE, "Serves slots that could not be rebuilt with the data that is left, on all nodes."),
    command("dyn.confirmupgrade", 1, ADMIN, Group::Dynamis)
        .help("0.7.0", "Confirms an upgrade, after which no node can return to the previous release."),
    reports("dyn.plan", -2, READONLY)
        .costs("O(N) in the number of partitions and nodes")
        .help(SINCE, "Shows which data a ring change would move, without making the change.")
        .takes_arguments(&[one_of(
            "change",
            &[
                token("join", "JOIN"),
                string("leave-node-id").after("LEAVE"),
                string("weight-node-id").after("WEIGHT"),
                string("zone-node-id").after("ZONE"),
                integer("n").after("N"),
                token("split", "SPLIT"),
            ],
        )]),
    reports("dyn.members", -1, READONLY)
        .costs("O(N) in the number of nodes")
        .help(SINCE, "Lists the nodes of the cluster."),
    reports("dyn.slowlog", -1, CHANGES | SKIP_SLOWLOG)
        .costs("O(N) in the number of entries")
        .help(SINCE, "Shows where slow commands spent their time, and which replica they waited for.")
        .takes_arguments(&[integer("count").optional(), token("cluster", "CLUSTER").optional()]),
    // A console polls these two commands, so a slow node would make them fill the slow log.
    reports("dyn.status", 1, READONLY | SKIP_SLOWLOG)
        .categories(&["dangerous"])
        .costs("O(N) in the number of nodes")
        .help(SINCE, "Returns the resources, background work and alerts of every node."),
    reports("dyn.traffic", -1, READONLY | SKIP_SLOWLOG)
        .categories(&["dangerous"])
        .costs("O(N) in the number of nodes and seconds")
        .help(SINCE, "Returns the recent throughput and latency of the cluster or of one node.")
        .takes_arguments(&[block("range", &[integer("seconds"), string("node-id").optional()]).optional()]),
    reports("dyn.background", -1, READONLY | LOADING)
        .with_subcommands(BACKGROUND)
        .help(SINCE, "Lists this node's background tasks with their rates and remaining work."),
];

const TASK: Argument = string("task");

const BACKGROUND: &[Command] = &[
    command("client", 2, CHANGES, Group::Dynamis)
        .help(SINCE, "Marks this connection as background work, whose latency does not slow other tasks down."),
    command("compact", 2, CHANGES, Group::Dynamis).help(SINCE, "Starts compacting all data of this node."),
    command("help", 2, LOADING, Group::Dynamis).help(SINCE, "Lists the subcommands."),
    command("pause", -3, CHANGES, Group::Dynamis)
        .help(SINCE, "Pauses a task for a given time, or until this node restarts.")
        .takes_arguments(&[TASK, integer("seconds").optional()]),
    command("rate", 4, CHANGES, Group::Dynamis)
        .help(SINCE, "Limits the bytes per second that a task processes.")
        .takes_arguments(&[TASK, string("bytes")]),
    command("resume", 3, CHANGES, Group::Dynamis).help(SINCE, "Resumes a paused task.").takes_arguments(&[TASK]),
];
