//! Garbage collection of tombstones, expired values and old context entries. [`candidates`] tracks where they may be,
//! and [`in_flight`] tracks the earlier requests that collection must wait for.

pub mod in_flight;
pub mod candidates;
