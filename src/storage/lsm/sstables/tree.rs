//! The tree of SSTables: holds the current version and replaces it with the next one.

use std::collections::HashSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::ScopedJoinHandle;

use arc_swap::ArcSwap;
use bytes::Bytes;
use lsm_tree::{Table, UserKey, UserValue};
use parking_lot::{Condvar, Mutex};

use super::compression::{Dictionaries, Encoder, Stored};
use super::garbage::Estimates;
use super::manifest;
use super::policy::{self, RunSize};
use super::table::{SsTable, TableFolder, TableWriter, Tier};
use super::version::{Partition, Run, Version};
use crate::storage::data_dir::checksummed_file::At;
use crate::storage::data_dir::directories;
use crate::storage::engine::Background;
use crate::storage::error::{OpenError, StorageError};
use crate::storage::lsm::table_errors::read_error;

/// The size limits of a tree.
#[derive(Clone, Copy, Debug)]
pub(in crate::storage) struct Settings {
    /// Bytes for cached blocks.
    pub cache_bytes: u64,
    /// Bytes for pinned Bloom filters. The part above `cache_bytes` is borrowed from the row cache.
    pub filter_bytes: u64,
    /// How many files are kept open.
    pub open_files: usize,
    /// The size at which a run starts a new table.
    pub table_bytes: u64,
    /// A larger partition is split, up to `partitions_max`.
    pub partition_bytes: u64,
    /// The number of partitions at which splitting by size stops.
    pub partitions_max: usize,
}

/// The [LSM tree](super) of objects.
pub(in crate::storage) struct SsTables {
    pub(super) folder: TableFolder,
    pub(super) settings: Settings,
    current: ArcSwap<Version>,
    /// Locked while the version is replaced. It lists the tables that no version names but a reader may still use.
    obsolete: Mutex<Vec<Arc<SsTable>>>,
    /// The new tables of a manifest whose write failed. That manifest may have reached the disk anyway, so a restart
    /// after a crash may need them.
    in_doubt: Mutex<Vec<Arc<SsTable>>>,
    pub(super) counters: Counters,
    pub(super) garbage: Mutex<Estimates>,
    /// The mutex for `changed`, on which the compaction thread waits. It guards no data.
    pub(super) waiting: Mutex<()>,
    pub(super) changed: Condvar,
    pub(super) closing: AtomicBool,
    /// Whether only urgent merges may run.
    pub(super) is_paused: AtomicBool,
    /// The rate limit of merges in bytes per second, or 0 for no limit.
    pub(super) bytes_per_s_max: AtomicU64,
    /// The first keys of the partitions whose merges fail, for example because of a damaged block.
    pub(super) stuck: Mutex<HashSet<Bytes>>,
    /// The first key that a running full compaction has not reached yet, or `None` if no full compaction is running.
    pub(super) sweep: Mutex<Option<Bytes>>,
    /// Held by a merge and by the repair of a table, because each replaces runs that the other may be reading.
    pub(super) merging: Mutex<()>,
    /// Tells a running merge to give up, so that a repair can start.
    pub(super) is_repair_waiting: AtomicBool,
}

#[derive(Default)]
pub(super) struct Counters {
    pub(super) merges: AtomicU64,
    pub(super) failures: AtomicU64,
    written_bytes: AtomicU64,
    ingested_bytes: AtomicU64,
    last_ingested_bytes: AtomicU64,
    /// The bytes that merges have read since the last ingestion began.
    read_since_ingestion: AtomicU64,
}

impl Counters {
    /// Counts the bytes that a step of a merge has read and written.
    pub(super) fn note_merged(&self, read: u64, written: u64) {
        self.read_since_ingestion.fetch_add(read, Ordering::Relaxed);
        self.written_bytes.fetch_add(written, Ordering::Relaxed);
    }
}

impl SsTables {
    /// Opens the tree in `folder`; `None` if there is none.
    pub(in crate::storage) fn open(folder: &Path, settings: Settings) -> Result<Option<SsTables>, OpenError> {
        let folder =
            TableFolder::new(folder.to_path_buf(), settings.cache_bytes, settings.filter_bytes, settings.open_files);
        let Some(version) = manifest::read(&folder)? else { return Ok(None) };
        let tables = version.tables();
        folder.remove_others(|id| tables.contains_key(&id)).at(&folder.path)?;
        Ok(Some(SsTables::new(folder, settings, version)))
    }

    /// Creates a tree in `folder` from the runs of a fjall tree, newest first.
    pub(in crate::storage) fn create(
        folder: &Path,
        settings: Settings,
        runs: &[Vec<&Table>],
    ) -> Result<SsTables, OpenError> {
        directories::create(folder)?;
        let folder =
            TableFolder::new(folder.to_path_buf(), settings.cache_bytes, settings.filter_bytes, settings.open_files);
        // An interrupted attempt may have left tables behind.
        folder.remove_others(|_| false).at(&folder.path)?;
        let mut partition = Partition { from: Bytes::new(), runs: Vec::new() };
        for run in runs {
            let tables: Vec<Arc<SsTable>> =
                run.iter().map(|table| folder.adopt(table).map(Arc::new)).collect::<Result<_, _>>()?;
            let size = tables.iter().map(|table| table.size()).fold(RunSize::default(), RunSize::plus);
            partition.runs.push(Run { tables: tables.into(), size });
        }
        let version = Version { partitions: vec![Arc::new(partition)] };
        manifest::write(&folder, &version)?;
        Ok(SsTables::new(folder, settings, version))
    }

    fn new(folder: TableFolder, settings: Settings, version: Version) -> SsTables {
        SsTables {
            folder,
            settings,
            current: ArcSwap::from_pointee(version),
            obsolete: Mutex::default(),
            in_doubt: Mutex::default(),
            counters: Counters::default(),
            waiting: Mutex::new(()),
            changed: Condvar::new(),
            closing: AtomicBool::new(false),
            is_paused: AtomicBool::new(false),
            bytes_per_s_max: AtomicU64::new(0),
            garbage: Mutex::default(),
            stuck: Mutex::default(),
            sweep: Mutex::default(),
            merging: Mutex::new(()),
            is_repair_waiting: AtomicBool::new(false),
        }
    }

    pub(in crate::storage) fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        value_in(&self.current.load(), &self.folder.dictionaries, key)
    }

    pub(in crate::storage) fn snapshot(&self) -> TableSnapshot {
        TableSnapshot(self.current.load_full(), self.folder.dictionaries.clone())
    }

    pub(super) fn current(&self) -> Arc<Version> {
        self.current.load_full()
    }

    /// Adds entries with unique, ascending keys. A value of `None` removes its key. Blocks until they are on disk.
    /// After an error, nothing has been added.
    pub(in crate::storage) fn ingest<E>(
        &self,
        entries: impl Iterator<Item = E>,
        read: impl Fn(&E) -> (&[u8], Option<&[u8]>),
    ) -> Result<(), StorageError> {
        let seen = self.begin_ingestion();
        self.add_run(&seen, vec![self.write_part(&seen, entries, &read, true)?])
    }

    /// Like [`SsTables::ingest`], for consecutive ranges of keys, each of which gets a thread. Unless it
    /// `compresses` the values, compaction does that later.
    pub(in crate::storage) fn ingest_in_parallel<E>(
        &self,
        mut parts: impl Iterator<Item = impl Iterator<Item = E> + Send>,
        read: impl Fn(&E) -> (&[u8], Option<&[u8]>) + Sync,
        compresses: bool,
    ) -> Result<(), StorageError> {
        let (seen, first) = (self.begin_ingestion(), parts.next());
        let write = |entries| self.write_part(&seen, entries, &read, compresses);
        let parts = std::thread::scope(|scope| {
            let spawn =
                |entries| std::thread::Builder::new().name("flush".into()).spawn_scoped(scope, || write(entries));
            let threads: Vec<_> = parts.map(spawn).collect();
            let join = |thread: std::io::Result<ScopedJoinHandle<'_, _>>| {
                thread.map_err(StorageError::write)?.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            };
            Vec::from_iter(first.map(write).into_iter().chain(threads.into_iter().map(join)))
        });
        if let Some(error) = parts.iter().find_map(|part| part.as_ref().err().cloned()) {
            parts.into_iter().flatten().for_each(|part| self.forget(part.tables));
            return Err(error);
        }
        self.add_run(&seen, parts.into_iter().flatten().collect())
    }

    /// Returns the current version. If its partitions are split meanwhile, a new run's sizes in them are only estimates.
    fn begin_ingestion(&self) -> Arc<Version> {
        self.counters.read_since_ingestion.store(0, Ordering::Relaxed);
        self.current()
    }

    fn write_part<E>(
        &self,
        seen: &Version,
        entries: impl Iterator<Item = E>,
        read: &impl Fn(&E) -> (&[u8], Option<&[u8]>),
        compresses: bool,
    ) -> Result<RunPart, StorageError> {
        let mut shares = vec![RunSize::default(); seen.partitions.len()];
        let (mut writer, mut at) = (RunWriter::new(self, self.settings.table_bytes, Tier::Small), 0);
        for entry in entries {
            let (key, value) = read(&entry);
            while seen.end_of(at).is_some_and(|end| key >= end) {
                at += 1;
            }
            let stored = value.map(|value| {
                compresses
                    .then(|| writer.encoder.compressed(value))
                    .flatten()
                    .unwrap_or_else(|| Stored::Plain(value.into()))
            });
            shares[at].add(writer.append(key.into(), stored).map_err(StorageError::write)?, value.is_none());
        }
        Ok(RunPart { tables: writer.finish().map_err(StorageError::write)?, shares })
    }

    fn add_run(&self, seen: &Version, parts: Vec<RunPart>) -> Result<(), StorageError> {
        let (mut tables, mut shares) = (Vec::new(), vec![RunSize::default(); seen.partitions.len()]);
        for part in parts {
            tables.extend(part.tables);
            shares.iter_mut().zip(part.shares).for_each(|(sum, share)| *sum = sum.plus(share));
        }
        if tables.is_empty() {
            return Ok(());
        }
        let bytes = shares.iter().map(|share| share.bytes).sum();
        let added = self.exchange(|now| {
            let shares = if now.partitions.len() == shares.len() { shares } else { shares_in(now, seen, &shares) };
            now.with_run(&tables, &shares)
        });
        added.inspect_err(|_| self.doubt(tables))?;
        self.counters.ingested_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.counters.last_ingested_bytes.store(bytes, Ordering::Relaxed);
        Ok(())
    }

    /// Writes the next version's manifest, and then makes that version current.
    pub(super) fn exchange(&self, next: impl FnOnce(&Version) -> Version) -> Result<(), StorageError> {
        let mut obsolete = self.obsolete.lock();
        let now = self.current.load_full();
        let next = next(&now);
        manifest::write(&self.folder, &next).map_err(StorageError::write)?;
        let tables = next.tables();
        self.current.store(Arc::new(next));
        // The new manifest lists none of these tables.
        obsolete.append(&mut self.in_doubt.lock());
        obsolete.extend(now.tables().into_iter().filter(|(id, _)| !tables.contains_key(id)).map(|(_, table)| table));
        drop(obsolete);
        self.wake();
        Ok(())
    }

    /// Keeps the tables of a failed [`SsTables::exchange`] until the next one succeeds.
    pub(super) fn doubt(&self, tables: Vec<Arc<SsTable>>) {
        self.in_doubt.lock().extend(tables);
    }

    /// Schedules the deletion of tables that no manifest has listed.
    pub(super) fn forget(&self, tables: Vec<Arc<SsTable>>) {
        self.obsolete.lock().extend(tables);
    }

    /// Removes the files of obsolete tables that no longer have readers. Returns how many are left.
    pub(super) fn remove_obsolete(&self) -> usize {
        let unread = |table: &mut Arc<SsTable>| Arc::strong_count(table) == 1;
        let mut obsolete = self.obsolete.lock();
        let unread: Vec<Arc<SsTable>> = obsolete.extract_if(.., unread).collect();
        let left = obsolete.len();
        // Release the lock, because deleting is slow on a file system that discards blocks.
        drop(obsolete);
        for table in unread {
            if let Err(error) = self.folder.remove(&table) {
                tracing::warn!(%error, "could not remove an obsolete table; the next start will remove it");
            }
        }
        left
    }

    /// Whether the next flush should [wait for compaction](policy::owed_bytes). Flushes never wait for a partition whose
    /// merges fail. Reads of that partition only get slower.
    pub(in crate::storage) fn is_behind(&self) -> bool {
        let (version, stuck) = (self.current.load(), self.stuck.lock());
        let waited_for = version.partitions.iter().filter(|partition| !stuck.contains(&partition.from));
        let runs = waited_for.map(|partition| partition.runs.len()).max().unwrap_or_default();
        let owed = policy::owed_bytes(runs, self.counters.last_ingested_bytes.load(Ordering::Relaxed));
        self.counters.read_since_ingestion.load(Ordering::Relaxed) < owed
    }

    /// The memory that Bloom filters take from the row cache.
    pub(in crate::storage) fn borrowed_bytes(&self) -> u64 {
        self.folder.filter_bytes().saturating_sub(self.settings.cache_bytes)
    }

    /// Returns the disk space that the tables use.
    pub(in crate::storage) fn disk_bytes(&self) -> u64 {
        let obsolete = self.obsolete_bytes();
        self.current.load().tables().values().map(|table| table.bytes()).sum::<u64>() + obsolete
    }

    /// Returns the size of the tables that have been replaced but not yet deleted.
    pub(in crate::storage) fn obsolete_bytes(&self) -> u64 {
        self.obsolete.lock().iter().map(|table| table.bytes()).sum()
    }

    /// See [`Engine::steer_compaction`](crate::storage::engine::Engine::steer_compaction).
    pub(in crate::storage) fn steer(&self, is_paused: bool, bytes_per_s: u64) {
        self.bytes_per_s_max.store(bytes_per_s, Ordering::Relaxed);
        if self.is_paused.swap(is_paused, Ordering::Relaxed) && !is_paused {
            self.wake();
        }
    }

    /// See [`Engine::compact_all`](crate::storage::engine::Engine::compact_all).
    pub(in crate::storage) fn compact_all(&self) {
        *self.sweep.lock() = Some(Bytes::new());
        self.wake();
    }

    /// Whether a partition has enough runs to override an operator's pause or rate limit.
    pub(super) fn is_urgent(&self) -> bool {
        self.current.load().most_runs() > policy::RUNS_URGENT
    }

    /// Returns the statistics and the backlog of compaction.
    pub(in crate::storage) fn background(&self) -> Background {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let version = self.current.load();
        let sweep = self.sweep.lock().clone();
        let due = |partition: &Arc<Partition>| {
            if sweep.as_ref().is_some_and(|from| *from <= partition.from) {
                return partition.bytes();
            }
            let sizes: Vec<RunSize> = partition.runs.iter().map(|run| run.size).collect();
            let runs = policy::choose(&partition.from, &sizes).unwrap_or(0);
            sizes[..runs].iter().map(|size| size.bytes).sum::<u64>()
        };
        let garbage_bytes: u64 = version.partitions.iter().map(|partition| self.garbage.lock().bytes(partition)).sum();
        Background {
            compactions: read(&self.counters.merges),
            compaction_failures: read(&self.counters.failures),
            compaction_bytes: read(&self.counters.written_bytes),
            flushed_bytes: read(&self.counters.ingested_bytes),
            runs_most: version.most_runs() as u64,
            is_compacting_all: sweep.is_some(),
            record_bytes: 0,
            reclaimable_bytes: garbage_bytes + version.pinned_bytes(),
            filter_bytes: self.folder.filter_bytes(),
            compaction_backlog_bytes: version.partitions.iter().map(due).sum(),
        }
    }

    pub(super) fn wake(&self) {
        drop(self.waiting.lock());
        self.changed.notify_all();
    }
}

fn value_in(version: &Version, dictionaries: &Dictionaries, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
    let Some(stored) = version.get(key).map_err(read_error)? else { return Ok(None) };
    Ok(Some(Bytes::copy_from_slice(&dictionaries.decompress(stored).map_err(read_error)?)))
}

/// See [`SsTables::snapshot`].
pub(in crate::storage) struct TableSnapshot(Arc<Version>, Arc<Dictionaries>);

impl TableSnapshot {
    pub(in crate::storage) fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        value_in(&self.0, &self.1, key)
    }

    /// Entries from `from` (included) to `to` (excluded; `None`: to the end), in key order.
    pub(in crate::storage) fn range(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
    ) -> impl Iterator<Item = Result<(UserKey, UserValue), StorageError>> + use<> {
        let (version, from, to) = (self.0.clone(), Bytes::copy_from_slice(from), to.map(Bytes::copy_from_slice));
        let partitions = version.partition_of(&from)..version.partitions.len();
        let begins_inside =
            |partition: &usize| to.as_ref().is_none_or(|to| version.partitions[*partition].from[..] < to[..]);
        let partitions: Vec<usize> = partitions.take_while(begins_inside).collect();
        let entries = partitions.into_iter().flat_map(move |partition| {
            let own = &version.partitions[partition].from;
            let end = version.end_of(partition);
            let to = [to.as_deref(), end].into_iter().flatten().min();
            Version::range_of(&version.partitions[partition].runs, from.clone().max(own.clone()).as_ref(), to)
        });
        let dictionaries = self.1.clone();
        entries.filter_map(move |entry| match entry {
            Ok((key, value)) => value.map(|value| Ok((key, dictionaries.decompress(value).map_err(read_error)?))),
            Err(error) => Some(Err(read_error(error))),
        })
    }
}

/// Consecutive tables of a new run, and their size in each partition.
struct RunPart {
    tables: Vec<Arc<SsTable>>,
    shares: Vec<RunSize>,
}

/// Writes a run, table by table.
pub(super) struct RunWriter<'a> {
    tree: &'a SsTables,
    table_bytes: u64,
    tier: Tier,
    encoder: Encoder<'a>,
    writing: Option<TableWriter<'a>>,
    written: Vec<Arc<SsTable>>,
}

impl<'a> RunWriter<'a> {
    pub(super) fn new(tree: &'a SsTables, table_bytes: u64, tier: Tier) -> RunWriter<'a> {
        RunWriter {
            tree,
            table_bytes,
            tier,
            encoder: Encoder::new(&tree.folder.dictionaries),
            writing: None,
            written: Vec::new(),
        }
    }

    /// Adds an entry and returns its stored size. Keys must be in ascending order.
    pub(super) fn add(&mut self, key: UserKey, value: Option<Stored>) -> Result<usize, lsm_tree::Error> {
        let value = value.map(|value| match &value {
            Stored::Plain(plain) => self.encoder.compressed(plain).unwrap_or(value),
            Stored::Compressed(_) => value,
        });
        self.append(key, value)
    }

    fn append(&mut self, key: UserKey, value: Option<Stored>) -> Result<usize, lsm_tree::Error> {
        let bytes = key.len() + value.as_ref().map_or(0, |value| value.bytes().len());
        if self.writing.as_ref().is_some_and(|writing| writing.bytes() >= self.table_bytes) {
            self.end_table()?;
        }
        let writing = match &mut self.writing {
            Some(writing) => writing,
            none => none.insert(self.tree.folder.begin(self.table_bytes, self.tier)?),
        };
        writing.add(key, value).map(|()| bytes)
    }

    fn end_table(&mut self) -> Result<(), lsm_tree::Error> {
        if let Some(writing) = self.writing.take() {
            self.written.push(Arc::new(writing.finish()?));
        }
        Ok(())
    }

    pub(super) fn finish(mut self) -> Result<Vec<Arc<SsTable>>, lsm_tree::Error> {
        self.end_table()?;
        Ok(std::mem::take(&mut self.written))
    }
}

impl Drop for RunWriter<'_> {
    /// Discards the tables of an unfinished run.
    fn drop(&mut self) {
        if !self.written.is_empty() {
            self.tree.forget(std::mem::take(&mut self.written));
        }
    }
}

/// Spreads the sizes for an older version's partitions evenly over the partitions that they were split into.
fn shares_in(now: &Version, seen: &Version, shares: &[RunSize]) -> Vec<RunSize> {
    let origins: Vec<usize> = now.partitions.iter().map(|partition| seen.partition_of(&partition.from)).collect();
    let parts_of = |old: usize| origins.iter().filter(|origin| **origin == old).count();
    origins.iter().map(|old| shares[*old].part(1.0 / parts_of(*old) as f64)).collect()
}
