//! Large scripts and transactions finish, stay within the node's memory, and do not fail other clients.

use super::isolation::fill;
use crate::harness::cluster::Cluster;
use crate::harness::resp::{Connection, Value};
use crate::harness::{info, wait};
use std::thread::{scope, sleep};
use std::time::Duration;

/// A connection that waits long enough for an unoptimized node on a busy machine.
fn connect(cluster: &Cluster) -> Connection {
    let connection = cluster.connect(0);
    connection.socket().set_read_timeout(Some(Duration::from_secs(150))).unwrap();
    connection
}

/// Sends `MULTI` and `count` commands.
fn queue(connection: &mut Connection, count: usize, command: impl Fn(usize) -> String) {
    connection.done("MULTI");
    for first in (0..count).step_by(1000) {
        let lines: Vec<String> = (first..count.min(first + 1000)).map(|at| command(at) + "\r\n").collect();
        connection.write(lines.concat().as_bytes()).unwrap();
        lines.iter().for_each(|_| assert!(!connection.receive().unwrap().is_error()));
    }
}

/// Runs a command while another client writes an unrelated key, which must never fail.
fn beside_a_writer(cluster: &Cluster, connection: &mut Connection, command: &[&str]) -> Value {
    let mut writer = cluster.connect(1);
    scope(|scope| {
        let large = scope.spawn(|| connection.ask(command));
        while !large.is_finished() {
            writer.done("INCR unrelated");
            sleep(Duration::from_millis(20));
        }
        large.join().unwrap()
    })
}

#[test]
fn a_long_pipeline_on_one_key_commits_atomically() {
    let cluster = Cluster::start(3, &[]);
    let mut connection = connect(&cluster);
    queue(&mut connection, 101_000, |at| format!("RPUSH list {at}"));
    assert_eq!(beside_a_writer(&cluster, &mut connection, &["EXEC"]).items()[100_999].integer(), 101_000);
    let rename = "redis.call('RENAME', KEYS[1], KEYS[2]) return redis.call('LLEN', KEYS[2])";
    assert_eq!(beside_a_writer(&cluster, &mut connection, &["EVAL", rename, "2", "list", "new"]).integer(), 101_000);
    assert_eq!(cluster.connect(2).done("LINDEX new 70000").text(), "70000");
    assert_eq!(connection.done("EXISTS list").integer(), 0);
    assert_eq!(info::total(&cluster, "transactions_recovered"), 0);
}

#[test]
fn a_large_commit_is_completed_when_its_executor_dies_between_two_slices() {
    const KEYS: usize = 20_000;
    let mut cluster = Cluster::start(3, &[]);
    let mut connection = connect(&cluster);
    fill(&mut connection, "ZADD scores", 2 * KEYS, |at| format!("{at} member-{at}"));
    queue(&mut connection, KEYS, |at| format!("SET key-{at} {at}"));
    connection.done(&format!("ZREMRANGEBYSCORE scores 0 ({KEYS}"));
    connection.send(&["EXEC"]).unwrap();
    // DBSIZE takes no locks, so it sees the first slice.
    let mut other = cluster.connect(1);
    wait::until("the commit is being applied", 120, || matches!(other.run("DBSIZE"), Value::Integer(2..)));
    cluster.nodes[0].kill9();
    wait::until("the group is recovered", 120, || {
        (1..3).all(|at| info::number(&cluster, at, "transaction_groups_open") == 0)
    });
    assert_eq!(other.done("DBSIZE").integer(), KEYS as i64 + 1);
    assert_eq!(other.done("ZCARD scores").integer(), KEYS as i64);
    assert_eq!(other.done("ZRANGE scores 0 0").items()[0].text(), format!("member-{KEYS}"));
}

/// With a round trip for each key or command, the scripts would exceed their time limit.
#[test]
fn scripts_use_many_undeclared_keys_of_distant_nodes_in_a_few_rounds() {
    let cluster = Cluster::start_linked(5, &[], 40);
    let mut connection = connect(&cluster);
    let add =
        "local sum = 0 for i = 1, 3000 do sum = sum + redis.call('HINCRBY', 'job:' .. i, 'runs', 1) end return sum";
    assert_eq!(connection.ask(&["EVAL", add, "0"]).integer(), 3000);
    // This key is too large for the executor to borrow its copy.
    let remote = (1000..).map(|at| format!("job:{at}")).find(|key| !cluster.homes(0, 0, key).contains(&0)).unwrap();
    fill(&mut connection, &format!("HSET {remote}"), 1000, |at| format!("field-{at} value"));
    assert_eq!(connection.ask(&["EVAL", add, "0"]).integer(), 6000);
    assert_eq!(cluster.connect(3).done(&format!("HLEN {remote}")).integer(), 1001);
    let drain = "local n = 0 for i = 1, 3000 do n = n + redis.call('DEL', 'job:' .. i, 'logs:' .. i) end return n";
    connection.done("MULTI");
    connection.ask(&["EVAL", drain, "0"]);
    assert_eq!(connection.done("EXEC").to_string(), "[:3000]");
    assert_eq!(cluster.connect(4).done("DBSIZE").integer(), 0);
}

/// The first attempt fails at its first key, before it can tell how many keys the script has.
#[test]
fn a_script_whose_first_undeclared_key_is_busy_still_takes_few_rounds() {
    let cluster = Cluster::start_linked(5, &[], 40);
    let (mut connection, mut slow) = (connect(&cluster), cluster.connect(1));
    let held = (0..).map(|at| format!("held:{at}")).find(|key| !cluster.homes(0, 0, key).contains(&0)).unwrap();
    slow.send(&["EVAL", "redis.call('SET', KEYS[1], 1) while true do end", "1", &held]).unwrap();
    let home = cluster.homes(0, 0, &held)[0];
    let ids: Vec<Value> = (0..5).map(|node| cluster.connect(node).done("CLUSTER MYID")).collect();
    wait::until("the slow script holds its key", 20, || {
        ids.contains(cluster.connect(home).done(&format!("DYN.EXPLAIN {held}")).field("locked-by"))
    });
    let aborted = cluster.info(0, "transactions_aborted");
    let add = "redis.call('INCR', ARGV[1]) for i = 1, 1000 do redis.call('INCR', 'n:' .. i) end return 1";
    connection.send(&["EVAL", add, "0", &held]).unwrap();
    wait::until("the first attempt fails", 20, || cluster.info(0, "transactions_aborted") > aborted);
    // `SCRIPT KILL` could stop both scripts.
    (1..5).for_each(|node| drop(cluster.connect(node).done("CONFIG SET script-timeout-ms 100")));
    assert_eq!(connection.receive().unwrap(), Value::Integer(1));
    assert_eq!(connection.done(&format!("MGET {held} n:1 n:1000")).to_string(), r#"["1", "1", "1"]"#);
}

/// The node grants the locks, and stalls before it is asked for its copies.
#[test]
fn a_script_borrows_the_copies_of_a_node_that_has_stalled() {
    let cluster = Cluster::start_linked(5, &[("enable-debug-command", "yes")], 100);
    let mut connection = connect(&cluster);
    connection.done("DEBUG SET-TRANSACTION-ROUTING 0");
    let tag = (0..).map(|at| format!("{{{at}}}")).find(|tag| !cluster.homes(0, 0, tag).contains(&0)).unwrap();
    let host = cluster.homes(0, 0, &tag)[0];
    let keys: Vec<String> = (0..600).map(|at| format!("{tag}{at}")).collect();
    connection.done(&format!("MSET {} 1", keys.join(" 1 ")));
    let open_groups = || info::number(&cluster, host, "transaction_groups_open");
    let add = "local sum = 0 for _, key in ipairs(KEYS) do sum = sum + redis.call('INCR', key) end return sum";
    let request: Vec<&str> = ["EVAL", add, "600"].into_iter().chain(keys.iter().map(String::as_str)).collect();
    // The request for the copies has to time out while the node still counts as up, so several durations are tried.
    for (value, stall_ms) in (2..).zip([1300, 1700, 2100]) {
        wait::until("the keys are unlocked", 30, || open_groups() == 0);
        connection.send(&request).unwrap();
        sleep(Duration::from_millis(110));
        cluster.nodes[host].freeze();
        sleep(Duration::from_millis(stall_ms));
        cluster.nodes[host].thaw();
        assert_eq!(connection.receive().unwrap().to_string(), format!(":{}", 600 * value));
    }
}

#[test]
fn a_script_that_probes_many_missing_keys_finds_the_existing_remote_key() {
    let cluster = Cluster::start(5, &[]);
    let mut connection = connect(&cluster);
    let last = (40..).find(|at| !cluster.homes(0, 0, &format!("slot:{at}")).contains(&0)).unwrap();
    connection.done(&format!("SET slot:{last} taken"));
    let search = "local i = 0 repeat i = i + 1 until redis.call('EXISTS', 'slot:' .. i) == 1 return i";
    assert_eq!(connection.ask(&["EVAL", search, "0"]).integer(), last);
}

#[test]
fn borrowed_copies_lose_no_concurrent_write() {
    let cluster = Cluster::start(5, &[]);
    let add = "for i = 1, 60 do redis.call('INCR', 'n:' .. i) end";
    scope(|scope| {
        for node in 0..3 {
            let mut connection = cluster.connect(node);
            scope.spawn(move || {
                for _ in 0..4 {
                    assert_eq!(connection.ask(&["EVAL", add, "0"]), Value::Nil);
                    (1..=60).for_each(|at| drop(connection.done(&format!("INCR n:{at}"))));
                }
            });
        }
    });
    let mut connection = cluster.connect(4);
    (1..=60).for_each(|at| assert_eq!(connection.done(&format!("GET n:{at}")).text(), "24"));
}

#[test]
fn absent_keys_and_overwritten_values_do_not_count_as_writes() {
    let cluster = Cluster::single(&[("maxmemory", "256mb")]);
    let mut connection = connect(&cluster);
    let overwrite = "local v = string.rep('x', 2^20) for i = 1, 80 do redis.call('SET', 'key', v) end \
        for i = 1, 80 do redis.call('SETBIT', 'key', 8 * i, 1) end return redis.call('BITCOUNT', 'key')";
    assert_eq!(connection.ask(&["EVAL", overwrite, "0"]).integer(), (4 << 20) + 80);
    let delete = "for i = 1, 26000 do redis.call('DEL', 'a' .. i, 'b' .. i, 'c' .. i, 'd' .. i) end return redis.call('DEL', 'key')";
    assert_eq!(connection.ask(&["EVAL", delete, "0"]).integer(), 1);
}

#[test]
fn runaway_scripts_share_one_memory_budget_and_change_nothing() {
    let cluster = Cluster::single(&[("maxmemory", "256mb")]);
    for script in [
        "local rows = {} while true do rows[#rows + 1] = {1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12} end",
        "local text = 'x' while true do text = text .. text end",
        "for i = 1, 1e9 do redis.call('SETRANGE', ARGV[1] .. ':' .. i, 50000, 'x') end",
    ] {
        let mut clients: Vec<Connection> = (0..8).map(|_| connect(&cluster)).collect();
        clients
            .iter_mut()
            .zip(0..)
            .for_each(|(client, at)| client.send(&["EVAL", script, "0", &format!("{at}")]).unwrap());
        for client in &mut clients {
            let reply = client.receive().unwrap();
            assert!(reply.error().contains("memory") && reply.error().contains("nothing was changed"), "{reply}");
        }
        assert!(cluster.nodes[0].peak_kib() < 256 << 10, "{} KiB after {script}", cluster.nodes[0].peak_kib());
    }
    assert_eq!(connect(&cluster).done("DBSIZE").integer(), 0);
    wait::until("the memory is released", 10, || info::number(&cluster, 0, "large_values_bytes") == 0);
    // A single large allocation restarts the script, and the restart must not apply its writes twice.
    let jump = "redis.call('INCR', 'runs') return #string.rep('x', 5e6) + redis.call('GET', 'runs')";
    assert_eq!(connect(&cluster).ask(&["EVAL", jump, "0"]).integer(), 5_000_001);
}

#[test]
fn heavy_plain_commands_run_as_transactions_through_any_node() {
    let cluster = Cluster::start_linked(5, &[], 2);
    let homes = cluster.homes(0, 0, "l");
    let outsider = (0..5).find(|at| !homes.contains(at)).unwrap();
    fill(&mut connect(&cluster), "RPUSH l", 70_000, |at| at.to_string());
    for (at, command, reply, is_heavy) in [
        (outsider, "EXPIRE l 1000", ":1", true),
        (outsider, "EXPIRE l 2000", ":1", false),
        (homes[1], "LTRIM l 10 -1", "+OK", false),
        (homes[1], "LTRIM l 20000 -1", "+OK", true),
        (outsider, "LTRIM l 20000 -1", "+OK", true),
    ] {
        let (before, words) = (info::total(&cluster, "route_heavy_batches"), command.split(' ').collect::<Vec<_>>());
        assert_eq!(beside_a_writer(&cluster, &mut cluster.connect(at), &words).to_string(), reply, "{command}");
        assert_eq!(info::total(&cluster, "route_heavy_batches") > before, is_heavy, "{command}");
    }
    let mut pipeline = cluster.connect(outsider);
    pipeline.write(b"LLEN l\r\nLTRIM l 20000 -1\r\nLLEN l\r\nPERSIST l\r\n").unwrap();
    assert_eq!([(); 4].map(|()| pipeline.receive().unwrap().to_string()), [":29990", "+OK", ":9990", ":1"]);
}
