//! Siblings of one member of a collection: `DYN.GET key FIELD name` and `DYN.SET key FIELD name value`.
//!
//! # Contract
//! - `DYN.GET` returns the context and every live value of the field, or every live score of the member, ordered by
//!   dot. For a set member, it returns 1 for each write that added the member.
//! - `DYN.SET` replaces exactly the values that its context covers. Without a context, it adds a sibling. Other members
//!   are not affected.
//! - A JSON document is the member with the empty name. A restore adds its siblings in this way.
//! - Lists are not supported. If the key does not exist, `DYN.SET` creates a hash field.
//! - Some argument lists can also be read as the string value `FIELD` followed by options. That reading applies unless
//!   the key holds a hash, a set or a sorted set.

use super::options::{WriteOptions, wrote};
use crate::command::arguments::double::double;
use crate::command::arguments::target::{Target, got_one, reply_or_error};
use crate::command::arguments::{Lifetime, is, syntax_error};
use crate::command::failure;
use crate::command::run::collection::excerpt;
use crate::command::step::{Outcomes, Step, Then};
use crate::command::types::json::normalize;
use crate::coordinator::Coordinator;
use crate::domain::causality::token;
use crate::domain::collection::{AccessPattern, Kind, Member, score, score_bytes};
use crate::domain::object::Object;
use crate::domain::object::value::Value;
use crate::dynamo::message::operation::{Edit, OperationKind, Outcome, Work};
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
fn kind<V: Value>(object: &Object<V>, name: &[u8], now_ms: u64) -> Result<Option<Kind>, Reply> {
    match object.shown(now_ms).map(|shown| shown.kind()) {
        None => Ok(None),
        Some(Some(kind @ (Kind::Hash | Kind::Set | Kind::SortedSet))) => Ok(Some(kind)),
        Some(Some(Kind::Json)) if name.is_empty() => Ok(Some(Kind::Json)),
        Some(_) => Err(Reply::error(failure::WRONG_TYPE)),
    }
}

/// Reads a field's siblings from R replicas.
pub fn get(coordinator: &Coordinator, target: Target, name: Bytes) -> Step {
    let may_be_large = coordinator.asks(target.key());
    let kind = if may_be_large { excerpt::ask(AccessPattern::Siblings, [name.clone()]) } else { OperationKind::Get };
    let answer = move |outcomes: Outcomes, now_ms| {
        reply_or_error(object(outcomes).and_then(|object| context_and_values(&object, &name, now_ms)))
    };
    Step::Ask(smallvec![target.operation(kind)], Then::Answer(Box::new(answer)))
}

/// Extracts the result of the read: the whole object, or the relevant part of a large collection.
fn object(outcomes: Outcomes) -> Result<Object, Reply> {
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
    let context = match &object.context {
        context if context.is_empty() => Reply::Null,
        context => Reply::text(token::encode(context)),
    };
    let kind = kind(object, name, now_ms)?;
    let siblings = kind.map(|kind| object.siblings_of(kind, name, now_ms)).unwrap_or_default();
    let shown = |value: Bytes| match kind {
        Some(Kind::SortedSet) => score(&value).map_or(Reply::Null, Reply::Double),
        Some(Kind::Set) => Reply::Bulk(Bytes::from_static(IS_MEMBER)),
        _ => Reply::Bulk(value),
    };
    Ok(Reply::Array(vec![context, Reply::Array(siblings.into_iter().map(|(_, value)| shown(value)).collect())]))
}

/// Writes a field. If the arguments are also a valid string write, `instead` is the step that performs it.
pub fn set(
    mut target: Target,
    (name, value): (&Bytes, &Bytes),
    options: WriteOptions,
    instead: Option<Step>,
) -> Result<Step, Reply> {
    if options.lifetime != Lifetime::Unstated || options.id.is_some() {
        return Err(syntax_error());
    }
    target.w = options.w.or(target.w);
    let (name, value, writer) = (name.clone(), value.clone(), target.clone());
    let seen = options.context.unwrap_or_default();
    Ok(target.probe(move |metadata, now_ms| {
        let kind = match (kind(&metadata, &name, now_ms), instead) {
            (Ok(Some(kind)), _) => kind,
            (_, Some(instead)) => return Ok(instead),
            (kind, None) => kind?.unwrap_or(Kind::Hash),
        };
        let value = match kind {
            Kind::SortedSet => score_bytes(double(&value)?),
            Kind::Set if value != IS_MEMBER => {
                return Err(Reply::error(
                    "ERR the value of a set member must be 1; nothing was changed; use SREM to remove the member",
                ));
            }
            Kind::Set => Bytes::new(),
            Kind::Json => normalize(&value)?,
            _ => value,
        };
        let settle = Edit::kind(Work::Resolve { kind, member: Member { name, value }, seen });
        Ok(Step::Ask(smallvec![writer.operation(settle)], Then::Plain(wrote)))
    }))
}
