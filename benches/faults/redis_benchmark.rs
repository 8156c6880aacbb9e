//! Runs `redis-benchmark` against one of three nodes while another is killed or paused. It exits at its first error.
//!
//! Each run fails the node during another of the [`TESTS`], and leaves it down until the benchmark has ended.

use crate::harness::clients::redis_benchmark;
use crate::harness::cluster::Cluster;
use crate::harness::resp::Connection;
use crate::harness::wait;
use crate::setup::NODES;
use std::thread;
use std::time::Instant;

/// The tests in the order in which they run, each with one of its keys. Their number is odd, so each meets both faults.
const TESTS: [(&str, &str); 9] = [
    ("set", "key:000000000000"),
    ("get", "key:000000000000"),
    ("incr", "counter:000000000000"),
    ("lpush", "mylist"),
    ("lpop", "mylist"),
    ("sadd", "myset"),
    ("hset", "myhash"),
    ("spop", "myset"),
    ("mset", "key:000000000000"),
];
/// The number of requests in each test.
const REQUESTS: usize = 3000;

/// Prints a row for each run, and returns whether all of them ran to their end.
pub fn always_finishes(times: usize) -> bool {
    println!("\n| Fault | During | Seconds | Result |\n|---|---|--:|---|");
    let finished = (0..times).filter(|run| finishes(run % TESTS.len(), run.is_multiple_of(2))).count();
    println!("\nredis-benchmark ran to its end {finished} times of {times}.");
    finished == times
}

fn finishes(test: usize, kills: bool) -> bool {
    let mut cluster = Cluster::prepared(NODES, &[], None);
    cluster.start_and_settle();
    let homes = cluster.homes(0, 0, TESTS[test].1);
    let (victim, target) = (&cluster.nodes[homes[0]], &cluster.nodes[homes[1 + test % 2]]);
    let (address, mut connection, start) = (target.address, target.connect(), Instant::now());
    let benchmark = thread::spawn(move || {
        let tests = TESTS.map(|(name, _)| name).join(",");
        redis_benchmark(address, &["-t", &tests, "-n", &REQUESTS.to_string(), "-r", "100000"])
    });
    wait::until("the test begins", 90, || benchmark.is_finished() || has_run(&mut connection, TESTS[test].0));
    if kills {
        victim.hit()
    } else {
        victim.freeze()
    }
    let was_running = !benchmark.is_finished();
    let output = benchmark.join().expect("redis-benchmark starts");
    let result = match (output.well, was_running) {
        (true, true) => "finished",
        (true, false) => "ended before the fault",
        (false, _) => output.errors.trim().rsplit(['\r', '\n']).next().unwrap_or_default(),
    };
    let fault = if kills { "kill -9" } else { "SIGSTOP" };
    println!("| `{fault}` | {} | {:.1} | {result} |", TESTS[test].0, start.elapsed().as_secs_f64());
    output.well && was_running
}

fn has_run(connection: &mut Connection, command: &str) -> bool {
    connection.done("INFO commandstats").text().contains(&format!("cmdstat_{command}:"))
}
