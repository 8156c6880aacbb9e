//! The store's settings, and the information that it reports about a commit.

use std::time::Duration;

use crate::storage::error::StorageError;

/// When commits are fsynced: Redis's `appendfsync`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fsync {
    /// Before anyone is told.
    Always,
    /// Once a second.
    EverySec,
    /// When the operating system likes.
    No,
}

/// How a store works.
#[derive(Clone, Debug)]
pub struct StoreSettings {
    /// When commits are fsynced.
    pub fsync: Fsync,
    /// No thread: every submission is committed by its caller, and nothing happens by itself; whoever wants a sync every
    /// second calls [`Store::sync`](super::store::Store::sync), and the disk floor is looked at only at the start. For simulation.
    pub inline: bool,
    /// Beyond this many bytes on the way, [`Store::wait_for_capacity`](super::store::Store::wait_for_capacity) waits.
    pub queued_bytes_max: u64,
    /// Below this much free disk space edits are refused; zero: never.
    pub free_bytes_min: u64,
    /// How long a commit waits for an engine that has no room in memory; then it fails.
    pub stall_max: Duration,
    /// The memory for the indexes of long collections.
    pub index_bytes: u64,
}

impl Default for StoreSettings {
    fn default() -> StoreSettings {
        StoreSettings {
            fsync: Fsync::EverySec,
            inline: false,
            queued_bytes_max: 32 << 20,
            free_bytes_min: 0,
            stall_max: Duration::from_secs(1),
            index_bytes: 256 << 20,
        }
    }
}

/// A batch is in the engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Committed {
    /// It has been fsynced, too.
    pub durable: bool,
    /// The number of the engine batch it went in with, or of the last one; see [`Store::durable`](super::store::Store::durable).
    pub number: u64,
    /// For how long its group waited for the log to be forced to the disk, in microseconds.
    pub fsync_us: u64,
}

/// What is told when a batch is committed, or not.
pub type Done = Box<dyn FnOnce(Result<Committed, StorageError>) + Send>;
