//! Tests a node whose free disk space is below its required reserve. It rejects writes that use space and accepts
//! writes that free space.

use crate::harness::cluster::{CHANGE_SECONDS, Cluster};
use crate::harness::info::number as info;
use crate::harness::wait;

const INCREMENT: &str = "return redis.call('INCR', KEYS[1])";

fn fill(cluster: &Cluster, node: usize) {
    cluster.connect(node).done("CONFIG SET free-space-min-bytes 1048576gb");
    wait::until("the node notices", 10, || info(cluster, node, "disk_writable") == 0);
}

fn wait_until_unlocked(cluster: &Cluster, node: usize) {
    wait::until("the full node holds no locks", 10, || info(cluster, node, "transaction_groups_open") == 0);
}

#[test]
fn a_full_disk_accepts_writes_that_free_space() {
    let cluster = Cluster::single(&[]);
    let mut client = cluster.connect(0);
    for key in 0..40 {
        client.done(&format!("SET key:{key} {}", "x".repeat(100)));
    }
    fill(&cluster, 0);
    let refused = client.ask(&["SET", "key:1", "y"]).error().to_string();
    assert!(refused.contains("free"), "{refused}");
    assert_eq!(client.done("GET key:1").text().len(), 100);
    assert_eq!(client.done("DEL key:1 key:2").integer(), 2);
    assert_eq!(client.done("PEXPIRE key:3 1").integer(), 1);
    wait::until("it has expired", 10, || client.done("EXISTS key:1 key:2 key:3").integer() == 0);
    assert_eq!(client.done("DBSIZE").integer(), 37);
    client.done("FLUSHALL");
    assert_eq!(client.done("DBSIZE").integer(), 0);
    client.done("CONFIG SET free-space-min-bytes 1mb");
    wait::until("there is room again", 10, || info(&cluster, 0, "disk_writable") == 1);
    client.done("SET key:1 y");
}

#[test]
fn a_transaction_changes_nothing_on_full_disks_unless_it_only_frees_space() {
    for cluster in [Cluster::single(&[]), Cluster::start(3, &[])] {
        let mut subscriber = cluster.connect(0);
        subscriber.done("ZADD scheduled 1 job");
        subscriber.done("SUBSCRIBE news");
        (0..cluster.nodes.len()).for_each(|node| fill(&cluster, node));
        for node in 0..cluster.nodes.len() {
            let lines = ["MULTI", "ZREM scheduled job", "PUBLISH news moved", "RPUSH queue job", "EXEC"];
            let [.., reply] = cluster.connect(node).run_lines(lines);
            assert!(reply.error().starts_with("MISCONF ") && reply.error().contains("nothing was changed"), "{reply}");
        }
        let lines = ["MULTI", "ZREM scheduled job", "PUBLISH news dropped", "DEL queue", "EXEC"];
        let [.., reply] = cluster.connect(0).run_lines(lines);
        assert_eq!(reply.to_string(), "[:1, :1, :0]");
        assert_eq!(subscriber.receive().unwrap().items()[2].text(), "dropped");
    }
}

#[test]
fn pops_deletes_and_expiries_succeed_when_all_disks_are_full() {
    for nodes in [1, 3] {
        let cluster = if nodes == 1 { Cluster::single(&[]) } else { Cluster::start(nodes, &[]) };
        let mut client = cluster.connect(0);
        client.done("SET text value");
        client.done("RPUSH short a b c");
        client.done(&format!("RPUSH long{}", " a b c".repeat(1000)));
        assert_eq!(client.done(&format!("WAIT {} 20000", nodes - 1)).integer(), nodes as i64 - 1);
        (0..nodes).for_each(|node| fill(&cluster, node));
        assert_eq!(client.done("EXPIRE text 1000").integer(), 1);
        for key in ["short", "long"] {
            assert_eq!(client.done(&format!("LPOP {key}")).text(), "a");
            assert_eq!(client.done(&format!("EXPIRE {key} 1000")).integer(), 1);
            assert!(client.run(&format!("LPUSH {key} more")).is_error());
            assert_eq!(client.done(&format!("DEL {key}")).integer(), 1);
        }
    }
}

#[test]
fn transactions_leave_no_locks_on_a_full_node_and_another_node_can_join() {
    let mut cluster = Cluster::start(3, &[]);
    fill(&cluster, 2);
    let (mut client, mut written) = (cluster.connect(0), 0);
    let stored = || cluster.connect(2).done("INFO keyspace").text();
    wait::until("transactions no longer use the full node's reserve", 10, || {
        let before = stored();
        for _ in 0..30 {
            assert_eq!(client.ask(&["EVAL", INCREMENT, "1", &format!("key:{written}")]).integer(), 1);
            written += 1;
        }
        wait_until_unlocked(&cluster, 2);
        stored() == before
    });
    let mut client = cluster.connect(2);
    for key in (0..written).map(|number| format!("key:{number}")) {
        assert_eq!(client.ask(&["EVAL", INCREMENT, "1", &key]).integer(), 2);
        assert_eq!(client.ask(&["GET", &key]).text(), "2");
    }
    let seeds = cluster.nodes[0].bus.to_string();
    cluster.add(&seeds, &[]).start();
    wait::until("the new node has joined", CHANGE_SECONDS, || cluster.nodes[3].log().contains("the ring is stable"));
}

#[test]
fn a_transaction_ends_although_all_disks_fill_up_while_it_runs() {
    let cluster = Cluster::start(3, &[]);
    let mut client = cluster.connect(0);
    let slow = "redis.call('SET', KEYS[1], 'v') local start = os.clock() while os.clock() < start + 2 do end return 1";
    client
        .send(&["EVAL", slow, "2", "key", &cluster.key_where("other", |homes| homes != cluster.homes(0, 0, "key"))])
        .unwrap();
    wait::until("all nodes have the locks", 10, || {
        (0..3).all(|node| info(&cluster, node, "transaction_groups_open") > 0)
    });
    (0..3).for_each(|node| drop(cluster.connect(node).done("CONFIG SET free-space-min-bytes 1048576gb")));
    assert_eq!(client.receive().unwrap().integer(), 1);
    for node in 0..3 {
        fill(&cluster, node);
        wait_until_unlocked(&cluster, node);
    }
    wait::until("the nodes know that all are full", 10, || {
        client.ask(&["EVAL", INCREMENT, "1", "new"]).error().contains("full")
    });
    assert_eq!(client.ask(&["EVAL", "return redis.call('DEL', KEYS[1])", "1", "key"]).integer(), 1);
}
