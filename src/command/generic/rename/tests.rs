use super::*;
use crate::command::arguments::target::test_support::{
    NOW_MS, arguments, asks, asks_many, error_line, feed, object, one, replies, target_named, writes,
};
use crate::domain::object::Name;
use crate::dynamo::message::operation::{Failure, Put};

const REFUSED: Failure = Failure::NoReplicas { reachable: 1, needed: 2 };
const UNSURE: Failure = Failure::WriteUnsure { acknowledged: 1, needed: 2 };

fn transfer(moves: bool, replaces: bool) -> Transfer {
    Transfer { moves, replaces, missing: Reply::Null, done: Reply::Ok }
}

fn begun(transfer: Transfer, old: Object, new: Object) -> Step {
    feed(transfer.begin(target_named("old"), target_named("new")), [Outcome::Got(old), Outcome::Got(new)])
}

fn written(hlc: u64) -> Outcome {
    Outcome::Written(object(&[(hlc, None, None)]).context)
}

/// Expects a put, and continues with this outcome.
fn after_put(step: Step, outcome: Outcome) -> (Vec<u8>, Put, Step) {
    let (operation, then) = asks(step);
    let key = operation.key.user_key().to_vec();
    let OperationKind::Put(put) = operation.kind else { panic!("{:?}", operation.kind) };
    (key, put, then.run(smallvec![outcome], NOW_MS))
}

fn line(step: Step) -> String {
    error_line(replies(step))
}

#[test]
fn the_new_key_is_written_before_the_old_one_is_deleted() {
    let old = object(&[(1, Some("v"), Some(NOW_MS + 5))]);
    let (key, put, step) = after_put(begun(transfer(true, true), old.clone(), one("w")), written(7));
    assert_eq!((&key[..], put.value, put.expiry), (&b"new"[..], Some("v".into()), Some(NOW_MS + 5)));
    assert!(matches!(put.basis, Basis::Local));
    let (deletion, then) = asks(step);
    let OperationKind::Edit(edit) = deletion.kind else { panic!("{:?}", deletion.kind) };
    assert!(deletion.key.user_key() == b"old" && edit.work.deletes());
    assert!(!edit.seen.unwrap().is_touched(&deletion.key, &old, NOW_MS));
    assert_eq!(replies(then.run(smallvec![Outcome::from_replies(Vec::new())], NOW_MS)), Reply::Ok);
}

#[test]
fn only_live_siblings_are_copied_and_they_keep_their_order() {
    let five = object(&[
        (1, Some("a"), None),
        (2, None, None),
        (3, Some("gone"), Some(NOW_MS)),
        (4, Some("b"), Some(NOW_MS + 9)),
        (5, Some("c"), None),
    ]);
    let (_, first, step) = after_put(begun(transfer(false, true), five, Object::default()), written(7));
    assert_eq!(first.value, Some("a".into()));
    let (others, then) = asks_many(step);
    let beside: Vec<_> = others
        .iter()
        .map(|operation| match &operation.kind {
            OperationKind::Put(Put { value, expiry, basis: Basis::Nothing, .. }) => (value.clone().unwrap(), *expiry),
            kind => panic!("{kind:?}"),
        })
        .collect();
    assert_eq!(beside, [("b".into(), Some(NOW_MS + 9)), ("c".into(), None)]);
    assert_eq!(replies(then.run(smallvec![written(8), written(9)], NOW_MS)), Reply::Ok);
}

#[test]
fn a_missing_source_or_an_existing_destination_stops_the_transfer() {
    let deleted = object(&[(1, None, None)]);
    assert_eq!(replies(begun(transfer(true, true), deleted.clone(), one("w"))), Reply::Null);
    assert_eq!(replies(begun(transfer(true, false), one("v"), one("w"))), Reply::Integer(0));
    assert_eq!(writes(begun(transfer(false, false), one("v"), deleted)).1, Reply::Ok);
}

#[test]
fn renaming_a_key_to_itself_only_checks_that_it_exists() {
    let step = |replaces, old| feed(transfer(true, replaces).onto_itself(target_named("k")), [Outcome::Got(old)]);
    assert_eq!(replies(step(true, one("v"))), Reply::Ok);
    assert_eq!(replies(step(false, one("v"))), Reply::Integer(0));
    assert_eq!(replies(step(true, Object::default())), Reply::Null);
}

#[test]
fn an_error_says_how_far_the_transfer_got() {
    let begin = |old| begun(transfer(true, true), old, Object::default());
    let (_, _, step) = after_put(begin(one("v")), Outcome::Failed(REFUSED));
    assert!(line(step).starts_with("UNAVAILABLE "));
    let (_, _, step) = after_put(begin(one("v")), Outcome::Failed(UNSURE));
    assert!(line(step).starts_with("NOQUORUM the new key may have been written, and the old key is unchanged: "));

    let two = object(&[(1, Some("a"), None), (2, Some("b"), None)]);
    let (_, _, step) = after_put(begin(two), written(7));
    let stopped = line(feed(step, [Outcome::Failed(REFUSED)]));
    assert!(
        stopped.starts_with(
            "NOQUORUM the new key received only some of the values, and the old key is unchanged: UNAVAIL"
        )
    );

    for failure in [REFUSED, UNSURE] {
        let (_, _, step) = after_put(begin(one("v")), written(7));
        let step = feed(step, [Outcome::Failed(failure)]);
        assert!(line(step).starts_with("NOQUORUM the new key was written, but the old key may still exist: "));
    }

    let (_, _, step) = after_put(begin(one("v")), written(7));
    let step = feed(step, [Outcome::Raced]);
    assert!(line(step).starts_with("NOQUORUM the new key was written, but the old key still exists: "));
}

#[test]
fn copy_parses_its_db_and_replace_options() {
    let read = |text: &str| CopyOptions::read(&arguments(text), 3).map(|options| (options.database, options.replaces));
    assert_eq!(read("replace DB 5 db 6"), Ok((6, true)));
    assert_eq!(CopyOptions::read(&[], 3).map(|options| (options.database, options.replaces)), Ok((3, false)));
    assert_eq!(read("DB"), Err(syntax_error()));
    assert_eq!(read("DB 16"), Err(Reply::error("ERR DB index is out of range")));
    assert_eq!(read("REPLACE now"), Err(syntax_error()));
}

#[test]
fn a_large_collection_is_deleted_only_if_its_version_matches() {
    let mut long = object(&[(1, Some("value"), None); 300]);
    for (number, sibling) in long.siblings.iter_mut().enumerate() {
        sibling.name = Some(Name { kind: Kind::Hash, name: number.to_string().into() });
    }
    let carried = || [Outcome::from_replies(Vec::new())];
    let (deletion, _) = asks(feed(begun(transfer(true, true), long.clone(), one("w")), carried()));
    let OperationKind::Edit(edit) = deletion.kind else { panic!("{:?}", deletion.kind) };
    let (seen, mut later) = (edit.seen.unwrap(), long.clone());
    later.siblings.pop();
    assert!(edit.work.deletes());
    assert_eq!([&long, &later].map(|held| seen.is_touched(&deletion.key, held, NOW_MS)), [false, true]);
}
