//! Tests that acknowledged writes survive `kill -9` under load and restarts, and that a node that refuses to start
//! explains why.

mod checkpoints;
mod damage;
pub mod writers;
mod loss;
mod queue;
mod refusals;

use crate::harness::cluster::Cluster;
use crate::harness::permits::alone;
use crate::harness::resp::{Connection, Value, request};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// How soon a restarted node must answer.
const SERVES_WITHIN: Duration = Duration::from_secs(5);
/// Acknowledged writes each kill test waits for before and after the kill.
const WRITES_PER_PHASE: usize = 400;
/// The number of times that a node is stopped under load, to catch intermittent failures.
const STOPS: usize = 5;

/// Kills one of three nodes under load. Every acknowledged write is readable from the other two immediately, and from
/// all three after the restart. Clients of the other two get errors only for writes that the dead node was running.
#[test]
fn killing_a_node_loses_no_acknowledged_write() {
    let mut cluster = Cluster::start(3, &[]);
    let load = writers::start(&cluster);
    load.wait_for(WRITES_PER_PHASE);
    cluster.nodes[2].kill9();
    load.wait_for(WRITES_PER_PHASE);
    let results = load.stop();
    let errors = results.errors_of(&[0, 1]);
    assert!(errors.iter().all(|error| error.contains("forwarded to did not answer")), "{errors:?}");
    assert!(results.acknowledged.len() >= 2 * WRITES_PER_PHASE);
    for at in [0, 1] {
        assert_eq!(results.missing_at(&cluster, at), [""; 0], "node {at}, with one of three dead");
    }
    cluster.nodes[2].restart();
    (0..3).for_each(|at| cluster.wait_until_reachable(at, &[0, 1, 2]));
    for at in 0..3 {
        assert_eq!(results.missing_at(&cluster, at), [""; 0], "node {at}, all three up again");
    }
}

/// Kills all three nodes under load and restarts them. They form the same cluster without an operator's help, and keep
/// every acknowledged write.
#[test]
fn killing_all_nodes_loses_no_acknowledged_write() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.set_policy(0, 3, "N 2 R 1 W 1");
    let load = writers::start(&cluster);
    load.wait_for(WRITES_PER_PHASE);
    cluster.nodes.iter_mut().for_each(|node| node.kill9());
    let results = load.stop();
    cluster.start_all();
    for at in 0..3 {
        assert_eq!(results.missing_at(&cluster, at), [""; 0], "node {at}");
    }
    let policy = cluster.connect(1).run("DYN.DATABASE 3");
    assert_eq!((policy.field("n").integer(), policy.field("w").integer()), (2, 1), "policies survive, too");
    assert_eq!(cluster.connect(0).run("SET goes-on v").to_string(), "+OK");
}

/// Without a checkpoint, a node must recount its keys. Clients still get the correct count while the recount runs and writes
/// continue, even if the node crashes again.
#[test]
fn a_node_without_a_checkpoint_recounts_its_keys_in_the_background() {
    const KEYS: i64 = 20_000;
    let mut cluster = Cluster::single(&[("background-bytes-per-s-max", "64kb")]);
    let write = |cluster: &Cluster, from: i64, to: i64| {
        let mut connection = cluster.connect(0);
        for first in (from..to).step_by(500) {
            let pairs = (first..to.min(first + 500)).map(|key| format!(" key:{key} v"));
            assert_eq!(connection.run(&format!("MSET{}", pairs.collect::<String>())).to_string(), "+OK");
        }
    };
    write(&cluster, 0, KEYS);
    for round in 0..3 {
        cluster.nodes[0].kill9();
        if round == 0 {
            std::fs::remove_dir_all(checkpoints::folder(&cluster)).expect("there is a checkpoint");
        }
        cluster.nodes[0].restart();
        let mut connection = cluster.connect(0);
        assert!(connection.run("RANDOMKEY").text().starts_with("key:"));
        assert_eq!(cluster.info(0, "backfill_running"), 1, "the recount is still running");
        write(&cluster, KEYS + round * 100, KEYS + (round + 1) * 100);
    }
    let keys = KEYS + 300;
    let mut connection = cluster.connect(0);
    let info = connection.run("INFO").text();
    assert!(
        !info.contains("# Keyspace") || info.contains(&format!("db0:keys={keys},")),
        "INFO shows a wrong key count"
    );
    assert_eq!(connection.run("DBSIZE").integer(), keys);
    assert_eq!((cluster.info(0, "backfill_running"), cluster.info(0, "backfill_percent")), (0, 100));
    for section in ["INFO keyspace", "INFO"] {
        assert!(connection.run(section).text().contains(&format!("db0:keys={keys},expires=0")));
    }
}

/// Kills and restarts the nodes in turn under load. Two of three are always up, and any two include a copy of every
/// acknowledged write, so those writes stay readable.
#[test]
fn killing_nodes_in_turn_loses_no_acknowledged_write() {
    let mut cluster = Cluster::start(3, &[]);
    let load = writers::start(&cluster);
    for round in 0..6 {
        load.wait_for(WRITES_PER_PHASE / 2);
        cluster.nodes[round % 3].kill9();
        load.wait_for(WRITES_PER_PHASE / 2);
        cluster.nodes[round % 3].restart();
        (0..3).for_each(|at| cluster.wait_until_reachable(at, &[0, 1, 2]));
    }
    let results = load.stop();
    for at in 0..3 {
        assert_eq!(results.missing_at(&cluster, at), [""; 0], "node {at}");
    }
}

#[test]
fn a_killed_single_node_keeps_what_it_acknowledged() {
    for appendfsync in ["always", "everysec", "no"] {
        let mut cluster = Cluster::single(&[("appendfsync", appendfsync)]);
        let load = writers::start(&cluster);
        for _ in 0..3 {
            load.wait_for(WRITES_PER_PHASE / 2);
            cluster.nodes[0].kill9();
            cluster.nodes[0].restart();
        }
        let results = load.stop();
        assert_eq!(results.missing_at(&cluster, 0), [""; 0], "appendfsync {appendfsync}");
    }
}

/// With five nodes and N=3, some requests are forwarded to their coordinator.
#[test]
fn killing_the_coordinator_of_forwarded_requests_loses_no_acknowledged_write() {
    let mut cluster = Cluster::start(5, &[]);
    let load = writers::start(&cluster);
    load.wait_for(WRITES_PER_PHASE);
    cluster.nodes[4].kill9();
    load.wait_for(WRITES_PER_PHASE);
    let results = load.stop();
    for at in [0, 3] {
        assert_eq!(results.missing_at(&cluster, at), [""; 0], "node {at}");
    }
}

/// After kill -9 or SIGTERM, in every `appendfsync` mode, a node serves at once and still has its values, siblings,
/// contexts, expiries and databases.
#[test]
fn a_restart_keeps_everything() {
    for appendfsync in ["always", "everysec", "no"] {
        let mut cluster = Cluster::single(&[("appendfsync", appendfsync)]);
        for killed in [true, false] {
            let context = fill(&cluster, if killed { "killed" } else { "stopped" });
            match killed {
                true => cluster.nodes[0].kill9(),
                false => assert_eq!(cluster.nodes[0].sigterm().code(), Some(0), "a clean stop ends with 0"),
            }
            let begun = Instant::now();
            cluster.nodes[0].restart();
            let took = begun.elapsed();
            assert!(took < SERVES_WITHIN, "{appendfsync}, killed {killed}: serves after {took:?}");
            assert_recovered(&cluster, if killed { "killed" } else { "stopped" }, &context, appendfsync);
        }
    }
}

fn fill(cluster: &Cluster, name: &str) -> String {
    let mut connection = cluster.connect(0);
    for at in 0..300 {
        connection.send(&["SET", &format!("{name}:{at}"), &format!("value {at}")]).unwrap();
    }
    (0..300).for_each(|_| assert_eq!(connection.receive().unwrap().to_string(), "+OK"));
    connection.ask(&["SET", &format!("{name}:large"), &"x".repeat(3 << 20)]);
    connection.done(&format!("SET {name}:timed v EX 1000"));
    connection.done(&format!("SET {name}:gone v"));
    connection.done(&format!("DEL {name}:gone"));
    connection.done(&format!("DYN.SET {name}:siblings one"));
    connection.done(&format!("DYN.SET {name}:siblings two"));
    let context = connection.run(&format!("DYN.GET {name}:siblings")).items()[0].text();
    connection.done("SELECT 7");
    connection.done(&format!("SET {name}:in-seven v"));
    context
}

fn assert_recovered(cluster: &Cluster, name: &str, context: &str, mode: &str) {
    let mut connection = cluster.connect(0);
    for at in 0..300 {
        let value = connection.run(&format!("GET {name}:{at}"));
        assert_eq!(value.to_string(), format!("\"value {at}\""), "{name}:{at} with appendfsync {mode}");
    }
    assert_eq!(connection.run(&format!("GET {name}:large")).text().len(), 3 << 20);
    assert!((900..=1000).contains(&connection.run(&format!("TTL {name}:timed")).integer()));
    assert_eq!(connection.run(&format!("GET {name}:gone")).to_string(), "nil");
    let siblings = connection.run(&format!("DYN.GET {name}:siblings"));
    assert_eq!(siblings.items()[0].text(), context, "the context is the same");
    assert_eq!(siblings.items()[1].items().len(), 2);
    connection.ask(&["DYN.SET", &format!("{name}:siblings"), "merged", "CONTEXT", context]);
    assert_eq!(connection.run(&format!("DYN.GET {name}:siblings")).items()[1].items().len(), 1);
    connection.done("SELECT 7");
    assert_eq!(connection.run(&format!("GET {name}:in-seven")).text(), "v");
}

/// The node is killed while clients are connected.
#[test]
fn a_killed_node_binds_its_ports_again_at_once() {
    let _alone = alone();
    let mut cluster = Cluster::start(3, &[]);
    for _ in 0..3 {
        let clients: Vec<_> = (0..20).map(|_| cluster.connect(0)).collect();
        cluster.nodes[0].kill9();
        let begun = Instant::now();
        cluster.nodes[0].restart();
        let took = begun.elapsed();
        assert!(took < SERVES_WITHIN, "serves after {took:?}");
        assert_eq!(clients.len(), 20);
    }
}

/// After SIGTERM under load, the process exits with status 0 and keeps every acknowledged write.
#[test]
fn a_clean_stop_under_load_loses_nothing() {
    let mut cluster = Cluster::start(3, &[]);
    let load = writers::start(&cluster);
    load.wait_for(WRITES_PER_PHASE);
    assert_eq!(cluster.nodes[1].sigterm().code(), Some(0));
    load.wait_for(WRITES_PER_PHASE);
    let results = load.stop();
    cluster.nodes[1].restart();
    cluster.wait_until_reachable(1, &[0, 1, 2]);
    for at in 0..3 {
        assert_eq!(results.missing_at(&cluster, at), [""; 0], "node {at}");
    }
}

/// Sends SIGTERM to one of four nodes (N=3) under load. It answers the requests that were forwarded to it, so clients
/// of the other nodes see no errors.
#[test]
fn a_clean_stop_causes_no_errors_for_clients_of_other_nodes() {
    let _alone = alone();
    let mut cluster = Cluster::start(4, &[]);
    for _ in 0..STOPS {
        let stop = Arc::new(AtomicBool::new(false));
        let clients: Vec<_> = (0..12)
            .map(|client| {
                let (stop, mut connection) = (stop.clone(), cluster.connect(client % 3));
                std::thread::spawn(move || ask_until(&stop, &mut connection, client))
            })
            .collect();
        std::thread::sleep(Duration::from_millis(300));
        assert_eq!(cluster.nodes[3].sigterm().code(), Some(0));
        std::thread::sleep(Duration::from_millis(300));
        stop.store(true, Ordering::Relaxed);
        for client in clients {
            assert_eq!(client.join().unwrap(), Vec::<String>::new());
        }
        cluster.nodes[3].restart();
        (0..4).for_each(|at| cluster.wait_until_reachable(at, &[0, 1, 2, 3]));
    }
}

/// Writes and reads keys in pipelines until `stop` is set. Returns the error replies.
fn ask_until(stop: &AtomicBool, connection: &mut Connection, client: usize) -> Vec<String> {
    const KEYS: usize = 32;
    let mut errors = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let pairs = (0..KEYS).flat_map(|key| {
            let key = format!("c{client}-{key}");
            [request(&["SET", &key, "v"]), request(&["GET", &key])]
        });
        connection.write(&pairs.flatten().collect::<Vec<u8>>()).unwrap();
        let replies = (0..2 * KEYS).map(|_| connection.receive().unwrap());
        errors.extend(replies.filter(Value::is_error).map(|reply| reply.error().to_owned()));
    }
    errors
}
