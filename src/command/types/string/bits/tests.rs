use super::*;
use crate::command::arguments::target::test_support::{
    NOW_MS, after_get, arguments, edits, feed, object, one, replies, target, target_named, writes,
};
use crate::dynamo::message::operation::Outcome;

const LIMIT: u64 = 512 << 20;

fn count(text: &str, old: Object) -> Reply {
    replies(after_get(bitcount_at(target(), arguments(text)[2..].to_vec()), old))
}

fn position(text: &str, old: Object) -> Reply {
    replies(after_get(or_reply(bitpos_at(target(), &arguments(text))), old))
}

#[test]
fn getbit_checks_its_offset() {
    let wrong_offset = Reply::error("ERR bit offset is not an integer or out of range");
    assert_eq!(replies(or_reply(getbit_at(target(), &arguments("getbit k x"), LIMIT))), wrong_offset);
    let step = or_reply(getbit_at(target(), &arguments("getbit k 4294967295"), LIMIT));
    assert_eq!(replies(after_get(step, one("a"))), Reply::Integer(0));
}

#[test]
fn bits_are_counted_in_bytes_or_in_bits() {
    for (text, bits) in [
        ("bitcount k", 26),
        ("bitcount k 0 0", 4),
        ("bitcount k 1 1 byte", 6),
        ("bitcount k 5 30 BIT", 17),
        ("bitcount k -2 -3 nonsense", 0),
    ] {
        assert_eq!(count(text, one("foobar")), Reply::Integer(bits), "{text}");
    }
    assert_eq!(count("bitcount k x y", Object::default()), Reply::Integer(0));
    assert_eq!(count("bitcount k 0", one("a")), syntax_error());
    assert_eq!(count("bitcount k 0 1 word", one("a")), syntax_error());
}

#[test]
fn bitpos_finds_a_clear_bit_after_the_string_only_in_an_open_range() {
    let full = || object(&[(1, Some("\u{7f}"), None)]);
    assert_eq!(position("bitpos k 0", full()), Reply::Integer(0));
    assert_eq!(position("bitpos k 0 0 -1 BIT", full()), Reply::Integer(0));
    assert_eq!(position("bitpos k 0 1 7 BIT", full()), Reply::Integer(-1));
    assert_eq!(position("bitpos k 1 0 0 BIT", full()), Reply::Integer(-1));
    assert_eq!(position("bitpos k 0 5", full()), Reply::Integer(-1));
    assert_eq!(position("bitpos k 0", Object::default()), Reply::Integer(0));
    assert_eq!(position("bitpos k 1 x", Object::default()), Reply::Integer(-1));
    let refused = replies(or_reply(bitpos_at(target(), &arguments("bitpos k 2"))));
    assert_eq!(refused, Reply::error("ERR The bit argument must be 1 or 0."));
    assert_eq!(position("bitpos k 0", one("")), Reply::Integer(-1));
}

#[test]
fn bitop_replaces_the_destination_and_clears_its_expiry() {
    let there = object(&[(1, Some("old"), Some(NOW_MS + 5))]);
    let step = |objects: Vec<Object>| {
        let targets = ["dest", "a", "b"].map(target_named).to_vec();
        feed(bitop_at(Join::Or, targets), objects.into_iter().map(Outcome::Got))
    };
    let (put, reply) = writes(step(vec![there.clone(), one("a"), one("bc")]));
    assert_eq!((put.value.unwrap(), put.expiry, reply), ("cc".into(), None, Reply::Integer(2)));
    assert!(matches!(put.basis, Basis::Local));
    let nothing = Object::default;
    for destination in [there, nothing()] {
        let (work, reply) = edits(step(vec![destination, nothing(), nothing()]));
        assert_eq!((work.deletes(), reply), (true, Reply::Integer(0)));
    }
}

#[test]
fn not_takes_one_source() {
    assert_eq!(Join::named(&arguments("bitop NAND d a")), Err(syntax_error()));
    let refused = Reply::error("ERR BITOP NOT must be called with a single source key.");
    assert_eq!(Join::named(&arguments("bitop not d a b")), Err(refused));
    assert_eq!(Join::named(&arguments("bitop not d a")), Ok(Join::Not));
}
