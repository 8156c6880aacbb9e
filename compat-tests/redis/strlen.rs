//! Tests that `STRLEN` needs only the metadata of a large string, at home nodes and at other nodes.

use crate::harness::cluster::Cluster;

#[test]
fn every_node_returns_the_length_without_fetching_the_string() {
    let cluster = Cluster::start_linked(5, &[("request-timeout-ms", "15000"), ("w", "3")], 0);
    let (mut writer, large) = (cluster.connect(0), "x".repeat(2_000_000));
    writer.done(&format!("SET large {large}"));
    writer.done(&format!("HSET paged a {0} b {0}", &large[..100_000]));
    for command in ["HSET small a b", "SET counted 9", "INCRBY counted 991", "INCRBY counter -25"] {
        writer.done(command);
    }
    for at in 0..5 {
        let (mut reader, before) = (cluster.connect(at), cluster.links().bytes());
        (0..10).for_each(|_| assert_eq!(reader.done("STRLEN large").integer(), 2_000_000));
        assert!(cluster.links().bytes() - before < 10_000_000, "node {at} has fetched the string");
        for (key, length) in [("counted", 4), ("counter", 3), ("absent", 0)] {
            assert_eq!(reader.done(&format!("STRLEN {key}")).integer(), length, "{key} at node {at}");
        }
        for key in ["small", "paged"] {
            assert!(reader.run(&format!("STRLEN {key}")).error().starts_with("WRONGTYPE"), "{key} at node {at}");
        }
    }
}
