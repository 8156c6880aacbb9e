//! `ERR` always means that nothing changed. A command that fails after it has changed something answers `NOQUORUM`.

use crate::harness::cluster::Cluster;
use crate::harness::wait;

#[test]
fn a_policy_that_one_node_cannot_save_is_in_doubt() {
    let cluster = Cluster::start(2, &[]);
    let sloppy = || cluster.connect(0).run("DYN.DATABASE 1").field("sloppy").text();
    cluster.nodes[0].unable_to_save_members(|| {
        let reply = cluster.connect(0).run("DYN.DATABASE 1 SLOPPY no");
        assert!(reply.error().starts_with("ERR "), "{reply}");
        assert_eq!(sloppy(), "yes");
    });
    cluster.nodes[1].unable_to_save_members(|| {
        let reply = cluster.connect(0).run("DYN.DATABASE 1 SLOPPY no");
        assert_eq!(sloppy(), "no");
        assert!(reply.error().starts_with("NOQUORUM "), "{reply}");
    });
}

#[test]
fn config_set_says_what_it_changed_before_it_failed() {
    let cluster = Cluster::single(&[]);
    // No file can be renamed over a directory, so the keyspace events cannot be saved.
    let registers = cluster.nodes[0].dir.join("registers");
    drop(std::fs::remove_file(&registers));
    std::fs::create_dir(&registers).expect("a directory can be made");
    let mut connection = cluster.connect(0);
    let reply = connection.run("CONFIG SET notify-keyspace-events KEA");
    assert!(reply.error().starts_with("ERR CONFIG SET failed"), "{reply}");
    let reply = connection.run("CONFIG SET notify-keyspace-events KEA cluster-announce-hostname new.example");
    assert!(reply.error().starts_with("NOQUORUM CONFIG SET changed the announced address"), "{reply}");
    let reply = connection.run("CONFIG SET notify-keyspace-events KEA zone attic");
    assert!(reply.error().starts_with("NOQUORUM CONFIG SET changed the zone or weight"), "{reply}");
    wait::until("the zone has changed", 20, || {
        connection.run("DYN.MEMBERS").items()[0].field("zone").text() == "attic"
    });
}

#[test]
fn cluster_meet_is_in_doubt_once_one_node_has_admitted_the_other() {
    let mut cluster = Cluster::single(&[]);
    let other = cluster.add("", &[]);
    let meet = format!("CLUSTER MEET 127.0.0.1 {} {}", other.address.port(), other.bus.port());
    let reply = cluster.connect(0).run(&meet);
    assert!(reply.error().starts_with("ERR "), "the other node does not run yet: {reply}");
    cluster.nodes[1].restart();
    cluster.nodes[1].unable_to_save_members(|| {
        let reply = cluster.connect(0).run(&meet);
        assert_eq!(cluster.connect(0).run("DYN.MEMBERS").items().len(), 2, "{reply}");
        assert!(reply.error().starts_with("NOQUORUM "), "{reply}");
    });
}
