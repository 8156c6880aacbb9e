//! The storage engine interface: an ordered key-value store with three keyspaces and atomic batches.
//!
//! # Contract
//! - A [`commit`](Engine::commit) is atomic across all keyspaces. After `Ok`, the data has been handed to the kernel
//!   and survives a process crash. With `sync`, it has been fsynced and survives a machine crash. If a key occurs twice
//!   in one commit, the last write wins.
//! - Commits that were not fsynced may be lost, but the newest are lost first, so there are never gaps.
//! - A [`scan`](Engine::scan) returns each key as it was at some point during the scan, and returns every key that
//!   exists for the whole scan. Scans of hints and metadata see a single snapshot. The visitor must not call the
//!   engine; collect the results first, then act on them.
//! - The engine keeps committed buffers as given, so a record that is a slice of a large buffer keeps the whole buffer
//!   alive.
//! - Keys are 1 to [`KEY_BYTES_MAX`] bytes long. Any other length is an error, and nothing is written.
//! - Every call may block on the disk; `commit` and `sync` may block for as long as a second.

use std::ops::ControlFlow;

use bytes::Bytes;

use crate::domain::object::value::BlobRef;

use super::damage::{LogDamage, ReportLoss, TableCheck};
use super::error::StorageError;
use super::key_value::KeyValue;

/// The longest key an engine holds, in bytes.
pub const KEY_BYTES_MAX: usize = 65_535;

/// The keyspaces of the engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Keyspace {
    /// Storage key → object.
    Objects,
    /// Home node ‖ storage key → nothing.
    Hints,
    /// The node's own notes. The key [`COMMIT_ID_KEY`](super::data_dir::commit_id::COMMIT_ID_KEY) is the store's.
    Meta,
}

impl Keyspace {
    /// All of them, in the order of [`Keyspace::index`].
    pub const ALL: [Keyspace; 3] = [Keyspace::Objects, Keyspace::Hints, Keyspace::Meta];

    /// The keyspace's place in [`Keyspace::ALL`].
    pub fn index(self) -> usize {
        self as usize
    }

    /// The keyspace's name on disk.
    pub fn name(self) -> &'static str {
        match self {
            Keyspace::Objects => "objects",
            Keyspace::Hints => "hints",
            Keyspace::Meta => "meta",
        }
    }
}

/// One change to one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// Which keyspace.
    pub space: Keyspace,
    /// The key and its new value, or the key that is removed.
    pub keyed: KeyValue,
}

impl Write {
    /// A copy of a key and its new value.
    pub fn put(space: Keyspace, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Write {
        Write { space, keyed: KeyValue::copied(key, value) }
    }

    /// Removes a key.
    pub fn remove(space: Keyspace, key: impl AsRef<[u8]>) -> Write {
        Write { space, keyed: KeyValue::removed(key) }
    }

    /// One of both.
    pub fn new(space: Keyspace, key: impl AsRef<[u8]>, value: Option<impl AsRef<[u8]>>) -> Write {
        match value {
            Some(value) => Write::put(space, key, value),
            None => Write::remove(space, key),
        }
    }

    /// The key.
    pub fn key(&self) -> &[u8] {
        self.keyed.key()
    }

    /// The new value; none removes the key.
    pub fn value(&self) -> Option<&[u8]> {
        self.keyed.value()
    }
}

/// Who looks at a scan's keys and values, and says when it has seen enough.
pub type Visit<'a> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a;

/// Who looks through an engine that was opened again, before anybody else; an error refuses it.
pub type Admit<'a> = dyn FnMut(&dyn Engine) -> Result<(), StorageError> + 'a;

/// What an engine does beside what it is asked for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Background {
    /// Merges of sorted runs that ended well.
    pub compactions: u64,
    /// Merges that failed, and were or will be tried again.
    pub compaction_failures: u64,
    /// Bytes of keys and values that merges have written.
    pub compaction_bytes: u64,
    /// Bytes of keys and values written out of memory into their first run.
    pub flushed_bytes: u64,
    /// The most sorted runs that a read may have to look through.
    pub runs_most: u64,
    /// Bytes of sorted runs that are due to be merged.
    pub compaction_backlog_bytes: u64,
    /// Whether the work that [`Engine::compact_all`] has started is still going on.
    pub is_compacting_all: bool,
    /// Memory of records read or written lately, written out or not.
    pub record_bytes: u64,
    /// Memory of the tables' Bloom filters.
    pub filter_bytes: u64,
}

/// Ends, by an error, when what was begun has ended in one way or another.
pub type Pending = tokio::sync::oneshot::Receiver<()>;

/// A storage engine. See the module for its contract.
pub trait Engine: Send + Sync + 'static {
    /// The value of a key, as of the last commit.
    fn get(&self, space: Keyspace, key: &[u8]) -> Result<Option<Bytes>, StorageError>;

    /// Shows all records of [`Keyspace::Objects`] that a [`Checkpoint`](super::checkpoint::Checkpoint) may not cover, in any order; an
    /// engine that keeps none shows all there are.
    fn scan_logged(&self, visit: &mut Visit<'_>) -> Result<(), StorageError> {
        self.scan(Keyspace::Objects, &[], None, visit)
    }

    /// Some keys in [`Keyspace::Objects`] are about to be asked for, one by one. Changes nothing but how long that takes. Where they have to
    /// come from a slow disk they are read side by side, behind the caller's back, until what is given ends; `None`: there is nothing to
    /// wait for.
    fn fetch_ahead(&self, _keys: &[&[u8]]) -> Option<Pending> {
        None
    }

    /// A large record is about to be committed: writes it down as far as that would hold up the commit. With `sync` that commit is
    /// to be durable. Commits go on meanwhile. What fails here will fail, or not, in the commit.
    fn write_blobs_ahead(&self, _record: &KeyValue, _sync: bool) {}

    /// Makes all changes at once; with `sync`, durably.
    fn commit(&self, writes: &[Write], sync: bool) -> Result<(), StorageError>;

    /// Whether a small commit without `sync` would take microseconds now, as far as the engine knows: it has to wait for
    /// nothing and to put nothing away.
    fn can_commit_inline(&self) -> bool {
        true
    }

    /// Whether a commit would have to wait for the disk to make room in memory.
    fn is_full(&self) -> bool {
        false
    }

    /// Has merges of sorted runs wait, but for those that writes would soon have to wait for; and allows the others so many bytes a
    /// second, 0: any number.
    fn steer_compaction(&self, _is_paused: bool, _bytes_per_s: u64) {}

    /// Starts to merge all runs of every partition, which frees the space of all replaced records.
    fn compact_all(&self) {}

    /// What the engine's background work has done and is doing.
    fn background(&self) -> Background {
        Background::default()
    }

    /// Makes everything committed so far durable. Commits go on meanwhile, as far as the engine can.
    fn sync(&self) -> Result<(), StorageError>;

    /// After a commit or a sync that failed: makes durable what was committed before. What a failed sync was to force to disk may
    /// be gone from there for good, though it can still be read and the next sync succeeds: it is written anew. Nothing is
    /// committed meanwhile.
    fn secure(&self) -> Result<(), StorageError> {
        self.sync()
    }

    /// Whether something that can be read may not be on disk, though syncs succeed. It takes no commits before it is opened again.
    fn is_in_doubt(&self) -> bool {
        false
    }

    /// Whether it was opened without something that had been committed, as far as it can tell by itself.
    fn lacks_commits(&self) -> bool {
        false
    }

    /// Shows keys and values from `from` (included) to `to` (excluded; `None`: to the end) in key order until the visitor
    /// breaks off.
    fn scan(&self, space: Keyspace, from: &[u8], to: Option<&[u8]>, visit: &mut Visit<'_>) -> Result<(), StorageError>;

    /// A value that the engine has put apart from its record ([`Record`](crate::domain::object::record::Record)). `None` if it is gone, since the
    /// record was replaced, or it is damaged.
    fn value(&self, _apart: &BlobRef) -> Result<Option<Bytes>, StorageError> {
        Ok(None)
    }

    /// A record that has values apart is about to be replaced by another, or removed. Who forgets to say so keeps them on disk until the
    /// next start.
    fn replaced(&self, _key: &[u8], _old: &Bytes, _new: Option<&Bytes>) {}

    /// Called now and then, also when nothing is committed: gives back the room of what was replaced.
    fn tidy(&self) -> Result<(), StorageError> {
        Ok(())
    }

    /// Gives back, before it returns, the room of all large values that were replaced or removed until now.
    fn give_back(&self) -> Result<(), StorageError> {
        Ok(())
    }

    /// The damage that the engine worked around when it replayed its log.
    fn log_damage(&self) -> LogDamage {
        LogDamage::default()
    }

    /// Whether a read, a compaction or a check has found damage that [`Engine::repair`] has not dealt with yet. Cheap.
    fn has_damage(&self) -> bool {
        false
    }

    /// Replaces the damaged files with what is intact in them. Objects are dropped only through `report`.
    fn repair(&self, _report: &mut ReportLoss<'_>) -> Result<(), StorageError> {
        Ok(())
    }

    /// The ids of the tables of objects, in ascending order.
    fn table_ids(&self) -> Vec<u64> {
        Vec::new()
    }

    /// Starts the check of a table; `None` if the table no longer exists.
    fn check_table(&self, _id: u64) -> Result<Option<TableCheck>, StorageError> {
        Ok(None)
    }

    /// Schedules the repair of a table that failed its check.
    fn mark_table_damaged(&self, _id: u64) {}

    /// Checks the log, the hints and the metadata, and schedules their repair if necessary. Returns the number of bytes read.
    fn check_log_and_metadata(&self) -> Result<u64, StorageError> {
        Ok(0)
    }

    /// Whether a value that is stored apart from its record is intact on the disk, whatever the caches hold.
    fn is_value_intact(&self, apart: &BlobRef) -> Result<bool, StorageError> {
        Ok(self.value(apart)?.is_some())
    }

    /// Roughly how many bytes the engine takes up where it keeps things. May wait for a running commit.
    fn disk_bytes(&self) -> u64;

    /// Whether [`Engine::reopen`] can help after a commit that failed.
    fn can_reopen(&self) -> bool {
        false
    }

    /// [Secures](Engine::secure), closes and opens again an engine of which a commit failed. May take seconds; reads fail once it
    /// is secure, until it is open.
    fn reopen(&self, _admit: &mut Admit<'_>) -> Result<(), StorageError> {
        Err(StorageError::Poisoned)
    }
}

/// Whether a key has a length every engine takes.
pub fn check_key(key: &[u8]) -> Result<(), StorageError> {
    match key.len() {
        1..=KEY_BYTES_MAX => Ok(()),
        bytes => Err(StorageError::KeyLength { bytes }),
    }
}
