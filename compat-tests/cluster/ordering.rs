//! Each key has one order of writes, so no acknowledged write is lost on a real network.
//!
//! Each test stages one situation in which two writers could disagree. Most tests use default settings.
//! `linearizable.rs` checks the same promises with random commands.

mod conditions;
mod deadlines;
mod failures;
mod full_disk;
mod large_values;
mod long_links;
mod messages;
mod one_fault;
mod overwrites;
mod pipelines;
mod pops;
mod second_faults;
mod shared_batches;
mod transactions;

use crate::harness::cluster::Cluster;
use crate::harness::resp::Connection;
use std::thread;

/// A script that increments a key by reading and then writing it. The key follows as an argument.
const INCREMENT: &str =
    r#"EVAL "local n = (redis.call('GET', KEYS[1]) or 0) + 1 redis.call('SET', KEYS[1], n) return n" 1"#;

/// Runs one client for each entry of `nodes` at the same time. Each calls `step` with its own index and the number of
/// the step. Returns all results in ascending order.
fn race<T: Ord + Send>(
    cluster: &Cluster,
    nodes: &[usize],
    steps: usize,
    step: impl Fn(&mut Connection, usize, usize) -> T + Sync,
) -> Vec<T> {
    let mut results: Vec<T> = thread::scope(|scope| {
        let start = |(client, node): (usize, &usize)| {
            let (mut connection, step) = (cluster.connect(*node), &step);
            scope.spawn(move || (0..steps).map(|number| step(&mut connection, client, number)).collect::<Vec<T>>())
        };
        let threads: Vec<_> = nodes.iter().enumerate().map(start).collect();
        threads.into_iter().flat_map(|thread| thread.join().expect("no client panics")).collect()
    });
    results.sort();
    results
}

/// Asserts that the sorted replies to the increments of a new counter have no gap or repeat, and that none was lost.
fn assert_counted_once(cluster: &Cluster, key: &str, replies: &[i64]) {
    assert!(replies.iter().copied().eq(1..=replies.len() as i64), "the increments returned {replies:?}");
    assert_eq!(cluster.connect(0).ask(&["GET", key]).text(), replies.len().to_string());
}

/// The nodes that are not among `these`.
fn others(cluster: &Cluster, these: &[usize]) -> Vec<usize> {
    (0..cluster.nodes.len()).filter(|node| !these.contains(node)).collect()
}
