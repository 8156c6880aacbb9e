//! `DUMP` and `RESTORE`: convert a value to and from Redis's serialization format ([`payload`]).
//!
//! # Contract
//! - `DUMP` serializes the value that `GET` returns, without its siblings or expiry. Redis 7.0 and later can restore
//!   the payload. A hash whose fields have deadlines requires Redis 7.4 or later.
//! - `RESTORE` accepts strings, hashes, sets, sorted sets, lists, streams, JSON documents and Bloom filters from Redis
//!   5 to 8 and from Valkey. For any other type, the error names the type.
//! - Without `REPLACE`, `RESTORE` is a transaction, like `SETNX`. With `REPLACE`, it writes like `SET`.
//! - `IDLETIME` and `FREQ` are parsed but ignored, so a restored key counts as just used.
//! - Replies, errors and the order of error checks match Redis 7.0.

use crate::command::CommandContext;
use crate::command::arguments::target::{Target, put, put_held};
use crate::command::arguments::{Form, integer, is, syntax_error};
use crate::command::rdb::expiring_hash::drop_expired;
use crate::command::rdb::{module, payload};
use crate::command::step::Step;
use crate::command::types::string::substrings::value_bytes_max;
use crate::domain::allowance::{Allowance, Claim, Refused};
use crate::domain::collection::Held;
use crate::dynamo::message::operation::{Basis, Edit, Work};
use crate::resp::reply::Reply;
use crate::runtime::offload;
use bytes::Bytes;

/// `DUMP key`: the value in Redis's format, or nil.
pub fn dump(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let target = Target::named(context, &arguments[1])?;
    let allowance = target.allowance.clone();
    Ok(target.get(move |object, now_ms| {
        let held = object.held(now_ms);
        let claim = allowance.claim(object.encoded_bytes().max(module::expanded_bytes(&held)))?;
        let payload = match held {
            Held::Nothing => return Ok(Step::Reply(Reply::Null)),
            Held::String(value) => payload::pack(&value),
            Held::Collection(collection) => payload::pack_collection(&collection),
        };
        Ok(Step::Reply(Reply::Bulk(claim.cover(payload.into()))))
    }))
}

/// `RESTORE key ttl payload [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]`
pub fn restore(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let (now_ms, limit) = (context.now_ms, value_bytes_max(context));
    restore_at(Target::named(context, &arguments[1])?, arguments, now_ms, limit)
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Options {
    replaces: bool,
    absolute: bool,
    idle: bool,
    frequency: bool,
}

impl Options {
    fn read(arguments: &[Bytes]) -> Result<Options, Reply> {
        let (mut options, mut at) = (Options::default(), 0);
        while let Some(argument) = arguments.get(at) {
            let number = arguments.get(at + 1);
            match (argument, number) {
                (argument, _) if is(argument, "REPLACE") => options.replaces = true,
                (argument, _) if is(argument, "ABSTTL") => options.absolute = true,
                (argument, Some(number)) if is(argument, "IDLETIME") && !options.frequency => {
                    if integer(number)? < 0 {
                        return Err(Reply::error("ERR Invalid IDLETIME value, must be >= 0"));
                    }
                    (options.idle, at) = (true, at + 1);
                }
                (argument, Some(number)) if is(argument, "FREQ") && !options.idle => {
                    if !(0..=255).contains(&integer(number)?) {
                        return Err(Reply::error("ERR Invalid FREQ value, must be >= 0 and <= 255"));
                    }
                    (options.frequency, at) = (true, at + 1);
                }
                _ => return Err(syntax_error()),
            }
            at += 1;
        }
        Ok(options)
    }
}

/// The value that a RESTORE writes.
struct Restored {
    held: Held,
    /// Absolute Unix milliseconds.
    expiry: Option<u64>,
    /// The memory reserved for `held`.
    claim: Claim,
}

impl Restored {
    fn open(
        arguments: &[Bytes],
        absolute: bool,
        now_ms: u64,
        limit: u64,
        allowance: &Allowance,
    ) -> Result<Restored, Reply> {
        let amount = integer(&arguments[2])?;
        if amount < 0 {
            return Err(Reply::error("ERR Invalid TTL value, must be >= 0"));
        }
        let mut meter = allowance.meter();
        let held = offload::run_if(offload::is_large(0, arguments[3].len()), || {
            let mut held = payload::open_metered(&arguments[3], limit, &mut meter);
            held.iter_mut().for_each(|held| drop_expired(held, now_ms));
            held
        });
        let claim = meter.finish()?;
        let held = held.map_err(|error| Reply::error(format!("ERR {error}")))?;
        let form = if absolute { Form::PxAt } else { Form::Px };
        // An expiry that overflows counts as no expiry.
        let expiry = form.absolute_ms(amount, now_ms).filter(|_| amount > 0).and_then(|at| u64::try_from(at).ok());
        Ok(Restored { held, expiry, claim })
    }

    fn put(self, writer: Target, if_absent: bool) -> Step {
        let kind = match self.held {
            Held::String(value) if !if_absent => put(Some(value), self.expiry, Basis::Local),
            held => put_held(held, self.expiry, if_absent),
        };
        writer.change(kind, Reply::Ok).holding(self.claim)
    }

    fn is_past(&self, now_ms: u64) -> bool {
        self.held == Held::Nothing || self.expiry.is_some_and(|at| at <= now_ms)
    }
}

fn restore_at(target: Target, arguments: &[Bytes], now_ms: u64, limit: u64) -> Result<Step, Reply> {
    let options = Options::read(&arguments[4..])?;
    let writer = target.clone();
    if !options.replaces {
        let arguments = arguments.to_vec();
        return Ok(target.get_string(move |object, looked_ms| {
            if object.shown(looked_ms).is_some() {
                return Err(Reply::error("BUSYKEY Target key name already exists."));
            }
            let restored = Restored::open(&arguments, options.absolute, now_ms, limit, &writer.allowance)?;
            if restored.is_past(looked_ms) {
                return Ok(Step::Reply(Reply::Ok));
            }
            Ok(restored.put(writer, true))
        }));
    }
    let restored = match Restored::open(arguments, options.absolute, now_ms, limit, &target.allowance) {
        // A command can wait for memory and restart only after it has read something.
        Err(reply) if reply == Refused::Deferred.into() => {
            return Ok(target.probe(|_, _| Err(Refused::Deferred.into())));
        }
        restored => restored?,
    };
    if restored.is_past(now_ms) {
        return Ok(target.change(Edit::kind(Work::deletion()), Reply::Ok));
    }
    Ok(restored.put(target, false))
}

#[cfg(test)]
mod tests;
