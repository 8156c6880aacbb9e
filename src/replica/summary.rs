//! Summaries of this node's copies, namely key counts and Merkle trees. Every write updates them, and they can be
//! recomputed while clients keep writing.

pub mod backfill;
pub mod slot_counter;
pub mod count;
mod frontier;
pub mod expired;
pub mod expiry_estimate;
pub mod merkle_trees;
