//! In a healthy cluster, transactions and commands on several keys are isolated from each other and from plain writes.

use super::{INCREMENT, assert_counted_once, others, race};
use crate::harness::cluster::Cluster;
use crate::harness::resp::Value;
use crate::harness::wait;

/// Reads its keys, stays busy for 700 ms, and then adds 1000 to each of them.
const SLOW_ADD: &str = "
local function now() local time = redis.call('TIME') return time[1] * 1000 + time[2] / 1000 end
local old = redis.call('MGET', unpack(KEYS))
local deadline = now() + 700
while now() < deadline do for _ = 1, 20000 do end end
for at, key in ipairs(KEYS) do redis.call('SET', key, old[at] + 1000) end";

#[test]
fn plain_writes_wait_for_a_slow_script() {
    let cluster = Cluster::start_linked(5, &[], 1);
    let homes = cluster.homes(0, 0, "k");
    let mut caller = cluster.connect(others(&cluster, &homes)[0]);
    // The test uses a function because FUNCTION STATS shows a running function, but not a running script.
    let library = format!("#!lua name=slow\nredis.register_function('add', function(KEYS) {SLOW_ADD} end)");
    assert_eq!(caller.ask(&["FUNCTION", "LOAD", &library]).text(), "slow");
    caller.done("MSET {k}a 100 {k}b 100 {k}c 100");
    caller.send_lines(&["FCALL add 3 {k}a {k}b {k}c"]);
    let is_running = |node| *cluster.connect(node).done("FUNCTION STATS").field("running_script") != Value::Nil;
    wait::until("the function runs", 10, || (0..5).any(is_running));
    race(&cluster, &homes, 1, |connection, client, _| {
        connection.done(["INCR {k}a", "DEL {k}b", "SET {k}c 7"][client]);
    });
    assert_eq!(caller.receive().expect("the function returns"), Value::Nil);
    assert_eq!(caller.done("MGET {k}a {k}b {k}c").to_string(), r#"["1101", nil, "7"]"#);
}

/// Runs `test` on four keys at once, in a cluster whose links are so long that transactions queue up.
fn on_contended_keys(test: impl Fn(&Cluster, &str) + Sync) {
    let cluster = Cluster::start_linked(5, &[], 20);
    race(&cluster, &[0, 1, 2, 3], 1, |_, node, _| test(&cluster, &cluster.key_where("key", |homes| homes[0] == node)));
}

#[test]
fn plain_increments_do_not_overtake_a_queue_of_short_scripts() {
    on_contended_keys(|cluster, key| {
        let replies = race(cluster, &[0, 1, 2, 3, 4].repeat(3), 3, |connection, client, step| {
            connection.done(&format!("{} {key}", if (client + step) % 3 > 0 { INCREMENT } else { "INCR" })).integer()
        });
        assert_counted_once(cluster, key, &replies);
    });
}

#[test]
fn lmove_and_lpop_never_take_the_same_element() {
    on_contended_keys(|cluster, key| {
        let jobs: Vec<String> = (0..45).map(|job| format!("{job:02}")).collect();
        cluster.connect(0).done(&format!("RPUSH {key} {}", jobs.join(" ")));
        let (lmove, lpop) = (format!("LMOVE {key} {key}:active LEFT RIGHT"), format!("LPOP {key}"));
        let taken = race(cluster, &[0, 1, 2, 3, 4].repeat(3), 3, |connection, client, step| {
            connection.done(if (client + step) % 3 > 0 { &lmove } else { &lpop }).text()
        });
        assert_eq!(taken, jobs);
    });
}

#[test]
fn a_command_without_keys_does_not_weaken_watch() {
    let cluster = Cluster::start_linked(3, &[], 2);
    for keyless in ["DBSIZE", "INFO server", "KEYS *", "DYN.MEMBERS"] {
        cluster.connect(0).done("SET balance 0");
        let committed = race(&cluster, &[0, 1, 2], 8, |connection, _, _| {
            connection.done("WATCH balance");
            let new = connection.done("GET balance").text().parse::<i64>().expect("a number") + 1;
            connection.run_lines(["MULTI", &format!("SET balance {new}"), keyless]);
            (connection.done("EXEC") != Value::Nil).then_some(new)
        });
        let committed: Vec<i64> = committed.into_iter().flatten().collect();
        assert!(!committed.is_empty(), "no transaction with {keyless} committed");
        assert_counted_once(&cluster, "balance", &committed);
    }
}

#[test]
fn mget_never_returns_a_mix_of_two_msets() {
    let cluster = Cluster::start_linked(5, &[], 1);
    race(&cluster, &[0, 3, 4], 20, |connection, client, step| {
        let value = format!("{client}:{step}");
        connection.done(&format!("MSET street {value} city {value} code {value} country {value}"));
        let values = connection.done("MGET street city code country");
        assert!(values.items().iter().all(|value| *value == values.items()[0]), "{values}");
    });
}

#[test]
fn storing_a_union_in_its_source_keeps_concurrent_additions() {
    let cluster = Cluster::start_linked(3, &[], 1);
    cluster.connect(0).done("SADD new member");
    race(&cluster, &[0, 1, 2].repeat(2), 20, |connection, client, step| {
        let addition = format!("SADD all {client}:{step}");
        connection.done(if client < 3 { &addition } else { "SUNIONSTORE all all new" });
    });
    assert_eq!(cluster.connect(0).done("SCARD all").integer(), 3 * 20 + 1);
}
