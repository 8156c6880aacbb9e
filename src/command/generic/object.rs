//! `OBJECT`: reports how Redis would store a value, for compatibility with tools.
//!
//! # Contract
//! - `ENCODING` and `REFCOUNT` return what Redis would return just after a `SET` of the same value. Dynamis does not
//!   remember which command produced a value, whereas Redis reports `raw` after `APPEND`, for example.
//! - `IDLETIME` counts reads only under an LRU policy. Otherwise it is the time since the last write.
//! - `FREQ` works under every policy but LRU, so that looking for hot keys needs no eviction.
//! - A missing key returns nil before any other check.

use crate::command::arguments::parse_integer;
use crate::command::arguments::target::{Target, or_reply, reply_or_error};
use crate::command::run::collection::excerpt::{self, Excerpt};
use crate::command::step::{Outcomes, Step, Then};
use crate::command::{CommandContext, failure};
use crate::config::Config;
use crate::domain::collection::{Collection, Held, Kind, Member};
use crate::domain::object::value::Metadata;
use crate::dynamo::eviction::accesses::{Measure, weight};
use crate::dynamo::message::operation::Operation;
use crate::resp::reply::Reply;
use bytes::Bytes;
use smallvec::smallvec;

/// The number of members sampled from a large collection. This is more than Redis's compact encodings hold by default.
const SAMPLES: usize = 1024;

/// The longest string for which Redis uses the `embstr` encoding, in bytes.
const EMBEDDED_BYTES_MAX: usize = 44;

/// The overhead of a short element in a listpack, in bytes.
const LISTPACK_ENTRY_BYTES: usize = 2;

/// Redis shares one object among all keys for each integer below this.
const SHARED_NUMBERS: i64 = 10_000;

/// The reference count that Redis reports for a shared object.
const SHARED_REFERENCES: i64 = i32::MAX as i64;

const NOT_LFU: &str = "ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please note that when \
                       switching between policies at runtime LRU and LFU data will take some time to adjust.";

/// `OBJECT ENCODING key`: `int`, `embstr` or `raw` for a string. A collection's encoding depends on the settings.
pub fn encoding(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let config = context.server.config.load_full();
    inspect_with(context, arguments, move |Excerpt { held, omitted }| {
        Reply::Bulk(Bytes::from_static(encoding_of(held, *omitted, &config).as_bytes()))
    })
}

/// `OBJECT REFCOUNT key`
pub fn refcount(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    inspect_with(context, arguments, |excerpt| {
        let number = if let Held::String(value) = &excerpt.held { parse_integer(value) } else { None };
        let is_shared = number.is_some_and(|number| (0..SHARED_NUMBERS).contains(&number));
        Reply::Integer(if is_shared { SHARED_REFERENCES } else { 1 })
    })
}

/// `OBJECT IDLETIME key`
pub fn idletime(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let measure = Measure::of(context.server.config.load().maxmemory_policy);
    let seconds = |score, now_ms: u64| Reply::Integer((now_ms.saturating_sub(score) / 1000) as i64);
    report_score(context, &arguments[2], measure.filter(|measure| *measure == Measure::Recency), seconds)
}

/// `OBJECT FREQ key`
pub fn freq(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let counter = |score, now_ms| Reply::Integer(logarithmic_counter(weight(score, now_ms)).into());
    match Measure::of(context.server.config.load().maxmemory_policy) {
        Some(Measure::Recency) => inspect_with(context, arguments, |_| Reply::error(NOT_LFU)),
        _ => report_score(context, &arguments[2], Some(Measure::Frequency), counter),
    }
}

/// Returns the typical value of Redis's LFU counter after `accesses` accesses. The counter starts at 5, and with the
/// default `lfu-log-factor`, raising it by k takes 5k² − 4k more accesses.
fn logarithmic_counter(accesses: f64) -> u8 {
    match accesses.round() - 1.0 {
        further @ 0.0.. => (5.0 + (4.0 + (16.0 + 20.0 * further).sqrt()) / 10.0) as u8,
        _ => 0,
    }
}

/// Builds a reply from a key's access score and the current time. If the eviction policy does not track accesses, only
/// the last write counts.
fn report_score(
    context: &mut CommandContext,
    key: &Bytes,
    measure: Option<Measure>,
    reply: fn(u64, u64) -> Reply,
) -> Step {
    let coordinator = context.server.coordinator.clone();
    or_reply(Target::named(context, key).map(|target| {
        let key = target.key().clone();
        target.probe(move |metadata: Metadata, now_ms| {
            let written_ms = metadata.highest().ms();
            Ok(match measure {
                _ if metadata.shown(now_ms).is_none() => Step::Reply(Reply::Null),
                None => Step::Reply(reply(written_ms, now_ms)),
                Some(measure) => Step::Wait(Box::pin(async move {
                    reply(coordinator.eviction.access_scores(&[&key], measure).await[0].max(written_ms), now_ms)
                })),
            })
        })
    }))
}

/// The text of `OBJECT HELP`. It matches Redis, except for IDLETIME.
pub const HELP: &str = "\
OBJECT <subcommand> [<arg> [value] [opt] ...]. Subcommands are:
ENCODING <key>
    Return the kind of internal representation used in order to store the value
    associated with a <key>.
FREQ <key>
    Return the access frequency index of the <key>. The returned integer is
    proportional to the logarithm of the recent access frequency of the key.
IDLETIME <key>
    Return the idle time of the <key>, that is the number of seconds elapsed
    since the last write to the key, or its last access under an LRU policy.
REFCOUNT <key>
    Return the number of references of the value associated with the specified
    <key>.";

fn inspect_with(
    context: &mut CommandContext,
    arguments: &[Bytes],
    what: impl FnOnce(&Excerpt) -> Reply + Send + 'static,
) -> Step {
    let target = Target::named(context, &arguments[2]);
    or_reply(
        target.map(|target| inspect_with_read(excerpt::sample(&context.server.coordinator, target, SAMPLES), what)),
    )
}

fn inspect_with_read(read: Operation, what: impl FnOnce(&Excerpt) -> Reply + Send + 'static) -> Step {
    let then = move |mut outcomes: Outcomes, now_ms| {
        let excerpt =
            outcomes.pop().map_or_else(|| Err(failure::out_of_step()), |outcome| Excerpt::of(outcome, now_ms));
        reply_or_error(excerpt.map(|excerpt| if excerpt.held == Held::Nothing { Reply::Null } else { what(&excerpt) }))
    };
    Step::Ask(smallvec![read], Then::Answer(Box::new(then)))
}

/// Returns the encoding that Redis 7.2 would use. If `held` is a sample of a collection, `omitted` is the number of
/// members that the sample leaves out.
pub fn encoding_of(held: &Held, omitted: usize, config: &Config) -> &'static str {
    let Collection { kind, members, deadlines } = match held {
        Held::Nothing => return "none",
        Held::String(value) => return encoding_of_string(value),
        Held::Collection(collection) => collection,
    };
    let limit = |name: &str| config.get(name).and_then(|limit| limit.parse().ok()).unwrap_or(0usize);
    let is_small = |entries: &str, bytes: &str| {
        let longest = members.iter().map(|member| match kind {
            Kind::Hash => member.name.len().max(member.value.len()),
            _ => member.name.len(),
        });
        members.len() + omitted <= limit(entries) && longest.max().unwrap_or(0) <= limit(bytes)
    };
    match kind {
        Kind::List if fits_listpack(members, omitted, config) => "listpack",
        Kind::List => "quicklist",
        Kind::Set => {
            let are_numbers = members.iter().all(|member| parse_integer(&member.name).is_some());
            if are_numbers && members.len() + omitted <= limit("set-max-intset-entries") {
                "intset"
            } else if is_small("set-max-listpack-entries", "set-max-listpack-value") {
                "listpack"
            } else {
                "hashtable"
            }
        }
        Kind::Hash if is_small("hash-max-listpack-entries", "hash-max-listpack-value") => {
            if deadlines.is_empty() {
                "listpack"
            } else {
                "listpackex"
            }
        }
        Kind::Hash => "hashtable",
        Kind::SortedSet if is_small("zset-max-listpack-entries", "zset-max-listpack-value") => "listpack",
        Kind::SortedSet => "skiplist",
        Kind::Stream => "stream",
        _ => "raw",
    }
}

/// Whether a list fits into one listpack. Its size is estimated from the sampled elements.
fn fits_listpack(elements: &[Member], omitted: usize, config: &Config) -> bool {
    let sampled_bytes: usize = elements.iter().map(|element| element.value.len() + LISTPACK_ENTRY_BYTES).sum();
    let length = elements.len() + omitted;
    let bytes = sampled_bytes.saturating_mul(length) / elements.len().max(1);
    // A positive value counts elements, and -1 to -5 stand for 4 to 64 KiB.
    match config.get("list-max-listpack-size").and_then(|limit| limit.parse::<i64>().ok()).unwrap_or(0) {
        limit @ 0.. => length as i64 <= limit.max(1) && bytes <= 8192,
        limit => bytes <= 2048 << limit.unsigned_abs().min(5),
    }
}

/// The encoding that Redis would use for a string.
pub fn encoding_of_string(value: &[u8]) -> &'static str {
    match value.len() {
        _ if parse_integer(value).is_some() => "int",
        0..=EMBEDDED_BYTES_MAX => "embstr",
        _ => "raw",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::arguments::target::test_support::{after_get, replies, target};
    use crate::domain::object::Object;
    use crate::dynamo::message::operation::OperationKind;

    #[test]
    fn string_encodings_match_redis() {
        for (value, encoding) in [
            ("0", "int"),
            ("-9223372036854775808", "int"),
            ("9223372036854775808", "embstr"),
            ("007", "embstr"),
            ("", "embstr"),
            (&"x".repeat(44), "embstr"),
            (&"x".repeat(45), "raw"),
        ] {
            assert_eq!(encoding_of_string(value.as_bytes()), encoding, "{value}");
        }
    }

    #[test]
    fn a_missing_key_returns_nil_before_any_other_check() {
        let step = inspect_with_read(target().operation(OperationKind::Get), |_| Reply::error("not reached"));
        assert_eq!(replies(after_get(step, Object::default())), Reply::Null);
    }
}
