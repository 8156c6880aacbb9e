//! Function libraries in a cluster. Redis's own suite checks the commands on one node (`compat-tests/suites`).

use crate::harness::cluster::Cluster;
use crate::harness::resp::{Connection, Value};
use crate::harness::wait;
use std::thread::scope;

/// `FUNCTION DUMP` of Redis 7.0.15, in hexadecimal. Its one library is compressed, and has the function `hello`.
const REDIS_DUMP: &str = "f5c3407040941f23216c7561206e616d653d6c0a72656469732e72656769737465725f66756e630474696f6e7bc0\
    08005f6027102768656c6c6f272c63616c6c6261636b3dc01e0928292072657475726e20802200206028e00f0519\
    2720656e642c666c6167733d7b276e6f2d777269746573277d7d0a0059625693430d16ea";

fn library(name: &str, body: &str) -> String {
    format!("#!lua name={name}\nredis.register_function('{name}', function(keys, arguments) {body} end)")
}

fn load(connection: &mut Connection, name: &str, body: &str) -> Value {
    connection.ask(&["FUNCTION", "LOAD", &library(name, body)])
}

#[test]
fn every_node_has_the_same_libraries_even_after_a_restart() {
    let mut cluster = Cluster::start(3, &[]);
    let add = "local sum = (redis.call('GET', keys[1]) or 0) + arguments[1] redis.call('SET', keys[1], sum) return sum";
    scope(|scope| {
        for (at, (name, body)) in
            [("add", add), ("old", "return 1"), ("spin", "redis.call('DEL', 'sum') while true do end")]
                .into_iter()
                .enumerate()
        {
            let mut connection = cluster.connect(at);
            scope.spawn(move || assert_eq!(load(&mut connection, name, body).text(), name));
        }
    });
    scope(|scope| {
        for mut connection in (0..3).map(|at| cluster.connect(at)) {
            scope.spawn(move || (0..10).for_each(|_| drop(connection.done("FCALL add 1 sum 2"))));
        }
    });

    let mut spinning = cluster.connect(0);
    spinning.send(&["FCALL", "spin", "0"]).unwrap();
    wait::until("the function runs long", 20, || {
        cluster.connect(0).done("FUNCTION STATS").to_string().contains("spin")
    });
    cluster.connect(1).done("FUNCTION KILL");
    assert!(spinning.receive().unwrap().error().contains("killed"));
    assert_eq!(cluster.connect(2).done("GET sum").text(), "60");

    cluster.nodes[2].kill9();
    cluster.wait_until_reachable(0, &[0, 1]);
    cluster.connect(0).done("FUNCTION DELETE old");
    assert_eq!(load(&mut cluster.connect(0), "new", "return 2").text(), "new");
    let expected = cluster.connect(1).done("FUNCTION LIST WITHCODE");
    assert_eq!(expected.items().len(), 3);
    cluster.nodes[0].kill9();
    cluster.nodes[1].kill9();
    cluster.start_all();
    for at in 0..3 {
        wait::until("the libraries are the same", 20, || cluster.connect(at).run("FUNCTION LIST WITHCODE") == expected);
    }
    assert_eq!(cluster.connect(2).run("FCALL old 0").error(), "ERR Function not found");
    assert_eq!(cluster.connect(2).done("FCALL add 1 sum 1").integer(), 61);
}

#[test]
fn a_redis_dump_is_restored_and_a_refused_load_changes_nothing() {
    let cluster = Cluster::single(&[]);
    let mut connection = cluster.connect(0);
    let dump = (0..REDIS_DUMP.len()).step_by(2).map(|at| u8::from_str_radix(&REDIS_DUMP[at..at + 2], 16).unwrap());
    assert!(!connection.ask(&[b"FUNCTION".to_vec(), b"RESTORE".to_vec(), dump.collect()]).is_error());
    assert_eq!(connection.done("FCALL_RO hello 0").text(), "hello hello hello hello hello hello");

    let large = format!("return '{}'", "x".repeat(600_000));
    assert_eq!(load(&mut connection, "first", &large).text(), "first");
    assert!(load(&mut connection, "second", &large).error().contains("exceed 1048576 bytes"));
    assert_eq!(connection.done("FUNCTION LIST").items().len(), 2);
}

/// Cluster clients send these commands to every node, and fail if any reply is an error.
#[test]
fn a_change_can_be_repeated_on_the_cluster_view() {
    let cluster = Cluster::single(&[]);
    let mut connection = cluster.nodes[0].connect_view();
    for _ in 0..2 {
        assert_eq!(load(&mut connection, "one", "return 1").text(), "one");
    }
    assert_eq!(load(&mut connection, "one", "return 2").error(), "ERR Library 'one' already exists");
    for _ in 0..2 {
        connection.done("FUNCTION DELETE one");
    }
    assert_eq!(connection.run("FUNCTION DELETE two").error(), "ERR Library not found");
}
