//! Merkle trees: find where two replicas differ without transferring their data (Dynamo paper §4.7).
//!
//! # Contract
//! - A [`tree::Tree`] summarizes one node's copies of one database, by token. It has 2^18 leaves, regardless of the
//!   partition count Q. Each tree node is a range of tokens with a common bit prefix ([`tree::Run`]), so every
//!   partition and every slot is one tree node.
//! - A [`sum::Sum`] combines hashes by addition rather than XOR, so two equal hashes do not cancel. It also carries a
//!   count.
//! - An [`exchange::Exchange`] is the state machine that compares one database between two home nodes. Its traffic
//!   grows with the size of the difference, not with the size of the data, and every effect is bounded.
//! - Writes in flight look like differences. A leaf is therefore compared twice before its keys are listed, and each
//!   key is checked again when it is repaired. Costly steps [wait longer](patience).
//!
//! # Non-goals
//! This module does not transfer objects or choose between versions; each side does that by merging.

pub mod exchange;
pub mod patience;
pub mod sum;
pub mod tree;

#[cfg(test)]
mod tests;
