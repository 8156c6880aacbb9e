//! Tests that commands behave the same on small and large collections, with three members or thousands. This holds
//! through any node, including one that stores no copy and queries a single home node.

use crate::harness::cluster::Cluster;
use crate::harness::resp::{Connection, Value};

const WRONG_TYPE: &str = "-WRONGTYPE Operation against a key holding the wrong kind of value";

/// The member counts to test: one for a small record, one for an indexed record, and one above the size at which values
/// move to blob files.
const LENGTHS: [usize; 3] = [3, 400, 2_500];

/// A collection type, with commands that fill it, count it and add a member, and one command for another type.
struct Type {
    name: &'static str,
    fill: &'static str,
    member: fn(usize) -> Vec<String>,
    count: &'static str,
    add: &'static str,
    foreign: &'static str,
    encodings: [&'static str; 3],
}

fn name(number: usize) -> String {
    format!("{number:04}-a-member-that-takes-some-room")
}

const TYPES: [Type; 4] = [
    Type {
        name: "hash",
        fill: "HSET",
        member: |number| vec![name(number), "v".to_owned()],
        count: "HLEN",
        add: "HSET $key new v",
        foreign: "SADD $key x",
        encodings: ["listpack", "listpack", "hashtable"],
    },
    Type {
        name: "set",
        fill: "SADD",
        member: |number| vec![name(number)],
        count: "SCARD",
        add: "SADD $key new",
        foreign: "LPUSH $key x",
        encodings: ["listpack", "hashtable", "hashtable"],
    },
    Type {
        name: "zset",
        fill: "ZADD",
        member: |number| vec![number.to_string(), name(number)],
        count: "ZCARD",
        add: "ZADD $key 1 new",
        foreign: "HSET $key x y",
        encodings: ["listpack", "skiplist", "skiplist"],
    },
    Type {
        name: "list",
        fill: "RPUSH",
        member: |number| vec![name(number)],
        count: "LLEN",
        add: "RPUSH $key new",
        foreign: "ZADD $key 1 x",
        encodings: ["listpack", "quicklist", "quicklist"],
    },
];

/// Checks generic and wrong-type commands on a collection of `length` members. The final check adds one member.
fn check(connection: &mut Connection, other: &mut Connection, kind: &Type, key: &str, length: usize, encoding: &str) {
    let mut expect = |line: &str, expected: &str| {
        let line = line.replace("$key", key);
        let reply = connection.run(&line);
        assert_eq!(reply.to_string(), expected, "{line} of a {} of {length}", kind.name);
    };
    let count = |key: &str| format!("{} {key}", kind.count);
    let (length, longer) = (format!(":{length}"), format!(":{}", length + 1));
    for line in [
        "GET $key",
        "INCR $key",
        "APPEND $key x",
        "GETRANGE $key 0 1",
        "GETSET $key x",
        "SETBIT $key 1 1",
        "PFADD $key x",
        "DYN.GET $key",
        kind.foreign,
    ] {
        let line = line.replace("$key", key);
        let reply = other.run(&line).to_string();
        assert!(reply.starts_with("-WRONGTYPE "), "{line} of a {} of {length}: {reply}", kind.name);
    }
    expect("MGET $key", "[nil]");
    expect("TYPE $key", &format!("+{}", kind.name));
    expect("OBJECT ENCODING $key", &format!("\"{encoding}\""));
    expect("EXISTS $key $key", ":2");
    expect("SETNX $key x", ":0");
    expect("SET $key x NX", "nil");
    expect("SET $key x XX GET", WRONG_TYPE);
    expect("TTL $key", ":-1");
    expect("EXPIRE $key 1000", ":1");
    expect("PERSIST $key", ":1");
    expect(&count("$key"), &length);
    expect("DEL {$key}copy {$key}moved", ":0");
    expect("COPY $key {$key}copy", ":1");
    expect(&count("{$key}copy"), &length);
    expect("RENAME {$key}copy {$key}moved", "+OK");
    expect("EXISTS {$key}copy", ":0");
    expect(&count("{$key}moved"), &length);
    expect("RENAMENX {$key}moved $key", ":0");
    expect("MOVE {$key}moved 3", ":1");
    expect("EXISTS {$key}moved", ":0");
    expect("SELECT 3", "+OK");
    expect(&count("{$key}moved"), &length);
    expect("DEL {$key}moved", ":1");
    expect("SELECT 0", "+OK");
    let usage = connection.run(&format!("MEMORY USAGE {key}")).integer();
    assert!(usage > 40 * length[1..].parse::<i64>().expect("a number"), "{key} takes {usage} bytes");
    let Value::Bulk(dumped) = connection.run(&format!("DUMP {key}")) else { panic!("DUMP {key} gives bytes") };
    let restored = format!("{{{key}}}restored");
    assert_eq!(connection.ask(&[b"RESTORE", restored.as_bytes(), b"0", &dumped]).to_string(), "+OK");
    assert_eq!(connection.run(&count(&restored)).to_string(), length);
    assert_eq!(connection.run(&format!("UNLINK {restored}")).to_string(), ":1");
    // Watch the key twice: first it is unchanged, and then another client changes it.
    for is_touched in [false, true] {
        connection.done(&format!("WATCH {key}"));
        connection.done("MULTI");
        connection.done(&count(key));
        if is_touched {
            other.done(&kind.add.replace("$key", key));
        }
        let expected = if is_touched { "nil".to_owned() } else { format!("[{length}]") };
        assert_eq!(connection.run("EXEC").to_string(), expected, "{key} is watched");
    }
    assert_eq!(connection.run(&count(key)).to_string(), longer);
}

#[test]
fn commands_behave_the_same_on_small_and_large_collections() {
    let cluster = Cluster::start(4, &[("storage-engine", "memory")]);
    for kind in &TYPES {
        for (length, encoding) in LENGTHS.into_iter().zip(kind.encodings) {
            let key = format!("{}{length}", kind.name);
            let homes = cluster.homes(0, 0, &key);
            let stranger = (0..4).find(|at| !homes.contains(at)).expect("three of four are homes");
            for (at, quorum) in
                [(homes[0], "DYN.QUORUM R 2"), (homes[2], "DYN.QUORUM R 2"), (stranger, "DYN.QUORUM R 1 W 3")]
            {
                let mut connection = cluster.connect(at);
                connection.done(quorum);
                let request: Vec<String> =
                    [kind.fill, &key].map(str::to_owned).into_iter().chain((0..length).flat_map(kind.member)).collect();
                assert_eq!(connection.ask(&request).integer(), length as i64);
                let mut other = cluster.connect(homes[1]);
                other.done("DYN.QUORUM W 3");
                check(&mut connection, &mut other, kind, &key, length, encoding);
                assert_eq!(connection.run(&format!("DEL {key}")).integer(), 1, "{key} through {at}");
                let left: Vec<i64> =
                    (0..4).map(|at| cluster.connect(at).run(&format!("EXISTS {key}")).integer()).collect();
                assert_eq!(left, [0; 4]);
            }
        }
    }
}
