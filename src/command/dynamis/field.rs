//! Siblings of one member of a collection: the option `FIELD` of `DYN.GET`, `DYN.SET` and `DYN.DEL`.
//!
//! # Contract
//! - `DYN.GET` returns the context and every live value of the field, or every live score of the member, ordered by
//!   dot. For a set member, it returns 1 for each write that added the member.
//! - `DYN.SET` replaces exactly the values that its context covers. Without a context, it adds a sibling. Other members
//!   are not affected. A field's value has to be on the write's read quorum for that, and otherwise stays a sibling.
//! - A JSON document is the member with the empty name. A restore adds its siblings in this way.
//! - Lists are not supported. If the key does not exist, `DYN.SET` creates a hash field.
//! - Some argument lists can also be read as the string value `FIELD` followed by options. That reading applies unless
//!   the key holds a hash, a set or a sorted set.

use super::options::context_of;
use crate::command::arguments::double::double;
use crate::command::arguments::is;
use crate::command::arguments::target::{Target, got_one};
use crate::command::failure;
use crate::command::run::collection::excerpt;
use crate::command::step::{Outcomes, Step, Then};
use crate::command::types::json::normalize;
use crate::coordinator::Coordinator;
use crate::domain::collection::{AccessPattern, Kind, score, score_bytes};
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::value::Value;
use crate::dynamo::message::operation::{OperationKind, Outcome};
use crate::resp::reply::Reply;
use bytes::Bytes;
use smallvec::smallvec;

/// If the arguments start with `FIELD name`, returns the name and the remaining arguments.
pub fn named(arguments: &[Bytes]) -> Option<(&Bytes, &[Bytes])> {
    match arguments {
        [argument, name, rest @ ..] if is(argument, "FIELD") => Some((name, rest)),
        _ => None,
    }
}

/// The value that represents membership in a set.
const IS_MEMBER: &[u8] = b"1";

/// The key's collection type, or `None` if the key is missing. Fails unless that type can have such a member.
pub fn kind<V: Value>(object: &Object<V>, name: &[u8], now_ms: u64) -> Result<Option<Kind>, Reply> {
    match object.shown(now_ms).map(|shown| shown.kind()) {
        None => Ok(None),
        Some(Some(kind @ (Kind::Hash | Kind::Set | Kind::SortedSet))) => Ok(Some(kind)),
        Some(Some(Kind::Json)) if name.is_empty() => Ok(Some(Kind::Json)),
        Some(_) => Err(Reply::error(failure::WRONG_TYPE)),
    }
}

/// Reads a field's siblings from R replicas.
pub fn get(coordinator: &Coordinator, target: Target, name: Bytes) -> Step {
    let kind = read(coordinator, target.key(), Some(name.clone()));
    let answer = move |outcomes: Outcomes, now_ms| context_and_values(&object(outcomes)?, &name, now_ms);
    Step::Ask(smallvec![target.operation(kind)], Then::try_answer(answer))
}

/// The read of one member's siblings. Without a name, it reads some of the members that have several.
pub fn read(coordinator: &Coordinator, key: &StorageKey, name: Option<Bytes>) -> OperationKind {
    let may_be_large = coordinator.asks(key);
    if may_be_large { excerpt::ask(AccessPattern::Siblings, name) } else { OperationKind::Get }
}

/// Extracts the result of the read: the whole object, or the relevant part of a large collection.
pub fn object(outcomes: Outcomes) -> Result<Object, Reply> {
    let [Outcome::Edited(edited)] = &outcomes[..] else { return got_one(outcomes) };
    edited
        .result
        .replies()
        .first()
        .and_then(|reply| Object::decode(reply.as_ref().ok()?).ok())
        .ok_or_else(failure::out_of_step)
}

/// The reply to `DYN.GET key FIELD name` for this copy of the key.
pub fn context_and_values(object: &Object, name: &[u8], now_ms: u64) -> Result<Reply, Reply> {
    let kind = kind(object, name, now_ms)?;
    let siblings = kind.map(|kind| object.siblings_of(kind, name, now_ms)).unwrap_or_default();
    let shown = |value: Bytes| match kind {
        Some(Kind::SortedSet) => score(&value).map_or(Reply::Null, Reply::Double),
        Some(Kind::Set) => Reply::Bulk(Bytes::from_static(IS_MEMBER)),
        _ => Reply::Bulk(value),
    };
    Ok(Reply::Array(vec![
        context_of(object),
        Reply::Array(siblings.into_iter().map(|(_, value)| shown(value)).collect()),
    ]))
}

/// Converts a client's value to the form in which a member of this type stores it.
pub fn stored_value(kind: Kind, value: &Bytes) -> Result<Bytes, Reply> {
    match kind {
        Kind::SortedSet => Ok(score_bytes(double(value)?)),
        Kind::Set if value != IS_MEMBER => Err(Reply::error(
            "ERR the value of a set member must be 1; nothing was changed; use SREM to remove the member",
        )),
        Kind::Set => Ok(Bytes::new()),
        Kind::Json => normalize(value),
        _ => Ok(value.clone()),
    }
}
