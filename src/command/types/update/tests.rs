use super::*;
use crate::command::arguments::target::test_support::{NOW_MS, arguments};
use crate::command::run::update::evaluate;
use crate::command::table::{Found, find};
use crate::domain::allowance::Refused;
use crate::domain::update::Update::{Delete, Expire, Keep};
use crate::domain::update::evaluate_all;
use crate::resp::reply::Reply::{Integer, Null};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

const EXPIRY: Option<u64> = Some(NOW_MS + 10_000);
const ABSENT: KeyState = KeyState { content: Content::Absent, expiry: None };
const COLLECTION: KeyState = KeyState { content: Content::Collection, expiry: None };

fn lasting(value: impl Into<Bytes>) -> KeyState {
    KeyState { content: Content::String(value.into()), expiry: None }
}

fn expiring(value: &'static str) -> KeyState {
    KeyState { expiry: EXPIRY, ..lasting(value) }
}

fn put(value: impl Into<Bytes>, expiry: Option<u64>) -> Update {
    Update::Put(value.into(), expiry)
}

fn request(text: &str) -> Request {
    Request { arguments: arguments(text), value_bytes_max: 20, ..Request::default() }
}

fn run(text: &str, state: &KeyState) -> Updated {
    let Found::Command(entry) = find(&arguments(text)) else { panic!("unknown command: {text}") };
    let (reply, update) = entry.command.update.unwrap()(&request(text), state, NOW_MS)?;
    let as_put = || evaluate_all(evaluate, &[request(text)], state.clone(), NOW_MS).unwrap().update;
    Ok((reply, if matches!(update, Update::Patch(_)) { as_put() } else { update }))
}

fn check(state: &KeyState, cases: &[(&str, Reply, Update)]) {
    for (text, reply, update) in cases {
        assert_eq!(run(text, state), Ok((reply.clone(), update.clone())), "{text} on {state:?}");
    }
}

#[test]
fn updates_of_an_absent_key() {
    check(
        &ABSENT,
        &[
            ("set k v nx", Reply::Ok, put("v", None)),
            ("set k v xx", Null, Keep),
            ("set k v get", Null, put("v", None)),
            ("set k v nx get", Null, put("v", None)),
            ("set k v GET NX nx", Null, put("v", None)),
            ("set k v get xx", Null, Keep),
            ("set k v keepttl", Reply::Ok, put("v", None)),
            ("set k v xx keepttl", Null, Keep),
            ("setnx k v", Integer(1), put("v", None)),
            ("getset k v", Null, put("v", None)),
            ("getdel k", Null, Keep),
            ("getex k", Null, Keep),
            ("getex k ex 0", Null, Keep),
            ("getex k ex abc", Null, Keep),
            ("getex k persist", Null, Keep),
            ("append k x", Integer(1), put("x", None)),
            ("setrange k 9 ", Integer(0), Keep),
            ("setbit k 15 1", Integer(0), put("\0\x01", None)),
            ("bitfield k OVERFLOW SAT SET u8 0 -1", Reply::Array(vec![Integer(0)]), put(vec![0xff], None)),
            ("incrbyfloat k 3", Reply::text("3"), put("3", None)),
            ("del k", Integer(0), Keep),
            ("expire k 10", Integer(0), Keep),
            ("persist k", Integer(0), Keep),
        ],
    );
}

#[test]
fn updates_of_a_string() {
    let old = || Reply::text("old");
    check(
        &expiring("old"),
        &[
            ("set k v nx", Null, Keep),
            ("set k v xx", Reply::Ok, put("v", None)),
            ("set k v get", old(), put("v", None)),
            ("set k v nx get", old(), Keep),
            ("set k v xx get", old(), put("v", None)),
            ("set k v keepttl", Reply::Ok, put("v", EXPIRY)),
            ("set k v xx keepttl get", old(), put("v", EXPIRY)),
            ("set k v xx px 9", Reply::Ok, put("v", Some(NOW_MS + 9))),
            ("set k v ex 10", Reply::Ok, put("v", EXPIRY)),
            ("set k v PX 7 px 8", Reply::Ok, put("v", Some(NOW_MS + 8))),
            ("set k v exat 1900000000", Reply::Ok, put("v", Some(1_900_000_000_000))),
            ("set k v pxat 1", Reply::Ok, put("v", Some(1))),
            ("setnx k v", Integer(0), Keep),
            ("getset k v", old(), put("v", None)),
            ("getdel k", old(), Delete),
            ("getex k", old(), Keep),
            ("getex k ex 10", old(), Expire(EXPIRY)),
            ("getex k px 10", old(), Expire(Some(NOW_MS + 10))),
            ("getex k exat 1900000000", old(), Expire(Some(1_900_000_000_000))),
            ("getex k persist", old(), Expire(None)),
            ("getex k pxat 1", old(), Delete),
            ("append k !", Integer(4), put("old!", EXPIRY)),
            ("append k 01234567890123456", Integer(20), put("old01234567890123456", EXPIRY)),
            ("setrange k 1 L", Integer(3), put("oLd", EXPIRY)),
            ("setrange k 19 x", Integer(20), put(format!("old{}x", "\0".repeat(16)), EXPIRY)),
            ("setrange k 9 ", Integer(3), Keep),
            ("setbit k 2 0", Integer(1), put("Old", EXPIRY)),
            ("setbit k 2 1", Integer(1), put("old", EXPIRY)),
            ("persist k", Integer(1), Expire(None)),
        ],
    );
    check(&lasting("old"), &[("getex k persist", old(), Keep)]);
    check(&expiring("10.5"), &[("incrbyfloat k 0.1", Reply::text("10.6"), put("10.6", EXPIRY))]);
}

#[test]
fn bitfield_runs_its_operations_in_order() {
    let text = "bitfield k SET u8 0 255 INCRBY u8 0 1 OVERFLOW SAT INCRBY i5 #2 100 GET i5 10 OVERFLOW FAIL SET u2 0 4";
    let replies = Reply::Array(vec![Integer(0), Integer(0), Integer(15), Integer(15), Null]);
    check(&expiring("\0"), &[(text, replies, put(vec![0, 0b0001_1110], EXPIRY))]);
}

#[test]
fn keys_of_any_type_are_deleted_expired_and_replaced() {
    for state in [lasting("v"), COLLECTION] {
        check(
            &state,
            &[
                ("del k", Integer(1), Delete),
                ("unlink k", Integer(1), Delete),
                ("expire k 10", Integer(1), Expire(EXPIRY)),
                ("pexpire k 10000", Integer(1), Expire(EXPIRY)),
                ("expireat k 1800000010", Integer(1), Expire(EXPIRY)),
                ("pexpireat k 9223372036854775807", Integer(1), Expire(Some(i64::MAX as u64))),
                ("expire k 0", Integer(1), Delete),
                ("expire k -1", Integer(1), Delete),
                ("expire k -9223372036854775 lt", Integer(1), Delete),
                ("persist k", Integer(0), Keep),
                ("set k w xx", Reply::Ok, put("w", None)),
            ],
        );
    }
}

#[test]
fn expire_compares_with_the_current_expiry() {
    for (options, sets_expiring, sets_lasting) in [
        ("20 nx", false, true),
        ("20 xx", true, false),
        ("20 gt", true, false),
        ("10 gt", false, false),
        ("5 GT", false, false),
        ("5 lt", true, true),
        ("10 lt", false, true),
        ("20 lt", false, true),
        ("5 xx lt", true, false),
        ("20 xx gt", true, false),
        ("20 nx nx", false, true),
    ] {
        for (state, is_set) in [(expiring("v"), sets_expiring), (lasting("v"), sets_lasting)] {
            let (reply, update) = run(&format!("expire k {options}"), &state).unwrap();
            assert_eq!((reply, update != Keep), (Integer(is_set.into()), is_set), "{options} on {state:?}");
        }
    }
}

#[test]
fn invalid_arguments_are_refused() {
    let (syntax, not_integer) = ("syntax error", "value is not an integer or out of range");
    let too_long = "string exceeds maximum allowed size (proto-max-bulk-len)";
    for (command, alternatives, error) in [
        ("set k v", "nx xx|xx nx|ex|ex 1 px 1|keepttl ex 1|px 1 keepttl|persist", syntax),
        ("set k v", "foo|ex 10 foo|get px|exat 1 ex 1|nx get xx", syntax),
        ("set k v", "ex abc|px 1.5|ex +1|px get", not_integer),
        ("set k v", "ex 0|px -1|ex 9223372036854775807 nx|get exat -1", "invalid expire time in 'set' command"),
        ("getex k", "keepttl|nx|persist ex 1|ex 1 persist|px|px 1 px|ex 1 px 1", syntax),
        ("getex k", "ex 0", "invalid expire time in 'getex' command"),
        ("append k", "01234567890123456789", too_long),
        ("setrange k", "20 x|9223372036854775807 x", too_long),
        ("setrange k", "-1 x", "offset is out of range"),
        ("setrange k", "one x", not_integer),
        ("setbit k", "-1 1|x 9|#1 1|160 1", "bit offset is not an integer or out of range"),
        ("setbit k", "0 2", "bit is not an integer or out of range"),
        ("incrbyfloat k", "abc|\t1", "value is not a valid float"),
        ("incrbyfloat k", "inf", "increment would produce NaN or Infinity"),
        ("expire k 10", "nx xx|gt nx|nx gt lt", "NX and XX, GT or LT options at the same time are not compatible"),
        ("expire k 10", "gt lt", "GT and LT options at the same time are not compatible"),
        ("expire k", "abc foo", "Unsupported option foo"),
        ("expire k", "abc", not_integer),
        (
            "expire k",
            "9223372036854775807|-9223372036854775807|9223372036854775",
            "invalid expire time in 'expire' command",
        ),
    ] {
        for text in alternatives.split('|').map(|rest| format!("{command} {rest}")) {
            assert_eq!(run(&text, &lasting("1")), Err(Reply::error(format!("ERR {error}"))), "{text}");
        }
    }
}

#[test]
fn values_of_the_wrong_type_are_refused() {
    for text in [
        "set k v get",
        "getset k v",
        "getdel k",
        "getex k",
        "append k v",
        "setrange k 0 ",
        "setbit k 0 1",
        "bitfield k SET u8 0 1",
        "incrbyfloat k 1",
    ] {
        assert_eq!(run(text, &COLLECTION), Err(Reply::error(WRONG_TYPE)), "{text}");
    }
    for value in ["abc", ""] {
        assert_eq!(run("incrbyfloat k 1", &lasting(value)), Err(Reply::error("ERR value is not a valid float")));
    }
}

#[test]
fn combined_updates_wait_for_memory() {
    let defer = |_: &Request, _: &KeyState, _| Err(Refused::Deferred.line().to_owned());
    assert!(evaluate_all(defer, &[request("append k v")], ABSENT, NOW_MS).is_none());
}

fn apply(state: KeyState, update: Update) -> KeyState {
    let next = match update {
        Keep => state,
        Update::Patch(parts) => {
            let mut value = string(&state).unwrap().unwrap_or_default().to_vec();
            for (offset, part) in parts {
                value.resize(value.len().max(offset + part.len()), 0);
                value.splice(offset..offset + part.len(), part);
            }
            KeyState { expiry: state.expiry, ..lasting(value) }
        }
        Update::Put(value, expiry) => KeyState { expiry, ..lasting(value) },
        Delete | Update::CreateAndDelete => ABSENT,
        Expire(expiry) => KeyState { expiry, ..state },
    };
    if next.expiry.is_some_and(|at| at <= NOW_MS) { ABSENT } else { next }
}

const COMMANDS: &[&str] = &[
    "set k 1 nx",
    "set k v xx px 5",
    "set k v get pxat 1",
    "set k 2 keepttl",
    "append k 0",
    "setbit k 21 1",
    "setrange k 1 ab",
    "bitfield k INCRBY u5 6 3 GET u8 4",
    "incrbyfloat k 1",
    "getdel k",
    "del k",
    "expire k 5",
    "expire k 20 gt",
    "expire k 0",
    "persist k",
    "getex k persist",
];

proptest! {
    #[test]
    fn combined_updates_equal_separate_ones(
        commands in vec(select(COMMANDS), 0..7),
        initial in select(vec![ABSENT, COLLECTION, lasting("1"), expiring("v")]),
    ) {
        let requests: Vec<Request> = commands.into_iter().map(request).collect();
        let (mut state, mut replies) = (initial.clone(), Vec::new());
        for request in &requests {
            let result = evaluate(request, &state, NOW_MS);
            state = apply(state, result.clone().map_or(Keep, |(_, update)| update));
            replies.push(result.map(|(reply, _)| reply));
        }
        let combined = evaluate_all(evaluate, &requests, initial.clone(), NOW_MS).unwrap();
        prop_assert_eq!((combined.replies, apply(initial, combined.update)), (replies, state));
    }

    #[test]
    fn setrange_changes_only_its_range(old in vec(1u8.., 0..9), offset in 0usize..12, patch in "[a-z]{1,4}") {
        let byte = |at: usize| at.checked_sub(offset).and_then(|at| patch.as_bytes().get(at)).or(old.get(at));
        let new: Vec<u8> = (0..old.len().max(offset + patch.len())).map(|at| *byte(at).unwrap_or(&0)).collect();
        let updated = run(&format!("setrange k {offset} {patch}"), &lasting(old));
        prop_assert_eq!(updated, Ok((Integer(new.len() as i64), put(new, None))));
    }
}
