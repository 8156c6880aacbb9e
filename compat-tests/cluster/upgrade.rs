//! Tests when an upgrade is confirmed. `compat-tests/upgrade` tests the way back with the previous release's server.

use crate::harness::cluster::{Cluster, VIEW_SECONDS};
use crate::harness::{info, wait};

const POSTPONED: [(&str, &str); 1] = [("auto-confirm-upgrade", "no")];

/// The format in the header of each node's file `identity`.
fn formats(cluster: &Cluster) -> Vec<u8> {
    cluster.nodes.iter().map(|node| std::fs::read(node.dir.join("identity")).unwrap()[9]).collect()
}

#[test]
fn a_single_node_raises_its_format_unless_that_is_postponed() {
    assert_eq!(formats(&Cluster::single(&[])), [9]);
    let mut cluster = Cluster::single(&POSTPONED);
    assert_eq!((formats(&cluster), cluster.info(0, "upgrade_confirmed")), (vec![8], 0));
    cluster.connect(0).done("CONFIG SET auto-confirm-upgrade yes");
    wait::until("the upgrade is confirmed", VIEW_SECONDS, || cluster.info(0, "upgrade_confirmed") == 1);
    cluster.nodes[0].kill9();
    cluster.nodes[0].restart();
    assert_eq!((formats(&cluster), cluster.info(0, "upgrade_confirmed")), (vec![9], 1));
}

#[test]
fn one_node_postpones_the_confirmation_and_the_command_needs_all_nodes() {
    let mut cluster = Cluster::start(3, &POSTPONED);
    let mut operator = cluster.connect(0);
    operator.done("CONFIG SET auto-confirm-upgrade yes loglevel verbose");
    wait::until("the first node has asked the others", VIEW_SECONDS, || {
        cluster.nodes[0].log().contains("has auto-confirm-upgrade no")
    });
    cluster.nodes[2].kill9();
    let refusal = operator.run("DYN.CONFIRMUPGRADE");
    assert!(refusal.error().starts_with("ERR nothing was confirmed: the node at "), "{refusal}");
    cluster.nodes[2].restart();
    cluster.wait_until_reachable(0, &[0, 1, 2]);
    assert_eq!((formats(&cluster), info::total(&cluster, "upgrade_confirmed")), (vec![8; 3], 0));

    // A directory in the place of the temporary file keeps one node from raising its format.
    let obstacle = cluster.nodes[1].dir.join(".identity.tmp");
    std::fs::create_dir(&obstacle).unwrap();
    let unfinished = operator.run("DYN.CONFIRMUPGRADE");
    assert!(unfinished.error().starts_with("NOQUORUM "), "{unfinished}");
    assert_eq!(info::total(&cluster, "upgrade_confirmed"), 0);
    std::fs::remove_dir(&obstacle).unwrap();
    wait::until("the nodes finish the confirmation", VIEW_SECONDS, || info::total(&cluster, "upgrade_confirmed") == 3);
    assert_eq!(formats(&cluster), [9; 3]);
    operator.done("DYN.CONFIRMUPGRADE");
}
