//! Command table rows for the Redis Cluster commands.

use super::argument::{Argument, block, integer, one_of, string, token};
use super::build::{command, container};
use super::flag::{ADMIN, FAST, LOADING, NO_ASYNC_LOADING, NOSCRIPT, STALE};
use super::{Command, Group};

const CHANGING: &[&str] = &["nondeterministic_output"];

const CHANGES: u16 = ADMIN | STALE | NO_ASYNC_LOADING;
const NODE: &[Argument] = &[string("node-id")];
const SLOTS: &[Argument] = &[integer("slot").multiple()];
const RUNS: &[Argument] = &[block("start-slot_end-slot", &[integer("start-slot"), integer("end-slot")]).multiple()];

/// A subcommand that is refused, because it would change the slots or roles of nodes by hand.
const fn refused(name: &'static str, arity: i8, since: &'static str) -> Command {
    command(name, arity, CHANGES, Group::Cluster)
        .help(since, "Not supported: slots are assigned automatically, and nodes join through their seeds.")
}

/// A subcommand that names the replicas of a node.
const fn replicas(name: &'static str, since: &'static str) -> Command {
    command(name, 3, ADMIN | STALE, Group::Cluster)
        .tips(CHANGING)
        .costs("O(N) in the number of nodes")
        .help(since, "Returns an empty list, because every node is a master.")
        .takes_arguments(NODE)
}

/// A subcommand that reports this node's view of the cluster.
const fn reports(name: &'static str) -> Command {
    command(name, 2, STALE, Group::Cluster).tips(CHANGING)
}

const SUBCOMMANDS: &[Command] = &[
    command("count-failure-reports", 3, ADMIN | STALE, Group::Cluster)
        .tips(CHANGING)
        .costs("O(N) in the number of nodes")
        .help("3.0.0", "Reports whether this node can reach another node.")
        .takes_arguments(NODE),
    command("countkeysinslot", 3, STALE, Group::Cluster)
        .help("3.0.0", "Counts the keys of a slot that this node holds.")
        .takes_arguments(&[integer("slot")]),
    command("forget", -3, CHANGES, Group::Cluster)
        .help("3.0.0", "Declares unreachable nodes permanently dead.")
        .takes_arguments(&[
            one_of(
                "nodes",
                &[string("node-id").multiple(), string("zone").after("ZONE"), string("region").after("REGION")],
            ),
            token("force", "FORCE").optional(),
        ]),
    command("getkeysinslot", 4, STALE, Group::Cluster)
        .tips(CHANGING)
        .costs("O(N) in the number of keys asked for")
        .help("3.0.0", "Returns some of the keys that this node holds in a slot.")
        .takes_arguments(&[integer("slot"), integer("count")]),
    command("help", 2, LOADING | STALE, Group::Cluster).help("5.0.0", "Lists the subcommands."),
    reports("info").help("3.0.0", "Returns information about the state of the cluster."),
    command("keyslot", 3, STALE, Group::Cluster)
        .costs("O(N) in the number of bytes")
        .help("3.0.0", "Returns the hash slot of a key.")
        .takes_arguments(&[string("key")]),
    reports("links").costs("O(N) in the number of nodes").help("7.0.0", "Lists this node's links to other nodes."),
    command("meet", -4, CHANGES, Group::Cluster)
        .help("3.0.0", "Joins this node and another one into one cluster.")
        .takes_arguments(&[string("ip"), integer("port"), integer("cluster_bus_port").optional()]),
    command("myid", 2, STALE, Group::Cluster).help("3.0.0", "Returns this node's ID."),
    reports("myshardid").help("7.2.0", "Returns this node's ID, because each node is its own shard."),
    reports("nodes")
        .costs("O(N) in the number of nodes and partitions")
        .help("3.0.0", "Lists the nodes and the slots for which each is the master."),
    replicas("replicas", "5.0.0"),
    command("saveconfig", 2, CHANGES, Group::Cluster)
        .help("3.0.0", "Does nothing, because the cluster state is always saved on disk."),
    reports("shards")
        .costs("O(N) in the number of nodes and partitions")
        .help("7.0.0", "Lists the nodes with their slots and health."),
    replicas("slaves", "3.0.0").deprecated("5.0.0", "`CLUSTER REPLICAS`"),
    reports("slots")
        .deprecated("7.0.0", "`CLUSTER SHARDS`")
        .costs("O(N) in the number of nodes and partitions")
        .help("3.0.0", "Lists the slot ranges and the nodes that serve each range, master first."),
    refused("addslots", -3, "3.0.0").takes_arguments(SLOTS),
    refused("addslotsrange", -4, "7.0.0").takes_arguments(RUNS),
    refused("bumpepoch", 2, "3.0.0").tips(CHANGING),
    refused("delslots", -3, "3.0.0").takes_arguments(SLOTS),
    refused("delslotsrange", -4, "7.0.0").takes_arguments(RUNS),
    refused("failover", -2, "3.0.0").takes_arguments(&[one_of(
        "options",
        &[token("force", "FORCE"), token("takeover", "TAKEOVER")],
    )
    .optional()]),
    refused("flushslots", 2, "3.0.0"),
    refused("replicate", 3, "3.0.0").takes_arguments(NODE),
    command("reset", -2, ADMIN | STALE | NOSCRIPT, Group::Cluster)
        .help("3.0.0", "Not supported: slots are assigned automatically, and nodes join through their seeds.")
        .takes_arguments(&[one_of("hard_soft", &[token("hard", "HARD"), token("soft", "SOFT")]).optional()]),
    refused("set-config-epoch", 3, "3.0.0").takes_arguments(&[integer("config-epoch")]),
    refused("setslot", -4, "3.0.0").takes_arguments(&[
        integer("slot"),
        one_of(
            "subcommand",
            &[
                string("node-id").after("IMPORTING"),
                string("node-id").after("MIGRATING"),
                string("node-id").after("NODE"),
                token("stable", "STABLE"),
            ],
        ),
    ]),
];

pub(super) const COMMANDS: &[Command] = &[
    command("asking", 1, FAST, Group::Cluster)
        .categories(&["connection"])
        .help("3.0.0", "Has no effect, because slots are never migrated manually."),
    container("cluster", Group::Cluster, SUBCOMMANDS).help("3.0.0", "A container for cluster commands."),
    command("readonly", 1, LOADING | STALE | FAST, Group::Cluster)
        .categories(&["connection"])
        .help("3.0.0", "Allows any replica of a key to serve this connection's reads."),
    command("readwrite", 1, LOADING | STALE | FAST, Group::Cluster)
        .categories(&["connection"])
        .help("3.0.0", "Takes READONLY back."),
];
