//! Tests protected mode: a node accepts clients from other machines only if an operator has allowed that.
//!
//! Each node runs on its own simulated machine. The tests connect from another machine or from the node's own.

mod files;
mod password;

use crate::harness::cluster::Cluster;
use crate::harness::node::Node;
use crate::harness::resp::Connection;
use crate::harness::wait;
use rustix::fd::AsFd;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr};

/// The start of Redis 7.0's protected mode error.
const REFUSED: &str = "-DENIED Redis is running in protected mode because protected mode is enabled and no password is set for the \
    default user. In this mode connections are only accepted from the loopback interface. ";

/// Prepares nodes on separate machines, as if the user had set only `bind`. Returns `None` if the system does not allow
/// network namespaces.
fn machines(count: usize) -> Option<Cluster> {
    let mut cluster = Cluster::prepared_in_namespaces(count, &[])?;
    cluster.nodes.iter_mut().for_each(|node| node.settings.retain(|(name, _)| name != "protected-mode"));
    Some(cluster)
}

/// Returns the error that a remote client receives before it has sent anything.
fn refusal(address: SocketAddr) -> String {
    Connection::open(address).and_then(|mut client| client.receive()).expect("a refusal comes").to_string()
}

/// A client on the node's own machine, at 127.0.0.1.
fn local(node: &Node) -> Connection {
    let (namespace, port) = (node.namespace.clone().expect("the node has a network namespace"), node.address.port());
    // Only this thread enters the network namespace, and its socket stays in it afterwards.
    let connect = move || {
        let machine = File::open(format!("/run/netns/{namespace}")).expect("iproute2 created the namespace file");
        move_into_link_name_space(machine.as_fd(), Some(LinkNameSpaceType::Network))
            .expect("root can enter the namespace");
        wait::found("the node listens", 20, || Connection::open((Ipv4Addr::LOCALHOST, port).into()).ok())
    };
    std::thread::spawn(connect).join().expect("the thread does not panic")
}

fn set(client: &mut Connection, setting: &str) {
    assert_eq!(client.run(&format!("CONFIG SET {setting}")).to_string(), "+OK");
}

#[test]
fn remote_clients_need_a_password_unless_protected_mode_is_off() {
    let Some(mut cluster) = machines(1) else { return };
    let node = &mut cluster.nodes[0];
    node.restart();
    for address in [node.address, node.view] {
        let refusal = refusal(address);
        assert!(refusal.starts_with(REFUSED) && refusal.contains("'CONFIG SET protected-mode no'"), "{refusal}");
    }
    assert!(
        node.log().contains("clients on other machines are refused, because requirepass is not set"),
        "{}",
        node.log()
    );
    let mut admin = local(node);
    assert_eq!(admin.run("SET k v").to_string(), "+OK");
    assert_eq!(admin.run("CONFIG GET protected-mode").field("protected-mode").text(), "yes");
    let refused = admin.done("INFO stats").text();
    assert!(
        refused.lines().any(|line| line.starts_with("rejected_connections:") && !line.ends_with(":0")),
        "{refused}"
    );

    set(&mut admin, "protected-mode no");
    assert_eq!(node.connect().run("GET k").to_string(), "\"v\"");
    set(&mut admin, "protected-mode yes");
    assert!(refusal(node.address).starts_with(REFUSED));
    set(&mut admin, "requirepass sesame");
    let mut client = node.connect();
    assert!(client.run("GET k").to_string().starts_with("-NOAUTH "));
    assert_eq!(client.run("AUTH sesame").to_string(), "+OK");
    assert_eq!(client.run("GET k").to_string(), "\"v\"");
}

/// Both nodes log the reason and the remedy. Once the secret is set, they form a cluster.
#[test]
fn remote_nodes_need_a_cluster_secret() {
    let Some(mut cluster) = machines(2) else { return };
    cluster.nodes[1].set("protected-mode", "no");
    cluster.nodes.iter_mut().for_each(Node::start);
    let remedy = "set the same `cluster-secret` on all nodes";
    for (node, whose) in cluster.nodes.iter().zip(["the other node is refused: ", "refused by the other node: "]) {
        wait::until("the log names the remedy", 20, || {
            node.log().lines().any(|line| line.contains(whose) && line.contains(remedy))
        });
    }
    for node in &mut cluster.nodes {
        assert!(node.sigterm().success());
        node.set("cluster-secret", "sesame");
    }
    cluster.nodes.iter_mut().for_each(Node::start);
    for node in &cluster.nodes {
        wait::until("the other node is reachable", 30, || {
            local(node).run("INFO dynamo").to_string().contains("members_up:2\\r")
        });
    }
}

#[test]
fn a_directory_without_the_marker_of_earlier_releases_is_protected_too() {
    let Some(mut cluster) = machines(1) else { return };
    let node = &mut cluster.nodes[0];
    node.restart();
    assert!(node.sigterm().success());
    std::fs::remove_file(node.dir.join("protected")).expect("a new directory has the marker");
    node.restart();
    assert!(refusal(node.address).starts_with(REFUSED));
}
