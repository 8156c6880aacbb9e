//! Size limits for memtables, the write-ahead log and SSTables.

use super::sstables::Settings as TableSettings;
use crate::storage::checkpoint::Checkpoint;
use crate::storage::open_files::tables;

pub(super) const MIB: u64 = 1 << 20;

/// The maximum number of full memtables that wait for a flush.
pub(super) const FULL_TABLES_MAX: usize = 3;

/// A memtable also counts as full when its log reaches this multiple of the memtable size, as with many overwrites.
pub(super) const LOG_SHARE: u64 = 6;

/// The maximum log size per memtable. After a crash, the node replays the whole log before it serves clients.
pub(super) const LOG_BYTES_MAX: u64 = 256 * MIB;

/// The minimum and maximum size of a memtable. A larger one would take too long to flush.
pub(super) const MEMTABLE_BYTES: (u64, u64) = (24 * MIB, 128 * MIB);

/// A memtable gets `1 / MEMTABLE_SHARE` of the memory for records. Larger memtables need fewer flushes and merges, but
/// together they must leave memory for the row cache.
pub(super) const MEMTABLE_SHARE: u64 = 6;

/// The maximum size of an SSTable. A smaller memtable size lowers it, except in large runs.
pub(super) const TABLE_BYTES_MAX: u64 = 64 * MIB;

/// A partition is split when it exceeds the size of this many SSTables.
pub(super) const PARTITION_TABLES: u64 = 16;

/// Under a disk limit, a partition uses at most `1 / LIMITED_PARTITIONS` of the limit, because a merge temporarily
/// doubles its size.
const LIMITED_PARTITIONS: u64 = 8;

/// The minimum average share of a flushed memtable per partition. It limits the number of partitions.
pub(super) const PART_BYTES_MIN: u64 = MIB;

/// Large values get `1 / VALUE_SHARE` of the record cache.
pub(super) const VALUE_SHARE: u64 = 8;

/// The memory reserved for memtables in addition to the record cache. It is enough for the active memtable and all full
/// ones at their minimum size.
pub(super) const UNFLUSHED_BYTES: u64 = (FULL_TABLES_MAX as u64 + 1) * MEMTABLE_BYTES.0;

/// How much memory the engine may use.
#[derive(Clone, Debug)]
pub struct DiskSettings {
    /// Bytes for cached blocks.
    pub cache_bytes: u64,
    /// Bytes for records in memory. Unflushed records take priority and may exceed this.
    pub record_bytes: u64,
    /// Bytes for large values that were read or written lately.
    pub value_bytes: u64,
    /// The size at which a memtable is flushed. Up to four are in memory.
    pub memtable_bytes: u64,
    /// The disk space that eviction keeps the store within.
    pub disk_limit: Option<u64>,
    /// The checkpoint to save before each flush, if any.
    pub checkpoint: Option<Checkpoint>,
}

impl Default for DiskSettings {
    fn default() -> DiskSettings {
        DiskSettings::sized(32 * MIB, 32 * MIB, UNFLUSHED_BYTES)
    }
}

impl DiskSettings {
    /// Derives the settings from the sizes of the block cache and the record cache. At most `unflushed_bytes` are
    /// reserved for memtables in addition to the record cache.
    pub fn sized(cache_bytes: u64, record_cache_bytes: u64, unflushed_bytes: u64) -> DiskSettings {
        let unflushed_bytes = unflushed_bytes.min(UNFLUSHED_BYTES);
        let value_bytes = record_cache_bytes / VALUE_SHARE;
        let record_bytes = record_cache_bytes - value_bytes + unflushed_bytes;
        let (least, most) = (unflushed_bytes / (FULL_TABLES_MAX as u64 + 1), MEMTABLE_BYTES.1);
        let memtable_bytes = (record_bytes / MEMTABLE_SHARE).clamp(least, most);
        DiskSettings { cache_bytes, record_bytes, value_bytes, memtable_bytes, disk_limit: None, checkpoint: None }
    }

    /// Sets the memtable size, regardless of the cache size.
    pub fn with_memtables(self, memtable_bytes: u64) -> DiskSettings {
        DiskSettings { memtable_bytes, ..self }
    }

    /// Keeps the log and the output of a compaction small relative to a disk limit.
    pub fn with_disk_limit(self, limit: u64) -> DiskSettings {
        DiskSettings {
            memtable_bytes: self.memtable_bytes.min((limit / 64).max(4 * MIB)),
            disk_limit: Some(limit),
            ..self
        }
    }

    /// Derives the settings of the SSTables.
    pub(super) fn tables(&self) -> TableSettings {
        let table_bytes = self.memtable_bytes.min(TABLE_BYTES_MAX);
        let (partition_bytes_max, partitions) =
            self.disk_limit.map_or((u64::MAX, 1), |limit| (limit / LIMITED_PARTITIONS, 2 * LIMITED_PARTITIONS));
        // A filter that is not in memory costs far more reads than the records that would fit in its place save.
        let row_cache_bytes = self.record_bytes.saturating_sub((FULL_TABLES_MAX as u64 + 1) * self.memtable_bytes);
        TableSettings {
            filter_bytes: self.cache_bytes + row_cache_bytes / 4 * 3,
            cache_bytes: self.cache_bytes,
            open_files: tables(),
            table_bytes,
            partition_bytes: (table_bytes * PARTITION_TABLES).min(partition_bytes_max),
            partitions_max: (self.memtable_bytes / PART_BYTES_MIN).max(partitions) as usize,
        }
    }

    /// Varies the memtable size by up to a quarter, depending on `node`. Replicas fill their memtables at the same
    /// rate, and would otherwise all flush at once.
    pub fn staggered(self, node: u8) -> DiskSettings {
        DiskSettings { memtable_bytes: self.memtable_bytes * (48 + u64::from(node) % 33) / 64, ..self }
    }
}
