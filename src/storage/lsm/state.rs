//! The engine's shared state. It presents the memtables and the data on disk as one view, and makes commits wait while
//! the memtables are full.

mod flush;

use std::collections::{BTreeSet, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex, RwLock};

use super::blob_gc::{Blob, Named};
use super::blob_stubs::{LiveStubs, is_stub};
use super::blobs::{BLOB_BYTES_MIN, Blobs};
use super::derived_tables::DerivedTables;
use super::disk_tables::{DiskTables, FLUSHED_KEY, Snapshot};
use super::edited_keys::EditedKeys;
use super::fsync_failure::FsyncFailure;
use super::memtable::Memtable;
use super::merge;
use super::meta_memtable::{Key, MemtableRange, MetaMemtable};
use super::read_ahead::ReadAhead;
use super::settings::{DiskSettings, FULL_TABLES_MAX, LOG_BYTES_MAX, LOG_SHARE};
use super::slow_reads::SlowReads;
use super::value_files::ValueFiles;
use super::wal::{PreallocatedSegments, Unsynced};
use super::write_delay::{DELAYED_FROM, WriteDelay};
use crate::domain::object::delta::is_block;
use crate::domain::object::patch::patched_bytes_min;
use crate::domain::object::record::{Record, is_string, is_whole};
use crate::runtime::heap;
use crate::storage::checkpoint::Checkpoint;
use crate::storage::derived::is_journal;
use crate::storage::engine::{Keyspace, Pending, Visit, Write};
use crate::storage::error::StorageError;
use crate::storage::key_value::{DIFFED_RECORD_BYTES_MIN, KeyValue};

/// The allocator keeps megabytes for each thread that has read a record of this size.
const LARGE_READ_BYTES: usize = 16 << 10;

/// The maximum time to wait for a memtable flush.
const ROOM_WAIT_MAX: Duration = Duration::from_secs(60);

/// The maximum number of records queued for moving their values to blob files. A later scan finds the others.
const MISPLACED_MAX: usize = 1024;

/// The engine's state, except for the log. It is shared with the background threads.
pub(super) struct EngineState {
    pub(super) tables: DiskTables,
    pub(super) derived: DerivedTables,
    pub(super) log_folder: PathBuf,
    memtable_bytes: u64,
    /// The memtable for objects.
    pub(super) memtable: Memtable,
    /// The memtables for hints and metadata, and the log segments of each table.
    memory: RwLock<InMemory>,
    /// The bytes of hints and metadata written to the active table.
    others_bytes: AtomicU64,
    /// The mutex for `changed`, on which commits wait for capacity and the flusher waits for work. It guards no data.
    waiting: Mutex<()>,
    changed: Condvar,
    pub(super) preallocated: PreallocatedSegments,
    pub(super) values: ValueFiles,
    pub(super) blobs: Blobs,
    stubs: LiveStubs,
    pub(super) edited: EditedKeys,
    /// Keys whose next commit decides which blobs of their current record become garbage.
    pending_edits: Mutex<BTreeSet<Bytes>>,
    pub(super) read_ahead: Arc<ReadAhead>,
    pub(super) slow_reads: SlowReads,
    /// Keys of records with large values that an older release left in its tables.
    misplaced: Mutex<BTreeSet<Bytes>>,
    /// Whether the log has been replayed. Blobs that are replaced during the replay are found by the scan of the blob
    /// files.
    pub(super) is_replayed: AtomicBool,
    write_delay: Mutex<WriteDelay>,
    opened: Instant,
    deferred_closes: Mutex<Vec<Unsynced>>,
    checkpoint: Option<Checkpoint>,
    pub(super) doubt: FsyncFailure,
    syncing: AtomicBool,
    failed: AtomicBool,
    closing: AtomicBool,
    log_bytes: AtomicU64,
}

/// A full memtable, and the log segments that hold its writes.
struct LoggedTable {
    /// The table number that its objects have in the [`Memtable`].
    number: u32,
    /// Its hints and metadata, including the log position that it covers.
    table: MetaMemtable,
    segments: Vec<u64>,
    /// The last record of the log that belongs to it.
    last: u64,
}

/// The active memtable and the full ones.
#[derive(Default)]
struct InMemory {
    active: MetaMemtable,
    /// The log segments of the active table. The last one is the newest segment.
    segments: Vec<u64>,
    /// The full memtables, oldest first.
    full: VecDeque<Arc<LoggedTable>>,
}

/// A snapshot of a key range.
pub(super) struct ReadSnapshot {
    /// The range in each memtable, newest first.
    pub(super) in_memory: Vec<MemtableRange>,
    /// The snapshot of the on-disk tables. It is `None` for objects, which use `scan_objects` instead.
    pub(super) tables: Option<Snapshot>,
}

impl EngineState {
    /// Creates a state with empty memtables. Call `begin_segment` before the first change.
    pub(super) fn new(
        tables: DiskTables,
        derived: DerivedTables,
        blobs: Blobs,
        log_folder: PathBuf,
        settings: &DiskSettings,
    ) -> EngineState {
        let memtable = Memtable::new(settings.record_bytes, settings.memtable_bytes);
        memtable.lend(tables.objects.borrowed_bytes());
        let state = EngineState {
            tables,
            derived,
            memtable_bytes: settings.memtable_bytes,
            memtable,
            memory: RwLock::default(),
            others_bytes: AtomicU64::new(0),
            waiting: Mutex::new(()),
            changed: Condvar::new(),
            preallocated: PreallocatedSegments::new(log_folder.clone()),
            values: ValueFiles::new(log_folder.clone()),
            blobs,
            stubs: LiveStubs::default(),
            edited: EditedKeys::default(),
            pending_edits: Mutex::default(),
            read_ahead: Arc::default(),
            slow_reads: SlowReads::default(),
            misplaced: Mutex::default(),
            is_replayed: AtomicBool::new(false),
            write_delay: Mutex::new(WriteDelay::new(settings.memtable_bytes)),
            opened: Instant::now(),
            deferred_closes: Mutex::default(),
            checkpoint: settings.checkpoint.clone(),
            doubt: FsyncFailure::new(log_folder.clone()),
            syncing: AtomicBool::new(false),
            failed: AtomicBool::new(false),
            closing: AtomicBool::new(false),
            log_bytes: AtomicU64::new(0),
            log_folder,
        };
        state.count_log_bytes();
        state
    }

    /// Prefetches objects: from disk into memory if reads have been slow, and otherwise into the CPU cache.
    pub(super) fn fetch_ahead(&self, keys: &[&[u8]]) -> Option<Pending> {
        if self.slow_reads.are_common() {
            let absent = keys.iter().filter(|key| !self.memtable.has(key)).map(|key| Bytes::copy_from_slice(key));
            let absent: Vec<Bytes> = absent.collect();
            if !absent.is_empty() {
                return Some(self.read_ahead.begin(absent));
            }
        }
        if keys.len() > 1 {
            self.memtable.fetch_ahead(keys);
        }
        None
    }

    pub(super) fn get(&self, space: Keyspace, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        if space != Keyspace::Objects {
            return self.in_memory(space, key).map_or_else(|| self.tables.get(space, key), Ok);
        }
        self.get_object(key, false)
    }

    /// Returns an object's record. For a read-ahead (`is_ahead`), a miss is cached too, because another read follows.
    pub(super) fn get_object(&self, key: &[u8], is_ahead: bool) -> Result<Option<Bytes>, StorageError> {
        let change_token = match self.memtable.look(key) {
            Ok(record) => return Ok(record),
            Err(change_token) => change_token,
        };
        let read = || self.tables.get(Keyspace::Objects, key);
        let found = if is_ahead { self.slow_reads.count(read) } else { self.slow_reads.run(read) }?;
        if found.is_some() || is_ahead {
            self.memtable.remember(key, found.as_deref(), change_token);
        }
        // Dozens of threads take turns on a slow disk, and each would keep the freed blocks of its large reads.
        if found.as_ref().is_some_and(|record| record.len() >= LARGE_READ_BYTES) && self.slow_reads.are_common() {
            heap::end_job();
        }
        Ok(found)
    }

    /// The value against which the log should try to encode a write as a diff.
    pub(super) fn diff_base(&self, write: &Write) -> Option<Bytes> {
        let new = write.value().filter(|new| write.space == Keyspace::Objects && new.len() >= patched_bytes_min())?;
        if new.len() < DIFFED_RECORD_BYTES_MIN && is_whole(new) && !is_block(new) {
            return None;
        }
        // Most strings are replaced by unrelated ones.
        if is_string(new) && !self.edited.contains(write.key()) {
            return None;
        }
        self.memtable.logged(write.key())
    }

    /// Empties the row cache after the tables have lost entries. A cached record would hide that loss from the rebuild.
    pub(super) fn forget_cached(&self) {
        self.memtable.forget_clean();
    }

    /// Iterates over the unflushed objects in key order.
    pub(super) fn unflushed(&self) -> impl Iterator<Item = KeyValue> {
        self.memtable.of_table(u32::MAX, 1).flatten()
    }

    /// Looks up a hint or metadata key in the memtables. Returns `Some(None)` for a tombstone.
    fn in_memory(&self, space: Keyspace, key: &[u8]) -> Option<Option<Bytes>> {
        let key = Key::new(Bytes::copy_from_slice(key));
        let memory = self.memory.read();
        let full = || memory.full.iter().rev().find_map(|full| full.table.get(space, &key));
        memory.active.get(space, &key).or_else(full)
    }

    /// Returns a snapshot of the hints or metadata in `from..to` (unbounded if `to` is `None`).
    pub(super) fn read_snapshot(&self, space: Keyspace, from: &[u8], to: Option<&[u8]>) -> ReadSnapshot {
        let memory = self.memory.read();
        let newest_first = std::iter::once(&memory.active).chain(memory.full.iter().rev().map(|full| &full.table));
        // Take both snapshots under the lock. A memtable is removed only after its flush, so no entry is missed.
        ReadSnapshot {
            in_memory: newest_first.map(|table| table.part(space, from, to)).collect(),
            tables: self.tables.snapshot(space),
        }
    }

    /// Scans objects; see [`Engine::scan`](crate::storage::engine::Engine::scan).
    pub(super) fn scan_objects(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut Visit<'_>,
    ) -> Result<(), StorageError> {
        let mut from = Bytes::copy_from_slice(from);
        loop {
            let page = self.memtable.page(&from, to, u32::MAX);
            let entries = page.entries.iter().map(|entry| (entry.key(), entry.value()));
            // Take this snapshot after reading the memtable, so that it includes any entry flushed in the meantime.
            let tables = self.tables.objects.snapshot();
            let tables = tables.range(&from, page.next.as_deref().or(to));
            let mut see = |key: &[u8], record: &[u8]| {
                if is_misplaced(record) {
                    self.note_misplaced(key);
                }
                visit(key, record)
            };
            let flow = merge::visit(vec![merge::layer(entries)], tables, &mut see)?;
            match page.next {
                Some(next) if flow.is_continue() => from = next,
                _ => return Ok(()),
            }
        }
    }

    fn note_misplaced(&self, key: &[u8]) {
        let mut misplaced = self.misplaced.lock();
        if misplaced.len() < MISPLACED_MAX {
            misplaced.insert(Bytes::copy_from_slice(key));
        }
    }

    /// Takes a key whose record was seen with large values inline.
    pub(super) fn take_misplaced(&self) -> Option<Bytes> {
        self.misplaced.lock().pop_first()
    }

    /// Returns the number of memtables that are waiting for a flush.
    pub(super) fn full_tables(&self) -> usize {
        self.memory.read().full.len()
    }

    /// Makes the key's next commit report the blobs that it drops, even if the old record has left the row cache.
    pub(super) fn check_blobs_at_commit(&self, key: &[u8]) {
        self.pending_edits.lock().insert(Bytes::copy_from_slice(key));
    }

    /// Returns the writes whose keys have pending edits, and clears those marks.
    fn take_pending_edits<'a>(&self, writes: impl Iterator<Item = &'a KeyValue>) -> Vec<&'a KeyValue> {
        let mut pending = self.pending_edits.lock();
        if pending.is_empty() {
            return Vec::new();
        }
        writes.filter(|write| pending.remove(write.key())).collect()
    }

    /// Applies one commit to the memtables. Must not be called concurrently.
    pub(super) fn apply(&self, writes: &[Write]) {
        let objects = writes.iter().filter(|write| write.space == Keyspace::Objects).map(|write| &write.keyed);
        let mut replaced = |new: &KeyValue, old: &Bytes| {
            if self.is_replayed.load(Ordering::Relaxed) {
                self.blobs.replaced(new.key(), old, new.shared_value().as_ref(), self.newest_segment());
            }
        };
        for new in self.take_pending_edits(objects.clone()) {
            // If the old record is unreadable, the next incarnation finds its blobs.
            if let Ok(Some(old)) = self.get_object(new.key(), false) {
                replaced(new, &old);
            }
        }
        self.memtable.apply(objects.clone(), &mut replaced);
        self.stubs.apply(objects, &mut replaced);
        writes
            .iter()
            .filter(|write| is_journal(write))
            .filter_map(Write::value)
            .for_each(|notes| self.derived.append(notes));
        let mut others =
            writes.iter().filter(|write| write.space != Keyspace::Objects && !is_journal(write)).peekable();
        if others.peek().is_some() {
            let mut memory = self.memory.write();
            for write in others {
                self.others_bytes.fetch_add(write.keyed.bytes() as u64, Ordering::Relaxed);
                memory.active.apply(write);
            }
        }
    }

    /// Whether the active memtable is full, given the size of its log.
    pub(super) fn is_full(&self, log_bytes: u64) -> bool {
        let held = self.memtable.active_bytes() + self.others_bytes.load(Ordering::Relaxed);
        held >= self.memtable_bytes || log_bytes >= (self.memtable_bytes * LOG_SHARE).min(LOG_BYTES_MAX)
    }

    /// Whether commits are being delayed because flushes cannot keep up.
    pub(super) fn is_behind(&self) -> bool {
        self.memory.read().full.len() >= DELAYED_FROM
    }

    /// The oldest segment of the log that is needed.
    pub(super) fn needed_from(&self) -> u64 {
        let memory = self.memory.read();
        let oldest = memory.full.front().map_or(&memory.segments, |full| &full.segments);
        oldest.first().copied().unwrap_or_default()
    }

    pub(super) fn newest_segment(&self) -> u64 {
        self.memory.read().segments.last().copied().unwrap_or_default()
    }

    /// Runs one round of blob garbage collection. Returns whether more work is ready.
    pub(super) fn tidy_blobs(&self) -> bool {
        let segments = (self.needed_from(), self.newest_segment());
        let tidied = self.blobs.tidy(segments, &|key, blob| self.named(key, blob));
        tidied.unwrap_or_else(|error| {
            tracing::warn!(%error, "could not reclaim the space of deleted values; will retry; check this node's \
                disk");
            false
        })
    }

    /// Finds which record refers to a blob. An unreadable record is assumed to refer to it.
    fn named(&self, key: &[u8], blob: &Blob) -> Named {
        let names = |found: Result<Option<Bytes>, StorageError>| match found {
            Ok(Some(record)) if is_whole(&record) => false,
            Ok(Some(record)) => Record::decode(&record)
                .map_or(true, |record| record.object.apart().any(|apart| Blob::from(apart) == *blob)),
            Ok(None) => false,
            Err(_) => true,
        };
        let newest = self.get(Keyspace::Objects, key);
        if matches!(&newest, Ok(Some(entry)) if is_stub(entry)) {
            self.stubs.found(key, || self.get(Keyspace::Objects, key).ok()?);
        }
        match blob {
            _ if names(newest) => Named::ByNewest,
            _ if names(self.tables.get(Keyspace::Objects, key)) => Named::ByTables,
            _ => Named::Nowhere,
        }
    }

    /// Waits until all full memtables are flushed.
    pub(super) fn wait_until_written(&self) -> Result<(), StorageError> {
        self.wait_until(|| self.full_tables() == 0)
    }

    /// Whether the flush queue can take another memtable.
    pub(super) fn has_room(&self) -> bool {
        self.memory.read().full.len() < FULL_TABLES_MAX
    }

    /// Waits until the flush queue can take another memtable. To avoid blocking, check [`EngineState::has_room`] first.
    pub(super) fn wait_for_room(&self) -> Result<(), StorageError> {
        self.wait_until(|| self.has_room())
    }

    fn wait_until(&self, is_so: impl Fn() -> bool) -> Result<(), StorageError> {
        let until = Instant::now() + ROOM_WAIT_MAX;
        let mut waiting = self.waiting.lock();
        loop {
            self.check()?;
            if is_so() {
                return Ok(());
            }
            if self.changed.wait_until(&mut waiting, until).timed_out() {
                return Err(StorageError::Stalled { waited_ms: ROOM_WAIT_MAX.as_millis() as u64 });
            }
        }
    }

    /// Queues the active memtable, which ends at log record `last`, and starts a new one. No commit may run meanwhile.
    pub(super) fn rotate_memtable(&self, last: u64) {
        let mut memory = self.memory.write();
        let segments = std::mem::take(&mut memory.segments);
        let mut table = std::mem::take(&mut memory.active);
        let number = self.memtable.begin_table();
        table.apply(&Write::put(Keyspace::Meta, FLUSHED_KEY, last.to_be_bytes()));
        memory.full.push_back(Arc::new(LoggedTable { number, table, segments, last }));
        self.others_bytes.store(0, Ordering::Relaxed);
        drop(memory);
        self.wake();
    }

    /// Records that later changes go to this log segment.
    pub(super) fn begin_segment(&self, number: u64) {
        self.memory.write().segments.push(number);
        self.blobs.begin_file();
    }

    /// Throttles a commit of `bytes` while full memtables are waiting.
    pub(super) fn delay_write(&self, bytes: u64) {
        let full_tables = self.memory.read().full.len();
        let pause = self.write_delay.lock().pause(bytes, full_tables, self.opened.elapsed());
        if !pause.is_zero() {
            std::thread::sleep(pause);
        }
    }

    /// Whether a commit may be delayed by throttling or by an fsync of the log.
    pub(super) fn is_busy(&self) -> bool {
        self.syncing.load(Ordering::Relaxed) || self.is_behind()
    }

    /// Hands segments to the flush thread to be closed.
    pub(super) fn defer_close(&self, segments: Vec<Unsynced>) {
        self.deferred_closes.lock().extend(segments);
    }

    /// Returns an error if an earlier write or fsync has failed.
    pub(super) fn check(&self) -> Result<(), StorageError> {
        if self.failed.load(Ordering::Acquire) || self.doubt.is_raised() { Err(StorageError::Poisoned) } else { Ok(()) }
    }

    /// Marks the engine as failed, so that it refuses further writes.
    pub(super) fn fail(&self, error: &dyn std::fmt::Display) -> StorageError {
        self.failed.store(true, Ordering::Release);
        self.wake();
        StorageError::write(error)
    }

    pub(super) fn note_log_bytes(&self, bytes: u64) {
        self.log_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(super) fn disk_bytes(&self) -> u64 {
        self.tables.disk_bytes()
            + self.derived.disk_bytes()
            + self.log_bytes.load(Ordering::Relaxed)
            + self.blobs.bytes()
    }

    fn count_log_bytes(&self) {
        let files = std::fs::read_dir(&self.log_folder).into_iter().flatten().flatten();
        let bytes = files.filter_map(|file| file.metadata().ok()).map(|file| file.len()).sum();
        self.log_bytes.store(bytes, Ordering::Relaxed);
    }

    fn wake(&self) {
        drop(self.waiting.lock());
        self.changed.notify_all();
    }
}

/// Whether a record may contain large values that belong in blob files.
pub(super) fn is_misplaced(record: &[u8]) -> bool {
    record.len() >= BLOB_BYTES_MIN && is_whole(record)
}
