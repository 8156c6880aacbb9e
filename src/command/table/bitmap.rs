//! Command table rows for the bitmap commands.

use super::argument::{Argument, KEY, block, integer, key, one_of, string, token};
use super::build::command;
use super::flag::{DENYOOM, FAST, READONLY, WRITE};
use super::{Command, Group, lookups};
use crate::command::arguments::has_option;
use crate::command::types::string::bit_updates;
use bytes::Bytes;
use std::ops::Range;

const OPERATIONS: &[Argument] = &[
    token("and", "AND"),
    token("or", "OR"),
    token("xor", "XOR"),
    token("not", "NOT"),
    token("diff", "DIFF"),
    token("diff1", "DIFF1"),
    token("andor", "ANDOR"),
    token("one", "ONE"),
];
const UNIT: Argument = one_of("index_unit", &[token("byte", "BYTE"), token("bit", "BIT")]).optional();
const GET: Argument = block("encoding_offset", &[string("encoding"), integer("offset")]).after("GET");

pub(super) const COMMANDS: &[Command] = &[
    command("setbit", 4, WRITE | DENYOOM, Group::Bitmap)
        .updates(bit_updates::setbit)
        .emits(b'$', "setbit")
        .one_key(&["RW", "access", "update"])
        .costs("O(N) in the length of the value, which is read and written whole")
        .help("2.2.0", "Sets or clears one bit of a string and returns its previous value.")
        .takes_arguments(&[KEY, integer("offset"), integer("value")]),
    command("getbit", 3, READONLY | FAST, Group::Bitmap)
        .one_key(&["RO", "access"])
        .help("2.2.0", "Returns one bit of a string.")
        .takes_arguments(&[KEY, integer("offset")]),
    command("bitcount", -2, READONLY, Group::Bitmap)
        .one_key(&["RO", "access"])
        .costs("O(N) in the length of the value")
        .help("2.6.0", "Counts the set bits in a string.")
        .takes_arguments(&[KEY, block("index", &[integer("start"), integer("end"), UNIT]).optional()]),
    command("bitpos", -3, READONLY, Group::Bitmap)
        .one_key(&["RO", "access"])
        .costs("O(N) in the length of the value")
        .help("2.8.7", "Finds the first set or clear bit in a string.")
        .takes_arguments(&[
            KEY,
            integer("bit"),
            block("index", &[integer("start"), block("end_index", &[integer("end"), UNIT]).optional()]).optional(),
        ]),
    command("bitop", -4, WRITE | DENYOOM, Group::Bitmap)
        .looks_up(lookups::all_but_first)
        .emits(b'$', "set")
        .keys_from(2, 2, 1, &["OW", "update"])
        .keys_from(3, -1, 1, &["RO", "access"])
        .costs("O(N) in the length of the values")
        .help("2.6.0", "Performs a bitwise operation on strings and stores the result.")
        .takes_arguments(&[one_of("operation", OPERATIONS), key("destkey"), KEY.of_second_keys().multiple()]),
    command("bitfield", -2, WRITE | DENYOOM, Group::Bitmap)
        .updates(bit_updates::bitfield)
        .looks_up(looks_up_unless_writing)
        .emits(b'$', "setbit")
        .one_key(&["RW", "access", "update", "variable_flags"])
        .note("This command allows both access and modification of the key")
        .costs("O(N) in the length of the value, which is read and written whole")
        .help("3.2.0", "Reads, sets and increments integers of any width within a string.")
        .takes_arguments(&[KEY, OPERATION.optional().multiple()]),
    command("bitfield_ro", -2, READONLY | FAST, Group::Bitmap)
        .one_key(&["RO", "access"])
        .costs("O(1) for each integer")
        .help("6.0.0", "Reads integers of any width within a value.")
        .takes_arguments(&[KEY, GET.optional().multiple_with_token()]),
];

const OPERATION: Argument = one_of("operation", &[GET, CHANGE]);

const CHANGE: Argument = block(
    "write",
    &[
        one_of("wrap_sat_fail", &[token("wrap", "WRAP"), token("sat", "SAT"), token("fail", "FAIL")])
            .after("OVERFLOW")
            .optional(),
        one_of(
            "write_operation",
            &[
                block("encoding_offset_value", &[string("encoding"), integer("offset"), integer("value")]).after("SET"),
                block("encoding_offset_increment", &[string("encoding"), integer("offset"), integer("increment")])
                    .after("INCRBY"),
            ],
        ),
    ],
);

/// `BITFIELD` counts as a read if it has only `GET` operations.
fn looks_up_unless_writing(arguments: &[Bytes]) -> Range<usize> {
    0..usize::from(!has_option(arguments, 2, "SET") && !has_option(arguments, 2, "INCRBY"))
}
