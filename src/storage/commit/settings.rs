//! The store's settings, and the information that it reports about a commit.

use std::time::Duration;

use crate::storage::error::StorageError;

/// When commits are fsynced: Redis's `appendfsync`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fsync {
    /// Before each commit is acknowledged.
    Always,
    /// Once a second.
    EverySec,
    /// When the operating system decides.
    No,
}

#[derive(Clone, Debug)]
pub struct StoreSettings {
    /// When commits are fsynced.
    pub fsync: Fsync,
    /// Runs without threads, for simulation. Each caller commits its own submissions and there is no periodic work: the
    /// caller must call [`Store::sync`](super::store::Store::sync), and free space is checked only at startup.
    pub inline: bool,
    /// [`Store::wait_for_capacity`](super::store::Store::wait_for_capacity) waits while more bytes than this are
    /// queued.
    pub queued_bytes_max: u64,
    /// Edits are refused below this much free disk space. Zero disables the check.
    pub free_bytes_min: u64,
    /// How long a commit waits for full memtables to be flushed before it fails.
    pub stall_max: Duration,
    /// The memory budget for the indexes of large collections.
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

/// The result of a successful commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Committed {
    /// Whether the batch has also been fsynced.
    pub durable: bool,
    /// The number of the engine batch that contained the changes, or of the latest one if there were none; see
    /// [`Store::durable`](super::store::Store::durable).
    pub number: u64,
    /// How long the group waited for an fsync of the log, in microseconds.
    pub fsync_us: u64,
}

/// A callback that receives the outcome of a batch.
pub type Done = Box<dyn FnOnce(Result<Committed, StorageError>) + Send>;
