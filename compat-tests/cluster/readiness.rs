//! Tests how a node without `sentinel-port` behaves while it cannot reach a quorum.

use crate::harness::cluster::{Cluster, VIEW_SECONDS, free_port};
use crate::harness::http::get;
use crate::harness::wait;
use std::net::SocketAddr;

#[test]
fn a_node_without_a_quorum_is_not_ready_and_keeps_its_blocked_clients_waiting() {
    let mut cluster = Cluster::prepared_linked(5, &[]);
    let admin = SocketAddr::from(([127, 0, 0, 1], free_port()));
    cluster.nodes[0].set("admin-port", &admin.port().to_string());
    cluster.start_and_settle();
    cluster.links().set_round_trip(&[0], &[1, 2, 3, 4], 20);
    let mut client = cluster.connect(0);
    client.done("XGROUP CREATE stream group $ MKSTREAM");
    let slots = client.done("CLUSTER SLOTS");

    cluster.links().cut(&[0, 1], &[2, 3, 4]);
    cluster.wait_until_reachable(0, &[0, 1]);
    assert_eq!(get(admin, "/readyz", "").0, 200, "two nodes are a sloppy quorum");
    assert!(client.done("CLUSTER INFO").text().starts_with("cluster_state:ok"));

    cluster.links().cut(&[0], &[1]);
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
        "BLMPOP 5 1 list LEFT",
    ] {
        assert_eq!(client.run(request).to_string(), "nil", "{request}");
    }
    assert_eq!(client.done("CLUSTER SLOTS"), slots);

    cluster.links().heal(&[0, 1], &[0, 1, 2, 3, 4]);
    cluster.start_all();
    wait::until("the node is ready", VIEW_SECONDS, || get(admin, "/readyz", "").0 == 200);
    wait::until("a job is added", VIEW_SECONDS, || !cluster.connect(2).run("RPUSH jobs job").is_error());
    assert_eq!(worker.receive().unwrap().to_string(), r#"["jobs", "job"]"#);
}
