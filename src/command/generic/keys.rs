//! `EXISTS`, `TOUCH` and `TYPE`.
//!
//! They read only one member of a large collection, so their cost does not depend on its size.

use crate::command::CommandContext;
use crate::command::arguments::target::{looked, told};
use crate::command::failure;
use crate::command::step::{Operations, Outcomes, Step, Then};
use crate::domain::collection::Kind;
use crate::domain::object::Object;
use crate::domain::object::value::{Metadata, Value};
use crate::dynamo::message::operation::OperationKind;
use crate::resp::reply::Reply;
use bytes::Bytes;
use smallvec::smallvec;

/// `EXISTS key [key …]`: how many of the named keys hold a value; a key named twice counts twice.
pub fn exists(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let operations: Result<Operations, Reply> =
        arguments[1..].iter().map(|key| context.operation(key, OperationKind::Probe)).collect();
    match operations {
        Ok(operations) => Step::Ask(operations, Then::Plain(count_live)),
        Err(reply) => Step::Reply(reply),
    }
}

/// `TOUCH key [key …]`: as [`exists`]; reads are not recorded, so it does not protect a key from eviction.
pub fn touch(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    exists(context, arguments)
}

/// `TYPE key`: `string`, `hash`, `set`, `zset`, `list`, or `none`.
pub fn type_of(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    match context.operation(&arguments[1], OperationKind::Probe) {
        Ok(operation) => Step::Ask(smallvec![operation], Then::Plain(name_type)),
        Err(reply) => Step::Reply(reply),
    }
}

fn name_type(outcomes: Outcomes, now_ms: u64) -> Reply {
    told(looked_one(outcomes).map(|head| Reply::Simple(type_name(&head, now_ms))))
}

/// What TYPE calls what a key holds.
pub fn type_name<V: Value>(object: &Object<V>, now_ms: u64) -> &'static str {
    object.shown(now_ms).map_or("none", |shown| shown.kind().map_or("string", Kind::name))
}

fn looked_one(mut outcomes: Outcomes) -> Result<Metadata, Reply> {
    outcomes.pop().map_or_else(|| Err(failure::out_of_step()), looked)
}

fn count_live(outcomes: Outcomes, now_ms: u64) -> Reply {
    let objects: Result<Vec<Metadata>, Reply> = outcomes.into_iter().map(looked).collect();
    told(objects.map(|objects| {
        let live = objects.iter().filter(|object| object.shown(now_ms).is_some()).count();
        Reply::Integer(live as i64)
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::arguments::target::trial::{
        NOW_MS, after_get, arguments, asks_many, feed, object, one, replies, target_named, writes,
    };
    use crate::domain::causality::Context;
    use crate::dynamo::message::operation::Failure;

    fn seen(object: Object) -> Outcome {
        Outcome::GotMetadata(Box::new(object.into_metadata()))
    }

    fn del_of(keys: &[&str]) -> Step {
        del_at(keys.iter().map(|key| target_named(key)).collect())
    }

    #[test]
    fn one_key_is_deleted_only_as_it_was_seen() {
        let (put, reply) = writes(after_get(del_of(&["a"]), one("v")));
        assert_eq!((reply, put.value), (Reply::Integer(1), None));
        assert!(matches!(put.basis, Basis::GotMetadata(head) if *head == one("v").into_metadata()));
    }

    #[test]
    fn keys_that_hold_nothing_are_not_written() {
        for absent in [Object::default(), object(&[(1, None, None)]), object(&[(1, Some("v"), Some(NOW_MS))])] {
            assert_eq!(replies(after_get(del_of(&["a"]), absent)), Reply::Integer(0));
        }
    }

    #[test]
    fn a_key_named_twice_is_one_key() {
        let arguments = arguments("b a b a");
        assert!(distinct(&arguments).eq([&arguments[0], &arguments[1]]));
    }

    #[test]
    fn several_keys_are_deleted_by_edits_and_only_live_ones_count() {
        let got = [seen(one("v")), seen(Object::default()), seen(one("w"))];
        let (puts, then) = asks_many(feed(del_of(&["a", "b", "c"]), got));
        let keys: Vec<&[u8]> = puts.iter().map(|put| put.key.user_key()).collect();
        assert_eq!(keys, [b"a", b"c"]);
        for operation in &puts {
            assert!(matches!(&operation.kind, OperationKind::Edit(edit) if edit.work.deletes()), "{operation:?}");
        }
        let written = || Outcome::Written(Context::new());
        assert_eq!(replies(then.run(smallvec![written(), written()], NOW_MS)), Reply::Integer(2));
    }

    #[test]
    fn a_key_that_cannot_be_read_stops_the_whole_command() {
        let short = Failure::ReadShort { answered: 1, needed: 2 };
        let step = feed(del_of(&["a", "b"]), [seen(one("v")), Outcome::Failed(short.clone())]);
        assert_eq!(replies(step), failure::reply_to_read(short));
    }

    #[test]
    fn a_delete_in_doubt_is_no_count() {
        let unsure = Failure::WriteUnsure { acknowledged: 1, needed: 2 };
        let step = feed(del_of(&["a", "b"]), [seen(one("v")), seen(one("v"))]);
        let answer = replies(feed(step, [Outcome::Written(Context::new()), Outcome::Failed(unsure)]));
        assert!(matches!(answer, Reply::Error(line) if line.starts_with("NOQUORUM ") && line.contains("1 of 2 keys")));
    }

    #[test]
    fn every_mention_of_a_live_key_counts_for_exists() {
        let outcomes: Outcomes = smallvec![seen(one("v")), seen(Object::default()), seen(one("v"))];
        assert_eq!(count_live(outcomes, NOW_MS), Reply::Integer(2));
    }

    #[test]
    fn types_are_string_or_none() {
        assert_eq!(name_type(smallvec![seen(one("v"))], NOW_MS), Reply::Simple("string"));
        assert_eq!(name_type(smallvec![seen(Object::default())], NOW_MS), Reply::Simple("none"));
    }
}
