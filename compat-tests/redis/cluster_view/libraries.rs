//! Tests Redis Cluster client libraries under load while a node stops or crashes.

use super::is_listed;
use crate::harness::clients::{folder, python, rust_clients};
use crate::harness::cluster::Cluster;
use crate::harness::wait;
use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

/// How long a client continues after the node is gone, before it is told to stop.
const AFTERWARDS: Duration = Duration::from_secs(3);

/// A client library that is generating load.
struct Load {
    child: Child,
    output: BufReader<ChildStdout>,
}

/// The client's final report.
#[derive(Debug)]
struct Report {
    operations: usize,
    failures: usize,
    gap_ms: usize,
    text: String,
}

impl Load {
    /// Starts a library's script and waits until it has written its keys. For an older release, `library` ends in the
    /// version number, as in `redis-py-7`.
    fn start(library: &str, cluster: &Cluster) -> Load {
        let mut command = Command::new(match library {
            "redis-py" | "redis-py-7" => folder().join(".venv/bin/python"),
            "fred" | "redis" => rust_clients(),
            _ => "node".into(),
        });
        match library {
            "redis-py" => command.arg(folder().join("clients/view-load.py")),
            "redis-py-7" => {
                command.arg(folder().join("clients/view-load.py")).env("PYTHONPATH", folder().join(".venv/redis-7"))
            }
            "fred" | "redis" => command.args([library, "load", "3"]),
            _ => command.arg(folder().join("clients/view-load.mjs")).arg(library),
        };
        command.args(cluster.nodes.iter().map(|node| node.view.to_string()));
        let piped = command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = piped.spawn().expect("compat-tests/install provides this client");
        let mut output = BufReader::new(child.stdout.take().expect("it was piped"));
        let mut line = String::new();
        output.read_line(&mut line).expect("its output is text");
        assert_eq!(line, "ready\n");
        Load { child, output }
    }

    fn stop(mut self) -> Report {
        self.child.stdin.take().expect("it was piped").write_all(b"stop\n").expect("it still reads");
        let mut text = String::new();
        self.output.read_to_string(&mut text).expect("its output is text");
        assert!(self.child.wait().expect("it ends").success(), "{text}");
        let number = |name: &str| {
            let line =
                text.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_else(|| panic!("no {name} in {text}"));
            line.trim().parse().expect("a number")
        };
        let (operations, failures, gap_ms) = (number("operations"), number("failures"), number("gap_ms"));
        Report { operations, failures, gap_ms, text }
    }
}

/// Runs a library against `nodes` nodes while `happens` affects node 1, and for a while after the others have dropped
/// that node.
fn during(library: &str, nodes: usize, settings: &[(&str, &str)], happens: impl FnOnce(&mut Cluster)) -> Report {
    let mut cluster = Cluster::start(nodes, settings);
    let load = Load::start(library, &cluster);
    happens(&mut cluster);
    wait::until("no other node lists it", 10, || {
        (0..nodes).filter(|at| *at != 1).all(|at| !is_listed(&cluster, at, 1))
    });
    let since = Instant::now();
    wait::until("the client has worked on", 60, || since.elapsed() > AFTERWARDS);
    load.stop()
}

/// During a graceful stop, no library that follows MOVED loses a command.
#[test]
fn a_graceful_stop_causes_no_failed_command() {
    for library in ["redis-py", "redis-py-7", "ioredis", "ioredis-5", "node-redis", "node-redis-5", "redis"] {
        let reported = during(library, 4, &[("shutdown-drain-ms", "1500")], |cluster| cluster.nodes[1].request_stop());
        println!("{library}, graceful stop: {reported:?}");
        // node-redis throws away what it has queued for a node the moment the node is no longer listed.
        let own = reported
            .text
            .lines()
            .filter(|line| library.starts_with("node-redis") && line.ends_with("Disconnects client"));
        assert_eq!(reported.failures, own.count(), "{library}: {}", reported.text);
        assert!(reported.operations > 100, "{library}: {}", reported.text);
    }
}

/// One of three or four nodes is killed. These libraries find the next owner within their own retries.
#[test]
fn most_libraries_see_no_error_when_a_node_is_killed() {
    // While the dead node is still listed, fred keeps trying to reach it, and all commands wait.
    for (library, nodes, gap_ms_max) in [
        ("redis-py", 4, 3000),
        ("ioredis", 4, 3000),
        ("redis-py", 3, 3000),
        ("redis-py-7", 3, 3000),
        ("ioredis", 3, 3000),
        ("ioredis-5", 3, 3000),
        ("fred", 3, 10_000),
        ("redis", 3, 3000),
    ] {
        let reported = during(library, nodes, &[], |cluster| cluster.nodes[1].kill9());
        println!("{library}, kill -9: {reported:?}");
        assert_eq!(reported.failures, 0, "{library}: {}", reported.text);
        assert!(reported.operations > 100 && reported.gap_ms < gap_ms_max, "{library}: {}", reported.text);
    }
}

/// node-redis recovers from a killed node by itself, although it takes seconds to refresh CLUSTER SLOTS.
#[test]
fn node_redis_heals_after_a_kill() {
    let mut cluster = Cluster::start(4, &[]);
    let load = Load::start("node-redis", &cluster);
    cluster.nodes[1].kill9();
    let since = Instant::now();
    wait::until("the client has had its time", 60, || since.elapsed() > Duration::from_secs(15));
    let reported = load.stop();
    println!("node-redis, kill -9: {reported:?}");
    assert!(reported.operations > 100 && reported.gap_ms < 12_000, "{}", reported.text);
}

/// The scanned node gains slots behind its cursor, which GLIDE notices by `cluster_my_epoch`.
#[test]
fn the_cluster_scan_of_glide_misses_no_key_when_a_node_stops() {
    let cluster = Cluster::start(3, &[]);
    let nodes: Vec<String> = cluster.nodes.iter().map(|node| format!("{}:{}", node.view, node.pid())).collect();
    python("valkey_glide.py", &["scan", &nodes[0], &nodes[1], &nodes[2]]);
}
