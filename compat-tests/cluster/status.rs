//! Tests the commands that report on every node.

use crate::harness::cluster::Cluster;
use crate::harness::resp::Value;
use crate::harness::wait;

/// Finds a node's row in a reply that has one row per node.
fn row(cluster: &Cluster, reply: &Value, at: usize) -> Value {
    let address = cluster.nodes[at].address.to_string();
    reply.items().iter().find(|row| row.field("address").text() == address).expect("every node has a row").clone()
}

#[test]
fn the_status_names_a_node_that_is_down_and_the_hints_for_it() {
    let mut cluster = Cluster::start(4, &[]);
    let mut client = cluster.connect(0);
    let reply = client.done("DYN.STATUS");
    for at in 0..4 {
        let status = row(&cluster, &reply, at).field("status").clone();
        assert!(status.field("memory-bytes").integer() > 1 << 20 && status.field("disk-writable").integer() == 1);
    }
    let id = row(&cluster, &reply, 2).field("id").text();
    cluster.nodes[2].kill9();
    cluster.wait_until_reachable(1, &[0, 1, 3]);
    (0..20).for_each(|key| drop(cluster.connect(1).done(&format!("SET {key} v"))));
    let reply = wait::found("a node reports a hint", 20, || {
        Some(client.done("DYN.STATUS")).filter(|reply| reply.to_string().matches(&id).count() > 1)
    });
    assert_eq!(row(&cluster, &reply, 2).field("error").text(), "it is unreachable");
    let alerts = row(&cluster, &reply, 1).field("status").field("alerts").clone();
    assert_eq!(alerts.items()[0].field("problem").text(), format!("{} is unreachable.", cluster.nodes[2].address));
    cluster.nodes[1].freeze();
    assert_ne!(row(&cluster, &client.done("DYN.STATUS"), 1).field("error").text(), "", "a paused node delays nothing");
}

#[test]
fn traffic_and_the_slow_log_cover_all_nodes() {
    let cluster = Cluster::start(3, &[("slowlog-log-slower-than", "0")]);
    for (at, writes) in [(1, 30), (2, 12)] {
        let mut client = cluster.connect(at);
        (0..writes).for_each(|_| drop(client.done(&format!("SET through-{at} v"))));
    }
    let mut client = cluster.connect(0);
    let logs = client.done("DYN.SLOWLOG 100 CLUSTER");
    assert_eq!(row(&cluster, &logs, 2).field("entries").to_string().matches("through-2").count(), 12);
    let commands = |reply: &Value| reply.items().iter().map(|row| row.field("commands").integer()).sum::<i64>();
    let all = wait::found("the interval has ended", 20, || {
        Some(client.done("DYN.TRAFFIC")).filter(|all| commands(all) == 42)
    });
    let busy = all.items().iter().find(|row| row.field("commands").integer() > 0).unwrap();
    assert!((1..=busy.field("p99.9-us").integer()).contains(&busy.field("p50-us").integer()), "{busy}");
    assert_eq!(commands(&client.done(&format!("DYN.TRAFFIC 900 {}", row(&cluster, &logs, 2).field("id").text()))), 12);
    for wrong in ["DYN.TRAFFIC 0", "DYN.TRAFFIC 901", "DYN.TRAFFIC 5 nobody", "DYN.SLOWLOG CLUSTER 1"] {
        assert!(client.run(wrong).error().starts_with("ERR"), "{wrong}");
    }
}
