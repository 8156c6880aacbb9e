//! The conditional writes and options that Redis 8 and Valkey have added. The tables also run against those servers.

use crate::harness::cluster::Cluster;
use crate::harness::reference::Reference;
use crate::harness::table::{Row, check};

const COMPARISONS: &[Row] = &[
    (r#"SET k 0 IFEQ """#, "nil"),
    ("DIGEST k", "nil"),
    ("SET k 0 IFNE 0 EX 500", "+OK"),
    ("DIGEST k", r#""1982e3a7bb241055""#),
    ("SET k 1 IFEQ 2 GET", r#""0""#),
    ("SET k 1 IFDEQ 1982E3A7BB241055 KEEPTTL", "+OK"),
    ("TTL k", "(:401..500)"),
    ("SET k 2 IFDNE 65cd25028f98f158", "nil"),
    ("SET k 2 IFDEQ abc", "-ERR must be exactly 16 hexadecimal characters"),
    ("SET k 2 NX IFEQ 1", "-ERR syntax error"),
    ("SET k 2 IFEQ 1 IFNE 2", "-ERR syntax error"),
    ("SET k 2 IFEQ", "-ERR syntax error"),
    ("INCR k", ":2"),
    ("SET k 0 IFEQ 2", "+OK"),
    ("DELEX k IFNE 0", ":0"),
    ("DELEX k IFEQ", "-ERR wrong number of arguments for 'delex' command"),
    ("DELEX k IF 0", "-ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE"),
    ("DELEX k IFDEQ 1982e3a7bb241055", ":1"),
    ("DELEX k IFNE 0", ":0"),
    ("RPUSH l a", ":1"),
    ("SET l 1 IFNE a", "-WRONGTYPE …"),
    ("DIGEST l", "-WRONGTYPE …"),
    ("DELEX l IFNE a", "-ERR Key should be of string type if conditions are specified"),
    ("DELEX l", ":1"),
    ("COMMAND GETKEYSANDFLAGS DELEX k", r#"[["k", [+RM, +delete]]]"#),
    ("COMMAND GETKEYSANDFLAGS SET k v IFEQ a", r#"[["k", [+RW, +update]]]"#),
];

const MSETEX: &[Row] = &[
    ("MSETEX 2 a 1 a 2 EX 500", ":1"),
    ("MSETEX 2 a 3 b 3 NX", ":0"),
    ("MSETEX 2 a 3 b 3 XX", ":0"),
    ("MGET a b", r#"["2", nil]"#),
    ("MSETEX 2 a 4 b 4 KEEPTTL", ":1"),
    ("TTL a", "(:401..500)"),
    ("TTL b", ":-1"),
    ("MSETEX 2 a 5 b 5 XX", ":1"),
    ("TTL a", ":-1"),
    ("MSETEX 1 a 6 PXAT 1", ":1"),
    ("MGET a b", r#"[nil, "5"]"#),
    ("MSETEX 0 a 1", "-ERR invalid numkeys value"),
    ("MSETEX 2 a 1", "-ERR wrong number of key-value pairs"),
    ("MSETEX 1 a 1 GET", "-ERR syntax error"),
    ("MSETEX 1 a 1 EX 0", "-ERR invalid expire time in 'msetex' command"),
    ("COMMAND GETKEYS MSETEX 2 a 1 b 2 NX", r#"["a", "b"]"#),
];

const INCREX: &[Row] = &[
    ("INCREX n UBOUND 0", "[:0, :0]"),
    ("EXISTS n", ":0"),
    ("INCREX n EX 500 ENX", "[:1, :1]"),
    ("INCREX n BYINT 5 EX 900 ENX", "[:6, :5]"),
    ("INCREX n BYINT 5 UBOUND 8 PERSIST", "[:6, :0]"),
    ("TTL n", "(:401..500)"),
    ("INCREX n BYINT 5 UBOUND 8 SATURATE PERSIST", "[:8, :2]"),
    ("TTL n", ":-1"),
    ("INCREX n LBOUND 20 SATURATE", "[:20, :12]"),
    ("INCREX n BYINT 9223372036854775807", "[:20, :0]"),
    ("INCREX n BYINT 9223372036854775807 SATURATE", "[:9223372036854775807, :9223372036854775787]"),
    ("INCREX n UBOUND -5 SATURATE", "-ERR applied increment would overflow"),
    ("INCREX n BYINT 0 PXAT 1", "[:9223372036854775807, :0]"),
    ("EXISTS n", ":0"),
    ("INCREX n LBOUND 2 UBOUND 1", "-ERR LBOUND can't be greater than UBOUND"),
    ("INCREX n UBOUND 1.5", "-ERR UBOUND is not an integer or out of range"),
    ("INCREX n ENX", "-ERR ENX flag requires an expiration"),
    ("INCREX n EX 5 EX 5", "-ERR syntax error"),
    ("INCREX n BYFLOAT inf", "-ERR BYFLOAT increment cannot be Infinity"),
    ("INCREX n BYFLOAT 2 UBOUND 1.5 SATURATE", r#"["1.5", "1.5"]"#),
    ("INCREX n", "-ERR value is not an integer or out of range"),
];

const INCREX_IN_RESP3: &[Row] = &[
    ("INCREX n BYFLOAT 1e15", "[,1000000000000000, ,1000000000000000]"),
    ("INCREX n BYFLOAT 0.1", "[,1000000000000000.0999755859375, ,0.0999755859375]"),
];

const OPTIONS: &[Row] = &[
    ("MSET a ab b c c aaa", "+OK"),
    ("BITOP DIFF d c a b", ":3"),
    ("BITFIELD d GET u24 0", "[:353]"),
    ("BITOP DIFF1 d b a c", ":3"),
    ("BITFIELD d GET u24 0", "[:25441]"),
    ("BITOP ANDOR d c a b", ":3"),
    ("BITFIELD d GET u24 0", "[:6381568]"),
    ("BITOP ONE d a b c", ":3"),
    ("BITFIELD d GET u24 0", "[:131937]"),
    ("BITOP DIFF d a", "-ERR BITOP DIFF must be called with at least two source keys."),
    ("SETBIT a 99999 1", ":0"),
    ("BITOP ONE d b a", ":12500"),
    ("BITPOS d 1 2", ":99999"),
    ("HSET h f 1 g 2", ":2"),
    ("HSCAN h 0 NOVALUES MATCH f", r#"["0", ["f"]]"#),
    ("SCAN 0 NOVALUES", "-ERR NOVALUES option can only be used in HSCAN"),
    ("ZADD z 5 m 7 n", ":2"),
    ("SADD s m", ":1"),
    ("ZUNION 2 z s AGGREGATE COUNT WITHSCORES", r#"["n", "1", "m", "2"]"#),
    ("ZINTER 2 z s WEIGHTS 2 3 AGGREGATE COUNT WITHSCORES", r#"["m", "5"]"#),
    (r#"EVAL "cjson.decode_array_with_array_mt(true) return cjson.encode(cjson.decode('[[],{}]'))" 0"#, r#""[[],{}]""#),
    (r#"EVAL "return {redis.REDIS_VERSION, redis.REDIS_VERSION_NUM}" 0"#, r#"["8.8.0", :526336]"#),
];

const VALKEY: &[Row] = &[
    ("SET k a", "+OK"),
    ("DELIFEQ k b", ":0"),
    ("DELIFEQ k a", ":1"),
    ("DELIFEQ k a", ":0"),
    ("ZADD z 1 m", ":1"),
    ("DELIFEQ z m", "-WRONGTYPE …"),
    ("ZSCAN z 0 NOSCORES", r#"["0", ["m"]]"#),
    ("SCAN 0 NOSCORES", "-ERR NOSCORES option can only be used in ZSCAN"),
    ("CLIENT CAPA redirect unknown", "+OK"),
    ("SCRIPT SHOW abc", "-NOSCRIPT No matching script."),
    (r#"EVAL "return 1" 0"#, ":1"),
    ("SCRIPT SHOW e0e1f9fabfc9d4800c877a703b823ac0578ff8db", r#""return 1""#),
];

#[test]
fn replies_match_redis() {
    Reference::Redis8.check_both(&[2], &[COMPARISONS, MSETEX, INCREX, OPTIONS]);
    Reference::Redis8.check_both(&[3], &[INCREX_IN_RESP3]);
}

#[test]
fn replies_match_valkey() {
    Reference::Valkey.check_both(&[2, 3], &[VALKEY]);
}

#[test]
fn conditions_and_options_work_on_large_values_through_every_node() {
    let cluster = Cluster::start(5, &[]);
    let large = "v".repeat(100_000);
    let fields: String = (0..1000).map(|number| format!(" field:{number} value")).collect();
    for node in 0..5 {
        let mut connection = cluster.connect(node);
        connection.done(&format!("SET large {large}"));
        check(&mut connection, &[(r#"SET large small IFEQ """#, "nil")]);
        let digest = connection.done("DIGEST large").text();
        assert_eq!(connection.done(&format!("SET large {large}! IFDEQ {digest}")).to_string(), "+OK");
        assert_eq!(connection.done(&format!("DELIFEQ large {large}!")).integer(), 1);

        connection.done(&format!("HSET hash{fields}"));
        let page = connection.done("HSCAN hash 0 NOVALUES COUNT 50");
        let names = page.items()[1].items();
        assert!(names.len() >= 50 && names.iter().all(|name| name.text().starts_with("field:")), "{page}");
        let replace = [("EXPIRE hash 500", ":1"), ("MSETEX 1 hash v XX KEEPTTL", ":1"), ("TTL hash", "(:401..500)")];
        check(&mut connection, &replace);
        check(&mut connection, &[("DELEX hash IFEQ v", ":1")]);
    }
}
