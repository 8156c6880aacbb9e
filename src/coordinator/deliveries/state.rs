//! The state of a node's journal of deliveries.

use bytes::Bytes;
use foldhash::HashMap;
use parking_lot::Mutex;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64};
use tokio::sync::oneshot;

/// The state of a node's journal.
#[derive(Default)]
pub struct Deliveries {
    /// The name prefix of the entries that this process writes.
    pub(super) prefix: OnceLock<Vec<u8>>,
    pub(super) count: AtomicU64,
    pub(super) is_restored: AtomicBool,
    /// The entries that wait for another node to log them, by name.
    pub(super) offered: Mutex<HashMap<Bytes, oneshot::Sender<()>>>,
    /// The number of pops that were undone.
    pub put_back: AtomicU64,
}
