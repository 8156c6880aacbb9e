use super::*;
use crate::command::arguments::target::or_reply;
use crate::command::arguments::target::test_support::{
    NOW_MS, after_get, edits, error_line, object, one, replies, target, writes,
};
use crate::domain::collection::Write;
use crate::domain::object::Object;
use crate::dynamo::message::operation::OperationKind;

const LIMIT: u64 = 1000;

fn restore_of(arguments: &[&[u8]]) -> Step {
    let arguments: Vec<Bytes> = arguments.iter().map(|argument| Bytes::copy_from_slice(argument)).collect();
    or_reply(restore_at(target(), &arguments, NOW_MS, LIMIT))
}

fn dumped() -> Vec<u8> {
    payload::pack(b"v")
}

#[test]
fn without_replace_an_existing_key_is_reported_before_a_bad_payload() {
    let busy = Reply::error("BUSYKEY Target key name already exists.");
    assert_eq!(replies(after_get(restore_of(&[b"restore", b"k", b"-1", b"nonsense"]), one("w"))), busy);
    let deleted = object(&[(1, None, None)]);
    let (work, reply) = edits(after_get(restore_of(&[b"restore", b"k", b"5", &dumped()]), deleted));
    let Work::Write { writes, expiry, if_absent: true } = work else { panic!("{work:?}") };
    assert_eq!((expiry, reply), (Some(NOW_MS + 5), Reply::Ok));
    assert!(matches!(&writes[..], [Write::Replace(Held::String(value))] if value == "v"));
}

#[test]
fn with_replace_restore_is_a_blind_write() {
    let (put, _) = writes(restore_of(&[b"restore", b"k", b"0", &dumped(), b"replace"]));
    assert!(put.expiry.is_none() && matches!(put.basis, Basis::Local));
}

#[test]
fn an_expiry_in_the_past_leaves_no_key() {
    let past = [b"restore", &b"k"[..], b"1", &dumped(), b"absttl"];
    assert_eq!(replies(after_get(restore_of(&past), Object::default())), Reply::Ok);
    let replacing: Vec<&[u8]> = past.into_iter().chain([&b"replace"[..]]).collect();
    let (work, reply) = edits(restore_of(&replacing));
    assert_eq!((work.deletes(), reply), (true, Reply::Ok));
}

#[test]
fn invalid_payloads_and_ttls_change_nothing() {
    let refused = |arguments: &[&[u8]]| error_line(replies(after_get(restore_of(arguments), Object::default())));
    assert_eq!(refused(&[b"restore", b"k", b"-1", b""]), "ERR Invalid TTL value, must be >= 0");
    let footer = "ERR DUMP payload version or checksum are wrong";
    assert_eq!(refused(&[b"restore", b"k", b"0", b"nonsense"]), footer);
    let long = payload::pack(&[b'x'; LIMIT as usize + 1]);
    assert_eq!(refused(&[b"restore", b"k", b"0", &long]), "ERR Bad data format");
}

#[test]
fn invalid_options_issue_no_operations() {
    let refused = |arguments: &[&[u8]]| {
        let all: Vec<&[u8]> = [&b"restore"[..], b"k", b"0", b""].iter().chain(arguments).copied().collect();
        replies(restore_of(&all))
    };
    assert_eq!(refused(&[b"idletime"]), syntax_error());
    assert_eq!(refused(&[b"idletime", b"1", b"freq", b"1"]), syntax_error());
    assert_eq!(refused(&[b"freq", b"256"]), Reply::error("ERR Invalid FREQ value, must be >= 0 and <= 255"));
    assert_eq!(refused(&[b"idletime", b"-1"]), Reply::error("ERR Invalid IDLETIME value, must be >= 0"));
}

#[test]
fn restore_writes_the_dumped_value() {
    let step = restore_of(&[b"restore", b"k", b"0", &payload::pack(b"12345"), b"replace"]);
    let Step::Ask(operations, _) = step else { panic!("answered") };
    assert!(matches!(&operations[0].kind, OperationKind::Put(put) if put.value.as_deref() == Some(b"12345")));
}
