//! A write may start with one list of nodes and finish with another, in which the nodes have other positions.

use crate::harness::cluster::{Cluster, spread};
use crate::harness::wait;
use dynamis::domain::causality::NodeId;
use dynamis::storage::data_dir::DataDir;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;

/// An overloaded machine must not look like a failure.
const SETTINGS: &[(&str, &str)] =
    &[("request-timeout-ms", "10000"), ("first-home-timeout-ms", "3000"), ("partitions", "64")];
/// With long links and several clients, some write to each key is always waiting for the draft of an earlier one.
const ROUND_TRIP_MS: u64 = 40;
const CLIENTS_PER_KEY: usize = 6;
const KEYS: usize = 6;

#[test]
fn writes_that_wait_for_a_draft_survive_a_join() {
    let mut cluster = Cluster::start_linked(3, &spread(SETTINGS), ROUND_TRIP_MS);
    let seeds = cluster.nodes[0].bus.to_string();
    // Nodes are listed in the order of their IDs, so this one shifts all the others.
    let lowest = NodeId::parse(&format!("{:0<40}", "0000000000000001")).unwrap();
    DataDir::open(&cluster.add(&seeds, SETTINGS).dir, "dynamis", Some(lowest)).unwrap();
    let keys: Vec<String> =
        (0..KEYS).map(|key| cluster.key_where(&format!("busy{key}"), |homes| homes[0] == key % 3)).collect();
    // The node that moves past the end of the old list must be the first to respond to the others.
    let mut nodes = [0, 1, 2];
    nodes.sort_by_cached_key(|node| cluster.connect(*node).done("CLUSTER MYID").text());
    cluster.links().set_round_trip(&[nodes[0]], &[nodes[1]], 2 * ROUND_TRIP_MS);

    let total = &AtomicUsize::new(0);
    let writes: Vec<usize> = thread::scope(|scope| {
        // A failed join also drops this, so the clients always stop.
        let joining = Arc::new(());
        let start_client = |client: usize| {
            let (mut connection, key) = (cluster.connect(client % 3), &keys[client / CLIENTS_PER_KEY]);
            let joining = Arc::downgrade(&joining);
            scope.spawn(move || {
                let mut writes = 0;
                while joining.strong_count() > 0 {
                    connection.done(&format!("SET {key} {client}:{writes}"));
                    writes += 1;
                    total.fetch_add(1, Relaxed);
                }
                writes
            })
        };
        let clients: Vec<_> = (0..KEYS * CLIENTS_PER_KEY).map(start_client).collect();
        wait::until("the clients have reached a steady pace", 60, || total.load(Relaxed) >= 10 * clients.len());
        cluster.start_and_settle();
        drop(joining);
        clients.into_iter().map(|client| client.join().expect("every write succeeds")).collect()
    });

    for key in &keys {
        let value = cluster.connect(3).ask(&["GET", key]).text();
        let is_last = |(client, writes): (usize, &usize)| value == format!("{client}:{}", writes - 1);
        assert!(writes.iter().enumerate().any(is_last), "{key} holds {value}, which is no client's last write");
    }
}
