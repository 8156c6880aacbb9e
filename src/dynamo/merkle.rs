//! Merkle trees: finds out where two copies differ without sending them (§4.7).
//!
//! # Contract
//! - [`tree::Tree`] adds up one database's copies on one node, by token: 2^18 leaves, whatever Q is. A node of it is a run
//!   of tokens that share their first bits ([`tree::Run`]), so a partition is one node and so is a slot.
//! - [`sum::Sum`] adds, it does not XOR: two equal hashes do not cancel, and a count goes along.
//! - [`exchange::Exchange`] is the conversation of two homes about one database: event in, effect out. What travels grows
//!   with the difference, not with the data, and every effect is bounded.
//! - Writes on their way look like differences. So a leaf is looked at twice before its keys are read out, and a key is
//!   looked at again when it is repaired.
//!
//! # What it refuses to do
//! It moves no object and decides between no two: merging does that, on each side.

pub mod exchange;
pub mod sum;
pub mod tree;

#[cfg(test)]
mod tests;
