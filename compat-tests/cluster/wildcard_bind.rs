//! Tests nodes that listen on every address (`bind *`) and have no announce address configured. They must give other
//! nodes and clients a reachable address.

use crate::harness::cluster::Cluster;
use crate::harness::resp::{Connection, Value};
use std::net::SocketAddr;

/// The addresses and ports that CLUSTER SLOTS lists.
fn named(connection: &mut Connection) -> Vec<String> {
    let slots = connection.done("CLUSTER SLOTS");
    let nodes = slots.items().iter().flat_map(|range| range.items()[2..].iter());
    let address = |node: &Value| format!("{}:{}", node.items()[0].text(), node.items()[1].integer());
    let mut named: Vec<String> = nodes.map(address).collect();
    named.sort();
    named.dedup();
    named
}

/// Nodes on separate machines that do not know their addresses form a cluster, give clients all addresses, and remember
/// them after a restart. The first node has no seeds, and learns its address from the nodes that connect to it.
#[test]
fn nodes_that_listen_everywhere_find_each_other() {
    let settings = [("bind", "*"), ("cluster-announce-ip", "")];
    let Some(mut cluster) = Cluster::prepared_in_namespaces(3, &settings) else { return };
    cluster.nodes[0].set("seeds", "");
    cluster.nodes[0].start();
    cluster.nodes[0].wait_until_serving();
    // Each node finds the others' addresses in the member list that it receives.
    cluster.start_all();
    let mut wanted: Vec<String> = cluster.nodes.iter().map(|node| node.view.to_string()).collect();
    wanted.sort();
    (0..3).for_each(|at| assert_eq!(named(&mut cluster.connect(at)), wanted, "by node {at}"));
    for at in 0..3 {
        assert!(cluster.nodes[at].sigterm().success());
        cluster.nodes[at].restart();
        (0..3).for_each(|at| cluster.wait_until_reachable(at, &[0, 1, 2]));
    }
    assert_eq!(named(&mut cluster.connect(2)), wanted);
}

/// A client is given the address that it connected to, unless `cluster-announce-ip` is set.
#[test]
fn clients_get_the_address_that_they_connected_to() {
    let cluster = Cluster::single(&[("bind", "0.0.0.0 -::")]);
    let node = &cluster.nodes[0];
    let at =
        |host: &str, port: u16| Connection::open(SocketAddr::new(host.parse().unwrap(), port)).expect("it listens");
    for host in ["127.0.0.1", "127.0.0.2", "127.0.0.3", "127.0.0.4", "127.0.0.5", "127.0.0.6", "127.0.0.1"] {
        for port in [node.address.port(), node.view.port()] {
            let mut client = at(host, port);
            assert_eq!(named(&mut client), [format!("{host}:{}", node.view.port())]);
            let nodes = client.done("CLUSTER NODES").text();
            assert!(nodes.contains(&format!(" {host}:{}@", node.view.port())), "{nodes}");
            let shards = client.done("CLUSTER SHARDS").to_string();
            assert!(shards.contains(&format!("\"ip\", \"{host}\", \"endpoint\", \"{host}\"")), "{shards}");
        }
    }
    let mut client = at("127.0.0.2", node.address.port());
    assert_eq!(client.run("CONFIG SET cluster-announce-ip 10.1.2.3").to_string(), "+OK");
    assert_eq!(named(&mut client), [format!("10.1.2.3:{}", node.view.port())]);
    assert_eq!(client.run("CONFIG SET cluster-announce-ip \"\"").to_string(), "+OK");
    assert_eq!(named(&mut client), [format!("127.0.0.2:{}", node.view.port())]);
}
