//! The state of a node's journal of deliveries.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64};

/// The state of a node's journal.
#[derive(Default)]
pub struct Deliveries {
    /// The start of the names of this process's entries.
    pub(super) prefix: OnceLock<Vec<u8>>,
    pub(super) count: AtomicU64,
    pub(super) is_restored: AtomicBool,
    /// The number of pops that were undone.
    pub put_back: AtomicU64,
}
