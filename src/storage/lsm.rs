//! The on-disk storage engine: an LSM tree made of a write-ahead log, memtables and SSTables, with large values in blob
//! files.
//!
//! Objects are stored in Dynamis's own tree of [`sstables`], which uses fjall's table format. fjall's database holds
//! only hints and metadata; [`disk_tables`] combines the two.
//!
//! Large values are written once, to [blob files](blobs). The log, memtables and SSTables hold only the rest of each
//! [record](crate::domain::object::record), so reading or writing a record without its values does not pay for them.
//!
//! Callers always commit whole records. If little has changed, the engine writes only a diff, both to the
//! [log](wal_record) and to the [blob files](blob_edits).
//!
//! # Why fjall's journal and memtables are not used
//! fjall holds a keyspace's lock while it fsyncs its manifest (10 to 40 ms), unlinks tables or frees a full memtable,
//! and it holds the journal's lock while it fsyncs the journal. Every commit would wait for those operations. Here,
//! commits need neither lock and cost half as much: there is no second copy into a journal, and a value that is
//! overwritten before the flush never reaches an SSTable. Hints and metadata reach fjall already sorted, through its
//! ingestion API.
//!
//! # Contract
//! In addition to the [`engine`](super::engine) contract:
//! - Everything that is not yet in an SSTable is in the log, in commit order. Besides the callers' metadata,
//!   [`Keyspace::Meta`] holds the log position that the SSTables cover ([`FLUSHED_KEY`]), and it is ingested last.
//! - At most [`FULL_TABLES_MAX`](settings::FULL_TABLES_MAX) full memtables wait to be flushed, and a commit that would
//!   fill another waits for a flush. This bounds memory to `(FULL_TABLES_MAX + 1) × memtable_bytes`. It bounds the log
//!   to [`LOG_SHARE`](settings::LOG_SHARE) times that amount, and also to `FULL_TABLES_MAX + 1` times
//!   [`LOG_BYTES_MAX`](settings::LOG_BYTES_MAX). One commit may exceed each bound. [`write_delay`] slows commits down
//!   before the limit is reached.
//! - The space of replaced or removed large values is reclaimed within seconds ([`RECLAIM_AFTER`]).
//! - After a failed write or flush, nothing more is written until the engine is reopened; reads continue. Data that may
//!   not have reached the disk is [rewritten](wal_rewrite) first, because retrying a failed fsync does not make it
//!   durable.

pub(super) mod sstables;
mod disk_tables;
mod derived_tables;
pub(super) mod fjall_files;
mod fjall_reset;
mod table_errors;
mod parallel_fsync;
mod slow_reads;
mod blobs;
mod blob_edits;
mod blob_stubs;
mod edited_keys;
mod memtable;
mod fsync_failure;
mod state;
mod blob_gc;
mod wal;
pub(super) mod merge;
mod snapshot;
mod write_delay;
mod memtable_shard;
mod read_ahead;
mod settings;
mod wal_record;
mod wal_replay;
mod wal_rewrite;
mod meta_memtable;
mod value_files;

use std::cell::RefCell;
use std::collections::HashSet;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::domain::object::value::{BlobRef, BlobValue};
use crate::runtime::env::OwnedThread;

use super::damage::{HINTS_LOST_KEY, LogDamage, ReportLoss, TableCheck};
use super::damage_log;
use super::data_dir::checksummed_file::{self, At, FileError};
use super::data_dir::commit_id::{COMMIT_ID_KEY, CommitId};
use super::data_dir::directories;
use super::engine::{Background, DerivedRequest, Engine, Keyspace, ObjectSnapshot, Pending, Visit, Write, check_key};
use super::error::{OpenError, StorageError};
use super::key_value::KeyValue;
use blob_edits::BlobEdits;
use blob_stubs::scan_entries;
use blobs::Blobs;
use derived_tables::DerivedTables;
use disk_tables::{DiskTables, FLUSHED_KEY, OBJECTS_FOLDER};
pub use settings::DiskSettings;
use settings::MIB;
use state::{EngineState, is_misplaced};
use wal::{Unsynced, Wal};
use wal_replay::{Found, Salvager};

/// If an unreferenced blob has waited this long for a flush, the memtable is flushed early so that the blob can be
/// deleted.
const RECLAIM_AFTER: Duration = Duration::from_secs(10);

/// The bytes of large values to move per call from an older release's tables to blob files.
const MOVED_BYTES: u64 = 64 * MIB;

/// The maximum number of consecutive rounds of blob garbage collection.
const TIDY_ROUNDS: usize = 10;

pub struct DiskEngine {
    /// Dropped first, because it uses the state.
    _flusher: OwnedThread,
    _readers: OwnedThread,
    state: Arc<EngineState>,
    log: Mutex<Wal>,
    blob_edits: BlobEdits,
    /// Whether commits of an earlier incarnation were missing at open.
    lacks_commits: bool,
    log_damage: LogDamage,
    /// Whether the log has a damaged record whose changes are still in the memtables. After a flush, that part of the
    /// log is no longer needed.
    is_log_damaged: AtomicBool,
}

impl DiskEngine {
    /// Opens or creates the engine in `folder`. This may take a second, because it replays the log.
    pub fn open(folder: &Path, settings: &DiskSettings) -> Result<DiskEngine, OpenError> {
        DiskEngine::open_after(folder, settings, None)
    }

    /// Like [`DiskEngine::open`], but takes the last commit that is known to be fsynced. Knowing that commit lets the
    /// engine work around damage in its log and its metadata; see [`Engine::log_damage`].
    pub fn open_after(
        folder: &Path,
        settings: &DiskSettings,
        synced: Option<CommitId>,
    ) -> Result<DiskEngine, OpenError> {
        let begun = Instant::now();
        directories::create(folder)?;
        let log_folder = log_folder(folder);
        let tables = fjall_reset::open_tables(folder, &log_folder, settings.tables(), synced)?;
        let tables_ms = begun.elapsed().as_millis() as u64;
        directories::create(&log_folder)?;
        let in_tables = flushed(&tables, folder)?;
        settings.checkpoint.iter().for_each(|checkpoint| checkpoint.found(in_tables));
        let flushed = in_tables.max(wal::outdated(&log_folder)?);
        let meta = |key: Bytes| tables.get(Keyspace::Meta, &key).map_err(|error| OpenError::of_engine(folder, error));
        // Recreated metadata holds the newest commit id instead of the last flushed one, so it cannot show which log
        // records were fsynced.
        let commit_id = if meta(HINTS_LOST_KEY)?.is_some() { None } else { meta(COMMIT_ID_KEY)? };
        let mut salvager = Salvager::new(synced, commit_id.and_then(|id| CommitId::decode(&id)));
        let blobs = Blobs::open(folder.join("blobs"), settings.value_bytes)?;
        let state = EngineState::new(tables, DerivedTables::open(folder)?, blobs, log_folder.clone(), settings);
        let mut reading = Reading { state: &state, last: flushed, bytes: 0, unsynced: Vec::new() };
        let sound = RefCell::new(HashSet::new());
        let has_values = |write: &Write| state.blobs.has_all_of(write, &mut sound.borrow_mut());
        let base = |key: &[u8]| state.memtable.logged(key);
        let found = wal_replay::replay(&log_folder, flushed, &has_values, &base, &mut salvager, &mut |found| {
            reading.take(found)
        })?;
        let log = Wal::open(&log_folder, found.next_number, found.next_sequence, reading.unsynced).at(&log_folder)?;
        tracing::info!(
            tables_ms,
            log_ms = begun.elapsed().as_millis() as u64 - tables_ms,
            "the storage engine was opened"
        );
        state.values.tidy().at(&log_folder)?;
        state.preallocated.continue_after(log.number());
        state.begin_segment(log.number());
        state.memtable.end_replay();
        let lacks_commits = state.doubt.found(log.next_sequence() - 1)? || salvager.has_cut_log;
        if salvager.has_found_damage {
            state.derived.clear().map_err(|error| OpenError::of_engine(folder, error))?;
        }
        state.is_replayed.store(true, Ordering::Relaxed);
        let state = Arc::new(state);
        let reader = state.clone();
        let read = move |key: &[u8]| drop(reader.get_object(key, true));
        Ok(DiskEngine {
            _flusher: state.start_flusher().at(folder)?,
            _readers: state.read_ahead.clone().start_readers(read).at(folder)?,
            state,
            log: Mutex::new(log),
            blob_edits: BlobEdits::default(),
            lacks_commits,
            log_damage: salvager.damage,
            is_log_damaged: AtomicBool::new(salvager.has_found_damage),
        })
    }

    /// Fsyncs log segments.
    fn force(&self, segments: &[Unsynced]) -> Result<(), StorageError> {
        self.state.check()?;
        let synced = self.state.doubt.force(|| self.state.blobs.sync_with(|| wal::sync(segments)));
        synced.map_err(|error| self.state.fail(&error))
    }

    /// Commits writes; see [`Engine::commit`].
    fn enter(&self, log: &mut Wal, writes: &[Write], sync: bool) -> Result<u64, StorageError> {
        self.state.check()?;
        if self.state.is_full(log.bytes()) {
            self.rotate(log)?;
        }
        let shrunk = self.blob_edits.shrink(&self.state, writes).map_err(|error| self.state.fail(&error))?;
        let (writes, edited_bytes) = shrunk.as_ref().map_or((writes, 0), |(writes, bytes)| (writes, *bytes));
        let apart = self.state.blobs.put_blob(writes).map_err(|error| self.state.fail(&error))?;
        let (writes, blob_bytes) = apart.as_ref().map_or((writes, 0), |(writes, bytes)| (writes, *bytes));
        let base = |write: &Write| self.state.diff_base(write);
        let bytes = log.append(writes, &self.state.values, &base).map_err(|error| self.state.fail(&error))?;
        log.count_blobs(blob_bytes + edited_bytes);
        self.state.note_log_bytes(bytes);
        if sync {
            self.force(&log.unsynced())?;
            self.state.defer_close(log.all_synced());
        }
        self.state.apply(writes);
        self.state.doubt.committed(log.next_sequence() - 1);
        Ok(bytes + blob_bytes)
    }

    /// Forces a flush if a blob has awaited deletion for `pause`. Also moves large values from an older release's
    /// tables to blob files.
    fn tidy_after(&self, pause: Duration) -> Result<(), StorageError> {
        if self.state.check().is_err() {
            return Ok(());
        }
        let is_due = self.state.blobs.waits_since().is_some_and(|since| since.elapsed() >= pause);
        // If full memtables are waiting, a flush is coming anyway.
        if is_due && self.state.full_tables() == 0 {
            self.rotate(&mut self.log.lock())?;
        }
        let mut bytes = 0;
        while bytes < MOVED_BYTES
            && let Some(key) = self.state.take_misplaced()
        {
            bytes += self.put_blob(&key)?;
        }
        Ok(())
    }

    /// Rewrites a record to move its large values to blob files, unless a concurrent write does so first. Returns its
    /// size.
    fn put_blob(&self, key: &Bytes) -> Result<u64, StorageError> {
        let Some(record) = self.state.get(Keyspace::Objects, key)?.filter(|record| is_misplaced(record)) else {
            return Ok(0);
        };
        let keyed = KeyValue::copied(key, &record);
        // A large record may consist only of small values, and then it stays as it is.
        if !self.state.blobs.prepare(&keyed, false).map_err(|error| self.state.fail(&error))? {
            return Ok(0);
        }
        let mut log = self.log.lock();
        if self.state.get(Keyspace::Objects, key)?.is_some_and(|now| now == record) {
            self.enter(&mut log, &[Write { space: Keyspace::Objects, keyed }], false)?;
        }
        Ok(record.len() as u64)
    }

    /// Checks the records of the log that are not flushed yet. Returns the number of bytes read.
    fn check_log(&self) -> Result<u64, StorageError> {
        let folder = &self.state.log_folder;
        let needed_from = self.state.needed_from();
        let flushed = self.state.tables.get(Keyspace::Meta, &FLUSHED_KEY)?;
        let flushed = flushed.and_then(|bytes| bytes[..].try_into().ok()).map_or(0, u64::from_be_bytes);
        let wanted =
            flushed.max(wal::outdated(folder).map_err(StorageError::read)?) + 1..self.log.lock().next_sequence();
        let mut bytes = 0;
        let is_intact = wal_replay::is_intact(folder, wanted, &mut bytes);
        // A flush deletes segments, and a failed write leaves a gap. Neither is damage.
        let is_settled = self.state.needed_from() == needed_from && self.state.check().is_ok();
        if is_settled && !is_intact.map_err(StorageError::read)? && !self.is_log_damaged.swap(true, Ordering::Relaxed) {
            damage_log::record(folder, "flushing the memtables, which hold the same data");
        }
        Ok(bytes)
    }

    /// Drops the hints or the metadata if one of their tables is damaged.
    fn repair_metadata(&self) -> Result<(), StorageError> {
        for space in [Keyspace::Hints, Keyspace::Meta] {
            let Some(path) = self.state.tables.damaged_table(space)? else { continue };
            damage_log::record(&path, "dropping hints or metadata that the node can derive again; no objects are lost");
            self.commit(&[Write::put(Keyspace::Meta, HINTS_LOST_KEY, [])], true)?;
            self.state.tables.reset(space)?;
        }
        Ok(())
    }

    /// Queues the active memtable for flushing and starts a new one. Blocks while the flush queue is full.
    fn rotate(&self, log: &mut Wal) -> Result<(), StorageError> {
        self.state.wait_for_room()?;
        let last = log.next_sequence() - 1;
        let spare = self.state.preallocated.take().map_err(|error| self.state.fail(&error))?;
        let dropped = log.rotate(spare, self.state.needed_from()).map_err(|error| self.state.fail(&error))?;
        self.state.defer_close(dropped);
        self.state.rotate_memtable(last);
        self.state.begin_segment(log.number());
        Ok(())
    }
}

/// The state of a log replay.
struct Reading<'a> {
    state: &'a EngineState,
    /// The last record read.
    last: u64,
    /// The size of the segments that belong to the active memtable.
    bytes: u64,
    unsynced: Vec<Unsynced>,
}

impl Reading<'_> {
    fn take(&mut self, found: Found) -> Result<(), FileError> {
        let segment = match found {
            Found::Segment(segment) => segment,
            Found::Commit(writes) => {
                self.last += 1;
                // The log of an older release may contain large values.
                let apart = self.state.blobs.put_blob(&writes).at(&self.state.blobs.folder)?;
                self.state.apply(apart.as_ref().map_or(&writes, |(writes, _)| writes));
                return Ok(());
            }
        };
        self.bytes += segment.bytes;
        self.state.begin_segment(segment.number);
        self.state.values.found(segment.number, segment.values);
        let values = self.state.values.reopened(&[segment.number]).at(&self.state.log_folder)?;
        self.unsynced.extend(values.into_iter().map(|value| (segment.number, value)));
        self.unsynced.push(segment.reopened);
        if self.state.is_full(self.bytes) {
            self.state.rotate_memtable(self.last);
            self.bytes = 0;
        }
        Ok(())
    }
}

/// The last log record that has been flushed to the tables on disk.
fn flushed(tables: &DiskTables, folder: &Path) -> Result<u64, OpenError> {
    let found = tables.get(Keyspace::Meta, &FLUSHED_KEY).map_err(|error| OpenError::of_engine(folder, error))?;
    let Some(bytes) = found else { return Ok(0) };
    let malformed = |_| OpenError::corrupt(folder, "the log position in its tables is malformed");
    Ok(u64::from_be_bytes(<[u8; 8]>::try_from(&bytes[..]).map_err(malformed)?))
}

impl Engine for DiskEngine {
    fn get(&self, space: Keyspace, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        match space {
            Keyspace::Objects => self.state.blobs.get_entry(|| self.state.get(space, key)),
            _ => self.state.get(space, key),
        }
    }

    fn derived(&self, request: DerivedRequest<'_, '_>) -> Result<(), StorageError> {
        self.state.derived.serve(request)
    }

    fn fetch_ahead(&self, keys: &[&[u8]]) -> Option<Pending> {
        self.state.fetch_ahead(keys)
    }

    fn has_slow_reads(&self) -> bool {
        self.state.slow_reads.are_common()
    }

    fn write_blobs_ahead(&self, record: &KeyValue, sync: bool) {
        if self.blob_edits.prepare(&self.state, record) {
            return;
        }
        let is_written = self.state.blobs.prepare(record, sync);
        let written = is_written.and_then(|done| if done { Ok(()) } else { self.state.values.write(record, sync) });
        if let Err(error) = written {
            tracing::warn!(%error, "could not write a large value ahead of its commit; the commit will retry");
        }
    }

    fn commit(&self, writes: &[Write], sync: bool) -> Result<(), StorageError> {
        writes.iter().try_for_each(|write| check_key(write.key()))?;
        let mut log = self.log.lock();
        let bytes = self.enter(&mut log, writes, sync)?;
        self.state.delay_write(bytes);
        Ok(())
    }

    fn can_commit_inline(&self) -> bool {
        let has_room = self.log.try_lock().is_some_and(|log| !self.state.is_full(log.bytes()));
        has_room && !self.state.is_busy()
    }

    fn is_full(&self) -> bool {
        // A thread that holds the log's lock is committing, so it has already found capacity.
        self.log.try_lock().is_some_and(|log| self.state.is_full(log.bytes())) && !self.state.has_room()
    }

    fn is_behind(&self) -> bool {
        self.state.is_behind()
    }

    fn steer_compaction(&self, is_paused: bool, bytes_per_s: u64) {
        self.state.tables.objects.steer(is_paused, bytes_per_s);
    }

    fn compact_all(&self) {
        self.state.tables.objects.compact_all();
        self.state.derived.compact_all();
    }

    fn background(&self) -> Background {
        Background { record_bytes: self.state.memtable.bytes(), ..self.state.tables.objects.background() }
    }

    fn sync(&self) -> Result<(), StorageError> {
        let mut log = self.log.lock();
        log.begin_fsync();
        if let Some(handle) = log.own_handle().filter(|_| self.state.blobs.are_synced()) {
            drop(log);
            self.state.check()?;
            return self.state.doubt.force_concurrently(|| handle.sync_data()).map_err(|error| self.state.fail(&error));
        }
        let segments = log.unsynced();
        drop(log);
        self.force(&segments)?;
        self.log.lock().synced(&segments);
        Ok(())
    }

    fn secure(&self) -> Result<(), StorageError> {
        let mut log = self.log.lock();
        if self.state.check().is_ok() {
            return Ok(());
        }
        // If no fsync has failed, one successful fsync is enough to trust the files.
        if self.state.doubt.force(|| self.state.blobs.sync().and_then(|()| wal::sync(&log.unsynced()))).is_err() {
            // The rewritten log has no notes.
            let derived = &self.state.derived;
            derived.spill(&derived.unspilled()).or_else(|_| derived.clear())?;
            wal_rewrite::rewrite(&mut log, &self.state).map_err(|error| self.state.fail(&error))?;
            self.state.doubt.settle().map_err(|error| self.state.fail(&error))?;
            tracing::warn!("rewrote the log from memory after a failed fsync; nothing was lost; check this disk");
        }
        Ok(())
    }

    fn is_in_doubt(&self) -> bool {
        self.state.doubt.is_raised()
    }

    fn lacks_commits(&self) -> bool {
        self.lacks_commits
    }

    fn scan(&self, space: Keyspace, from: &[u8], to: Option<&[u8]>, visit: &mut Visit<'_>) -> Result<(), StorageError> {
        if to.is_some_and(|to| to <= from) {
            return Ok(());
        }
        if space == Keyspace::Objects {
            return scan_entries(|see| self.state.scan_objects(from, to, see), |key| self.get(space, key), visit);
        }
        let read_snapshot = self.state.read_snapshot(space, from, to);
        let layers = read_snapshot.in_memory.iter().map(|part| merge::layer(part.entries())).collect();
        merge::visit(layers, read_snapshot.tables.into_iter().flat_map(|tables| tables.range(from, to)), visit)
            .map(drop)
    }

    fn scan_logged(&self, visit: &mut Visit<'_>) -> Result<(), StorageError> {
        let scan = |see: &mut Visit<'_>| {
            let mut unflushed = self.state.unflushed();
            let _ = unflushed.try_for_each(|entry| match entry.value() {
                Some(record) => see(entry.key(), record),
                None => ControlFlow::Continue(()),
            });
            Ok(())
        };
        scan_entries(scan, |key| self.get(Keyspace::Objects, key), visit)
    }

    fn value(&self, apart: &BlobValue) -> Result<Option<Bytes>, StorageError> {
        self.state.blobs.read(apart).map_err(StorageError::read)
    }

    fn expect_edit(&self, key: &[u8]) {
        self.state.edited.insert(key);
    }

    fn expects_edit(&self, key: &[u8]) -> bool {
        self.state.edited.contains(key)
    }

    fn replaced(&self, key: &[u8], old: &Bytes, new: Option<&Bytes>) {
        // If the new record may be stored as a diff, only its commit decides which old blobs it keeps.
        if new.is_some_and(|new| blob_edits::is_edit(&self.state, key, new)) {
            self.state.check_blobs_at_commit(key);
        } else {
            self.state.blobs.replaced(key, old, new, self.state.newest_segment());
        }
    }

    fn tidy(&self) -> Result<(), StorageError> {
        self.blob_edits.forget_unwanted();
        let mut rounds = 0..TIDY_ROUNDS;
        while rounds.next().is_some() && self.state.tidy_blobs() {}
        self.tidy_after(RECLAIM_AFTER)
    }

    fn give_back(&self) -> Result<(), StorageError> {
        // A value that is replaced during a flush needs another flush.
        for _ in 0..3 {
            self.rotate(&mut self.log.lock())?;
            self.state.wait_until_written()?;
            while self.state.tidy_blobs() {}
            if self.state.blobs.waits_since().is_none() {
                break;
            }
        }
        Ok(())
    }

    fn log_damage(&self) -> LogDamage {
        self.log_damage.clone()
    }

    fn has_damage(&self) -> bool {
        let tables = &self.state.tables;
        tables.objects.has_damage() || tables.is_suspect() || self.is_log_damaged.load(Ordering::Relaxed)
    }

    fn repair(&self, report: &mut ReportLoss<'_>) -> Result<(), StorageError> {
        let tables = &self.state.tables;
        let objects = tables
            .objects
            .repair(&mut |slots, discard| report(slots, &mut || discard().inspect(|()| self.state.forget_cached())));
        if tables.is_suspect() {
            tables.set_suspect(false);
            self.repair_metadata().inspect_err(|_| tables.set_suspect(true))?;
        }
        if self.is_log_damaged.load(Ordering::Relaxed) && self.state.has_room() {
            self.rotate(&mut self.log.lock())?;
            self.is_log_damaged.store(false, Ordering::Relaxed);
        }
        objects
    }

    fn table_ids(&self) -> Vec<u64> {
        self.state.tables.objects.ids()
    }

    fn check_table(&self, id: u64) -> Result<Option<TableCheck>, StorageError> {
        self.state.tables.objects.check(id).map_err(StorageError::read)
    }

    fn mark_table_damaged(&self, id: u64) {
        self.state.tables.objects.mark_damaged(id);
    }

    fn check_log_and_metadata(&self) -> Result<u64, StorageError> {
        let (tables, log_folder) = (&self.state.tables, &self.state.log_folder);
        if tables.damaged_table(Keyspace::Hints)?.or(tables.damaged_table(Keyspace::Meta)?).is_some() {
            tables.set_suspect(true);
        }
        for folder in [log_folder, &log_folder.with_file_name(OBJECTS_FOLDER)] {
            checksummed_file::check_all(folder).map_err(StorageError::read)?;
        }
        Ok(self.check_log()? + tables.fjall_bytes())
    }

    fn is_value_intact(&self, apart: &BlobRef) -> Result<bool, StorageError> {
        let is_intact = self.state.blobs.is_intact(apart).map_err(StorageError::read)?;
        if !is_intact {
            self.state.blobs.forget_cached();
        }
        Ok(is_intact)
    }

    fn snapshot(&self) -> Result<Box<dyn ObjectSnapshot>, StorageError> {
        let _no_commits = self.log.lock();
        Ok(Box::new(snapshot::DiskSnapshot::of(&self.state)))
    }

    fn disk_bytes(&self) -> u64 {
        self.state.disk_bytes()
    }

    fn retained_bytes(&self) -> u64 {
        self.state.tables.objects.obsolete_bytes() + self.state.blobs.postponed_bytes()
    }
}

pub(super) fn log_folder(folder: &Path) -> std::path::PathBuf {
    folder.join("log")
}

#[cfg(test)]
mod tests;
