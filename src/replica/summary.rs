//! Summaries of this node's copies: key counts, Merkle trees and an index by due time. Every write updates them. A start
//! restores them from a [`checkpoint`], and a [`backfill`] can recompute them while clients keep writing.

pub mod share;
pub mod due_index;
pub mod tally;
mod update;
mod frontier;
pub mod backfill;
pub mod checkpoint;
pub mod due;
pub mod audit;
pub mod count;
pub mod expired;
pub mod merkle_trees;
