//! Lua scripts as clients see them. Redis's own suite checks the language and its libraries (`compat-tests/suites`).

use super::isolation::fill;
use crate::harness::cluster::{Cluster, spread};
use crate::harness::resp::{Connection, Value, request};
use crate::harness::{info, wait};
use std::thread::scope;
use std::time::Duration;

fn eval(connection: &mut Connection, script: &str, keys: &[&str]) -> Value {
    connection.ask(&[&["EVAL", script, &keys.len().to_string()], keys].concat())
}

#[test]
fn a_script_that_one_node_knows_runs_at_every_node_until_it_is_flushed() {
    let mut cluster = Cluster::start(3, &[]);
    let sha = cluster.connect(0).ask(&["SCRIPT", "LOAD", "return redis.call('INCR', KEYS[1])"]).text();
    cluster.nodes[0].kill9();
    assert_eq!(cluster.connect(1).done(&format!("EVALSHA {sha} 1 counter")).integer(), 1);
    cluster.start_all();
    assert_eq!(cluster.connect(0).done(&format!("EVALSHA {} 1 counter", sha.to_uppercase())).integer(), 2);
    cluster.connect(2).done("SCRIPT FLUSH");
    assert_eq!(cluster.connect(0).done(&format!("SCRIPT EXISTS {sha}")).to_string(), "[:0]");
    assert!(cluster.connect(1).run(&format!("EVALSHA {sha} 1 counter")).error().starts_with("NOSCRIPT "));
}

/// The scripts find their keys in opposite orders, which would deadlock if they waited for each other.
#[test]
fn scripts_are_isolated_on_keys_that_they_have_not_declared() {
    const MOVE: &str = "local from, to = tonumber(redis.call('GET', ARGV[1])), tonumber(redis.call('GET', ARGV[2])) \
        redis.call('SET', ARGV[1], from - 1) redis.call('SET', ARGV[2], to + 1) \
        redis.call('HSET', 'move:' .. redis.call('INCR', 'moves'), 'from', ARGV[1]) return from + to";
    for nodes in [1, 4] {
        let cluster = Cluster::start(nodes, &[]);
        cluster.connect(0).done("MSET a 500 b 500");
        scope(|scope| {
            for client in 0..6 {
                let (mut connection, keys) =
                    (cluster.connect(client % nodes), if client % 2 == 0 { ["a", "b"] } else { ["b", "a"] });
                scope.spawn(move || {
                    (0..30).for_each(|_| {
                        assert_eq!(connection.ask(&["EVAL", MOVE, "0", keys[0], keys[1]]), Value::Integer(1000))
                    })
                });
            }
        });
        assert_eq!(cluster.connect(0).done("MGET a b moves").to_string(), r#"["500", "500", "180"]"#);
        assert_eq!(cluster.connect(0).done("KEYS move:*").items().len(), 180);
    }
}

/// Runs a script that counts in a channel from twelve clients, and checks that the runs share commits instead of
/// aborting each other.
fn assert_undeclared_keys_share_commits(nodes: usize, script: &str) {
    const CLIENTS: usize = 12;
    const RUNS: usize = 15;
    let cluster = Cluster::start_linked(nodes, &[], 2);
    let mut counts: Vec<i64> = Vec::new();
    let mut run_clients = || {
        scope(|scope| {
            let clients: [_; CLIENTS] = std::array::from_fn(|client| {
                let mut connection = cluster.connect(client % nodes);
                let run = move |at: usize| {
                    connection.ask(&["EVAL", script, "0", "news", &format!("{client}-{at}")]).integer()
                };
                scope.spawn(move || (0..RUNS).map(run).collect::<Vec<i64>>())
            });
            counts.extend(clients.into_iter().flat_map(|client| client.join().unwrap()));
        });
        ["transaction_groups", "transactions_aborted"].map(|field| info::total(&cluster, field) as usize)
    };
    // The nodes learn the keys during the first half. Until then the scripts compete.
    let (before, after) = (run_clients(), run_clients());
    let (groups, aborts, scripts) = (after[0] - before[0], after[1] - before[1], CLIENTS * RUNS);
    assert!(groups < scripts / 2 && aborts < scripts / 3, "{scripts} scripts, {groups} groups, {aborts} aborts");
    counts.sort_unstable();
    assert_eq!(counts, (1..=2 * scripts as i64).collect::<Vec<_>>());
}

#[test]
fn scripts_share_commits_on_a_busy_key_that_they_do_not_declare() {
    assert_undeclared_keys_share_commits(3, "return redis.call('INCR', ARGV[1])");
}

/// Nchan publishes in this way.
#[test]
fn scripts_share_commits_although_each_creates_an_undeclared_key() {
    const PUBLISH: &str = "local channel = '{channel:' .. ARGV[1] .. '}' \
        local id = redis.call('HINCRBY', channel, 'last', 1) \
        redis.call('HSET', channel .. (id - 1), 'next', id) redis.call('HSET', channel .. id, 'data', ARGV[2]) \
        return redis.call('LPUSH', channel .. 'messages', id)";
    for nodes in [3, 5] {
        assert_undeclared_keys_share_commits(nodes, PUBLISH);
    }
}

/// Sends scripts that declare the key `log` in one write, and returns their replies.
fn pipeline(connection: &mut Connection, scripts: &[&str]) -> Vec<Value> {
    let requests: Vec<u8> = scripts.iter().flat_map(|script| request(&["EVAL", script, "1", "log"])).collect();
    connection.write(&requests).unwrap();
    scripts.iter().map(|_| connection.receive().unwrap()).collect()
}

#[test]
fn pipelined_scripts_share_commits_and_still_run_exactly_once_in_order() {
    const APPEND: &str = "return redis.call('RPUSH', KEYS[1], redis.call('INCR', 'undeclared'))";
    for nodes in [1, 3] {
        let cluster = Cluster::start(nodes, &[("script-timeout-ms", "300")]);
        let mut connection = cluster.connect(0);
        let lengths: Vec<i64> = pipeline(&mut connection, &[APPEND; 200]).iter().map(Value::integer).collect();
        assert_eq!(lengths, (1..=200).collect::<Vec<_>>());
        assert!(info::total(&cluster, "transactions") < 200);

        let endless = "redis.call('DEL', KEYS[1]) while true do end";
        let replies = pipeline(&mut connection, &[APPEND, endless, APPEND, "return (", APPEND, "error('no')", APPEND]);
        assert_eq!([0, 2, 4, 6].map(|at| replies[at].integer()), [201, 202, 203, 204]);
        assert!([1, 3, 5].iter().all(|at| replies[*at].is_error()), "{replies:?}");
        assert_eq!(connection.done("LINDEX log -1").text(), "204");

        let scan = "return redis.call('SCAN', 0, 'MATCH', 'new', 'COUNT', 1000)[2]";
        assert_eq!(pipeline(&mut connection, &["redis.call('SET', 'new', 1)", scan])[1].to_string(), r#"["new"]"#);
    }
}

/// The connections declare no key in common, so only the validation of the undeclared key orders their scripts.
#[test]
fn pipelines_at_different_nodes_lose_no_update_of_an_undeclared_key() {
    const ADD: &str = "local n = (redis.call('GET', 'n') or 0) + 1 redis.call('SET', 'n', n) return n";
    let cluster = Cluster::start(3, &[]);
    scope(|scope| {
        for node in 0..3 {
            let mut connection = cluster.connect(node);
            scope.spawn(move || {
                for _ in 0..25 {
                    connection.write(&request(&["EVAL", ADD, "0"]).repeat(4)).unwrap();
                    (0..4).for_each(|_| assert!(connection.receive().unwrap().integer() > 0));
                }
            });
        }
    });
    assert_eq!(cluster.connect(0).done("GET n").text(), "300");
}

#[test]
fn a_script_that_is_stopped_changes_and_publishes_nothing() {
    const WRITE: &str = "redis.call('SET', KEYS[1], 'new') redis.call('PUBLISH', 'news', 'early') ";
    for nodes in [1, 3] {
        let cluster = Cluster::start(nodes, &[("cache-bytes", "64mb"), ("notify-keyspace-events", "KA")]);
        let (mut connection, mut listener) = (cluster.connect(0), cluster.connect(nodes - 1));
        connection.done("SET key old");
        listener.done("PSUBSCRIBE news");
        listener.done("PSUBSCRIBE __keyspace*");
        for (script, error) in [
            ("while true do pcall(function() while true do end end) end", "script-timeout-ms"),
            ("local text = 'x' while true do text = text .. text end", "memory limit"),
            ("local function f() return 1 + f() end return f()", "stack"),
            ("local t = {} for i = 1, 100000 do t = {t} end return t", "nested"),
        ] {
            connection.done(&format!(
                "CONFIG SET script-timeout-ms {}",
                if error == "script-timeout-ms" { 100 } else { 60_000 }
            ));
            let reply = eval(&mut connection, &format!("{WRITE}{script}"), &["key"]);
            assert!(reply.error().contains(error) && reply.error().contains("nothing was changed"), "{reply}");
            assert_eq!(connection.done("GET key").text(), "old");
        }
        connection.done("CONFIG SET script-timeout-ms 100");
        connection.done("MULTI");
        connection.done("SET key newer");
        eval(&mut connection, "while true do end", &[]);
        assert!(connection.run("EXEC").error().contains("nothing was changed"));
        assert_eq!(connection.done("GET key").text(), "old");
        connection.done("CONFIG SET script-timeout-ms 60000");
        // A script that raises an error keeps its effects, as in Redis.
        assert!(
            eval(
                &mut connection,
                "redis.call('DEL', KEYS[1]) redis.call('PUBLISH', 'news', 'late') error('x')",
                &["key"]
            )
            .is_error()
        );
        let mut heard = std::iter::repeat_with(|| listener.receive().unwrap().items()[3].text())
            .skip_while(|message| message == "set");
        assert_eq!([heard.next().unwrap(), heard.next().unwrap()], ["del", "late"]);
        assert_eq!(connection.done("GET key"), Value::Nil);
    }
}

#[test]
fn a_long_script_holds_only_its_keys_and_is_killed_through_any_node() {
    let cluster = Cluster::start(3, &[("slowlog-log-slower-than", "50000")]);
    let (mut slow, mut other) = (cluster.connect(0), cluster.connect(1));
    assert!(other.run("SCRIPT KILL").error().starts_with("NOTBUSY "));
    slow.send(&["EVAL", "redis.call('SET', KEYS[1], 'new') while true do end", "1", "held"]).unwrap();
    let ids = [0, 1, 2].map(|node| cluster.connect(node).done("CLUSTER MYID"));
    wait::until("the script holds its key", 10, || ids.contains(other.done("DYN.EXPLAIN held").field("locked-by")));
    assert_eq!(eval(&mut cluster.connect(0), "return redis.call('INCR', KEYS[1])", &["free"]).integer(), 1);
    // A read waits only if it meets the lock. Either way, it must not see the uncommitted write.
    let read = other.run("GET held");
    assert!(read == Value::Nil || read.error().starts_with("BUSY "), "{read}");
    wait::until("the script can be killed", 10, || !other.run("SCRIPT KILL").is_error());
    assert!(slow.receive().unwrap().error().contains("killed by user"));
    assert_eq!(eval(&mut other, "return redis.call('GET', KEYS[1])", &["held"]), Value::Nil);
    assert!(slow.done("SLOWLOG GET").to_string().contains("while true do end"));
    assert!(info::total(&cluster, "transactions_aborted") >= 1);
}

#[test]
fn a_killed_script_stays_killed_when_another_node_takes_over() {
    let cluster = Cluster::start(3, &spread(&[]));
    let key = cluster.key_where("held", |homes| homes[0] == 2);
    let (mut slow, mut other, mut executor) = (cluster.connect(0), cluster.connect(1), cluster.connect(2));
    let library = "#!lua name=slow\nredis.register_function('spin', function() while true do end end)";
    assert_eq!(slow.ask(&["FUNCTION", "LOAD", library]).text(), "slow");
    slow.send(&["FCALL", "spin", "1", &key]).unwrap();
    wait::until("the function runs long", 10, || {
        [&mut executor, &mut cluster.connect(0)]
            .into_iter()
            .any(|node| node.done("FUNCTION STATS").to_string().contains("spin"))
    });
    cluster.nodes[2].freeze();
    other.run("FUNCTION KILL");
    let reply = slow.receive().unwrap();
    assert!(reply.error().contains("killed by user"), "{reply}");
    cluster.nodes[2].thaw();
}

#[test]
fn a_script_that_is_stuck_in_a_library_function_is_abandoned() {
    let cluster = Cluster::single(&[("script-timeout-ms", "100")]);
    let mut connection = cluster.connect(0);
    let stuck =
        "redis.call('SET', KEYS[1], 'new') return string.find(string.rep('a', 5000), string.rep('a-', 20) .. 'b')";
    assert!(eval(&mut connection, stuck, &["key"]).error().contains("script-timeout-ms"));
    assert_eq!(eval(&mut connection, "return redis.call('EXISTS', KEYS[1])", &["key"]).integer(), 0);
}

/// Each script starts on the serving thread, and has written and published by the time that it needs a script thread.
#[test]
fn a_script_that_moves_to_a_script_thread_takes_effect_once() {
    for cluster in [Cluster::single(&[]), Cluster::start(5, &[])] {
        let (mut connection, mut subscriber) = (cluster.connect(0), cluster.connect(0));
        subscriber.done("SUBSCRIBE news");
        fill(&mut connection, "RPUSH list", 1000, |at| format!("element-{at}"));
        let causes = ["for _ = 1, 1e6 do end", "redis.call('DBSIZE')", "string.rep('x', 2e6)", "string.rep('', 5e6)"];
        for (round, cause) in (1_i64..).zip(causes) {
            let script = format!(
                "local length = redis.call('RPUSH', KEYS[1], 'b') redis.call('PUBLISH', 'news', {round}) {cause} return length"
            );
            connection.done("MULTI");
            connection.done("RPUSH list a");
            eval(&mut connection, &script, &["list"]);
            assert_eq!(connection.done("EXEC").items()[1].integer(), 1000 + 2 * round, "{cause}");
            assert_eq!(subscriber.receive().unwrap().items()[2].text(), round.to_string());
        }
        assert_eq!(connection.done("LLEN list").integer(), 1008);
    }
}

/// With a round trip for each key, the script would exceed its time limit. In the second round it guesses wrongly that
/// the jobs are absent, and is rolled back after it has written at other nodes.
#[test]
fn a_script_within_a_watched_exec_locks_its_undeclared_keys_in_batches() {
    // Only the optimized build has this feature. Five unoptimized nodes need seconds to commit 3,000 keys on two cores.
    let settings: &[_] = if cfg!(feature = "simulation") { &[] } else { &[("request-timeout-ms", "10000")] };
    let cluster = Cluster::start_linked(5, settings, 20);
    let mut connection = cluster.connect(0);
    connection.socket().set_read_timeout(Some(Duration::from_secs(150))).unwrap();
    let add = "local sum = 0 for i = 1, 8 do redis.call('RPUSH', 'log:' .. i, 'script') end \
        for i = 1, 3000 do sum = sum + redis.call('HINCRBY', 'job:' .. i, 'runs', 1) end return sum";
    // These lists are too large for the executor to borrow their copies.
    (1..=8).for_each(|at| fill(&mut connection, &format!("RPUSH log:{at}"), 500, |at| format!("element-{at}")));
    for round in 1..=2_i64 {
        connection.done("WATCH guard");
        connection.done("MULTI");
        (1..=8).for_each(|at| drop(connection.done(&format!("RPUSH log:{at} before"))));
        eval(&mut connection, add, &[]);
        connection.done("HGET job:3000 runs");
        let replies = connection.done("EXEC");
        assert_eq!((replies.items()[8].integer(), replies.items()[9].text()), (3000 * round, round.to_string()));
    }
    for at in 1..=8 {
        let log = connection.done(&format!("LRANGE log:{at} 500 -1"));
        assert_eq!(log.to_string(), r#"["before", "script", "before", "script"]"#);
    }
}

/// The clients use two databases, and some of their scripts cannot finish in a shared transaction.
#[test]
fn concurrent_scripts_on_a_single_node_each_run_once_in_their_own_database() {
    let cluster = Cluster::single(&[]);
    let script = "local n = redis.call('INCR', KEYS[1]) if n % 50 == 0 then redis.call('DBSIZE') end return n";
    let mut connections: Vec<Connection> = (0..16).map(|_| cluster.connect(0)).collect();
    connections[8..].iter_mut().for_each(|connection| drop(connection.done("SELECT 1")));
    for round in 0..50_i64 {
        connections.iter_mut().for_each(|connection| connection.send(&["EVAL", script, "1", "counter"]).unwrap());
        for clients in connections.chunks_mut(8) {
            let mut numbers: Vec<i64> = clients.iter_mut().map(|client| client.receive().unwrap().integer()).collect();
            numbers.sort_unstable();
            assert_eq!(numbers, (8 * round + 1..=8 * round + 8).collect::<Vec<_>>());
        }
    }
}

#[test]
fn a_script_counts_each_of_its_commands_once() {
    let cluster = Cluster::single(&[]);
    let mut connection = cluster.connect(0);
    let commands = "redis.call('HSET', 'h', 'f', 1) redis.call('HGET', 'h', 'f') redis.call('HGET', 'absent', 'f') \
        redis.pcall('INCR', 'h')";
    eval(&mut connection, commands, &[]);
    eval(&mut connection, &format!("{commands} redis.call('DBSIZE')"), &[]);
    let report = connection.done("INFO everything").text();
    for line in ["cmdstat_hget:calls=4,", "keyspace_hits:2\r", "keyspace_misses:2\r", "errorstat_WRONGTYPE:count=2\r"] {
        assert!(report.contains(line), "{line}");
    }
}

#[test]
fn the_clock_stands_still_for_the_expiry_of_a_large_collection() {
    let cluster = Cluster::single(&[]);
    let mut connection = cluster.connect(0);
    fill(&mut connection, "SADD set", 2000, |at| format!("member-{at}"));
    let script = "for _ = 1, 3e6 do end redis.call('PEXPIRE', KEYS[1], 60000) return redis.call('PTTL', KEYS[1])";
    assert_eq!(eval(&mut connection, script, &["set"]).integer(), 60_000);
}

#[test]
fn the_clock_stands_still_for_the_fields_of_a_hash() {
    let cluster = Cluster::single(&[]);
    let mut connection = cluster.connect(0);
    let script = "local function left() return redis.call('HPTTL', KEYS[1], 'FIELDS', 1, 'field-0')[1] end \
        local before = left() for _ = 1, 3e6 do end return before - left()";
    for (key, fields) in [("small", 2), ("large", 2000)] {
        fill(&mut connection, &format!("HSET {key}"), fields, |at| format!("field-{at} value"));
        connection.done(&format!("HEXPIRE {key} 1000 FIELDS 1 field-0"));
        assert_eq!(eval(&mut connection, script, &[key]).integer(), 0, "{key}");
    }
}

#[test]
fn a_script_sees_its_own_writes_and_leaves_its_connection_unchanged() {
    let cluster = Cluster::start(3, &[]);
    let mut connection = cluster.connect(0);
    connection.done("MSET job:1 a job:2 b");
    let script = "redis.call('DEL', 'job:1') redis.call('SET', 'job:3', 'c') local keys = redis.call('KEYS', 'job:*') \
        table.sort(keys) redis.call('SELECT', 1) redis.call('SET', 'job:2', 'other') return keys";
    assert_eq!(eval(&mut connection, script, &[]).to_string(), r#"["job:2", "job:3"]"#);
    assert_eq!(connection.done("GET job:2").text(), "b");
    assert!(eval(&mut connection, "return redis.call('FLUSHALL')", &[]).error().contains("not allowed from script"));
}

#[test]
fn a_script_scans_in_large_pages_unless_it_gives_a_count() {
    const CALLS: &str = "local cursor, calls = '0', 0 \
        repeat cursor, calls = redis.call('SCAN', cursor, unpack(ARGV))[1], calls + 1 until cursor == '0' return calls";
    let cluster = Cluster::start(3, &[]);
    let mut connection = cluster.connect(0);
    eval(&mut connection, "for i = 1, 600 do redis.call('SET', i, i) end", &[]);
    let mut calls = |options: &[&str]| connection.ask(&[&["EVAL", CALLS, "0"], options].concat()).integer();
    assert!(calls(&["MATCH", "count"]) <= 2);
    assert!(calls(&["MATCH", "*", "count", "10"]) >= 20);
}
