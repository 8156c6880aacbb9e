//! Tests that after `SWAPDB` every node maps the same indexes to the same databases, regardless of which clients and
//! nodes ran the swaps and which nodes were down.

use crate::harness::cluster::Cluster;
use crate::harness::node::Node;
use crate::harness::resp::{Connection, Value, request};
use crate::harness::table::words;
use crate::harness::wait;

/// The time within which a returning node must learn of a swap.
const SOON_SECONDS: u64 = 15;

/// A connection that has selected a database.
fn at(node: &Node, database: u8) -> Connection {
    let mut connection = node.connect();
    connection.done(&format!("SELECT {database}"));
    connection
}

/// Stores each database's index under the key `which` in that database, for the first `databases` databases.
fn mark(cluster: &Cluster, databases: u8) {
    (0..databases).for_each(|database| drop(at(&cluster.nodes[0], database).done(&format!("SET which {database}"))));
}

/// The marked database that each index refers to on a node; `None` if a read has failed.
fn order(node: &Node, databases: u8) -> Option<Vec<u8>> {
    let read = |database| match at(node, database).run("GET which") {
        Value::Bulk(which) => String::from_utf8_lossy(&which).parse().ok(),
        _ => None,
    };
    (0..databases).map(read).collect()
}

fn wait_for_order(cluster: &Cluster, wanted: &[u8]) {
    for node in &cluster.nodes {
        wait::until(&format!("{} has {wanted:?}", node.address), SOON_SECONDS, || {
            order(node, wanted.len() as u8).as_deref() == Some(wanted)
        });
    }
}

fn assert_replies(connection: &mut Connection, script: &[(&str, &str)]) {
    for (line, wanted) in script {
        assert_eq!(connection.run(line).to_string(), *wanted, "{line}");
    }
}

/// A node's INFO keyspace line for a database.
fn recorded(node: &Node, database: u8) -> Option<String> {
    let keyspace = node.connect().done("INFO keyspace").text();
    keyspace.lines().find_map(|line| line.strip_prefix(&format!("db{database}:")).map(str::to_owned))
}

/// Values, expiries, siblings, the policy and the counts all move with a database. After the reply, this holds on every
/// node, for both new and existing connections.
#[test]
fn a_swap_moves_the_data_policy_and_counts_of_a_database() {
    let cluster = Cluster::start(3, &[]);
    cluster.set_policy(0, 3, "CONFLICT newest R 1 W 3");
    let mut selected: Vec<Connection> = cluster.nodes.iter().map(|node| at(node, 2)).collect();
    selected[0].done("MSET a 1 b 2");
    selected[1].done("SET short lived PX 600000");
    selected[0].done("DYN.SET cart milk");
    selected[1].done("DYN.SET cart bread");
    let mut third = at(&cluster.nodes[2], 3);
    third.done("SET only here");
    for node in &cluster.nodes {
        wait::until("the copies are everywhere", SOON_SECONDS, || {
            recorded(node, 2).is_some_and(|line| line.starts_with("keys=4,expires=1,")) && recorded(node, 3).is_some()
        });
    }
    assert_eq!(cluster.connect(1).run("SWAPDB 2 3").to_string(), "+OK");
    for (node, before) in cluster.nodes.iter().zip(&mut selected) {
        assert_replies(
            before,
            &[("MGET a b only", "[nil, nil, \"here\"]"), ("DBSIZE", ":1"), ("KEYS *", "[\"only\"]")],
        );
        let mut connection = at(node, 3);
        assert_replies(
            &mut connection,
            &[("MGET a b only", "[\"1\", \"2\", nil]"), ("DBSIZE", ":4"), ("TTL a", ":-1")],
        );
        assert!((500_000..=600_000).contains(&connection.done("PTTL short").integer()));
        assert_eq!(connection.done("DYN.GET cart").items()[1].items().len(), 2, "both siblings");
        assert_eq!(connection.done("SCAN 0 COUNT 100").items()[1].items().len(), 4);
        let policies = [2, 3].map(|database| connection.done(&format!("DYN.DATABASE {database}")));
        assert_eq!(policies.clone().map(|policy| policy.field("conflict").text()), ["newest", "siblings"]);
        assert_eq!(policies.map(|policy| policy.field("r").integer()), [1, 2]);
        assert_eq!(recorded(node, 2).expect("one key"), "keys=1,expires=0,avg_ttl=0");
        assert!(recorded(node, 3).expect("four keys").starts_with("keys=4,expires=1,"));
        let stats = node.connect().done("MEMORY STATS").to_string();
        assert!(stats.contains("db.2") && stats.contains("db.3") && !stats.contains("db.0"), "{stats}");
        assert!(connection.done("CLIENT INFO").text().contains(" db=3 "), "the client keeps its index");
    }
    // Later settings and flushes apply to the database that the index now refers to.
    cluster.set_policy(2, 3, "R 3");
    assert_eq!(cluster.connect(0).done("DYN.DATABASE 2").field("r").integer(), 1);
    assert_replies(&mut selected[2], &[("SET new 1", "+OK"), ("COPY new copied DB 3", ":1"), ("MOVE new 3", ":1")]);
    assert_eq!(at(&cluster.nodes[0], 3).run("MGET new copied a").to_string(), "[\"1\", \"1\", \"1\"]");
    assert_eq!(selected[0].run("FLUSHDB").to_string(), "+OK");
    for node in &cluster.nodes {
        assert_eq!([2, 3].map(|database| at(node, database).done("DBSIZE").integer()), [0, 6]);
    }
    assert_eq!(cluster.connect(2).run("SWAPDB 3 2").to_string(), "+OK");
    for (node, again) in cluster.nodes.iter().zip(&mut selected) {
        assert_replies(again, &[("MGET a b", "[\"1\", \"2\"]"), ("DBSIZE", ":6")]);
        assert_eq!(at(node, 3).run("DBSIZE").to_string(), ":0");
    }
}

/// Each command of a pipeline or an EXEC sees the swaps before it.
#[test]
fn a_swap_takes_effect_between_the_commands_of_one_pipeline() {
    let cluster = Cluster::start(3, &[]);
    let mut connection = cluster.connect(0);
    for _ in 0..20 {
        let script = [
            ("FLUSHALL", "+OK"),
            ("SET k zero", "+OK"),
            ("SWAPDB 0 1", "+OK"),
            ("GET k", "nil"),
            ("SET k one", "+OK"),
            ("SWAPDB 1 0", "+OK"),
            ("GET k", "\"zero\""),
            ("SET k 0", "+OK"),
            ("MULTI", "+OK"),
            ("GET k", "+QUEUED"),
            ("SWAPDB 0 1", "+QUEUED"),
            ("GET k", "+QUEUED"),
            ("EXEC", "[\"0\", +OK, \"one\"]"),
            ("INCRBY new 7", ":7"),
            ("MGET k new", "[\"one\", \"7\"]"),
            ("SELECT 1", "+OK"),
            ("MGET k new", "[\"0\", nil]"),
            ("SWAPDB 0 1", "+OK"),
            ("SELECT 0", "+OK"),
        ];
        let bytes: Vec<u8> = script.iter().flat_map(|(line, _)| request(&words(line))).collect();
        connection.write(&bytes).expect("the node reads");
        for (line, wanted) in script {
            assert_eq!(connection.receive().expect("a reply").to_string(), wanted, "{line}");
        }
    }
}

#[test]
fn a_running_exec_keeps_its_databases_during_a_swap() {
    let cluster = Cluster::start(3, &[("enable-debug-command", "yes")]);
    mark(&cluster, 2);
    let mut connection = cluster.connect(0);
    for line in ["WATCH which", "MULTI", "GET which", "DEBUG SLEEP 3", "GET which", "SET which kept"] {
        connection.done(line);
    }
    connection.send(&["EXEC"]).expect("the node reads");
    let mut other = cluster.connect(0);
    wait::until("it sleeps", SOON_SECONDS, || other.done("CLIENT LIST").text().contains("cmd=debug"));
    assert_eq!(cluster.connect(1).run("SWAPDB 0 1").to_string(), "+OK");
    assert_eq!(other.run("GET which").to_string(), "\"1\"", "other clients already see the swap");
    assert_eq!(connection.receive().expect("a reply").to_string(), "[\"0\", +OK, \"0\", +OK]");
    assert_eq!(connection.run("GET which").to_string(), "\"1\"");
    assert_eq!(at(&cluster.nodes[2], 1).run("GET which").to_string(), "\"kept\"");
}

/// A swap through any node triggers WATCH if the key exists before or after it, even if the swap is undone. Keys of
/// other databases are unaffected.
#[test]
fn a_swap_triggers_watch_in_both_databases() {
    let cluster = Cluster::start(3, &[]);
    let (mut connection, mut other) = (cluster.connect(0), cluster.connect(1));
    let mut after = |before: &[&str], watched: &str, swaps: &[&str]| {
        connection.done("FLUSHALL");
        before.iter().for_each(|line| drop(connection.done(line)));
        connection.done(&format!("WATCH {watched}"));
        swaps.iter().for_each(|pair| assert_eq!(other.run(&format!("SWAPDB {pair}")).to_string(), "+OK"));
        connection.done("MULTI");
        connection.done("SET done yes");
        connection.run("EXEC").to_string()
    };
    let (nil, ran) = ("nil", "[+OK]");
    assert_eq!(after(&["SELECT 0", "SET k v"], "k", &["0 1"]), nil, "the key existed before the swap");
    assert_eq!(after(&["SELECT 1", "SET k v", "SELECT 0"], "k", &["1 0"]), nil, "the key exists after the swap");
    assert_eq!(after(&["SELECT 1", "SET k v", "SELECT 0", "SET k v"], "k", &["1 0"]), nil, "the values are equal");
    assert_eq!(after(&["SET other v"], "k", &["0 1"]), ran, "the key is in neither database");
    assert_eq!(after(&["SET k v"], "k", &["1 2"]), ran, "other databases were swapped");
    assert_eq!(after(&["SET k v"], "k", &["0 0"]), ran, "the database was swapped with itself");
    assert_eq!(after(&["SET k v"], "k", &["0 1", "0 1"]), nil, "the swap was undone");
    assert_eq!(after(&["SELECT 1", "SET gone v", "DEL gone", "SELECT 0"], "gone", &["0 1"]), ran, "it was deleted");
}

/// Both sides of a partition accept a swap of best-effort databases. After it heals, all nodes apply both in the same order.
#[test]
fn swaps_on_both_sides_of_a_partition_both_take_effect() {
    let Some(cluster) = Cluster::start_in_namespaces(3, &[]) else { return };
    let network = cluster.network.as_ref().expect("the cluster has a simulated network");
    (0..3).for_each(|database| cluster.set_policy(0, database, "BEST-EFFORT yes"));
    mark(&cluster, 3);
    let apart = |swaps: &dyn Fn()| {
        network.cut(&[2], &[0, 1]);
        cluster.wait_until_reachable(0, &[0, 1]);
        cluster.wait_until_reachable(1, &[0, 1]);
        cluster.wait_until_reachable(2, &[2]);
        swaps();
        network.heal(&[2], &[0, 1]);
        (0..3).for_each(|at| cluster.wait_until_reachable(at, &[0, 1, 2]));
    };
    let swap =
        |at: usize, pair: &str| assert_eq!(cluster.connect(at).run(&format!("SWAPDB {pair}")).to_string(), "+OK");
    apart(&|| {
        swap(0, "0 1");
        assert_eq!(order(&cluster.nodes[1], 3), Some(vec![1, 0, 2]), "the reachable nodes apply the swap");
        swap(2, "0 1");
    });
    wait_for_order(&cluster, &[0, 1, 2]);
    apart(&|| {
        swap(2, "1 2");
        swap(1, "0 1");
    });
    let one_after_the_other = [[1, 2, 0], [2, 0, 1]];
    let found = wait::found("all nodes have one of the two orders", SOON_SECONDS, || {
        let found = order(&cluster.nodes[0], 3)?;
        let same = cluster.nodes.iter().all(|node| order(node, 3).as_ref() == Some(&found));
        (same && one_after_the_other.iter().any(|both| found == *both)).then_some(found)
    });
    // The next swap neither loses nor repeats the earlier ones.
    swap(2, "0 1");
    wait_for_order(&cluster, &[found[1], found[0], found[2]]);
}

/// A node that was down learns of a swap before it serves a client. The swap also survives killing one node or all of
/// them.
#[test]
fn a_swap_reaches_a_node_that_was_down_and_survives_kills() {
    let mut cluster = Cluster::start(3, &[]);
    mark(&cluster, 3);
    cluster.nodes[2].kill9();
    cluster.wait_until_reachable(0, &[0, 1]);
    assert_eq!(cluster.connect(0).run("SWAPDB 0 1").to_string(), "+OK");
    cluster.nodes[2].restart();
    assert_eq!(cluster.connect(2).run("GET which").to_string(), "\"1\"", "from the first reply on");
    cluster.nodes[1].kill9();
    cluster.nodes[1].restart();
    assert_eq!(cluster.connect(1).run("GET which").to_string(), "\"1\"");
    assert_eq!(cluster.connect(1).run("SWAPDB 2 1").to_string(), "+OK");
    cluster.nodes.iter_mut().for_each(Node::kill9);
    cluster.start_all();
    wait_for_order(&cluster, &[1, 2, 0]);
}

/// If another node cannot save the swap, the error says that it was applied here and will spread, which it does. If the
/// client's own node cannot save it, nothing changes.
#[test]
fn a_node_that_cannot_save_the_swap_is_named() {
    let cluster = Cluster::start(3, &[]);
    mark(&cluster, 2);
    cluster.nodes[2].unable_to_save_members(|| {
        let there = cluster.connect(0).run("SWAPDB 0 1");
        assert!(
            there.error().starts_with("NOQUORUM the swap is not complete: the change is saved on this node"),
            "{there}"
        );
        let orders = [0, 1, 2].map(|at| order(&cluster.nodes[at], 2));
        assert_eq!(orders, [Some(vec![1, 0]), Some(vec![1, 0]), None], "no node serves the old order");
        let here = cluster.connect(2).run("SWAPDB 0 1");
        assert!(
            here.error().starts_with("ERR nothing was swapped: ") && here.error().contains("nothing changed"),
            "{here}"
        );
    });
    wait_for_order(&cluster, &[1, 0]);
}

/// Every concurrent swap returns OK and takes effect. Each one flips the parity of the permutation, which the test
/// checks.
#[test]
fn concurrent_swaps_all_take_effect() {
    const SWAPS: [usize; 3] = [101, 80, 90];
    let cluster = Cluster::start(3, &[]);
    mark(&cluster, 4);
    std::thread::scope(|scope| {
        for (node, swaps) in cluster.nodes.iter().zip(SWAPS) {
            scope.spawn(move || {
                let mut connection = node.connect();
                for turn in 0..swaps {
                    let (first, second) = (turn % 4, (turn + 1 + turn % 3) % 4);
                    assert_eq!(connection.run(&format!("SWAPDB {first} {second}")).to_string(), "+OK");
                }
            });
        }
    });
    let found = wait::found("all nodes have one order", SOON_SECONDS, || {
        let found = order(&cluster.nodes[0], 4)?;
        cluster.nodes.iter().all(|node| order(node, 4).as_ref() == Some(&found)).then_some(found)
    });
    let pairs = (0..4).flat_map(|first| (first + 1..4).map(move |second| (first, second)));
    let turned = pairs.filter(|(first, second)| found[*first] > found[*second]).count();
    assert_eq!(turned % 2, SWAPS.iter().sum::<usize>() % 2, "{found:?}");
}
