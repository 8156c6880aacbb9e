//! Tests `/readyz`, and how a node without `sentinel-port` behaves while it cannot reach a quorum.

use crate::harness::cluster::{CHANGE_SECONDS, Cluster, VIEW_SECONDS};
use crate::harness::http::get;
use crate::harness::ports::free_port;
use crate::harness::{info, wait};
use std::io::ErrorKind;
use std::net::SocketAddr;

#[test]
fn a_node_without_a_quorum_is_not_ready_and_keeps_its_blocked_clients_waiting() {
    let mut cluster = Cluster::prepared_linked(5, &[]);
    let admin = admin_of(&mut cluster, 0);
    cluster.start_and_settle();
    cluster.links().set_round_trip(&[0], &[1, 2, 3, 4], 20);
    let mut client = cluster.connect(0);
    client.done("XGROUP CREATE stream group $ MKSTREAM");
    let slots = client.done("CLUSTER SLOTS");

    cluster.links().cut(&[0, 1], &[2, 3, 4]);
    cluster.wait_until_reachable(0, &[0, 1]);
    assert_eq!(get(admin, "/readyz", "").0, 503, "two nodes are no majority for most keys");
    cluster.links().cut(&[0], &[1]);
    cluster.wait_until_reachable(0, &[0]);
    let mut worker = cluster.connect(0);
    worker.send(&["BLPOP", "jobs", "0"]).unwrap();
    let unready = (503, "the node cannot reach a quorum\n".to_owned());
    wait::until("the node is not ready", VIEW_SECONDS, || get(admin, "/readyz", "") == unready);
    assert_eq!(get(admin, "/healthz", "").0, 200);
    assert!(client.done("CLUSTER INFO").text().starts_with("cluster_state:fail"));
    for request in [
        "BRPOP list 0.2",
        "BLMOVE list other LEFT LEFT 0.2",
        "BZPOPMIN sorted 0.2",
        "XREAD BLOCK 200 STREAMS stream $",
        "XREADGROUP GROUP group me BLOCK 200 STREAMS stream >",
        "BLMPOP 2 1 list LEFT",
    ] {
        // Nil would claim that the key is empty.
        let mut waiter = cluster.connect(0);
        waiter.send(&Vec::from_iter(request.split(' '))).unwrap();
        assert_eq!(waiter.receive().unwrap_err().kind(), ErrorKind::UnexpectedEof, "{request}");
    }
    assert_eq!(client.done("CLUSTER SLOTS"), slots);

    cluster.links().heal(&[0, 1], &[0, 1, 2, 3, 4]);
    cluster.start_all();
    wait::until("the node is ready", VIEW_SECONDS, || get(admin, "/readyz", "").0 == 200);
    wait::until("a job is added", VIEW_SECONDS, || !cluster.connect(2).run("RPUSH jobs job").is_error());
    assert_eq!(worker.receive().unwrap().to_string(), r#"["jobs", "job"]"#);
}

/// Gives a node an admin port.
fn admin_of(cluster: &mut Cluster, at: usize) -> SocketAddr {
    let admin = SocketAddr::from(([127, 0, 0, 1], free_port()));
    cluster.nodes[at].set("admin-port", &admin.port().to_string());
    admin
}

fn wipe(cluster: &mut Cluster, at: usize) {
    cluster.nodes[at].kill9();
    std::fs::remove_dir_all(cluster.nodes[at].dir.join("objects")).expect("the store can be removed");
}

fn wait_for_reason(admin: SocketAddr, reason: &str) {
    wait::until(reason, VIEW_SECONDS, || matches!(get(admin, "/readyz", ""), (503, body) if body.contains(reason)));
}

/// Node 5 is in the same zone as node 2, so the two share no partition.
#[test]
fn a_node_that_has_lost_data_is_ready_once_the_next_node_may_be_stopped() {
    let mut cluster = Cluster::prepared(6, &[("partitions", "32")], None);
    (0..6).for_each(|at| cluster.nodes[at].set("zone", &format!("zone-{}", at % 3)));
    let admin = admin_of(&mut cluster, 2);
    cluster.start_and_settle();
    let key = cluster.key_where("lock", |homes| homes.contains(&1) && homes.contains(&2));
    cluster.connect(0).done(&format!("SET {key} first"));
    cluster.nodes[5].kill9();
    cluster.nodes[1].sigterm();
    wipe(&mut cluster, 2);
    cluster.nodes[2].restart();
    wait_for_reason(admin, "the node is rebuilding lost data");
    assert_eq!(info::number(&cluster, 2, "transactions_abstaining"), 1);

    cluster.nodes[1].restart();
    wait::until("the node is ready", VIEW_SECONDS, || get(admin, "/readyz", "").0 == 200);
    assert_eq!(info::number(&cluster, 2, "transactions_abstaining"), 0);
    cluster.nodes[1].sigterm();
    assert_eq!(cluster.connect(0).run(&format!("SET {key} second XX GET")).to_string(), "\"first\"");
}

#[test]
fn a_node_that_awaits_an_operator_is_alive_and_is_ready_only_if_it_is_alone() {
    for count in [1, 2] {
        let mut cluster = Cluster::prepared(count, &[("partitions", "32")], None);
        let admin = admin_of(&mut cluster, 0);
        cluster.start_and_settle();
        cluster.connect(0).done("SET key value");
        (0..count).for_each(|at| wipe(&mut cluster, at));
        cluster.start_all();
        wait::until("the loss is reported", VIEW_SECONDS, || info::number(&cluster, 0, "lost_slots") > 0);
        if count == 1 {
            assert_eq!(get(admin, "/readyz", "").0, 200);
        } else {
            wait_for_reason(admin, "DYN.ACCEPTLOSS");
        }
        assert_eq!(get(admin, "/healthz", "").0, 200);
        wait::until("the node is ready", VIEW_SECONDS, || {
            cluster.connect(0).run("DYN.ACCEPTLOSS");
            info::total(&cluster, "rebuilding") == 0 && get(admin, "/readyz", "").0 == 200
        });
    }
}

#[test]
fn a_full_node_is_not_ready_unless_that_would_take_out_most_nodes() {
    let mut cluster = Cluster::prepared(5, &[], None);
    let admins = [0, 1, 2, 3, 4].map(|at| admin_of(&mut cluster, at));
    cluster.start_and_settle();
    for (at, statuses) in [[503, 200, 200, 200, 200], [503, 503, 200, 200, 200], [200; 5]].into_iter().enumerate() {
        cluster.connect(at).done("CONFIG SET free-space-min-bytes 1048576gb");
        wait::until("the probes change", VIEW_SECONDS, || admins.map(|admin| get(admin, "/readyz", "").0) == statuses);
        assert_eq!(info::number(&cluster, at, "disk_full_percent"), 100);
    }
}

#[test]
fn a_replacement_is_ready_and_the_alerts_end_once_it_has_its_data() {
    let mut cluster = Cluster::start(3, &[("partitions", "32")]);
    let mut client = cluster.connect(0);
    (0..50).for_each(|key| drop(client.done(&format!("SET {key} value"))));
    let wait_for_figures = |cluster: &Cluster, wanted: [i64; 3]| {
        let fields = ["ring_change_blocked", "members_forgotten_total", "members_missing"];
        let figures = || fields.map(|field| info::number(cluster, 0, field));
        wait::until(&format!("{fields:?} are {wanted:?}"), CHANGE_SECONDS, || figures() == wanted);
    };
    let lost = cluster.connect(2).done("CLUSTER MYID").text();
    cluster.nodes[2].kill9();
    cluster.wait_until_reachable(0, &[0, 1]);
    wait_for_figures(&cluster, [0, 0, 0]);

    // The replacement cannot finish copying while it has no space.
    let seed = cluster.nodes[0].bus.to_string();
    cluster.add(&seed, &[("partitions", "32"), ("free-space-min-bytes", "1048576gb")]);
    let admin = admin_of(&mut cluster, 3);
    cluster.nodes[3].start();
    wait_for_figures(&cluster, [1, 0, 0]);
    wait::until("the node is forgotten", CHANGE_SECONDS, || !client.run(&format!("CLUSTER FORGET {lost}")).is_error());
    wait_for_reason(admin, "the node is joining");
    wait_for_figures(&cluster, [1, 1, 1]);

    cluster.connect(3).done("CONFIG SET free-space-min-bytes 1mb");
    wait::until("the node is ready", CHANGE_SECONDS, || get(admin, "/readyz", "").0 == 200);
    wait_for_figures(&cluster, [0, 1, 0]);
    cluster.nodes[1].sigterm();
    (0..50).for_each(|key| drop(client.done(&format!("SET {key} next"))));
}
