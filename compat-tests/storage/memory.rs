//! Tests that large values stay within their memory budget. Requests that exceed the budget wait, and no process grows
//! without bound or runs out of memory.

use crate::harness::cluster::{Cluster, spread};
use crate::harness::info::number as info;
use crate::harness::permits::alone;
use crate::harness::resp::{Connection, Value};
use crate::harness::wait;
use std::io::{ErrorKind, Read};
use std::time::Duration;

const MIB: usize = 1 << 20;

/// A node uses at most a few times `cache-bytes` for large values, whatever its clients request.
const SETTINGS: &[(&str, &str)] = &[("cache-bytes", "16mb"), ("request-timeout-ms", "60000")];

/// Returns the number of socket writes that the node has made.
fn writes(connection: &mut Connection) -> i64 {
    let stats = connection.run("INFO stats").text();
    let line = stats.lines().find_map(|line| line.strip_prefix("total_writes_processed:")).expect("INFO counts writes");
    line.trim().parse().expect("a number")
}

/// Pipelines of small values keep running in large batches after a large value is stored or read, and after a restart.
#[test]
fn a_large_value_does_not_make_pipelines_of_small_ones_slow() {
    let mut cluster = Cluster::single(&[]);
    let mut connection = cluster.connect(0);
    connection.ask(&["SET", "large", &"v".repeat(4 * MIB)]);
    connection.ask(&["GET", "large"]);
    connection.ask(&["SET", "small", "v"]);
    for restarted in [false, true] {
        if restarted {
            // Give the node time to persist any state that survives a restart.
            std::thread::sleep(Duration::from_secs(2));
            cluster.nodes[0].sigterm();
            cluster.nodes[0].restart();
        }
        let mut connection = cluster.connect(0);
        let requests = "GET small\r\n".repeat(1000);
        let mut pass = || {
            let before = writes(&mut connection);
            connection.write(requests.as_bytes()).expect("the request is sent");
            (0..1000).for_each(|_| assert_eq!(connection.receive().expect("the node replies").text(), "v"));
            writes(&mut connection) - before
        };
        // Batches grow as long as answers are small.
        let _warm: i64 = (0..8).map(|_| pass()).sum();
        let most = (0..5).map(|_| pass()).max().unwrap_or_default();
        assert!(most < 20, "1000 answers in {most} writes (restarted: {restarted})");
    }
}

/// Sends the requests and discards `bytes` bytes of replies.
fn pass(connection: &mut Connection, requests: &str, bytes: usize) {
    connection.write(requests.as_bytes()).expect("the request is sent");
    let mut socket = connection.socket().take(bytes as u64);
    let passed = std::io::copy(&mut socket, &mut std::io::sink()).expect("the node replies");
    assert_eq!(passed, bytes as u64, "{requests}");
}

/// Many clients write and read values of 64 MiB at once, with single commands, pipelines and MGET. One also sets bits
/// in a bitmap of that size. All succeed, although no node has enough memory to serve them simultaneously.
#[test]
fn clients_wait_for_each_other_when_memory_runs_out() {
    const VALUE: usize = 64 * MIB;
    let _alone = alone();
    // In a cluster, each node also buffers the copies that it sends to the others.
    for (nodes, clients, more_mib) in [(1, 12, 1300), (3, 6, 2200)] {
        let cluster = Cluster::start(nodes, SETTINGS);
        cluster.nodes.iter().for_each(|node| node.confine((more_mib * MIB) as u64));
        let (value, bulk) = ("v".repeat(VALUE), VALUE + format!("${VALUE}\r\n\r\n").len());
        std::thread::scope(|scope| {
            for client in 0..clients {
                let (cluster, value) = (&cluster, &value);
                scope.spawn(move || {
                    let mut connection = cluster.connect(client % nodes);
                    let patience = Some(Duration::from_secs(120));
                    connection.socket().set_read_timeout(patience).expect("a timeout can be set");
                    connection.socket().set_write_timeout(patience).expect("a timeout can be set");
                    let key = format!("large:{client}");
                    assert_eq!(connection.ask(&["SET", &key, value]).to_string(), "+OK", "client {client}");
                    if client == 0 {
                        for at in 0..4 {
                            connection
                                .send(&["SETBIT", "bits", &(VALUE * 8 - 1 - at).to_string(), "1"])
                                .expect("taken");
                        }
                        (0..4).for_each(|_| assert!(!connection.receive().expect("the node replies").is_error()));
                    }
                    pass(&mut connection, &format!("GET {key}\r\n").repeat(2), 2 * bulk);
                    pass(&mut connection, &format!("PING\r\nMGET {key} {key}\r\n"), 11 + 2 * bulk);
                });
            }
        });
        for at in 0..nodes {
            assert!(info(&cluster, at, "large_values_waited") > 0, "no request waited for memory on node {at}");
            assert_eq!(info(&cluster, at, "large_values_refused"), 0, "node {at}");
        }
    }
}

/// A client that announces a large value but never sends it is disconnected when others need the reserved memory.
#[test]
fn an_idle_client_is_disconnected_when_others_need_its_memory() {
    let cluster = Cluster::single(SETTINGS);
    let announce = |name: &str| {
        let mut connection = cluster.connect(0);
        let head = format!("*3\r\n$3\r\nSET\r\n$1\r\n{name}\r\n${}\r\n", 100 * MIB);
        connection.write(head.as_bytes()).expect("the request is sent");
        connection
    };
    // This client reserves more than the whole budget, so the next one has to wait.
    let mut idle = announce("a");
    std::thread::sleep(Duration::from_millis(300));
    let mut other = cluster.connect(0);
    other.socket().set_read_timeout(Some(Duration::from_secs(40))).expect("a timeout can be set");
    other.socket().set_write_timeout(Some(Duration::from_secs(40))).expect("a timeout can be set");
    assert_eq!(other.ask(&["SET", "b", &"v".repeat(100 * MIB)]).to_string(), "+OK");
    let read_error = idle.receive().expect_err("it has sent no request");
    assert!(
        ![ErrorKind::WouldBlock, ErrorKind::TimedOut].contains(&read_error.kind()),
        "still connected: {read_error}"
    );
}

/// Stores values that together exceed a request's initial read budget, so that reading them all needs the memory
/// overdraft. Returns that request.
fn overdrawing_read(connection: &mut Connection) -> String {
    let keys: Vec<String> = (0..9).map(|key| format!("large:{key}")).collect();
    keys.iter().for_each(|key| assert!(!connection.ask(&["SET", key, &"v".repeat(MIB)]).is_error()));
    format!("MGET {}", keys.join(" "))
}

fn assert_all_found(reply: &Value) {
    assert!(reply.items().iter().all(|value| value.text().len() == MIB));
}

/// A connection remembers its unconfirmed writes for WAIT. They must not keep the memory that a later read reserved.
#[test]
fn an_idle_client_with_an_unconfirmed_write_holds_no_memory() {
    let cluster = Cluster::start(3, &spread(SETTINGS));
    let read = overdrawing_read(&mut cluster.connect(0));
    let mut idle = cluster.connect(0);
    idle.done("DYN.QUORUM R 1");
    let key = (0..).map(|at| format!("small:{at}")).find(|key| cluster.homes(0, 0, key)[0] == 0).expect("a key");
    cluster.nodes[2].freeze();
    idle.done(&format!("SET {key} v"));
    cluster.nodes[2].thaw();
    assert_all_found(&idle.done(&read));
    wait::until("all memory is free", 10, || info(&cluster, 0, "large_values_bytes") == 0);
    assert_all_found(&cluster.connect(0).done(&read));
}

#[test]
fn a_client_that_waits_forever_is_closed_when_others_need_its_memory() {
    let cluster = Cluster::single(SETTINGS);
    let (mut waiting, mut other) = (cluster.connect(0), cluster.connect(0));
    let read = overdrawing_read(&mut other);
    waiting.write(format!("{read}\r\nWAIT 5 0\r\n").as_bytes()).expect("the request is sent");
    wait::until("it has the overdraft", 10, || info(&cluster, 0, "large_values_bytes") >= 64 << 20);
    other.socket().set_read_timeout(Some(Duration::from_secs(30))).expect("a timeout can be set");
    assert_all_found(&other.done(&read));
    assert_eq!(info(&cluster, 0, "large_values_refused"), 0);
}

/// Adds `members` members of 64 bytes each to a set.
fn fill_set(connection: &mut Connection, key: &str, members: usize) {
    for first in (0..members).step_by(2000) {
        let names: String = (first..first + 2000).map(|member| format!(" {member:064}")).collect();
        let command = format!("SADD {key}{names}");
        assert_eq!(connection.ask(&command.split(' ').collect::<Vec<_>>()).integer(), 2000);
    }
}

#[test]
fn a_first_copy_of_a_collection_takes_at_most_five_times_its_size() {
    const MEMBERS: usize = 160_000;
    /// Each member has about 22 bytes of storage overhead.
    const STORED_KIB: u64 = MEMBERS as u64 * (64 + 22) / 1024;
    // A node with a larger limit keeps freed memory for a second, so its peak would depend on the speed of the copy.
    let settings = &[SETTINGS, &[("maxmemory", "512mb")]].concat();
    let mut cluster = Cluster::single(settings);
    let empty_kib = cluster.nodes[0].peak_kib();
    fill_set(&mut cluster.connect(0), "set", MEMBERS);
    let seeds = cluster.nodes[0].bus.to_string();
    cluster.add(&seeds, settings).start();
    let mut grown = Vec::new();
    for case in ["joining", "rebuilding"] {
        if case == "rebuilding" {
            cluster.nodes[1].kill9();
            std::fs::remove_dir_all(cluster.nodes[1].dir.join("objects")).expect("it has a store");
            cluster.nodes[1].restart();
        }
        cluster.nodes[1].wait_until_serving();
        wait::until("it has its copy", 120, || {
            let mut own = cluster.connect(1);
            own.done("INFO keyspace").text().contains("keys=1,")
                && own.done("DYN.RING CHANGE").field("state").text() == "stable"
                && info(&cluster, 1, "rebuilding") == 0
        });
        let mut own = cluster.connect(1);
        own.socket().set_read_timeout(Some(Duration::from_secs(120))).expect("a timeout can be set");
        own.done("DYN.QUORUM R 1");
        assert_eq!(own.done("SCARD set").integer(), MEMBERS as i64);
        assert_eq!(own.done(&format!("SISMEMBER set {:064}", MEMBERS / 2)).integer(), 1);
        grown.push((case, cluster.nodes[1].peak_kib().saturating_sub(empty_kib)));
    }
    println!("{grown:?} KiB for {STORED_KIB} KiB");
    assert!(grown.iter().all(|(_, kib)| *kib <= 5 * STORED_KIB), "{grown:?} KiB for {STORED_KIB} KiB");
}

/// A node that reads this memory limit in a cgroup file; `None` where the test may not mount one.
fn limited(file: &'static str, bytes: u64) -> Option<Cluster> {
    if !std::process::Command::new("unshare").args(["--mount", "true"]).status().is_ok_and(|status| status.success()) {
        return crate::harness::skipped("a private mount namespace", "run it as root");
    }
    let mut cluster = Cluster::prepared(1, &[("cache-bytes", "0"), ("request-timeout-ms", "60000")], None);
    cluster.nodes[0].memory_limit = Some((file, bytes));
    cluster.start_all();
    Some(cluster)
}

#[test]
fn the_default_budgets_follow_a_cgroup_limit_of_either_version() {
    for file in ["memory.max", "memory.high", "memory/memory.limit_in_bytes"] {
        let Some(cluster) = limited(file, 512 << 20) else { return };
        let budgets = ["cache_bytes", "indexes_bytes_max", "large_values_bytes_max"];
        assert_eq!(budgets.map(|field| info(&cluster, 0, field) >> 20), [128, 64, 64], "{file}");
    }
}

#[test]
fn a_node_stays_below_a_limit_of_256_mib() {
    let Some(cluster) = limited("memory.max", 256 << 20) else { return };
    let mut connection = cluster.connect(0);
    (0..16).for_each(|set| fill_set(&mut connection, &format!("set:{set}"), 10_000));
    let value = "v".repeat(4000);
    for batch in 0..200 {
        (0..200)
            .for_each(|key| connection.send(&["SET", &format!("{batch}:{key}"), &value]).expect("the request is sent"));
        (0..200).for_each(|_| assert!(!connection.receive().expect("the node replies").is_error()));
    }
    let too_large = connection.ask(&["SET", "large", &"v".repeat(100 * MIB)]);
    assert_eq!(connection.ask(&["SET", "large", &"v".repeat(8 * MIB)]).to_string(), "+OK");
    assert!(cluster.nodes[0].peak_kib() < 256 << 10, "{} KiB", cluster.nodes[0].peak_kib());
    assert!(too_large.error().starts_with("OOM"));
}

#[test]
fn clients_that_replace_fields_of_10_mb_keep_a_node_below_256_mib() {
    let cluster = Cluster::single(&[("maxmemory", "256mb"), ("request-timeout-ms", "60000")]);
    let (node, filler) = (&cluster.nodes[0], "v".repeat(10_000_000));
    let write = |client: usize| {
        let mut connection = node.connect();
        connection.socket().set_read_timeout(Some(Duration::from_secs(120))).expect("a timeout can be set");
        connection.socket().set_write_timeout(Some(Duration::from_secs(120))).expect("a timeout can be set");
        for round in 0..6 {
            let added = connection.ask(&["HSET", &format!("hash:{client}"), "field", &format!("{round}{filler}")]);
            assert_eq!(added.integer(), i64::from(round == 0));
        }
    };
    std::thread::scope(|scope| (0..12).for_each(|client| drop(scope.spawn(move || write(client)))));
    assert!(node.peak_kib() < 256 << 10, "{} KiB", node.peak_kib());
}

/// A pause during a read looks like a slow disk, so the serving thread hands its tasks to another.
#[test]
fn threads_that_serve_in_turn_do_not_each_keep_a_cache() {
    let cluster = Cluster::single(&[("maxmemory", "256mb")]);
    let (node, value) = (&cluster.nodes[0], "v".repeat(1000));
    let write = |client: usize| {
        let mut connection = node.connect();
        for batch in 0..800 {
            let requests: String = (0..64).map(|key| format!("SET {client}:{batch}:{key} {value}\r\n")).collect();
            connection.write(requests.as_bytes()).expect("the request is sent");
            (0..64).for_each(|_| assert_eq!(connection.receive().expect("the node replies").to_string(), "+OK"));
            if client == 0 && batch % 8 == 0 {
                node.freeze();
                std::thread::sleep(Duration::from_millis(25));
                node.thaw();
            }
        }
    };
    std::thread::scope(|scope| (0..12).for_each(|client| drop(scope.spawn(move || write(client)))));
    println!("The peak is {} MiB.", node.peak_kib() >> 10);
    assert!(node.peak_kib() < 256 << 10);
}
