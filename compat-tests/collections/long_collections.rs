//! Tests large lists, hashes, sets and sorted sets, which are read and modified through their index. The tests compare
//! them with a model, across crashes, on one node and on several.

use crate::harness::cluster::Cluster;
use crate::harness::load::StopOnDrop;
use crate::harness::resp::{Connection, Value};
use crate::harness::{info, wait};
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The initial number of members, far above the size at which a collection gets an index.
const FIRST: usize = 20_000;

fn fill(connection: &mut Connection, command: &str, word: impl Fn(usize) -> Vec<String>) {
    for start in (0..FIRST).step_by(1000) {
        let words = (start..start + 1000).flat_map(&word);
        let request: Vec<String> = command.split(' ').map(str::to_owned).chain(words).collect();
        let reply = connection.ask(&request);
        assert!(!reply.is_error(), "{reply}");
    }
}

fn texts(reply: &Value) -> Vec<String> {
    reply.items().iter().map(Value::text).collect()
}

fn check_list(connection: &mut Connection, model: &VecDeque<String>) {
    assert_eq!(connection.run("LLEN l").integer(), model.len() as i64);
    assert!(texts(&connection.run("LRANGE l 0 -1")).iter().eq(model), "the whole list");
    assert!(texts(&connection.run("LRANGE l 0 99")).iter().eq(model.iter().take(100)));
    assert!(texts(&connection.run("LRANGE l -100 -1")).iter().eq(model.iter().skip(model.len() - 100)));
    assert!(texts(&connection.run("LRANGE l 5 9")).iter().eq(model.range(5..10)));
    assert!(texts(&connection.run("LRANGE l -9 -5")).iter().eq(model.range(model.len() - 9..model.len() - 4)));
    assert!(texts(&connection.run("LRANGE l 9000 9009")).iter().eq(model.range(9000..9010)));
    assert!(texts(&connection.run("LRANGE l 9 5")).is_empty());
    assert!(connection.run("ZRANGE l 9000 9009").is_error());
    assert_eq!(connection.run("LINDEX l 7").text(), model[7]);
}

#[test]
fn a_large_list_matches_its_model_before_and_after_a_crash() {
    let mut cluster = Cluster::single(&[]);
    let mut connection = cluster.connect(0);
    fill(&mut connection, "RPUSH l", |number| vec![number.to_string()]);
    let mut model: VecDeque<String> = (0..FIRST).map(|number| number.to_string()).collect();
    for round in 0..2 {
        for number in 0..3000 {
            let text = format!("{round}-{number}");
            match number % 6 {
                0 | 1 => {
                    model.push_front(text.clone());
                    assert_eq!(connection.run(&format!("LPUSH l {text}")).integer(), model.len() as i64);
                }
                2 => {
                    model.push_back(text.clone());
                    assert_eq!(connection.run(&format!("RPUSH l {text}")).integer(), model.len() as i64);
                }
                3 => assert_eq!(connection.run("LPOP l").text(), model.pop_front().unwrap()),
                4 => assert_eq!(connection.run("RPOP l").text(), model.pop_back().unwrap()),
                _ => {
                    model[3].clone_from(&text);
                    connection.done(&format!("LSET l 3 {text}"));
                }
            }
        }
        check_list(&mut connection, &model);
        cluster.nodes[0].kill9();
        cluster.nodes[0].restart();
        connection = cluster.connect(0);
        check_list(&mut connection, &model);
    }
    assert_eq!(connection.run("DBSIZE").integer(), 1);
    assert_eq!(connection.run("EXPIRE l 1000").integer(), 1);
    assert_eq!(connection.run("LPUSH l x").integer(), model.len() as i64 + 1);
    assert!(connection.run("TTL l").integer() > 900);
    assert_eq!(connection.run("DEL l").integer(), 1);
    assert_eq!(connection.run("RPUSH l new").integer(), 1);
    assert_eq!(connection.run("TTL l").integer(), -1);
}

#[test]
fn a_paged_set_of_512_integers_is_listed_in_ascending_order() {
    let cluster = Cluster::single(&[]);
    let mut connection = cluster.connect(0);
    // Long numbers make the set large enough to be paged.
    let ascending: Vec<String> = (-256..256_i64).map(|number| (number << 54).to_string()).collect();
    for number in ascending.iter().rev() {
        assert_eq!(connection.run(&format!("SADD s {number}")).integer(), 1);
    }
    let scanned = connection.run("SSCAN s 0");
    assert_eq!((scanned.items()[0].text().as_str(), &texts(&scanned.items()[1])), ("0", &ascending));
    for line in ["SMEMBERS s", "SRANDMEMBER s 512", "SORT s BY nosort", "SINTER s s", "SPOP s 512"] {
        assert_eq!(texts(&connection.run(line)), ascending, "{line}");
    }
}

#[test]
fn a_range_that_is_too_long_for_an_excerpt_is_stored() {
    let cluster = Cluster::single(&[]);
    let mut connection = cluster.connect(0);
    fill(&mut connection, "ZADD z", |number| vec![number.to_string(), number.to_string()]);
    for line in ["ZRANGESTORE part z 100 5099", "ZRANGESTORE part z 0 +inf BYSCORE LIMIT 100 5000"] {
        assert_eq!(connection.run(line).to_string(), ":5000", "{line}");
        assert_eq!(texts(&connection.run("ZRANGE part 0 0")), ["100"], "{line}");
    }
}

#[test]
fn members_of_large_collections_are_found_by_name() {
    let cluster = Cluster::single(&[]);
    let mut connection = cluster.connect(0);
    fill(&mut connection, "HSET h", |number| vec![format!("f{number}"), number.to_string()]);
    fill(&mut connection, "SADD s", |number| vec![format!("m{number}")]);
    fill(&mut connection, "ZADD z", |number| vec![number.to_string(), format!("m{number}")]);
    for (line, answer) in [
        ("HGET h f77", "\"77\""),
        ("HSET h f77 new more 1", ":1"),
        ("HGET h f77", "\"new\""),
        ("HINCRBY h more 4", ":5"),
        ("HINCRBY h f78 4", ":82"),
        ("HMGET h more f78 none", "[\"5\", \"82\", nil]"),
        ("HDEL h f0 f1 none", ":2"),
        ("HLEN h", ":19999"),
        ("HEXISTS h f1", ":0"),
        ("SADD s m1 new", ":1"),
        ("SISMEMBER s new", ":1"),
        ("SREM s m1 m2 none", ":2"),
        ("SCARD s", ":19999"),
        ("ZADD z XX CH 5.5 m7 9 none", ":1"),
        ("ZSCORE z m7", "\"5.5\""),
        ("ZINCRBY z 1 m7", "\"6.5\""),
        ("ZREM z m7", ":1"),
        ("ZCARD z", ":19999"),
        ("ZRANGE z 5 7", "[\"m5\", \"m6\", \"m8\"]"),
        ("GET h", "-WRONGTYPE Operation against a key holding the wrong kind of value"),
        ("LPUSH h x", "-WRONGTYPE Operation against a key holding the wrong kind of value"),
        ("HGET s x", "-WRONGTYPE Operation against a key holding the wrong kind of value"),
    ] {
        assert_eq!(connection.run(line).to_string(), answer, "{line}");
    }
}

#[test]
fn a_large_list_with_one_replica_can_be_changed_through_any_node() {
    let cluster = Cluster::start(2, &[]);
    cluster.set_policy(0, 1, "N 1 R 1 W 1");
    let [mut one, mut other] = [0, 1].map(|at| cluster.connect(at));
    one.done("SELECT 1");
    other.done("SELECT 1");
    fill(&mut one, "RPUSH l", |number| vec![number.to_string()]);
    for number in 0..200 {
        let length = (FIRST + 2 * number + 1) as i64;
        assert_eq!(one.run(&format!("LPUSH l one-{number}")).integer(), length);
        assert_eq!(other.run(&format!("LPUSH l other-{number}")).integer(), length + 1);
    }
    for node in [&mut one, &mut other] {
        assert_eq!(texts(&node.run("LRANGE l 0 2")), ["other-199", "one-199", "other-198"]);
        assert_eq!(node.run("LLEN l").integer(), FIRST as i64 + 400);
        assert_eq!(node.run("LINDEX l -1").text(), (FIRST - 1).to_string());
    }
}

#[test]
fn a_large_sorted_set_is_read_by_rank_and_score() {
    let cluster = Cluster::start(3, &[]);
    let mut connection = cluster.connect(1);
    // Each score has two members.
    fill(&mut connection, "ZADD z", |number| vec![(number / 2).to_string(), format!("m{number:05}")]);
    for (line, answer) in [
        ("ZRANGE z 15000 15002", "[\"m15000\", \"m15001\", \"m15002\"]"),
        ("ZRANGE z -2 -1 WITHSCORES", "[\"m19998\", \"9999\", \"m19999\", \"9999\"]"),
        ("ZRANGE z 1 2 REV", "[\"m19998\", \"m19997\"]"),
        ("ZREVRANGE z 10000 10000", "[\"m09999\"]"),
        ("ZRANGE z 30000 30005", "[]"),
        ("ZRANK z m12345", ":12345"),
        ("ZREVRANK z m12345", ":7654"),
        ("ZRANK z none", "nil"),
        ("ZCOUNT z (5 7", ":4"),
        ("ZCOUNT z -inf +inf", ":20000"),
        ("ZRANGEBYSCORE z 5000 +inf LIMIT 1 2", "[\"m10001\", \"m10002\"]"),
        ("ZREVRANGEBYSCORE z (5000 0 LIMIT 0 2", "[\"m09999\", \"m09998\"]"),
        ("ZRANGE z 5 (6 BYSCORE", "[\"m00010\", \"m00011\"]"),
        ("ZPOPMIN z", "[\"m00000\", \"0\"]"),
        ("ZPOPMAX z 2", "[\"m19999\", \"9999\", \"m19998\", \"9999\"]"),
        ("ZINCRBY z 20000 m00001", "\"20000\""),
        ("ZRANGE z -1 -1", "[\"m00001\"]"),
        ("ZRANK z m00002", ":0"),
        ("ZADD z -1 m00500", ":0"),
        ("ZRANK z m00500", ":0"),
        ("ZREMRANGEBYRANK z 0 1", ":2"),
        ("ZREMRANGEBYSCORE z 2 3", ":4"),
        ("ZRANGE z 0 1", "[\"m00003\", \"m00008\"]"),
        ("ZCARD z", ":19991"),
    ] {
        assert_eq!(connection.run(line).to_string(), answer, "{line}");
    }
}

#[test]
fn a_large_set_is_scanned_page_by_page_through_any_node() {
    let cluster = Cluster::start(3, &[]);
    let mut connections = [0, 1, 2].map(|node| cluster.connect(node));
    fill(&mut connections[0], "SADD s", |number| vec![format!("m{number}")]);
    let (mut cursor, mut found, mut pages) = ("0".to_owned(), Vec::new(), 0);
    loop {
        // Members that are added and removed during the scan must not affect the others.
        assert!(!connections[1].run(&format!("SREM s new{pages}")).is_error());
        assert!(!connections[2].run(&format!("SADD s new{}", pages + 1)).is_error());
        let page = connections[pages % 3].run(&format!("SSCAN s {cursor} COUNT 500"));
        found.extend(texts(&page.items()[1]));
        cursor = page.items()[0].text();
        pages += 1;
        if cursor == "0" {
            break;
        }
    }
    found.retain(|member| !member.starts_with("new"));
    found.sort();
    found.dedup();
    assert!((40..60).contains(&pages) && found.len() == FIRST, "{pages} pages, {} members", found.len());
}

#[test]
fn a_large_list_stays_consistent_while_a_node_crashes_and_restarts() {
    let mut cluster = Cluster::start(3, &[]);
    let mut connection = cluster.connect(0);
    fill(&mut connection, "RPUSH l", |number| vec![number.to_string()]);
    let mut model: VecDeque<String> = (0..FIRST).map(|number| number.to_string()).collect();
    for round in 0..3 {
        // The first round uses one node, and the later rounds alternate between nodes.
        let through: &[usize] = [&[0][..], &[0, 1], &[0, 1, 2]][round];
        let mut connections: Vec<Connection> = through.iter().map(|node| cluster.connect(*node)).collect();
        for number in 0..600 {
            let connection = &mut connections[number % through.len()];
            let text = format!("{round}-{number}");
            match number % 5 {
                0 | 1 => {
                    model.push_front(text.clone());
                    assert_eq!(connection.run(&format!("LPUSH l {text}")).integer(), model.len() as i64);
                }
                2 => assert_eq!(connection.run("RPOP l").text(), model.pop_back().unwrap()),
                3 => assert_eq!(connection.run("LINDEX l 15000").text(), model[15_000]),
                _ => {
                    model[2].clone_from(&text);
                    connection.done(&format!("LSET l 2 {text}"));
                }
            }
        }
        connections.iter_mut().for_each(|connection| check_list(connection, &model));
        match round {
            // The next round runs without this node.
            0 => cluster.nodes[2].kill9(),
            1 => cluster.nodes[2].restart(),
            _ => {}
        }
    }
}

#[test]
fn a_returning_home_node_receives_only_the_changes_that_it_missed() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.set_policy(0, 0, "R 1 W 3");
    let mut connection = cluster.connect(0);
    fill(&mut connection, "HSET h", |number| vec![format!("f{number}"), format!("{number:0100}")]);
    cluster.set_policy(0, 0, "R 1 W 2");
    assert_eq!(cluster.nodes[2].sigterm().code(), Some(0));
    for line in ["HSET h f1 other new one", "HDEL h f2 f3", "HINCRBY h count 7"] {
        connection.done(line);
    }
    let moved =
        |cluster: &Cluster, nodes| (0..nodes).map(|at| info::number(cluster, at, "exchange_bytes")).sum::<i64>();
    let before = moved(&cluster, 2);
    cluster.nodes[2].restart();
    let (line, mut returned) = ("HMGET h f1 f2 f3 f4 new count", cluster.connect(2));
    let wanted = connection.done(line);
    wait::until("the restarted node has caught up", 60, || returned.run(line) == wanted);
    let bytes = moved(&cluster, 3) - before;
    assert!((1..FIRST as i64 * 50).contains(&bytes), "{bytes} bytes");
}

#[test]
fn any_home_node_serves_reads_of_an_idle_large_collection() {
    let cluster = Cluster::start(3, &[]);
    cluster.set_policy(0, 0, "R 2 W 3");
    fill(&mut cluster.connect(0), "SADD s", |number| vec![number.to_string()]);
    std::thread::sleep(Duration::from_millis(200));
    let forwarded = || info::total(&cluster, "forwarded");
    let before = forwarded();
    for at in 0..3 {
        let mut connection = cluster.connect(at);
        let listed = ["SISMEMBER s 7", "SCARD s", "TYPE s"];
        assert_eq!(listed.map(|line| connection.run(line).to_string()), [":1", ":20000", "+set"]);
    }
    assert_eq!(forwarded(), before);
    for at in 0..3 {
        std::thread::sleep(Duration::from_millis(200));
        assert_eq!(cluster.connect(at).run(&format!("SADD s 7 new{at}")).integer(), 1);
    }
    assert_eq!(forwarded(), before + 2, "the first home makes all changes");
}

#[test]
fn every_node_finds_a_large_collection_before_its_index_is_loaded() {
    // The timeout is generous, because a node that does not store the key cannot know how long loading takes.
    let mut cluster = Cluster::start(4, &[("request-timeout-ms", "5000")]);
    fill(&mut cluster.connect(0), "SADD s", |number| vec![number.to_string()]);
    cluster.connect(0).done("PEXPIREAT s 99999999999999");
    for at in 0..4 {
        assert_eq!(cluster.nodes[at].sigterm().code(), Some(0));
        cluster.nodes[at].restart();
        (0..4).for_each(|at| cluster.wait_until_reachable(at, &[0, 1, 2, 3]));
    }
    for at in 0..4 {
        let mut connection = cluster.connect(at);
        assert_eq!(texts(&connection.done("KEYS *")), ["s"], "node {at}");
        let listed =
            ["TYPE s", "EXISTS s t", "PEXPIRETIME s", "SISMEMBER s 7"].map(|line| connection.run(line).to_string());
        assert_eq!(listed, ["+set", ":1", ":99999999999999", ":1"], "node {at}");
    }
}

#[test]
fn clients_read_their_own_writes_to_large_collections_without_overlapping_quorums() {
    let cluster = Cluster::start(3, &[]);
    cluster.set_policy(0, 0, "R 1 W 1");
    fill(&mut cluster.connect(0), "HSET h", |number| vec![format!("f{number}"), number.to_string()]);
    let change = &|at: usize| {
        let mut connection = cluster.connect(at);
        for number in 0..1000 {
            assert!(!connection.run(&format!("HSET h own{at} {number}")).is_error());
            assert_eq!(connection.run(&format!("HGET h own{at}")).to_string(), format!("\"{number}\""), "node {at}");
        }
    };
    // Run the clients concurrently, because replicas lag under heavy writes.
    std::thread::scope(|scope| {
        for at in 0..3 {
            scope.spawn(move || change(at));
        }
    });
}

/// Generic key commands treat a large collection like any other key, through each of three nodes.
#[test]
fn generic_commands_work_on_large_collections() {
    let cluster = Cluster::start(3, &[]);
    for at in 0..3 {
        let mut connection = cluster.connect(at);
        let mut check =
            |line: &str, wanted: &str| assert_eq!(connection.run(line).to_string(), wanted, "{line}, node {at}");
        let fields: String = (0..600).map(|field| format!(" field:{field} {field:050}")).collect();
        check(&format!("HSET long{fields}"), ":600");
        for (line, wanted) in [
            ("EXISTS long", ":1"),
            ("TYPE long", "+hash"),
            ("EXPIRE long 1000", ":1"),
            ("PERSIST long", ":1"),
            ("TTL long", ":-1"),
            ("COPY long other", ":1"),
            ("HLEN other", ":600"),
            ("DEL long", ":1"),
            ("EXISTS long", ":0"),
            ("HLEN long", ":0"),
            ("HSET long field:1 again", ":1"),
            ("HLEN long", ":1"),
            ("RENAME other long", "+OK"),
            ("HLEN long", ":600"),
            ("EXISTS other", ":0"),
            ("SET long text", "+OK"),
            ("GET long", "\"text\""),
            ("UNLINK long", ":1"),
            ("HLEN long", ":0"),
        ] {
            check(line, wanted);
        }
    }
}

/// For the full-size test, run `MEMBERS=1000000 cargo test --test compat -- a_long_sorted_set_is_filled`. The default
/// size takes only seconds.
#[test]
fn a_long_sorted_set_is_filled_in_pipelines_and_all_replicas_agree() {
    const AT_ONCE: usize = 200;
    const PIPELINE: usize = 16;
    let members = std::env::var("MEMBERS").map_or(32_000, |members| members.parse().expect("a number of members"));
    let cluster = Cluster::start(3, &[]);
    let mut connection = cluster.connect(0);
    for start in (0..members).step_by(AT_ONCE * PIPELINE) {
        let commands: Vec<usize> = (start..members.min(start + AT_ONCE * PIPELINE)).step_by(AT_ONCE).collect();
        for first in &commands {
            let pairs = (*first..members.min(first + AT_ONCE)).flat_map(|at| [at.to_string(), format!("{at:07}")]);
            let request: Vec<String> = ["ZADD", "z"].map(str::to_owned).into_iter().chain(pairs).collect();
            connection.send(&request).unwrap();
        }
        for first in &commands {
            let reply = connection.receive().unwrap();
            assert_eq!(reply.to_string(), format!(":{}", AT_ONCE.min(members - first)), "from {first} on");
        }
    }
    let middle = members / 2;
    for at in 0..3 {
        let mut connection = cluster.connect(at);
        let name = |at: usize| format!("\"{at:07}\"");
        for (line, wanted) in [
            ("ZCARD z".to_owned(), format!(":{members}")),
            (format!("ZRANK z {middle:07}"), format!(":{middle}")),
            (format!("ZRANGE z {middle} {}", middle + 1), format!("[{}, {}]", name(middle), name(middle + 1))),
            (format!("ZRANGEBYSCORE z ({middle} +inf LIMIT 0 1"), format!("[{}]", name(middle + 1))),
            ("ZREVRANGE z 0 0".to_owned(), format!("[{}]", name(members - 1))),
        ] {
            assert_eq!(connection.run(&line).to_string(), wanted, "{line}, node {at}");
        }
        // From here on, read only this node's own copy.
        connection.done("DYN.QUORUM R 1");
        wait::until("a node has all members", 30, || connection.run("ZCARD z").integer() == members as i64);
        let all = texts(&connection.run("ZRANGE z 0 -1"));
        assert!(
            all.len() == members && all.iter().enumerate().all(|(at, own)| *own == format!("{at:07}")),
            "node {at}"
        );
    }
}

/// A long reply is generated as the client reads it, from a snapshot taken when the command ran.
#[test]
fn a_slow_reader_gets_a_snapshot_of_a_large_collection() {
    let cluster = Cluster::start(3, &[]);
    let mut other = cluster.connect(1);
    let value = |number: usize, round: usize| format!("{round}{number:0999}");
    let set = |other: &mut Connection, round: usize| {
        for start in (0..12_000).step_by(200) {
            let fields = (start..start + 200).flat_map(|number| [format!("{number:05}"), value(number, round)]);
            let request: Vec<String> = ["HSET", "h"].map(str::to_owned).into_iter().chain(fields).collect();
            assert!(!other.ask(&request).is_error());
        }
    };
    set(&mut other, 1);
    let mut slow = [2, 3].map(|protocol| {
        let mut connection = cluster.connect(0);
        connection.done(&format!("HELLO {protocol}"));
        connection.send(&["HGETALL", "h"]).unwrap();
        // Wait until the reply has started. Most of it does not fit in the socket buffers.
        connection.socket().peek(&mut [0]).unwrap();
        connection
    });
    set(&mut other, 2);
    assert_eq!(other.run("HDEL h 00007").integer(), 1);
    for connection in &mut slow {
        let reply = connection.receive().unwrap();
        assert_eq!(reply.field("00007").text(), value(7, 1));
        let listed: Vec<String> = match &reply {
            Value::Map(entries) => entries.iter().map(|(_, value)| value.text()).collect(),
            flat => flat.items().iter().skip(1).step_by(2).map(Value::text).collect(),
        };
        assert!(listed.len() == 12_000 && listed.iter().all(|value| value.starts_with('1')), "{} fields", listed.len());
    }
    assert_eq!(other.run("HLEN h").integer(), 11_999);
}

#[test]
fn members_move_between_large_collections_through_any_node() {
    let cluster = Cluster::start(4, &[]);
    for at in 0..4 {
        let mut connection = cluster.connect(at);
        connection.done(&format!("SELECT {at}"));
        let numbers = |word: fn(usize) -> String| (0..1000).map(word).collect::<String>();
        connection.done(&format!("RPUSH l{}", numbers(|number| format!(" {}", number % 400))));
        connection.done(&format!("SADD s{}", numbers(|number| format!(" {number}"))));
        connection.done(&format!("ZADD z{}", numbers(|number| format!(" {number} m{number}"))));
        let wrong = "-WRONGTYPE Operation against a key holding the wrong kind of value";
        for (line, wanted) in [
            ("RPOPLPUSH l short", r#""199""#),
            ("LMOVE l short LEFT RIGHT", r#""0""#),
            ("LMOVE short l LEFT LEFT", r#""199""#),
            ("RPOPLPUSH l l", r#""198""#),
            ("LMPOP 2 none l LEFT COUNT 3", r#"["l", ["198", "199", "1"]]"#),
            ("LMPOP 1 l RIGHT COUNT 2", r#"["l", ["197", "196"]]"#),
            ("LMOVE l s LEFT LEFT", wrong),
            ("LREM l -2 7", ":2"),
            ("LPOS l 7 COUNT 0", "[:5]"),
            ("LREM l 2 8", ":2"),
            ("LPOS l 8 COUNT 0", "[:802]"),
            ("LREM l 0 9", ":3"),
            ("LREM l 0 none", ":0"),
            ("LLEN l", ":987"),
            ("ZMPOP 2 none z MAX COUNT 2", r#"["z", [["m999", "999"], ["m998", "998"]]]"#),
            ("ZMPOP 1 z MIN", r#"["z", [["m0", "0"]]]"#),
            ("SMOVE s few 7", ":1"),
            ("SMOVE s few 7", ":0"),
            ("SMOVE s l 7", wrong),
            ("SMOVE few s 7", ":1"),
            ("SCARD s", ":1000"),
            ("WATCH l s", "+OK"),
            ("MULTI", "+OK"),
            ("EXPIRE s 1000", "+QUEUED"),
            ("RPOPLPUSH l short", "+QUEUED"),
            ("EXEC", r#"[:1, "195"]"#),
            ("EXPIRE s 500 GT", ":0"),
            ("PEXPIREAT s 99999999999999 GT", ":1"),
            ("PEXPIRETIME s", ":99999999999999"),
        ] {
            assert_eq!(connection.run(line).to_string(), wanted, "{line}, node {at}");
        }
    }
}

/// Several clients push to a list and keep extending its expiry. One home node is down for longer than the time to
/// live.
#[test]
fn a_large_list_survives_while_its_expiry_is_extended() {
    const TO_LIVE: Duration = Duration::from_secs(6);
    // The timeout is generous, because a home node whose copy has expired needs the whole list.
    let mut cluster = Cluster::start(3, &[("request-timeout-ms", "5000")]);
    fill(&mut cluster.connect(0), "RPUSH l", |number| vec![number.to_string()]);
    let expire = &format!("EXPIRE l {}", TO_LIVE.as_secs());
    cluster.connect(0).done(expire);
    assert_eq!(cluster.nodes[2].sigterm().code(), Some(0));
    let until = Instant::now() + 2 * TO_LIVE;
    let add = |mut connection: Connection| {
        let mut added = 0;
        while Instant::now() < until {
            connection.done("LPUSH l new");
            assert_eq!(connection.done(expire).integer(), 1);
            added += 1;
            std::thread::sleep(Duration::from_millis(10));
        }
        added
    };
    let added: i64 = std::thread::scope(|scope| {
        let clients = [0, 1, 0, 1].map(|at| cluster.connect(at)).map(|connection| scope.spawn(move || add(connection)));
        std::thread::sleep(TO_LIVE);
        cluster.nodes[2].restart();
        clients.into_iter().map(|client| client.join().unwrap()).sum()
    });
    for at in 0..3 {
        let mut connection = cluster.connect(at);
        assert_eq!(connection.done(expire).integer(), 1);
        assert_eq!(connection.done("LLEN l").integer(), FIRST as i64 + added, "node {at}");
    }
    let mut connection = cluster.connect(2);
    connection.done("PEXPIRE l 100");
    wait::until("it has expired", 30, || connection.done("DBSIZE").integer() == 0);
    assert_eq!(connection.done("LPUSH l anew").integer(), 1);
}

/// Runs commands that need only a few members of a large collection, through its home nodes and through another node.
#[test]
fn range_geo_and_set_queries_work_on_large_collections_through_any_node() {
    let cluster = Cluster::start(4, &[]);
    let mut connection = cluster.connect(0);
    fill(&mut connection, "ZADD words", |number| vec!["0".to_owned(), format!("w{number:05}")]);
    fill(&mut connection, "ZADD z", |number| vec![number.to_string(), format!("w{number:05}")]);
    fill(&mut connection, "SADD s", |number| vec![format!("w{number:05}")]);
    fill(&mut connection, "RPUSH l", |number| vec![number.to_string()]);
    let degrees = |steps: usize| (steps as f64 / 10.0).to_string();
    fill(&mut connection, "GEOADD g", |at| vec![degrees(at % 200), degrees(at / 200), format!("p{at}")]);
    connection.done("SADD few w00007 w19999 other");
    connection.done(&format!("SADD some{}", (0..1000).map(|at| format!(" w{:05}", 19_998 + at)).collect::<String>()));
    for at in 0..4 {
        let mut connection = cluster.connect(at);
        for (line, wanted) in [
            ("ZRANGEBYLEX words (w00009 [w00011", r#"["w00010", "w00011"]"#),
            ("ZRANGE words + [w1 BYLEX REV LIMIT 9000 1", r#"["w10999"]"#),
            ("ZLEXCOUNT words [w1 +", ":10000"),
            ("ZLEXCOUNT z [w1 +", ":10000"),
            ("ZRANGEBYSCORE z (0 +inf LIMIT 15000 2", r#"["w15001", "w15002"]"#),
            ("ZRANGESTORE top z 0 1 REV", ":2"),
            ("ZRANGE top 0 -1", r#"["w19998", "w19999"]"#),
            ("ZRANGESTORE top words [w00005 + BYLEX LIMIT 2 1", ":1"),
            ("ZRANGE top 0 -1", r#"["w00007"]"#),
            ("GEOSEARCH g FROMMEMBER p205 BYBOX 30 1 km ASC COUNT 1", r#"["p205"]"#),
            ("GEORADIUS g 0.52 0.1 10 km ASC", r#"["p205", "p206"]"#),
            ("GEOSEARCH g FROMMEMBER none BYRADIUS 1 km", "-ERR could not decode requested zset member"),
            ("GEOADD g XX CH 0.5 0.1 p205", ":0"),
            ("SINTERCARD 2 s few", ":2"),
            ("SINTERCARD 2 s some", ":2"),
            ("SINTER s few some", r#"["w19999"]"#),
            ("SINTER s none", "[]"),
            ("SDIFF few s", r#"["other"]"#),
            ("SDIFFSTORE rest some s", ":998"),
            ("SDIFFSTORE rest s some", ":19998"),
            ("SINTERSTORE rest s none", ":0"),
            ("EXISTS rest", ":0"),
            ("ZINTER 2 z few WITHSCORES", r#"["w00007", "8", "w19999", "20000"]"#),
            ("SINTER few l", "-WRONGTYPE Operation against a key holding the wrong kind of value"),
            ("LPOS l 15000 RANK -1", ":15000"),
            ("LINDEX l 20000", "nil"),
            ("LINSERT l AFTER 15000 new", ":20001"),
            ("LINSERT l AFTER none new", ":-1"),
            ("LINDEX l 15001", r#""new""#),
            ("LREM l 1 new", ":1"),
            ("OBJECT ENCODING s", r#""hashtable""#),
            ("PERSIST s", ":0"),
            ("EXPIRE s 1000", ":1"),
            ("PERSIST s", ":1"),
            ("TTL s", ":-1"),
        ] {
            assert_eq!(connection.run(line).to_string(), wanted, "{line}, node {at}");
        }
        assert_eq!(connection.run("SRANDMEMBER s -7").items().len(), 7);
        assert_eq!(connection.run("ZRANGEBYLEX words [w1 + LIMIT 3 5000").items()[4999].text(), "w15002");
        assert!((500_000..700_000).contains(&connection.run("MEMORY USAGE s").integer()), "node {at}");
    }
}

/// PERSIST does not rewrite the members, so each still carries its old expiry time.
#[test]
fn persist_keeps_a_large_set_on_every_home_node() {
    let mut cluster = Cluster::start(3, &[("request-timeout-ms", "5000")]);
    fill(&mut cluster.connect(0), "SADD s", |number| vec![number.to_string()]);
    assert_eq!(cluster.nodes[2].sigterm().code(), Some(0));
    let (mut connection, over) = (cluster.connect(0), Instant::now() + Duration::from_secs(6));
    connection.done("MULTI");
    ["EXPIRE s 5", "PERSIST s", "SADD s new"].iter().for_each(|line| drop(connection.done(line)));
    assert_eq!(connection.run("EXEC").to_string(), "[:1, :1, :1]");
    std::thread::sleep(over.saturating_duration_since(Instant::now()));
    cluster.nodes[2].restart();
    for at in 0..3 {
        let mut connection = cluster.connect(at);
        connection.done("DYN.QUORUM R 1");
        wait::until("the local copy has all members", 30, || {
            connection.run("SCARD s") == Value::Integer(FIRST as i64 + 1)
        });
        assert_eq!(connection.run("TTL s").integer(), -1);
    }
}

#[test]
fn transactions_watch_large_collections_through_any_node() {
    let cluster = Cluster::start(4, &[]);
    for at in 0..4 {
        let (mut watcher, mut other) = (cluster.connect(at), cluster.connect((at + 1) % 4));
        let fields: String = (0..3000).map(|field| format!(" {field} {field}")).collect();
        for (meanwhile, write, wanted) in [
            ("HLEN h", "HSET h new 1", "[:1]"),
            ("HINCRBY h 7 1", "HSET h new 1", "nil"),
            ("HDEL h 8", "DEL h", "nil"),
            ("EXPIRE h 1000", "SET h text", "nil"),
            ("HLEN h", "DEL h", "[:1]"),
            ("HLEN h", "SET h text", "[+OK]"),
        ] {
            other.done(&format!("HSET h{fields}"));
            watcher.done("WATCH h");
            other.done(meanwhile);
            watcher.done("MULTI");
            watcher.done(write);
            assert_eq!(watcher.run("EXEC").to_string(), wanted, "{meanwhile}, then {write}, node {at}");
        }
        assert_eq!(other.run("GETDEL h").text(), "text");
    }
}

/// `DEL` succeeds even while other clients keep pushing to the list.
#[test]
fn deleting_a_busy_large_list_removes_it_from_every_home_node() {
    let cluster = Cluster::start(3, &[]);
    fill(&mut cluster.connect(0), "RPUSH l", |number| vec![format!("old{number}")]);
    let is_deleted = std::sync::atomic::AtomicBool::new(false);
    std::thread::scope(|scope| {
        let running = StopOnDrop(&is_deleted);
        for at in 0..3 {
            let (mut connection, is_deleted) = (cluster.connect(at), &is_deleted);
            connection.done("RPUSH l new");
            scope.spawn(move || {
                while !is_deleted.load(std::sync::atomic::Ordering::Relaxed) {
                    connection.done("RPUSH l new");
                }
                connection.done("RPUSH l new");
            });
        }
        let deleted = cluster.connect(1).run("DEL l");
        drop(running);
        assert_eq!(deleted, Value::Integer(1));
    });
    let left = cluster.connect(0).run("LRANGE l 0 -1");
    assert!(texts(&left).len() >= 3 && texts(&left).iter().all(|element| element == "new"));
    for at in 0..3 {
        let mut connection = cluster.connect(at);
        connection.done("DYN.QUORUM R 1");
        wait::until("the local copy has only the new elements", 30, || connection.run("LRANGE l 0 -1") == left);
    }
}

#[test]
fn indexes_are_evicted_when_they_exceed_their_memory_limit() {
    let cluster = Cluster::start(3, &[("index-bytes", "1mb")]);
    let mut connection = cluster.connect(0);
    let elements: String = (0..200).map(|number| format!(" {number:050}")).collect();
    (0..40).for_each(|list| drop(connection.done(&format!("RPUSH l{list}{elements}"))));
    for (round, list) in (1..=3).flat_map(|round| (0..40).map(move |list| (round, list))) {
        assert_eq!(connection.run(&format!("LPUSH l{list} {round}")).integer(), 200 + round);
    }
    assert_eq!(texts(&cluster.connect(1).run("LRANGE l0 0 2")), ["3", "2", "1"]);
    for at in 0..3 {
        let [evicted, bytes] = ["indexes_evicted", "indexes_bytes"].map(|field| info::number(&cluster, at, field));
        assert!(evicted > 0 && (1..=1 << 20).contains(&bytes), "node {at}: {evicted} evicted, {bytes} bytes");
    }
}
