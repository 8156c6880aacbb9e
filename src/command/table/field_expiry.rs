//! Command table rows for the expiry of hash fields.

use super::argument::{Argument, KEY, block, integer, one_of, string, token, unix_time};
use super::build::command;
use super::event::Emits;
use super::flag::{DENYOOM, FAST, READONLY, WRITE};
use super::{Command, Group, cost};
use crate::command::arguments::Form;
use crate::command::types::{Evaluate, field_expiry, field_options};
use crate::runtime::env::wall_ms;

const FIELDS: Argument = block("fields", &[integer("numfields"), string("field").multiple()]).after("FIELDS");
const KEY_AND_FIELDS: &[Argument] = &[KEY, FIELDS];
const CONDITION: Argument =
    one_of("condition", &[token("nx", "NX"), token("xx", "XX"), token("gt", "GT"), token("lt", "LT")]).optional();
const EX: Argument = integer("seconds").after("EX");
const PX: Argument = integer("milliseconds").after("PX");
const EXAT: Argument = unix_time("unix-time-seconds").after("EXAT");
const PXAT: Argument = unix_time("unix-time-milliseconds").after("PXAT");

/// A command that takes a key and a list of fields.
const fn on_fields(name: &'static str, arity: i8, flags: u16, evaluate: Evaluate) -> Command {
    command(name, arity, flags | FAST, Group::Hash)
        .evaluates(evaluate)
        .needs(field_options::listed_fields)
        .costs(cost::EACH)
        .takes_arguments(KEY_AND_FIELDS)
}

const fn sets_deadlines(name: &'static str, evaluate: Evaluate) -> Command {
    on_fields(name, -6, WRITE, evaluate)
        .needs(field_options::hexpire_fields)
        .emits_as(Emits::FieldExpiry)
        .one_key(&["RW", "update"])
}

const fn reads_deadlines(name: &'static str, evaluate: Evaluate) -> Command {
    on_fields(name, -5, READONLY, evaluate).one_key(&["RO", "access"])
}

pub(super) const COMMANDS: &[Command] = &[
    sets_deadlines("hexpire", |call, keys| field_expiry::expire(call, keys, Form::Ex))
        .help("7.4.0", "Makes fields of a hash expire after a number of seconds.")
        .takes_arguments(&[KEY, integer("seconds"), CONDITION, FIELDS]),
    sets_deadlines("hpexpire", |call, keys| field_expiry::expire(call, keys, Form::Px))
        .help("7.4.0", "Makes fields of a hash expire after a number of milliseconds.")
        .takes_arguments(&[KEY, integer("milliseconds"), CONDITION, FIELDS]),
    sets_deadlines("hexpireat", |call, keys| field_expiry::expire(call, keys, Form::ExAt))
        .help("7.4.0", "Makes fields of a hash expire at a Unix time in seconds.")
        .takes_arguments(&[KEY, unix_time("unix-time-seconds"), CONDITION, FIELDS]),
    sets_deadlines("hpexpireat", |call, keys| field_expiry::expire(call, keys, Form::PxAt))
        .help("7.4.0", "Makes fields of a hash expire at a Unix time in milliseconds.")
        .takes_arguments(&[KEY, unix_time("unix-time-milliseconds"), CONDITION, FIELDS]),
    reads_deadlines("httl", |call, keys| field_expiry::deadlines(call, keys, Form::Ex))
        .tips(&["nondeterministic_output"])
        .help("7.4.0", "Returns the number of seconds until each field expires."),
    reads_deadlines("hpttl", |call, keys| field_expiry::deadlines(call, keys, Form::Px))
        .tips(&["nondeterministic_output"])
        .help("7.4.0", "Returns the number of milliseconds until each field expires."),
    reads_deadlines("hexpiretime", |call, keys| field_expiry::deadlines(call, keys, Form::ExAt))
        .help("7.4.0", "Returns the Unix time in seconds at which each field expires."),
    reads_deadlines("hpexpiretime", |call, keys| field_expiry::deadlines(call, keys, Form::PxAt))
        .help("7.4.0", "Returns the Unix time in milliseconds at which each field expires."),
    on_fields("hpersist", -5, WRITE, field_expiry::hpersist)
        .emits_as(Emits::FieldExpiry)
        .one_key(&["RW", "update"])
        .help("7.4.0", "Makes fields of a hash permanent."),
    on_fields("hgetdel", -5, WRITE, field_expiry::hgetdel)
        .emits_removal(b'h', "hdel")
        .one_key(&["RW", "access", "delete"])
        .help("8.0.0", "Removes fields from a hash and returns their values."),
    on_fields("hgetex", -5, WRITE, field_expiry::hgetex)
        .needs(field_options::hgetex_fields)
        .emits_as(Emits::FieldExpiry)
        .one_key(&["RW", "access", "update"])
        .note("The command writes to the key, because it can change when fields expire.")
        .help("8.0.0", "Returns the values of fields, and can change when they expire.")
        .takes_arguments(&[
            KEY,
            one_of("expiration", &[EX, PX, EXAT, PXAT, token("persist", "PERSIST")]).optional(),
            FIELDS,
        ]),
    on_fields("hsetex", -6, WRITE | DENYOOM, field_expiry::hsetex)
        .blind_if(|arguments| field_options::is_blind(arguments, wall_ms()))
        .needs(field_options::hsetex_fields)
        .conditional_if(field_options::is_conditional)
        .emits_as(Emits::FieldExpiry)
        .one_key(&["RW", "update"])
        .help("8.0.0", "Sets fields of a hash together with the time at which they expire.")
        .takes_arguments(&[
            KEY,
            one_of("key-condition", &[token("nx", "NX"), token("xx", "XX")]).optional(),
            one_of("condition", &[token("fnx", "FNX"), token("fxx", "FXX")]).optional(),
            one_of("expiration", &[EX, PX, EXAT, PXAT, token("keepttl", "KEEPTTL")]).optional(),
            block("fields", &[integer("numfields"), block("data", &[string("field"), string("value")]).multiple()])
                .after("FIELDS"),
        ]),
];
