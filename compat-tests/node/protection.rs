//! Tests protected mode: a node accepts clients from other machines only if an operator has allowed that.
//!
//! Each node runs on its own simulated machine. The tests connect from another machine or from the node's own.

use crate::harness::cluster::Cluster;
use crate::harness::node::Node;
use crate::harness::resp::Connection;
use crate::harness::wait;
use rustix::fd::AsFd;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr};

/// What Redis 7.0 says first.
const REFUSED: &str = "-DENIED Redis is running in protected mode because protected mode is enabled and no password is set for the \
    default user. In this mode connections are only accepted from the loopback interface. ";

/// Machines whose nodes are as a user starts them who only sets `bind`; none where the system forbids them.
fn machines(count: usize) -> Option<Cluster> {
    let mut cluster = Cluster::prepared_apart(count, &[])?;
    cluster.nodes.iter_mut().for_each(|node| node.settings.retain(|(name, _)| name != "protected-mode"));
    Some(cluster)
}

/// What a client of another machine is told, though it says nothing.
fn told(address: SocketAddr) -> String {
    Connection::open(address).and_then(|mut client| client.receive()).expect("a refusal comes").to_string()
}

/// A client on the node's own machine, at 127.0.0.1.
fn local(node: &Node) -> Connection {
    let (namespace, port) = (node.namespace.clone().expect("it has a machine"), node.address.port());
    // Only that thread moves there; its socket stays there.
    let connect = move || {
        let machine = File::open(format!("/run/netns/{namespace}")).expect("iproute2 keeps it there");
        move_into_link_name_space(machine.as_fd(), Some(LinkNameSpaceType::Network)).expect("root may");
        wait::found("the node listens", 20, || Connection::open((Ipv4Addr::LOCALHOST, port).into()).ok())
    };
    std::thread::spawn(connect).join().expect("the thread ends well")
}

fn set(client: &mut Connection, setting: &str) {
    assert_eq!(client.run(&format!("CONFIG SET {setting}")).to_string(), "+OK");
}

#[test]
fn clients_of_other_machines_need_a_password_or_leave() {
    let Some(mut cluster) = machines(1) else { return };
    let node = &mut cluster.nodes[0];
    node.restart();
    for address in [node.address, node.view] {
        let told = told(address);
        assert!(told.starts_with(REFUSED) && told.contains("'CONFIG SET protected-mode no'"), "{told}");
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
    assert!(told(node.address).starts_with(REFUSED));
    set(&mut admin, "requirepass sesame");
    let mut client = node.connect();
    assert!(client.run("GET k").to_string().starts_with("-NOAUTH "));
    assert_eq!(client.run("AUTH sesame").to_string(), "+OK");
    assert_eq!(client.run("GET k").to_string(), "\"v\"");
}

/// Each side says in its log why, and what to do; done, they find each other.
#[test]
fn nodes_of_other_machines_need_a_secret() {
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
        wait::until("the other one is there", 30, || {
            local(node).run("INFO dynamo").to_string().contains("members_up:2\\r")
        });
    }
}

/// A directory of an earlier release has no note of it.
#[test]
fn an_old_directory_stays_open_with_a_warning_until_it_is_protected() {
    let Some(mut cluster) = machines(1) else { return };
    let node = &mut cluster.nodes[0];
    node.restart();
    assert!(told(node.address).starts_with(REFUSED));
    assert!(node.sigterm().success());
    std::fs::remove_file(node.dir.join("protected")).expect("a new directory has one");
    node.restart();
    let mut client = node.connect();
    assert_eq!(client.run("CONFIG GET protected-mode").field("protected-mode").text(), "no");
    let log = node.log();
    let warning =
        log.lines().find(|line| line.contains("an earlier release created this directory")).expect("a warning");
    assert!(warning.contains("WARN") && warning.contains("set requirepass and cluster-secret"), "{warning}");

    set(&mut client, "protected-mode yes");
    wait::until("it is noted", 10, || node.dir.join("protected").exists());
    assert!(node.sigterm().success());
    node.restart();
    assert!(told(node.address).starts_with(REFUSED));
}
