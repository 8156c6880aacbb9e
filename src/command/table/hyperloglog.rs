//! Command table rows for the HyperLogLog commands.

use super::argument::{KEY, key, string};
use super::build::command;
use super::execution::MultiKey;
use super::flag::{DENYOOM, FAST, READONLY, WRITE};
use super::{Command, Group, lookups};
use crate::command::types::{hyperloglog, needs};

pub(super) const COMMANDS: &[Command] = &[
    command("pfadd", -2, WRITE | DENYOOM | FAST, Group::Hyperloglog)
        .evaluates(hyperloglog::pfadd)
        .emits(b'$', "pfadd")
        .one_key(&["RW", "insert"])
        .needs(needs::existence)
        .costs("O(N) in the number of elements")
        .help("2.8.9", "Adds elements to a HyperLogLog.")
        .takes_arguments(&[KEY, string("element").optional().multiple()]),
    command("pfcount", -2, READONLY, Group::Hyperloglog)
        .multi_key(MultiKey::OneRound)
        .evaluates(hyperloglog::pfcount)
        .reads_strings()
        .keys(-1, 1, &["RO", "access"])
        .costs("O(N) in the number of keys, with a large constant")
        .help("2.8.9", "Estimates the number of distinct elements in one or more HyperLogLogs.")
        .takes_arguments(&[KEY.multiple()]),
    command("pfmerge", -2, WRITE | DENYOOM, Group::Hyperloglog)
        .evaluates(hyperloglog::pfmerge)
        .reads_strings()
        .looks_up(lookups::all)
        .emits(b'$', "pfadd")
        .one_key(&["RW", "access", "insert"])
        .keys_from(2, -1, 1, &["RO", "access"])
        .costs("O(N) in the number of keys, with a large constant")
        .help("2.8.9", "Merges HyperLogLogs into one key.")
        .takes_arguments(&[key("destkey"), key("sourcekey").of_second_keys().multiple()]),
];
