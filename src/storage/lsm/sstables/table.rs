//! An SSTable: an immutable file of keys and values, sorted by key.
//!
//! It uses fjall's table format (the `lsm-tree` crate): checksummed blocks of 4 KiB, an index and a Bloom filter. The
//! entry type that fjall uses for separated values marks a [compressed](super::compression) value here. Tables of
//! earlier releases may have blocks that are compressed with LZ4 instead.

use std::collections::BTreeSet;
use std::fs::File;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::blocks::{Blocks, Entry, entry_at, stored};
use super::compression::{Dictionaries, Stored};
use super::policy::RunSize;
use crate::storage::damage::TableCheck;
use crate::storage::damage_log;
use crate::storage::data_dir::checksummed_file::{At, if_present};
use crate::storage::data_dir::directories::numbered_files;
use crate::storage::error::OpenError;
use crate::storage::lsm::table_errors;
use lsm_tree::table::filter::{BloomConstructionPolicy, standard_bloom};
use lsm_tree::table::{Table, Writer};
use lsm_tree::{Cache, Checksum, DescriptorTable, InternalValue, SeqNo, UserKey, UserValue, ValueType};
use parking_lot::Mutex;

/// The block cache is private to this tree, so a constant tree id is enough.
const TREE_ID: u64 = 0;

/// A larger table gets a partitioned index, so that a read does not load all of it.
const WHOLE_INDEX_BYTES: u64 = 1 << 20;

/// The block cache for merges. It is small because each block is read once.
const MERGE_CACHE_BYTES: u64 = 1 << 20;

/// The size of a run relative to its partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tier {
    /// The run has few of the partition's keys.
    Small,
    /// The run has many of the partition's keys.
    Large,
}

impl Tier {
    /// Returns the Bloom filter's bits per key. A false positive costs a disk read in a run of any size. Most runs are
    /// small, and extra bits for them cost little memory.
    fn filter_bits(self) -> f32 {
        if self == Tier::Small { 15.0 } else { 10.0 }
    }

    /// Returns how much of the `budget` for pinned filters a new table may find in use. A quarter is reserved for small
    /// runs, because a lookup probes many more of them.
    fn filter_bytes_max(self, budget: u64) -> u64 {
        if self == Tier::Small { budget } else { budget - budget / 4 }
    }
}

/// An SSTable that is open.
pub(in crate::storage) struct SsTable {
    table: Table,
    path: PathBuf,
    pub(super) facts: Facts,
    damaged: DamagedTables,
    /// The memory of all Bloom filters, which includes this table's for as long as it is open.
    filter_bytes: Arc<AtomicU64>,
}

impl Drop for SsTable {
    fn drop(&mut self) {
        self.filter_bytes.fetch_sub(self.table.pinned_filter_size() as u64, Ordering::Relaxed);
    }
}

/// The ids of the tables that have failed a checksum and wait to be replaced.
#[derive(Clone, Default)]
pub(super) struct DamagedTables(Arc<Mutex<BTreeSet<u64>>>);

impl DamagedTables {
    pub(super) fn ids(&self) -> Vec<u64> {
        self.0.lock().iter().copied().collect()
    }

    pub(super) fn remove(&self, id: u64) {
        self.0.lock().remove(&id);
    }

    fn add(&self, id: u64, path: &Path) {
        if self.0.lock().insert(id) {
            damage_log::record(path, "replacing it with a copy of its intact blocks");
        }
    }

    #[cold]
    fn add_if_corrupted(&self, table: &Table, error: &lsm_tree::Error) {
        if table_errors::is_corruption(error) {
            self.add(table.id(), &table.path);
        }
    }
}

/// A table's entry in the manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Facts {
    pub(super) id: u64,
    pub(super) checksum: u128,
    /// The offset that fjall adds to the table's sequence numbers. It is 0 unless the table was adopted from fjall.
    pub(super) sequence_base: SeqNo,
}

/// The directory of the tables, and their shared caches.
pub(super) struct TableFolder {
    pub(super) path: PathBuf,
    cache: Arc<Cache>,
    merge_cache: Arc<Cache>,
    descriptors: Arc<DescriptorTable>,
    next_id: AtomicU64,
    filter_bytes: Arc<AtomicU64>,
    filter_bytes_max: u64,
    pub(super) dictionaries: Arc<Dictionaries>,
    pub(super) damaged: DamagedTables,
}

impl TableFolder {
    /// Creates the caches for blocks and open files. Bloom filters are pinned in memory until they total
    /// `filter_bytes_max`, because a read checks one per run and cache lookups for them would dominate its cost.
    pub(super) fn new(path: PathBuf, cache_bytes: u64, filter_bytes_max: u64, open_files: usize) -> TableFolder {
        TableFolder {
            path,
            cache: Arc::new(Cache::with_capacity_bytes(cache_bytes)),
            merge_cache: Arc::new(Cache::with_capacity_bytes(MERGE_CACHE_BYTES)),
            descriptors: Arc::new(DescriptorTable::new(open_files)),
            next_id: AtomicU64::new(1),
            filter_bytes: Arc::default(),
            filter_bytes_max,
            dictionaries: Arc::default(),
            damaged: DamagedTables::default(),
        }
    }

    /// Ensures that new tables get ids greater than `id`.
    pub(super) fn continue_after(&self, id: u64) {
        self.next_id.fetch_max(id + 1, Ordering::Relaxed);
    }

    pub(super) fn next_id(&self) -> u64 {
        self.next_id.load(Ordering::Relaxed)
    }

    /// The memory that Bloom filters take up.
    pub(super) fn filter_bytes(&self) -> u64 {
        self.filter_bytes.load(Ordering::Relaxed)
    }

    fn table_path(&self, id: u64) -> PathBuf {
        self.path.join(format!("{id}.sst"))
    }

    /// Opens a table that a manifest names.
    pub(super) fn open(&self, facts: Facts) -> Result<SsTable, lsm_tree::Error> {
        let path = self.table_path(facts.id);
        let descriptors = Some(self.descriptors.clone());
        let table = recover(&path, facts, self.cache.clone(), descriptors, true)?;
        self.filter_bytes.fetch_add(table.pinned_filter_size() as u64, Ordering::Relaxed);
        Ok(SsTable { table, path, facts, damaged: self.damaged.clone(), filter_bytes: self.filter_bytes.clone() })
    }

    /// Opens a table like [`TableFolder::open`], and distinguishes a corrupted file from an I/O error.
    pub(super) fn open_at_start(&self, facts: Facts) -> Result<SsTable, OpenError> {
        self.open(facts).map_err(|error| table_errors::open_error(&self.table_path(facts.id), error))
    }

    /// Opens a table that the manifest names. If its filter, index or footer is damaged but all its data blocks are
    /// intact, the result is a copy with a new id.
    pub(super) fn open_or_copy(&self, facts: Facts) -> Result<SsTable, OpenError> {
        let error = match self.open_at_start(facts) {
            Err(error @ OpenError::Corrupt { .. }) => error,
            opened => return opened,
        };
        let path = self.table_path(facts.id);
        match self.copy_unopened(&path) {
            Ok(Some(copy)) => {
                damage_log::record(&path, "replaced it with a copy; its data blocks were intact");
                Ok(copy)
            }
            Ok(None) => Err(error),
            Err(failed) => Err(table_errors::open_error(&path, failed)),
        }
    }

    /// Copies a table that cannot be opened. Returns `None` if a data block is damaged too, because without the footer
    /// there is no way to know which keys would be lost.
    fn copy_unopened(&self, path: &Path) -> Result<Option<SsTable>, lsm_tree::Error> {
        // An earlier start may have left a table with the next id.
        while self.table_path(self.next_id()).try_exists()? {
            self.continue_after(self.next_id());
        }
        let (mut writer, mut last) = (self.begin(std::fs::metadata(path)?.len(), Tier::Large)?, None);
        for block in Blocks::open(path, None)? {
            let Some(entries) = block? else { return Ok(None) };
            for (key, value) in entries {
                if last.replace(key.clone()).is_none_or(|last| last < key) {
                    writer.add(key, value)?;
                }
            }
        }
        writer.finish().map(Some)
    }

    /// Takes over a table of a fjall tree by hard-linking its file.
    pub(super) fn adopt(&self, adopted: &Table) -> Result<SsTable, OpenError> {
        let (id, original) = (adopted.id(), adopted.path.as_path());
        let path = self.table_path(id);
        match std::fs::hard_link(original, &path) {
            Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => {}
            // Without hard links, the table takes twice the space until the original is deleted.
            Err(_) => {
                std::fs::copy(original, &path).at(&path)?;
                File::open(&path).and_then(|file| file.sync_all()).at(&path)?;
            }
            Ok(()) => {}
        }
        self.continue_after(id);
        let checksum = adopted.checksum().into_u128();
        self.open_at_start(Facts { id, checksum, sequence_base: adopted.global_seqno() })
    }

    /// Starts a table. `bytes` is its expected size.
    pub(super) fn begin(&self, bytes: u64, tier: Tier) -> Result<TableWriter<'_>, lsm_tree::Error> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let path = self.table_path(id);
        let mut writer =
            Writer::new(path.clone(), id, 0)?.use_bloom_policy(BloomConstructionPolicy::BitsPerKey(tier.filter_bits()));
        if bytes > WHOLE_INDEX_BYTES {
            writer = writer.use_partitioned_index();
        }
        if self.filter_bytes() >= tier.filter_bytes_max(self.filter_bytes_max) {
            writer = writer.use_partitioned_filter();
        }
        Ok(TableWriter { folder: self, writer: Some(writer), path, bytes: 0 })
    }

    /// Removes a table's file, and closes it.
    pub(super) fn remove(&self, table: &SsTable) -> std::io::Result<()> {
        self.descriptors.remove_for_table(&(TREE_ID, table.facts.id).into());
        if_present(std::fs::remove_file(&table.path)).map(drop)
    }

    /// Removes the table files that are not `wanted`, which a failed merge or a crash left behind.
    pub(super) fn remove_others(&self, wanted: impl Fn(u64) -> bool) -> std::io::Result<()> {
        let mut unwanted = numbered_files(&self.path, ".sst")?.into_iter().filter(|id| !wanted(*id));
        unwanted.try_for_each(|id| std::fs::remove_file(self.table_path(id)))
    }

    /// Reads a table's entries in `from..to` (unbounded if `to` is `None`) for a merge.
    pub(super) fn read_for_merge(
        &self,
        table: &SsTable,
        from: &[u8],
        to: Option<&[u8]>,
    ) -> Result<Entries, lsm_tree::Error> {
        let watch = |error: &lsm_tree::Error| table.damaged.add_if_corrupted(&table.table, error);
        if from <= table.first() && to.is_none_or(|to| table.last() < to) {
            return Ok(table.watched(table.table.scan().inspect_err(watch)?));
        }
        let reopened = recover(&table.path, table.facts, self.merge_cache.clone(), None, false).inspect_err(watch)?;
        Ok(table.watched(reopened.range(bounds(from, to))))
    }
}

/// Entries in key order. If a key occurs twice, the first entry wins.
pub(super) type Entries = Box<dyn Iterator<Item = Result<Entry, lsm_tree::Error>> + Send>;

fn recover(
    path: &Path,
    facts: Facts,
    cache: Arc<Cache>,
    descriptors: Option<Arc<DescriptorTable>>,
    holds_filter: bool,
) -> Result<Table, lsm_tree::Error> {
    let checksum = Checksum::from_raw(facts.checksum);
    Table::recover(path.to_path_buf(), checksum, facts.sequence_base, TREE_ID, cache, descriptors, holds_filter, false)
}

fn bounds(from: &[u8], to: Option<&[u8]>) -> (Bound<UserKey>, Bound<UserKey>) {
    (Bound::Included(from.into()), to.map_or(Bound::Unbounded, |to| Bound::Excluded(to.into())))
}

fn entry(item: Result<InternalValue, lsm_tree::Error>) -> Result<Entry, lsm_tree::Error> {
    item.map(|item| (item.key.user_key, stored(item.key.value_type, item.value)))
}

impl SsTable {
    /// The smallest key.
    pub(super) fn first(&self) -> &[u8] {
        self.table.metadata.key_range.min()
    }

    /// The greatest key.
    pub(super) fn last(&self) -> &[u8] {
        self.table.metadata.key_range.max()
    }

    /// The approximate size of the file.
    pub(super) fn bytes(&self) -> u64 {
        self.table.metadata.file_size
    }

    /// The size of a run that consists of this table.
    pub(super) fn size(&self) -> RunSize {
        let metadata = &self.table.metadata;
        RunSize { bytes: self.bytes(), entries: metadata.item_count, removed: metadata.tombstone_count }
    }

    /// Looks up a key. Returns `Some(None)` for a tombstone.
    pub(super) fn get(&self, key: &[u8], hash: u64) -> Result<Option<Option<Stored>>, lsm_tree::Error> {
        let found = self.table.get(key, SeqNo::MAX, hash);
        let found = found.inspect_err(|error| self.damaged.add_if_corrupted(&self.table, error))?;
        Ok(found.map(|item| stored(item.key.value_type, item.value)))
    }

    /// Returns the entries in `from..to` (unbounded if `to` is `None`).
    pub(super) fn range(&self, from: &[u8], to: Option<&[u8]>) -> Entries {
        self.watched(self.table.range(bounds(from, to)))
    }

    /// Converts the items of this table, and schedules its repair when one fails a checksum.
    fn watched(&self, items: impl Iterator<Item = Result<InternalValue, lsm_tree::Error>> + Send + 'static) -> Entries {
        let (table, damaged) = (self.table.clone(), self.damaged.clone());
        Box::new(items.map(move |item| entry(item.inspect_err(|error| damaged.add_if_corrupted(&table, error)))))
    }

    /// Reads the entry at about this offset of the file, bypassing the block cache.
    pub(super) fn entry_at(&self, offset: u64) -> Result<Option<Entry>, lsm_tree::Error> {
        entry_at(&File::open(&self.path)?, &self.table, offset)
    }

    /// Schedules this table's repair.
    pub(super) fn mark_damaged(&self) {
        self.damaged.add(self.facts.id, &self.path);
    }

    /// Starts comparing the file with its checksum.
    pub(super) fn check(&self) -> std::io::Result<TableCheck> {
        TableCheck::open(&self.path, self.facts.checksum)
    }

    /// Reads the data blocks from the file, and continues after any that are damaged.
    pub(super) fn blocks(&self) -> Result<Blocks, lsm_tree::Error> {
        Blocks::open(&self.path, Some(&self.table))
    }
}

/// Hashes a key for the Bloom filters.
pub(super) fn hash(key: &[u8]) -> u64 {
    standard_bloom::Builder::get_hash(key)
}

/// A table that is being written. Dropping it unfinished deletes its file.
pub(super) struct TableWriter<'a> {
    folder: &'a TableFolder,
    writer: Option<Writer>,
    path: PathBuf,
    bytes: u64,
}

impl TableWriter<'_> {
    /// Adds an entry. Keys must be in ascending order.
    pub(super) fn add(&mut self, key: UserKey, value: Option<Stored>) -> Result<(), lsm_tree::Error> {
        let Some(writer) = &mut self.writer else { return Err(lsm_tree::Error::Unrecoverable) };
        let (kind, value) = match value {
            Some(Stored::Plain(value)) => (ValueType::Value, value),
            Some(Stored::Compressed(value)) => (ValueType::Indirection, value),
            None => (ValueType::Tombstone, UserValue::empty()),
        };
        self.bytes += (key.len() + value.len()) as u64;
        writer.write(InternalValue::from_components(key, value, 0, kind))
    }

    /// The total size of the keys and values added so far.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Makes the table durable and opens it.
    pub(super) fn finish(mut self) -> Result<SsTable, lsm_tree::Error> {
        let Some(writer) = self.writer.take() else { return Err(lsm_tree::Error::Unrecoverable) };
        let finished = writer.finish().and_then(|written| {
            let (id, checksum) = written.ok_or(lsm_tree::Error::Unrecoverable)?;
            self.folder.open(Facts { id, checksum: checksum.into_u128(), sequence_base: 0 })
        });
        finished.inspect_err(|_| self.remove())
    }

    fn remove(&self) {
        // If this fails, the file is removed when the tree is next opened.
        let _ = std::fs::remove_file(&self.path);
    }
}

impl Drop for TableWriter<'_> {
    fn drop(&mut self) {
        if self.writer.take().is_some() {
            self.remove();
        }
    }
}
