//! Tests hashes, sets, sorted sets and lists on several nodes: concurrent writes on two nodes, writes while a node is
//! down, and the resulting state.

use crate::harness::cluster::Cluster;
use crate::harness::resp::{Connection, Value};
use crate::harness::wait;

/// The bulk strings of an array, sorted.
fn sorted(reply: &Value) -> Vec<String> {
    let mut texts: Vec<String> = reply.items().iter().map(Value::text).collect();
    texts.sort();
    texts
}

fn connect_with_quorum_one(cluster: &Cluster, at: usize) -> Connection {
    let mut connection = cluster.connect(at);
    connection.done("DYN.QUORUM R 1 W 1");
    connection
}

/// Waits until `line` returns `wanted` from every node's own copy.
fn until_all(cluster: &Cluster, line: &str, wanted: &[&str]) {
    for at in 0..cluster.nodes.len() {
        wait::until(&format!("node {at} answers {line} with {wanted:?}"), 30, || {
            let reply = connect_with_quorum_one(cluster, at).run(line);
            !reply.is_error() && sorted(&reply) == wanted
        });
    }
}

#[test]
fn every_node_serves_every_collection_type() {
    let cluster = Cluster::start(3, &[]);
    let [mut a, mut b, mut c] = [0, 1, 2].map(|at| cluster.connect(at));
    assert_eq!(a.run("HSET user name Ada age 36").integer(), 2);
    assert_eq!(b.run("HGET user name").text(), "Ada");
    assert_eq!(c.run("HINCRBY user age 1").integer(), 37);
    assert_eq!(sorted(&a.run("HGETALL user")), ["37", "Ada", "age", "name"]);
    assert_eq!(b.run("HDEL user age").integer(), 1);
    assert_eq!(c.run("HLEN user").integer(), 1);
    assert_eq!(a.run("SADD tags a b c").integer(), 3);
    assert_eq!(b.run("SREM tags b").integer(), 1);
    assert_eq!(sorted(&c.run("SMEMBERS tags")), ["a", "c"]);
    assert_eq!(a.run("ZADD board 3 x 1 y 2 z").integer(), 3);
    assert_eq!(b.run("ZRANGE board 0 -1").to_string(), "[\"y\", \"z\", \"x\"]");
    assert_eq!(c.run("RPUSH queue 1 2 3").integer(), 3);
    assert_eq!(a.run("LPUSH queue 0").integer(), 4);
    assert_eq!(b.run("LRANGE queue 0 -1").to_string(), "[\"0\", \"1\", \"2\", \"3\"]");
    assert_eq!(c.run("LPOP queue").text(), "0");
    for (key, kind) in [("user", "hash"), ("tags", "set"), ("board", "zset"), ("queue", "list")] {
        assert_eq!(b.run(&format!("TYPE {key}")).text(), kind);
        assert_eq!(
            c.run(&format!("GET {key}")).error(),
            "WRONGTYPE Operation against a key holding the wrong kind of value"
        );
        assert_eq!(a.run(&format!("SCAN 0 COUNT 100 TYPE {kind}")).items()[1].to_string(), format!("[\"{key}\"]"));
    }
    assert_eq!(a.run("DBSIZE").integer(), 4);
    assert_eq!(a.run("DEL user tags board queue").integer(), 4);
    assert_eq!(b.run("EXISTS user tags board queue").integer(), 0);
}

/// Writes to different members on both sides of a network partition all survive. Writes to the same field become
/// siblings.
#[test]
fn members_written_on_both_sides_of_a_partition_are_merged() {
    let Some(cluster) = Cluster::start_in_namespaces(3, &[]) else { return };
    let network = cluster.network.as_ref().expect("the cluster has a simulated network");
    cluster.set_policy(0, 0, "BEST-EFFORT yes");
    cluster.connect(0).done("HSET h both 0 gone 0 count 5");
    network.cut(&[0], &[1, 2]);
    let (mut left, mut right) = (connect_with_quorum_one(&cluster, 0), connect_with_quorum_one(&cluster, 1));
    left.done("HSET h left 1 both l");
    right.done("HSET h right 1 both r");
    assert_eq!(left.run("HDEL h gone").integer(), 1);
    left.done("HINCRBY h count 10");
    right.done("HINCRBY h count 100");
    left.done("RPUSH l a");
    right.done("RPUSH l b");
    network.heal(&[0], &[1, 2]);
    until_all(&cluster, "HKEYS h", &["both", "count", "left", "right"]);
    until_all(&cluster, "LRANGE l 0 -1", &["a", "b"]);
    let order = cluster.connect(0).run("LRANGE l 0 -1").to_string();
    for at in 0..3 {
        let mut connection = cluster.connect(at);
        assert_eq!(connection.run("HGET h count").text(), "115", "node {at}");
        assert_eq!(connection.run("HGET h both").text(), "r", "node {at} shows the later one");
        assert_eq!(connection.run("LRANGE l 0 -1").to_string(), order, "node {at}");
    }
    let mut connection = cluster.connect(2);
    let siblings = connection.run("DYN.GET h FIELD both");
    crate::harness::wait::until("this node's own copy has both values", 10, || {
        connection.run("DYN.GET h FIELD both LOCAL").items()[1] == siblings.items()[1]
    });
    let [context, values] = siblings.items() else { panic!("{siblings}") };
    assert_eq!(sorted(values), ["l", "r"]);
    connection.ask(&["DYN.SET", "h", "FIELD", "both", "settled", "CONTEXT", &context.text(), "W", "3"]);
    for at in 0..3 {
        let siblings = cluster.connect(at).run("DYN.GET h FIELD both");
        assert_eq!(sorted(&siblings.items()[1]), ["settled"], "node {at}");
    }
    assert_eq!(connection.run("HLEN h").integer(), 4, "the other fields are unchanged");
}

/// One member of a large collection is written on both sides of a network partition. Every node returns both values,
/// and a write with their context resolves them without affecting other members.
#[test]
fn siblings_in_large_collections_can_be_read_and_resolved() {
    let Some(cluster) = Cluster::start_in_namespaces(3, &[]) else { return };
    let network = cluster.network.as_ref().expect("the cluster has a simulated network");
    let filler = "x".repeat(40);
    let names = (0..400).map(|number| format!("{number}-{filler}"));
    let (mut hash, mut board, mut set): (Vec<String>, Vec<String>, Vec<String>) = Default::default();
    for name in names {
        hash.extend([name.clone(), "v".to_owned()]);
        board.extend(["1".to_owned(), name.clone()]);
        set.push(name);
    }
    for (command, key, words) in [("HSET", "h", hash), ("ZADD", "z", board), ("SADD", "s", set)] {
        let request: Vec<String> = [command, key].map(str::to_owned).into_iter().chain(words).collect();
        assert_eq!(cluster.connect(0).ask(&request).integer(), 400);
    }
    for (line, at) in ["HLEN h", "ZCARD z", "SCARD s"].into_iter().flat_map(|line| (0..3).map(move |at| (line, at))) {
        wait::until(&format!("node {at} has all of {line}"), 30, || {
            connect_with_quorum_one(&cluster, at).run(line) == Value::Integer(400)
        });
    }
    network.cut(&[0], &[1, 2]);
    for (at, value, score) in [(0, "left", 5), (1, "right", 7)] {
        let mut side = connect_with_quorum_one(&cluster, at);
        side.done(&format!("HSET h both {value}"));
        side.done(&format!("ZADD z {score} both"));
        side.done("SADD s both");
    }
    network.heal(&[0], &[1, 2]);
    for (key, two, settled) in [("h", ["left", "right"], "one"), ("z", ["5", "7"], "6"), ("s", ["1", "1"], "1")] {
        let line = format!("DYN.GET {key} FIELD both");
        let values = |reply: &Value| sorted(&reply.items()[1]);
        for at in 0..3 {
            wait::until(&format!("node {at} sees both values of {key}"), 30, || {
                let reply = connect_with_quorum_one(&cluster, at).run(&line);
                !reply.is_error() && values(&reply) == two
            });
        }
        let mut connection = cluster.connect(2);
        let explained = connection.run(&format!("DYN.EXPLAIN {key} FIELD both")).to_string();
        assert_eq!(explained.matches("\"member-of\"").count(), 6, "two siblings on each of 3 nodes: {explained}");
        let context = connection.run(&line).items()[0].text();
        connection.done(&format!("DYN.SET {key} FIELD both {settled} CONTEXT {context} W 3"));
        for at in 0..3 {
            assert_eq!(values(&connect_with_quorum_one(&cluster, at).run(&line)), [settled], "node {at}");
        }
    }
    let lengths = ["HLEN h", "ZCARD z", "SCARD s"].map(|line| cluster.connect(1).run(line).integer());
    assert_eq!(lengths, [401; 3]);
    let refusal = "ERR the value of a set member must be 1; nothing was changed; use SREM to remove the member";
    assert_eq!(cluster.connect(1).run("DYN.SET s FIELD both 2").error(), refusal);
}

/// A node is killed while members are written, and has all of them when it is back.
#[test]
fn a_node_that_was_killed_gets_what_it_missed() {
    let mut cluster = Cluster::start(3, &[]);
    let mut connection = cluster.connect(0);
    connection.done("HSET h f0 v");
    connection.done("SADD s gone kept");
    cluster.nodes[2].kill9();
    for number in 1..50 {
        wait::until("the other nodes accept a write", 30, || {
            !connection.run(&format!("HSET h f{number} v")).is_error()
        });
    }
    assert_eq!(connection.run("SREM s gone").integer(), 1);
    cluster.nodes[2].restart();
    cluster.wait_until_reachable(0, &[0, 1, 2]);
    wait::until("the third node has all fields", 30, || {
        connect_with_quorum_one(&cluster, 2).run("HLEN h") == Value::Integer(50)
    });
    wait::until("the third node drops the removed member", 30, || {
        let reply = connect_with_quorum_one(&cluster, 2).run("SMEMBERS s");
        !reply.is_error() && sorted(&reply) == ["kept"]
    });
}

/// Generic key commands treat a collection just as they treat a string.
#[test]
fn generic_commands_work_on_collections() {
    let cluster = Cluster::start(3, &[]);
    let mut connection = cluster.connect(0);
    connection.done("HSET h f v g w");
    assert_eq!(connection.run("EXPIRE h 100").integer(), 1);
    assert!(connection.run("RENAME h moved").text() == "OK" && connection.run("EXISTS h").integer() == 0);
    assert!((95..=100).contains(&connection.run("TTL moved").integer()));
    connection.done("HSET moved late v");
    assert!((95..=100).contains(&connection.run("TTL moved").integer()), "a new field inherits the expiry");
    assert_eq!(connection.run("COPY moved copied").integer(), 1);
    assert_eq!(connection.run("COPY moved copied").integer(), 0, "the destination exists");
    assert_eq!(connection.run("PERSIST copied").integer(), 1);
    assert_eq!((connection.run("TTL copied").integer(), connection.run("HLEN copied").integer()), (-1, 3));
    assert_eq!(connection.run("MOVE copied 3").integer(), 1);
    connection.done("SELECT 3");
    assert_eq!(sorted(&connection.run("HVALS copied")), ["v", "v", "w"]);
    connection.done("SELECT 0");
    let dumped = connection.run("DUMP moved");
    let Value::Bulk(payload) = &dumped else { panic!("{dumped}") };
    assert_eq!(connection.ask(&[&b"RESTORE"[..], b"back", b"0", &payload[..]]).text(), "OK");
    assert_eq!(sorted(&connection.run("HKEYS back")), ["f", "g", "late"]);
    assert_eq!(connection.run("SET back string").text(), "OK");
    assert_eq!(connection.run("TYPE back").text(), "string");
    assert_eq!(connection.run("PEXPIRE moved 30").integer(), 1);
    wait::until("the hash expires", 5, || connection.run("EXISTS moved").integer() == 0);
    connection.done("HSET moved new life");
    assert_eq!((connection.run("TTL moved").integer(), connection.run("HLEN moved").integer()), (-1, 1));
}

/// Any change to a watched hash aborts the transaction, even a change to another field.
#[test]
fn transactions_watch_collections() {
    let cluster = Cluster::start(3, &[]);
    let (mut watcher, mut other) = (cluster.connect(0), cluster.connect(1));
    watcher.done("HSET h f 1");
    watcher.done("WATCH h");
    other.done("HSET h g 1");
    watcher.done("MULTI");
    watcher.done("HSET h f 2");
    assert_eq!(watcher.run("EXEC"), Value::Nil);
    watcher.done("WATCH h");
    watcher.done("MULTI");
    watcher.done("HINCRBY h f 1");
    watcher.done("HGET h f");
    assert_eq!(watcher.run("EXEC").to_string(), "[:2, \"2\"]");
}

/// A write that would exceed the size limit changes nothing, and the collection can still shrink.
#[test]
fn a_collection_has_at_most_256_mebibytes() {
    let cluster = Cluster::single(&[("request-timeout-ms", "10000")]);
    let mut connection = cluster.connect(0);
    let value = "x".repeat(8_000_000);
    for number in 0..33 {
        connection.done(&format!("HSET h f{number} {value}"));
    }
    let full = "ERR this collection would exceed 268435456 bytes or 3000000 members; nothing was changed; spread it over several keys";
    assert_eq!(connection.run(&format!("HSET h more {value}")).error(), full);
    assert_eq!(connection.run("HLEN h").integer(), 33);
    assert_eq!(connection.run("HDEL h f0").integer(), 1);
    connection.done(&format!("HSET h more {value}"));
}

/// Many clients change one key at once, and every change counts.
#[test]
fn concurrent_writes_to_one_key_all_succeed() {
    let cluster = Cluster::start(3, &[]);
    std::thread::scope(|scope| {
        for client in 0..12 {
            let mut connection = cluster.connect(client % 3);
            scope.spawn(move || {
                for number in 0..50 {
                    connection.done(&format!("RPUSH l {client}-{number}"));
                    connection.done("HINCRBY h n 1");
                }
            });
        }
    });
    let mut connection = cluster.connect(0);
    assert_eq!(connection.run("HGET h n").text(), "600");
    assert_eq!(connection.run("LLEN l").integer(), 600);
}

/// Runs `work` on six concurrent clients, two per node, and returns their sorted results.
fn run_on_six_clients<T: Ord + Send>(cluster: &Cluster, work: impl Fn(Connection, usize) -> Vec<T> + Sync) -> Vec<T> {
    let mut all: Vec<T> = std::thread::scope(|scope| {
        let start = |client| {
            let (connection, work) = (cluster.connect(client % 3), &work);
            scope.spawn(move || work(connection, client))
        };
        let clients: Vec<_> = (0..6).map(start).collect();
        clients.into_iter().flat_map(|client| client.join().unwrap()).collect()
    });
    all.sort();
    all
}

/// Whether the reply consists of a key and the elements popped from it.
fn is_key_and_elements(parts: &[Value]) -> bool {
    matches!(parts, [_, Value::Array(_)])
}

/// In a healthy cluster, each element goes to exactly one client, whichever command pops it. Likewise, only one client
/// wins each `SETNX`.
#[test]
fn each_popped_element_goes_to_exactly_one_client() {
    let cluster = Cluster::start(3, &[]);
    let mut connection = cluster.connect(0);
    let elements: Vec<String> = (100..160).map(|number| number.to_string()).collect();
    let line = elements.join(" ");
    let scored = elements.iter().map(|element| format!("1 {element}")).collect::<Vec<String>>().join(" ");
    let taken = |reply: Value| match reply {
        Value::Nil => None,
        Value::Array(parts) if is_key_and_elements(&parts) => Some(parts[1].items()[0].text()),
        Value::Array(parts) => parts.first().map(Value::text),
        element => Some(element.text()),
    };
    for (fill, take) in [
        (format!("RPUSH k {line}"), "LPOP k"),
        (format!("RPUSH k {line}"), "RPOPLPUSH k working"),
        (format!("RPUSH k {line}"), "LMOVE k working LEFT RIGHT"),
        (format!("RPUSH k {line}"), "LMPOP 2 none k LEFT"),
        (format!("SADD k {line}"), "SPOP k"),
        (format!("ZADD k {scored}"), "ZPOPMIN k"),
    ] {
        connection.done(&fill);
        let all =
            run_on_six_clients(&cluster, |mut client, _| std::iter::from_fn(|| taken(client.run(take))).collect());
        assert_eq!(all, elements, "{take}");
    }
    assert_eq!(connection.run("LLEN working").integer(), 120, "each move added exactly one element");
    connection.done(&format!("SADD pending {line}"));
    let claim = |mut client: Connection, _| {
        elements
            .iter()
            .filter(|member| client.run(&format!("SMOVE pending claimed {member}")).integer() == 1)
            .cloned()
            .collect()
    };
    assert_eq!(run_on_six_clients(&cluster, claim), elements, "SMOVE");
    assert_eq!(sorted(&connection.run("SMEMBERS claimed")), elements);
    connection.done("RPUSH ring a b c");
    run_on_six_clients(&cluster, |mut client, _| (0..20).map(|_| client.done("RPOPLPUSH ring ring").text()).collect());
    assert_eq!(sorted(&connection.run("LRANGE ring 0 -1")), ["a", "b", "c"]);
    let locks = run_on_six_clients(&cluster, |mut client, number| {
        (0..20).filter(|lock| client.run(&format!("SETNX lock:{lock} {number}")).integer() == 1).collect()
    });
    assert_eq!(locks, (0..20).collect::<Vec<i32>>());
}

/// Each client that adds a member and counts in one transaction gets a distinct count, so a job can tell that it is the
/// last.
#[test]
fn transactions_that_add_and_count_get_distinct_counts() {
    let cluster = Cluster::start(3, &[]);
    let counts = run_on_six_clients(&cluster, |mut client, number| {
        let turn = |turn| {
            client.done("MULTI");
            client.done(&format!("ZADD jobs 1 {number}-{turn}"));
            client.done("ZCOUNT jobs -inf +inf");
            client.run("EXEC").items()[1].integer()
        };
        (0..20).map(turn).collect()
    });
    assert_eq!(counts, (1..=120).collect::<Vec<i64>>());
}
