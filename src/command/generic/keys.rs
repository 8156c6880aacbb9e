//! The commands that probe a key: `EXISTS`, `TOUCH` and `TYPE`, and those that report its expiry.
//!
//! They read no values, and only one member of a large collection, so their cost does not depend on its size. The expiry
//! is that of the sibling that `GET` returns. The commands that change it are [updates](crate::command::types::any).

use crate::command::CommandContext;
use crate::command::arguments::Form;
use crate::command::arguments::target::{Target, looked, looked_one, or_reply, reply_or_error};
use crate::command::step::{Operations, Outcomes, Step, Then};
use crate::domain::collection::Kind;
use crate::domain::object::Object;
use crate::domain::object::value::{Metadata, Value};
use crate::dynamo::message::operation::{Operation, OperationKind};
use crate::resp::reply::Reply;
use bytes::Bytes;
use smallvec::smallvec;

/// `EXISTS key [key …]`: how many of the named keys hold a value; a key named twice counts twice. `TOUCH` does the
/// same, but counts as an access for the LRU and LFU policies.
pub fn exists(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let probes: Result<Operations, Reply> = arguments[1..].iter().map(|key| probe(context, key)).collect();
    Ok(Step::Ask(probes?, Then::Plain(count_live)))
}

/// `TYPE key`: the name of the key's type, such as `string`, `hash`, `set`, `zset` or `list`, or `none` if the key does
/// not exist.
pub fn type_of(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    Ok(Step::Ask(smallvec![probe(context, &arguments[1])?], Then::Plain(name_type)))
}

/// Reads a key's existence and type, for which one member is enough.
fn probe(context: &CommandContext, key: &Bytes) -> Result<Operation, Reply> {
    let mut operation = context.operation(key, OperationKind::Probe)?;
    operation.local.takes_packed = true;
    Ok(operation)
}

fn name_type(outcomes: Outcomes, now_ms: u64) -> Reply {
    reply_or_error(looked_one(outcomes).map(|head| Reply::Simple(type_name(&head, now_ms))))
}

/// The name that TYPE returns for an object.
pub fn type_name<V: Value>(object: &Object<V>, now_ms: u64) -> &'static str {
    object.shown(now_ms).map_or("none", |shown| shown.kind().map_or("string", Kind::name))
}

fn count_live(outcomes: Outcomes, now_ms: u64) -> Reply {
    let objects: Result<Vec<Metadata>, Reply> = outcomes.into_iter().map(looked).collect();
    reply_or_error(objects.map(|objects| {
        let live = objects.iter().filter(|object| object.shown(now_ms).is_some()).count();
        Reply::Integer(live as i64)
    }))
}

/// `TTL`, `PTTL`, `EXPIRETIME` and `PEXPIRETIME key`: the expiry in the given form. Returns -1 if the key does not expire,
/// and -2 if it does not exist.
pub fn expiry(context: &mut CommandContext, arguments: &[Bytes], form: Form) -> Step {
    or_reply(Target::named(context, &arguments[1]).map(|target| expiry_at(target, form).into_last()))
}

/// Redis rounds to the nearest second.
fn in_form(form: Form, at_ms: u64, now_ms: u64) -> u64 {
    let ms = if form.is_relative() { at_ms.saturating_sub(now_ms) } else { at_ms };
    if form.in_seconds() { ms.saturating_add(500) / 1000 } else { ms }
}

fn expiry_at(target: Target, form: Form) -> Step {
    let mut step = target.probe(move |object, now_ms| {
        let shown = object.shown(now_ms).map(|_| object.expiry(now_ms));
        Ok(Step::Reply(Reply::Integer(match shown {
            None => -2,
            Some(None) => -1,
            Some(Some(at)) => i64::try_from(in_form(form, at, now_ms)).unwrap_or(i64::MAX),
        })))
    });
    if let Step::Ask(probes, _) = &mut step {
        probes[0].local.takes_packed = true;
    }
    step
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::arguments::target::test_support::{NOW_MS, after_get, object, one, replies, target};
    use crate::dynamo::message::operation::Outcome;

    fn seen(object: Object) -> Outcome {
        Outcome::GotMetadata(Box::new(object.into_metadata()))
    }

    #[test]
    fn exists_counts_a_repeated_key_each_time() {
        let outcomes: Outcomes = smallvec![seen(one("v")), seen(Object::default()), seen(one("v"))];
        assert_eq!(count_live(outcomes, NOW_MS), Reply::Integer(2));
    }

    #[test]
    fn type_returns_string_for_a_string_and_none_for_a_missing_key() {
        assert_eq!(name_type(smallvec![seen(one("v"))], NOW_MS), Reply::Simple("string"));
        assert_eq!(name_type(smallvec![seen(Object::default())], NOW_MS), Reply::Simple("none"));
    }

    fn expiring(left_ms: u64) -> Object {
        object(&[(1, Some("v"), Some(NOW_MS + left_ms))])
    }

    #[test]
    fn ttl_is_rounded_to_seconds() {
        let left = |object| replies(after_get(expiry_at(target(), Form::Ex), object));
        assert_eq!(left(Object::default()), Reply::Integer(-2));
        assert_eq!(left(object(&[(1, Some("v"), Some(NOW_MS))])), Reply::Integer(-2));
        assert_eq!(left(one("v")), Reply::Integer(-1));
        assert_eq!(left(expiring(1_499)), Reply::Integer(1));
        assert_eq!(left(expiring(1_500)), Reply::Integer(2));
        let forever = object(&[(1, Some("v"), Some(u64::MAX))]);
        assert_eq!(replies(after_get(expiry_at(target(), Form::PxAt), forever)), Reply::Integer(i64::MAX));
    }

    #[test]
    fn the_expiry_comes_from_the_sibling_that_get_returns() {
        let siblings = object(&[(1, Some("v"), Some(NOW_MS + 9_000)), (2, Some("w"), None)]);
        assert_eq!(replies(after_get(expiry_at(target(), Form::PxAt), siblings)), Reply::Integer(-1));
    }
}
