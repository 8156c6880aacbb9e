//! The [derived data](crate::storage::derived) on disk: a second tree of SSTables, in a directory of its own.
//!
//! The newest notes are in the log and in memory. Before a flush deletes a part of the log, the notes that have not been
//! released are *spilled* into the tree, under a zero byte, their highest number and their checksum.

use super::sstables::{Settings, SsTables};
use crate::runtime::env::OwnedThread;
use crate::storage::damage_log;
use crate::storage::data_dir::checksummed_file::{free_bytes_of, if_present, sync_dir};
use crate::storage::derived::last_number;
use crate::storage::engine::{DerivedRequest, Visit};
use crate::storage::error::{OpenError, StorageError};
use crate::storage::key_value::KeyValue;
use crate::storage::open_files::small_tables;
use arc_swap::ArcSwapOption;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const FOLDER: &str = "derived";

/// The size at which a piece of the journal is sealed.
const PIECE_BYTES: usize = 64 << 10;

/// Notes by their keys in the tree.
pub(super) type Pieces = BTreeMap<Vec<u8>, Bytes>;

pub(super) struct DerivedTables {
    engine_folder: PathBuf,
    /// The first write creates the tree.
    tree: ArcSwapOption<SsTables>,
    /// Locked during every change to the tree.
    compactor: Mutex<Option<OwnedThread>>,
    unspilled: Mutex<Unspilled>,
}

#[derive(Default)]
struct Unspilled {
    sealed: Pieces,
    open: Vec<u8>,
}

impl Unspilled {
    fn seal(&mut self) -> &mut Pieces {
        if !self.open.is_empty() {
            let key = [&piece_prefix(last_number(&self.open))[..], &crc32fast::hash(&self.open).to_be_bytes()].concat();
            self.sealed.insert(key, Bytes::copy_from_slice(&std::mem::take(&mut self.open)));
        }
        &mut self.sealed
    }
}

fn piece_prefix(number: u64) -> Vec<u8> {
    [&[0], &number.to_be_bytes()[..]].concat()
}

/// The tree is only scanned, so it needs no filters and hardly any cache.
fn settings() -> Settings {
    Settings {
        cache_bytes: 1 << 20,
        filter_bytes: 0,
        open_files: small_tables(),
        table_bytes: 16 << 20,
        partition_bytes: 64 << 20,
        partitions_max: 256,
    }
}

impl DerivedTables {
    /// Opens the tables of an engine, and deletes them if they are damaged.
    pub(super) fn open(engine_folder: &Path) -> Result<DerivedTables, OpenError> {
        let (tree, compactor, unspilled) = Default::default();
        let derived = DerivedTables { engine_folder: engine_folder.to_owned(), tree, compactor, unspilled };
        let folder = engine_folder.join(FOLDER);
        let opened = match SsTables::open(&folder, settings()) {
            Ok(Some(tree)) => derived.install(tree, &mut derived.compactor.lock()).map(drop),
            Ok(None) => Ok(()),
            Err(OpenError::Corrupt { .. }) => {
                damage_log::record(&folder, "recounting the records; none of them are lost");
                derived.clear()
            }
            Err(error) => return Err(error),
        };
        opened.map(|()| derived).map_err(|error| OpenError::of_engine(&folder, error))
    }

    fn install(&self, tree: SsTables, compactor: &mut Option<OwnedThread>) -> Result<Arc<SsTables>, StorageError> {
        let tree = Arc::new(tree);
        *compactor = Some(tree.start_compactor(free_bytes_of(&self.engine_folder)).map_err(StorageError::write)?);
        self.tree.store(Some(tree.clone()));
        Ok(tree)
    }

    /// Adds the notes of a commit that is in the log.
    pub(super) fn append(&self, notes: &[u8]) {
        let mut unspilled = self.unspilled.lock();
        unspilled.open.extend_from_slice(notes);
        if unspilled.open.len() >= PIECE_BYTES {
            unspilled.seal();
        }
    }

    /// The notes that are only in the log.
    pub(super) fn unspilled(&self) -> Pieces {
        self.unspilled.lock().seal().clone()
    }

    /// Moves notes into the tree. Their commits must be durable.
    pub(super) fn spill(&self, pieces: &Pieces) -> Result<(), StorageError> {
        if !pieces.is_empty() {
            self.ingest(&mut pieces.iter().map(|(key, notes)| KeyValue::copied(key, notes)))?;
            self.unspilled.lock().sealed.retain(|key, _| !pieces.contains_key(key));
        }
        Ok(())
    }

    pub(super) fn serve(&self, request: DerivedRequest<'_, '_>) -> Result<(), StorageError> {
        match request {
            DerivedRequest::Scan(from, to, visit) => self.scan(from, to, visit),
            DerivedRequest::Write(entries, released) => {
                let (kept_from, mut removals) = (piece_prefix(released + 1), Vec::new());
                self.scan(&[0], &kept_from, &mut |key, _| {
                    removals.push(KeyValue::removed(key));
                    ControlFlow::Continue(())
                })?;
                self.ingest(&mut removals.into_iter().chain(entries))?;
                self.unspilled.lock().seal().retain(|key, _| *key >= kept_from);
                Ok(())
            }
            DerivedRequest::Journal(pieces) => {
                pieces.extend(self.unspilled().into_values());
                self.scan(&[0], &[1], &mut |_, notes| {
                    pieces.push(Bytes::copy_from_slice(notes));
                    ControlFlow::Continue(())
                })
            }
            DerivedRequest::Clear => self.clear(),
        }
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visit<'_>) -> Result<(), StorageError> {
        let Some(tree) = self.tree.load_full() else { return Ok(()) };
        if tree.has_damage() {
            return Err(StorageError::Corrupt { why: "a table of derived data is damaged".to_owned() });
        }
        for entry in tree.snapshot().range(from, Some(to)) {
            let (key, value) = entry?;
            if visit(&key, &value).is_break() {
                break;
            }
        }
        Ok(())
    }

    fn ingest(&self, entries: &mut dyn Iterator<Item = KeyValue>) -> Result<(), StorageError> {
        let mut compactor = self.compactor.lock();
        let create =
            || SsTables::create(&self.engine_folder.join(FOLDER), settings(), &[]).map_err(StorageError::write);
        let tree = self.tree.load_full().map_or_else(|| self.install(create()?, &mut compactor), Ok)?;
        tree.ingest(entries, |entry| (entry.key(), entry.value()))
    }

    pub(super) fn clear(&self) -> Result<(), StorageError> {
        let mut compactor = self.compactor.lock();
        self.tree.store(None);
        *compactor = None;
        let removed = if_present(std::fs::remove_dir_all(self.engine_folder.join(FOLDER)));
        let synced = |removed: Option<()>| removed.map_or(Ok(()), |()| sync_dir(&self.engine_folder));
        removed.and_then(synced).map_err(StorageError::write)
    }

    pub(super) fn compact_all(&self) {
        self.tree.load().iter().for_each(|tree| tree.compact_all());
    }

    pub(super) fn disk_bytes(&self) -> u64 {
        self.tree.load_full().map_or(0, |tree| tree.disk_bytes())
    }
}
