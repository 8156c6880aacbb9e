//! N, R and W mean what the paper says (§4.5, §4.6), with any number of nodes up, strict or sloppy.

use crate::harness::cluster::{Cluster, spread};
use crate::harness::resp::Value;
use crate::harness::wait;
use std::time::{Duration, Instant};

/// The request timeout, which is so long that a request that waits for it fails the test.
const TIMEOUT_MS: &str = "20000";
/// The time within which a request must fail if its quorum is known to be unreachable.
const AT_ONCE: Duration = Duration::from_secs(4);
/// Keys tried in each cell of the matrix.
const KEYS: usize = 5;

/// One cell of the matrix: a database with its policy.
struct Cell {
    database: u8,
    n: usize,
    r: usize,
    w: usize,
    /// Keys with their home nodes.
    keys: Vec<(String, Vec<usize>)>,
}

/// Tests every N up to 3 and every R and W up to N, with three, two and one node up. A strict database serves exactly
/// when enough home nodes are up. Otherwise it immediately returns an error that says that nothing was changed.
#[test]
fn strict_quorums() {
    matrix(false);
}

/// With sloppy quorums and `best-effort`, a key is served whenever enough nodes are up, even if none is a home node.
#[test]
fn sloppy_quorums() {
    matrix(true);
}

/// A node that is not a home node coordinates a read itself. It forwards the read of a large value, so that the value
/// is sent only once. Hedging is off, because it forwards a slow read to a second node.
#[test]
fn only_reads_of_large_values_are_forwarded() {
    let cluster = Cluster::start(5, &[("storage-engine", "memory"), ("hedge-percentile", "0")]);
    let abroad = |key: &String| !cluster.homes(0, 0, key).contains(&0);
    let keys: Vec<String> = (0..).map(|at| format!("key:{at}")).filter(abroad).take(10).collect();
    let mut connection = cluster.connect(0);
    for (value, handed_on) in [("x".repeat(1000), 0), ("y".repeat(100_000), 10)] {
        keys.iter().for_each(|key| _ = connection.done(&format!("SET {key} {value}")));
        let before = cluster.info(0, "forwarded");
        for key in &keys {
            assert_eq!(connection.done(&format!("GET {key}")).text(), value);
        }
        assert_eq!(cluster.info(0, "forwarded") - before, handed_on);
    }
}

#[test]
fn a_reading_fallback_node_counts_only_for_a_home_node_that_is_down() {
    let mut cluster = Cluster::start(4, &[("n", "3"), ("r", "2"), ("w", "3"), ("storage-engine", "memory")]);
    let key = (0..).map(|at| format!("key:{at}")).find(|key| !cluster.homes(0, 0, key).contains(&0)).expect("a key");
    let mut connection = cluster.connect(0);
    connection.done(&format!("SET {key} value"));
    cluster.nodes[1].kill9();
    cluster.wait_until_reachable(0, &[0, 2, 3]);
    for _ in 0..20 {
        assert_eq!(connection.done(&format!("DYN.GET {key} R 1")).to_string().matches("value").count(), 1);
    }
    // The second home node also fails, but that has not been detected yet.
    cluster.nodes[2].freeze();
    assert_eq!(connection.done(&format!("DYN.GET {key}")).items()[1].to_string(), r#"["value"]"#);
}

fn matrix(sloppy: bool) {
    let settings = [("request-timeout-ms", TIMEOUT_MS), ("storage-engine", "memory")];
    let mut cluster = Cluster::start(3, &settings);
    let cells = cells(&cluster, sloppy);
    for up in [&[0, 1, 2][..], &[0, 1], &[0]] {
        if let Some(dead) = cluster.nodes.get_mut(up.len()).filter(|node| node.runs()) {
            dead.kill9();
        }
        up.iter().for_each(|at| cluster.wait_until_reachable(*at, up));
        let mut wrong = Vec::new();
        for cell in &cells {
            for (key, homes) in &cell.keys {
                up.iter().for_each(|at| wrong.extend(tried(&cluster, *at, cell, key, homes, up, sloppy)));
            }
        }
        assert!(wrong.is_empty(), "with nodes {up:?} up:\n{}", wrong.join("\n"));
    }
}

fn cells(cluster: &Cluster, sloppy: bool) -> Vec<Cell> {
    let policies = (1..=3).flat_map(|n| (1..=n).flat_map(move |r| (1..=n).map(move |w| (n, r, w))));
    let mut cells = Vec::new();
    for (database, (n, r, w)) in policies.enumerate() {
        let database = u8::try_from(database).expect("fourteen policies fit sixteen databases");
        let sloppy = if sloppy { "yes" } else { "no" };
        cluster.set_policy(0, database, &format!("N {n} R {r} W {w} SLOPPY {sloppy} BEST-EFFORT {sloppy}"));
        let keys = (0..KEYS).map(|at| {
            let key = format!("key:{at}");
            let homes = cluster.homes(0, database, &key);
            assert_eq!(homes.len(), n, "{key} has N homes");
            (key, homes)
        });
        cells.push(Cell { database, n, r, w, keys: keys.collect() });
    }
    cells
}

/// Writes and reads one key through node `at`, and returns the violations.
fn tried(
    cluster: &Cluster,
    at: usize,
    cell: &Cell,
    key: &str,
    homes: &[usize],
    up: &[usize],
    sloppy: bool,
) -> Vec<String> {
    let healthy = if sloppy { up.len().min(cell.n) } else { homes.iter().filter(|home| up.contains(home)).count() };
    let mut connection = cluster.connect(at);
    connection.done(&format!("SELECT {}", cell.database));
    let mut wrong = Vec::new();
    for (line, needed, refusal) in [
        (format!("SET {key} v"), cell.w, "Not enough good replicas to write."),
        (format!("GET {key}"), cell.r, "Not enough good replicas to read."),
    ] {
        let begun = Instant::now();
        let reply = connection.run(&line);
        let took = begun.elapsed();
        let well = match &reply {
            Value::Error(text) => {
                let rest = text.strip_prefix("UNAVAILABLE ").or(text.strip_prefix("NOREPLICAS ")).unwrap_or_default();
                healthy < needed && rest.starts_with(refusal) && rest.contains("nothing was changed")
            }
            _ => healthy >= needed,
        };
        if !well || took > AT_ONCE {
            let Cell { n, r, w, .. } = cell;
            wrong.push(format!("N={n} R={r} W={w}, {healthy} healthy, node {at}: {line}: {reply} after {took:?}"));
        }
    }
    wrong
}

/// A write with too few acknowledgements returns NOQUORUM with their number, and says that it may still take effect. It
/// reports neither success nor that nothing was changed.
#[test]
fn a_write_in_doubt_says_so() {
    let cluster = Cluster::start(3, &spread(&[("request-timeout-ms", "1200"), ("sloppy", "no")]));
    let homes = cluster.homes(0, 0, "k");
    let mut connection = cluster.connect(homes[0]);
    connection.done("DYN.QUORUM W 3");
    connection.done("SET k before");
    cluster.nodes[homes[2]].freeze();
    let begun = Instant::now();
    let reply = connection.run("SET k after");
    let took = begun.elapsed();
    let text = reply.error();
    assert!(text.starts_with("NOQUORUM 2 of 3 replicas acknowledged; the write may still take effect"), "{text}");
    assert!(took < Duration::from_secs(5), "{took:?} for a timeout of 1.2 s");
    assert_eq!(cluster.connect(homes[1]).run("GET k").text(), "after", "it did take effect here");
    cluster.nodes[homes[2]].thaw();
    cluster.wait_until_reachable(0, &[0, 1, 2]);
    wait::until("all three take part again", 20, || connection.run("SET k again").to_string() == "+OK");
}

/// A read that too few replicas answer in time fails as a read: nothing was changed.
#[test]
fn a_read_without_a_quorum_reports_that_nothing_changed() {
    let cluster = Cluster::start(3, &[("request-timeout-ms", "1200"), ("sloppy", "no")]);
    let mut connection = cluster.connect(0);
    connection.done("SET k v");
    connection.done("DYN.QUORUM R 3");
    cluster.nodes[2].freeze();
    let reply = connection.run("GET k");
    assert!(reply.error().starts_with("UNAVAILABLE Not enough good replicas to read."), "{reply}");
    assert!(reply.error().contains("nothing was changed"), "{reply}");
    cluster.nodes[2].thaw();
}

/// A slow replica does not slow a quorum that can be met without it.
#[test]
fn a_frozen_node_does_not_delay_a_quorum_of_the_others() {
    let cluster = Cluster::start(3, &spread(&[("request-timeout-ms", TIMEOUT_MS)]));
    let mut connection = cluster.connect(0);
    connection.done("SET k v");
    // A write that has been sent to a frozen first home stays in doubt.
    let keys: Vec<u32> = (0..).filter(|at| cluster.homes(0, 0, &format!("frozen:{at}"))[0] != 2).take(50).collect();
    cluster.nodes[2].freeze();
    let begun = Instant::now();
    for at in keys {
        assert_eq!(connection.run(&format!("SET frozen:{at} v")).to_string(), "+OK");
        assert_eq!(connection.run(&format!("GET frozen:{at}")).text(), "v");
    }
    let took = begun.elapsed();
    cluster.nodes[2].thaw();
    assert!(took < Duration::from_secs(5), "100 requests took {took:?} while one of three nodes slept");
}

/// DYN.QUORUM affects only its own connection. 0 and DEFAULT restore the database's quorums.
#[test]
fn a_quorum_override_affects_only_its_connection() {
    let mut cluster = Cluster::start(3, &[("sloppy", "no")]);
    cluster.nodes[2].kill9();
    [0, 1].iter().for_each(|at| cluster.wait_until_reachable(*at, &[0, 1]));
    let (mut one, mut other) = (cluster.connect(0), cluster.connect(0));
    one.done("DYN.QUORUM R 3 W 3");
    let shown = one.run("DYN.QUORUM");
    assert_eq!((shown.field("R").integer(), shown.field("W").integer()), (3, 3));
    assert!(one.run("SET k v").error().starts_with("NOREPLICAS"));
    assert!(one.run("GET k").error().starts_with("NOREPLICAS"));
    assert_eq!(other.run("SET k v").to_string(), "+OK");
    let shown = other.run("DYN.QUORUM");
    assert_eq!((shown.field("R").integer(), shown.field("W").integer()), (2, 2));
    one.done("DYN.QUORUM R DEFAULT");
    assert_eq!(one.run("GET k").text(), "v");
    assert!(one.run("SET k w").is_error());
    one.done("DYN.QUORUM W 0");
    assert_eq!(one.run("SET k w").to_string(), "+OK");
    assert!(one.run("DYN.GET k R 3").is_error(), "a request's own R");
    assert!(one.run("DYN.SET k v W 3").is_error(), "a request's own W");
    assert!(!one.run("DYN.GET k R 2").is_error());
}

/// A policy applies on every node, including one that was down when it was set, and survives a restart.
#[test]
fn policies_are_cluster_state() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.set_policy(0, 4, "N 2 R 1 W 2 SLOPPY no CONFLICT newest");
    cluster.nodes[2].kill9();
    cluster.wait_until_reachable(0, &[0, 1]);
    cluster.set_policy(1, 5, "R 1 W 3 DW 1");
    cluster.nodes[2].restart();
    let shown = |at: usize, database: u8| {
        let policy = cluster.connect(at).done(&format!("DYN.DATABASE {database}"));
        let number = |name: &str| policy.field(name).integer();
        let word = |name: &str| policy.field(name).text();
        (number("n"), number("r"), number("w"), number("dw"), word("sloppy"), word("conflict"))
    };
    for at in 0..3 {
        assert_eq!(shown(at, 4), (2, 1, 2, 0, "no".to_owned(), "newest".to_owned()), "node {at}");
        wait::until("a returned node has the policy it missed", 20, || {
            shown(at, 5) == (3, 1, 3, 1, "yes".to_owned(), "siblings".to_owned())
        });
        assert_eq!(shown(at, 6), (3, 2, 2, 0, "yes".to_owned(), "siblings".to_owned()), "node {at}");
    }
}

/// A change of N waits for a node that is down. A request for the old values replaces it, and other options leave it alone.
#[test]
fn the_last_request_for_quorums_wins() {
    let mut cluster = Cluster::start(3, &[]);
    let mut operator = cluster.connect(0);
    operator.done("DYN.SET k v W 3");
    cluster.nodes[2].kill9();
    cluster.wait_until_reachable(0, &[0, 1]);
    let mut waiting = cluster.connect(0);
    waiting.send(&["DYN.DATABASE", "0", "N", "1", "R", "1", "W", "1"]).unwrap();
    waiting.socket().set_read_timeout(None).unwrap();
    let late = waiting.receive().unwrap();
    assert!(late.error().starts_with("NOQUORUM") && late.error().contains("DYN.CANCEL"), "{late}");
    operator.done("DYN.DATABASE 0 CONFLICT newest");
    operator.socket().set_read_timeout(None).unwrap();
    let undone = operator.run("DYN.DATABASE 0 N 3 R 2 W 2");
    assert!(!undone.is_error() || undone.error().starts_with("NOQUORUM"), "{undone}");
    cluster.nodes[2].restart();
    // This change needs the returned node, so the cluster has carried out all earlier requests when it returns.
    wait::until("a later change is in effect", 90, || !operator.run("DYN.DATABASE 1 W 3").is_error());
    cluster.wait_until_stable(&[0, 1, 2]);
    let policy = operator.done("DYN.DATABASE 0");
    assert_eq!(["n", "r", "w"].map(|name| policy.field(name).integer()), [3, 2, 2]);
}

/// A write with DW is acknowledged even with `appendfsync no` (§6.1).
#[test]
fn durable_writes_are_acknowledged() {
    let cluster = Cluster::start(3, &[("appendfsync", "no")]);
    cluster.set_policy(0, 2, "N 3 R 2 W 3 DW 3");
    let mut connection = cluster.connect(1);
    connection.done("SELECT 2");
    for at in 0..20 {
        assert_eq!(connection.run(&format!("SET durable:{at} v")).to_string(), "+OK");
    }
    cluster.nodes[2].freeze();
    connection.done("CONFIG SET request-timeout-ms 300");
    let reply = connection.run("SET durable:0 w");
    cluster.nodes[2].thaw();
    assert!(reply.is_error(), "three durable acknowledgements cannot come from two nodes: {reply}");
}
