//! During a failure, a node refuses what it cannot know or isolate, unless the database is best-effort.

use super::{others, race};
use crate::harness::cluster::{Cluster, VIEW_SECONDS};
use crate::harness::resp::Value;
use crate::harness::table::{Row, check, fits};
use crate::harness::{info, wait};
use std::net::Ipv4Addr;
use std::time::Duration;

const REFUSED: &str = "-UNAVAILABLE …";
/// Every key with the hash tag `{k}` has the same home nodes.
const FILL: &[Row] = &[("SET {k}lock first NX", "+OK"), ("SET {k}counter 1000", "+OK"), ("RPUSH {k}list a", ":1")];
const UNCHANGED: &[Row] =
    &[("GET {k}lock", r#""first""#), ("GET {k}counter", r#""1000""#), ("LRANGE {k}list 0 -1", r#"["a"]"#)];
const NEED_A_HOME_NODE: &[Row] = &[
    ("GET {k}counter", REFUSED),
    ("EXISTS {k}lock", REFUSED),
    ("MGET {k}lock {k}counter", REFUSED),
    ("LLEN {k}list", REFUSED),
    ("LPOP {k}list", REFUSED),
    ("INCR {k}counter", REFUSED),
    ("APPEND {k}counter 0", REFUSED),
    ("SET {k}lock second NX", REFUSED),
];

/// Starts five nodes and writes [`FILL`]. Also returns the keys' three home nodes, and the two other nodes.
fn filled_cluster() -> (Cluster, Vec<usize>, Vec<usize>) {
    let cluster = Cluster::start_linked(5, &[], 0);
    let homes = cluster.homes(0, 0, "k");
    check(&mut cluster.connect(homes[0]), FILL);
    let fallbacks = others(&cluster, &homes);
    (cluster, homes, fallbacks)
}

/// Cuts some nodes off from the rest, and waits until every node has noticed.
pub(super) fn partition(cluster: &Cluster, side: &[usize]) {
    let rest = others(cluster, side);
    cluster.links().cut(side, &rest);
    for side in [side, &rest] {
        side.iter().for_each(|node| cluster.wait_until_reachable(*node, side));
    }
}

/// Heals all partitions, and waits until the fallback nodes have handed over their writes.
pub(super) fn heal(cluster: &Cluster) {
    let all = others(cluster, &[]);
    cluster.links().heal(&all, &all);
    all.iter().for_each(|node| cluster.wait_until_reachable(*node, &all));
    wait::until("all hints are delivered", VIEW_SECONDS, || info::total(cluster, "hints_pending") == 0);
}

fn is_refused(reply: &Value) -> bool {
    fits(reply, REFUSED) || fits(reply, "-EXECABORT …") && reply.error().contains("UNAVAILABLE")
}

#[test]
fn fallback_nodes_never_treat_a_key_as_absent() {
    let (cluster, homes, fallbacks) = filled_cluster();
    let mut watcher = cluster.connect(fallbacks[0]);
    watcher.done("WATCH {k}counter");
    partition(&cluster, &fallbacks);
    for node in &fallbacks {
        check(&mut cluster.connect(*node), NEED_A_HOME_NODE);
    }
    let [.., watched] = watcher.run_lines(["MULTI", "SET {k}counter 1", "EXEC"]);
    assert!(is_refused(&watched), "{watched}");
    let [.., unwatched] = watcher.run_lines(["MULTI", "SET {k}lock second", "INCR {k}counter", "EXEC"]);
    assert!(is_refused(&unwatched), "{unwatched}");
    heal(&cluster);
    check(&mut cluster.connect(homes[0]), UNCHANGED);
}

/// Links return one by one, so a node may reach another fallback node before it reaches any home node.
#[test]
fn a_node_that_reconnects_does_not_restart_counters_or_grant_held_locks() {
    let (cluster, homes, fallbacks) = filled_cluster();
    partition(&cluster, &fallbacks[..1]);
    cluster.links().heal(&fallbacks, &fallbacks);
    let mut connection = cluster.connect(fallbacks[0]);
    wait::until("the node has a sloppy quorum", VIEW_SECONDS, || !connection.run("DYN.SET {k}probe 1").is_error());
    // The other fallback node reaches the home nodes, so a correct reply is as good as an error.
    let [counter, lock] = ["INCRBY {k}counter 0", "SET {k}lock second NX"].map(|line| connection.run(line));
    assert!(counter.is_error() || counter == Value::Integer(1000), "INCRBY returned {counter}");
    assert!(lock.is_error() || lock == Value::Nil, "SET NX returned {lock}");
    heal(&cluster);
    check(&mut cluster.connect(homes[0]), UNCHANGED);
}

#[test]
fn exactly_one_of_two_separated_zones_grants_a_lock() {
    let mut cluster = Cluster::prepared_linked(6, &[]);
    cluster.nodes.iter_mut().zip(["a", "a", "a", "b", "b", "b"]).for_each(|(node, zone)| node.set("zone", zone));
    cluster.start_and_settle();
    partition(&cluster, &[0, 1, 2]);
    for lock in 0..10 {
        let replies = [0, 3].map(|node| cluster.connect(node).run(&format!("SET lock:{lock} mine NX")));
        assert!(replies.iter().any(is_refused) && replies.iter().any(|reply| fits(reply, "+OK")), "{replies:?}");
    }
}

#[test]
fn best_effort_writes_merge_after_a_partition() {
    let (cluster, homes, fallbacks) = filled_cluster();
    cluster.set_policy(0, 0, "BEST-EFFORT yes");
    // The smaller side has none, one or two of these keys' home nodes. Not every ring has each case.
    let mut tags: Vec<String> = (0..50).map(|number| format!("{{{number}}}")).chain(["{k}".to_owned()]).collect();
    let homes_cut_off = |tag: &str| cluster.homes(0, 0, tag).iter().filter(|home| fallbacks.contains(home)).count();
    tags.sort_by_cached_key(|tag| homes_cut_off(tag));
    tags.dedup_by_key(|tag| homes_cut_off(tag));
    partition(&cluster, &fallbacks);
    for (node, side) in [(homes[0], "left"), (fallbacks[0], "right")] {
        let mut connection = cluster.connect(node);
        for tag in &tags {
            let writes = [
                "SET #string $",
                "DYN.SET #dynamo $",
                "MSET #one $ #two $",
                "HSET #hash $ 1",
                "SADD #set $",
                "ZADD #ranks 1 $",
                "RPUSH #queue $",
            ];
            for write in writes.into_iter().chain(["MULTI", "SADD #batch $", "EXEC"]) {
                connection.done(&write.replace('#', tag).replace('$', side));
            }
        }
    }
    heal(&cluster);
    let mut connection = cluster.connect(homes[0]);
    connection.done("DYN.QUORUM R 3");
    for tag in &tags {
        let siblings = ["DYN.GET #string", "DYN.GET #dynamo", "DYN.GET #one", "DYN.GET #two"];
        let merged = ["HKEYS #hash", "SMEMBERS #set", "ZRANGE #ranks 0 -1", "LRANGE #queue 0 -1", "SMEMBERS #batch"];
        for read in siblings.iter().chain(&merged).map(|read| read.replace('#', tag)) {
            let reply = connection.done(&read).to_string();
            assert!(reply.contains(r#""left""#) && reply.contains(r#""right""#), "{read}: {reply}");
        }
    }
}

#[test]
fn a_best_effort_database_answers_from_fallback_nodes() {
    let (cluster, _, fallbacks) = filled_cluster();
    cluster.set_policy(0, 0, "BEST-EFFORT yes");
    partition(&cluster, &fallbacks);
    let mut connection = cluster.connect(fallbacks[0]);
    check(&mut connection, &[("GET {k}counter", "nil"), ("INCR {k}counter", ":1"), ("SET {k}lock second NX", "+OK")]);
    check(
        &mut connection,
        &[("WATCH {k}counter", "+OK"), ("MULTI", "+OK"), ("INCR {k}counter", "*"), ("EXEC", "[:2]")],
    );
    assert!(info::total(&cluster, "transactions_unisolated") > 0);
    // The policy belongs to one database.
    connection.done("SELECT 1");
    check(&mut connection, NEED_A_HOME_NODE);
}

/// Writes that compute from the old value and cannot merge, with their replies if they succeed.
const EDITS: &[Row] = &[
    ("APPEND {k}lock !", ":6"),
    ("JSON.SET {k}document $[0] 2", "+OK"),
    ("JSON.ARRAPPEND {k}document $ 3", "[:2]"),
    ("LPOP {k}list", r#""a""#),
    ("SPOP {k}set", r#""a""#),
    ("ZPOPMIN {k}ranks", r#"["a", "1"]"#),
];

/// Separates the first home node and one fallback node from the other three. Also returns those two, and another node.
fn with_a_lone_home_node(best_effort: &str) -> (Cluster, [usize; 2], usize) {
    let (cluster, homes, fallbacks) = filled_cluster();
    cluster.set_policy(0, 0, &format!("BEST-EFFORT {best_effort}"));
    for line in ["JSON.SET {k}document $ [1]", "SADD {k}set a", "ZADD {k}ranks 1 a", "DYN.STABLE 15000"] {
        cluster.connect(homes[0]).done(line);
    }
    let minority = [homes[0], fallbacks[0]];
    partition(&cluster, &minority);
    (cluster, minority, homes[1])
}

#[test]
fn a_lone_home_node_refuses_all_redis_commands() {
    let (cluster, minority, other) = with_a_lone_home_node("auto");
    let writes = [("SET {k}string value", "+OK"), ("HSET {k}hash a 1", ":1"), ("INCR {k}counter", ":1001")];
    let commands = [UNCHANGED, EDITS, &writes].concat();
    let refused: Vec<Row> = commands.iter().map(|(command, _)| (*command, REFUSED)).collect();
    for node in minority {
        check(&mut cluster.connect(node), &refused);
    }
    let mut connection = cluster.connect(other);
    check(&mut connection, &commands);
    heal(&cluster);
    connection.done("DYN.QUORUM R 3");
    check(
        &mut connection,
        &[("GET {k}counter", r#""1001""#), ("HLEN {k}hash", ":1"), ("JSON.GET {k}document", r#""[2,3]""#)],
    );
}

#[test]
fn a_lone_home_node_accepts_edits_in_a_best_effort_database() {
    let (cluster, minority, _) = with_a_lone_home_node("yes");
    let mut connection = cluster.connect(minority[0]);
    check(&mut connection, EDITS);
    check(&mut connection, &[("SET {k}string value", "+OK"), ("HSET {k}hash a 1", ":1"), ("INCR {k}counter", ":1001")]);
}

#[test]
fn lmove_stays_atomic_when_a_node_fails_after_another_was_rebuilt() {
    let mut cluster = Cluster::start_linked(3, &[], 1);
    let jobs: Vec<String> = (0..40).map(|job| job.to_string()).collect();
    cluster.connect(0).done(&format!("RPUSH waiting {}", jobs.join(" ")));
    cluster.nodes[2].kill9();
    std::fs::remove_dir_all(cluster.nodes[2].dir.join("objects")).expect("the store can be removed");
    cluster.start_and_settle();
    cluster.nodes[1].kill9();
    [0, 2].iter().for_each(|node| cluster.wait_until_reachable(*node, &[0, 2]));
    let moved = race(&cluster, &[0, 2], 20, |connection, _, _| {
        Some(connection.run("LMOVE waiting active LEFT RIGHT")).filter(|reply| !is_refused(reply)).map(|job| job.text())
    });
    let moved = moved.iter().flatten().count() as i64;
    assert_eq!(cluster.connect(0).run_lines(["LLEN waiting", "LLEN active"]), [40 - moved, moved].map(Value::Integer));
}

/// In Kubernetes, every restarted node has a new address, and the seeds' names resolve to their new addresses.
#[test]
fn two_groups_that_both_have_new_addresses_meet_again() {
    let mut cluster = Cluster::prepared(4, &[], None);
    cluster.start_and_settle();
    let new_ip = Ipv4Addr::new(127, 0, 0, 2);
    let seeds = [0, 1].map(|seed| format!("{new_ip}:{}", cluster.nodes[seed].bus.port())).join(",");
    let relocate = |cluster: &mut Cluster, at: usize| {
        let node = &mut cluster.nodes[at];
        node.address.set_ip(new_ip.into());
        node.set("bind", &new_ip.to_string());
        node.set("seeds", &seeds);
        node.restart();
    };
    cluster.nodes[..2].iter_mut().for_each(|seed| seed.kill9());
    for node in [2, 3] {
        cluster.nodes[node].kill9();
        relocate(&mut cluster, node);
        [2, 3].iter().for_each(|node| cluster.wait_until_reachable(*node, &[2, 3]));
    }
    // A node retries its seeds a second after it starts. The seeds must stay down for longer than that.
    std::thread::sleep(Duration::from_secs(2));
    (0..2).for_each(|seed| relocate(&mut cluster, seed));
    (0..4).for_each(|node| cluster.wait_until_reachable(node, &[0, 1, 2, 3]));
}
