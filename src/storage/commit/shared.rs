//! State shared by the store and its committer: the engine, the uncommitted writes and the condition of the disk.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::exemptions::Exemptions;
use super::paged::indexes::Indexes;
use super::paged::pages::PageStore;
use super::pending_writes::{EntryId, PendingMeta, PendingWrites};
use super::queue::{Outcomes, Parts};
use super::reservations::Reservations;
use super::settings::{Fsync, StoreSettings};
use super::stall::WriteStall;
use super::unsynced::{Marks, UnsyncedKeys};
use crate::storage::data_dir::DataDir;
use crate::storage::engine::{Engine, Keyspace, Write};
use crate::storage::error::StorageError;
use crate::storage::io_gauge::IoGauge;
use crate::storage::stats::Counters;

/// A disk with less free space than this is nearly full, however low the configured minimum is.
pub(super) const ROOM_BYTES_MIN: u64 = 64 << 20;

/// The state shared by the store and its committer.
pub(super) struct Shared {
    pub engine: Arc<dyn Engine>,
    pub data_dir: Option<Arc<DataDir>>,
    pub pending_writes: Arc<PendingWrites>,
    pub unsynced: Arc<UnsyncedKeys>,
    /// The entries of each [atomic](super::store::Store::atomically) batch that no group has taken yet. Locked while
    /// such a batch is edited, and while a group is gathered.
    pub atomic_batches: Mutex<Vec<Vec<EntryId>>>,
    pub reservations: Reservations,
    pub pages: Arc<PageStore>,
    pub indexes: Indexes,
    pub meta: PendingMeta,
    pub counters: Counters,
    pub outcomes: Outcomes,
    /// Notified after each fsync.
    pub synced: Notify,
    /// Notified when the number of queued bytes falls.
    pub room: Notify,
    pub disk_full: AtomicBool,
    pub exemptions: Exemptions,
    /// Whether the disk has [stalled](crate::dynamo::disk_watch).
    pub disk_stalled: AtomicBool,
    pub commits: IoGauge,
    /// The oldest running fsync of the log.
    pub fsyncs: IoGauge,
    /// Whether the engine has failed and has not been reopened yet.
    pub broken: AtomicBool,
    /// The error with which the engine last failed.
    pub last_failure: Mutex<Option<StorageError>>,
    pub free_bytes: AtomicU64,
    pub free_bytes_min: AtomicU64,
    pub stall: WriteStall,
    pub settings: StoreSettings,
    pub fsync: AtomicU8,
    clean_stop: AtomicBool,
}

impl Shared {
    /// `last` is the number of the engine's last batch. `dirty` means that the replayed data may not be durable.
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
            unsynced: Arc::default(),
            atomic_batches: Mutex::default(),
            reservations: Reservations::default(),
            indexes: Indexes::new(settings.index_bytes),
            meta: PendingMeta::default(),
            counters: Counters::starting_at(last, dirty),
            outcomes: Outcomes::default(),
            synced: Notify::new(),
            room: Notify::new(),
            disk_full: AtomicBool::new(false),
            exemptions: Exemptions::default(),
            disk_stalled: AtomicBool::new(false),
            commits: IoGauge::default(),
            fsyncs: IoGauge::default(),
            broken: AtomicBool::new(false),
            last_failure: Mutex::default(),
            free_bytes: AtomicU64::new(u64::MAX),
            free_bytes_min: AtomicU64::new(settings.free_bytes_min),
            stall: WriteStall::new(settings.stall_max),
            fsync: AtomicU8::new(settings.fsync as u8),
            settings,
            clean_stop: AtomicBool::new(false),
        };
        shared.check_disk();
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

    /// Makes the readers of a key wait for a batch's fsync. Call it under the key's lock, before the change is visible.
    pub(super) fn mark_unsynced(&self, parts: &mut Parts, key: &[u8]) {
        if self.fsync() == Fsync::Always && !parts.is_background {
            parts.marks.get_or_insert_with(|| Marks::new(&self.unsynced)).add(key);
        }
    }

    /// Commits writes to the engine. The caller holds the group commit lock.
    pub(super) fn commit(&self, writes: &[Write], sync: bool) -> Result<(), StorageError> {
        self.commits.during(|| self.engine.commit(writes, sync))
    }

    /// Returns the bytes of completed batches to the queue's capacity.
    pub(super) fn dequeued(&self, bytes: u64) {
        self.counters.queued_bytes.fetch_sub(bytes, Ordering::AcqRel);
        self.room.notify_waiters();
    }

    pub(super) fn fsync(&self) -> Fsync {
        match self.fsync.load(Ordering::Relaxed) {
            n if n == Fsync::Always as u8 => Fsync::Always,
            n if n == Fsync::EverySec as u8 => Fsync::EverySec,
            _ => Fsync::No,
        }
    }

    /// Refuses further edits, and marks the coming shutdown as intentional.
    pub(super) fn announce_stop(&self) {
        self.clean_stop.store(true, Ordering::Release);
    }

    /// Whether a stop was announced. Dropping the store without announcing a stop counts as a crash, as the simulation
    /// requires.
    pub(super) fn is_stopping(&self) -> bool {
        self.clean_stop.load(Ordering::Acquire)
    }

    /// Returns an error if an edit could not be committed now.
    pub(super) fn check_open(&self, key: &[u8], frees_space: bool) -> Result<(), StorageError> {
        if self.broken.load(Ordering::Relaxed) {
            return Err(StorageError::Poisoned);
        }
        let is_exempt = || self.reserve_used_bytes().is_some() && self.exemptions.contains(key);
        if self.disk_full.load(Ordering::Relaxed) && !frees_space && !is_exempt() {
            return Err(StorageError::DiskFull { free_bytes_min: self.free_bytes_min.load(Ordering::Relaxed) });
        }
        if self.disk_stalled.load(Ordering::Relaxed) {
            return Err(StorageError::Unresponsive);
        }
        self.stall.check(&*self.engine)?;
        if self.clean_stop.load(Ordering::Relaxed) { Err(StorageError::Stopped) } else { Ok(()) }
    }

    /// Records the engine's size and the free disk space, and updates `disk_full`.
    pub(super) fn check_disk(&self) {
        self.counters.disk_bytes.store(self.engine.disk_bytes(), Ordering::Release);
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

    /// See [`Store::reserve_used_bytes`](super::store::Store::reserve_used_bytes).
    pub(super) fn reserve_used_bytes(&self) -> Option<u64> {
        let (free, floor) = (self.free_bytes.load(Ordering::Relaxed), self.free_bytes_min.load(Ordering::Relaxed));
        (free >= (floor / 2).min(ROOM_BYTES_MIN)).then(|| floor.saturating_sub(free))
    }

    /// Whether the last check found at least `bytes`, and at least the configured minimum, of free space.
    pub(super) fn has_room(&self, bytes: u64) -> bool {
        self.free_bytes.load(Ordering::Relaxed) >= self.free_bytes_min.load(Ordering::Relaxed).max(bytes)
    }
}
