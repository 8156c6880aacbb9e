//! Tests ring changes while clients read and write: nodes join, leave, die and are replaced (§4.8, §4.9).
//!
//! No acknowledged write may be lost, or missed by a read at any time, and transactions stay atomic. Clients may see
//! errors only on connections to a node that was killed.
//! `MOVING_RING_KEYS=200000` runs the same tests with that many additional keys.

mod clients;
mod dead_nodes;
mod queued_writes;
mod stalls;
mod transfers;

use crate::harness::cluster::{CHANGE_SECONDS, Cluster};
use crate::harness::disk::BadDisk;
use crate::harness::resp::{Connection, Value};
use crate::harness::wait;
use clients::{Clients, Observations};
use std::net::SocketAddr;

/// The number of keys that are written before the ring changes, and never modified.
fn keys() -> usize {
    std::env::var("MOVING_RING_KEYS").ok().and_then(|keys| keys.parse().ok()).unwrap_or(3_000)
}

/// Starts a cluster with those keys, and a load on it.
fn loaded(nodes: usize) -> (Cluster, Clients) {
    with_load(Cluster::start(nodes, &[]))
}

fn with_load(cluster: Cluster) -> (Cluster, Clients) {
    let mut connection = cluster.connect(0);
    let all: Vec<usize> = (0..keys()).collect();
    for numbers in all.chunks(500) {
        numbers
            .iter()
            .for_each(|n| connection.send(&["SET", &format!("old:{n}"), &n.to_string()]).expect("send succeeds"));
        numbers.iter().for_each(|_| assert_eq!(connection.receive().expect("it answers").to_string(), "+OK"));
    }
    let load = Clients::start(addresses(&cluster, &(0..cluster.nodes.len()).collect::<Vec<_>>()));
    load.wait_for(200);
    (cluster, load)
}

fn addresses(cluster: &Cluster, nodes: &[usize]) -> Vec<SocketAddr> {
    nodes.iter().map(|at| cluster.nodes[*at].address).collect()
}

fn info(connection: &mut Connection, name: &str) -> String {
    let info = connection.done("INFO dynamo persistence").text();
    let line = info.lines().find_map(|line| line.strip_prefix(&format!("{name}:")));
    line.unwrap_or_else(|| panic!("no {name} in {info}")).to_owned()
}

/// Checks that every node returns the expected value for every key.
fn check(cluster: &Cluster, nodes: &[usize], observed: &Observations) {
    assert_eq!(observed.errors, [""; 0], "clients saw errors");
    assert_eq!(observed.hidden, [""; 0], "acknowledged writes were hidden");
    // As with plain writes, the outcome can be unknown if the node that ran a transaction was killed.
    let failure = observed.ledger.errors.iter().find(|error| !error.contains(clients::FORWARD_LOST));
    assert_eq!(failure, None, "a transaction failed");
    observed.ledger.check(&mut cluster.connect(nodes[0]));
    let old = (0..keys()).map(|n| (format!("old:{n}"), n as u64));
    let all: Vec<(String, u64)> = old.chain(observed.acknowledged.clone()).collect();
    for at in nodes {
        let mut connection = cluster.connect(*at);
        let mut missing = Vec::new();
        for some in all.chunks(500) {
            some.iter().for_each(|(key, _)| connection.send(&["GET", key]).expect("send succeeds"));
            for (key, number) in some {
                let shown = connection.receive().expect("it answers");
                if shown.is_error() || shown.text().parse::<u64>().is_ok_and(|shown| shown < *number) {
                    missing.push(format!("{key}: {shown} where {number} was acknowledged"));
                }
            }
        }
        missing.truncate(10);
        assert_eq!(missing, [""; 0], "node {at}");
    }
}

/// A fresh node is started with the address of a cluster that holds data: it takes over its share, and no client notices.
#[test]
fn a_node_joins_under_load() {
    let (mut cluster, load) = loaded(3);
    let seeds = cluster.nodes[0].bus.to_string();
    cluster.add(&seeds, &[]).start();
    cluster.nodes[3].wait_until_serving();
    load.turn_to(addresses(&cluster, &[0, 1, 2, 3]));
    cluster.wait_until_stable(&[0, 1, 2, 3]);
    load.wait_for(400);
    let observed = load.stop();
    check(&cluster, &[0, 1, 2, 3], &observed);
    // Each key is stored on three of four nodes, and those that gave copies away have deleted them.
    wait::until("no node keeps copies that are not its own", CHANGE_SECONDS, || {
        let held = |at: usize| cluster.connect(at).run("INFO keyspace").text();
        let held: Vec<usize> = (0..4).map(|at| keys_of(&held(at))).collect();
        let all: usize = held.iter().sum();
        all == 3 * (keys() + transfers::KEYS + observed.acknowledged.len()) && held.iter().all(|keys| *keys > 0)
    });
}

#[test]
fn a_join_frees_the_disk_space_of_what_it_moves() {
    let mut cluster = Cluster::start(3, &[("memtable-bytes", "1mb")]);
    let (mut connection, mut random) = (cluster.connect(0), 1_u64);
    for batch in 0..40 {
        for key in 0..100 {
            let noise = std::iter::repeat_with(|| {
                random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                char::from(b'0' + (random >> 58) as u8)
            });
            connection
                .send(&["SET", &format!("{batch}:{key}"), &noise.take(5000).collect::<String>()])
                .expect("send succeeds");
        }
        (0..100).for_each(|_| assert_eq!(connection.receive().expect("it answers").to_string(), "+OK"));
    }
    let seeds = cluster.nodes[0].bus.to_string();
    cluster.add(&seeds, &[]).start();
    cluster.nodes[3].wait_until_serving();
    cluster.wait_until_stable(&[0, 1, 2, 3]);
    // The old nodes now hold three quarters of the 20 MB.
    let disk_bytes = |at| info(&mut cluster.connect(at), "aof_current_size").parse::<u64>().expect("a number");
    wait::until("the old nodes have shrunk", CHANGE_SECONDS, || (0..3).all(|at| disk_bytes(at) < 17_500_000));
}

/// A new node without disk space for its share stalls the change, and the cluster reports why. Clients are unaffected,
/// and the change resumes by itself once there is space.
#[test]
fn a_full_disk_on_a_new_node_stalls_only_the_ring_change() {
    let (mut cluster, load) = loaded(3);
    let seeds = cluster.nodes[0].bus.to_string();
    cluster.add(&seeds, &[("free-space-min-bytes", "1048576gb")]).start();
    wait::until("DYN.RING says what holds the change up", CHANGE_SECONDS, || {
        cluster.connect(1).run("DYN.RING").to_string().contains("disk is full")
    });
    load.wait_for(400);
    assert_eq!(info(&mut cluster.connect(0), "ring_phase"), "transfer");
    let log = cluster.nodes[3].log();
    assert!(log.contains("is blocked") && log.contains("disk is full"), "{log}");
    cluster.nodes[3].wait_until_serving();
    cluster.connect(3).done("CONFIG SET free-space-min-bytes 1mb");
    cluster.wait_until_stable(&[0, 1, 2, 3]);
    load.wait_for(200);
    let observed = load.stop();
    check(&cluster, &[0, 1, 2, 3], &observed);
}

/// The number of keys in database 0, according to INFO.
fn keys_of(info: &str) -> usize {
    let counts = info.lines().find_map(|line| line.strip_prefix("db0:keys="));
    counts.and_then(|counts| counts.split(',').next()?.parse().ok()).unwrap_or_default()
}

/// Two nodes join three through different seeds at once. A joining node and a donor are killed during the change. Then
/// one node leaves and stops by itself.
#[test]
fn three_nodes_become_five_and_then_four_despite_kills() {
    let (mut cluster, load) = loaded(3);
    for seed in [1, 2] {
        let seeds = cluster.nodes[seed].bus.to_string();
        cluster.add(&seeds, &[]).start();
    }
    wait::until("somebody is copying", CHANGE_SECONDS, || info(&mut cluster.connect(0), "ring_phase") == "transfer");
    cluster.nodes[3].kill9();
    load.wait_for(100);
    cluster.nodes[3].start();
    // A write tolerates the loss of only one home node, so wait before killing the next. A starting node is reachable
    // but still refuses writes, and writes that began before its return do not count on that node.
    wait::until("the killed node is back", CHANGE_SECONDS, || {
        (0..3).all(|at| !cluster.connect(at).done("DYN.STATUS").to_string().contains("\"error\""))
    });
    load.wait_for(100);
    load.turn_to(addresses(&cluster, &[0, 2]));
    cluster.nodes[1].kill9();
    load.wait_for(100);
    cluster.nodes[1].restart();
    load.turn_to(addresses(&cluster, &[0, 1, 2]));
    cluster.wait_until_stable(&[0, 1, 2, 3, 4]);
    load.turn_to(addresses(&cluster, &[1, 2, 3, 4]));
    load.wait_for(200);
    cluster.connect(0).done("DYN.LEAVE");
    cluster.nodes[0].wait_until_ended();
    cluster.wait_until_stable(&[1, 2, 3, 4]);
    load.wait_for(200);
    let observed = load.stop();
    check(&cluster, &[1, 2, 3, 4], &observed);
}

#[test]
fn a_node_that_has_left_the_ring_lets_its_connected_clients_finish() {
    let mut cluster = Cluster::start(4, &[]);
    let mut client = cluster.connect(3);
    client.done("DYN.LEAVE");
    wait::until("it accepts no new clients", 60, || cluster.nodes[3].try_connect().is_err());
    client.done("SET last v");
    cluster.nodes[3].wait_until_ended();
    assert_eq!(cluster.connect(0).done("GET last").text(), "v");
}

/// Five new nodes start at the same time, and all join through the same seed.
#[test]
fn five_nodes_join_at_once() {
    let (mut cluster, load) = loaded(3);
    let seeds = cluster.nodes[0].bus.to_string();
    // A slow disk makes the new nodes adopt each step later than the others, because they must save it first.
    let disk = BadDisk::new();
    disk.iter().for_each(|disk| disk.slow(50));
    for _ in 0..5 {
        let node = cluster.add(&seeds, &[]);
        node.environment = disk.as_ref().map(BadDisk::environment).unwrap_or_default();
        node.start();
    }
    let all: Vec<usize> = (0..8).collect();
    cluster.wait_until_stable(&all);
    load.turn_to(addresses(&cluster, &all));
    load.wait_for(200);
    let observed = load.stop();
    check(&cluster, &all, &observed);
}

/// After a permanently failed node is forgotten, the others replicate its data again.
#[test]
fn the_data_of_a_forgotten_node_is_replicated_again() {
    let (mut cluster, load) = loaded(4);
    let id = cluster.connect(3).run("CLUSTER MYID").text();
    load.turn_to(addresses(&cluster, &[0, 1, 2]));
    cluster.nodes[3].kill9();
    let forgotten = || cluster.connect(1).run(&format!("CLUSTER FORGET {id}")).to_string() == "+OK";
    wait::until("the dead node may be forgotten", CHANGE_SECONDS, forgotten);
    cluster.wait_until_stable(&[0, 1, 2]);
    load.wait_for(200);
    let observed = load.stop();
    check(&cluster, &[0, 1, 2], &observed);
}

/// A new node replaces a permanently failed one. It gets that node's partitions, and nothing else moves.
#[test]
fn a_dead_node_is_replaced() {
    let (mut cluster, load) = loaded(4);
    let id = cluster.connect(3).run("CLUSTER MYID").text();
    let homes: Vec<Vec<usize>> = (0..40).map(|n| cluster.homes(0, 0, &format!("old:{n}"))).collect();
    load.turn_to(addresses(&cluster, &[0, 1, 2]));
    cluster.nodes[3].kill9();
    wait::until("the others know that it is away", CHANGE_SECONDS, || {
        (0..3).all(|at| cluster.info(at, "members_down") == 1)
    });
    let seeds = cluster.nodes[1].bus.to_string();
    cluster.add(&seeds, &[("replace", &id)]).start();
    cluster.nodes[4].wait_until_serving();
    cluster.wait_until_stable(&[0, 1, 2, 4]);
    load.wait_for(200);
    let observed = load.stop();
    check(&cluster, &[0, 1, 2, 4], &observed);
    for (n, before) in homes.iter().enumerate() {
        let wanted: Vec<usize> = before.iter().map(|home| if *home == 3 { 4 } else { *home }).collect();
        assert_eq!(cluster.homes(0, 0, &format!("old:{n}")), wanted, "old:{n}");
    }
}

/// The changes that need no new node follow each other, and the first one is cancelled while it is copying.
#[test]
fn weights_zones_quorums_and_partitions_change_under_load() {
    let (cluster, load) = loaded(4);
    let all = [0, 1, 2, 3];
    let change = |command: &str, phase: &str| {
        let before = cluster.info(0, "ring_version");
        cluster.connect(0).done(command);
        wait::until(&format!("the ring is in phase {phase} after {command}"), CHANGE_SECONDS, || {
            let has_arrived = |at: &usize| {
                cluster.info(*at, "ring_version") > before && info(&mut cluster.connect(*at), "ring_phase") == phase
            };
            all.iter().all(has_arrived)
        });
        load.wait_for(50);
    };
    let own = |name: &str| {
        let members = cluster.connect(0).run("DYN.MEMBERS");
        let is_own = |member: &&Value| cluster.node_at(&member.field("address").text()) == 0;
        members.items().iter().find(is_own).expect("the node lists itself").field(name).clone()
    };
    cluster.connect(0).done("DYN.BACKGROUND PAUSE transfer");
    change("CONFIG SET weight 3", "transfer");
    change("DYN.CANCEL", "stable");
    assert_eq!(own("weight").integer(), 1);
    cluster.connect(0).done("DYN.BACKGROUND RESUME transfer");
    change("CONFIG SET weight 2 zone attic", "stable");
    assert_eq!((own("weight").integer(), own("zone").text()), (2, "attic".to_owned()));
    change("DYN.SPLIT", "stable");
    change("DYN.DATABASE 0 N 4 R 3 W 3", "stable");
    assert_eq!(own("home-of-partitions").integer(), 512);
    check(&cluster, &all, &load.stop());
}

/// Each half of an evenly partitioned cluster receives a requested change. Nothing happens until the partition heals,
/// and then both are applied in one change.
#[test]
fn the_halves_of_a_partition_do_not_change_the_ring_separately() {
    let Some(cluster) = Cluster::start_in_namespaces(4, &[]) else { return };
    let network = cluster.network.as_ref().expect("the cluster has a simulated network");
    let versions = || -> Vec<usize> { (0..4).map(|at| cluster.info(at, "ring_version")).collect() };
    (0..200).for_each(|n| drop(cluster.connect(0).done(&format!("SET key:{n} {n}"))));
    network.cut(&[0, 1], &[2, 3]);
    wait::until("both sides know of the cut", CHANGE_SECONDS, || {
        (0..4).all(|at| cluster.info(at, "members_down") == 2)
    });
    for at in [0, 3] {
        cluster.connect(at).done("CONFIG SET weight 2");
    }
    std::thread::sleep(std::time::Duration::from_secs(3));
    assert_eq!(versions(), [0; 4], "half of the voters are not enough");
    network.heal(&[0, 1], &[2, 3]);
    wait::until("both wishes are fulfilled", CHANGE_SECONDS, || {
        let weights = |at: usize| {
            let members = cluster.connect(at).run("DYN.MEMBERS");
            members.items().iter().map(|member| member.field("weight").integer()).sum::<i64>()
        };
        (0..4)
            .all(|at| cluster.info(at, "ring_version") > 0 && info(&mut cluster.connect(at), "ring_phase") == "stable")
            && (0..4).all(|at| weights(at) == 6)
    });
    for at in 0..4 {
        let mut connection = cluster.connect(at);
        (0..200).for_each(|n| assert_eq!(connection.run(&format!("GET key:{n}")).text(), n.to_string(), "node {at}"));
    }
}
