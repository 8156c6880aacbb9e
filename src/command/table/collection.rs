//! Starts the rows of the commands that hashes, sets, sorted sets and lists have in common.

use super::argument::{Argument, KEY, integer};
use super::build::command;
use super::execution::MultiKey;
use super::flag::{FAST, READONLY, WRITE};
use super::{Command, Group, cost};
use crate::command::types::{Evaluate, needs};
use crate::domain::collection::AccessPattern;

pub const KEY_AND_COUNT: &[Argument] = &[KEY, integer("count").optional()];

/// A command that needs only the members that it names.
pub const fn on_members(name: &'static str, arity: i8, flags: u16, group: Group, evaluate: Evaluate) -> Command {
    command(name, arity, flags, group).evaluates(evaluate).needs(|_| AccessPattern::Named).costs(cost::EACH)
}

/// A command that returns the number of members.
pub const fn counts(name: &'static str, group: Group, evaluate: Evaluate) -> Command {
    command(name, 2, READONLY | FAST, group)
        .evaluates(evaluate)
        .needs(|_| AccessPattern::Number)
        .counts_omitted()
        .one_key(&["RO"])
        .takes_arguments(&[KEY])
}

/// A command that removes and returns members.
pub const fn pops(name: &'static str, group: Group, evaluate: Evaluate) -> Command {
    command(name, -2, WRITE | FAST, group)
        .evaluates(evaluate)
        .one_key(&["RW", "access", "delete"])
        .costs(cost::EACH)
        .takes_arguments(KEY_AND_COUNT)
}

/// A command that returns random members.
pub const fn samples(name: &'static str, group: Group, evaluate: Evaluate) -> Command {
    selects(name, -2, group, evaluate).random().needs(needs::sampled)
}

/// A command that returns the members after a cursor.
pub const fn scans(name: &'static str, group: Group, evaluate: Evaluate) -> Command {
    selects(name, -3, group, evaluate).needs(needs::page)
}

const fn selects(name: &'static str, arity: i8, group: Group, evaluate: Evaluate) -> Command {
    command(name, arity, READONLY, group)
        .evaluates(evaluate)
        .one_key(&["RO", "access"])
        .tips(&["nondeterministic_output"])
        .costs(cost::EACH)
}

/// A command that computes a union, an intersection or a difference.
pub const fn joins(name: &'static str, arity: i8, flags: u16, group: Group, join: MultiKey) -> Command {
    command(name, arity, flags, group).multi_key(join).costs(match join {
        MultiKey::Intersection => cost::INTERSECTION,
        MultiKey::Difference => cost::DIFFERENCE,
        _ => cost::ALL_KEYS,
    })
}
