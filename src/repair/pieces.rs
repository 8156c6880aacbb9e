//! Transfers a large collection between nodes in pieces, so that neither node holds all of it in memory.
//!
//! The receiver drives every transfer: it [borrows](borrow) a snapshot of the other node's copy, and [merges](fetch)
//! one piece at a time. A node that wants to [send] its copy asks the other node to fetch it.
//!
//! A collection of more than 1 MiB moves in pieces of 1 MiB if the receiver has no copy, the difference would exceed 16
//! MiB, or either node is not a home node. All nodes order members alike, so the receiver merges each piece with the
//! same range of its own copy, and writes the result to new pages. One last commit replaces the root. If clients have
//! changed the receiver's copy meanwhile, the members that differed are applied as one delta instead. An interrupted
//! transfer changes nothing and starts over. Backups and exports merge the copies of a majority in the same way.
//!
//! A node receives four collections at a time, and reads eight for backups and exports. It lends at most 64 snapshots,
//! and ends the loan that has been idle longest to make room for another.

pub mod borrow;
pub mod fetch;
pub mod merged;
pub mod send;
pub mod serve;
