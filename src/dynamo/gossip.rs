//! Gossip: the replicated member list and settings of a cluster, and SWIM failure detection (§4.8). A member that is
//! unreachable is still a member.
//!
//! # Contract
//! - [`state`]: the replicated member map and policies; merging is idempotent, commutative and associative.
//! - [`admission`]: who is let into a cluster, and who is not.
//! - [`bootstrap`]: whether a node that belongs to no cluster founds one, joins one, or waits.
//! - [`detector`]: SWIM failure detection (§4.8.3) as a machine.
//! - [`median_clock`]: the median of all clocks that can be read.
//! - [`vote`], [`change`]: how members agree on the next configuration, and which one that is.
//! - [`registers`]: small texts that every member is to know, beside the cluster state.
//! - [`swaps`]: which database each index means, after any SWAPDBs anywhere.
//!
//! All are machines: events in, effects out. No clock, no network, and randomness only from a given seed.

pub mod swaps;
pub mod registers;
pub mod state;
pub mod membership_fingerprint;
pub mod join_check;
pub mod bootstrap;
pub mod detector;
pub mod median_clock;
pub mod vote;
pub mod change;
