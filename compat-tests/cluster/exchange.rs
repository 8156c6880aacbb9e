//! Tests that anti-entropy repairs a node that was down. Its disk converges with the other nodes' disks without client
//! reads or operator action.

use crate::harness::cluster::Cluster;
use crate::harness::resp::Connection;
use crate::harness::wait;

/// How soon a returned node must hold what it missed.
const WHOLE_WITHIN_SECONDS: u64 = 30;

/// Sends requests in batches, and expects no error.
fn all(connection: &mut Connection, requests: &[Vec<String>]) {
    for portion in requests.chunks(200) {
        portion.iter().for_each(|request| connection.send(request).expect("a request can be sent"));
        for request in portion {
            let reply = connection.receive().expect("a reply");
            assert!(!reply.is_error(), "{request:?}: {reply}");
        }
    }
}

fn words(line: &[&str]) -> Vec<String> {
    line.iter().map(|word| word.to_string()).collect()
}

/// Writes `value` under each of these keys.
fn set(connection: &mut Connection, keys: std::ops::Range<usize>, value: &str) {
    let requests: Vec<_> = keys.map(|at| words(&["SET", &format!("key:{at}"), &format!("{value}-{at}")])).collect();
    all(connection, &requests);
}

fn delete(connection: &mut Connection, keys: std::ops::Range<usize>) {
    all(connection, &keys.map(|at| words(&["DEL", &format!("key:{at}")])).collect::<Vec<_>>());
}

/// A node's own copies of these keys, including their contexts.
fn held(cluster: &Cluster, node: usize, database: u8, keys: usize) -> Vec<String> {
    let mut connection = cluster.connect(node);
    connection.done(&format!("SELECT {database}"));
    let mut found = Vec::with_capacity(keys);
    for first in (0..keys).step_by(200) {
        let portion = first..(first + 200).min(keys);
        portion.clone().for_each(|at| connection.send(&["DYN.GET", &format!("key:{at}"), "LOCAL"]).unwrap());
        portion.for_each(|_| found.push(connection.receive().expect("a reply").to_string()));
    }
    found
}

/// Waits until all nodes' own copies agree, and returns them.
fn wait_until_same(cluster: &Cluster, database: u8, keys: usize) -> Vec<String> {
    wait::found("every node's own disk holds the same", WHOLE_WITHIN_SECONDS, || {
        let first = held(cluster, 0, database, keys);
        (1..cluster.nodes.len()).all(|node| held(cluster, node, database, keys) == first).then_some(first)
    })
}

/// A numeric field of INFO.
fn number(cluster: &Cluster, node: usize, name: &str) -> u64 {
    let info = cluster.connect(node).run("INFO dynamo").text();
    let line = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':').map(str::to_owned));
    line.unwrap_or_else(|| panic!("INFO has no {name}")).trim().parse().expect("a number")
}

/// The sum of a numeric INFO field over some nodes.
fn total(cluster: &Cluster, nodes: std::ops::Range<usize>, name: &str) -> u64 {
    nodes.map(|node| number(cluster, node, name)).sum()
}

/// Waits until every pair of nodes has completed two more exchanges.
fn wait_for_exchanges(cluster: &Cluster) {
    let nodes = cluster.nodes.len();
    let enough = total(cluster, 0..nodes, "exchanges") + (2 * nodes * nodes) as u64;
    wait::until("the nodes have compared themselves", 60, || total(cluster, 0..nodes, "exchanges") >= enough);
}

/// Starts three nodes with the same keys and a short exchange interval, and waits until nothing is left to repair.
fn three(keys: usize) -> Cluster {
    // The long timeout keeps writes from failing while many tests run at once.
    let cluster = Cluster::start(3, &[("exchange-interval-ms", "100"), ("request-timeout-ms", "10000")]);
    set(&mut cluster.connect(0), 0..keys, "old");
    wait_until_same(&cluster, 0, keys);
    wait_for_exchanges(&cluster);
    cluster
}

/// §4.7: a killed node misses new, overwritten and deleted keys, siblings, and writes to another database.
#[test]
fn a_returned_node_is_repaired_without_any_read() {
    const KEYS: usize = 4000;
    let mut cluster = three(3000);
    cluster.nodes[2].kill9();
    cluster.wait_until_reachable(0, &[0, 1]);
    let mut connection = cluster.connect(0);
    set(&mut connection, 0..1000, "new");
    delete(&mut connection, 1000..1500);
    set(&mut connection, 3000..KEYS, "first");
    connection.done("DYN.SET key:5 sibling");
    connection.done("EXPIRE key:6 1000");
    connection.done("SELECT 9");
    set(&mut connection, 0..200, "nine");
    cluster.nodes[2].restart();
    let held = wait_until_same(&cluster, 0, KEYS);
    assert!(held[0].contains("[\"new-0\"]"), "{}", held[0]);
    assert!(held[5].contains("sibling") && held[5].contains("new-5"), "{}", held[5]);
    assert!(held[1200].ends_with("[]]"), "the key is deleted, with or without a tombstone: {}", held[1200]);
    assert!(held[2000].contains("[\"old-2000\"]"), "{}", held[2000]);
    assert!(held[3500].contains("[\"first-3500\"]"), "{}", held[3500]);
    let nine = wait_until_same(&cluster, 9, 200);
    assert!(nine.iter().all(|reply| reply.contains("nine")));
}

/// The size of an exchange that finds no difference: the databases in use, and the sums of 256 partitions.
const IDLE_BYTES: u64 = 7200;

/// The cost of repair depends on the difference rather than on the total data. Without a difference, nothing is
/// repaired.
#[test]
fn repair_grows_with_the_difference() {
    const KEYS: usize = 5000;
    let mut cluster = three(KEYS);
    let settled = total(&cluster, 0..3, "keys_repaired");
    wait_for_exchanges(&cluster);
    assert_eq!(total(&cluster, 0..3, "keys_repaired"), settled, "nothing differs, nothing is repaired");
    for (changed, killed) in [(20, true), (400, true), (50, false)] {
        match killed {
            true => cluster.nodes[2].kill9(),
            // After a clean stop, the node loads its Merkle sums from a file instead of recomputing them.
            false => assert_eq!(cluster.nodes[2].sigterm().code(), Some(0), "a clean stop ends with 0"),
        }
        cluster.wait_until_reachable(0, &[0, 1]);
        set(&mut cluster.connect(0), 0..changed, &format!("changed-{killed}"));
        let counted = |cluster: &Cluster, nodes: std::ops::Range<usize>| {
            ["keys_repaired", "exchange_bytes", "exchanges"].map(|name| total(cluster, nodes.clone(), name))
        };
        let before = counted(&cluster, 0..2);
        cluster.nodes[2].restart();
        wait_until_same(&cluster, 0, KEYS);
        wait_for_exchanges(&cluster);
        // The third node's counters were reset by its restart.
        let after = counted(&cluster, 0..3);
        let [repaired, bytes, exchanges] = [0, 1, 2].map(|at| after[at] - before[at]);
        let least = changed as u64;
        // Two nodes may repair the same key on the third node at the same time.
        assert!((least..=2 * least).contains(&repaired), "{changed} changed, {repaired} repaired");
        let spent = bytes.saturating_sub(exchanges * IDLE_BYTES);
        println!("{changed} of {KEYS} keys changed: {repaired} repaired for {spent} bytes");
        assert!(spent < 60_000 + least * 3_000, "{spent} bytes for {changed} keys");
    }
}

/// Each database is compared between its own N home nodes. Copies on fallback nodes do not count as differences.
#[test]
fn databases_with_different_n_converge_on_their_home_nodes() {
    const KEYS: usize = 150;
    let mut cluster = Cluster::start(4, &[("exchange-interval-ms", "100")]);
    cluster.set_policy(0, 1, "N 2 R 1 W 1");
    cluster.set_policy(0, 2, "N 1 R 1 W 1 BEST-EFFORT yes");
    cluster.nodes[3].kill9();
    cluster.wait_until_reachable(0, &[0, 1, 2]);
    for database in [0, 1, 2] {
        let mut connection = cluster.connect(0);
        connection.done(&format!("SELECT {database}"));
        set(&mut connection, 0..KEYS, "missed");
    }
    cluster.nodes[3].restart();
    (0..4).for_each(|at| cluster.wait_until_reachable(at, &[0, 1, 2, 3]));
    // A database with N=1 has no other replica to compare with.
    for database in [0, 1] {
        let homes: Vec<_> = (0..KEYS).map(|at| cluster.homes(0, database, &format!("key:{at}"))).collect();
        wait::until("every home's own disk holds the same", WHOLE_WITHIN_SECONDS, || {
            let held: Vec<_> = (0..4).map(|node| held(&cluster, node, database, KEYS)).collect();
            let whole = |at: usize| {
                let mut copies = homes[at].iter().map(|home| &held[*home][at]);
                let first = copies.next().expect("a key has a home");
                first.contains("missed") && copies.all(|copy| copy == first)
            };
            (0..KEYS).all(whole)
        });
    }
    wait_for_exchanges(&cluster);
    let settled = total(&cluster, 0..4, "keys_repaired");
    wait_for_exchanges(&cluster);
    assert_eq!(total(&cluster, 0..4, "keys_repaired"), settled, "where homes agree nothing is repaired");
}

/// Writes in transit look like differences, but should cause almost no repair.
#[test]
fn writes_in_transit_are_rarely_repaired() {
    let cluster = three(100);
    let before = total(&cluster, 0..3, "keys_repaired");
    let exchanges = total(&cluster, 0..3, "exchanges");
    let mut writes = 0;
    std::thread::scope(|scope| {
        let write = |node: usize| {
            let cluster = &cluster;
            move || (0..10).for_each(|round| set(&mut cluster.connect(node), 0..600, &format!("{node}-{round}")))
        };
        (0..3).for_each(|node| drop(scope.spawn(write(node))));
        writes = 3 * 10 * 600;
    });
    let (exchanges, repaired) =
        (total(&cluster, 0..3, "exchanges") - exchanges, total(&cluster, 0..3, "keys_repaired") - before);
    println!("{repaired} keys were repaired by {exchanges} exchanges during {writes} writes");
    wait_until_same(&cluster, 0, 600);
    assert!(repaired < writes / 50, "{repaired} repaired of {writes}");
}

/// A node that lost its disk while it was down is rebuilt, serves requests, and ends up with the same data as the
/// others.
#[test]
fn a_wiped_node_is_rebuilt_and_serves() {
    const KEYS: usize = 2000;
    let mut cluster = three(KEYS);
    cluster.nodes[2].kill9();
    cluster.wait_until_reachable(0, &[0, 1]);
    std::fs::remove_dir_all(cluster.nodes[2].dir.join("objects")).expect("the engine's folder can be removed");
    set(&mut cluster.connect(0), 0..100, "new");
    cluster.nodes[2].restart();
    wait_until_same(&cluster, 0, KEYS);
    wait::until("the wiped node answers reads alone", WHOLE_WITHIN_SECONDS, || {
        let mut alone = cluster.connect(2);
        alone.done("DYN.QUORUM R 1");
        alone.run("GET key:3").to_string() == "\"new-3\"" && alone.run("GET key:1999").to_string() == "\"old-1999\""
    });
}

/// At the lowest background rate, anti-entropy between the two healthy nodes uses up their whole budget.
#[test]
fn throttled_anti_entropy_does_not_starve_a_rebuild() {
    let mut cluster = Cluster::start_linked(3, &[("background-latency-target-ms", "1")], 0);
    cluster.links().set_round_trip(&[0], &[1], 40);
    let mut connections = [cluster.connect(0), cluster.connect(1)];
    let mut write = || connections.iter_mut().for_each(|connection| drop(connection.run("INCR counter")));
    cluster.nodes[2].kill9();
    std::fs::remove_dir_all(cluster.nodes[2].dir.join("objects")).expect("the store can be removed");
    wait::until("the background rate is at its minimum", 30, || {
        write();
        (0..2).all(|node| cluster.info(node, "background_budget") == 2 << 20)
    });
    cluster.start_all();
    wait::until("the node is rebuilt", WHOLE_WITHIN_SECONDS, || {
        write();
        cluster.info(2, "rebuilding") == 0
    });
    assert_eq!(cluster.info(2, "disk_losses"), 1);
}

/// One hash tag puts hundreds of keys into each Merkle leaf, whose listings would take over a megabyte.
#[test]
fn missed_writes_and_transactions_are_repaired_without_listing_their_leaves() {
    // A periodic comparison by a node without the record could come first.
    let mut cluster = Cluster::start(3, &[("exchange-interval-ms", "600000")]);
    let (mut client, key) = (cluster.connect(0), |at: usize| format!("{{tag}}:{at:0200}"));
    all(&mut client, &Vec::from_iter((0..6000).map(|at| words(&["SET", &key(at), "old"]))));
    client.done("DYN.STABLE 30000");
    cluster.nodes[2].sigterm();
    cluster.wait_until_reachable(0, &[0, 1]);
    let before = total(&cluster, 0..2, "exchange_bytes");
    for at in 0..20 {
        client.done(&format!("SET {} new", key(at)));
        client.done(&format!("MSET {} new {} new", key(20 + at), key(40 + at)));
    }
    cluster.nodes[2].restart();
    let mut returned = cluster.connect(2);
    wait::until("the node has all keys", WHOLE_WITHIN_SECONDS, || {
        (0..60).all(|at| returned.run(&format!("DYN.GET {} LOCAL", key(at))).to_string().contains("new"))
    });
    let bytes = total(&cluster, 0..3, "exchange_bytes") - before;
    assert!(bytes < 400_000, "the repair moved {bytes} bytes");
}
