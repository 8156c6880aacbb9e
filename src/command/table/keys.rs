//! Command table rows for the commands that work on keys of any type, including the expiry commands.

use super::argument::{Argument, integer, key, one_of, token, unix_time};
use super::build::command;
use super::execution::MultiKey;
use super::flag::{FAST, NOSCRIPT, READONLY, WRITE};
use super::{Command, Group};
use crate::command::types::any;

const KEY: Argument = key("key");
const KEYS: Argument = key("key").multiple();
const SUM: &[&str] = &["request_policy:multi_shard", "response_policy:agg_sum"];
const CONDITION: Argument =
    one_of("condition", &[token("nx", "NX"), token("xx", "XX"), token("gt", "GT"), token("lt", "LT")]).optional();

pub(super) const COMMANDS: &[Command] = &[
    command("del", -2, WRITE, Group::Generic)
        .updates(any::del)
        .multi_key(MultiKey::OneRound)
        .keys(-1, 1, &["RM", "delete"])
        .tips(SUM)
        .costs("O(N) in the number of keys")
        .help("1.0.0", "Deletes keys and returns the number deleted.")
        .takes_arguments(&[KEYS]),
    command("unlink", -2, WRITE | FAST, Group::Generic)
        .updates(any::del)
        .multi_key(MultiKey::OneRound)
        .keys(-1, 1, &["RM", "delete"])
        .tips(SUM)
        .costs("O(N) in the number of keys")
        .help("4.0.0", "Deletes keys and returns the number deleted. Memory is always reclaimed in the background.")
        .takes_arguments(&[KEYS]),
    command("exists", -2, READONLY | FAST, Group::Generic)
        .multi_key(MultiKey::OneRound)
        .keys(-1, 1, &["RO"])
        .tips(SUM)
        .costs("O(N) in the number of keys")
        .help("1.0.0", "Returns how many of the keys exist. A key given twice counts twice.")
        .takes_arguments(&[KEYS]),
    command("touch", -2, READONLY | FAST, Group::Generic)
        .multi_key(MultiKey::OneRound)
        .keys(-1, 1, &["RO"])
        .tips(SUM)
        .costs("O(N) in the number of keys")
        .help("3.2.1", "Reads keys and returns how many of them exist.")
        .takes_arguments(&[KEYS]),
    command("type", 2, READONLY | FAST, Group::Generic)
        .one_key(&["RO"])
        .help("1.0.0", "Returns the type of a key's value.")
        .takes_arguments(&[KEY]),
    command("ttl", 2, READONLY | FAST, Group::Generic)
        .one_key(&["RO", "access"])
        .tips(&["nondeterministic_output"])
        .help("1.0.0", "Returns a key's remaining time to live in seconds.")
        .takes_arguments(&[KEY]),
    command("pttl", 2, READONLY | FAST, Group::Generic)
        .one_key(&["RO", "access"])
        .tips(&["nondeterministic_output"])
        .help("2.6.0", "Returns a key's remaining time to live in milliseconds.")
        .takes_arguments(&[KEY]),
    command("expiretime", 2, READONLY | FAST, Group::Generic)
        .one_key(&["RO", "access"])
        .help("7.0.0", "Returns a key's expiry as a Unix time in seconds.")
        .takes_arguments(&[KEY]),
    command("pexpiretime", 2, READONLY | FAST, Group::Generic)
        .one_key(&["RO", "access"])
        .help("7.0.0", "Returns a key's expiry as a Unix time in milliseconds.")
        .takes_arguments(&[KEY]),
    command("expire", -3, WRITE | FAST, Group::Generic)
        .updates(any::expire)
        .one_key(&["RW", "update"])
        .help("1.0.0", "Sets a key's time to live in seconds.")
        .takes_arguments(&[KEY, integer("seconds"), CONDITION]),
    command("pexpire", -3, WRITE | FAST, Group::Generic)
        .updates(any::pexpire)
        .one_key(&["RW", "update"])
        .help("2.6.0", "Sets a key's time to live in milliseconds.")
        .takes_arguments(&[KEY, integer("milliseconds"), CONDITION]),
    command("expireat", -3, WRITE | FAST, Group::Generic)
        .updates(any::expireat)
        .one_key(&["RW", "update"])
        .help("1.2.0", "Sets a key's expiry to a Unix time in seconds.")
        .takes_arguments(&[KEY, unix_time("unix-time-seconds"), CONDITION]),
    command("pexpireat", -3, WRITE | FAST, Group::Generic)
        .updates(any::pexpireat)
        .one_key(&["RW", "update"])
        .help("2.6.0", "Sets a key's expiry to a Unix time in milliseconds.")
        .takes_arguments(&[KEY, unix_time("unix-time-milliseconds"), CONDITION]),
    command("persist", 2, WRITE | FAST, Group::Generic)
        .updates(any::persist)
        .one_key(&["RW", "update"])
        .help("2.2.0", "Removes a key's expiry.")
        .takes_arguments(&[KEY]),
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
