//! Command table rows for the commands that work on keys of any type, including the expiry commands.

use super::argument::{Argument, integer, key, one_of, token, unix_time};
use super::build::command;
use super::execution::MultiKey;
use super::flag::{FAST, NOSCRIPT, READONLY, WRITE};
use super::{Command, Group};
use crate::command::types::any;
use crate::command::types::update::Updater;

const KEY: Argument = key("key");
const KEYS: Argument = key("key").multiple();
const SUM: &[&str] = &["request_policy:multi_shard", "response_policy:agg_sum"];
const CONDITION: Argument =
    one_of("condition", &[token("nx", "NX"), token("xx", "XX"), token("gt", "GT"), token("lt", "LT")]).optional();

/// A command that counts the keys on which it has acted.
const fn on_each_key(name: &'static str, flags: u16) -> Command {
    command(name, -2, flags, Group::Generic)
        .multi_key(MultiKey::OneRound)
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

pub(super) const COMMANDS: &[Command] = &[
    on_each_key("del", WRITE)
        .updates(any::del)
        .keys(-1, 1, &["RM", "delete"])
        .help("1.0.0", "Deletes keys and returns the number deleted."),
    on_each_key("unlink", WRITE | FAST)
        .updates(any::del)
        .keys(-1, 1, &["RM", "delete"])
        .help("4.0.0", "Deletes keys and returns the number deleted. Memory is always reclaimed in the background."),
    on_each_key("exists", READONLY | FAST)
        .keys(-1, 1, &["RO"])
        .help("1.0.0", "Returns how many of the keys exist. A key given twice counts twice."),
    on_each_key("touch", READONLY | FAST)
        .keys(-1, 1, &["RO"])
        .help("3.2.1", "Reads keys and returns how many of them exist."),
    command("type", 2, READONLY | FAST, Group::Generic)
        .one_key(&["RO"])
        .help("1.0.0", "Returns the type of a key's value.")
        .takes_arguments(&[KEY]),
    reads_expiry("ttl")
        .tips(&["nondeterministic_output"])
        .help("1.0.0", "Returns a key's remaining time to live in seconds."),
    reads_expiry("pttl")
        .tips(&["nondeterministic_output"])
        .help("2.6.0", "Returns a key's remaining time to live in milliseconds."),
    reads_expiry("expiretime").help("7.0.0", "Returns a key's expiry as a Unix time in seconds."),
    reads_expiry("pexpiretime").help("7.0.0", "Returns a key's expiry as a Unix time in milliseconds."),
    changes_expiry("expire", -3, any::expire)
        .help("1.0.0", "Sets a key's time to live in seconds.")
        .takes_arguments(&[KEY, integer("seconds"), CONDITION]),
    changes_expiry("pexpire", -3, any::pexpire)
        .help("2.6.0", "Sets a key's time to live in milliseconds.")
        .takes_arguments(&[KEY, integer("milliseconds"), CONDITION]),
    changes_expiry("expireat", -3, any::expireat)
        .help("1.2.0", "Sets a key's expiry to a Unix time in seconds.")
        .takes_arguments(&[KEY, unix_time("unix-time-seconds"), CONDITION]),
    changes_expiry("pexpireat", -3, any::pexpireat)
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
];
