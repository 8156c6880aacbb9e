//! Drives [cluster snapshots](crate::dynamo::snapshot), from which backups and exports read.
//!
//! # Contract
//! - A snapshot keeps the ring, the database mapping and the flushes that applied when it was taken. Keys still expire
//!   by the current time.
//! - Any node can read a snapshot, even one that holds no part of it.
//! - A node drops its part when it restarts, when it runs short of disk space, or when no reader has renewed the lease.
//!   Reads continue while a majority of each key's home nodes have theirs.

pub mod state;
mod serve;
mod calls;
mod create;
mod read;
