//! With default settings, a Redis command gives the right answer or an error, and `DYN.*` commands stay writeable.

use crate::harness::clients::ruby;
use crate::harness::cluster::{CHANGE_SECONDS, Cluster};
use crate::harness::resp::{Connection, Value};
use crate::harness::table::check;
use crate::harness::{info, wait};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

/// Five nodes of which the last two are down, a key that has lost its majority, and one that has lost a home node.
fn with_two_nodes_down() -> (Cluster, String, String) {
    let mut cluster = Cluster::start(5, &[]);
    let lost = cluster.key_where("lost", |homes| homes.contains(&3) && homes.contains(&4));
    let kept = cluster.key_where("kept", |homes| homes.contains(&3) != homes.contains(&4));
    cluster.set_policy(0, 1, "BEST-EFFORT yes");
    cluster.nodes[3..].iter_mut().for_each(|node| node.kill9());
    (0..3).for_each(|node| cluster.wait_until_reachable(node, &[0, 1, 2]));
    (cluster, lost, kept)
}

fn siblings(connection: &mut Connection, arguments: &str) -> Vec<String> {
    let mut values =
        Vec::from_iter(connection.done(&format!("DYN.GET {arguments}")).items()[1].items().iter().map(Value::text));
    values.sort();
    values
}

fn context(connection: &mut Connection, arguments: &str) -> String {
    connection.done(&format!("DYN.GET {arguments}")).items()[0].text()
}

/// Runs commands that are separated by commas in one transaction, and returns the reply to `EXEC`.
fn exec(connection: &mut Connection, lines: &str) -> Value {
    ["MULTI"].into_iter().chain(lines.split(", ")).for_each(|line| drop(connection.done(line)));
    connection.run("EXEC")
}

#[test]
fn only_redis_commands_on_keys_without_a_majority_are_refused() {
    let (cluster, lost, kept) = with_two_nodes_down();
    let mut connection = cluster.connect(0);
    for command in ["SET # v", "GET #", "INCR #", "DEL #", "DYN.DEL #", "RPUSH # v", "DBSIZE", "FLUSHDB", "SWAPDB 0 2"]
    {
        let refusal = connection.run(&command.replace('#', &lost));
        assert!(
            refusal.error().starts_with("UNAVAILABLE ") && refusal.error().contains("nothing was changed"),
            "{command}: {refusal}"
        );
    }
    let refusal = connection.run(&format!("SET {lost} v"));
    assert!(refusal.error().contains("DYN.SET") && refusal.error().contains("BEST-EFFORT"), "{refusal}");

    connection.done(&format!("SET {kept} v"));
    wait::until("the write has left a hint", 10, || (0..3).any(|node| info::number(&cluster, node, "hints_taken") > 0));
    connection.done(&format!("DYN.SET {lost} v"));
    assert_eq!(siblings(&mut cluster.connect(1), &lost), ["v"]);
    connection.done("SELECT 1");
    connection.done(&format!("SET {lost} v"));
    assert_eq!(connection.done(&format!("GET {lost}")).text(), "v");
    connection.done("FLUSHDB");
}

#[test]
fn sidekiq_does_not_repeat_its_writes_after_a_refusal() {
    let (cluster, lost, kept) = with_two_nodes_down();
    ruby("refusal.rb", &[&format!("redis://{}", cluster.nodes[0].address), &kept, &lost]);
}

#[test]
fn a_blocking_pop_does_not_report_an_unreachable_queue_as_empty() {
    let (cluster, lost, kept) = with_two_nodes_down();
    let mut connection = cluster.connect(0);
    assert_eq!(connection.run(&format!("BLPOP {kept} 0.2")), Value::Nil);
    let reply = connection.try_ask(&["BLPOP", &lost, "0.2"]);
    assert!(reply.is_err(), "{reply:?}");
}

#[test]
fn a_subscriber_that_has_missed_a_message_is_disconnected() {
    let cluster = Cluster::start_linked(3, &[], 0);
    let [mut news, mut weather] = ["news", "weather"].map(|channel| {
        let mut subscriber = cluster.connect(2);
        subscriber.done(&format!("SUBSCRIBE {channel}"));
        subscriber
    });
    cluster.links().cut(&[2], &[0, 1]);
    cluster.wait_until_reachable(0, &[0, 1]);
    cluster.connect(0).done("PUBLISH news missed");
    cluster.links().heal(&[2], &[0, 1]);
    assert_eq!(news.rest().unwrap(), b"");
    weather.done("PING");
}

#[test]
fn a_subscriber_learns_of_a_missed_message_although_its_publisher_has_crashed() {
    let mut cluster = Cluster::start_linked(3, &[], 0);
    let [mut cut_off, mut served] = [2, 1].map(|node| {
        let mut subscriber = cluster.connect(node);
        subscriber.done("SUBSCRIBE news");
        subscriber
    });
    cluster.links().cut(&[2], &[0, 1]);
    cluster.wait_until_reachable(0, &[0, 1]);
    cluster.connect(0).done("PUBLISH news missed");
    cluster.nodes[0].kill9();
    cluster.links().heal(&[2], &[0, 1]);
    cluster.nodes[0].restart();
    assert_eq!(cut_off.rest().unwrap(), b"");
    assert_eq!(served.receive().unwrap().to_string(), r#"["message", "news", "missed"]"#);
    served.done("PING");
}

#[test]
fn a_repeated_wait_counts_a_replica_only_once_it_has_the_write() {
    let cluster = Cluster::start_linked(3, &[], 0);
    cluster.links().cut(&[2], &[0, 1]);
    cluster.wait_until_reachable(0, &[0, 1]);
    let mut clients = ["SET plain v", "XADD stream * job 1", "MSET a 1 b 1"].map(|write| {
        let mut client = cluster.connect(0);
        client.done(write);
        assert_eq!([(); 3].map(|()| client.done("WAIT 2 100").integer()), [1; 3], "{write}");
        client
    });
    cluster.links().heal(&[2], &[0, 1]);
    for client in &mut clients {
        wait::until("the third copy is counted", CHANGE_SECONDS, || client.done("WAIT 2 3000").integer() == 2);
    }
    assert_eq!(siblings(&mut cluster.connect(2), "b LOCAL"), ["1"]);
}

#[test]
fn wait_succeeds_on_a_connection_that_has_written_much() {
    let cluster = Cluster::start(3, &[]);
    let mut client = cluster.connect(0);
    (0..100).for_each(|key| drop(client.done(&format!("SET {key} v"))));
    assert_eq!(client.done("WAIT 2 0").integer(), 2);
}

#[test]
fn an_increment_or_edit_replaces_only_what_it_has_read() {
    for nodes in [1, 3] {
        let cluster = Cluster::start(nodes, &[]);
        let mut connection = cluster.connect(0);
        // The last hash is large enough to be stored in pages.
        (0..1000).for_each(|field| drop(connection.done(&format!("HSET paged {field} padding"))));
        for (target, create, increment, expected) in [
            ("text", "SET text 1", "INCR text", ["11", "2"]),
            ("float", "SET float 1", "INCRBYFLOAT float 0.5", ["1.5", "10.5"]),
            ("hash FIELD f", "HSET hash f 1", "HINCRBY hash f 1", ["11", "2"]),
            ("hash FIELD g", "HSET hash g 1", "HINCRBYFLOAT hash g 0.5", ["1.5", "10.5"]),
            ("scores FIELD m", "ZADD scores 1 m", "ZINCRBY scores 1 m", ["11", "2"]),
            ("paged FIELD f", "HSET paged f 1", "HINCRBY paged f 1", ["11", "2"]),
            ("paged FIELD g", "HSET paged g 1", "HINCRBYFLOAT paged g 0.5", ["1.5", "10.5"]),
            ("document", "JSON.SET document $ 1", "JSON.NUMINCRBY document $ 1", ["11", "2"]),
        ] {
            connection.done(create);
            let older = context(&mut connection, target);
            connection.done(increment);
            connection.done(&format!("DYN.SET {target} 10 CONTEXT {older}"));
            connection.done(increment);
            assert_eq!(siblings(&mut connection, target), expected, "{increment} on {nodes} nodes");
            connection.done(create);
            assert_eq!(siblings(&mut connection, target), ["1"], "{create} on {nodes} nodes");
        }

        // A value of this size is stored apart from its record.
        let large = "x".repeat(1 << 20);
        connection.done(&format!("DYN.SET large {large}"));
        connection.done("DYN.SET large 1");
        check(&mut connection, &[("INCR large", ":2"), ("APPEND large 0", ":2")]);
        assert!(siblings(&mut cluster.connect(nodes - 1), "large") == ["20", &large]);
    }
}

#[test]
fn keepttl_takes_the_latest_deadline_of_the_replaced_values() {
    const SOON: i64 = 4_000_000_000_000;
    let cluster = Cluster::start(3, &[]);
    let mut connection = cluster.connect(0);
    let deadlines = |connection: &mut Connection| {
        Vec::from_iter(connection.done("DYN.GET cart DEADLINES R 3").items()[2].items().iter().map(Value::integer))
    };
    connection.done(&format!("DYN.SET cart a PXAT {}", SOON + 2));
    connection.done(&format!("DYN.SET cart b PXAT {}", SOON + 1));
    let seen = context(&mut connection, "cart");
    connection.done(&format!("DYN.SET cart unseen PXAT {SOON}"));
    connection.done(&format!("DYN.SET cart ab CONTEXT {seen} KEEPTTL"));
    assert_eq!(deadlines(&mut connection), [SOON, SOON + 2]);

    connection.done("DYN.SET cart forever");
    connection.done(&format!("DYN.SET cart newest PXAT {SOON}"));
    let seen = context(&mut connection, "cart");
    connection.done(&format!("DYN.SET cart all CONTEXT {seen} KEEPTTL"));
    assert_eq!(deadlines(&mut connection), [-1]);
}

#[test]
fn scans_in_a_transaction_see_its_writes_and_its_flush() {
    for nodes in [1, 5] {
        let cluster = Cluster::start(nodes, &[]);
        let mut connection = cluster.connect(0);
        connection.done("MSET a 1 b 2 c 3");
        let replies = exec(&mut connection, "DEL a b c, SET d 4, DBSIZE, KEYS *, RANDOMKEY, SCAN 0 COUNT 100");
        assert_eq!(replies.to_string(), r#"[:3, +OK, :1, ["d"], "d", ["0", ["d"]]]"#, "{nodes} nodes");
        let replies = exec(&mut connection, "SET e 5, FLUSHALL, DBSIZE, INCR d, GET e, KEYS *");
        assert_eq!(replies.to_string(), format!(r#"[+OK, +OK, :0, :1, {}, ["d"]]"#, Value::Nil), "{nodes} nodes");
        check(&mut cluster.connect(nodes - 1), &[("KEYS *", r#"["d"]"#), ("GET d", r#""1""#), ("DBSIZE", ":1")]);
    }
}

#[test]
fn a_transaction_that_could_not_be_whole_is_refused() {
    let cluster = Cluster::start(3, &[]);
    let mut connection = cluster.connect(0);
    for lines in [
        "SET k v, DYN.SET other v",
        "SET k v, SWAPDB 0 1",
        "SWAPDB 0 1, FLUSHDB",
        "FUNCTION FLUSH, SET k v",
        "FLUSHDB, FUNCTION DELETE library",
    ] {
        let refusal = exec(&mut connection, lines);
        assert!(
            refusal.error().starts_with("EXECABORT ") && refusal.error().contains("nothing was changed"),
            "{refusal}"
        );
    }
    check(&mut connection, &[("DBSIZE", ":0"), ("SET k v", "+OK")]);
    assert_eq!(exec(&mut connection, "GET k, SWAPDB 0 1, EXISTS k").to_string(), r#"["v", +OK, :0]"#);
}

#[test]
fn a_failed_commit_undoes_its_select_and_names_what_it_cannot_undo() {
    for nodes in [1, 3] {
        let cluster = Cluster::start(nodes, &[("maxmemory", "256mb")]);
        let (mut connection, offset) = (cluster.connect(0), cluster.info(0, "request_bytes_max") / 8);
        let too_large = Vec::from_iter((0..6).map(|key| format!("SETRANGE {key} {offset} x"))).join(", ");
        connection.done("SET first v");
        let refusal = exec(&mut connection, &format!("SELECT 1, {too_large}"));
        assert!(refusal.error().contains("nothing was changed"), "{refusal}");
        check(&mut connection, &[("KEYS *", r#"["first"]"#)]);

        let refusal = exec(&mut connection, &format!("CONFIG SET timeout 600, {too_large}"));
        assert!(refusal.error().starts_with("NOQUORUM "), "{refusal}");
        assert!(refusal.error().contains("no key was changed; the transaction's CONFIG SET has run"), "{refusal}");
        check(&mut connection, &[("CONFIG GET timeout", r#"["timeout", "600"]"#), ("DBSIZE", ":1")]);

        assert_eq!(exec(&mut connection, "SELECT 1, SET second v").to_string(), "[+OK, +OK]");
        check(&mut connection, &[("KEYS *", r#"["second"]"#)]);
    }
}

/// After a restart, a node refuses the requests of each peer until it has seen that both know the same flushes.
#[test]
fn a_cluster_that_was_once_flushed_serves_every_command_as_soon_as_it_has_restarted() {
    let mut cluster = Cluster::start(3, &[]);
    check(&mut cluster.connect(0), &[("FLUSHALL", "+OK"), ("MSET a 1 b 1", "+OK")]);
    for _ in 0..6 {
        cluster.nodes.iter_mut().for_each(|node| node.kill9());
        cluster.nodes.iter_mut().for_each(|node| node.start());
        cluster.nodes.iter_mut().for_each(|node| node.wait_until_serving());
        std::thread::scope(|scope| {
            for line in ["GET a", "INCR a", "MSET a 2 b 2", "EXISTS a b", "DBSIZE", "SCAN 0", "KEYS *"] {
                for mut connection in (0..3).map(|node| cluster.connect(node)) {
                    scope.spawn(move || connection.done(line));
                }
            }
        });
    }
}

#[test]
fn commands_beside_flushes_and_scans_get_no_error_and_no_half_result() {
    let (cluster, is_over) = (Cluster::start(5, &[]), AtomicBool::new(false));
    exec(&mut cluster.connect(0), "MSET a 1 b 1");
    std::thread::scope(|scope| {
        for (node, line) in [(1, "DBSIZE"), (2, "EXISTS a b"), (3, "MSET a 2 b 2"), (4, "KEYS *")] {
            let (mut connection, is_over) = (cluster.connect(node), &is_over);
            scope.spawn(move || {
                while !is_over.load(Relaxed) {
                    match connection.done(line) {
                        Value::Integer(count) => assert_eq!(count, 2, "{line}"),
                        Value::Array(keys) => assert_eq!(keys.len(), 2, "{line}"),
                        _ => {}
                    }
                }
            });
        }
        let mut connection = cluster.connect(0);
        let replies = Vec::from_iter((0..20).map(|_| exec(&mut connection, "FLUSHDB, SET a 1, SET b 1").to_string()));
        is_over.store(true, Relaxed);
        assert_eq!(replies, ["[+OK, +OK, +OK]"; 20]);
    });
}
