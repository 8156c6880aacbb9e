//! Tests that a wrong clock loses no data, does not decide the order of writes, and is reported.
//!
//! These guarantees hold with three or more nodes, a majority of which have correct clocks. A node whose clock is off
//! by more than `max-clock-drift-ms` follows the median of all clocks instead, so the times that any two nodes use for
//! timestamps and expiry differ by at most that bound. A write that has seen an earlier write supersedes it regardless
//! of the clocks. Of two concurrent writes that are further apart than the bound, the later one is returned (and, under
//! `newest`, kept).

use crate::harness::cluster::Cluster;
use crate::harness::resp::request;
use crate::harness::{info, wait};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

const HOUR_S: i64 = 3600;
const MONTH_S: i64 = 720 * HOUR_S;
const HOUR_MS: i64 = 1000 * HOUR_S;
/// The default of `max-clock-drift-ms`.
const DRIFT_MS: i64 = 500;
/// The tolerance for reading a clock over a busy network, and for the time between two readings on a slow machine.
const SLACK_MS: i64 = 2_000;

const DEBUG: (&str, &str) = ("enable-debug-command", "yes");

const FAST: usize = 0;
const RIGHT: usize = 1;
const SLOW: usize = 2;

/// Starts three nodes, one an hour ahead and one an hour behind, and waits until they have corrected their time.
fn three(mut cluster: Cluster) -> Cluster {
    for (at, ahead_s) in [(FAST, HOUR_S), (RIGHT, 0), (SLOW, -HOUR_S)] {
        cluster.nodes[at].set_clock(ahead_s);
    }
    cluster.start_all();
    for (at, ahead_s) in [(FAST, HOUR_S), (RIGHT, 0), (SLOW, -HOUR_S)] {
        wait_until_ahead(&cluster, at, ahead_s);
    }
    cluster
}

fn three_here(settings: &[(&str, &str)]) -> Cluster {
    three(Cluster::prepared(3, settings, None))
}

/// Waits until a node whose clock is `ahead_s` seconds ahead has corrected its time to within the bound.
fn wait_until_ahead(cluster: &Cluster, at: usize, ahead_s: i64) {
    wait::until(&format!("node {at}, {ahead_s} s ahead, goes by the others' clocks"), 20, || {
        let wrong_by_ms = 1000 * ahead_s + info::number(cluster, at, "clock_correction_ms");
        wrong_by_ms.abs() <= DRIFT_MS / 2 + SLACK_MS
    });
}

fn id(cluster: &Cluster, at: usize) -> String {
    cluster.connect(at).done("CLUSTER MYID").text()
}

/// The nodes whose clocks a node's INFO reports as wrong, each with its offset in milliseconds.
fn named(cluster: &Cluster, at: usize) -> Vec<(String, i64)> {
    let lines = (0..3).map_while(|number| info::text(cluster, at, &format!("clock_drift_node{number}")));
    let parts = lines.map(|line| {
        let (id, ahead) =
            line.strip_prefix("id=").and_then(|rest| rest.split_once(",ahead_ms=")).expect("id and ahead");
        (id.to_owned(), ahead.parse().expect("a number"))
    });
    parts.collect()
}

/// Every other node reports a wrong clock and its offset in INFO and in its log. The affected node logs it too.
#[test]
fn a_wrong_clock_is_reported() {
    let cluster = three_here(&[]);
    let about = |ahead_ms: i64, wanted_ms: i64| (ahead_ms - wanted_ms).abs() <= SLACK_MS;
    for (wrong, ahead_ms) in [(FAST, HOUR_MS), (SLOW, -HOUR_MS)] {
        let id = id(&cluster, wrong);
        for at in (0..3).filter(|at| *at != wrong) {
            wait::until(&format!("node {at} names node {wrong} in INFO"), 10, || {
                named(&cluster, at).iter().any(|(named, ahead)| *named == id && about(*ahead, ahead_ms))
            });
            let log = cluster.nodes[at].log();
            let line = log.lines().find(|line| line.contains("this member's clock is wrong") && line.contains(&id));
            assert!(line.is_some(), "node {at} says nothing of {id} in its log:\n{log}");
            assert!(info::number(&cluster, at, "clock_drift_ms_max") >= HOUR_MS - SLACK_MS, "node {at}");
        }
        assert!(cluster.nodes[wrong].log().contains("this node's own clock is wrong"));
    }
    let right = id(&cluster, RIGHT);
    assert!(
        (0..3).all(|at| named(&cluster, at).iter().all(|(named, _)| *named != right)),
        "a correct clock is not reported"
    );
    assert!(!cluster.nodes[RIGHT].log().contains("own clock"));
}

/// Two nodes cannot know which clock is wrong, but each reports that the other's differs.
#[test]
fn two_nodes_with_different_clocks_report_each_other() {
    let mut cluster = Cluster::prepared(2, &[DEBUG], None);
    cluster.nodes[0].set_clock(HOUR_S);
    cluster.start_all();
    for (at, other, sign) in [(0, 1, -1), (1, 0, 1)] {
        let id = id(&cluster, other);
        wait::until("each names the other", 10, || {
            named(&cluster, at).iter().any(|(named, ahead)| *named == id && ahead.signum() == sign)
        });
        assert_eq!(info::number(&cluster, at, "clocks_disputed"), 1);
    }
    // DYN.SET takes its timestamp from the client's node, whichever node is the key's first home.
    cluster.connect(0).done("DYN.SET k fast");
    cluster.connect(1).done("SET k later");
    assert_eq!(cluster.connect(0).run("GET k").text(), "later");
    assert!(!has_future_timestamps(&cluster, 0), "both nodes use the earlier clock");
}

/// Whether a write through this node gets a timestamp that is far ahead of the real time.
fn has_future_timestamps(cluster: &Cluster, at: usize) -> bool {
    let mut client = cluster.connect(at);
    client.done("DYN.SET stamped v");
    let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).expect("the clock is set").as_millis() as i64;
    let described = client.done("DEBUG OBJECT stamped").text();
    let digits = described.split(' ').find_map(|word| word.strip_prefix("at:0x")).expect("a timestamp");
    (i64::from_str_radix(digits, 16).expect("a number") >> 16) > now_ms + HOUR_MS / 2
}

/// Restarts a node with a clock that is this far ahead.
fn reboot(cluster: &mut Cluster, at: usize, ahead_s: i64) {
    cluster.nodes[at].kill9();
    cluster.nodes[at].set_clock(ahead_s);
    cluster.nodes[at].restart();
}

/// Two nodes have no majority that could settle the time.
#[test]
fn a_small_dispute_extends_each_time_to_live() {
    let mut cluster = Cluster::prepared(2, &[], None);
    cluster.nodes.iter_mut().zip([-20, 0]).for_each(|(node, ahead_s)| node.set_clock(ahead_s));
    cluster.start_and_settle();
    wait::until("both nodes notice", 20, || info::total(&cluster, "clocks_disputed") == 2);
    let writes = [
        "SET # v EX 600",
        "SET # v NX PX 600000",
        "SETEX # 600 v",
        "MSETEX 1 # EX EX 600",
        "DYN.SET # v EX 600",
        "EVAL redis.call('SADD',KEYS[1],1);redis.call('EXPIRE',KEYS[1],600) 1 #",
    ];
    for (number, write) in writes.iter().enumerate() {
        let (mut client, key) = (cluster.connect(number % 2), format!("key:{number}"));
        let now_s = SystemTime::now().duration_since(UNIX_EPOCH).expect("the clock is set").as_secs() as i64;
        client.done(&write.replace('#', &key));
        let lifetime_s = client.done(&format!("EXPIRETIME {key}")).integer() - now_s;
        assert!((599..615).contains(&lifetime_s), "{write} lasts {lifetime_s} s by the latest clock");
    }
    let mut client = cluster.connect(0);
    client.done("SET fixed v EXAT 4000000000");
    assert_eq!(client.done("EXPIRETIME fixed").integer(), 4_000_000_000);
}

/// With one node down, a node that has seen its clock settles the time. Once that node has restarted too, the two clocks
/// dispute it until the wrong one is corrected.
#[test]
fn commands_that_depend_on_a_disputed_time_are_refused() {
    let mut cluster = Cluster::start(3, &[]);
    for line in ["SET session v EX 3600", "SET lasting v EX 86400", "HSET hash a 1 b 1", "HEXPIRE hash 3600 FIELDS 1 a"]
    {
        cluster.connect(RIGHT).done(line);
    }
    cluster.nodes[2].sigterm();
    reboot(&mut cluster, 0, 2 * HOUR_S);
    wait::until("the survivor settles the time", 20, || cluster.connect(0).run("EXISTS session").to_string() == ":1");

    reboot(&mut cluster, RIGHT, 0);
    let await_dispute = |cluster: &Cluster, expected: i64| {
        wait::until("both nodes notice", 20, || {
            (0..2).all(|at| info::number(cluster, at, "clocks_disputed") == expected)
        });
        wait::until("both nodes write", 20, || {
            (0..2).all(|at| !cluster.connect(at).run("APPEND lasting v").is_error())
        });
    };
    let assert_refused = |cluster: &Cluster, lines: &[&str]| {
        for (at, line) in (0..2).flat_map(|at| lines.iter().map(move |line| (at, line))) {
            let reply = cluster.connect(at).run(line);
            assert!(reply.is_error() && reply.error().contains("clocks disagree"), "{line} at node {at}: {reply}");
        }
    };
    await_dispute(&cluster, 1);
    let script = "EVAL redis.call('SET','new',1);redis.call('DEL','session') 0";
    assert_refused(&cluster, &["GET session", "SET session w NX", "DEL session", "MGET lasting session", script]);
    assert_refused(&cluster, &["HINCRBY hash a 1", "RENAME session new"]);
    cluster.nodes[0].set_clock(0);
    await_dispute(&cluster, 0);

    // A deadline from a clock that is behind would have passed as soon as the clock is corrected.
    cluster.nodes[0].set_clock(-2 * HOUR_S);
    await_dispute(&cluster, 1);
    assert_refused(&cluster, &["SET new v EX 60", "SET new v NX PX 60000", "EXPIRE lasting 60", "GETEX lasting EX 60"]);
    assert_refused(&cluster, &["HEXPIRE hash 60 FIELDS 1 b", "HSETEX hash EX 60 FIELDS 1 b 2"]);
    cluster.nodes[2].restart();
    await_dispute(&cluster, 0);
    let mut client = cluster.connect(0);
    assert_eq!(client.done("MGET session new").to_string(), r#"["v", nil]"#);
    assert_eq!(client.done("HMGET hash a b").to_string(), r#"["1", "1"]"#);
}

#[test]
fn a_node_that_boots_alone_with_a_wrong_date_keeps_no_trace_of_it() {
    let mut cluster = Cluster::start(3, &[DEBUG]);
    cluster.nodes[1..].iter_mut().for_each(|node| node.kill9());
    reboot(&mut cluster, 0, MONTH_S);
    for line in ["SET k v", "SET k v EX 60", "SET k v NX", "MSET a 1 b 2", "HSET h a 1", "DYN.SET k v"] {
        assert!(cluster.connect(0).run(line).is_error(), "{line}");
    }
    reboot(&mut cluster, 0, 0);
    cluster.nodes[1..].iter_mut().for_each(|node| node.restart());
    cluster.wait_until_reachable(0, &[0, 1, 2]);
    assert!(!has_future_timestamps(&cluster, 0));
}

/// A node that may write alone has to trust its clock, and its timestamps can never go back.
#[test]
fn timestamps_from_a_wrong_date_neither_block_writes_nor_expire_keys() {
    let mut cluster = Cluster::start(2, &[DEBUG, ("r", "1"), ("w", "1")]);
    cluster.connect(0).done("SET session v EX 3600");
    cluster.nodes[1].sigterm();
    reboot(&mut cluster, 0, MONTH_S);
    cluster.connect(0).done("DYN.SET k future");
    reboot(&mut cluster, 0, 0);
    cluster.nodes[1].restart();
    let mut client = cluster.connect(1);
    wait::until("the nodes have compared", 30, || !client.run("DYN.STABLE 1000").is_error());
    let context = client.done("DYN.GET k").items()[0].text();
    client.done(&format!("DYN.SET k present CONTEXT {context}"));
    assert!(has_future_timestamps(&cluster, 1));
    client.done("SET brief v PX 3000");
    wait::until("only the brief key is collected", 30, || {
        client.done("INFO keyspace").text().contains("keys=3,") && info::total(&cluster, "tombstones") == 0
    });
    assert_eq!(client.done("MGET session k").to_string(), r#"["v", "present"]"#);
}

/// Each write replaces the previous one, whichever node and clock it uses. No siblings arise, and `newest` loses no
/// write.
#[test]
fn later_writes_win_whatever_the_clocks() {
    let cluster = three_here(&[]);
    cluster.set_policy(RIGHT, 1, "CONFLICT newest");
    for database in [0, 1] {
        let mut nodes: Vec<_> = (0..3).map(|at| cluster.connect(at)).collect();
        nodes.iter_mut().for_each(|node| drop(node.done(&format!("SELECT {database}"))));
        for turn in 0..60 {
            let (writer, key) = ([FAST, SLOW, RIGHT, FAST, RIGHT, SLOW][turn % 6], format!("turn:{}", turn % 4));
            nodes[writer].done(&format!("SET {key} {turn}"));
            for reader in &mut nodes {
                assert_eq!(reader.run(&format!("GET {key}")).text(), turn.to_string(), "database {database}");
            }
            if turn % 5 == 4 {
                assert_eq!(nodes[(writer + 1) % 3].run(&format!("DEL {key}")).integer(), 1);
                assert_eq!(nodes[writer].run(&format!("GET {key}")).to_string(), "nil", "database {database}");
            }
        }
        let counted = nodes[0].done("DYN.GET turn:2");
        assert_eq!(counted.items()[1].items().len(), 1, "no siblings: {counted}");
    }
}

/// An expiry has the same effect on all nodes. A value with a TTL of a minute is visible everywhere, and one with three
/// seconds disappears after that time, within the drift bound.
#[test]
fn expiries_mean_the_same_everywhere() {
    let cluster = three_here(&[]);
    for writer in 0..3 {
        cluster.connect(writer).done(&format!("SET long:{writer} v EX 60"));
        cluster.connect(writer).done(&format!("SET set:{writer} v"));
        cluster.connect((writer + 1) % 3).done(&format!("EXPIRE set:{writer} 60"));
        for reader in 0..3 {
            for key in ["long", "set"] {
                let left = cluster.connect(reader).run(&format!("PTTL {key}:{writer}")).integer();
                let right = (60_000 - DRIFT_MS - SLACK_MS..=60_000 + DRIFT_MS + SLACK_MS).contains(&left);
                assert!(right, "{key}:{writer} has {left} ms left on node {reader}");
            }
        }
        let begun = Instant::now();
        cluster.connect(writer).done(&format!("SET short:{writer} v PX 3000"));
        let there = |reader: usize| cluster.connect(reader).run(&format!("GET short:{writer}")).to_string() == "\"v\"";
        assert!((0..3).all(there) || begun.elapsed() > Duration::from_secs(1), "the key expired too early");
        wait::until("it is gone everywhere", 8, || !(0..3).any(there));
        let lived = begun.elapsed();
        assert!(lived > Duration::from_millis(3000 - DRIFT_MS as u64 - 100), "it lived {lived:?}");
    }
}

/// Of two concurrent writes across a partition, the later one is returned, and `newest` keeps only that one, whichever
/// clock is fast. The writes are further apart than the drift bound; closer ones may go either way.
#[test]
fn the_later_concurrent_write_wins_despite_a_fast_clock() {
    let Some(cluster) = Cluster::prepared_in_namespaces(3, &[("r", "1"), ("w", "1")]) else { return };
    let cluster = three(cluster);
    cluster.set_policy(RIGHT, 1, "CONFLICT newest");
    let network = cluster.network.as_ref().expect("the cluster has a simulated network");
    let set = |at: usize, key: &str| {
        for database in [0, 1] {
            let mut connection = cluster.connect(at);
            connection.done(&format!("SELECT {database}"));
            connection.done(&format!("SET {key} from-{at}"));
        }
    };
    let orders = [(FAST, SLOW), (SLOW, FAST), (FAST, RIGHT), (RIGHT, SLOW)];
    network.cut(&[0], &[1, 2]);
    network.cut(&[1], &[2]);
    orders.iter().enumerate().for_each(|(at, (earlier, _))| set(*earlier, &format!("tie:{at}")));
    // The time between the writes is what is tested.
    std::thread::sleep(Duration::from_millis(DRIFT_MS as u64 + 250));
    orders.iter().enumerate().for_each(|(at, (_, later))| set(*later, &format!("tie:{at}")));
    network.heal(&[0], &[1, 2]);
    network.heal(&[1], &[2]);
    for (at, (_, later)) in orders.iter().enumerate() {
        for (database, values) in [(0, 2), (1, 1)] {
            for reader in 0..3 {
                let mut connection = cluster.connect(reader);
                connection.done(&format!("SELECT {database}"));
                wait::until("the nodes have met again", 30, || {
                    let reply = connection.run(&format!("DYN.GET tie:{at} R 3"));
                    !reply.is_error() && reply.items()[1].items().len() == values
                });
                let shown = connection.run(&format!("GET tie:{at}")).text();
                assert_eq!(shown, format!("from-{later}"), "tie {at}, database {database}, node {reader}");
            }
        }
    }
}

/// The fast node is killed and restarted with a correct clock. It reuses no dot, accepts writes immediately, overwrites
/// its earlier values, and is no longer reported.
#[test]
fn a_fast_node_keeps_working_after_its_clock_is_corrected() {
    let mut cluster = three_here(&[]);
    let fast = id(&cluster, FAST);
    for at in 0..20 {
        cluster.connect(FAST).done(&format!("SET own:{at} before"));
        cluster.connect(FAST).done(&format!("DYN.SET both:{at} before"));
    }
    cluster.nodes[FAST].kill9();
    cluster.nodes[FAST].set_clock(0);
    cluster.nodes[FAST].restart();
    (0..3).for_each(|at| cluster.wait_until_reachable(at, &[0, 1, 2]));
    for at in 0..20 {
        cluster.connect(FAST).done(&format!("SET own:{at} after"));
        cluster.connect(FAST).done(&format!("DYN.SET both:{at} after"));
        for reader in 0..3 {
            assert_eq!(cluster.connect(reader).run(&format!("GET own:{at}")).text(), "after");
            let both = cluster.connect(reader).done(&format!("DYN.GET both:{at}"));
            assert_eq!(both.items()[1].items().len(), 2, "a reused dot would hide one of the values: {both}");
        }
    }
    for at in [RIGHT, SLOW] {
        wait::until("it is named no more", 10, || named(&cluster, at).iter().all(|(named, _)| *named != fast));
        assert!(cluster.nodes[at].log().contains("correct again"));
    }
}

/// A running node's clock jumps an hour ahead and then an hour behind. No write is refused or lost, later writes win,
/// and expiries stay correct. The clock is no longer reported once it is corrected.
#[test]
fn a_clock_that_jumps_while_the_node_runs_loses_nothing() {
    let mut cluster = Cluster::prepared(3, &[], None);
    cluster.nodes.iter_mut().for_each(|node| node.set_clock(0));
    cluster.start_all();
    cluster.connect(RIGHT).done("SET kept v EX 600");
    let steps = [HOUR_S, 0, -HOUR_S, HOUR_S, 0];
    for (step, ahead_s) in steps.into_iter().enumerate() {
        cluster.nodes[FAST].set_clock(ahead_s);
        let mut turn = 0;
        wait::until(&format!("the clock that was set {ahead_s} s ahead is known to be"), 20, || {
            turn += 1;
            for (at, reader) in [(FAST, RIGHT), (RIGHT, FAST)] {
                cluster.connect(at).done(&format!("SET jump:{step} {at}-{turn}"));
                let value = cluster.connect(reader).run(&format!("GET jump:{step}")).text();
                assert_eq!(value, format!("{at}-{turn}"));
                assert_eq!(cluster.connect(at).run("GET kept").text(), "v", "it does not expire before its time");
            }
            let correction_ms = info::number(&cluster, FAST, "clock_correction_ms");
            let named = named(&cluster, RIGHT).iter().any(|(_, ahead_ms)| ahead_ms.signum() == ahead_s.signum());
            if ahead_s == 0 {
                correction_ms == 0 && !named
            } else {
                correction_ms.signum() == -ahead_s.signum() && named
            }
        });
    }
    let left = cluster.connect(SLOW).run("TTL kept").integer();
    assert!((500..=600).contains(&left), "{left} s");
}

/// After a clean stop, a node needs no safety margin. However quickly and often it restarts, its timestamps follow the
/// cluster's time.
#[test]
fn clean_restarts_do_not_push_timestamps_ahead() {
    let mut cluster = Cluster::start(3, &[]);
    for round in 0..3 {
        assert_eq!(cluster.nodes[0].sigterm().code(), Some(0));
        cluster.nodes[0].restart();
        (0..3).for_each(|at| cluster.wait_until_reachable(at, &[0, 1, 2]));
        assert_eq!(cluster.connect(0).done(&format!("SET k {round}")).text(), "OK");
        wait::until("node 1 has it", 10, || cluster.connect(1).done("GET k").text() == round.to_string());
    }
    let ahead_ms = info::number(&cluster, 1, "clock_drift_ms_max");
    assert!(ahead_ms < SLACK_MS, "{ahead_ms} ms");
}

/// After kill -9, a node does not know its last timestamp, so it jumps a few seconds ahead each time. A node that
/// overwrites such a value waits for its own clock lease instead of failing, and a pipeline keeps its order.
#[test]
fn any_node_can_overwrite_the_future_timestamps_of_a_killed_node() {
    const KEYS: usize = 100;
    let mut cluster = Cluster::start(3, &[]);
    for _ in 0..3 {
        cluster.nodes[0].kill9();
        cluster.nodes[0].restart();
        (0..3).for_each(|at| cluster.wait_until_reachable(at, &[0, 1, 2]));
        for at in 0..3 {
            let mut connection = cluster.connect(at);
            let names = (0..KEYS).map(|key| format!("k{key}"));
            let two = |name: String| {
                [request(&["SET", &name, "first"]), request(&["SET", &name, "last"]), request(&["GET", &name])]
            };
            connection.write(&names.flat_map(two).flatten().collect::<Vec<u8>>()).unwrap();
            for key in 0..KEYS {
                let replies = [(); 3].map(|()| connection.receive().unwrap());
                assert_eq!(replies.map(|reply| reply.text()), ["OK", "OK", "last"], "key {key} at node {at}");
            }
        }
    }
}
