//! Command table rows for the commands that rename, copy or move keys, or swap databases.

use super::argument::{Argument, integer, key, token};
use super::build::command;
use super::event::Emits;
use super::flag::{DENYOOM, FAST, WRITE};
use super::{Command, Group, lookups};

const KEY: Argument = key("key");
const NEW_KEY: Argument = key("newkey").of_second_keys();
const COST: &str = "O(N) in the length of the values, which are read and written whole";

pub(super) const COMMANDS: &[Command] = &[
    command("rename", 3, WRITE, Group::Generic)
        .has_steps_if(|_| true)
        .emits_as(Emits::Transfer { from: Some("rename_from"), to: "rename_to" })
        .one_key(&["RW", "access", "delete"])
        .keys_from(2, 2, 1, &["OW", "update"])
        .costs(COST)
        .help("1.0.0", "Renames a key.")
        .takes_arguments(&[KEY, NEW_KEY]),
    command("renamenx", 3, WRITE | FAST, Group::Generic)
        .has_steps_if(|_| true)
        .emits_as(Emits::Transfer { from: Some("rename_from"), to: "rename_to" })
        .one_key(&["RW", "access", "delete"])
        .keys_from(2, 2, 1, &["OW", "insert"])
        .costs(COST)
        .help("1.0.0", "Renames a key like RENAME, but only if the new key does not exist.")
        .takes_arguments(&[KEY, NEW_KEY]),
    command("copy", -3, WRITE | DENYOOM, Group::Generic)
        .looks_up(lookups::first)
        .emits_as(Emits::Transfer { from: None, to: "copy_to" })
        .one_key(&["RO", "access"])
        .keys_from(2, 2, 1, &["OW", "update"])
        .costs(COST)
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
        .costs(COST)
        .help("1.0.0", "Moves a key to another database.")
        .takes_arguments(&[KEY, integer("db")]),
    command("swapdb", 3, WRITE | FAST, Group::Server)
        .categories(&["keyspace", "dangerous"])
        .costs("O(N) in the number of nodes, regardless of the size of the databases")
        .help("4.0.0", "Swaps two databases, on all nodes.")
        .takes_arguments(&[integer("index1"), integer("index2")]),
];
