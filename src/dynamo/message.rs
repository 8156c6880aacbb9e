//! Messages between nodes: the data plane ([`data`], laid out by hand, a batch at a time) and the control plane
//! ([`control`], postcard). The first byte of a body says which.
//!
//! # Contract
//! Decoding never panics and refuses what is left over; encoding then decoding gives the same value. A frame's integrity
//! is the link's business.

pub mod change;
pub mod control;
pub mod data;
pub mod data_plane;
pub mod exchange;
pub mod rebuild;
pub mod reconcile;
pub mod forward;
pub mod keys;
pub mod operation;
pub mod publish;
pub mod stability;
