//! Tests a node whose free disk space is below its required reserve. It rejects writes that use space and accepts
//! writes that free space.

use crate::harness::cluster::Cluster;
use crate::harness::info::number as info;
use crate::harness::wait;

#[test]
fn a_full_disk_accepts_writes_that_free_space() {
    let cluster = Cluster::single(&[]);
    let mut client = cluster.connect(0);
    for key in 0..40 {
        client.done(&format!("SET key:{key} {}", "x".repeat(100)));
    }
    client.done("CONFIG SET free-space-min-bytes 1048576gb");
    wait::until("the node notices", 10, || info(&cluster, 0, "disk_writable") == 0);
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
fn pops_deletes_and_expiries_succeed_when_all_disks_are_full() {
    for nodes in [1, 3] {
        let cluster = if nodes == 1 { Cluster::single(&[]) } else { Cluster::start(nodes, &[]) };
        let mut client = cluster.connect(0);
        client.done("SET text value");
        client.done("RPUSH short a b c");
        client.done(&format!("RPUSH long{}", " a b c".repeat(1000)));
        assert_eq!(client.done(&format!("WAIT {} 20000", nodes - 1)).integer(), nodes as i64 - 1);
        for at in 0..nodes {
            cluster.connect(at).done("CONFIG SET free-space-min-bytes 1048576gb");
            wait::until("the node notices", 10, || info(&cluster, at, "disk_writable") == 0);
        }
        assert_eq!(client.done("EXPIRE text 1000").integer(), 1);
        for key in ["short", "long"] {
            assert_eq!(client.done(&format!("LPOP {key}")).text(), "a");
            assert_eq!(client.done(&format!("EXPIRE {key} 1000")).integer(), 1);
            assert!(client.run(&format!("LPUSH {key} more")).is_error());
            assert_eq!(client.done(&format!("DEL {key}")).integer(), 1);
        }
    }
}
