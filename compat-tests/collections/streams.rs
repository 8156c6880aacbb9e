//! Streams in a cluster, in pages and in `DUMP` payloads.

mod idempotency;
mod random;

use crate::harness::cluster::Cluster;
use crate::harness::resp::{Connection, Value, request};
use crate::harness::table::{check, words};
use crate::harness::wait;
use std::thread::scope;

const PATIENT: &[(&str, &str)] = &[("request-timeout-ms", "15000"), ("suspicion-timeout-ms", "15000")];

/// The `DUMP` payload from Redis 7.0.15 for a stream with a deleted entry, a group and a pending entry.
const REDIS_PAYLOAD: &[u8] = b"\
    \x13\x02\x10\x00\x00\x00\x00\x00\x00\x00\x01\x00\x00\x00\x00\x00\x00\x00\x05\x27\x27\x00\x00\x00\x0f\x00\x01\x01\
    \x01\x01\x01\x01\x81\x61\x02\x00\x01\x02\x01\x00\x01\x00\x01\x01\x01\x04\x01\x03\x01\x01\x01\xdf\xfb\x02\x02\x01\
    \x04\x01\xff\x10\x00\x00\x00\x00\x00\x00\x00\x03\x00\x00\x00\x00\x00\x00\x00\x00\x23\x23\x00\x00\x00\x0c\x00\x01\
    \x01\x00\x01\x02\x01\x81\x62\x02\x81\x63\x02\x00\x01\x02\x01\x00\x01\x00\x01\x81\x78\x02\x81\x79\x02\x05\x01\xff\
    \x02\x03\x00\x01\x05\x02\x00\x03\x01\x01\x67\x01\x05\x81\xff\xff\xff\xff\xff\xff\xff\xff\x01\x00\x00\x00\x00\x00\
    \x00\x00\x01\x00\x00\x00\x00\x00\x00\x00\x05\xd3\xc8\xd6\xb6\xa2\x01\x00\x00\x01\x01\x03\x61\x6e\x6e\xd3\xc8\xd6\
    \xb6\xa2\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\x00\x01\x00\x00\x00\x00\x00\x00\x00\x05\x0a\x00\x12\xca\x16\x9d\
    \xbe\x50\x23\xa1";

fn pipeline(connection: &mut Connection, lines: impl Iterator<Item = String>) -> Vec<Value> {
    let requests: Vec<Vec<u8>> = lines.map(|line| request(&words(&line))).collect();
    connection.write(&requests.concat()).unwrap();
    requests.iter().map(|_| connection.receive().unwrap()).collect()
}

fn ids(entries: &Value) -> Vec<String> {
    entries.items().iter().map(|entry| entry.items()[0].text()).collect()
}

fn sorted(mut ids: Vec<String>) -> Vec<String> {
    ids.sort();
    ids
}

/// Runs `work` through every node at once, and joins the results.
fn through_all(cluster: &Cluster, work: impl Fn(usize, &mut Connection) -> Vec<String> + Sync) -> Vec<String> {
    let (work, connections) = (&work, (0..cluster.nodes.len()).map(|at| (at, cluster.connect(at))));
    scope(|scope| {
        let threads: Vec<_> = connections.map(|(at, mut own)| scope.spawn(move || work(at, &mut own))).collect();
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    })
}

/// One of the four nodes does not store the key, and the stream grows into pages meanwhile.
#[test]
fn concurrent_producers_get_distinct_ids_and_a_group_delivers_each_entry_once() {
    let cluster = Cluster::start(4, PATIENT);
    cluster.connect(0).done("XGROUP CREATE s g $ MKSTREAM");
    let added = through_all(&cluster, |_, connection| {
        let add = |_| pipeline(connection, (0..5).map(|_| format!("XADD s 1-* job {}", "x".repeat(100))));
        (0..10).flat_map(add).map(|id| id.text()).collect()
    });
    let expected: Vec<String> = (0..200).map(|sequence| format!("1-{sequence}")).collect();
    assert_eq!(sorted(added), sorted(expected.clone()));
    let delivered = through_all(&cluster, |at, connection| {
        let mut own = Vec::new();
        while let Value::Array(streams) = connection.done(&format!("XREADGROUP GROUP g c{at} COUNT 7 STREAMS s >")) {
            own.extend(ids(&streams[0].items()[1]));
        }
        let pending = connection.done(&format!("XPENDING s g - + 1000 c{at}"));
        assert_eq!(ids(&pending), own);
        own
    });
    assert_eq!(sorted(delivered), sorted(expected.clone()));
    for at in 0..4 {
        assert_eq!(ids(&cluster.connect(at).done("XRANGE s - +")), expected);
    }
}

#[test]
fn a_write_is_refused_without_a_majority_even_if_plain_writes_succeed() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.set_policy(0, 0, "R 1 W 1");
    let mut connection = cluster.connect(0);
    wait::until("the stream exists", 60, || !connection.run("XADD s MAXLEN 1 * a 1").is_error());
    let before = wait::found("the entry is readable", 60, || {
        Some(connection.run("XRANGE s - +")).filter(|entries| !entries.is_error() && entries.items().len() == 1)
    });
    cluster.nodes[1..].iter_mut().for_each(|node| node.kill9());
    cluster.wait_until_reachable(0, &[0]);
    check(
        &mut connection,
        &[("SETNX plain v", ":1"), ("XADD s * a 2", "-UNAVAILABLE …"), ("XTRIM s MAXLEN 0", "-UNAVAILABLE …")],
    );
    assert_eq!(connection.run("XRANGE s - +"), before);
}

#[test]
fn a_paged_stream_survives_a_restart_a_copy_and_a_dump() {
    let mut cluster = Cluster::single(PATIENT);
    let mut connection = cluster.connect(0);
    pipeline(&mut connection, (1..=1000).map(|id| format!("XADD s {id} field{} {}", id % 3, "v".repeat(id % 200 + 1))));
    check(
        &mut connection,
        &[
            ("XTRIM s MAXLEN ~ 750", ":200"),
            ("XDEL s 500", ":1"),
            ("XGROUP CREATE s g 400", "+OK"),
            ("XREADGROUP GROUP g ann COUNT 150 STREAMS s >", "*"),
            ("XACK s g 401 500 551 552", ":2"),
            ("XCLAIM s g bob 0 402 JUSTID", r#"["402-0"]"#),
            ("XPENDING s g", r#"[:148, "402-0", "550-0", [["ann", "147"], ["bob", "1"]]]"#),
            ("XLEN s", ":799"),
        ],
    );
    let before = connection.done("XINFO STREAM s FULL COUNT 0");
    cluster.nodes[0].sigterm();
    cluster.nodes[0].restart();
    let mut connection = cluster.connect(0);
    connection.done("COPY s copied");
    let Value::Bulk(payload) = connection.done("DUMP s") else { panic!("DUMP returns a string") };
    assert_eq!(connection.ask(&[&b"RESTORE"[..], b"restored", b"0", &payload]).to_string(), "+OK");
    for key in ["s", "copied", "restored"] {
        assert!(connection.done(&format!("XINFO STREAM {key} FULL COUNT 0")) == before, "{key} differs");
    }
}

#[test]
fn a_stream_dumped_by_redis_is_restored() {
    let cluster = Cluster::single(&[]);
    let mut connection = cluster.connect(0);
    assert_eq!(connection.ask(&[&b"RESTORE"[..], b"s", b"0", REDIS_PAYLOAD]).to_string(), "+OK");
    check(
        &mut connection,
        &[
            ("XRANGE s - +", r#"[["1-5", ["a", "1"]], ["3-0", ["b", "x", "c", "y"]]]"#),
            ("XPENDING s g", r#"[:1, "1-5", "1-5", [["ann", "1"]]]"#),
            ("XADD s 3-* a 4", r#""3-1""#),
        ],
    );
}

#[test]
fn lag_counts_only_the_entries_that_trimming_has_left() {
    let cluster = Cluster::single(&[]);
    let mut connection = cluster.connect(0);
    connection.done("XGROUP CREATE s g 0 MKSTREAM");
    pipeline(&mut connection, (1..=9).map(|id| format!("XADD s {id} job x")));
    let read = "XREADGROUP GROUP g ann COUNT 2 STREAMS s >";
    for (command, lag) in [
        (read, 7),
        ("XTRIM s MAXLEN 3", 3),
        (read, 1),
        (read, 0),
        ("XADD s 10 job x", 1),
        ("XTRIM s MAXLEN 0", 0),
        ("XADD s 11 job x", 1),
        (read, 0),
    ] {
        connection.done(command);
        assert_eq!(connection.done("XINFO GROUPS s").items()[0].items()[11].integer(), lag, "after {command}");
    }
}

#[test]
fn all_blocked_consumers_get_an_error_when_their_stream_expires() {
    let cluster = Cluster::start(5, &[]);
    cluster.connect(0).done("XGROUP CREATE s g $ MKSTREAM");
    let mut consumers = [0, 0, 1, 2, 3, 4].map(|at| cluster.connect(at));
    consumers.iter_mut().for_each(|consumer| consumer.send_lines(&["XREADGROUP GROUP g ann BLOCK 15000 STREAMS s >"]));
    let has_blocked = |at| !cluster.connect(at).done("INFO clients").text().contains("\nblocked_clients:0");
    wait::until("the consumers are blocked", 10, || (0..5).all(has_blocked));
    cluster.connect(0).done("PEXPIRE s 1500");
    for mut consumer in consumers {
        assert!(consumer.receive().unwrap().error().starts_with("NOGROUP "));
    }
}

#[test]
fn blocked_clients_get_released_idle_and_last_entries() {
    let cluster = Cluster::start(5, &[]);
    let [mut plain, mut claimer, mut reader, mut writer] = [0, 0, 0, 1].map(|at| cluster.connect(at));
    let block = |client: &mut Connection, line: &str, count: usize| {
        client.send_lines(&[line]);
        let field = format!("\nblocked_clients:{count}");
        wait::until("the client is blocked", 10, || cluster.connect(0).done("INFO clients").text().contains(&field));
    };
    let received = |client: &mut Connection| ids(&client.receive().unwrap().items()[0].items()[1]);
    block(&mut reader, "XREAD BLOCK 0 STREAMS s +", 1);
    writer.run_lines(["MULTI", "XADD s 1 f v", "XADD s 2 f v", "XGROUP CREATE s g 0", "EXEC"]);
    assert_eq!(received(&mut reader), ["2-0"]);
    writer.done("XREADGROUP GROUP g ann STREAMS s >");
    // This client has waited longest, but cannot take pending entries.
    block(&mut plain, "XREADGROUP GROUP g bob BLOCK 0 STREAMS s >", 1);
    block(&mut claimer, "XREADGROUP GROUP g cy BLOCK 0 CLAIM 1000000 STREAMS s >", 2);
    writer.done("XNACK s g FAIL IDS 1 2");
    assert_eq!(received(&mut claimer), ["2-0"]);
    writer.run_lines(["XACK s g 2", "XCLAIM s g ann 0 1"]);
    claimer.send_lines(&["XREADGROUP GROUP g cy BLOCK 0 CLAIM 300 STREAMS s >"]);
    assert_eq!(received(&mut claimer), ["1-0"]);
}

#[test]
fn claims_take_the_longest_idle_entries_while_the_index_is_incomplete() {
    let cluster = Cluster::single(PATIENT);
    let mut connection = cluster.connect(0);
    pipeline(&mut connection, (1..=300).map(|id| format!("XADD s {id} f v")));
    connection.done("XGROUP CREATE s g 0");
    // With such a long name, one claim indexes only about 50 entries.
    connection.done(&format!("XREADGROUP GROUP g {} STREAMS s >", "c".repeat(10_000)));
    let order = [290, 7, 150, 299, 8, 9, 220, 60, 280, 10, 270, 260, 11, 250, 240, 12];
    pipeline(&mut connection, (1..).zip(order).map(|(time, id)| format!("XCLAIM s g ann 0 {id} TIME {time}")));
    connection.run_lines(["XNACK s g FAIL IDS 1 1", "XCLAIM s g ann 0 2 300 TIME 0", "XDEL s 1 2 300"]);
    for pair in order.chunks(2) {
        let streams = connection.done("XREADGROUP GROUP g bob COUNT 2 CLAIM 1000000 STREAMS s >");
        assert_eq!(ids(&streams.items()[0].items()[1]), [pair[0], pair[1]].map(|id| format!("{id}-0")));
    }
    check(
        &mut connection,
        &[("XREADGROUP GROUP g bob CLAIM 1000000 STREAMS s >", "nil"), ("XPENDING s g", "[:300, …")],
    );
}

/// Covers a small stream and one in pages, through nodes with and without a copy.
#[test]
fn only_changes_to_the_entries_or_the_expiry_abort_a_watch() {
    const CASES: [(&[&str], bool); 15] = [
        (&["XREADGROUP GROUP g ann COUNT 3 STREAMS s >"], false),
        (&["XACK s g 1-1"], false),
        (&["XCLAIM s g bob 0 2-1", "XAUTOCLAIM s g eve 0 0"], false),
        (&["XGROUP CREATE s h 0", "XGROUP CREATECONSUMER s h ann", "XGROUP SETID s h $"], false),
        (&["XGROUP DELCONSUMER s h ann", "XGROUP DESTROY s h"], false),
        (&["XSETID s 100-1"], false),
        (&["XADD s 101-1 a b"], true),
        (&["XADD s 102-1 a b", "XDEL s 102-1"], true),
        (&["XDEL s 5-1"], true),
        (&["XTRIM s MINID 2"], true),
        (&["EXPIRE s 1000"], true),
        (&["PERSIST s"], true),
        (&["EXPIRE s 1000", "PERSIST s"], true),
        (&["COPY s t REPLACE", "DEL s", "COPY t s"], true),
        (&["DEL s"], true),
    ];
    let cluster = Cluster::start(4, PATIENT);
    wait::until("all nodes support it", 60, || (0..4).all(|at| cluster.info(at, "upgrade_confirmed") == 1));
    let mut writer = cluster.connect(0);
    for value in ["small".to_owned(), "large".repeat(400)] {
        let added = pipeline(&mut writer, (1..=10).map(|id| format!("XADD s {id}-1 field {value}")));
        assert!(!added.iter().any(Value::is_error), "{added:?}");
        writer.done("XGROUP CREATE s g 0");
        for (writes, aborts) in CASES {
            let mut watchers: Vec<Connection> = (0..4).map(|at| cluster.connect(at)).collect();
            for watcher in &mut watchers {
                watcher.done("WATCH s");
            }
            for write in writes {
                writer.done(write);
            }
            for watcher in &mut watchers {
                let [.., reply] = watcher.run_lines(["MULTI", "XACK s g 9-9", "EXEC"]);
                assert_eq!(reply.to_string(), if aborts { "nil" } else { "[:0]" }, "{writes:?}");
            }
        }
    }
}
