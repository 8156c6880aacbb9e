//! The Redis Sentinel protocol, with which every node tells clients which node to use.
//!
//! Every node accepts every command, so there is no election, and a stale answer loses no data. The *master* is merely
//! the node that the [`roster`] assigns to a client.
//!
//! # Contract
//! - The Sentinel port has its own password, client table and channels. No command on it reaches keys or the
//!   applications' messages.
//! - No replicas are listed, because clients would expect them to report the role of a replica.

pub mod ports;
pub mod roster;
pub mod replies;
pub mod dialogue;
