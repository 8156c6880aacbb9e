//! Messages between nodes. The data plane ([`data`]) uses a hand-written encoding and sends requests in batches; the
//! control plane ([`control`]) uses postcard. The first byte of a message body identifies the plane.
//!
//! # Contract
//! Decoding never panics, and it rejects trailing bytes. Encoding a value and decoding it returns the same value. The
//! link layer is responsible for the integrity of each frame.

pub mod change;
pub mod control;
pub mod data;
pub mod data_plane;
pub mod disposal;
pub mod exchange;
pub mod rebuild;
pub mod reconcile;
pub mod pieces;
pub mod failover;
pub mod forward;
pub mod hold;
pub mod interest;
pub mod keys;
pub mod offers;
pub mod operation;
pub mod pops;
pub mod probe;
pub mod read_lease;
pub mod publish;
pub mod audience;
pub mod script;
pub mod snapshot;
pub mod stability;
pub mod status;
pub mod transaction;
