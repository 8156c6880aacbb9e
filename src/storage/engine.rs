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

use crate::domain::object::value::{BlobRef, BlobValue};

use super::damage::{LogDamage, ReportLoss, TableCheck};
use super::error::StorageError;
use super::key_value::KeyValue;

/// The longest key an engine holds, in bytes.
pub const KEY_BYTES_MAX: usize = 65_535;

/// The most calls of [`Engine::sync`] that run at once. With three, a write under load waits for about 1.3 fsyncs
/// instead of two.
pub const FSYNCS_MAX: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Keyspace {
    /// Storage key → object.
    Objects,
    /// Home node ‖ storage key → nothing.
    Hints,
    /// The node's metadata. The store reserves [`COMMIT_ID_KEY`](super::data_dir::commit_id::COMMIT_ID_KEY).
    Meta,
}

impl Keyspace {
    /// All keyspaces, in the order of [`Keyspace::index`].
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
    pub space: Keyspace,
    /// The key and its new value, or the key that is removed.
    pub keyed: KeyValue,
}

impl Write {
    /// Sets a key, copying the key and the value.
    pub fn put(space: Keyspace, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Write {
        Write { space, keyed: KeyValue::copied(key, value) }
    }

    pub fn remove(space: Keyspace, key: impl AsRef<[u8]>) -> Write {
        Write { space, keyed: KeyValue::removed(key) }
    }

    /// Sets a key, or removes it if `value` is `None`.
    pub fn new(space: Keyspace, key: impl AsRef<[u8]>, value: Option<impl AsRef<[u8]>>) -> Write {
        match value {
            Some(value) => Write::put(space, key, value),
            None => Write::remove(space, key),
        }
    }

    pub fn key(&self) -> &[u8] {
        self.keyed.key()
    }

    /// The new value, or `None` to remove the key.
    pub fn value(&self) -> Option<&[u8]> {
        self.keyed.value()
    }
}

/// A callback that receives each key and value of a scan, and can stop the scan.
pub type Visit<'a> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a;

/// A callback that checks a reopened engine before it is used. An error rejects the engine.
pub type Admit<'a> = dyn FnMut(&dyn Engine) -> Result<(), StorageError> + 'a;

/// Statistics about an engine's background work and memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Background {
    /// The number of successful compactions.
    pub compactions: u64,
    /// Merges that failed, and were or will be tried again.
    pub compaction_failures: u64,
    /// Bytes of keys and values that merges have written.
    pub compaction_bytes: u64,
    /// Bytes of keys and values flushed from memtables.
    pub flushed_bytes: u64,
    /// The maximum number of sorted runs that a read may have to search.
    pub runs_most: u64,
    /// Bytes of sorted runs that are due to be merged.
    pub compaction_backlog_bytes: u64,
    /// The estimated size of the overwritten and deleted entries in the tables.
    pub reclaimable_bytes: u64,
    /// Whether the work that [`Engine::compact_all`] has started is still going on.
    pub is_compacting_all: bool,
    /// The memory used by memtables and cached records.
    pub record_bytes: u64,
    /// Memory of the tables' Bloom filters.
    pub filter_bytes: u64,
}

/// Resolves when a read-ahead ends, whether or not it succeeded. The result is always an error and can be ignored.
pub type Pending = tokio::sync::oneshot::Receiver<()>;

/// The objects of an engine as of one commit. The engine keeps their disk space until this is dropped.
pub trait ObjectSnapshot: Send + Sync {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError>;

    /// Visits the entries of a non-empty range, like [`Engine::scan`].
    fn scan(&self, from: &[u8], to: Option<&[u8]>, visit: &mut Visit<'_>) -> Result<(), StorageError>;

    /// Copies the index of what it still shares with the memtables, so that later reads need none of their locks.
    fn detach(&self) {}

    /// Reads a blob that one of its records refers to. Returns `None` if the blob is damaged.
    fn value(&self, _value: &BlobValue) -> Result<Option<Bytes>, StorageError> {
        Ok(None)
    }
}

/// A request to an engine's [derived tables and journal](super::derived). A key of those tables must not start with a zero byte.
pub enum DerivedRequest<'a, 'b> {
    /// Visits the entries of a non-empty, half-open range in key order.
    Scan(&'a [u8], &'a [u8], &'a mut Visit<'b>),
    /// Atomically and durably applies entries with ascending keys, and releases the notes up to this number. The commits
    /// that the entries describe must be durable.
    Write(&'a mut (dyn Iterator<Item = KeyValue> + 'b), u64),
    /// Returns the journal in pieces. They are in no order, and may include repeated and released notes.
    Journal(&'a mut Vec<Bytes>),
    /// Durably empties the tables, and releases all notes. This works on a full disk.
    Clear,
}

/// A storage engine. See the module for its contract.
pub trait Engine: Send + Sync + 'static {
    /// The value of a key, as of the last commit.
    fn get(&self, space: Keyspace, key: &[u8]) -> Result<Option<Bytes>, StorageError>;

    /// Visits, in any order, the objects that a [`Checkpoint`](super::checkpoint::Checkpoint) may not cover. An engine
    /// without checkpoints visits all objects.
    fn scan_logged(&self, visit: &mut Visit<'_>) -> Result<(), StorageError> {
        self.scan(Keyspace::Objects, &[], None, visit)
    }

    /// Reads or changes the [derived data](super::derived).
    fn derived(&self, _request: DerivedRequest<'_, '_>) -> Result<(), StorageError> {
        Err(StorageError::Read { why: "this storage engine keeps no derived data".to_owned() })
    }

    /// Prefetches objects that are about to be read, which affects only timing. On a slow disk they are read in
    /// parallel in the background, and the returned future resolves when that ends. `None` means that there is no need
    /// to wait.
    fn fetch_ahead(&self, _keys: &[&[u8]]) -> Option<Pending> {
        None
    }

    /// Whether many recent reads have waited for the disk.
    fn has_slow_reads(&self) -> bool {
        false
    }

    /// Writes a record's large values ahead of its commit, without blocking other commits. `sync` says whether that
    /// commit will be durable. If this fails, the commit retries the write.
    fn write_blobs_ahead(&self, _record: &KeyValue, _sync: bool) {}

    /// Applies the writes atomically. With `sync`, also fsyncs them.
    fn commit(&self, writes: &[Write], sync: bool) -> Result<(), StorageError>;

    /// Whether a small commit without `sync` should take only microseconds now, with no waiting or memtable rotation.
    fn can_commit_inline(&self) -> bool {
        true
    }

    /// Whether a commit would have to wait for a memtable flush.
    fn is_full(&self) -> bool {
        false
    }

    /// Whether the backlog of unflushed memtables is delaying commits.
    fn is_behind(&self) -> bool {
        false
    }

    /// Pauses compaction or limits its rate (0 means unlimited). Merges that prevent a write stall are exempt.
    fn steer_compaction(&self, _is_paused: bool, _bytes_per_s: u64) {}

    /// Starts to merge all runs of every partition, which frees the space of all replaced records.
    fn compact_all(&self) {}

    /// What the engine's background work has done and is doing.
    fn background(&self) -> Background {
        Background::default()
    }

    /// Makes everything committed so far durable. Commits continue in the meantime if the engine supports that.
    fn sync(&self) -> Result<(), StorageError>;

    /// Makes earlier commits durable after a failed commit or fsync. The data of a failed fsync may never reach the
    /// disk, even if it is readable and later fsyncs succeed, so it is rewritten. No commit runs meanwhile.
    fn secure(&self) -> Result<(), StorageError> {
        self.sync()
    }

    /// Whether readable data may be missing from the disk even if fsyncs succeed. If so, commits fail until a reopen.
    fn is_in_doubt(&self) -> bool {
        false
    }

    /// Whether the engine detected missing commits when it was opened.
    fn lacks_commits(&self) -> bool {
        false
    }

    /// Visits the entries in `from..to` (unbounded if `to` is `None`) in key order, until the visitor stops.
    fn scan(&self, space: Keyspace, from: &[u8], to: Option<&[u8]>, visit: &mut Visit<'_>) -> Result<(), StorageError>;

    /// Takes a snapshot of the objects, in a time that does not depend on their number. Reopening the engine
    /// invalidates the snapshot.
    fn snapshot(&self) -> Result<Box<dyn ObjectSnapshot>, StorageError> {
        Err(StorageError::Read { why: "this storage engine has no snapshots".to_owned() })
    }

    /// Calls [`ObjectSnapshot::detach`] if this engine reads from a snapshot.
    fn detach_snapshot(&self) {}

    /// Reads a blob that a [`Record`](crate::domain::object::record::Record) refers to. Returns `None` if it is
    /// damaged, or deleted because the record was replaced.
    fn value(&self, _value: &BlobValue) -> Result<Option<Bytes>, StorageError> {
        Ok(None)
    }

    /// Announces that a key's next string probably differs little from its current one, so that the engine can write
    /// only the difference. This affects only performance.
    fn expect_edit(&self, _key: &[u8]) {}

    /// Whether an edit of this key has been [announced](Engine::expect_edit) recently.
    fn expects_edit(&self, _key: &[u8]) -> bool {
        false
    }

    /// Announces that a record with blobs will be replaced or removed. Without this call, the blobs stay on disk until
    /// the next start.
    fn replaced(&self, _key: &[u8], _old: &Bytes, _new: Option<&Bytes>) {}

    /// Reclaims the space of replaced values. Called periodically, even when the store is idle.
    fn tidy(&self) -> Result<(), StorageError> {
        Ok(())
    }

    /// Blocks until the space of all replaced or removed large values is reclaimed.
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

    /// Replaces the damaged files with copies of their intact parts. Objects are dropped only through `report`.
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

    /// Checks the log, the hints and the metadata, and schedules their repair if necessary. Returns the number of bytes
    /// read.
    fn check_log_and_metadata(&self) -> Result<u64, StorageError> {
        Ok(0)
    }

    /// Whether a value in a blob file is intact on disk. The check bypasses the caches.
    fn is_value_intact(&self, apart: &BlobRef) -> Result<bool, StorageError> {
        Ok(self.value(&BlobValue::from(*apart))?.is_some())
    }

    /// Returns the approximate size of the stored data. May wait for a running commit.
    fn disk_bytes(&self) -> u64;

    /// Returns the part of [`Engine::disk_bytes`] that is kept only for snapshots and running reads.
    fn retained_bytes(&self) -> u64 {
        0
    }

    /// Whether [`Engine::reopen`] can help after a commit that failed.
    fn can_reopen(&self) -> bool {
        false
    }

    /// [Secures](Engine::secure), closes and reopens the engine after a failed commit. This may take seconds, and reads
    /// fail while it is closed.
    fn reopen(&self, _admit: &mut Admit<'_>) -> Result<(), StorageError> {
        Err(StorageError::Poisoned)
    }
}

/// Checks that a key's length is valid for every engine.
pub fn check_key(key: &[u8]) -> Result<(), StorageError> {
    match key.len() {
        1..=KEY_BYTES_MAX => Ok(()),
        bytes => Err(StorageError::KeyLength { bytes }),
    }
}
