//! Tests nodes that have run alone before they get their seeds.

use crate::harness::cluster::{CHANGE_SECONDS, Cluster, VIEW_SECONDS};
use crate::harness::node::Node;
use crate::harness::wait;

const SETTINGS: [(&str, &str); 1] = [("partitions", "16")];

/// Starts nodes without seeds, and gives them each other as seeds for their next start.
fn apart(count: usize) -> Cluster {
    let mut cluster = Cluster::prepared(count, &[SETTINGS[0], ("seeds", "")], None);
    cluster.nodes.iter_mut().for_each(Node::restart);
    let seeds: Vec<String> = cluster.nodes.iter().map(|node| node.bus.to_string()).collect();
    cluster.nodes.iter_mut().for_each(|node| node.set("seeds", &seeds.join(",")));
    cluster
}

/// The first value, or nil, that the node returns for `key`.
fn first_read(node: &Node) -> String {
    wait::found("the node serves", CHANGE_SECONDS, || {
        let reply = node.try_connect().ok()?.try_ask(&["GET", "key"]).ok()?;
        (!reply.is_error()).then(|| reply.to_string())
    })
}

#[test]
fn empty_nodes_join_the_one_with_data() {
    let mut cluster = apart(3);
    cluster.connect(2).done("SET key kept");
    cluster.connect(0).done("SET flushed 1");
    cluster.connect(0).done("FLUSHALL");
    for at in [2, 0, 1] {
        cluster.nodes[at].sigterm();
        cluster.nodes[at].start();
        assert_eq!(first_read(&cluster.nodes[at]), "\"kept\"", "node {at}");
    }
    cluster.wait_until_stable(&[0, 1, 2]);
    assert_eq!(cluster.connect(0).done("EXISTS key flushed").integer(), 1);
}

#[test]
fn an_empty_node_waits_for_the_first_seed() {
    let mut cluster = apart(2);
    cluster.nodes.iter_mut().for_each(Node::kill9);
    cluster.nodes[1].start();
    wait::until("it has asked", VIEW_SECONDS, || cluster.nodes[1].log().contains("waits for its seeds"));
    assert!(cluster.connect(1).run("SET key early").error().starts_with("LOADING"));
    cluster.nodes[0].restart();
    assert_eq!(first_read(&cluster.nodes[1]), "nil");
    cluster.wait_until_stable(&[0, 1]);
}

#[test]
fn a_node_with_data_stops_when_it_finds_the_cluster_and_deletes_nothing() {
    let mut cluster = Cluster::start(2, &SETTINGS);
    let seeds = cluster.nodes[0].bus.to_string();
    cluster.add("", &SETTINGS).restart();
    cluster.connect(2).done("SET key own");
    cluster.nodes[2].sigterm();
    cluster.nodes[2].set("seeds", &seeds);
    // While its seed is down, it cannot tell that it is not the founder.
    cluster.nodes[0].kill9();
    cluster.nodes[2].restart();
    cluster.nodes[0].restart();
    let node = &mut cluster.nodes[2];
    assert_eq!(node.wait_until_ended().code(), Some(1));
    assert!(node.log().contains("has run alone and holds data"), "{}", node.log_tail());
    node.set("seeds", "");
    node.start();
    assert_eq!(first_read(node), "\"own\"");
    assert_eq!(cluster.info(0, "members"), 2);
}
