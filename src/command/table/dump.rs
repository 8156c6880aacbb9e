//! Command table rows for `DUMP`, `RESTORE` and `OBJECT`.

use super::argument::{Argument, integer, key, string, token};
use super::build::{command, container};
use super::flag::{DENYOOM, LOADING, READONLY, STALE, WRITE};
use super::{Command, Group};
use crate::command::arguments::has_option;

const KEY: Argument = key("key");
const VARIES: &[&str] = &["nondeterministic_output"];

const OBJECT: &[Command] = &[
    command("encoding", 3, READONLY, Group::Generic)
        .keys_from(2, 2, 1, &["RO"])
        .tips(VARIES)
        .help("2.2.3", "Returns the encoding that Redis would use for the value of a key.")
        .takes_arguments(&[KEY]),
    command("freq", 3, READONLY, Group::Generic)
        .keys_from(2, 2, 1, &["RO"])
        .tips(VARIES)
        .help("4.0.0", "Returns the logarithmic access frequency of a key under an LFU policy.")
        .takes_arguments(&[KEY]),
    command("idletime", 3, READONLY, Group::Generic)
        .keys_from(2, 2, 1, &["RO"])
        .tips(VARIES)
        .help("2.2.3", "Returns the number of seconds since a key was last written, or used under an LRU policy.")
        .takes_arguments(&[KEY]),
    command("refcount", 3, READONLY, Group::Generic)
        .keys_from(2, 2, 1, &["RO"])
        .tips(VARIES)
        .help("2.2.3", "Returns the reference count that Redis would report for the value of a key.")
        .takes_arguments(&[KEY]),
    command("help", 2, LOADING | STALE, Group::Generic).help("6.2.0", "Lists the subcommands."),
];

pub(super) const COMMANDS: &[Command] = &[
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
