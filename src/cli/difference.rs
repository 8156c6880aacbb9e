//! Compares two values by what readers see, whatever their encodings are. It does no I/O.

use super::side::Value;
use crate::command::rdb::expiring_hash::drop_expired;
use crate::command::rdb::record::{Older, Record};
use crate::command::types::stream::layout::{self, is_consumer, is_pending};
use crate::domain::collection::{Collection, Held, Kind, Member, score};
use bytes::Bytes;
use foldhash::HashMap;
use serde_json::Value as Json;
use std::collections::BTreeSet;

/// The tolerance for expiry times, which covers clock skew and the delay between two reads.
pub const TOLERANCE_MS: u64 = 2000;

/// The tolerance for the floats of a JSON document, in units in the last place.
const TOLERANCE_ULPS: u64 = 4;

/// How the second value differs from the first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Difference {
    Missing,
    Extra,
    Value,
    Expiry,
    /// Two streams differ only in what Redis changes without replicating it: the delivery times and counts of pending
    /// entries, and the consumers that have no such entries.
    Deliveries,
    /// Two JSON documents differ only in the last digits of floats, which RedisJSON does not parse exactly.
    Rounding,
}

impl Difference {
    pub fn name(self) -> &'static str {
        match self {
            Difference::Missing => "missing",
            Difference::Extra => "extra",
            Difference::Value => "value",
            Difference::Expiry => "expiry",
            Difference::Deliveries => "deliveries",
            Difference::Rounding => "rounding",
        }
    }
}

/// How two values differ, if they do.
pub fn between(first: &Value, second: &Value) -> Option<Difference> {
    let tolerance = if first.is_approximate || second.is_approximate { TOLERANCE_MS } else { 0 };
    let has_same_expiry = match (first.record.expiry, second.record.expiry) {
        (Some(first), Some(second)) => first.abs_diff(second) <= tolerance,
        (first, second) => first == second,
    };
    let has_same_value = match (&first.record.held, &second.record.held) {
        (Held::Collection(first), Held::Collection(second)) => are_equal(first, second),
        (first, second) => first == second,
    };
    match (first.exists(), second.exists()) {
        (true, false) => Some(Difference::Missing),
        (false, true) => Some(Difference::Extra),
        _ if siblings(&first.record, 0) != siblings(&second.record, 0) => Some(Difference::Value),
        _ if !has_same_value && has_same_expiry && are_replicas(first, second) => Some(Difference::Deliveries),
        _ if !has_same_value && has_same_expiry && are_rounded(first, second) => Some(Difference::Rounding),
        _ if !has_same_value || first.unsupported.is_some() != second.unsupported.is_some() => Some(Difference::Value),
        _ => (!has_same_expiry).then_some(Difference::Expiry),
    }
}

/// A record's older siblings that have not expired by `at_ms`, each with its member's name and its deadline.
pub fn siblings(record: &Record, at_ms: u64) -> BTreeSet<(&Bytes, &Bytes, Option<u64>)> {
    let live = record.older.iter().filter(|older| older.expiry.is_none_or(|expiry| expiry > at_ms));
    live.map(|Older { name, value, expiry }| (name, value, *expiry)).collect()
}

/// Whether two values may differ only because a key, or some hash fields or siblings, have expired on one side.
pub fn is_expiring(first: &Value, second: &Value, now_ms: u64) -> bool {
    let soon = now_ms + TOLERANCE_MS;
    let lasting = |value: &Value| {
        let mut value = value.clone();
        drop_expired(&mut value.record.held, soon);
        value.record.older.retain(|older| older.expiry.is_none_or(|at| at > soon));
        if value.exists() { value } else { Value::absent(&value.record.key) }
    };
    let has_deadlines =
        [first, second].iter().any(|value| value.record.field_deadlines() + value.record.older.len() > 0);
    [first, second].iter().all(|value| !value.exists() || value.record.expiry.is_some_and(|at| at <= soon))
        || (has_deadlines && between(&lasting(first), &lasting(second)).is_none())
}

fn are_rounded(first: &Value, second: &Value) -> bool {
    let read = |value: &Value| {
        let Held::Collection(Collection { kind: Kind::Json, members, .. }) = &value.record.held else { return None };
        let text = &members.first()?.value;
        // Parsing forgets the order of an object's members, which this keeps.
        let outline = Vec::from_iter(text.iter().copied().filter(|byte| !b"0123456789.e+-".contains(byte)));
        Some((outline, serde_json::from_slice::<Json>(text).ok()?))
    };
    read(first).zip(read(second)).is_some_and(|(first, second)| first.0 == second.0 && are_close(&first.1, &second.1))
}

fn are_close(first: &Json, second: &Json) -> bool {
    let bits = |value: &Json| value.as_f64().filter(|_| value.is_f64()).map(f64::to_bits);
    match (first, second) {
        (Json::Array(a), Json::Array(b)) => a.len() == b.len() && a.iter().zip(b).all(|(a, b)| are_close(a, b)),
        (Json::Object(a), Json::Object(b)) => {
            a.len() == b.len() && a.iter().all(|(name, a)| b.get(name).is_some_and(|b| are_close(a, b)))
        }
        _ => first == second || bits(first).zip(bits(second)).is_some_and(|(a, b)| a.abs_diff(b) <= TOLERANCE_ULPS),
    }
}

/// Whether both values are streams that agree in everything that Redis replicates.
fn are_replicas(first: &Value, second: &Value) -> bool {
    replicated_members(first).zip(replicated_members(second)).is_some_and(|(first, second)| first.eq(second))
}

fn replicated_members(value: &Value) -> Option<impl Iterator<Item = (&Bytes, &Bytes)>> {
    let Held::Collection(Collection { kind: Kind::Stream, members, .. }) = &value.record.held else { return None };
    // The index of pending entries by consumer still says which entries are pending, and who owns them.
    let replicated = lasting(members).filter(|member| !is_consumer(&member.name) && !is_pending(&member.name));
    Some(replicated.map(|member| (&member.name, &member.value)))
}

/// A stream's records without its idempotent IDs, which the two sides remove at different times after they expire. The
/// stream's count of added IDs still reveals a missing one.
fn lasting(members: &[Member]) -> impl Iterator<Item = &Member> {
    members.iter().filter(|member| !layout::is_expiring(&member.name))
}

/// The names and values that two equal streams share. Redis does not replicate the times at which a consumer was seen.
pub fn stream_records(members: &[Member]) -> impl Iterator<Item = (&Bytes, Option<&Bytes>)> {
    lasting(members).map(|Member { name, value }| (name, (!is_consumer(name)).then_some(value)))
}

fn are_equal(first: &Collection, second: &Collection) -> bool {
    let mut pairs = first.members.iter().zip(&second.members);
    first.kind == second.kind
        && (first.members.len() == second.members.len() || first.kind == Kind::Stream)
        && match first.kind {
            Kind::List => pairs.all(|(first, second)| first.value == second.value),
            Kind::Stream => stream_records(&first.members).eq(stream_records(&second.members)),
            _ => edits(first, second).0.is_empty(),
        }
}

/// The members to write and the names to remove, which turn a hash, a set or a sorted set into the `wanted` one.
pub fn edits(wanted: &Collection, present: &Collection) -> (Vec<Member>, Vec<Bytes>) {
    let mut others: HashMap<&Bytes, &Bytes> =
        present.members.iter().map(|member| (&member.name, &member.value)).collect();
    // The scores 0 and -0 are equal.
    let is_same = |a: &Bytes, b: &Bytes| a == b || (wanted.kind == Kind::SortedSet && score(a) == score(b));
    let changed = wanted.members.iter().filter(|member| {
        !others.remove(&member.name).is_some_and(|old| is_same(old, &member.value))
            || wanted.deadlines.get(&member.name) != present.deadlines.get(&member.name)
    });
    (changed.cloned().collect(), others.into_keys().cloned().collect())
}
