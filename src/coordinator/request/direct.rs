//! The direct commit: a write is stored here first, and then sent to the other replicas.
//!
//! [`local`] serves the keys that no other node stores. For any other key, `Dispatch::begin_put` stores the write and starts
//! its quorum machine.
//!
//! # Contract
//! - The write is evaluated under its key's lock, and never while the key has an open draft.
//! - It is visible at once, and may take effect even if it misses its quorum. Redis writes with majority quorums therefore
//!   take this route only if they merge and the key has lost its majority.

pub mod switch;
pub mod local;
