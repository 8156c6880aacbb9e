//! Tests a node whose disk fills up, fails or is slow. Writes continue on the other nodes and reads continue on all
//! nodes. When the disk recovers, the node recovers without operator action.

mod fsyncs;
mod hung;
mod power;
mod set_aside;
mod start_errors;

use crate::harness::cluster::Cluster;
use crate::harness::disk::{BadDisk, Gone, SmallDisk};
use crate::harness::info::number as info;
use crate::harness::permits::alone;
use crate::harness::resp::Value;
use crate::harness::still_disk::StillDisk;
use crate::harness::wait;
use crate::storage::crash_recovery::writers::{self, Observations};
use crate::storage::transfers::Transfers;
use std::time::{Duration, Instant};

/// The node with the bad disk.
const BAD: usize = 2;
/// Acknowledged writes each test waits for before, while and after the disk is bad.
const WRITES_PER_PHASE: usize = 400;
/// How soon a node must notice a disk problem.
const NOTICED_SECONDS: u64 = 10;
/// How soon a node must accept writes and catch up after its disk recovers.
const RECOVERY_SECONDS: u64 = 20;
/// The size of the small disk.
const DISK_MEBIBYTES: u64 = 96;

fn wait_until_writable(cluster: &Cluster, writable: bool) {
    let what = format!("the node with the bad disk takes writes: {writable}");
    // In a single-node cluster, the only node has the bad disk.
    let bad = BAD.min(cluster.nodes.len() - 1);
    wait::until(&what, if writable { RECOVERY_SECONDS } else { NOTICED_SECONDS }, || {
        info(cluster, bad, "disk_writable") == i64::from(writable)
    });
}

/// Returns up to ten of the keys that are missing from the bad node's own store.
fn not_on_own_disk(cluster: &Cluster, keys: &[String]) -> Vec<String> {
    let mut connection = cluster.connect(BAD);
    let mut missing = Vec::new();
    for keys in keys.chunks(200) {
        keys.iter().for_each(|key| connection.send(&["DYN.GET", key, "LOCAL"]).expect("the request is sent"));
        for key in keys {
            let reply = connection.receive().expect("the node replies");
            let held = reply.items().get(1).is_some_and(|held| held.items() == [Value::Bulk(key.clone().into_bytes())]);
            if !held && missing.len() < 10 {
                missing.push(format!("{key}: {reply}"));
            }
        }
    }
    missing
}

/// Asserts that no client saw an error, and that every acknowledged write is readable through every node and eventually
/// reaches the bad node's own store.
fn assert_no_writes_lost(cluster: &Cluster, results: &Observations) {
    assert_eq!(results.errors_of(&[0, 1, 2]), [""; 0], "clients saw errors");
    wait::until("the node has all that was acknowledged on its own disk", RECOVERY_SECONDS, || {
        not_on_own_disk(cluster, &results.acknowledged).is_empty()
    });
    for at in 0..3 {
        assert_eq!(results.missing_at(cluster, at), [""; 0], "node {at}");
    }
}

/// Starts three nodes, one of them on a small disk. Returns `None` if the disk cannot be mounted.
fn on_a_small_disk(floor: &str) -> Option<(Cluster, SmallDisk)> {
    let mut cluster = Cluster::prepared(3, &[], None);
    let disk = SmallDisk::mount(&cluster.nodes[BAD].dir, DISK_MEBIBYTES)?;
    cluster.nodes[BAD].set("free-space-min-bytes", floor);
    cluster.start_all();
    Some((cluster, disk))
}

/// One of three nodes falls below its minimum free space. Clients of all three keep reading and writing without errors.
/// Once space is available, the node accepts writes again and catches up.
#[test]
fn other_nodes_take_the_writes_while_one_is_low_on_disk_space() {
    let Some((cluster, disk)) = on_a_small_disk("24mb") else { return };
    assert!(info(&cluster, BAD, "disk_free_bytes") <= (DISK_MEBIBYTES as i64) << 20);
    let transfers = Transfers::start(&cluster);
    let load = writers::start(&cluster);
    load.wait_for(WRITES_PER_PHASE);
    disk.fill_up_to(20 << 20);
    wait_until_writable(&cluster, false);
    transfers.wait_for_more();
    // Let the writes that were already in flight reach the disk.
    load.wait_for(WRITES_PER_PHASE);
    let keys = cluster.connect(BAD).done("INFO keyspace").text();
    load.wait_for(WRITES_PER_PHASE);
    let mut connection = cluster.connect(BAD);
    assert_eq!(connection.run("SET through-the-full-one v").to_string(), "+OK");
    assert_eq!(connection.run("GET through-the-full-one").text(), "v");
    assert_eq!(connection.run("SET through-the-full-one w XX EX 1000").to_string(), "+OK");
    assert_eq!(connection.run("PERSIST through-the-full-one").integer(), 1);
    assert_eq!(connection.run("DEL through-the-full-one").integer(), 1);
    assert_eq!(cluster.connect(BAD).done("INFO keyspace").text(), keys, "nothing was stored there meanwhile");
    disk.clear();
    wait_until_writable(&cluster, true);
    load.wait_for(WRITES_PER_PHASE);
    let results = load.stop();
    assert_no_writes_lost(&cluster, &results);
    assert_eq!(info(&cluster, BAD, "disk_recoveries"), 0, "the engine never failed");
    transfers.finish(&cluster);
}

/// The error tells the operator what is wrong. The write changes nothing, and reads continue.
#[test]
fn a_single_node_reports_a_full_disk() {
    let mut cluster = Cluster::prepared(1, &[], None);
    let Some(disk) = SmallDisk::mount(&cluster.nodes[0].dir, DISK_MEBIBYTES) else { return };
    cluster.nodes[0].set("free-space-min-bytes", "24mb");
    cluster.start_all();
    let mut connection = cluster.connect(0);
    assert_eq!(connection.run("SET k before").to_string(), "+OK");
    disk.fill_up_to(20 << 20);
    wait::until("it takes no writes", NOTICED_SECONDS, || info(&cluster, 0, "disk_writable") == 0);
    let refused = connection.run("SET k after").to_string();
    assert!(refused.starts_with("-MISCONF ") && refused.contains("nothing was changed"), "{refused}");
    assert!(refused.contains("the disk is full: less than 25165824 bytes are free"), "{refused}");
    assert_eq!(connection.run("GET k").text(), "before");
    assert!(cluster.connect(0).done("INFO persistence").text().contains("aof_last_write_status:err"));
    assert_eq!(connection.run("CONFIG SET free-space-min-bytes 0").to_string(), "+OK");
    wait::until("writes are accepted again", NOTICED_SECONDS, || connection.run("SET k after").to_string() == "+OK");
}

/// The disk suddenly fills up completely, so the engine fails during a commit. Clients see no errors. Once space is
/// available, the same process reopens the engine and still has every acknowledged write.
#[test]
fn a_node_recovers_from_a_completely_full_disk() {
    let Some((cluster, disk)) = on_a_small_disk("0") else { return };
    let pid = cluster.nodes[BAD].pid();
    let transfers = Transfers::start(&cluster);
    let load = writers::start(&cluster);
    load.wait_for(WRITES_PER_PHASE);
    disk.fill_up_to(0);
    wait_until_writable(&cluster, false);
    transfers.wait_for_more();
    load.wait_for(WRITES_PER_PHASE);
    assert_eq!(cluster.connect(BAD).run("SET through-the-full-one v").to_string(), "+OK");
    assert_eq!(cluster.connect(BAD).run("GET through-the-full-one").text(), "v");
    disk.clear();
    wait_until_writable(&cluster, true);
    load.wait_for(WRITES_PER_PHASE);
    let results = load.stop();
    assert_no_writes_lost(&cluster, &results);
    assert!(info(&cluster, BAD, "disk_recoveries") >= 1);
    assert_eq!(cluster.nodes[BAD].pid(), pid);
    let log = std::fs::read_to_string(&cluster.nodes[BAD].log).expect("a log");
    assert!(!log.contains("engine lost writes"), "{log}");
    transfers.finish(&cluster);
}

/// Starts a single node on a disk that can be made to fail later.
fn single_node_on(disk: &BadDisk, appendfsync: &str) -> Cluster {
    // The small cache causes early memtable flushes.
    let mut cluster = Cluster::prepared(1, &[("appendfsync", appendfsync), ("cache-bytes", "64mb")], None);
    cluster.nodes[0].environment = disk.environment();
    cluster.start_all();
    cluster
}

/// Kills a node, discards the data that a real disk would have lost, and restarts it. Returns the bytes discarded.
fn crash(cluster: &mut Cluster, at: usize, disk: &BadDisk, gone: Gone) -> u64 {
    cluster.nodes[at].kill9();
    let lost = disk.lose(&cluster.nodes[at].dir, gone);
    cluster.nodes[at].restart();
    lost
}

#[test]
fn a_write_survives_a_power_failure_after_waitaof() {
    let Some(disk) = BadDisk::new() else { return };
    let mut cluster = single_node_on(&disk, "no");
    let mut connection = cluster.connect(0);
    connection.done("SET key kept");
    assert_eq!(connection.done("WAITAOF 1 0 0").to_string(), "[:1, :0]");
    crash(&mut cluster, 0, &disk, Gone::Unsynced);
    assert_eq!(cluster.connect(0).run("GET key").text(), "kept");
}

/// Later fsyncs do not persist the data of a failed one. The node must rewrite that data before it accepts writes
/// again, so that neither a crash nor a power failure loses a write that it reported as durable.
#[test]
fn data_dropped_by_a_failed_fsync_is_rewritten() {
    for appendfsync in ["everysec", "always"] {
        let Some(disk) = BadDisk::new() else { return };
        let mut cluster = single_node_on(&disk, appendfsync);
        let load = writers::start(&cluster);
        load.wait_for(WRITES_PER_PHASE);
        cluster.connect(0).ask(&["SET", "large", &"x".repeat(3 << 20)]);
        disk.fail();
        wait_until_writable(&cluster, false);
        disk.mend();
        wait_until_writable(&cluster, true);
        load.wait_for(WRITES_PER_PHASE);
        let results = load.stop();
        wait::until("all writes are reported as durable", NOTICED_SECONDS, || {
            cluster.connect(0).done("INFO persistence").text().contains("aof_pending_bio_fsync:0")
        });
        for gone in [Gone::Forgotten, Gone::Unsynced] {
            crash(&mut cluster, 0, &disk, gone);
            assert_eq!(results.missing_at(&cluster, 0), [""; 0], "{appendfsync}, {gone:?}");
            assert_eq!(cluster.connect(0).run("GET large").text().len(), 3 << 20, "{appendfsync}, {gone:?}");
            assert_eq!(info(&cluster, 0, "disk_losses"), 0, "{appendfsync}, {gone:?}");
        }
    }
}

#[test]
fn a_disk_failure_during_a_flush_loses_no_data() {
    let Some(disk) = BadDisk::new() else { return };
    let mut cluster = single_node_on(&disk, "no");
    let mut connection = cluster.connect(0);
    let value = "x".repeat(500 << 10);
    let mut set = |at: usize| connection.ask(&["SET", &format!("bulk:{at}"), &value]).to_string() == "+OK";
    assert!((0..10).all(&mut set), "writes succeed before the disk fails");
    disk.fail();
    let taken = (10..2000).take_while(|at| set(*at)).count() + 10;
    assert!(taken < 1000, "no flush was attempted");
    disk.mend();
    wait_until_writable(&cluster, true);
    crash(&mut cluster, 0, &disk, Gone::Forgotten);
    let mut connection = cluster.connect(0);
    let missing = (0..taken)
        .filter(|at| connection.ask(&["GETRANGE", &format!("bulk:{at}"), "0", "-1"]).text().len() != 500 << 10);
    assert_eq!(missing.collect::<Vec<_>>(), [0; 0], "of {taken}");
    assert_eq!(info(&cluster, 0, "disk_losses"), 0);
}

/// A node that dies before its disk recovers may lose writes. After the restart it reports the loss and continues.
#[test]
fn a_node_killed_while_fsyncs_fail_reports_its_lost_writes() {
    for appendfsync in ["everysec", "always"] {
        let Some(disk) = BadDisk::new() else { return };
        let mut cluster = single_node_on(&disk, appendfsync);
        let load = writers::start(&cluster);
        load.wait_for(WRITES_PER_PHASE);
        disk.fail();
        wait_until_writable(&cluster, false);
        let results = load.stop();
        disk.mend();
        assert!(crash(&mut cluster, 0, &disk, Gone::Forgotten) > 0);
        // The node refuses reads until the loss is accepted.
        wait::until("the loss is accepted", RECOVERY_SECONDS, || {
            cluster.connect(0).done("DYN.ACCEPTLOSS");
            info(&cluster, 0, "rebuilding") == 0
        });
        let missing = results.missing_at(&cluster, 0);
        assert!(missing.is_empty() || appendfsync == "everysec", "durable writes were lost: {missing:?}");
        assert!(missing.is_empty() || info(&cluster, 0, "disk_losses") == 1, "unreported loss of {missing:?}");
        // New writes must not follow the gap in the log, where the next replay would miss them.
        assert_eq!(cluster.connect(0).run("SET after v").to_string(), "+OK");
        crash(&mut cluster, 0, &disk, Gone::Forgotten);
        assert_eq!(cluster.connect(0).run("GET after").text(), "v");
        assert_eq!(info(&cluster, 0, "disk_losses"), 0, "the loss is reported only once");
    }
}

/// A node recovers from temporary fsync failures as it does from a full disk. A later kill loses no data.
#[test]
fn a_node_recovers_from_failed_fsyncs() {
    let Some(disk) = BadDisk::new() else { return };
    let mut cluster = Cluster::prepared(3, &[], None);
    cluster.nodes[BAD].environment = disk.environment();
    cluster.start_all();
    let transfers = Transfers::start(&cluster);
    let load = writers::start(&cluster);
    load.wait_for(WRITES_PER_PHASE);
    disk.fail();
    wait_until_writable(&cluster, false);
    transfers.wait_for_more();
    load.wait_for(WRITES_PER_PHASE);
    disk.mend();
    wait_until_writable(&cluster, true);
    load.wait_for(WRITES_PER_PHASE);
    let results = load.stop();
    assert_no_writes_lost(&cluster, &results);
    assert!(info(&cluster, BAD, "disk_recoveries") >= 1);
    disk.fail();
    cluster.connect(BAD).done("SET noticed v");
    wait_until_writable(&cluster, false);
    disk.mend();
    crash(&mut cluster, BAD, &disk, Gone::Forgotten);
    (0..3).for_each(|at| cluster.wait_until_reachable(at, &[0, 1, 2]));
    assert_no_writes_lost(&cluster, &results);
    transfers.finish(&cluster);
}

/// Each fsync of one node takes a second: clients of all three nodes, that one included, hardly notice.
#[test]
fn slow_fsyncs_of_one_node_delay_no_client_under_everysec() {
    let _alone = alone();
    let Some(disk) = BadDisk::new() else { return };
    let mut cluster = Cluster::prepared(3, &[("appendfsync", "everysec")], None);
    cluster.nodes[BAD].environment = disk.environment();
    cluster.start_all();
    disk.slow(1000);
    wait::until("fsyncs are slow", NOTICED_SECONDS, || {
        cluster.connect(BAD).done("SET warm v");
        info(&cluster, BAD, "fsync_last_us") >= 1_000_000
    });
    let mut slowest = Vec::new();
    for at in 0..3 {
        let mut connection = cluster.connect(at);
        let mut took: Vec<Duration> = Vec::new();
        let begun = Instant::now();
        while begun.elapsed() < Duration::from_secs(3) {
            let (key, begun) = (format!("slow:{at}:{}", took.len() % 50), Instant::now());
            assert_eq!(connection.ask(&["SET", &key, &key]).to_string(), "+OK");
            assert_eq!(connection.ask(&["GET", &key]).text(), key);
            // Unlike the others, this write needs the slow node.
            connection.done(&format!("DYN.SET all:{at}:{} v W 3", took.len()));
            took.push(begun.elapsed());
        }
        took.sort_unstable();
        slowest.push((at, took[took.len() * 99 / 100], took[took.len() - 1]));
    }
    disk.mend();
    let slow =
        slowest.iter().filter(|(_, p99, most)| *p99 > Duration::from_millis(100) || *most > Duration::from_millis(700));
    assert_eq!(slow.count(), 0, "two writes and a read, 99th percentile and slowest, by node: {slowest:?}");
}

/// One node's disk blocks all writes. Its clients keep reading and writing, and a write that requires this replica
/// (W=3) fails long before the disk resumes.
#[test]
fn a_frozen_disk_blocks_no_client() {
    let mut cluster = Cluster::prepared(3, &[], None);
    let Some(disk) = StillDisk::mount(&cluster.nodes[BAD].dir, 1024) else { return };
    cluster.start_and_settle();
    let mut connections = [cluster.connect(BAD), cluster.connect(BAD)];
    let mut insisting = cluster.connect(BAD);
    let mut frozen = disk.stand_still(10.0);
    let insisted = std::thread::spawn(move || insisting.ask(&["DYN.SET", "all", "v", "W", "3"]).to_string());
    for at in 0..200 {
        let key = format!("still:{at}");
        assert_eq!(connections[at % 2].ask(&["SET", &key, &key]).to_string(), "+OK");
        assert_eq!(connections[(at + 1) % 2].ask(&["GET", &key]).text(), key);
    }
    let over = frozen.try_wait().expect("the child's status can be read");
    assert!(over.is_none(), "clients waited until the disk resumed");
    let results = insisted.join().expect("the W=3 write gets a reply");
    assert!(results.contains("NOQUORUM 2 of 3"), "{results}");
    assert!(frozen.try_wait().expect("the child's status can be read").is_none(), "the W=3 write waited for the disk");
    frozen.wait().expect("it ends by itself");
    wait::until("the node has everything on its own disk", RECOVERY_SECONDS, || {
        let keys: Vec<String> = (0..200).map(|at| format!("still:{at}")).collect();
        not_on_own_disk(&cluster, &keys).is_empty()
    });
}

#[test]
fn keys_can_be_counted_on_a_disk_without_a_free_byte() {
    let mut cluster = Cluster::prepared(1, &[("appendfsync", "no"), ("free-space-min-bytes", "0")], None);
    let Some(disk) = SmallDisk::mount(&cluster.nodes[0].dir, DISK_MEBIBYTES) else { return };
    cluster.start_all();
    let (mut client, value) = (cluster.connect(0), "x".repeat(10_000));
    client.done("SET {tag} value");
    disk.fill_up_to(0);
    let stored =
        1 + (0..).take_while(|key| !client.run(&format!("SET {{tag}}{key} {value}")).is_error()).count() as i64;
    // From now on, even an empty commit needs an fsync, and fails.
    client.done("CONFIG SET appendfsync always");
    assert_eq!(client.done("DBSIZE").integer(), stored);
    let slot = client.done("CLUSTER KEYSLOT tag").integer();
    assert_eq!(client.done(&format!("CLUSTER COUNTKEYSINSLOT {slot}")).integer(), stored);
}
