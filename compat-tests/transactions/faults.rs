//! Real applications stay exact while nodes are killed, paused and cut off, and while one joins.

use crate::harness::clients::python;
use crate::harness::cluster::Cluster;
use crate::harness::{info, wait};
use std::thread::{scope, sleep};
use std::time::Duration;

/// The duration of a fault. It is long enough for transaction recovery to begin.
const FAULT: Duration = Duration::from_millis(1500);

/// Creates a file when it is dropped, so that the applications also stop after a panic.
struct Stop<'a>(&'a std::path::Path);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        std::fs::write(self.0, "").unwrap();
    }
}

#[test]
fn transfers_locks_rate_limits_and_counters_stay_exact() {
    // With four nodes, a sloppy quorum could be met without a majority.
    let settings = [("sloppy", "no")];
    let Some(mut cluster) = Cluster::prepared_in_namespaces(4, &settings) else { return };
    let newcomer = cluster.nodes.pop().unwrap();
    let first = cluster.nodes[0].bus.to_string();
    cluster.nodes.iter_mut().for_each(|node| node.set("seeds", &first));
    cluster.start_all();
    let (folder, addresses) = (tempfile::tempdir().unwrap(), cluster.nodes.iter().map(|node| node.address.to_string()));
    let stop = folder.path().join("stop");
    let arguments: Vec<String> = [stop.display().to_string()].into_iter().chain(addresses).collect();
    scope(|scope| {
        let _stop = Stop(&stop);
        scope.spawn(|| python("exact.py", &arguments.iter().map(String::as_str).collect::<Vec<_>>()));
        wait::until("the applications have started", 60, || cluster.connect(0).done("EXISTS started").integer() == 1);
        let progress = |cluster: &Cluster| {
            let before = info::total(cluster, "transactions");
            wait::until("transactions commit", 60, || info::total(cluster, "transactions") > before + 400);
        };
        let faults = |cluster: &mut Cluster, [killed, paused, cut]: [usize; 3]| {
            progress(cluster);
            cluster.nodes[killed].kill9();
            sleep(FAULT);
            cluster.nodes[killed].restart();
            progress(cluster);
            cluster.nodes[paused].freeze();
            sleep(FAULT);
            cluster.nodes[paused].thaw();
            progress(cluster);
            let others: Vec<usize> = (0..cluster.nodes.len()).filter(|node| *node != cut).collect();
            cluster.network.as_ref().unwrap().cut(&[cut], &others);
            sleep(FAULT);
            cluster.network.as_ref().unwrap().heal(&[cut], &others);
        };
        faults(&mut cluster, [0, 1, 2]);
        cluster.nodes.push(newcomer);
        cluster.nodes[3].restart();
        faults(&mut cluster, [1, 2, 0]);
        cluster.wait_until_stable(&[0, 1, 2, 3]);
        (0..4).for_each(|node| cluster.wait_until_reachable(node, &[0, 1, 2, 3]));
        progress(&cluster);
    });
    wait::until("all locks are released", 30, || info::total(&cluster, "transaction_groups_open") == 0);
    assert_eq!(info::total(&cluster, "transactions_unisolated"), 0);
}
