use super::*;
use crate::command::arguments::target::test_support::{
    NOW_MS, arguments, asks, asks_many, error_line, feed, object, one, replies, target, target_named, writes,
};
use crate::command::failure;
use crate::domain::causality::Context;
use crate::dynamo::message::operation::{Failure, Outcome};

const UNSURE: Failure = Failure::WriteUnsure { acknowledged: 1, needed: 2 };

#[test]
fn plain_set_is_one_overwrite_and_reports_its_outcome() {
    let step = || write(target(), "v".into(), None);
    let (operation, then) = asks(step());
    assert!(operation.kind.overwrites() && matches!(then, Then::Plain(_)));
    assert_eq!(writes(step()).1, Reply::Ok);
    assert_eq!(replies(feed(step(), [Outcome::Failed(UNSURE)])), failure::reply(UNSURE));
    assert_eq!(replies(feed(step(), [Outcome::Raced])), failure::out_of_step());
    assert_eq!(replies(feed(step(), [])), failure::out_of_step());
}

#[test]
fn setex_and_psetex_are_blind_writes() {
    let step = |text: &str, form| or_reply(set_until(target(), &arguments(text), form, "setex", NOW_MS));
    for (form, expiry) in [(Form::Ex, NOW_MS + 7_000), (Form::Px, NOW_MS + 7)] {
        let (put, reply) = writes(step("setex k 7 v", form));
        assert_eq!((reply, put.value, put.expiry), (Reply::Ok, Some(Bytes::from("v")), Some(expiry)));
        assert!(matches!(put.basis, Basis::Local));
    }
    assert_eq!(replies(step("setex k 0 v", Form::Ex)), Reply::error("ERR invalid expire time in 'setex' command"));
    assert_eq!(replies(step("setex k v v", Form::Ex)), Reply::error("ERR value is not an integer or out of range"));
}

#[test]
fn mget_returns_all_values_or_fails() {
    let outcomes = || vec![Outcome::Got(one("a")), Outcome::Got(Object::default()), Outcome::Got(one("a"))];
    let answer = mget_answer(outcomes().into(), NOW_MS);
    assert_eq!(answer, Reply::Array(vec![Reply::text("a"), Reply::Null, Reply::text("a")]));
    let short = Failure::ReadShort { answered: 1, needed: 2 };
    let mut failing = outcomes();
    failing[1] = Outcome::Failed(short.clone());
    assert_eq!(mget_answer(failing.into(), NOW_MS), failure::reply_to_read(short));
}

#[test]
fn mset_returns_ok_only_if_every_key_is_acknowledged() {
    let written = || Outcome::Written(Context::new());
    assert_eq!(mset_answer(smallvec![written(), written()], NOW_MS), Reply::Ok);
    let line = error_line(mset_answer(smallvec![written(), Outcome::Failed(UNSURE)], NOW_MS));
    assert!(line.starts_with("NOQUORUM ") && line.contains("1 of 2 keys of this command were acknowledged"), "{line}");
}

#[test]
fn mset_writes_a_key_named_twice_once_with_its_last_value() {
    let arguments = arguments("a 1 b 2 a 3");
    let pairs: Vec<_> = last_values(&arguments).into_iter().collect();
    assert_eq!(pairs, [(&arguments[0], &arguments[5]), (&arguments[2], &arguments[3])]);
}

fn msetnx_of(pairs: &[(&str, &str)], got: impl IntoIterator<Item = Object>) -> Step {
    let pairs = pairs.iter().map(|(key, value)| (target_named(key), Bytes::copy_from_slice(value.as_bytes())));
    feed(read_and_set_all(pairs.collect(), Some(false), |_| None), got.into_iter().map(Outcome::Got))
}

#[test]
fn msetnx_writes_nothing_when_one_key_has_a_value() {
    let step = msetnx_of(&[("a", "1"), ("b", "2")], [Object::default(), one("v")]);
    assert_eq!(replies(step), Reply::Integer(0));
}

#[test]
fn msetnx_writes_all_keys_in_one_round() {
    let (puts, then) = asks_many(msetnx_of(&[("a", "1"), ("b", "2")], [Object::default(), object(&[(1, None, None)])]));
    assert_eq!(puts.iter().map(|put| put.key.user_key()).collect::<Vec<_>>(), [b"a", b"b"]);
    assert!(puts.iter().all(|put| put.kind.overwrites()));
    let written = || Outcome::Written(Context::new());
    assert_eq!(replies(then.run(smallvec![written(), written()], NOW_MS)), Reply::Integer(1));
}

#[test]
fn msetnx_reports_failed_writes() {
    assert_eq!(writes(msetnx_of(&[("a", "1")], [Object::default()])).1, Reply::Integer(1));
    let refused = Failure::NoReplicas { reachable: 1, needed: 2 };
    let step = msetnx_of(&[("a", "1")], [Object::default()]);
    let expected = failure::reply_to_many(std::slice::from_ref(&refused), 0, 1).unwrap();
    assert_eq!(replies(feed(step, [Outcome::Failed(refused.clone())])), expected);
    let step = msetnx_of(&[("a", "1"), ("b", "2")], [Object::default(), Object::default()]);
    let step = feed(step, [Outcome::Written(Context::new()), Outcome::Failed(refused)]);
    let line = error_line(replies(step));
    assert!(line.starts_with("NOQUORUM ") && line.contains("1 of 2 keys of this command were acknowledged"), "{line}");
}
