//! A store that was set aside can be put back, by the steps in docs/recovery.md.

use crate::harness::cluster::{Cluster, VIEW_SECONDS};
use crate::harness::{info, wait};
use crate::storage::transfers::Transfers;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Instant;

const KEYS: usize = 50;
const MANIFEST: &str = "sstables/manifest";

#[test]
fn a_store_that_was_set_aside_can_be_put_back_after_the_cluster_ran_without_it() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.set_policy(0, 0, "W 3");
    let mut connection = cluster.connect(0);
    (0..KEYS).for_each(|number| drop(connection.done(&format!("SET old:{number} {number}"))));
    cluster.set_policy(0, 0, "W 2");
    let transfers = Transfers::start(&cluster);
    stop_all(&mut cluster);
    let manifest = fs::read(cluster.nodes[0].dir.join("objects").join(MANIFEST)).unwrap();
    for node in &cluster.nodes {
        fs::write(node.dir.join("objects").join(MANIFEST), "rubbish").unwrap();
    }

    start_and_accept_the_loss(&mut cluster);
    assert_eq!(cluster.connect(0).done("DBSIZE").integer(), 0);
    cluster.connect(0).done("SET new 1");
    transfers.wait_for_more();
    // Once the old keys are causally stable, a node that has lost no data treats a missing old key as deleted.
    let written = Instant::now();
    wait::until("the old keys are causally stable", VIEW_SECONDS, || {
        let elapsed = written.elapsed().as_millis() as i64;
        (0..3).all(|at| (0..elapsed).contains(&info::number(&cluster, at, "cluster_watermark_lag_ms")))
    });
    stop_all(&mut cluster);

    // Only node 0 gets its old store back, so the other two hold the only copies of the new key.
    let dir = &cluster.nodes[0].dir;
    let aside = set_aside_in(dir);
    fs::write(aside.join(MANIFEST), manifest).unwrap();
    fs::rename(dir.join("objects"), dir.join("objects.replaced")).unwrap();
    fs::rename(aside, dir.join("objects")).unwrap();
    cluster.nodes.iter().for_each(|node| fs::remove_file(node.dir.join("mark")).unwrap());

    start_and_accept_the_loss(&mut cluster);
    let keys = (0..KEYS).map(|number| (format!("old:{number}"), number)).chain([("new".to_owned(), 1)]);
    for (key, value) in keys {
        for at in 0..3 {
            let local = cluster.connect(at).done(&format!("DYN.GET {key} LOCAL"));
            let values: Vec<String> = local.items()[1].items().iter().map(|value| value.text()).collect();
            assert_eq!(values, [value.to_string()], "{key} on node {at}");
        }
    }
    assert_eq!(cluster.connect(1).done("DBSIZE").integer(), KEYS as i64 + 1);
    transfers.finish_after_loss(&cluster);
}

fn stop_all(cluster: &mut Cluster) {
    cluster.nodes.iter().for_each(|node| node.request_stop());
    cluster.nodes.iter_mut().for_each(|node| assert!(node.stopped().success()));
}

fn start_and_accept_the_loss(cluster: &mut Cluster) {
    cluster.start_all();
    wait::until("the loss is reported", VIEW_SECONDS, || info::number(cluster, 0, "lost_slots") > 0);
    wait::until("every node has rebuilt", VIEW_SECONDS, || {
        cluster.connect(0).run("DYN.ACCEPTLOSS");
        info::total(cluster, "rebuilding") == 0 && info::total(cluster, "lost_slots") == 0
    });
}

fn set_aside_in(dir: &Path) -> PathBuf {
    let mut entries = fs::read_dir(dir).unwrap().map(Result::unwrap);
    let found = entries.find(|entry| entry.file_name().to_string_lossy().starts_with("objects.corrupt-"));
    found.expect("the store was set aside").path()
}
