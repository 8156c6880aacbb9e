//! Tests that large collections are stored in pages. A command reads only the pages that it needs, even after a
//! restart, and the cached pages stay within their memory limit.

use crate::harness::cluster::Cluster;
use crate::harness::resp::{Connection, Value};
use crate::harness::{info, wait};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Enough members to give each collection a few hundred pages.
const MEMBERS: usize = 30_000;

/// Enough members that a command stores them in several chunks.
const MANY: usize = 70_000;

fn fill(connection: &mut Connection, command: &str, member: impl Fn(usize) -> String) {
    for start in (0..MEMBERS).step_by(1000) {
        let members: Vec<String> = (start..start + 1000).map(&member).collect();
        connection.done(&format!("{command} {}", members.join(" ")));
    }
}

/// Counts the pages read, because a command that read the whole collection would return the same reply.
fn commands_after_a_start_read_few_pages(mut cluster: Cluster) {
    let mut connection = cluster.connect(0);
    fill(&mut connection, "HSET h", |number| format!("f{number} {number}"));
    fill(&mut connection, "SADD s", |number| format!("m{number}"));
    fill(&mut connection, "ZADD z", |number| format!("{number} m{number}"));
    fill(&mut connection, "RPUSH l", |number| number.to_string());
    ["stored", "renamed", "set", "sorted", "weighed", "near"]
        .iter()
        .for_each(|key| fill(&mut connection, &format!("SADD {key}"), |number| number.to_string()));
    connection.done("SADD few m7 other");
    connection.done("GEOADD places 13 52 Berlin");
    info::wait_until_written_back(&cluster);
    cluster.nodes.iter_mut().for_each(|node| assert!(node.sigterm().success()));
    cluster.start_all();
    let (nodes, mut connection) = (cluster.nodes.len() as i64, cluster.connect(0));
    for (command, returned) in [
        ("HGET h f12345", "12345"),
        ("HSET h f77 new", "0"),
        ("HINCRBY h f78 2", "80"),
        ("HDEL h f79", "1"),
        ("HLEN h", "29999"),
        ("SADD s new", "1"),
        ("SINTERCARD 2 s few", "1"),
        ("SMOVE s few m8", "1"),
        ("ZRANK z m20000", "20000"),
        ("ZADD z 0.5 m29999", "0"),
        ("ZCOUNT z 100 (29000", "28900"),
        ("ZREMRANGEBYRANK z 0 9", "10"),
        ("LINDEX l 15000", "15000"),
        ("LPOS l 7", "7"),
        ("LPOS l 29990 RANK -1", "29990"),
        ("RPOPLPUSH l other", "29999"),
        ("LPUSH l first", "30000"),
        ("TYPE z", "zset"),
        ("WATCH h", "OK"),
        ("UNWATCH", "OK"),
        ("GET h", "WRONGTYPE"),
        ("APPEND s more", "WRONGTYPE"),
        ("INCR z", "WRONGTYPE"),
        ("PFADD h more", "WRONGTYPE"),
        ("PFCOUNT s", "WRONGTYPE"),
        ("PFMERGE estimate z", "WRONGTYPE"),
        ("SETNX l value", "0"),
        ("SORT few ALPHA STORE sorted", "3"),
        ("SORT few BY weight-* STORE weighed", "3"),
        ("GEORADIUS places 13 52 1 km STORE near", "1"),
        ("RENAMENX few h", "0"),
        ("SUNIONSTORE stored few", "3"),
        ("RENAME stored renamed", "OK"),
        ("SCARD renamed", "3"),
        ("SET set value XX", "OK"),
        ("GET set", "value"),
        ("DBSIZE", "12"),
        ("DEL z", "1"),
        ("SET s plain", "OK"),
    ] {
        let before = info::total(&cluster, "pages_read");
        let reply = match connection.run(command) {
            Value::Integer(number) => number.to_string(),
            Value::Error(line) if line.starts_with("WRONGTYPE") => "WRONGTYPE".to_owned(),
            text => text.text(),
        };
        let read = info::total(&cluster, "pages_read") - before;
        // In a cluster, the first home node reads the pages for its draft, and again when it stores the change.
        let readers = nodes + i64::from(nodes > 1);
        assert!(reply == returned && read <= 12 * readers, "{command}: {reply}, {read} pages");
    }
    if nodes > 1 {
        wait::until("the tombstones are collected", 60, || info::total(&cluster, "tombstones_reaped") >= nodes);
    }
    let read = info::total(&cluster, "pages_read");
    assert!((10..100 * nodes).contains(&read), "nothing reads the rest in the background: {read} pages");
}

#[test]
fn commands_read_few_pages_after_a_node_restarts() {
    commands_after_a_start_read_few_pages(Cluster::single(&[]));
}

#[test]
fn commands_read_few_pages_after_all_home_nodes_restart() {
    commands_after_a_start_read_few_pages(Cluster::start(3, &[]));
}

#[test]
fn collections_larger_than_the_cache_keep_all_changes_when_a_node_is_killed() {
    const BUDGET: i64 = 1 << 20;
    // A returning first home node reads every page to catch up. With other tests running, that exceeds the default
    // timeout.
    let mut cluster = Cluster::start(3, &[("index-bytes", "1mb"), ("request-timeout-ms", "15000")]);
    let mut connection = cluster.connect(0);
    fill(&mut connection, "HSET h", |number| format!("f{number} {number:0100}"));
    fill(&mut connection, "ZADD z", |number| format!("{number} m{number}"));
    let changed = |step: usize| step * 7919 % MEMBERS;
    for step in 0..900 {
        match step {
            300 => {
                cluster.nodes[2].kill9();
                (0..2).for_each(|at| cluster.wait_until_reachable(at, &[0, 1]));
            }
            600 => {
                cluster.nodes[2].restart();
                (0..3).for_each(|at| cluster.wait_until_reachable(at, &[0, 1, 2]));
            }
            _ => {}
        }
        assert_eq!(connection.run(&format!("HSET h f{} changed", changed(step))).integer(), 0);
        assert_eq!(connection.run(&format!("ZADD z -{} m{}", step + 1, changed(step))).integer(), 0);
    }
    info::wait_until_written_back(&cluster);
    let first: Vec<String> = (0..900).rev().map(|step| format!("m{}", changed(step))).collect();
    for at in 0..3 {
        let mut own = cluster.connect(at);
        own.done("DYN.QUORUM R 1");
        wait::until("its own copies have every change", 60, || {
            let (values, members) = (own.run("HVALS h"), own.run("ZRANGE z 0 -1"));
            let changed = values.items().iter().filter(|value| value.text() == "changed").count();
            (values.items().len(), members.items().len(), changed) == (MEMBERS, MEMBERS, 900)
                && members.items().iter().zip(&first).all(|(member, wanted)| member.text() == *wanted)
        });
        wait::until("the cache is within its limit", 30, || info::number(&cluster, at, "indexes_bytes") <= BUDGET);
        assert!(info::number(&cluster, at, "pages_read") > 500);
    }
}

#[test]
fn a_slow_reader_keeps_its_snapshot_when_the_collection_is_deleted() {
    let cluster = Cluster::single(&[("index-bytes", "1mb")]);
    let (mut slow, mut other) = (cluster.connect(0), cluster.connect(0));
    fill(&mut other, "RPUSH l", |number| format!("{number:0500}"));
    slow.send(&["LRANGE", "l", "0", "-1"]).unwrap();
    // Wait until the reply has started. Most of it does not fit in the socket buffers.
    slow.socket().peek(&mut [0]).unwrap();
    assert_eq!(other.run("DEL l").integer(), 1);
    let returned = slow.receive().unwrap();
    assert!(
        returned.items().iter().map(|element| element.text()).eq((0..MEMBERS).map(|number| format!("{number:0500}")))
    );
}

#[test]
fn very_large_collections_are_renamed_copied_and_stored() {
    let cluster = Cluster::start(3, &[("request-timeout-ms", "15000")]);
    let mut connection = cluster.connect(0);
    for start in (0..MANY).step_by(1000) {
        let numbers: Vec<String> = (start..start + 1000).map(|number| number.to_string()).collect();
        connection.done(&format!("RPUSH l {}", numbers.join(" ")));
        connection.done(&format!("SADD s {}", numbers.join(" ")));
    }
    for (at, (command, returned)) in [
        ("PEXPIREAT l 99999999999999", ":1"),
        ("SET moved text", "+OK"),
        ("RENAMENX l moved", ":0"),
        ("RENAME l moved", "+OK"),
        ("EXISTS l", ":0"),
        ("PEXPIRETIME moved", ":99999999999999"),
        ("ZUNIONSTORE z 1 s WEIGHTS 2", ":70000"),
        ("ZCOUNT z 2 2", ":70000"),
        ("COPY s z REPLACE", ":1"),
        ("SINTERCARD 2 s z", ":70000"),
        ("TTL z", ":-1"),
    ]
    .into_iter()
    .enumerate()
    {
        assert_eq!(cluster.connect(at % 3).run(command).to_string(), returned, "{command}");
    }
    let mut writes_of = |command: &str| {
        let before = info::total(&cluster, "coordinated_puts");
        assert_eq!(connection.done(command).integer(), MANY as i64, "{command}");
        info::total(&cluster, "coordinated_puts") - before
    };
    assert!(writes_of("SUNIONSTORE z s") > 1, "in chunks");
    assert_eq!(writes_of("SUNIONSTORE z z s"), 1, "a partial write would destroy its own source");
    let moved = connection.done("LRANGE moved 0 -1");
    assert!(moved.items().iter().map(Value::text).eq((0..MANY).map(|number| number.to_string())));
}

#[test]
fn a_rename_that_lacks_the_memory_for_one_commit_is_refused() {
    let cluster = Cluster::single(&[("maxmemory", "256mb"), ("request-timeout-ms", "15000")]);
    let mut connection = cluster.connect(0);
    for start in (0..MANY).step_by(1000) {
        let numbers: Vec<String> = (start..start + 1000).map(|number| format!("{number:0150}")).collect();
        connection.done(&format!("RPUSH old {}", numbers.join(" ")));
    }
    let refusal = connection.run("RENAME old new");
    assert!(
        refusal.error().contains("request_bytes_max") && refusal.error().contains("nothing was changed"),
        "{refusal}"
    );
    assert_eq!(["LLEN old", "LLEN new"].map(|line| connection.done(line).integer()), [MANY as i64, 0]);
}

#[test]
fn no_client_sees_a_partial_result_of_a_chunked_rename() {
    let cluster = Cluster::start(3, &[("request-timeout-ms", "15000")]);
    let (mut renaming, mut other) = (cluster.connect(0), cluster.connect(1));
    for start in (0..MANY).step_by(1000) {
        let numbers: Vec<String> = (start..start + 1000).map(|number| number.to_string()).collect();
        other.done(&format!("SADD old {}", numbers.join(" ")));
    }
    renaming.send(&["RENAME", "old", "new"]).unwrap();
    let deadline = Instant::now() + Duration::from_secs(60);
    let first_seen = loop {
        assert!(Instant::now() < deadline, "the destination never appeared");
        match other.run("SCARD new") {
            reply if reply.is_error() => assert!(reply.error().starts_with("BUSY "), "{reply}"),
            reply if reply.integer() > 0 => break reply.integer(),
            _ => {}
        }
    };
    assert_eq!((first_seen, other.done("EXISTS old").integer()), (MANY as i64, 0));
    assert_eq!(renaming.receive().unwrap().to_string(), "+OK");
}

#[test]
fn scattered_writes_to_a_sorted_set_that_exceeds_the_cache_share_their_page_writes() {
    let mut cluster = Cluster::single(&[("index-bytes", "2mb")]);
    let mut connection = cluster.connect(0);
    fill(&mut connection, "ZADD z", |number| format!("{number} m{number}"));
    let before = info::total(&cluster, "pages_written");
    let change = |step: usize| format!("{}.5 m{}", step * 4099 % MEMBERS, step * 7919 % MEMBERS);
    for first in (0..MEMBERS).step_by(10) {
        connection.done(&format!("ZADD z {}", (first..first + 10).map(change).collect::<Vec<_>>().join(" ")));
    }
    let written = info::total(&cluster, "pages_written") - before;
    assert!(written < MEMBERS as i64 / 2, "{written} pages");
    cluster.nodes[0].kill9();
    cluster.nodes[0].restart();
    let all = cluster.connect(0).done("ZRANGE z 0 -1 WITHSCORES");
    let mut steps: Vec<usize> = (0..MEMBERS).collect();
    steps.sort_by_key(|step| step * 4099 % MEMBERS);
    let found = all.items().chunks(2).map(|pair| format!("{} {}", pair[1].text(), pair[0].text()));
    assert!(found.eq(steps.into_iter().map(change)));
}

#[test]
fn removing_thousands_of_elements_reads_only_their_pages() {
    let cluster = Cluster::single(&[("index-bytes", "1mb")]);
    let mut connection = cluster.connect(0);
    fill(&mut connection, "RPUSH l", |number| number.to_string());
    info::wait_until_written_back(&cluster);
    for (command, first) in [("LPOP l 5000", "5000"), ("LTRIM l 5000 -1", "10000"), ("LPOP l many", "10000")] {
        let before = info::total(&cluster, "pages_read");
        connection.run(command);
        let read = info::total(&cluster, "pages_read") - before;
        assert!(read < 60, "{command}: {read} pages");
        assert_eq!(connection.done("LINDEX l 0").text(), first);
    }
}

#[test]
fn large_random_samples_have_the_requested_size() {
    let cluster = Cluster::single(&[]);
    let mut connection = cluster.connect(0);
    fill(&mut connection, "SADD s", |number| format!("m{number}"));
    assert_eq!(connection.done("SRANDMEMBER s -5000").items().len(), 5000);
    let replies = connection.run_lines(["SPOP s 100", "SPOP s 5000", "SMEMBERS s"]);
    assert_eq!(replies.each_ref().map(|reply| reply.items().len()), [100, 5000, MEMBERS - 5100]);
    let distinct: BTreeSet<String> = replies.iter().flat_map(Value::items).map(Value::text).collect();
    assert_eq!(distinct.len(), MEMBERS);
}

#[test]
fn a_valkey_function_can_scan_with_cursors_that_it_keeps_as_numbers() {
    const LIBRARY: &str = "#!lua name=scans
        server.register_function('count', function(keys)
          local cursor, found = 0, 0
          repeat
            local page = server.call('SSCAN', keys[1], tostring(cursor), 'COUNT', 500)
            cursor, found = tonumber(page[1]), found + #page[2]
          until cursor == 0
          return found
        end)";
    let cluster = Cluster::single(&[]);
    let mut connection = cluster.connect(0);
    fill(&mut connection, "SADD s", |number| format!("m{number}"));
    assert_eq!(connection.ask(&["FUNCTION", "LOAD", LIBRARY]).text(), "scans");
    assert_eq!(connection.done("FCALL count 1 s").integer(), MEMBERS as i64);
}

#[test]
fn a_stored_geo_search_reads_only_its_area() {
    let cluster = Cluster::start(5, &[("index-bytes", "1mb")]);
    fill(&mut cluster.connect(0), "GEOADD g", |number| format!("{}e-2 {}e-2 m{number}", number % 200, number / 200));
    info::wait_until_written_back(&cluster);
    let names = |reply: Value| reply.items().iter().map(Value::text).collect::<BTreeSet<_>>();
    let near = names(cluster.connect(0).done("GEOSEARCH g FROMMEMBER m20100 BYRADIUS 3 km"));
    assert_eq!(near.len(), 21);
    for mut connection in (0..5).map(|at| cluster.connect(at)) {
        for command in ["GEOSEARCHSTORE out g FROMMEMBER m20100 BYRADIUS 3 km", "GEORADIUS g 1 1 3 km STOREDIST out"] {
            let before = info::total(&cluster, "pages_read");
            assert_eq!(connection.done(command).integer(), 21);
            assert_eq!(names(connection.done("ZRANGE out 0 -1")), near);
            assert!(info::total(&cluster, "pages_read") - before < 60, "{command}");
        }
    }
}

#[test]
fn a_collection_that_has_just_shrunk_is_returned_like_a_small_one() {
    let cluster = Cluster::single(&[]);
    let mut connection = cluster.connect(0);
    let names: Vec<String> = (0..600).map(|number| format!("member:{number}")).collect();
    connection.done(&format!("SADD s {}", names.join(" ")));
    connection.done(&format!("SREM s {}", names[20..].join(" ")));
    let texts = |reply: &Value| reply.items().iter().map(Value::text).collect::<Vec<_>>();
    assert_eq!(texts(&connection.done("SMEMBERS s")), names[..20]);
    assert_eq!(texts(&connection.done("SSCAN s 0").items()[1]), names[..20]);
}
