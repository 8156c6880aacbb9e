//! Tests a disk that lost or corrupted data. The node starts, never reports a lost key as absent, and rebuilds its data
//! from the other nodes.

use crate::harness::cluster::Cluster;
use crate::harness::disk::written_bytes;
use crate::harness::info;
use crate::harness::resp::Value;
use crate::harness::wait;
use crate::storage::transfers::Transfers;
use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// Keys written before the damage.
const KEYS: usize = 300;

/// The engine's folder in a node's directory, see `storage::data_dir`.
fn engine(dir: &Path) -> PathBuf {
    dir.join("objects")
}

/// Returns the engine's largest `.log` file.
fn journal(dir: &Path) -> PathBuf {
    let mut found: Vec<(u64, PathBuf)> = Vec::new();
    let mut folders = vec![engine(dir)];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(folder).expect("a folder of the engine") {
            let path = entry.expect("an entry of the engine").path();
            if path.is_dir() {
                folders.push(path);
            } else if path.extension().is_some_and(|extension| extension == "log") {
                found.push((written(&path), path));
            }
        }
    }
    found.into_iter().max().expect("the engine has a log").1
}

fn written(journal: &Path) -> u64 {
    written_bytes(journal).expect("the log can be read")
}

/// Starts three nodes and writes all keys durably to each. Then kills the third during transactions, damages its files
/// and restarts it.
fn damaged(damage: impl Fn(&Path)) -> (Cluster, Transfers) {
    damaged_with("always", damage)
}

/// Like [`damaged`], with the given `appendfsync`. `DW 3` makes the writes durable in every mode.
fn damaged_with(appendfsync: &str, damage: impl Fn(&Path)) -> (Cluster, Transfers) {
    let mut cluster = Cluster::start(3, &[("appendfsync", appendfsync)]);
    cluster.set_policy(0, 0, "N 3 R 2 W 3 DW 3");
    let mut connection = cluster.connect(2);
    for at in 0..KEYS {
        connection.done(&format!("DYN.SET damaged:{at} value-{at} W 3"));
    }
    let transfers = Transfers::start(&cluster);
    cluster.nodes[2].kill9();
    damage(&cluster.nodes[2].dir);
    cluster.nodes[2].restart();
    (cluster, transfers)
}

/// Checks that the damaged node never reports a key as absent at R=1, and that it eventually holds every key.
fn assert_recovered((cluster, transfers): (Cluster, Transfers)) {
    let mut alone = cluster.connect(2);
    alone.done("DYN.QUORUM R 1");
    for at in 0..KEYS {
        let reply = alone.run(&format!("GET damaged:{at}"));
        let is_acceptable = reply.is_error() || reply == Value::Bulk(format!("value-{at}").into_bytes());
        assert!(is_acceptable, "damaged:{at} at R=1: {reply}");
    }
    (0..3).for_each(|at| cluster.wait_until_reachable(at, &[0, 1, 2]));
    for at in 0..KEYS {
        assert_eq!(cluster.connect(at % 3).run(&format!("GET damaged:{at}")).to_string(), format!("\"value-{at}\""));
    }
    wait::until("the node is rebuilt from the others", 30, || {
        (0..KEYS).all(|at| {
            let local = cluster.connect(2).run(&format!("DYN.GET damaged:{at} LOCAL"));
            !local.is_error() && local.items()[1].to_string() == format!("[\"value-{at}\"]")
        })
    });
    transfers.finish(&cluster);
}

/// The engine's files are gone.
#[test]
fn a_wiped_store_is_rebuilt() {
    assert_recovered(damaged(|dir| std::fs::remove_dir_all(engine(dir)).expect("the engine's folder can be removed")));
}

/// Removes the second half of the log, like a power failure on a disk that ignores fsync.
#[test]
fn a_truncated_log_is_noticed() {
    for appendfsync in ["always", "everysec", "no"] {
        assert_recovered(damaged_with(appendfsync, |dir| {
            let journal = journal(dir);
            let file = OpenOptions::new().write(true).open(&journal).expect("the log can be opened");
            file.set_len(written(&journal) / 2).expect("the log can be cut");
        }));
    }
}

/// A page of zeros in the middle of the log.
#[test]
fn a_zeroed_page_is_noticed() {
    assert_recovered(damaged(|dir| {
        let journal = journal(dir);
        let file = OpenOptions::new().write(true).open(&journal).expect("the log can be opened");
        file.write_all_at(&[0; 4096], written(&journal) / 2).expect("the log can be overwritten");
    }));
}

/// A flipped bit in the middle of the log.
#[test]
fn a_flipped_bit_is_noticed() {
    assert_recovered(damaged(|dir| {
        let journal = journal(dir);
        let file = OpenOptions::new().read(true).write(true).open(&journal).expect("the log can be opened");
        let (mut byte, at) = ([0], written(&journal) / 2);
        file.read_exact_at(&mut byte, at).expect("the log can be read");
        file.write_all_at(&[byte[0] ^ 0x10], at).expect("the log can be overwritten");
    }));
}

/// A node that lost its own writes must not supersede them with a new write. The new version becomes a sibling.
#[test]
fn a_new_write_does_not_supersede_writes_that_its_node_lost() {
    let mut cluster = Cluster::start(3, &[]);
    for at in 0..5 {
        cluster.connect(2).done(&format!("SET k kept-{at}"));
    }
    cluster.connect(2).done("DYN.SET k sibling W 3");
    cluster.nodes[2].kill9();
    std::fs::remove_dir_all(engine(&cluster.nodes[2].dir)).unwrap();
    cluster.nodes[2].restart();
    wait::until("a write without a context succeeds", 20, || !cluster.connect(2).run("DYN.SET k fresh").is_error());
    (0..3).for_each(|at| cluster.wait_until_reachable(at, &[0, 1, 2]));
    let reply = wait::found("the node is rebuilt and serves reads", 30, || {
        let reply = cluster.connect(0).run("DYN.GET k R 3");
        (!reply.is_error()).then_some(reply)
    });
    let mut values: Vec<String> = reply.items()[1].items().iter().map(Value::text).collect();
    values.sort();
    // A retried write may appear twice, because each DYN.SET without a context adds a sibling.
    values.dedup();
    assert_eq!(values, ["fresh", "kept-4", "sibling"]);
}

/// One node loses its deletes after all nodes have garbage-collected the tombstones. The keys must stay deleted.
#[test]
fn losing_garbage_collected_deletes_does_not_resurrect_keys() {
    const KEYS: usize = 200;
    let mut cluster = Cluster::start(3, &[("appendfsync", "always")]);
    let value = "v".repeat(200);
    for key in 0..KEYS {
        cluster.connect(0).done(&format!("SET mortal:{key} {value} "));
    }
    let local = |cluster: &Cluster, node: usize, key: usize| {
        cluster.connect(node).run(&format!("DYN.GET mortal:{key} LOCAL")).items()[1].items().len()
    };
    wait::until("node 2 has all keys", 20, || (0..KEYS).all(|key| local(&cluster, 2, key) == 1));
    let journal = journal(&cluster.nodes[2].dir);
    let kept = written(&journal);
    for key in 0..KEYS / 2 {
        cluster.connect(0).done(&format!("DEL mortal:{key}"));
    }
    wait::until("the tombstones are garbage-collected", 30, || {
        (0..3).all(|node| info::number(&cluster, node, "tombstones_reaped") >= KEYS as i64 / 2)
    });
    cluster.nodes[2].kill9();
    let file = OpenOptions::new().write(true).open(&journal).expect("the log can be opened");
    file.set_len(kept).expect("the log can be cut");
    cluster.nodes[2].restart();
    (0..3).for_each(|at| cluster.wait_until_reachable(at, &[0, 1, 2]));
    wait::until("the node is rebuilt", 30, || info::number(&cluster, 2, "rebuilding") == 0);
    assert!(info::number(&cluster, 2, "resurrections_refused") > 0, "the cut log held deleted values");
    wait::until("garbage collection resumes", 30, || {
        (0..3).all(|node| info::number(&cluster, node, "stability_round") == 0)
    });
    for node in 0..3 {
        let held: Vec<usize> = (0..KEYS).filter(|key| local(&cluster, node, *key) == 1).collect();
        assert_eq!(held, (KEYS / 2..KEYS).collect::<Vec<_>>(), "node {node}");
    }
}
