//! String commands that only read or only write: `GET`, `SET`, `MGET`, `MSET` and related commands. Those that do both are
//! [updates](crate::command::types::string::updates).
//!
//! Options, their order, errors and nil replies match Redis.

use crate::command::arguments::target::{
    Target, acknowledged, got, got_one, or_reply, put, reply_or_error, string, written_one,
};
use crate::command::arguments::{Form, Lifetime, wrong_number_of_arguments};
use crate::command::run::update;
use crate::command::step::{Operations, Outcomes, Step, Then};
use crate::command::types::string::comparison;
use crate::command::types::string::updates::SetOptions;
use crate::command::{CommandContext, failure, storable};
use crate::domain::object::Object;
use crate::dynamo::message::operation::{Basis, Operation, OperationKind, Outcome};
use crate::resp::reply::Reply;
use bytes::Bytes;
use indexmap::IndexMap;
use smallvec::smallvec;

/// `GET key`: the value, or nil.
pub fn get(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let then = Then::Plain(|mut outcomes, now_ms| {
        outcomes.pop().map_or_else(failure::out_of_step, |read| reply_or_error(value_in(read, now_ms, value_or_null)))
    });
    Ok(Step::Ask(smallvec![read_string(context, &arguments[1])?], then))
}

fn read_string(context: &CommandContext, key: &Bytes) -> Result<Operation, Reply> {
    let mut read = context.operation(key, OperationKind::GetString)?;
    read.local.takes_packed = true;
    Ok(read)
}

/// The reply for the outcome of [`read_string`]. `decoded` gives the reply for an object that is not a plain string.
#[inline]
fn value_in(outcome: Outcome, now_ms: u64, decoded: fn(&Object, u64) -> Reply) -> Result<Reply, Reply> {
    match outcome {
        Outcome::Packed(string) if string.register.1.is_none_or(|at| at > now_ms) => Ok(Reply::Bulk(string.value)),
        Outcome::Packed(_) => Ok(Reply::Null),
        outcome => got(outcome).map(|object| decoded(&object, now_ms)),
    }
}

/// `STRLEN key`: the value's length in bytes; 0 if the key is missing.
pub fn strlen(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let mut read = context.operation(&arguments[1], OperationKind::GetString)?;
    read.local.needs_only_length = true;
    let then = Then::Plain(|outcomes, now_ms| reply_or_error(length(outcomes, now_ms).map(Reply::number)));
    Ok(Step::Ask(smallvec![read], then))
}

fn length(outcomes: Outcomes, now_ms: u64) -> Result<usize, Reply> {
    let [Outcome::GotMetadata(metadata)] = &outcomes[..] else {
        return Ok(string(&got_one(outcomes)?, now_ms)?.map_or(0, |value| value.len()));
    };
    match metadata.shown(now_ms) {
        Some(shown) if shown.kind().is_some() => Err(Reply::error(failure::WRONG_TYPE)),
        shown => Ok(shown.and_then(|shown| shown.value).map_or(0, |length| length.0 as usize)),
    }
}

/// `DIGEST key`: a hash of the value, or nil.
pub fn digest(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let then = Then::Plain(|outcomes, now_ms| {
        let value = got_one(outcomes).and_then(|object| string(&object, now_ms));
        reply_or_error(value.map(|value| value.map_or(Reply::Null, |value| Reply::text(comparison::digest(&value)))))
    });
    Ok(Step::Ask(smallvec![context.operation(&arguments[1], OperationKind::GetString)?], then))
}

/// `MGET key [key …]`: each value or nil, in order. The command fails if any key cannot be read, because a partial
/// reply would look like missing keys.
pub fn mget(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let mut reads = Operations::with_capacity(arguments.len() - 1);
    for key in &arguments[1..] {
        reads.push(read_string(context, key)?);
    }
    Ok(Step::Ask(reads, Then::Plain(mget_answer)))
}

fn mget_answer(outcomes: Outcomes, now_ms: u64) -> Reply {
    let mut values = Vec::with_capacity(outcomes.len());
    let read = outcomes
        .into_iter()
        .try_for_each(|read| value_in(read, now_ms, string_or_null).map(|value| values.push(value)));
    reply_or_error(read.map(|()| Reply::Array(values)))
}

/// `SET key value [NX|XX|IFEQ v|IFNE v|IFDEQ d|IFDNE d] [GET] [EX s|PX ms|EXAT s|PXAT ms|KEEPTTL]`.
pub fn set(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let options = SetOptions::read(&arguments[3..])?;
    let expiry = options.lifetime.moment(context.now_ms, "set")?;
    if options.depends_on_key() {
        return Ok(update::run(context, arguments));
    }
    Ok(write(Target::named(context, &arguments[1])?, arguments[2].clone(), expiry))
}

/// `SETEX key seconds value`.
pub fn setex(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    set_until(Target::named(context, &arguments[1])?, arguments, Form::Ex, "setex", context.now_ms)
}

/// `PSETEX key milliseconds value`.
pub fn psetex(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    set_until(Target::named(context, &arguments[1])?, arguments, Form::Px, "psetex", context.now_ms)
}

/// `MSET key value [key value …]`: OK once every key is acknowledged. A key named twice gets its last value.
pub fn mset(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    if arguments.len().is_multiple_of(2) {
        return Err(wrong_number_of_arguments("mset"));
    }
    let mut puts = Operations::with_capacity(arguments.len() / 2);
    for (key, value) in last_values(&arguments[1..]) {
        puts.push(context.operation(key, put(Some(value.clone()), None, Basis::Local))?);
    }
    Ok(Step::Ask(puts, Then::Plain(mset_answer)))
}

/// `MSETNX key value [key value …]`: writes all keys and returns 1 if none of them exists. Otherwise it writes nothing
/// and returns 0.
pub fn msetnx(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    if arguments.len().is_multiple_of(2) {
        return Err(wrong_number_of_arguments("msetnx"));
    }
    Ok(read_and_set_all(targets(context, &arguments[1..])?, Some(false), |_| None))
}

/// `MSETEX numkeys key value [key value …] [NX|XX] [EX s|PX ms|EXAT s|PXAT ms|KEEPTTL]`: writes all keys and returns 1,
/// unless one of them fails the condition. It then writes nothing and returns 0.
pub fn msetex(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let (pairs, options) = SetOptions::of_msetex(arguments)?;
    let expiry = options.lifetime.moment(context.now_ms, "msetex")?;
    let (pairs, keeps_expiry) = (targets(context, pairs)?, options.lifetime == Lifetime::Keep);
    Ok(match options.depends_on_key() {
        true => read_and_set_all(pairs, options.must_exist, move |old| if keeps_expiry { old } else { expiry }),
        false => set_all(pairs, std::iter::repeat(expiry)),
    })
}

/// The distinct keys of a command, each with its value.
fn targets(context: &mut CommandContext, pairs: &[Bytes]) -> Result<Vec<(Target, Bytes)>, Reply> {
    let named = |(key, value): (&Bytes, &Bytes)| {
        storable(key)?;
        Ok((Target::named(context, key)?, value.clone()))
    };
    last_values(pairs).into_iter().map(named).collect()
}

/// Reads every key, then writes all or none. `new_expiry` receives a key's current expiry.
fn read_and_set_all(
    pairs: Vec<(Target, Bytes)>,
    must_exist: Option<bool>,
    new_expiry: impl Fn(Option<u64>) -> Option<u64> + Send + 'static,
) -> Step {
    let gets = pairs.iter().map(|(target, _)| target.clone().operation(OperationKind::GetString)).collect();
    let then = move |outcomes: Outcomes, now_ms: u64| {
        let objects: Result<Vec<Object>, Reply> = outcomes.into_iter().map(got).collect();
        let qualifies = |object: &Object| must_exist.is_none_or(|wanted| wanted == object.shown(now_ms).is_some());
        or_reply(objects.map(|objects| match objects.iter().all(qualifies) {
            true => set_all(pairs, objects.iter().map(|object| new_expiry(object.expiry(now_ms)))),
            false => Step::Reply(Reply::Integer(0)),
        }))
    };
    Step::Ask(gets, Then::With(Box::new(then)))
}

/// Writes all keys in one round, and replies 1.
fn set_all(pairs: Vec<(Target, Bytes)>, expiries: impl Iterator<Item = Option<u64>>) -> Step {
    let puts = pairs
        .into_iter()
        .zip(expiries)
        .map(|((target, value), expiry)| target.operation(put(Some(value), expiry, Basis::Local)));
    Step::Ask(
        puts.collect(),
        Then::Plain(|outcomes, _| reply_or_error(acknowledged(outcomes).map(|_| Reply::Integer(1)))),
    )
}

fn mset_answer(outcomes: Outcomes, _now_ms: u64) -> Reply {
    reply_or_error(acknowledged(outcomes).map(|_| Reply::Ok))
}

/// Removes repeated keys. Each key keeps its first position and its last value.
fn last_values(pairs: &[Bytes]) -> IndexMap<&Bytes, &Bytes, foldhash::fast::RandomState> {
    pairs.chunks_exact(2).map(|pair| (&pair[0], &pair[1])).collect()
}

pub fn value_or_null(object: &Object, now_ms: u64) -> Reply {
    reply_or_error(string(object, now_ms).map(|value| value.map_or(Reply::Null, Reply::Bulk)))
}

/// Like [`value_or_null`], but returns nil for a value of another type.
fn string_or_null(object: &Object, now_ms: u64) -> Reply {
    object.shown_value(now_ms).map_or(Reply::Null, Reply::Bulk)
}

/// A blind write, which takes one step and captures no state.
fn write(target: Target, value: Bytes, expiry: Option<u64>) -> Step {
    Step::Ask(smallvec![target.operation(put(Some(value), expiry, Basis::Local))], Then::Plain(ok))
}

/// Answers OK to a write that was acknowledged.
fn ok(outcomes: Outcomes, _now_ms: u64) -> Reply {
    reply_or_error(written_one(outcomes).map(|_| Reply::Ok))
}

fn set_until(target: Target, arguments: &[Bytes], form: Form, command: &str, now_ms: u64) -> Result<Step, Reply> {
    let expiry = form.moment(&arguments[2], now_ms, command)?;
    Ok(write(target, arguments[3].clone(), Some(expiry)))
}

#[cfg(test)]
mod tests;
