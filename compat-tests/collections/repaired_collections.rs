//! Tests that a continuously modified collection of several megabytes reaches new home nodes, nodes that lost it, and
//! nodes that were down.

use crate::harness::cluster::Cluster;
use crate::harness::resp::Connection;
use crate::harness::{info, wait};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const FIELDS: usize = 6000;

/// All of them are more than a fallback is sent unasked, and than one answer has in one piece.
const VALUE_BYTES: usize = 1000;

/// Beside other tests a whole copy takes longer than a request may.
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

/// Takes a field out and puts a new one in.
fn change(connection: &mut Connection, step: usize) {
    assert_eq!(connection.done(&format!("HDEL h {step}")).integer(), 1);
    assert_eq!(connection.done(&format!("HSET h {} new", FIELDS + step)).integer(), 1);
}

/// Changes it until `meanwhile` is over; how often.
fn while_changing(mut connection: Connection, meanwhile: impl FnOnce()) -> usize {
    /// Also where a wait gives up.
    struct Over<'a>(&'a AtomicBool);
    impl Drop for Over<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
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
        let over = Over(&is_over);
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

/// `is_late`: it has come with a change before its partition is copied.
fn a_new_home_takes_it_over_and_the_old_one_lets_go(is_late: bool) {
    let mut cluster = filled(3);
    let steps = while_changing(cluster.connect(0), || {
        let seeds = cluster.nodes[0].bus.to_string();
        // Of so much weight that it is a home of every key.
        cluster.add(&seeds, &[SETTINGS[0], ("weight", "8")]).start();
        cluster.nodes[3].wait_until_serving();
        if is_late {
            let mut operator = cluster.connect(3);
            operator.done("DYN.BACKGROUND PAUSE transfer");
            wait::until("it has come", 60, || info::number(&cluster, 3, "indexes_bytes") > 1 << 20);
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
fn a_node_joins() {
    a_new_home_takes_it_over_and_the_old_one_lets_go(false);
}

#[test]
fn a_node_joins_that_is_slow_to_copy() {
    a_new_home_takes_it_over_and_the_old_one_lets_go(true);
}

#[test]
fn a_home_that_has_lost_its_store_gets_it_back() {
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
fn a_fallback_is_sent_it_only_for_a_write_that_needs_one() {
    let mut cluster = filled(4);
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
    // What was written last is now with the fallback alone.
    cluster.nodes[first].kill9();
    [second, third].into_iter().for_each(|home| cluster.nodes[home].restart());
    wait::until("a home has what the fallback kept", 60, || {
        let mut own = cluster.connect(second);
        own.run(&format!("HEXISTS h {}", FIELDS + 39)).to_string() == ":1"
    });
    cluster.start_all();
    wait_until_each_home_has(&cluster, 40);
    wait::until("the fallback has let go", 60, || {
        !cluster.connect(fallback).done("INFO keyspace").text().contains("keys=1,")
    });
}
