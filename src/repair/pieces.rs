//! Transfers a large collection between nodes in pieces, so that neither node holds all of it in memory.
//!
//! The receiver drives every transfer: it [borrows](borrow) a snapshot of the other node's copy, and [merges](fetch) one
//! piece at a time. A node that wants to [send] its copy asks the other node to fetch it. A node of the previous release
//! still sends and receives whole collections.

pub mod borrow;
pub mod fetch;
pub mod merged;
pub mod send;
pub mod serve;
