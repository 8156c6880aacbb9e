//! Converts the formats of earlier releases when a directory is opened, so that no other module has to know them.
//!
//! # Contract
//! - Each step changes nothing in a current directory, and a start after a kill at any point completes it.
//! - The results are formats that release 0.8 reads, so a node can go back until its upgrade is confirmed.
//!
//! Records, request IDs, large values in tables and backups stay readable in place, because converting them would read
//! all data.

pub(super) mod tables;
pub(super) mod pops;
pub(super) mod drafts;
pub(super) mod summaries;
