//! Command table rows for the commands that work on keys of any type: deleting, expiring, scanning, renaming and dumping.

use super::argument::{Argument, COUNT, CURSOR, KEY, MATCH, integer, key, one_of, pattern, string, token, unix_time};
use super::build::{command, container};
use super::event::Emits;
use super::execution::MultiKey;
use super::flag::{DENYOOM, FAST, LOADING, NOSCRIPT, READONLY, STALE, WRITE};
use super::place::Access;
use super::{Command, Group, lookups};
use crate::command::arguments::{Form, has_option};
use crate::command::types::any;
use crate::command::types::update::Updater;

const KEYS: Argument = KEY.multiple();
const SUM: &[&str] = &["request_policy:multi_shard", "response_policy:agg_sum"];
const CONDITION: Argument =
    one_of("condition", &[token("nx", "NX"), token("xx", "XX"), token("gt", "GT"), token("lt", "LT")]).optional();
const NEW_KEY: Argument = key("newkey").of_second_keys();
const TRANSFER_COST: &str = "O(N) in the length of the values, which are read and written whole";
const VARIES: &[&str] = &["nondeterministic_output"];

/// A command that counts the keys on which it has acted.
const fn on_each_key(name: &'static str, flags: u16, access: Access) -> Command {
    command(name, -2, flags, Group::Generic)
        .multi_key(MultiKey::OneRound)
        .keys(-1, 1, access)
        .tips(SUM)
        .costs("O(N) in the number of keys")
        .takes_arguments(&[KEYS])
}

/// A command that reports a key's expiry.
const fn reads_expiry(name: &'static str) -> Command {
    command(name, 2, READONLY | FAST, Group::Generic).one_key(&["RO", "access"]).takes_arguments(&[KEY])
}

/// A command that changes a key's expiry.
const fn changes_expiry(name: &'static str, arity: i8, update: Updater) -> Command {
    command(name, arity, WRITE | FAST, Group::Generic).updates(update).one_key(&["RW", "update"])
}

/// A subcommand of `OBJECT` that describes a key.
const fn inspects(name: &'static str) -> Command {
    command(name, 3, READONLY, Group::Generic).keys_from(2, 2, 1, &["RO"]).tips(VARIES).takes_arguments(&[KEY])
}

const OBJECT: &[Command] = &[
    inspects("encoding").help("2.2.3", "Returns the encoding that Redis would use for the value of a key."),
    inspects("freq").help("4.0.0", "Returns the logarithmic access frequency of a key."),
    inspects("idletime")
        .help("2.2.3", "Returns the number of seconds since a key was last written, or used under an LRU policy."),
    inspects("refcount").help("2.2.3", "Returns the reference count that Redis would report for the value of a key."),
    command("help", 2, LOADING | STALE, Group::Generic).help("6.2.0", "Lists the subcommands."),
];

pub(super) const COMMANDS: &[Command] = &[
    on_each_key("del", WRITE, &["RM", "delete"])
        .updates(any::del)
        .help("1.0.0", "Deletes keys and returns the number deleted."),
    on_each_key("unlink", WRITE | FAST, &["RM", "delete"])
        .updates(any::del)
        .help("4.0.0", "Deletes keys and returns the number deleted. Memory is always reclaimed in the background."),
    on_each_key("exists", READONLY | FAST, &["RO"])
        .help("1.0.0", "Returns how many of the keys exist. A key given twice counts twice."),
    on_each_key("touch", READONLY | FAST, &["RO"])
        .help("3.2.1", "Reads keys and returns how many of them exist."),
    command("type", 2, READONLY | FAST, Group::Generic)
        .one_key(&["RO"])
        .help("1.0.0", "Returns the type of a key's value.")
        .takes_arguments(&[KEY]),
    reads_expiry("ttl")
        .tips(VARIES)
        .help("1.0.0", "Returns a key's remaining time to live in seconds."),
    reads_expiry("pttl")
        .tips(VARIES)
        .help("2.6.0", "Returns a key's remaining time to live in milliseconds."),
    reads_expiry("expiretime").help("7.0.0", "Returns a key's expiry as a Unix time in seconds."),
    reads_expiry("pexpiretime").help("7.0.0", "Returns a key's expiry as a Unix time in milliseconds."),
    changes_expiry("expire", -3, |request, state, now_ms| any::expire(request, state, now_ms, Form::Ex))
        .help("1.0.0", "Sets a key's time to live in seconds.")
        .takes_arguments(&[KEY, integer("seconds"), CONDITION]),
    changes_expiry("pexpire", -3, |request, state, now_ms| any::expire(request, state, now_ms, Form::Px))
        .help("2.6.0", "Sets a key's time to live in milliseconds.")
        .takes_arguments(&[KEY, integer("milliseconds"), CONDITION]),
    changes_expiry("expireat", -3, |request, state, now_ms| any::expire(request, state, now_ms, Form::ExAt))
        .help("1.2.0", "Sets a key's expiry to a Unix time in seconds.")
        .takes_arguments(&[KEY, unix_time("unix-time-seconds"), CONDITION]),
    changes_expiry("pexpireat", -3, |request, state, now_ms| any::expire(request, state, now_ms, Form::PxAt))
        .help("2.6.0", "Sets a key's expiry to a Unix time in milliseconds.")
        .takes_arguments(&[KEY, unix_time("unix-time-milliseconds"), CONDITION]),
    changes_expiry("persist", 2, any::persist).help("2.2.0", "Removes a key's expiry.").takes_arguments(&[KEY]),
    command("wait", 3, NOSCRIPT, Group::Generic)
        .categories(&["connection"])
        .tips(&["request_policy:all_shards", "response_policy:agg_min"])
        .help(
            "3.0.0",
            "Waits until the given number of other replicas have acknowledged all writes of this connection.",
        )
        .takes_arguments(&[integer("numreplicas"), integer("timeout")]),
    command("waitaof", 4, NOSCRIPT, Group::Generic)
        .categories(&["connection"])
        .tips(&["request_policy:all_shards", "response_policy:agg_min"])
        .costs("O(N) in the number of nodes, each of which fsyncs its log")
        .help("7.2.0", "Waits until the given number of replicas have fsynced all writes of this connection.")
        .takes_arguments(&[integer("numlocal"), integer("numreplicas"), integer("timeout")]),
    command("scan", -2, READONLY, Group::Generic)
        .tips(&["nondeterministic_output", "request_policy:special"])
        .costs("O(1) for each call, O(N) in the number of keys for all calls until the cursor is 0 again")
        .help("2.8.0", "Iterates over the keys of the database.")
        .takes_arguments(&[CURSOR, MATCH, COUNT, string("type").after("TYPE").optional()]),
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
    command("rename", 3, WRITE, Group::Generic)
        .has_steps_if(|_| true)
        .emits_as(Emits::Transfer { from: Some("rename_from"), to: "rename_to" })
        .one_key(&["RW", "access", "delete"])
        .keys_from(2, 2, 1, &["OW", "update"])
        .costs(TRANSFER_COST)
        .help("1.0.0", "Renames a key.")
        .takes_arguments(&[KEY, NEW_KEY]),
    command("renamenx", 3, WRITE | FAST, Group::Generic)
        .has_steps_if(|_| true)
        .emits_as(Emits::Transfer { from: Some("rename_from"), to: "rename_to" })
        .one_key(&["RW", "access", "delete"])
        .keys_from(2, 2, 1, &["OW", "insert"])
        .costs(TRANSFER_COST)
        .help("1.0.0", "Renames a key like RENAME, but only if the new key does not exist.")
        .takes_arguments(&[KEY, NEW_KEY]),
    command("copy", -3, WRITE | DENYOOM, Group::Generic)
        .looks_up(lookups::first)
        .emits_as(Emits::Transfer { from: None, to: "copy_to" })
        .one_key(&["RO", "access"])
        .keys_from(2, 2, 1, &["OW", "update"])
        .costs(TRANSFER_COST)
        .help("6.2.0", "Copies the value of a key to another key.")
        .takes_arguments(&[
            key("source"),
            key("destination").of_second_keys(),
            integer("destination-db").after("DB").optional(),
            token("replace", "REPLACE").optional(),
        ]),
    command("move", 3, WRITE | FAST, Group::Generic)
        .has_steps_if(|_| true)
        .emits_as(Emits::Transfer { from: Some("move_from"), to: "move_to" })
        .one_key(&["RW", "access", "update"])
        .costs(TRANSFER_COST)
        .help("1.0.0", "Moves a key to another database.")
        .takes_arguments(&[KEY, integer("db")]),
    command("swapdb", 3, WRITE | FAST, Group::Server)
        .categories(&["keyspace", "dangerous"])
        .costs("O(N) in the number of nodes, regardless of the size of the databases")
        .help("4.0.0", "Swaps two databases, on all nodes.")
        .takes_arguments(&[integer("index1"), integer("index2")]),
    command("dump", 2, READONLY, Group::Generic)
        .one_key(&["RO", "access"])
        .tips(VARIES)
        .costs("O(N) in the length of the value")
        .help("2.6.0", "Returns the value of a key in Redis's serialization format.")
        .takes_arguments(&[KEY]),
    command("restore", -4, WRITE | DENYOOM, Group::Generic)
        .has_steps_if(|arguments| !has_option(arguments, 4, "REPLACE"))
        .emits(b'g', "restore")
        .one_key(&["OW", "update"])
        .categories(&["keyspace", "dangerous"])
        .costs("O(N) in the length of the value")
        .help("2.6.0", "Creates a key from a DUMP payload produced by Dynamis or Redis.")
        .takes_arguments(&[
            KEY,
            integer("ttl"),
            string("serialized-value"),
            token("replace", "REPLACE").optional(),
            token("absttl", "ABSTTL").optional(),
            integer("seconds").after("IDLETIME").optional(),
            integer("frequency").after("FREQ").optional(),
        ]),
    container("object", Group::Generic, OBJECT)
        .categories(&[])
        .help("2.2.3", "A container for object introspection commands."),
];
