//! State shared by the store and its committer: the engine, the uncommitted writes and the condition of the disk.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::outcomes::Outcomes;
use super::paged::indexes::Indexes;
use super::paged::pages::PageStore;
use super::pending_meta::PendingMeta;
use super::pending_writes::{EntryId, PendingWrites};
use super::settings::{Fsync, StoreSettings};
use super::stall::WriteStall;
use crate::storage::data_dir::DataDir;
use crate::storage::engine::{Engine, Keyspace};
use crate::storage::error::StorageError;
use crate::storage::stats::Counters;

/// A disk with less free space is nearly full, however low the floor is.
const ROOM_BYTES_MIN: u64 = 64 << 20;

/// See the module.
pub(super) struct Shared {
    pub engine: Arc<dyn Engine>,
    pub data_dir: Option<Arc<DataDir>>,
    pub pending_writes: Arc<PendingWrites>,
    /// The entries of each [atomic](super::store::Store::atomically) batch that no group has taken yet. Locked while
    /// such a batch is edited, and while a group is gathered.
    pub atomic_batches: Mutex<Vec<Vec<EntryId>>>,
    pub pages: Arc<PageStore>,
    pub indexes: Indexes,
    pub meta: PendingMeta,
    pub counters: Counters,
    pub outcomes: Outcomes,
    /// Something was fsynced.
    pub synced: Notify,
    /// Fewer bytes are on their way.
    pub room: Notify,
    pub disk_full: AtomicBool,
    /// The engine failed and has not been opened again.
    pub broken: AtomicBool,
    pub free_bytes: AtomicU64,
    free_bytes_min: AtomicU64,
    pub stall: WriteStall,
    pub settings: StoreSettings,
    fsync: AtomicU8,
    clean_stop: AtomicBool,
}

impl Shared {
    /// Of an engine whose last batch had this number. `dirty`: what was read back from the disk may never have come there.
    pub(super) fn new(
        engine: Arc<dyn Engine>,
        settings: StoreSettings,
        data_dir: Option<Arc<DataDir>>,
        last: u64,
        dirty: bool,
    ) -> Shared {
        let pending_writes = Arc::new(PendingWrites::new());
        let shared = Shared {
            pages: PageStore::new(engine.clone(), pending_writes.clone()),
            engine,
            data_dir,
            pending_writes,
            atomic_batches: Mutex::default(),
            indexes: Indexes::new(settings.index_bytes),
            meta: PendingMeta::default(),
            counters: Counters::starting_at(last, dirty),
            outcomes: Outcomes::default(),
            synced: Notify::new(),
            room: Notify::new(),
            disk_full: AtomicBool::new(false),
            broken: AtomicBool::new(false),
            free_bytes: AtomicU64::new(u64::MAX),
            free_bytes_min: AtomicU64::new(settings.free_bytes_min),
            stall: WriteStall::new(settings.stall_max),
            fsync: AtomicU8::new(settings.fsync as u8),
            settings,
            clean_stop: AtomicBool::new(false),
        };
        shared.look_at_disk();
        shared
    }

    /// The newest record of a key, committed or not.
    pub(super) fn newest(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.pending_writes.look(key).map_or_else(|| self.committed(key), Ok)
    }

    /// The record of a key that has no pending write.
    pub(super) fn committed(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.engine.get(Keyspace::Objects, key)
    }

    /// Changes when commits are fsynced, from the next group on.
    pub(super) fn set_fsync(&self, fsync: Fsync) {
        self.fsync.store(fsync as u8, Ordering::Relaxed);
    }

    pub(super) fn fsync(&self) -> Fsync {
        match self.fsync.load(Ordering::Relaxed) {
            n if n == Fsync::Always as u8 => Fsync::Always,
            n if n == Fsync::EverySec as u8 => Fsync::EverySec,
            _ => Fsync::No,
        }
    }

    /// From now on edits are refused, and the end, when it comes, counts as a clean one.
    pub(super) fn announce_stop(&self) {
        self.clean_stop.store(true, Ordering::Release);
    }

    /// Whether the end was announced. Dropped without a stop: the process may as well have been killed, and in a simulation it was.
    pub(super) fn is_stopping(&self) -> bool {
        self.clean_stop.load(Ordering::Acquire)
    }

    /// Sets the floor of free space; it holds once somebody has looked.
    pub(super) fn set_free_bytes_min(&self, bytes: u64) {
        self.free_bytes_min.store(bytes, Ordering::Relaxed);
    }

    /// Refuses edits where they could not be committed.
    pub(super) fn check_open(&self, frees_space: bool) -> Result<(), StorageError> {
        if self.broken.load(Ordering::Relaxed) {
            return Err(StorageError::Poisoned);
        }
        if self.disk_full.load(Ordering::Relaxed) && !frees_space {
            return Err(StorageError::DiskFull { free_bytes_min: self.free_bytes_min.load(Ordering::Relaxed) });
        }
        self.stall.check(&*self.engine)?;
        if self.clean_stop.load(Ordering::Relaxed) { Err(StorageError::Stopped) } else { Ok(()) }
    }

    /// Notes the engine's size and whether the disk still has room.
    pub(super) fn look_at_disk(&self) {
        self.counters.note_disk_bytes(self.engine.disk_bytes());
        let Some(free) = self.data_dir.as_ref().and_then(|data_dir| data_dir.free_bytes()) else { return };
        self.free_bytes.store(free, Ordering::Relaxed);
        let floor = self.free_bytes_min.load(Ordering::Relaxed);
        let full = free < floor;
        if self.disk_full.swap(full, Ordering::Relaxed) != full {
            let news = if full {
                "writes are refused until more is available: free some space, or lower free-space-min-bytes"
            } else {
                "writes are accepted again"
            };
            tracing::warn!(
                free_bytes = free,
                floor_bytes = floor,
                "free disk space crossed free-space-min-bytes; {news}"
            );
        }
    }

    /// Whether the disk is close to the floor of free space: less than twice as much is free, or than [`ROOM_BYTES_MIN`].
    pub(super) fn is_short_of_room(&self) -> bool {
        let floor = self.free_bytes_min.load(Ordering::Relaxed);
        self.free_bytes.load(Ordering::Relaxed) < floor.saturating_mul(2).max(ROOM_BYTES_MIN)
    }

    /// Whether the disk has room above the floor, and at least so much; as it was when last looked at.
    pub(super) fn has_room(&self, bytes: u64) -> bool {
        self.free_bytes.load(Ordering::Relaxed) >= self.free_bytes_min.load(Ordering::Relaxed).max(bytes)
    }
}
