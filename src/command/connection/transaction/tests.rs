use super::*;
use crate::command::arguments::target::test_support::{NOW_MS, error_line, object, one, session, target_named};
use crate::domain::object::Object;
use crate::dynamo::message::operation::Failure;

fn watched(key: &str, object: &Object) -> Watched {
    let key = target_named(key).key().clone();
    Watched { version: WatchVersion::of(&key, object, NOW_MS, Hlc(0)), key, index: 0, place: place(), r: None }
}

/// The stored database for index 0, assuming no swaps.
fn place() -> Place {
    Places::default().of(0)
}

fn refused(session: &Session) -> String {
    error_line(to_compare(session, |_| None).unwrap_err())
}

fn too_few() -> Outcome {
    Outcome::Failed(Failure::ReadShort { answered: 1, needed: 2 })
}

#[test]
fn exec_takes_the_watched_keys_and_unwatches_them() {
    let mut session = session(true);
    session.watches.add([watched("k", &one("v"))]);
    assert_eq!(refused(&session), "ERR EXEC without MULTI");
    assert_eq!(session.watches.len(), 1, "a later transaction still needs the watch");
    session.begin_transaction();
    assert_eq!(to_compare(&session, |_| None).unwrap().len(), 1);
    assert!(session.watches.is_empty());
    assert!(to_compare(&session, |_| None).unwrap().is_empty());
}

#[test]
fn a_refused_exec_runs_nothing_and_unwatches_all_keys() {
    let mut session = session(true);
    session.begin_transaction();
    let watch = |session: &Session| {
        session.watches.add([watched("k", &one("v"))]);
        session.watches.fail();
    };
    watch(&session);
    let moved = Reply::error("MOVED 1 a:1");
    assert_eq!(to_compare(&session, |_| Some(moved.clone())).unwrap_err(), moved, "the redirect comes first");
    assert!(session.watches.is_empty() && !session.watches.has_failed());
    watch(&session);
    let unsure = refused(&session);
    assert!(unsure.starts_with("EXECABORT Transaction discarded because a WATCH before it failed"), "{unsure}");
    assert!(session.watches.is_empty() && !session.watches.has_failed());
    session.transaction.as_mut().unwrap().mark_aborted();
    watch(&session);
    assert_eq!(refused(&session), "EXECABORT Transaction discarded because of previous errors.");
    assert!(session.watches.is_empty() && !session.watches.has_failed());
}

#[test]
fn unchanged_keys_let_the_queue_run() {
    let outcomes = vec![Outcome::Got(one("v")), Outcome::Got(Object::default())];
    let reply = verdict(vec![watched("k", &one("v")), watched("l", &Object::default())], outcomes, NOW_MS);
    assert_eq!(reply, GO);
}

#[test]
fn exec_returns_nil_if_any_watched_key_has_changed() {
    let touched = || Outcome::Got(object(&[(1, Some("v"), None), (2, Some("w"), None)]));
    let same = || Outcome::Got(one("v"));
    for outcomes in
        [vec![touched(), same()], vec![same(), touched()], vec![touched(), too_few()], vec![too_few(), touched()]]
    {
        let all = vec![watched("k", &one("v")), watched("l", &one("v"))];
        assert_eq!(verdict(all, outcomes, NOW_MS), Reply::NullArray);
    }
}

#[test]
fn a_key_that_cannot_be_read_discards_the_transaction() {
    let all = vec![watched("k", &one("v")), watched("l", &one("v"))];
    let line = error_line(verdict(all, vec![too_few(), Outcome::Got(one("v"))], NOW_MS));
    let expected = "EXECABORT Transaction discarded because a watched key could not be read: UNAVAILABLE ";
    assert!(line.starts_with(expected), "{line}");
}

#[test]
fn watch_records_the_index_and_r_and_fails_if_any_read_fails() {
    let look = |key| Operation { r: Some(3), ..target_named(key).operation(OperationKind::Get) };
    let version = |key: &StorageKey, object: &Object| WatchVersion::of(key, object, NOW_MS, Hlc(7));
    let read = marks(vec![look("k")], vec![Outcome::Got(one("v"))], (2, place()), NOW_MS, Hlc(7)).unwrap();
    let key = target_named("k").key().clone();
    assert_eq!((read[0].r, read[0].index, &read[0].version), (Some(3), 2, &version(&key, &one("v"))));
    let outcomes = vec![Outcome::Got(one("v")), too_few()];
    let line = error_line(marks(vec![look("k"), look("l")], outcomes, (0, place()), NOW_MS, Hlc(7)).unwrap_err());
    assert!(line.starts_with("UNAVAILABLE "), "{line}");
}
