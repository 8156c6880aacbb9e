//! The fast path for a read buffer with only `GET` or only `HGETALL` requests. Replies are built directly from the
//! stored records.

use crate::command::arguments::target::{got, reply_or_error};
use crate::command::failure;
use crate::command::types::string::strings::value_or_null;
use crate::command::types::{Call, hash};
use crate::domain::collection::Kind;
use crate::domain::object::Object;
use crate::domain::object::packed::Packed;
use crate::domain::object::record::{Record, packed_unchecked};
use crate::dynamo::message::operation::{Failure, Outcome};
use crate::resp::encode::{Protocol, map_of_bulks};
use crate::resp::reply::Reply;

/// The reply to GET. Only values that expire need the clock.
pub fn get(outcome: Outcome, now_ms: impl Fn() -> u64) -> Reply {
    if let Outcome::Packed(record) = &outcome
        && let Some(string) = live(record, None, &now_ms).and_then(|held| held.siblings().next())
    {
        return Reply::Bulk(record.slice_ref(string.value));
    }
    reply_or_error(
        decoded(outcome).map(|object| {
            value_or_null(&object, if object.has_expiry() || object.has_members() { now_ms() } else { 0 })
        }),
    )
}

/// The reply to HGETALL.
pub fn hgetall(outcome: Outcome, protocol: Protocol, now_ms: impl Fn() -> u64) -> Reply {
    if let Outcome::Packed(record) = &outcome
        && let Some(pairs) = &live(record, Some(Kind::Hash), &now_ms).and_then(|held| held.pairs())
    {
        return Reply::Encoded(map_of_bulks(pairs, protocol));
    }
    let call = Call {
        arguments: &[],
        now_ms: now_ms(),
        resp3: protocol == Protocol::Resp3,
        seed: 0,
        allowance: &Default::default(),
    };
    reply_or_error(decoded(outcome).and_then(|object| Ok(hash::hgetall(&call, &[object.held(call.now_ms)])?.reply)))
}

/// The packed object in a record, if it has the given type and nothing in it has expired.
#[inline]
fn live(record: &[u8], kind: Option<Kind>, now_ms: impl Fn() -> u64) -> Option<Packed<'_>> {
    packed_unchecked(record).filter(|held| held.kind() == kind && held.first_deadline().is_none_or(|at| at > now_ms()))
}

fn decoded(outcome: Outcome) -> Result<Object, Reply> {
    match outcome {
        Outcome::Packed(record) => Record::decode_whole(&record).map_err(|_| failure::reply(Failure::Damaged)),
        outcome => got(outcome),
    }
}
