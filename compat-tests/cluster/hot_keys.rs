//! Many clients write one key through all nodes.

use crate::harness::cluster::Cluster;
use crate::harness::info;
use crate::harness::permits::alone;

const CLIENTS: usize = 90;
const ROUNDS: usize = 20;
const WRITES: usize = CLIENTS * ROUNDS;

/// Long timeouts keep a slow machine from causing a failover, during which two clients may get the same number.
const SETTINGS: &[(&str, &str)] = &[("request-timeout-ms", "30000"), ("first-home-timeout-ms", "10000")];

/// Sends a command whose reply grows by one each time, and checks that each number is returned once.
fn count_up(cluster: &Cluster, command: &str) {
    let mut replies: Vec<i64> = std::thread::scope(|scope| {
        let client = |number: usize| {
            let mut connection = cluster.connect(number % cluster.nodes.len());
            scope.spawn(move || (0..ROUNDS).map(|_| connection.run(command).integer()).collect::<Vec<_>>())
        };
        (0..CLIENTS).map(client).collect::<Vec<_>>().into_iter().flat_map(|client| client.join().unwrap()).collect()
    });
    replies.sort_unstable();
    assert!(replies.into_iter().eq(1..=WRITES as i64), "{command} repeated or skipped a number");
}

#[test]
fn increments_share_rounds() {
    let _alone = alone();
    let cluster = Cluster::start(3, SETTINGS);
    count_up(&cluster, "INCR key");
    let rounds = info::total(&cluster, "coordinated_puts");
    assert!(rounds < WRITES as i64 / 2, "{rounds} rounds for {WRITES} increments");
}

#[test]
fn appends_share_rounds() {
    let _alone = alone();
    let cluster = Cluster::start(3, SETTINGS);
    count_up(&cluster, "APPEND key x");
    let rounds = info::total(&cluster, "coordinated_puts");
    assert!(rounds < WRITES as i64 / 2, "{rounds} rounds for {WRITES} appends");
}
