//! Tests that a continuously modified collection of several megabytes reaches new home nodes, nodes that lost it, and
//! nodes that were down.

use crate::harness::cluster::Cluster;
use crate::harness::load::StopOnDrop;
use crate::harness::resp::Connection;
use crate::harness::{info, wait};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const FIELDS: usize = 6000;

/// Makes the collection too large to be sent to a fallback node unless needed, or to fit in one piece of a response.
const VALUE_BYTES: usize = 1000;

/// With other tests running, a full copy takes longer than the default request timeout.
const SETTINGS: &[(&str, &str)] = &[("request-timeout-ms", "15000")];

fn filled(nodes: usize) -> Cluster {
    let cluster = Cluster::start(nodes, SETTINGS);
    let mut connection = cluster.connect(0);
    connection.done("DYN.QUORUM W 3");
    for start in (0..FIELDS).step_by(200) {
        let fields: String = (start..start + 200).map(|field| format!(" {field} {field:0VALUE_BYTES$}")).collect();
        connection.done(&format!("HSET h{fields}"));
    }
    cluster
}

/// Deletes one field and adds a new one.
fn change(connection: &mut Connection, step: usize) {
    assert_eq!(connection.done(&format!("HDEL h {step}")).integer(), 1);
    assert_eq!(connection.done(&format!("HSET h {} new", FIELDS + step)).integer(), 1);
}

/// Keeps changing the hash until `meanwhile` returns, and returns the number of steps.
fn while_changing(mut connection: Connection, meanwhile: impl FnOnce()) -> usize {
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let changing = scope.spawn(|| {
            let steps = (0..).take_while(|_| !is_over.load(Ordering::Relaxed));
            let changed = |step: &usize| {
                change(&mut connection, *step);
                std::thread::sleep(Duration::from_millis(5));
            };
            steps.inspect(changed).count()
        });
        let over = StopOnDrop(&is_over);
        meanwhile();
        drop(over);
        changing.join().unwrap()
    })
}

fn wait_until_each_home_has(cluster: &Cluster, steps: usize) {
    for home in cluster.homes(0, 0, "h") {
        let mut own = cluster.connect(home);
        own.done("DYN.QUORUM R 1");
        wait::until(&format!("node {home} has every change"), 60, || {
            let mut fields: Vec<usize> =
                own.done("HKEYS h").items().iter().map(|field| field.text().parse().unwrap()).collect();
            fields.sort_unstable();
            fields.into_iter().eq(steps..FIELDS + steps)
        });
    }
}

/// With `is_late`, the collection reaches the new node through a write, before its partition is copied.
fn check_transfer_to_new_node(is_late: bool) {
    let mut cluster = filled(3);
    let steps = while_changing(cluster.connect(0), || {
        let seeds = cluster.nodes[0].bus.to_string();
        // This weight makes the new node a home node of every key.
        cluster.add(&seeds, &[SETTINGS[0], ("weight", "8")]).start();
        cluster.nodes[3].wait_until_serving();
        if is_late {
            let mut operator = cluster.connect(3);
            operator.done("DYN.BACKGROUND PAUSE transfer");
            wait::until("the new node has the collection", 60, || info::number(&cluster, 3, "indexes_bytes") > 1 << 20);
            operator.done("DYN.BACKGROUND RESUME transfer");
        }
        wait::until("three of four hold it, the new one among them", 120, || {
            let holds = |at: &usize| cluster.connect(*at).done("INFO keyspace").text().contains("keys=1,");
            let holders: Vec<usize> = (0..4).filter(holds).collect();
            holders.len() == 3 && holders.contains(&3)
        });
    });
    wait_until_each_home_has(&cluster, steps);
}

#[test]
fn a_joining_node_receives_a_busy_collection() {
    check_transfer_to_new_node(false);
}

#[test]
fn a_joining_node_receives_a_busy_collection_while_its_transfer_is_paused() {
    check_transfer_to_new_node(true);
}

#[test]
fn a_home_node_that_lost_its_store_rebuilds_the_collection() {
    let mut cluster = filled(3);
    let [first, _, lost] = cluster.homes(0, 0, "h")[..] else { panic!("three homes") };
    let steps = while_changing(cluster.connect(first), || {
        cluster.nodes[lost].kill9();
        std::fs::remove_dir_all(cluster.nodes[lost].dir.join("objects")).unwrap();
        cluster.nodes[lost].restart();
        assert_eq!(info::number(&cluster, lost, "disk_losses"), 1);
        wait::until("it is rebuilt", 120, || info::number(&cluster, lost, "rebuilding") == 0);
    });
    wait_until_each_home_has(&cluster, steps);
}

#[test]
fn a_fallback_node_receives_the_collection_only_if_the_write_quorum_needs_it() {
    let mut cluster = filled(4);
    cluster.set_policy(0, 0, "BEST-EFFORT yes");
    let [first, second, third] = cluster.homes(0, 0, "h")[..] else { panic!("three homes") };
    let fallback = (0..4).find(|at| ![first, second, third].contains(at)).unwrap();
    let mut connection = cluster.connect(first);
    for (round, away, left) in [(0, third, vec![first, second, fallback]), (1, second, vec![first, fallback])] {
        cluster.nodes[away].kill9();
        cluster.wait_until_reachable(first, &left);
        (20 * round..20 * round + 20).for_each(|step| change(&mut connection, step));
        let kept = info::number(&cluster, fallback, "hints_bytes");
        assert!(if round == 0 { kept == 0 } else { kept > 0 }, "{kept} bytes with {left:?}");
    }
    // After this kill, only the fallback node has the latest writes.
    cluster.nodes[first].kill9();
    [second, third].into_iter().for_each(|home| cluster.nodes[home].restart());
    wait::until("a home has what the fallback kept", 60, || {
        let mut own = cluster.connect(second);
        own.run(&format!("HEXISTS h {}", FIELDS + 39)).to_string() == ":1"
    });
    cluster.start_all();
    wait_until_each_home_has(&cluster, 40);
    wait::until("the fallback node has deleted its copy", 60, || {
        !cluster.connect(fallback).done("INFO keyspace").text().contains("keys=1,")
    });
}
