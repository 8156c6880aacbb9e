//! Tests nodes whose disks stop responding.

use super::{BAD, RECOVERY_SECONDS, WRITES_PER_PHASE, assert_no_writes_lost, single_node_on, wait_until_writable};
use crate::harness::cluster::{Cluster, VIEW_SECONDS, spread};
use crate::harness::disk::BadDisk;
use crate::harness::http::get;
use crate::harness::info::total;
use crate::harness::ports::free_port;
use crate::harness::resp::Connection;
use crate::harness::still_disk::StillDisk;
use crate::harness::wait;
use crate::storage::crash_recovery::writers;
use crate::storage::transfers::Transfers;
use std::net::SocketAddr;
use std::time::Duration;

const LIBRARY: &str =
    "#!lua name=counters\nredis.register_function('add', function(keys) return redis.call('INCR', keys[1]) end)";

fn wait_for_other_sentinels(sentinel: SocketAddr, count: usize) {
    wait::until(&format!("{count} other Sentinels are in service"), VIEW_SECONDS, || {
        let Ok(mut connection) = Connection::open(sentinel) else { return false };
        let Ok(others) = connection.try_ask(&["SENTINEL", "SENTINELS", "mymaster"]) else { return false };
        !others.is_error()
            && others.items().iter().filter(|other| other.field("flags").text() == "sentinel").count() == count
    });
}

#[test]
fn a_node_with_a_hung_disk_leaves_its_work_to_the_others_and_returns() {
    // The test must not depend on the speed of the machine.
    let mut cluster =
        Cluster::prepared(3, &spread(&[("request-timeout-ms", "5000"), ("suspicion-timeout-ms", "10000")]), None);
    let Some(disk) = StillDisk::mount(&cluster.nodes[BAD].dir, 1024) else { return };
    let [admin, sentinels @ ..] = [(); 4].map(|()| SocketAddr::from(([127, 0, 0, 1], free_port())));
    cluster.nodes[BAD].set("admin-port", &admin.port().to_string());
    (0..3).for_each(|at| cluster.nodes[at].set("sentinel-port", &sentinels[at].port().to_string()));
    cluster.start_and_settle();
    wait_for_other_sentinels(sentinels[0], 2);
    let key = cluster.key_where("counter", |homes| homes[0] == BAD);
    let transfers = Transfers::start(&cluster);

    let mut frozen = disk.freeze();
    cluster.connect(0).done("ACL SETUSER early on nopass");
    wait_until_writable(&cluster, false);
    assert_eq!(get(admin, "/readyz", ""), (503, "the disk has stalled\n".to_owned()));
    wait_for_other_sentinels(sentinels[0], 1);
    let load = writers::start(&cluster);
    cluster.connect(1).done("ACL SETUSER late on nopass");
    cluster.connect(BAD).done("AUTH late any");
    assert!(cluster.connect(BAD).run("ACL DELUSER late").error().contains("nothing changed"));
    assert_eq!(cluster.connect(0).ask(&["FUNCTION", "LOAD", LIBRARY]).text(), "counters");
    for at in 0..3 {
        assert_eq!(cluster.connect(at).done(&format!("INCR {key}")).integer(), 2 * at as i64 + 1);
        assert_eq!(cluster.connect(at).done(&format!("FCALL add 1 {key}")).integer(), 2 * at as i64 + 2);
    }
    load.wait_for(WRITES_PER_PHASE);
    transfers.wait_for_more();

    frozen.wait().expect("the disk thaws");
    wait_until_writable(&cluster, true);
    assert_eq!(get(admin, "/readyz", "").0, 200);
    assert_eq!(cluster.connect(BAD).done(&format!("INCR {key}")).integer(), 7);
    assert_no_writes_lost(&cluster, &load.stop());
    wait_for_other_sentinels(sentinels[0], 2);
    wait::until("the node has saved the library", RECOVERY_SECONDS, || {
        let saved = std::fs::read(cluster.nodes[BAD].dir.join("registers")).expect("the file exists");
        String::from_utf8_lossy(&saved).contains("counters")
    });
    transfers.finish(&cluster);
}

#[test]
fn a_hung_disk_gives_up_its_keys_while_an_unrelated_node_is_down() {
    let mut cluster = Cluster::prepared(5, &[], None);
    let Some(disk) = StillDisk::mount(&cluster.nodes[BAD].dir, 1024) else { return };
    cluster.start_and_settle();
    let key = cluster.key_where("stream", |homes| homes[0] == BAD && !homes.contains(&4));
    let mut clients = [0, 1, 3].map(|at| cluster.connect(at));
    let mut frozen = disk.freeze();
    // The first write is sent before a heartbeat can confirm the failure.
    cluster.nodes[4].kill9();
    [0, 1, 3].into_iter().for_each(|at| cluster.wait_until_reachable(at, &[0, 1, 2, 3]));
    for client in &mut clients {
        client.send_lines(&[&format!("XADD {key} * f v")]);
        // The later writes have to queue behind the first one, instead of joining its group.
        std::thread::sleep(Duration::from_millis(100));
    }
    let replies = clients.map(|mut client| client.receive().expect("the node replies"));
    frozen.wait().expect("the disk thaws");
    assert!(!replies.iter().any(|reply| reply.is_error()), "{replies:?}");
    assert_eq!(cluster.connect(0).done(&format!("XLEN {key}")).integer(), 3);
}

/// Writes while a renewal of the clock lease takes longer than the lease lasts.
fn assert_slowness_causes_no_errors(cluster: &Cluster, disk: &BadDisk) {
    let load = writers::start(cluster);
    load.wait_for(WRITES_PER_PHASE);
    disk.slow(5500);
    std::thread::sleep(Duration::from_secs(5));
    let writable = total(cluster, "disk_writable");
    disk.mend();
    load.wait_for(WRITES_PER_PHASE);
    assert_eq!(load.stop().errors, []);
    assert_eq!(writable, cluster.nodes.len() as i64);
}

#[test]
fn a_single_node_waits_for_its_slow_disk() {
    let Some(disk) = BadDisk::new() else { return };
    assert_slowness_causes_no_errors(&single_node_on(&disk, "everysec"), &disk);
}

#[test]
fn nodes_wait_for_their_disks_if_all_are_slow() {
    let Some(disk) = BadDisk::new() else { return };
    let mut cluster = Cluster::prepared(3, &[("request-timeout-ms", "15000")], None);
    cluster.nodes.iter_mut().for_each(|node| node.environment = disk.environment());
    cluster.start_and_settle();
    assert_slowness_causes_no_errors(&cluster, &disk);
}
