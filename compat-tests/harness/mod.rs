//! The test harness: real processes, real sockets and real network partitions.
//!
//! The harness starts nodes, kills them without warning, and partitions the network between them. It cleans up after
//! each test, even if the test fails.
//!
//! # Contract
//! - [`cluster::Cluster`] starts the built `dynamis-server` as separate processes, each with its own directory, and
//!   stops them when it is dropped, including during a panic. If the test process dies, the kernel kills its nodes.
//! - A panic in a node's log fails the test when the node is dropped ([`panics`]).
//! - [`network::Network`] gives every node a network namespace, so that traffic between any two nodes can be dropped
//!   silently ([`network::Network::cut`]) while the test still reaches both.
//! - [`links::Links`] gives each link a round-trip time or cuts it, without root
//!   ([`cluster::Cluster::start_linked`]).
//! - A node has the server's default settings, except for its addresses and those that the test passes.
//! - [`faketime`] gives a node a wrong clock, which can be changed while the node runs.
//! - [`load::Load`] runs clients in the background.
//! - [`relay::Relay`] delays the traffic to a node.
//! - [`reference::Reference`] starts a real Redis or Valkey to compare with.
//! - [`resp`] is a client written for these tests, so that a lenient client library cannot hide an error.
//! - Tests do not sleep for a guessed time: [`wait::until`] polls a condition until a deadline.

pub mod clients;
pub mod certificates;
pub mod cluster;
pub mod disk;
pub mod faketime;
pub mod feed;
pub mod http;
pub mod info;
pub mod links;
pub mod load;
pub mod network;
pub mod node;
pub mod panics;
pub mod permits;
pub mod ports;
pub mod prometheus;
pub mod proxy;
pub mod random;
pub mod reference;
pub mod regions;
pub mod relay;
pub mod resp;
pub mod still_disk;
pub mod table;
pub mod wait;

/// Reports a test that this machine cannot run. It writes straight to the terminal, because the test runner hides
/// what a passing test prints.
pub fn skipped<T>(needs: &str, why: &str) -> Option<T> {
    let line = format!("\nSKIPPED, NOT TESTED: this test needs {needs}: {why}\n");
    let _ = std::io::Write::write_all(&mut std::io::stderr(), line.as_bytes());
    None
}
