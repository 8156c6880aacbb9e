//! Tests an overloaded node. It applies backpressure to its clients instead of growing in memory, failing requests or
//! crashing, and its background work yields to client requests.

use crate::harness::cluster::Cluster;
use crate::harness::info::number as info;
use crate::harness::load::StopOnDrop;
use crate::harness::resp::Connection;
use crate::harness::wait;
use std::io::{BufReader, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const MIB: usize = 1 << 20;

/// A client keeps requesting large values and never reads a reply. The node buffers only a few replies and stops
/// reading from that client, whose writes eventually block. Other clients are not affected.
#[test]
fn a_client_that_does_not_read_is_stopped() {
    let cluster = Cluster::single(&[]);
    let value = "v".repeat(100_000);
    cluster.connect(0).ask(&["SET", "large", &value]);
    let before_kib = cluster.nodes[0].resident_kib();
    let mut stream = TcpStream::connect(cluster.nodes[0].address).expect("the node accepts connections");
    stream.set_write_timeout(Some(Duration::from_secs(1))).expect("a timeout can be set");
    let requests = "GET large\r\n".repeat(10_000);
    let mut sent = 0;
    let stopped = loop {
        match stream.write(requests.as_bytes()) {
            Ok(bytes) => sent += bytes,
            Err(error) => break error,
        }
        assert!(sent < 64 * MIB, "the node never stops reading");
    };
    assert!([ErrorKind::WouldBlock, ErrorKind::TimedOut].contains(&stopped.kind()), "{stopped}");
    let grown_mib = cluster.nodes[0].resident_kib().saturating_sub(before_kib) / 1024;
    assert!(grown_mib < 400, "{grown_mib} MiB more for one client that does not read");
    assert_eq!(cluster.connect(0).ask(&["GET", "large"]).text(), value);
}

/// When a pipeline switches from small to large values, the node holds only a bounded number of them in memory, even
/// right after a start. The values exceed the cache, so each reply needs its own allocation.
#[test]
fn memory_stays_bounded_when_a_pipeline_switches_to_large_values() {
    const VALUES: usize = 128;
    let mut cluster = Cluster::single(&[("cache-bytes", "16mb")]);
    let value = "v".repeat(4 * MIB);
    for number in 0..VALUES {
        cluster.connect(0).ask(&["SET", &format!("large:{number}"), &value]);
    }
    cluster.connect(0).ask(&["SET", "small", "v"]);
    for killed in [false, true] {
        if killed {
            // The node's saved knowledge of value sizes lags by at most a second.
            std::thread::sleep(Duration::from_secs(2));
            cluster.nodes[0].kill9();
            cluster.nodes[0].restart();
        }
        let before_kib = cluster.nodes[0].resident_kib();
        let mut stream = TcpStream::connect(cluster.nodes[0].address).expect("the node accepts connections");
        let mut read = BufReader::new(stream.try_clone().expect("a socket can be shared"));
        let mut pass = |bytes: usize| {
            std::io::copy(&mut (&mut read).take(bytes as u64), &mut std::io::sink()).expect("the node replies")
        };
        // Let the batches grow to their maximum size.
        for _ in 0..8 {
            stream.write_all("GET small\r\n".repeat(1024).as_bytes()).expect("the request is sent");
            pass(1024 * "$1\r\nv\r\n".len());
        }
        let requests: String = (0..600).map(|at| format!("GET large:{}\r\n", at % VALUES)).collect();
        stream.write_all(requests.as_bytes()).expect("the request is sent");
        pass(MIB);
        let grown_mib = cluster.nodes[0].resident_kib().saturating_sub(before_kib) / 1024;
        assert!(grown_mib < 300, "{grown_mib} MiB for 600 reads of 4 MiB (after a crash: {killed})");
    }
}

/// One client's pipeline: a few hundred writes at a time.
fn write_pipeline(connection: &mut Connection, name: &str, turn: usize) {
    for at in 0..300 {
        connection
            .send(&["SET", &format!("{name}:{}", (turn * 300 + at) % 5_000), "some value"])
            .expect("the request is sent");
    }
    for _ in 0..300 {
        let reply = connection.receive().expect("the node replies");
        assert_eq!(reply.to_string(), "+OK");
    }
}

/// While client latency is above its target, the budget for hinted handoff falls to a nonzero minimum. When the clients
/// leave, the budget rises again and the remaining hints are delivered.
#[test]
fn background_work_yields_to_clients_and_then_resumes() {
    const MOST: i64 = 4 << 20;
    let settings = [
        ("background-latency-target-ms", "1"),
        ("background-bytes-per-s-max", "4mb"),
        // The test must not depend on the speed of the machine.
        ("request-timeout-ms", "15000"),
    ];
    let mut cluster = Cluster::start(4, &settings);
    let value = "v".repeat(16 * 1024);
    cluster.nodes[3].kill9();
    (0..3).for_each(|at| cluster.wait_until_reachable(at, &[0, 1, 2]));
    let mut connection = cluster.connect(0);
    for at in 0..1_500 {
        assert_eq!(connection.ask(&["SET", &format!("missed:{at}"), &value]).to_string(), "+OK");
    }
    let sum = |cluster: &Cluster, name: &str| (0..3).map(|at| info(cluster, at, name)).sum::<i64>();
    let missed = sum(&cluster, "hints_pending");
    assert!(missed * value.len() as i64 > 3 * MOST, "{missed} hints");
    let stop = AtomicBool::new(false);
    let addresses: Vec<_> = cluster.nodes.iter().map(|node| node.address).collect();
    let left = std::thread::scope(|scope| {
        let running = StopOnDrop(&stop);
        for client in 0..8 {
            let (address, stop) = (addresses[client % 3], &stop);
            scope.spawn(move || {
                let mut connection = Connection::open(address).expect("the node accepts connections");
                for turn in 0.. {
                    write_pipeline(&mut connection, &format!("busy:{client}"), turn);
                    if stop.load(Ordering::Relaxed) {
                        break;
                    }
                }
            });
        }
        let at_floor = |cluster: &Cluster| (0..3).all(|at| info(cluster, at, "background_budget") == MOST / 32);
        wait::until("the budgets fall to their minimum", 30, || at_floor(&cluster));
        cluster.nodes[3].restart();
        wait::until("hinted handoff is throttled but progresses", 30, || {
            sum(&cluster, "background_waiting") > 0 && sum(&cluster, "hints_delivered") > 0
        });
        let left = sum(&cluster, "hints_pending");
        drop(running);
        left
    });
    assert!(left > 0, "hinted handoff was not throttled");
    wait::until("the budgets rise again", 60, || (0..3).all(|at| info(&cluster, at, "background_budget") == MOST));
    wait::until("all hints are delivered", 60, || sum(&cluster, "hints_pending") == 0);
}

/// Many clients send pipelines of several megabytes, far more work than fits into one request timeout. They take turns,
/// and none gets a quorum error.
#[test]
fn many_large_pipelines_at_once_are_slowed_down_and_not_failed() {
    const CLIENTS: usize = 32;
    const VALUES: usize = 128;
    let cluster = Cluster::start(3, &[("request-timeout-ms", "2000")]);
    let value = "v".repeat(64 * 1024);
    std::thread::scope(|scope| {
        for client in 0..CLIENTS {
            let (cluster, value) = (&cluster, &value);
            scope.spawn(move || {
                let mut connection = cluster.connect(client % 3);
                for at in 0..VALUES {
                    connection.send(&["SET", &format!("large:{client}:{at}"), value]).expect("the request is sent");
                }
                for at in 0..VALUES {
                    let reply = connection.receive().expect("the node replies");
                    assert_eq!(reply.to_string(), "+OK", "client {client}, value {at}");
                }
            });
        }
    });
}

/// Each of these batches writes, and then waits forever. Together they need far more permits than the node has.
#[test]
fn batches_that_wait_forever_keep_no_other_client_waiting() {
    const CLIENTS: usize = 80;
    const WRITES: usize = 100;
    let cluster = Cluster::start(3, &[("request-timeout-ms", "15000"), ("io-threads", "1")]);
    let mut waiting: Vec<_> = (0..CLIENTS).map(|_| cluster.connect(0)).collect();
    for (client, connection) in waiting.iter_mut().enumerate() {
        let batch = format!("INCR counter:{client}\r\n").repeat(WRITES) + "WAIT 9 0\r\n";
        connection.write(batch.as_bytes()).expect("the requests are sent");
    }
    let mut other = cluster.connect(0);
    for client in 0..CLIENTS {
        wait::until("the batch has run", 60, || {
            other.done(&format!("GET counter:{client}")).to_string() == format!("\"{WRITES}\"")
        });
    }
    assert!(info(&cluster, 0, "batches_delayed") > 0, "all batches ran at once");
}

/// Messages for a subscriber on a paused node fill one link of node 0.
#[test]
fn a_backlog_on_one_link_delays_only_the_writes_that_use_it() {
    // With a lower W, writes would soon skip the frozen node.
    let cluster = Cluster::start(4, &[("w", "3"), ("suspicion-timeout-ms", "60000"), ("request-timeout-ms", "60000")]);
    let elsewhere = cluster.key_where("key", |homes| homes[0] == 0 && !homes.contains(&3));
    let shared = cluster.key_where("key", |homes| homes[0] == 0 && homes.contains(&3));
    let (mut client, mut delayed, mut subscriber) = (cluster.connect(0), cluster.connect(0), cluster.connect(3));
    // No client waits for these events, so they can fill the link.
    client.done("CONFIG SET notify-keyspace-events Em");
    subscriber.done("SUBSCRIBE __keyevent@0__:keymiss");
    let miss = format!("GET {{{elsewhere}}}{}", "x".repeat(30_000));
    let has_backlog = || info(&cluster, 0, "links_bytes") > 9 << 20;
    // The link is closed after five seconds of silence, so an attempt counts only if its backlog has lasted.
    wait::until("the backlog outlasts the requests", 90, || {
        cluster.wait_until_reachable(0, &[0, 1, 2, 3]);
        client.done(&format!("DEL {shared}"));
        cluster.nodes[3].freeze();
        for _ in (0..20).take_while(|_| !has_backlog()) {
            assert!(!client.run_lines([miss.as_str(); 64]).iter().any(|reply| reply.is_error()));
        }
        delayed.send(&["DYN.SET", &shared, "value"]).unwrap();
        (0..10).for_each(|_| drop(client.done(&format!("INCR {elsewhere}"))));
        let is_stored = !client.done(&format!("DYN.GET {shared} LOCAL")).items()[1].items().is_empty();
        let has_lasted = has_backlog();
        cluster.nodes[3].thaw();
        assert!(!(has_lasted && is_stored), "a write has ignored the backlog of its own link");
        assert!(!delayed.receive().unwrap().is_error());
        has_lasted
    });
}
