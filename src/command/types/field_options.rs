//! Parses the hash commands that list their fields as `FIELDS numfields field …`.
//!
//! The errors and their order match Redis 8.8, which accepts options both before and after the fields, and words its
//! errors differently for each group of commands.

use crate::command::arguments::{
    Form, integer, integer_from, invalid_expire_time, is, parse_integer, syntax_error, wrong_number_of_arguments,
};
use crate::domain::collection::AccessPattern;
use crate::resp::reply::Reply;
use bytes::Bytes;

/// The latest deadline that Redis accepts for a field, in Unix milliseconds. It is in the year 4199.
pub const DEADLINE_MS_MAX: u64 = (1 << 46) - 1;

/// How much of an unknown argument its error repeats.
const UNKNOWN_BYTES_MAX: usize = 1024;

const REPEATED_FIELDS: &str = "ERR FIELDS keyword specified multiple times";

/// The position of the fields among the arguments.
#[derive(Clone, Copy, Debug, Default)]
pub struct Fields {
    first: usize,
    /// The number of arguments for each field.
    step: usize,
    count: usize,
}

impl Fields {
    /// Parses `command key FIELDS numfields field …`, which has no options.
    pub fn parse(arguments: &[Bytes]) -> Result<Fields, Reply> {
        let [_, _, keyword, count, names @ ..] = arguments else { return Err(syntax_error()) };
        if !is(keyword, "FIELDS") {
            return Err(Reply::error("ERR Mandatory argument FIELDS is missing or not at the right position"));
        }
        if integer_from(1, count, "ERR Number of fields must be a positive integer")? != names.len() as i64 {
            return Err(Reply::error("ERR The `numfields` parameter must match the number of arguments"));
        }
        Ok(Fields { first: 4, step: 1, count: names.len() })
    }

    /// Parses the count at `arguments[at]`, or returns the error `invalid`.
    fn counted(arguments: &[Bytes], at: usize, step: usize, invalid: &str) -> Result<Fields, Reply> {
        let count = parse_integer(&arguments[at]).filter(|count| (1..=i64::from(i32::MAX)).contains(count));
        let fields = Fields { first: at + 1, step, count: count.ok_or_else(|| Reply::error(invalid))? as usize };
        if fields.end() <= arguments.len() { Ok(fields) } else { Err(Reply::error("ERR wrong number of arguments")) }
    }

    fn end(self) -> usize {
        self.first + self.count * self.step
    }

    fn required(self) -> Result<Fields, Reply> {
        if self.count > 0 { Ok(self) } else { Err(Reply::error("ERR missing FIELDS argument")) }
    }

    /// The names of the fields. For `HSETEX`, each is followed by its value.
    pub fn of(self, arguments: &[Bytes]) -> &[Bytes] {
        &arguments[self.first..self.end()]
    }
}

/// As in Redis, the error repeats the argument up to its first zero byte, and without line breaks.
fn unknown(argument: &[u8]) -> Reply {
    let shown = &argument[..argument.len().min(UNKNOWN_BYTES_MAX)];
    let shown = shown.split(|byte| *byte == 0).next().unwrap_or_default();
    Reply::error(format!(
        "ERR unknown argument: {}",
        String::from_utf8_lossy(shown).trim_end_matches(['\r', '\n']).replace(['\r', '\n'], " ")
    ))
}

/// Parses a time into Unix milliseconds. Unlike the expiry time of a key, it may be zero.
fn deadline(form: Form, amount: &[u8], now_ms: u64, command: &[u8]) -> Result<u64, Reply> {
    let amount = integer(amount)?;
    if amount < 0 {
        return Err(Reply::error("ERR invalid expire time, must be >= 0"));
    }
    let at = form.absolute_ms(amount, now_ms).map(i64::unsigned_abs).filter(|at| *at <= DEADLINE_MS_MAX);
    at.ok_or_else(|| invalid_expire_time(&String::from_utf8_lossy(command).to_lowercase()))
}

/// A condition on the current deadline of a field or a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// `NX`: there is no deadline.
    Absent,
    /// `XX`: there is a deadline.
    Present,
    /// `GT`: the new deadline is later.
    Later,
    /// `LT`: the new deadline is earlier.
    Earlier,
}

impl Condition {
    pub fn of(argument: &[u8]) -> Option<Condition> {
        let all = [("NX", Self::Absent), ("XX", Self::Present), ("GT", Self::Later), ("LT", Self::Earlier)];
        all.into_iter().find(|(name, _)| is(argument, name)).map(|(_, condition)| condition)
    }

    /// Whether `new` may replace `old`. A missing deadline counts as infinitely late.
    pub fn allows<T: Ord>(self, old: Option<T>, new: T) -> bool {
        match self {
            Condition::Absent => old.is_none(),
            Condition::Present => old.is_some(),
            Condition::Later => old.is_some_and(|old| new > old),
            Condition::Earlier => old.is_none_or(|old| new < old),
        }
    }
}

/// The arguments of `HEXPIRE` and its variants.
#[derive(Debug)]
pub struct ExpireOptions {
    pub fields: Fields,
    /// The new deadline, in Unix milliseconds.
    pub deadline: u64,
    /// The condition that each field must meet.
    pub condition: Option<Condition>,
}

impl ExpireOptions {
    /// Parses a request whose time has the given form.
    pub fn parse(arguments: &[Bytes], form: Form, now_ms: u64) -> Result<ExpireOptions, Reply> {
        let deadline = deadline(form, arguments.get(2).ok_or_else(syntax_error)?, now_ms, &arguments[0])?;
        let (mut fields, mut condition, mut has_conflict, mut at) = (Fields::default(), None, false, 3);
        while let Some(argument) = arguments.get(at) {
            at += 1;
            if !is(argument, "FIELDS") {
                let next = Condition::of(argument).ok_or_else(|| unknown(argument))?;
                has_conflict |= *condition.get_or_insert(next) != next;
            } else if fields.count > 0 {
                return Err(Reply::error(REPEATED_FIELDS));
            } else if arguments.len() < at + 2 {
                return Err(Reply::error("ERR FIELDS requires at least numfields and one field argument"));
            } else {
                fields = Fields::counted(arguments, at, 1, "ERR Parameter `numFields` should be greater than 0")?;
                at = fields.end();
            }
        }
        let options = ExpireOptions { fields: fields.required()?, deadline, condition };
        if has_conflict { Err(Reply::error("ERR Multiple condition flags specified")) } else { Ok(options) }
    }
}

/// What a command does to the deadlines of its fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NewDeadline {
    /// Leaves them unchanged.
    Keep,
    /// Removes them.
    Clear,
    /// Sets them to this time, in Unix milliseconds.
    At(u64),
}

/// The arguments of `HGETEX` and `HSETEX`.
#[derive(Debug)]
pub struct AccessOptions {
    pub fields: Fields,
    /// Their new deadline.
    pub deadline: NewDeadline,
    /// Whether all the fields must exist (`FXX`), or none of them (`FNX`).
    pub fields_exist: Option<bool>,
    /// Whether the key must exist (`XX`), or must not (`NX`). These options come from Valkey.
    pub key_exists: Option<bool>,
}

impl AccessOptions {
    /// Parses an `HGETEX` request.
    pub fn of_hgetex(arguments: &[Bytes], now_ms: u64) -> Result<AccessOptions, Reply> {
        AccessOptions::parse(arguments, now_ms, false)
    }

    /// Parses an `HSETEX` request.
    pub fn of_hsetex(arguments: &[Bytes], now_ms: u64) -> Result<AccessOptions, Reply> {
        AccessOptions::parse(arguments, now_ms, true)
    }

    #[inline]
    fn parse(arguments: &[Bytes], now_ms: u64, sets: bool) -> Result<AccessOptions, Reply> {
        let (command, step, default, (flag, flagged)) = match sets {
            true => ("hsetex", 2, NewDeadline::Clear, ("KEEPTTL", NewDeadline::Keep)),
            false => ("hgetex", 1, NewDeadline::Keep, ("PERSIST", NewDeadline::Clear)),
        };
        let only_one = |names: &str| Reply::error(format!("ERR Only one of {names} arguments can be specified"));
        let (mut fields, mut new, mut fields_exist, mut key_exists) = (Fields::default(), default, None, None);
        let mut at = 2;
        while let Some(argument) = arguments.get(at) {
            at += 1;
            let form = Form::of(argument);
            if new != default && (form.is_some() || is(argument, flag)) {
                return Err(only_one(&format!("EX, PX, EXAT, PXAT or {flag}")));
            } else if let Some(form) = form {
                let amount = arguments.get(at).ok_or_else(|| Reply::error("ERR missing expire time"))?;
                new = NewDeadline::At(deadline(form, amount, now_ms, command.as_bytes())?);
                at += 1;
            } else if is(argument, "FIELDS") {
                if fields.count > 0 {
                    return Err(Reply::error(REPEATED_FIELDS));
                } else if at == arguments.len() {
                    return Err(wrong_number_of_arguments(command));
                }
                fields = Fields::counted(arguments, at, step, "ERR invalid number of fields")?;
                at = fields.end();
            } else if is(argument, flag) {
                new = flagged;
            } else if sets && (is(argument, "FXX") || is(argument, "FNX")) {
                if fields_exist.replace(is(argument, "FXX")).is_some() {
                    return Err(only_one("FXX or FNX"));
                }
            } else if sets && fields.count == 0 && (is(argument, "XX") || is(argument, "NX")) {
                let exists = is(argument, "XX");
                if *key_exists.get_or_insert(exists) != exists {
                    return Err(syntax_error());
                }
            } else {
                return Err(unknown(argument));
            }
        }
        Ok(AccessOptions { fields: fields.required()?, deadline: new, fields_exist, key_exists })
    }

    fn has_condition(&self) -> bool {
        self.fields_exist.is_some() || self.key_exists.is_some()
    }
}

/// Whether an `HSETEX` request writes only under a condition.
pub fn is_conditional(arguments: &[Bytes]) -> bool {
    // Most requests have no such word anywhere, which is cheaper to find out than parsing them.
    let may_be_condition = |argument: &Bytes| ["NX", "XX", "FNX", "FXX"].iter().any(|name| is(argument, name));
    arguments.iter().skip(2).any(may_be_condition)
        && AccessOptions::of_hsetex(arguments, 0).is_ok_and(|options| options.has_condition())
}

/// Whether the effect of an `HSETEX` request is independent of what the key holds. With a deadline that has passed, it is
/// a deletion, which must see the fields.
pub fn is_blind(arguments: &[Bytes], now_ms: u64) -> bool {
    AccessOptions::of_hsetex(arguments, now_ms).is_ok_and(|options| match options.deadline {
        NewDeadline::Keep => false,
        NewDeadline::At(at) if at <= now_ms => false,
        NewDeadline::At(_) | NewDeadline::Clear => !options.has_condition(),
    })
}

/// The error for invalid arguments depends only on the type of the key.
fn pattern(fields: Result<Fields, Reply>) -> AccessPattern {
    fields.map_or(AccessPattern::Number, |Fields { first, step, count }| AccessPattern::Fields { first, step, count })
}

/// The access pattern of a command without options.
pub fn listed_fields(arguments: &[Bytes]) -> AccessPattern {
    pattern(Fields::parse(arguments))
}

/// The access pattern of `HEXPIRE` and its variants. A time that is valid in any form is also valid as `PXAT`.
pub fn hexpire_fields(arguments: &[Bytes]) -> AccessPattern {
    pattern(ExpireOptions::parse(arguments, Form::PxAt, 0).map(|options| options.fields))
}

pub fn hgetex_fields(arguments: &[Bytes]) -> AccessPattern {
    pattern(AccessOptions::of_hgetex(arguments, 0).map(|options| options.fields))
}

pub fn hsetex_fields(arguments: &[Bytes]) -> AccessPattern {
    pattern(AccessOptions::of_hsetex(arguments, 0).map(|options| options.fields))
}
