//! The SSTables on disk: fjall manages those for hints and metadata, and [`SsTables`] manages those for objects.
//!
//! # Contract
//! - [`DiskTables::ingest`] durably adds sorted entries that are newer than all existing ones. They become visible
//!   together.
//! - A [`Snapshot`] shows one point in time for as long as it exists.
//! - [`DiskTables::get`] takes no lock. fjall holds a keyspace's lock while it fsyncs its list of tables (10 to 60 ms,
//!   after each ingestion and compaction), and its own reads would wait for that. This module therefore caches the list
//!   of tables ([`Views`]) and replaces it after each ingestion.
//!
//! # Why objects are not in a fjall keyspace
//! fjall's compaction cannot be adapted. Each level is ten times larger than the previous one, which rewrites a byte
//! ten times. It runs one step per ingestion, on a thread that exits at the first error. The tables of objects still
//! use fjall's format.
//!
//! # Unused features of fjall
//! - Its journal and memtables; [`lsm`](super) explains why.
//! - Key-value separation, FIFO compaction and `clear`, each of which has an open defect.
//! - Plain range reads, which are not isolated.
//!
//! This module does not repair tables that fail to open. It reports whether they are corrupted, and the caller decides
//! what to do.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use ::fjall::{AbstractTree, Database, Keyspace as FjallKeyspace, KeyspaceCreateOptions, Readable, UserKey, UserValue};
use arc_swap::ArcSwap;
use bytes::Bytes;
use lsm_tree::SeqNo;
use lsm_tree::table::filter::standard_bloom;
use parking_lot::Mutex;

use super::sstables::{Settings, SsTables};
use super::{fjall_files, table_errors};
use crate::runtime::env::OwnedThread;
use crate::storage::damage::{HINTS_LOST_KEY, TableCheck};
use crate::storage::data_dir::checksummed_file::{At, free_bytes_of};
use crate::storage::data_dir::commit_id::COMMIT_ID_KEY;
use crate::storage::engine::Keyspace;
use crate::storage::error::{OpenError, StorageError};
use crate::storage::migrate;
use crate::storage::open_files::small_tables;

/// The directory of the object tables, next to fjall's own files.
pub(super) const OBJECTS_FOLDER: &str = "sstables";

/// The key in [`Keyspace::Meta`] that holds the last log record flushed to the tables on disk.
pub(super) const FLUSHED_KEY: Bytes = Bytes::from_static(b"flushed");

/// The metadata keys that the engine needs in order to open.
const ESSENTIAL_KEYS: [Bytes; 2] = [COMMIT_ID_KEY, FLUSHED_KEY];

/// Bytes for cached blocks of hints and metadata.
const CACHE_BYTES: u64 = 4 << 20;

/// More runs of hints or metadata than this mean that fjall's compaction has stopped. Only reopening the engine
/// restarts that compaction.
const RUNS_MAX: usize = 64;

/// The tables of all keyspaces.
pub(super) struct DiskTables {
    database: Database,
    hints: Views,
    meta: Views,
    pub(super) objects: Arc<SsTables>,
    /// A copy of the entries under [`ESSENTIAL_KEYS`], for [`DiskTables::reset`]. Locked while hints or metadata are
    /// ingested.
    essential: Mutex<BTreeMap<Bytes, Bytes>>,
    /// Set when the tables of hints or metadata may be damaged.
    is_suspect: Arc<AtomicBool>,
    _compactor: OwnedThread,
}

/// A keyspace, and its tables as readers see them.
struct Views {
    keyspace: FjallKeyspace,
    /// Reads the tables that contain every ingested entry. They may predate a compaction.
    shown: ArcSwap<Box<Lookup>>,
}

/// A point-in-time view of the hints or the metadata.
pub(super) struct Snapshot {
    snapshot: ::fjall::Snapshot,
    keyspace: FjallKeyspace,
    is_suspect: Arc<AtomicBool>,
}

impl DiskTables {
    /// Opens or creates the tables in `folder`. May take seconds.
    pub(super) fn open(folder: &Path, settings: Settings) -> Result<DiskTables, OpenError> {
        let (database, hints, meta) = fjall_files::open(folder, || {
            let database = Database::builder(folder)
                .cache_size(CACHE_BYTES)
                .worker_threads(1)
                .max_cached_files(Some(small_tables()))
                .open()?;
            let (hints, meta) = (Views::open(&database, Keyspace::Hints)?, Views::open(&database, Keyspace::Meta)?);
            Ok((database, hints, meta))
        })?;
        if let Some(path) = meta.damaged_table().at(folder)? {
            return Err(OpenError::corrupt(&path, "it does not match its checksum"));
        }
        let mut essential = BTreeMap::new();
        for key in ESSENTIAL_KEYS {
            let value = meta.get(&key).map_err(|error| OpenError::of_engine(folder, error))?;
            essential.extend(value.map(|value| (key, value)));
        }
        let objects_folder = folder.join(OBJECTS_FOLDER);
        migrate::tables::convert(&database, folder, &objects_folder, settings)?;
        let objects = Arc::new(open_objects(&objects_folder, settings, &meta)?);
        let _compactor = objects.start_compactor(free_bytes_of(folder)).at(folder)?;
        Ok(DiskTables {
            database,
            hints,
            meta,
            objects,
            essential: essential.into(),
            is_suspect: Arc::default(),
            _compactor,
        })
    }

    /// Whether the tables of hints or metadata need a check.
    pub(super) fn is_suspect(&self) -> bool {
        self.is_suspect.load(Ordering::Relaxed)
    }

    /// Requests a check of the hint and metadata tables, or clears the request when the check starts.
    pub(super) fn set_suspect(&self, is_suspect: bool) {
        self.is_suspect.store(is_suspect, Ordering::Relaxed);
    }

    /// Reads all tables of hints or metadata, and returns the first that does not match its checksum.
    pub(super) fn damaged_table(&self, space: Keyspace) -> Result<Option<PathBuf>, StorageError> {
        self.views(space).map_or(Ok(None), Views::damaged_table).map_err(StorageError::read)
    }

    /// The size of the tables of hints and metadata.
    pub(super) fn fjall_bytes(&self) -> u64 {
        self.hints.keyspace.disk_space() + self.meta.keyspace.disk_space()
    }

    /// Drops all tables of hints or metadata. A reset of the metadata keeps the entries under [`ESSENTIAL_KEYS`] and
    /// sets [`HINTS_LOST_KEY`].
    pub(super) fn reset(&self, space: Keyspace) -> Result<(), StorageError> {
        let Some(views) = self.views(space) else { return Ok(()) };
        let essential = self.essential.lock();
        let version = views.keyspace.tree.current_version();
        let Some(last) = version.iter_tables().map(|table| table.metadata.key_range.max().to_vec()).max() else {
            return Ok(());
        };
        if space == Keyspace::Meta {
            let mut kept: BTreeMap<_, _> =
                essential.iter().map(|(key, value)| (key.clone(), Some(value.clone()))).collect();
            kept.insert(HINTS_LOST_KEY, Some(Bytes::new()));
            // fjall drops only the tables that are entirely inside a range. This extra key extends the new table beyond
            // the range, so that the new table is kept.
            kept.insert([&last[..], &[0]].concat().into(), Some(Bytes::new()));
            views.ingest(kept.iter(), |(key, value)| (key, value.as_deref()))?;
        }
        views.keyspace.tree.drop_range::<Vec<u8>, _>(..=last).map_err(StorageError::write)?;
        views.renew();
        Ok(())
    }

    /// The tables of hints or metadata, or `None` for objects.
    fn views(&self, space: Keyspace) -> Option<&Views> {
        match space {
            Keyspace::Objects => None,
            Keyspace::Hints => Some(&self.hints),
            Keyspace::Meta => Some(&self.meta),
        }
    }

    pub(super) fn get(&self, space: Keyspace, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let Some(views) = self.views(space) else { return self.objects.get(key) };
        views.get(key).inspect_err(|error| suspect(&self.is_suspect, error))
    }

    /// Takes a snapshot of hints or metadata. Returns `None` for objects, which use [`SsTables::snapshot`].
    pub(super) fn snapshot(&self, space: Keyspace) -> Option<Snapshot> {
        let keyspace = self.views(space)?.keyspace.clone();
        Some(Snapshot { snapshot: self.database.snapshot(), keyspace, is_suspect: self.is_suspect.clone() })
    }

    /// Adds entries with sorted, distinct keys, and blocks until they are on disk. A value of `None` deletes its key.
    pub(super) fn ingest<E>(
        &self,
        space: Keyspace,
        entries: impl Iterator<Item = E>,
        read: impl Fn(&E) -> (&[u8], Option<&[u8]>),
    ) -> Result<(), StorageError> {
        let Some(views) = self.views(space) else { return self.objects.ingest(entries, read) };
        let mut essential = self.essential.lock();
        let mut next = essential.clone();
        let entries = entries.inspect(|entry| {
            if let (Keyspace::Meta, (key, Some(value))) = (space, read(entry))
                && let Some(key) = ESSENTIAL_KEYS.into_iter().find(|essential| essential[..] == *key)
            {
                next.insert(key, Bytes::copy_from_slice(value));
            }
        });
        views.ingest(entries, &read)?;
        *essential = next;
        let runs = views.keyspace.tree.l0_run_count();
        // fjall's compaction stops silently at a damaged block.
        if runs > RUNS_MAX / 2 {
            self.set_suspect(true);
        }
        if runs > RUNS_MAX { Err(StorageError::write("fjall has stopped compacting")) } else { Ok(()) }
    }

    /// The size of all tables on disk.
    pub(super) fn disk_bytes(&self) -> u64 {
        // The database's own figure would include its journal, which is a sparse file of 64 MiB that stays empty.
        self.fjall_bytes() + self.objects.disk_bytes()
    }
}

impl Views {
    fn open(database: &Database, space: Keyspace) -> Result<Views, ::fjall::Error> {
        let keyspace = database.keyspace(space.name(), KeyspaceCreateOptions::default)?;
        Ok(Views { shown: ArcSwap::from_pointee(lookup(&keyspace)), keyspace })
    }

    /// Switches readers to the keyspace's current tables.
    fn renew(&self) {
        self.shown.store(Arc::new(lookup(&self.keyspace)));
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        (self.shown.load())(key).map_err(read_error)
    }

    fn ingest<E>(
        &self,
        entries: impl Iterator<Item = E>,
        read: impl Fn(&E) -> (&[u8], Option<&[u8]>),
    ) -> Result<(), StorageError> {
        let mut entries = entries.peekable();
        if entries.peek().is_none() {
            return Ok(());
        }
        let mut ingestion = self.keyspace.start_ingestion().map_err(StorageError::write)?;
        for entry in entries {
            let written = match read(&entry) {
                (key, Some(value)) => ingestion.write(key, value),
                (key, None) => ingestion.write_tombstone(key),
            };
            written.map_err(StorageError::write)?;
        }
        ingestion.finish().map_err(StorageError::write)?;
        self.renew();
        Ok(())
    }

    fn damaged_table(&self) -> std::io::Result<Option<PathBuf>> {
        for table in self.keyspace.tree.current_version().iter_tables() {
            if !TableCheck::open(&table.path, table.checksum().into_u128())?.verify()? {
                return Ok(Some(table.path.to_path_buf()));
            }
        }
        Ok(None)
    }
}

/// Opens the tables of objects, or creates them in a new engine.
fn open_objects(folder: &Path, settings: Settings, meta: &Views) -> Result<SsTables, OpenError> {
    match SsTables::open(folder, settings)? {
        Some(objects) => Ok(objects),
        None if meta.keyspace.tree.table_count() > 0 => Err(OpenError::corrupt(folder, "its manifest is missing")),
        None => SsTables::create(folder, settings, &[]),
    }
}

impl Snapshot {
    /// Entries from `from` (included) to `to` (excluded; `None`: to the end), in key order.
    pub(super) fn range(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
    ) -> impl Iterator<Item = Result<(UserKey, UserValue), StorageError>> + use<> {
        let bounds = (Bound::Included(from), to.map_or(Bound::Unbounded, Bound::Excluded));
        let entries = self.snapshot.range::<&[u8], _>(&self.keyspace, bounds);
        let is_suspect = self.is_suspect.clone();
        entries
            .map(move |entry| entry.into_inner().map_err(read_error).inspect_err(|error| suspect(&is_suspect, error)))
    }
}

/// Finds the value of a key.
type Lookup = dyn Fn(&[u8]) -> Result<Option<Bytes>, ::fjall::Error> + Send + Sync;

/// Returns a lookup in the keyspace's current tables, which later changes do not affect.
fn lookup(keyspace: &FjallKeyspace) -> Box<Lookup> {
    let version = keyspace.tree.current_version();
    Box::new(move |key| {
        let hash = standard_bloom::Builder::get_hash(key);
        for run in version.iter_levels().flat_map(|level| level.iter()) {
            let Some(table) = run.get_for_key(key) else { continue };
            if let Some(found) = table.get(key, SeqNo::MAX, hash)? {
                return Ok((!found.is_tombstone()).then(|| Bytes::copy_from_slice(&found.value)));
            }
        }
        Ok(None)
    })
}

fn suspect(is_suspect: &AtomicBool, error: &StorageError) {
    if matches!(error, StorageError::Corrupt { .. }) {
        is_suspect.store(true, Ordering::Relaxed);
    }
}

fn read_error(error: ::fjall::Error) -> StorageError {
    match error {
        ::fjall::Error::Storage(error) => table_errors::read_error(error),
        other => StorageError::read(other),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::lsm::sstables::tests::TINY;

    const SETTINGS: Settings =
        Settings { open_files: 20, table_bytes: 10_000, partition_bytes: 50_000, partitions_max: 4, ..TINY };

    type Entry = (Bytes, Option<Bytes>);

    fn entry(key: &'static str, value: Option<&'static str>) -> Entry {
        (Bytes::from(key), value.map(Bytes::from))
    }

    fn pair(key: &str, value: &str) -> (Vec<u8>, Vec<u8>) {
        (key.as_bytes().to_vec(), value.as_bytes().to_vec())
    }

    fn pairs(entries: impl Iterator<Item = Result<(UserKey, UserValue), StorageError>>) -> Vec<(Vec<u8>, Vec<u8>)> {
        entries.map(|entry| entry.map(|(key, value)| (key.to_vec(), value.to_vec())).unwrap()).collect()
    }

    fn ingest(tables: &DiskTables, space: Keyspace, entries: Vec<Entry>) {
        tables.ingest(space, entries.iter(), |(key, value)| (key, value.as_deref())).unwrap();
    }

    #[test]
    fn reads_see_the_newest_entry_and_snapshots_do_not_change() {
        let folder = tempfile::tempdir().unwrap();
        let tables = DiskTables::open(folder.path(), SETTINGS).unwrap();
        for space in [Keyspace::Hints, Keyspace::Meta] {
            let listing = |snapshot: &Snapshot, from: &str, to: Option<&str>| {
                pairs(snapshot.range(from.as_bytes(), to.map(str::as_bytes)))
            };
            ingest(&tables, space, vec![entry("a", Some("1")), entry("b", Some("2")), entry("c", Some("3"))]);
            ingest(&tables, space, vec![]);
            let before = tables.snapshot(space).unwrap();
            ingest(&tables, space, vec![entry("a", Some("4")), entry("b", None)]);
            assert_eq!(listing(&before, "", Some("c")), [pair("a", "1"), pair("b", "2")]);
            let now = tables.snapshot(space).unwrap();
            assert_eq!(listing(&now, "", None), [pair("a", "4"), pair("c", "3")]);
            assert_eq!(listing(&now, "b", None), [pair("c", "3")]);
            assert_eq!(tables.get(space, b"b").unwrap(), None);
        }
        ingest(&tables, Keyspace::Objects, vec![entry("a", Some("o"))]);
        assert_eq!(tables.get(Keyspace::Objects, b"a").unwrap().as_deref(), Some(&b"o"[..]));
        let busy = tables.hints.keyspace.tree.get_version_history_lock();
        let (sender, receiver) = std::sync::mpsc::channel();
        let found = std::thread::scope(|scope| {
            scope.spawn(|| sender.send(tables.get(Keyspace::Hints, b"a").unwrap()));
            let found = receiver.recv_timeout(std::time::Duration::from_secs(10));
            drop(busy);
            found
        });
        assert_eq!(found.expect("a read must not wait for fjall's lock").as_deref(), Some(&b"4"[..]));
        assert!(tables.disk_bytes() > 0);
    }

    /// A keyspace can have overlapping runs and tombstones, which may or may not have been compacted.
    #[test]
    fn the_objects_of_a_fjall_keyspace_are_adopted() {
        let folder = tempfile::tempdir().unwrap();
        let database = Database::builder(folder.path()).worker_threads(1).open().unwrap();
        let keyspace = |space: Keyspace| database.keyspace(space.name(), KeyspaceCreateOptions::default).unwrap();
        let (objects, meta) = (keyspace(Keyspace::Objects), keyspace(Keyspace::Meta));
        for round in 0u32..7 {
            let mut ingestion = objects.start_ingestion().unwrap();
            for key in (0u32..300).filter(|key| key % 7 <= round) {
                match key % 5 == round {
                    true => ingestion.write_tombstone(key.to_be_bytes()).unwrap(),
                    false => ingestion.write(key.to_be_bytes(), vec![round as u8; 100]).unwrap(),
                }
            }
            ingestion.finish().unwrap();
        }
        let mut ingestion = meta.start_ingestion().unwrap();
        ingestion.write("k", "v").unwrap();
        ingestion.finish().unwrap();
        let there = objects.iter().map(|entry| entry.into_inner().unwrap());
        let there: Vec<(Vec<u8>, Vec<u8>)> = there.map(|(key, value)| (key.to_vec(), value.to_vec())).collect();
        assert!(there.len() > 100);
        drop((objects, meta, database));
        for _ in 0..2 {
            let tables = DiskTables::open(folder.path(), SETTINGS).unwrap();
            assert_eq!(pairs(tables.objects.snapshot().range(&[], None)), there);
            assert!(!tables.database.keyspace_exists(Keyspace::Objects.name()));
        }
        std::fs::remove_file(folder.path().join(OBJECTS_FOLDER).join("manifest")).unwrap();
        assert!(DiskTables::open(folder.path(), SETTINGS).is_err(), "lost tables must not look like an empty store");
    }
}
