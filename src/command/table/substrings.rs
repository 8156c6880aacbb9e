//! Command table rows for the substring commands.

use super::argument::{Argument, integer, key, string, token};
use super::build::command;
use super::execution::MultiKey;
use super::flag::{DENYOOM, FAST, READONLY, WRITE};
use super::{Command, Group};
use crate::command::types::string::updates;

const KEY: Argument = key("key");

pub(super) const COMMANDS: &[Command] = &[
    command("append", 3, WRITE | DENYOOM | FAST, Group::String)
        .updates(updates::append)
        .emits(b'$', "append")
        .one_key(&["RW", "insert"])
        .costs("O(N) in the length of the value, which is read and written whole")
        .help("2.0.0", "Appends to a key's value and returns its new length.")
        .takes_arguments(&[KEY, string("value")]),
    command("getrange", 4, READONLY, Group::String)
        .one_key(&["RO", "access"])
        .costs("O(N) in the length of the value")
        .help("2.4.0", "Returns the substring between two indexes, inclusive.")
        .takes_arguments(&[KEY, integer("start"), integer("end")]),
    command("substr", 4, READONLY, Group::String)
        .one_key(&["RO", "access"])
        .costs("O(N) in the length of the value")
        .help("1.0.0", "The old name of GETRANGE.")
        .deprecated("2.0.0", "`GETRANGE`")
        .takes_arguments(&[KEY, integer("start"), integer("end")]),
    command("setrange", 4, WRITE | DENYOOM, Group::String)
        .updates(updates::setrange)
        .emits(b'$', "setrange")
        .one_key(&["RW", "update"])
        .costs("O(N) in the length of the value, which is read and written whole")
        .help("2.2.0", "Overwrites part of a value and returns its new length. A gap is padded with zero bytes.")
        .takes_arguments(&[KEY, integer("offset"), string("value")]),
    command("lcs", -3, READONLY, Group::String)
        .multi_key(MultiKey::OneRound)
        .keys(2, 1, &["RO", "access"])
        .costs("O(N*M) in the lengths of the values")
        .help("7.0.0", "Finds the longest common subsequence of two strings.")
        .takes_arguments(&[
            key("key1"),
            key("key2"),
            token("len", "LEN").optional(),
            token("idx", "IDX").optional(),
            integer("len").after("MINMATCHLEN").optional(),
            token("withmatchlen", "WITHMATCHLEN").optional(),
        ]),
];
