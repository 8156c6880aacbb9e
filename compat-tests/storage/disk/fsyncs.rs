//! Tests which clients wait for an fsync.

use crate::harness::cluster::Cluster;
use crate::harness::disk::BadDisk;
use crate::harness::permits::alone;
use std::time::{Duration, Instant};

/// So long that the rest of a command hardly counts, even on a busy machine.
const FSYNC: Duration = Duration::from_millis(400);

#[test]
fn under_everysec_an_mset_across_nodes_waits_for_two_fsyncs_and_delays_no_other_write() {
    let _alone = alone();
    let Some(disk) = BadDisk::new() else { return };
    let mut cluster = Cluster::prepared(4, &[("appendfsync", "everysec"), ("request-timeout-ms", "5000")], None);
    cluster.nodes.iter_mut().for_each(|node| node.environment = disk.environment());
    cluster.start_and_settle();
    let [one, other] = [2, 3].map(|absent| cluster.key_where("spread", |homes| !homes.contains(&absent)));
    let (mut spread, mut plain) = (cluster.connect(0), cluster.connect(1));
    disk.slow(FSYNC.as_millis() as u64);
    let msets = std::thread::spawn(move || {
        [(); 6].map(|()| {
            let started = Instant::now();
            spread.done(&format!("MSET {one} x {other} x"));
            started.elapsed()
        })
    });
    let mut stalled = Duration::ZERO;
    while !msets.is_finished() {
        let started = Instant::now();
        plain.done("SET plain x");
        stalled += Some(started.elapsed()).filter(|took| *took > FSYNC / 2).unwrap_or_default();
        std::thread::sleep(Duration::from_millis(10));
    }
    disk.mend();
    let msets = msets.join().expect("every MSET succeeds");
    assert!(stalled < msets.iter().sum::<Duration>() / 3, "SETs stalled for {stalled:?} during {msets:?}");
    // Only the later ones compete with the last fsync of their predecessor.
    let fastest = msets[1..].iter().min().expect("there are several");
    assert!((FSYNC * 2..FSYNC * 29 / 10).contains(fastest), "{msets:?}");
}
