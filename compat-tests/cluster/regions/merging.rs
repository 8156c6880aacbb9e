//! The table "What merges" in docs/consistency.md: two regions write each key during a cut, and read it afterwards.

use crate::harness::cluster::VIEW_SECONDS;
use crate::harness::regions::World;
use crate::harness::resp::{Connection, Value};
use crate::harness::wait;

/// The commands before the cut, in the first region, later in the second, and after the cut; and the replies to the last
/// ones. `@` stands for the case's key, and a semicolon separates the commands of a pipeline.
type Case = [&'static str; 5];

const COUNTS: &[Case] = &[
    ["", "INCRBY @ 2", "DECRBY @ 5", "GET @", "-3"],
    ["SET @ 10", "INCRBY @ 2", "INCR @", "GET @", "13"],
    ["", "INCRBYFLOAT @ 0.1", "INCRBYFLOAT @ 0.2", "GET @; STRLEN @; INCRBYFLOAT @ 0.7; INCR @", "0.3 3 1 2"],
    ["SET @ 10", "INCRBYFLOAT @ 0.5; EXPIRE @ 900", "INCR @; INCRBYFLOAT @ 0.25", "GET @; PERSIST @", "11.75 1"],
    ["SET @ 5.0e3", "INCRBYFLOAT @ 0.5", "INCRBYFLOAT @ -2", "GET @; APPEND @ x; GET @", "4998.5 7 4998.5x"],
    ["", "HINCRBYFLOAT @ f 0.5", "HINCRBY @ f 2", "HGETALL @", "f 2.5"],
    ["HSET @ f 1.5", "HINCRBYFLOAT @ f 0.5", "HINCRBYFLOAT @ f 0.25", "HGET @ f", "2.25"],
    ["ZADD @ 1 a 2 b", "ZINCRBY @ 0.75 a", "ZADD @ INCR 0.5 a", "ZRANGE @ 0 -1 WITHSCORES", "b 2 a 2.25"],
    ["HSET @ f 1 PADDING", "HINCRBYFLOAT @ f 0.5", "HINCRBYFLOAT @ f 0.25", "HGET @ f", "1.75"],
    ["ZADD @ -1.5 a PADDING", "ZINCRBY @ -0.25 a", "ZINCRBY @ -1 a", "ZRANGEBYSCORE @ -2.75 -2.75", "a"],
    ["", "PFADD @ a b", "PFADD @ b c", "PFCOUNT @; STRLEN @; PFADD @ a; PFADD @ d; PFCOUNT @", "3 27 0 1 4"],
    ["PFADD @ a; PFADD @s b c", "PFMERGE @ @s", "PFADD @ d", "PFCOUNT @", "4"],
];

const OTHER_WRITES: &[Case] = &[
    ["SET @ a", "APPEND @ b", "APPEND @ c", "GET @", "ac"],
    ["", "SETBIT @ 1 1", "SETBIT @ 2 1", "GETBIT @ 1; GETBIT @ 2", "0 1"],
    ["", "HSET @ a 1 b 1", "HSET @ b 2 c 2", "HMGET @ a b c", "1 2 2"],
    ["SADD @ 1 2", "SADD @ 3", "SREM @ 1; SADD @ 4", "SMEMBERS @", "2 3 4"],
    ["SADD @ 1", "SADD @ 2", "DEL @", "SMEMBERS @", "2"],
    ["RPUSH @ a b", "LPOP @; RPUSH @ c", "LPOP @; RPUSH @ d", "LRANGE @ 0 -1", "b c d"],
    ["RPUSH @ a", "LSET @ 0 b", "LSET @ 0 c", "LRANGE @ 0 -1", "c"],
    ["JSON.SET @ $ [0,0]", "JSON.NUMINCRBY @ $[0] 1", "JSON.SET @ $[1] 2", "JSON.GET @", "[0,2]"],
    ["", "BF.ADD @ a", "BF.ADD @ b", "BF.MEXISTS @ a b", "1 1"],
    ["", "HSET @ f 1", "RPUSH @ a", "TYPE @", "list"],
    ["PFADD @ a", "PFADD @ b", "DEL @", "PFCOUNT @", "2"],
    ["PFADD @ a", "EXPIREAT @ 9000000000", "PFADD @ b", "EXPIRETIME @; PFCOUNT @", "9000000000 2"],
    ["PFADD @ a; EXPIRE @ 900", "PERSIST @", "PFADD @ b", "TTL @", "-1"],
    ["SET @ a", "EXPIREAT @ 9000000000", "EXPIREAT @ 8000000000", "EXPIRETIME @", "8000000000"],
    ["", "SET @ older", "SET @ newer PX 1", "GET @", "older"],
    ["", "INCRBY @ 2", "INCR @; PEXPIRE @ 1", "GET @", "2"],
];

/// Increments beside a write that replaces their number, with the replies in a regional database and then those in a
/// local one.
const REPLACED_COUNTS: &[(Case, &str)] = &[
    (["", "SET @ 100; DECR @", "SET @ 100; DECRBY @ 2", "GET @; DECR @", "98 97"], "97 96"),
    (["", "INCRBY @ 1000", "SET @ 0", "GET @; INCR @", "0 1"], "1000 1001"),
    (["", "SET @ 100", "INCR @", "GET @; INCR @", "1 2"], "101 102"),
    (["INCRBY @ 1000; DYN.SET @ 0", "", "", "GET @; INCR @", "0 1"], "0 1"),
    (["", "HSET @ f 0; HINCRBY @ f 2", "HSET @ f 0", "HGETALL @; HINCRBY @ f 1", "f 0 1"], "f 2 3"),
    (["", "SET @ 1; INCR @", "SET @ 7", "GET @", "7"], "8"),
    (["", "ZADD @ 0 a 5 b; ZINCRBY @ 2 a", "ZADD @ 0 a; ZINCRBY @ 1 a", "ZMSCORE @ a b", "1 5"], "3 5"),
    (["SET @ 1", "DEL @", "INCR @; INCRBYFLOAT @ 0.5", "INCRBYFLOAT @ 0", "0"], "1.5"),
    (["SET @ 1", "SET @ 1", "INCR @", "GET @", "1"], "2"),
    (["INCRBY @ 5", "SET @ text", "INCR @", "GET @", "text"], "text"),
    (["INCRBY @ 5; EXPIREAT @ 9000000000", "GETDEL @", "INCR @", "EXPIRETIME @; INCR @", "-2 1"], "9000000000 2"),
    (["HSET @ user ann; HINCRBY @ f 5", "DEL @", "HINCRBY @ f 1", "HGETALL @", ""], "f 1"),
    (["HSET @ PADDING; HINCRBY @ f 5", "DEL @", "HINCRBY @ f 1", "HGETALL @", ""], "f 1"),
    (["ZADD @ PADDING; ZINCRBY @ 500 a", "ZREM @ a", "ZINCRBY @ 200 a", "ZRANGEBYSCORE @ 200 200", ""], "a"),
];

/// The script of the `limits` library.
const LIMITS: &str = "EVAL \"local n = redis.call('incrby', KEYS[1], 2) \
                      if n == 2 then redis.call('expire', KEYS[1], 900) end return n\" 1 @";
/// The script of rate-limiter-flexible.
const FLEXIBLE: &str = "EVAL \"redis.call('set', KEYS[1], 0, 'EX', 900, 'NX') \
                        return {redis.call('incrby', KEYS[1], 2), redis.call('pttl', KEYS[1])}\" 1 @";

const TWO_FIELDS: &str = "MULTI; HSETNX @ shared 5; HSET @ own 5; HINCRBY @ shared 1; HINCRBY @ own 1; EXEC";

const fn in_both(before: &'static str, writes: &'static str, reads: &'static str, replies: &'static str) -> Case {
    [before, writes, writes, reads, replies]
}

const TRANSACTIONS: &[Case] = &[
    in_both("", LIMITS, "GET @; PERSIST @", "4 1"),
    in_both("", FLEXIBLE, "GET @; PERSIST @", "4 1"),
    in_both("SET @ 10", FLEXIBLE, "GET @", "14"),
    in_both("SET @ 10 PX 1", FLEXIBLE, "GET @", "4"),
    ["", LIMITS, FLEXIBLE, "GET @", "4"],
    ["", FLEXIBLE, "SET @ 0", "GET @", "2"],
    ["", FLEXIBLE, "MULTI; SET @ 0; INCR @; EXEC", "GET @", "3"],
    in_both("", "SETNX @ 100; DECR @", "GET @", "98"),
    in_both("", "HSETEX @ FNX FIELDS 1 f 5; HINCRBY @ f 1", "HGET @ f", "7"),
    in_both("", TWO_FIELDS, "HMGET @ shared own", "7 7"),
    in_both("HSET @ PADDING", TWO_FIELDS, "HMGET @ shared own", "7 7"),
    in_both("", "MULTI; INCRBY @ 2; EXPIRE @ 900; EXEC; INCR @", "GET @", "6"),
    in_both("", "SET @ 0 NX EX 900; INCRBY @ 2", "GET @", "4"),
    in_both("", "MULTI; SET @ 0 NX; INCRBYFLOAT @ 0.25; EXPIRE @ 900; EXEC", "GET @; PERSIST @", "0.5 1"),
    in_both("", "INCREX @ BYINT 2 UBOUND 3 EX 900 ENX", "GET @; PERSIST @", "4 1"),
    in_both("HSET @ f 1", "MULTI; HINCRBY @ f 1; HINCRBYFLOAT @ f 0.25; EXEC", "HGET @ f", "3.5"),
    in_both("ZADD @ 1 a", "EVAL \"return redis.call('zincrby', KEYS[1], 0.25, 'a')\" 1 @", "ZSCORE @ a", "1.5"),
    in_both("ZADD @ 1 a PADDING", "MULTI; ZINCRBY @ 1 a; ZINCRBY @ 0.25 a; EXEC", "ZSCORE @ a", "3.5"),
    ["PFADD @s a", "MULTI; PFMERGE @ @s; EXEC", "MULTI; PFADD @ b; EXEC", "PFCOUNT @", "2"],
];

fn flat(reply: &Value) -> String {
    match reply {
        Value::Array(items) => items.iter().map(flat).collect::<Vec<_>>().join(" "),
        Value::Integer(number) => number.to_string(),
        other => other.text(),
    }
}

fn run(connection: &mut Connection, commands: &str, key: &str) -> String {
    // These members make a collection large enough to be stored in pages.
    let padding: Vec<String> = (0..100).map(|number| format!("{number} {number:0>100}")).collect();
    let commands = commands.replace('@', key).replace("PADDING", &padding.join(" "));
    let lines: Vec<&str> = commands.split_terminator("; ").collect();
    connection.send_lines(&lines);
    let replies = Value::Array(lines.iter().map(|_| connection.receive().unwrap()).collect());
    assert!(!replies.items().iter().any(Value::is_error), "{commands}: {replies}");
    flat(&replies)
}

fn merges_after_a_cut(kind: &str, cases: &[Case]) {
    let world = World::start(&[3, 2], |_| {});
    world.cluster.set_policy(0, 0, &format!("KIND {kind}"));
    let [mut eu, mut us] = [0, 3].map(|node| world.cluster.connect(node));
    let write = |connection: &mut Connection, column: usize| {
        cases.iter().enumerate().for_each(|(at, case)| drop(run(connection, case[column], &format!("k{at}"))));
    };
    write(&mut eu, 0);
    world.converge();
    world.set_cut(1, true);
    wait::until("every node has noticed the cut", VIEW_SECONDS, || {
        world.nodes().into_iter().all(|node| {
            let regions = world.cluster.connect(node).done("DYN.REGIONS");
            regions.items().iter().any(|region| region.field("reachable").integer() == 0)
        })
    });
    write(&mut eu, 1);
    write(&mut us, 2);
    world.set_cut(1, false);
    world.converge();
    let mut wrong = Vec::new();
    for (at, case @ [.., reads, expected]) in cases.iter().enumerate() {
        // One region reads the key, and the other a copy from its own dump.
        let (key, copy) = (format!("k{at}"), format!("copy{at}"));
        if let Value::Bulk(dump) = eu.done(&format!("DUMP {key}")) {
            let deadline = eu.done(&format!("PEXPIRETIME {key}")).integer().max(0).to_string();
            let restore: [&[u8]; 5] = [b"RESTORE", copy.as_bytes(), deadline.as_bytes(), &dump, b"ABSTTL"];
            assert_eq!(eu.ask(&restore).text(), "OK");
        }
        let found = [run(&mut us, reads, &key), run(&mut eu, reads, &copy)];
        if found.iter().any(|replies| replies.as_str() != *expected) {
            wrong.push(format!("{case:?}: {found:?}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn plain_commands_merge_as_the_manual_says() {
    let replaced = Vec::from_iter(REPLACED_COUNTS.iter().map(|(case, _)| *case));
    merges_after_a_cut("regional", &[COUNTS, OTHER_WRITES, &replaced].concat());
}

#[test]
fn the_transactions_of_a_local_database_merge_too() {
    let replaced =
        Vec::from_iter(REPLACED_COUNTS.iter().map(|&([a, b, c, reads, _], replies)| [a, b, c, reads, replies]));
    merges_after_a_cut("local", &[COUNTS, OTHER_WRITES, TRANSACTIONS, &replaced].concat());
}
