//! Garbage collection of tombstones, expired values and old context entries. [`candidates`] removes them,
//! and [`in_flight`] tracks the earlier requests that collection must wait for. [`expired`] and [`reserve`] keep a
//! disk usable while collection is stalled.

pub mod in_flight;
pub mod candidates;
pub mod expired;
pub mod reserve;
pub mod settled;
