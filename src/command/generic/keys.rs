//! `EXISTS`, `TOUCH` and `TYPE`.
//!
//! They read only one member of a large collection, so their cost does not depend on its size.

use crate::command::CommandContext;
use crate::command::arguments::target::{looked, reply_or_error};
use crate::command::failure;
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
    reply_or_error(single_metadata(outcomes).map(|head| Reply::Simple(type_name(&head, now_ms))))
}

/// The name that TYPE returns for an object.
pub fn type_name<V: Value>(object: &Object<V>, now_ms: u64) -> &'static str {
    object.shown(now_ms).map_or("none", |shown| shown.kind().map_or("string", Kind::name))
}

fn single_metadata(mut outcomes: Outcomes) -> Result<Metadata, Reply> {
    outcomes.pop().map_or_else(|| Err(failure::out_of_step()), looked)
}

fn count_live(outcomes: Outcomes, now_ms: u64) -> Reply {
    let objects: Result<Vec<Metadata>, Reply> = outcomes.into_iter().map(looked).collect();
    reply_or_error(objects.map(|objects| {
        let live = objects.iter().filter(|object| object.shown(now_ms).is_some()).count();
        Reply::Integer(live as i64)
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::arguments::target::test_support::{NOW_MS, one};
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
}
