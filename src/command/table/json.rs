//! Command table rows for the JSON commands. Their versions are those of RedisJSON.

use super::argument::{Argument, KEY, block, double, integer, one_of, string, token};
use super::build::{command, container};
use super::execution::MultiKey;
use super::flag::{DENYOOM, LOADING, READONLY, STALE, WRITE};
use super::{Command, Group};
use crate::command::arguments::has_option;
use crate::command::types::Evaluate;
use crate::command::types::json::{arrays, estimate, read, run, scalars, write};

const PATH: Argument = string("path");
const VALUE: Argument = string("value");
const OPTIONAL_PATH: &[Argument] = &[KEY, PATH.optional()];
const ARITHMETIC: &[Argument] = &[KEY, PATH, double("value")];
const FLOAT_FORMATS: &[Argument] =
    &[token("bf16", "BF16"), token("fp16", "FP16"), token("fp32", "FP32"), token("fp64", "FP64")];

/// A command that takes a key and an optional path, unless its row states other arguments.
const fn json(name: &'static str, arity: i8, flags: u16, evaluate: Evaluate) -> Command {
    command(name, arity, flags, Group::Json)
        .evaluates(evaluate)
        .needs(if flags & WRITE == 0 { estimate::all_paths } else { estimate::one_path })
        .costs("O(N) in the size of the document")
        .takes_arguments(OPTIONAL_PATH)
}

const fn reads(name: &'static str, arity: i8, evaluate: Evaluate) -> Command {
    json(name, arity, READONLY, evaluate).one_key(&["RO", "access"])
}

const fn edits(name: &'static str, arity: i8, evaluate: Evaluate) -> Command {
    json(name, arity, WRITE | DENYOOM, evaluate).one_key(&["RW", "access", "update"]).emits(b'd', name)
}

const fn shrinks(name: &'static str, arity: i8, evaluate: Evaluate) -> Command {
    json(name, arity, WRITE, evaluate).one_key(&["RW", "access", "delete"]).emits_removal(b'd', name)
}

const DEBUG: &[Command] = &[
    json("memory", -3, READONLY, |call, keys| run(call, keys, read::memory))
        .keys_from(2, 2, 1, &["RO", "access"])
        .help("1.0.0", "Returns the size of the JSON values at a path, in bytes."),
    command("help", 2, LOADING | STALE, Group::Json).evaluates(read::help).help("1.0.0", "Lists the subcommands."),
];

pub(super) const COMMANDS: &[Command] = &[
    edits("json.set", -4, |call, keys| run(call, keys, write::set))
        .blind_if(|arguments| matches!(arguments, [_, _, path, _] if path == "$" || path == "."))
        .conditional_if(|arguments| has_option(arguments, 4, "NX"))
        .help("1.0.0", "Sets the JSON values at a path.")
        .takes_arguments(&[
            KEY,
            PATH,
            VALUE,
            one_of("condition", &[token("nx", "NX"), token("xx", "XX")]).optional(),
            one_of("format", FLOAT_FORMATS).after("FPHA").optional(),
        ]),
    reads("json.get", -2, |call, keys| run(call, keys, read::get))
        .help("1.0.0", "Returns the JSON values at one or more paths.")
        .takes_arguments(&[
            KEY,
            string("indent").after("INDENT").optional(),
            string("newline").after("NEWLINE").optional(),
            string("space").after("SPACE").optional(),
            PATH.optional().multiple(),
        ]),
    json("json.mset", -4, WRITE | DENYOOM, |call, keys| run(call, keys, write::mset))
        .keys(-1, 3, &["RW", "access", "update"])
        .emits(b'd', "json.mset")
        .help("2.6.0", "Sets JSON values in several keys atomically.")
        .takes_arguments(&[block("triplet", &[KEY, PATH, VALUE]).multiple()]),
    json("json.mget", -3, READONLY, |call, keys| run(call, keys, read::mget))
        .multi_key(MultiKey::OneRound)
        .keys(-2, 1, &["RO", "access"])
        .help("1.0.0", "Returns the JSON values at a path in several keys.")
        .takes_arguments(&[KEY.multiple(), PATH]),
    edits("json.merge", 4, |call, keys| run(call, keys, write::merge))
        .help("2.6.0", "Applies a merge patch to the JSON values at a path.")
        .takes_arguments(&[KEY, PATH, VALUE]),
    shrinks("json.del", -2, |call, keys| run(call, keys, write::del))
        .help("1.0.0", "Deletes the JSON values at a path."),
    shrinks("json.forget", -2, |call, keys| run(call, keys, write::del))
        .emits_removal(b'd', "json.del")
        .help("1.0.0", "Deletes the JSON values at a path."),
    shrinks("json.clear", -2, |call, keys| run(call, keys, write::clear))
        .help("2.0.0", "Empties the arrays and objects at a path, and sets the numbers to 0."),
    reads("json.type", -2, |call, keys| run(call, keys, read::type_of))
        .help("1.0.0", "Returns the types of the JSON values at a path."),
    edits("json.toggle", 3, |call, keys| run(call, keys, scalars::toggle))
        .help("2.0.0", "Inverts the booleans at a path.")
        .takes_arguments(&[KEY, PATH]),
    edits("json.numincrby", 4, |call, keys| run(call, keys, scalars::increment))
        .help("1.0.0", "Adds to the numbers at a path.")
        .takes_arguments(ARITHMETIC),
    edits("json.nummultby", 4, |call, keys| run(call, keys, scalars::multiply))
        .help("1.0.0", "Multiplies the numbers at a path.")
        .takes_arguments(ARITHMETIC),
    edits("json.numpowby", 4, |call, keys| run(call, keys, scalars::power))
        .help("2.0.0", "Raises the numbers at a path to a power.")
        .takes_arguments(ARITHMETIC),
    edits("json.strappend", -3, |call, keys| run(call, keys, scalars::append))
        .help("1.0.0", "Appends to the strings at a path.")
        .takes_arguments(&[KEY, PATH.optional(), VALUE]),
    reads("json.strlen", -2, |call, keys| run(call, keys, read::strlen))
        .help("1.0.0", "Returns the lengths of the strings at a path."),
    edits("json.arrappend", -4, |call, keys| run(call, keys, arrays::append))
        .help("1.0.0", "Appends values to the arrays at a path.")
        .takes_arguments(&[KEY, PATH, VALUE.multiple()]),
    edits("json.arrinsert", -5, |call, keys| run(call, keys, arrays::insert))
        .help("1.0.0", "Inserts values into the arrays at a path.")
        .takes_arguments(&[KEY, PATH, integer("index"), VALUE.multiple()]),
    reads("json.arrindex", -4, |call, keys| run(call, keys, arrays::index))
        .help("1.0.0", "Finds a value in the arrays at a path.")
        .takes_arguments(&[
            KEY,
            PATH,
            VALUE,
            block("range", &[integer("start"), integer("stop").optional()]).optional(),
        ]),
    reads("json.arrlen", -2, |call, keys| run(call, keys, read::arrlen))
        .help("1.0.0", "Returns the lengths of the arrays at a path."),
    shrinks("json.arrpop", -2, |call, keys| run(call, keys, arrays::pop))
        .help("1.0.0", "Removes and returns an element of each array at a path.")
        .takes_arguments(&[KEY, block("position", &[PATH, integer("index").optional()]).optional()]),
    shrinks("json.arrtrim", 5, |call, keys| run(call, keys, arrays::trim))
        .help("1.0.0", "Trims the arrays at a path to a range.")
        .takes_arguments(&[KEY, PATH, integer("start"), integer("stop")]),
    reads("json.objkeys", -2, |call, keys| run(call, keys, read::objkeys))
        .help("1.0.0", "Returns the names in the objects at a path."),
    reads("json.objlen", -2, |call, keys| run(call, keys, read::objlen))
        .help("1.0.0", "Returns the number of members of each object at a path."),
    reads("json.resp", -2, |call, keys| run(call, keys, read::resp))
        .help("1.0.0", "Returns the JSON values at a path as nested replies."),
    container("json.debug", Group::Json, DEBUG).help("1.0.0", "A container for JSON debugging commands."),
];
