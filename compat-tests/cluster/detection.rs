//! Tests that failure detection (§4.8.3) is fast enough, and stays stable when a link fails in one direction or flaps.

use crate::harness::cluster::Cluster;
use crate::harness::load::StopOnDrop;
use crate::harness::permits::alone;
use crate::harness::wait;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// The node whose links fail.
const LONELY: usize = 2;
/// How long the fault lasts.
const SUFFERING: Duration = Duration::from_secs(10);

/// What a client at one node saw: refused commands, and the longest time without an answered one.
#[derive(Debug, Default)]
struct Seen {
    errors: Vec<String>,
    commands: usize,
    gap: Duration,
}

/// Writes and reads through a node, one after the other, until it is told to stop.
fn client(cluster: &Cluster, at: usize, stop: &AtomicBool) -> Seen {
    let mut connection = cluster.connect(at);
    let mut seen = Seen::default();
    let mut last = Instant::now();
    while !stop.load(Ordering::Relaxed) {
        let number = seen.commands;
        for command in [format!("SET calm:{at}:{} {number}", number % 50), format!("GET calm:{at}:{}", number % 50)] {
            let reply = connection.run(&command);
            seen.commands += 1;
            if reply.is_error() {
                seen.errors.push(format!("{command}: {reply}"));
            } else {
                seen.gap = seen.gap.max(last.elapsed());
                last = Instant::now();
            }
        }
    }
    seen
}

/// Runs clients on the other two nodes while `inject_faults` disrupts the links, and returns what each client saw.
fn during(cluster: &Cluster, inject_faults: impl FnOnce()) -> [Seen; 2] {
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let running = StopOnDrop(&stop);
        let clients = [0, 1].map(|at| {
            let stop = &stop;
            scope.spawn(move || client(cluster, at, stop))
        });
        inject_faults();
        drop(running);
        clients.map(|client| client.join().expect("a client does not panic"))
    })
}

/// Checks that no client waited long and that nodes were rarely marked down. The only errors allowed are for writes that
/// were on their way to the first home when its link failed.
fn assert_calm(cluster: &Cluster, seen: &[Seen], falls_max: usize) {
    for seen in seen {
        let is_in_doubt = |error: &String| error.starts_with("SET ") && error.contains("forwarded to did not answer");
        assert!(seen.errors.iter().all(is_in_doubt), "{seen:?}");
        // Each failed write waits for the request timeout of one second, so at most one fails per second.
        assert!(seen.errors.len() as u64 <= SUFFERING.as_secs() && seen.commands > 500, "{seen:?}");
        assert!(seen.gap < Duration::from_secs(2), "{seen:?}");
    }
    for at in 0..3 {
        let (downs, lates) = (cluster.info(at, "members_down_total"), cluster.info(at, "members_late_total"));
        assert!(downs + lates <= falls_max, "node {at}: {downs} down, {lates} late");
    }
    (0..3).for_each(|at| cluster.wait_until_reachable(at, &[0, 1, 2]));
}

/// One direction of one link drops everything. Those two nodes cannot use each other, but no node is repeatedly marked
/// as down, and the clients of the two healthy nodes barely notice.
#[test]
fn a_one_way_link_failure_keeps_the_detector_stable() {
    let _alone = alone();
    let Some(cluster) = Cluster::start_in_namespaces(3, &[]) else { return };
    let network = cluster.network.as_ref().expect("the cluster has a simulated network");
    let seen = during(&cluster, || {
        network.cut_one_way(LONELY, 0);
        let begun = Instant::now();
        wait::until("the time is up", 2 * SUFFERING.as_secs(), || begun.elapsed() >= SUFFERING);
        network.heal(&[LONELY], &[0]);
    });
    assert_calm(&cluster, &seen, 6);
}

/// A node's links go down and up every 300 ms for ten seconds. Each outage is shorter than the detection time.
#[test]
fn a_flapping_link_keeps_the_detector_stable() {
    let _alone = alone();
    let Some(cluster) = Cluster::start_in_namespaces(3, &[]) else { return };
    let network = cluster.network.as_ref().expect("the cluster has a simulated network");
    let seen = during(&cluster, || {
        let begun = Instant::now();
        let mut flaps = 0;
        while begun.elapsed() < SUFFERING {
            flaps += 1;
            let due = begun + Duration::from_millis(300 * flaps);
            if flaps % 2 == 1 {
                network.cut(&[LONELY], &[0, 1])
            } else {
                network.heal(&[LONELY], &[0, 1])
            }
            // This sleep only sets the rate at which the link flaps.
            thread::sleep(due.saturating_duration_since(Instant::now()));
        }
        network.heal(&[LONELY], &[0, 1]);
    });
    // Without damping, the node would be marked as down about thirty times.
    assert_calm(&cluster, &seen, 10);
}

/// A silent node is marked as down within the time that INFO reports, which depends on the settings.
#[test]
fn a_silent_node_is_detected_within_the_reported_time() {
    let _alone = alone();
    let Some(cluster) = Cluster::start_in_namespaces(3, &[("probe-period-ms", "200"), ("suspicion-timeout-ms", "500")])
    else {
        return;
    };
    let bound = Duration::from_millis(cluster.info(0, "failure_detection_ms_max") as u64);
    assert_eq!(bound, Duration::from_millis(200 * 4 + 500));
    let network = cluster.network.as_ref().expect("the cluster has a simulated network");
    let begun = Instant::now();
    network.cut(&[LONELY], &[0, 1]);
    [0, 1].iter().for_each(|at| cluster.wait_until_reachable(*at, &[0, 1]));
    // The margin allows for a busy machine.
    assert!(begun.elapsed() < bound + Duration::from_secs(1), "{:?}", begun.elapsed());
    network.heal(&[LONELY], &[0, 1]);
    (0..3).for_each(|at| cluster.wait_until_reachable(at, &[0, 1, 2]));
}
