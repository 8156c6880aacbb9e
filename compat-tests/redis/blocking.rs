//! Blocking commands across nodes and failures. Redis's own suite checks their arguments and replies (`compat-tests/suites`).

use crate::harness::cluster::Cluster;
use crate::harness::resp::{Connection, Value, request};
use crate::harness::wait;
use std::collections::BTreeSet;
use std::sync::Mutex;
use std::thread::scope;
use std::time::{Duration, Instant};

fn send(connection: &mut Connection, line: &str) {
    connection.send(&line.split(' ').collect::<Vec<_>>()).unwrap();
}

fn receive(connection: &mut Connection) -> String {
    connection.receive().unwrap().to_string()
}

fn wait_until_blocked(cluster: &Cluster, at: usize, count: i64) {
    let (mut connection, line) = (cluster.connect(at), format!("\nblocked_clients:{count}\r"));
    wait::until("the clients are blocked", 30, || connection.done("INFO clients").text().contains(&line));
}

/// A new client that has sent a command and is the `count`th one to be blocked at its node.
fn blocked(cluster: &Cluster, at: usize, line: &str, count: i64) -> Connection {
    let mut connection = cluster.connect(at);
    send(&mut connection, line);
    wait_until_blocked(cluster, at, count);
    connection
}

#[test]
fn a_write_through_any_node_wakes_a_client_at_any_other() {
    let cluster = Cluster::start(4, &[]);
    cluster.connect(0).done("XGROUP CREATE s g $ MKSTREAM");
    let cases = [
        ("BLPOP none k 0", "RPUSH k a b", r#"["k", "a"]"#),
        ("BRPOP k 0", "EVAL redis.call('RPUSH','k','a','b') 0", r#"["k", "b"]"#),
        ("BLMPOP 0 2 none k RIGHT COUNT 2", "RPUSH k a b c", r#"["k", ["c", "b"]]"#),
        ("BLMOVE k to LEFT RIGHT 0", "RPUSH k a b", r#""a""#),
        ("BRPOPLPUSH k to 0", "RENAME to k", r#""a""#),
        ("BZPOPMIN k 0", "ZADD k 1.5 a 2 b", r#"["k", "a", "1.5"]"#),
        ("BZPOPMAX k 0", "ZADD k 1 a inf b", r#"["k", "b", "inf"]"#),
        ("BZMPOP 0 1 k MIN COUNT 2", "ZADD k 1 a 2 b", r#"["k", [["a", "1"], ["b", "2"]]]"#),
        ("XREAD BLOCK 0 STREAMS none k $ $", "XADD k 5 f v", r#"[["k", [["5-0", ["f", "v"]]]]]"#),
        ("XREADGROUP GROUP g c BLOCK 0 STREAMS s >", "XADD s 5 f v", r#"[["s", [["5-0", ["f", "v"]]]]]"#),
        ("XREAD BLOCK 0 STREAMS s $", "XADD s 6 f v", r#"[["s", [["6-0", ["f", "v"]]]]]"#),
    ];
    for (number, (pop, push, reply)) in cases.into_iter().enumerate() {
        let mut producer = cluster.connect((number + 1 + number / 4) % 4);
        producer.done("DEL k");
        let mut worker = blocked(&cluster, number % 4, pop, 1);
        producer.done(push);
        assert_eq!(receive(&mut worker), reply, "{pop}");
    }
    // If only the periodic probe woke the clients, this would take 40 seconds.
    let (started, mut one, mut other) = (Instant::now(), cluster.connect(0), cluster.connect(3));
    scope(|scope| {
        scope.spawn(|| (0..40).for_each(|_| _ = other.done("BLMOVE ping pong LEFT LEFT 0")));
        for _ in 0..40 {
            one.done("RPUSH ping ball");
            one.done("BLPOP pong 0");
        }
    });
    assert!(started.elapsed() < Duration::from_secs(15), "{:?}", started.elapsed());
}

#[test]
fn clients_wait_in_order_and_leave_without_taking_anything() {
    let cluster = Cluster::single(&[]);
    let mut producer = cluster.connect(0);
    let mut released = cluster.connect(0);
    let id = released.done("CLIENT ID").integer();
    released.write(b"PING\r\nBLPOP k 0\r\nECHO after\r\n").unwrap();
    assert_eq!(released.receive().unwrap().text(), "PONG");
    wait_until_blocked(&cluster, 0, 1);
    let gone = blocked(&cluster, 0, "BLPOP k 0", 2);
    let mut workers: Vec<Connection> = (3..6).map(|count| blocked(&cluster, 0, "BLPOP k 0", count)).collect();
    send(&mut workers[0], "ECHO later");
    drop(gone);
    assert_eq!(producer.done(&format!("CLIENT UNBLOCK {id} ERROR")).integer(), 1);
    assert!(released.receive().unwrap().error().starts_with("UNBLOCKED "));
    assert_eq!(receive(&mut released), r#""after""#);
    wait_until_blocked(&cluster, 0, 3);
    producer.done("SET k string");
    producer.done("DEL k");
    producer.done("RPUSH k 0 1 2 3");
    for (number, worker) in workers.iter_mut().enumerate() {
        assert_eq!(receive(worker), format!(r#"["k", "{number}"]"#));
    }
    assert_eq!(receive(&mut workers[0]), r#""later""#);
    assert_eq!(producer.done("LRANGE k 0 -1").to_string(), r#"["3"]"#);
    let started = Instant::now();
    assert_eq!(producer.done("BLPOP none 0.2").to_string(), "nil");
    assert!(started.elapsed() >= Duration::from_millis(200));
    assert_eq!(producer.done("EVAL return{redis.call('BLPOP','none',0)} 0").to_string(), "[nil]");
}

#[test]
fn a_blocked_client_survives_a_join_and_a_dead_node_and_is_closed_without_a_majority() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.set_policy(0, 0, "SLOPPY no");
    let mut workers: Vec<Connection> =
        (0..8).map(|key| blocked(&cluster, 0, &format!("BLPOP k{key} 0"), key + 1)).collect();
    let seed = cluster.nodes[0].bus.to_string();
    cluster.add(&seed, &[]).start();
    cluster.nodes[3].wait_until_serving();
    cluster.wait_until_stable(&[0, 1, 2, 3]);
    cluster.nodes[1].kill9();
    cluster.wait_until_reachable(3, &[0, 2, 3]);
    for (key, worker) in workers.iter_mut().enumerate() {
        cluster.connect(3).done(&format!("RPUSH k{key} job"));
        assert_eq!(receive(worker), format!(r#"["k{key}", "job"]"#));
    }
    cluster.nodes[2].kill9();
    cluster.nodes[3].kill9();
    workers[0].send(&["BLPOP", "k0", "0.3"]).unwrap();
    assert_eq!(workers[0].receive().unwrap_err().kind(), std::io::ErrorKind::UnexpectedEof);
}

/// A library repeats a whole pipeline if its connection closes, including the writes that have succeeded.
#[test]
fn a_pipelined_blocking_command_returns_an_error_without_a_majority() {
    let mut cluster = Cluster::start(5, &[]);
    let down = cluster.homes(0, 0, "queue");
    let up = Vec::from_iter((0..5).filter(|at| !down[..2].contains(at)));
    down[..2].iter().for_each(|at| cluster.nodes[*at].kill9());
    cluster.wait_until_reachable(up[0], &up);
    let (pop, ping) = (request(&["BLPOP", "queue", "0.1"]), request(&["PING"]));
    let mut connection = cluster.connect(up[0]);
    for (pipeline, position) in [([&pop[..], &ping[..]], 0), ([&ping[..], &pop[..]], 1)] {
        connection.write(&pipeline.concat()).unwrap();
        let replies = [receive(&mut connection), receive(&mut connection)];
        assert!(replies[position].starts_with("-UNAVAILABLE ") && replies[1 - position] == "+PONG", "{replies:?}");
    }
}

/// The node is killed while its workers are busy, so some pops have committed but their replies have not been sent.
#[test]
fn killing_the_node_of_the_workers_loses_no_job() {
    const JOBS: usize = 1500;
    const WORKERS: usize = 16;
    const KILLS: usize = 4;
    let mut cluster = Cluster::start(3, &[]);
    let jobs: Vec<String> = (0..JOBS).map(|job| job.to_string()).collect();
    cluster.connect(1).done(&format!("RPUSH jobs {}", jobs.join(" ")));
    let done = Mutex::new(Vec::new());
    let distinct = || done.lock().unwrap().iter().cloned().collect::<BTreeSet<String>>().len();
    for round in 1..=KILLS + 1 {
        let workers: Vec<Connection> = (0..WORKERS).map(|_| cluster.connect(0)).collect();
        let goal = (done.lock().unwrap().len() + 100).min(JOBS);
        scope(|scope| {
            for mut worker in workers {
                let done = &done;
                scope.spawn(move || {
                    while let Ok(reply) = worker.try_ask(&["BLPOP", "jobs", "1"]) {
                        if let Value::Array(popped) = reply {
                            done.lock().unwrap().push(popped[1].text());
                        }
                    }
                });
            }
            let started = Instant::now();
            while distinct() < if round > KILLS { JOBS } else { goal } && started.elapsed() < Duration::from_secs(60) {
                std::thread::sleep(Duration::from_millis(1));
            }
            cluster.nodes[0].kill9();
        });
        if round <= KILLS {
            cluster.start_all();
        }
    }
    assert_eq!(distinct(), JOBS, "jobs were lost");
    assert!(done.lock().unwrap().len() <= JOBS + 2 * KILLS * WORKERS, "too many jobs were delivered twice");
}
