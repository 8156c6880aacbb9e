//! Size limits for memtables, the write-ahead log and SSTables.

use super::sstables::Settings as TableSettings;
use crate::storage::checkpoint::Checkpoint;
use crate::storage::open_files::tables;

pub(super) const MIB: u64 = 1 << 20;

/// How many full tables may wait to be written out.
pub(super) const FULL_TABLES_MAX: usize = 3;

/// A table is full when the log since it was begun has so many times its bytes, though most of that has been replaced.
pub(super) const LOG_SHARE: u64 = 6;

/// Or so many bytes: after a crash all of it is read before anybody is served.
pub(super) const LOG_BYTES_MAX: u64 = 256 * MIB;

/// The smallest and the largest table. A larger one would take too long to write out.
pub(super) const MEMTABLE_BYTES: (u64, u64) = (24 * MIB, 128 * MIB);

/// Of so many parts of the room for records a table takes one. Larger ones are written out and merged less often, but all there
/// may be must leave room for what is cached.
pub(super) const MEMTABLE_SHARE: u64 = 6;

/// The longest SSTable; a smaller memtable makes shorter ones.
pub(super) const TABLE_BYTES_MAX: u64 = 64 * MIB;

/// A larger part of the key space than so many SSTables is cut in two before it is merged.
pub(super) const PARTITION_TABLES: u64 = 16;

/// Under a disk limit, a partition takes at most one part in this many, because a merge needs its size a second time.
const LIMITED_PARTITIONS: u64 = 8;

/// A memtable is not cut into parts smaller than this.
pub(super) const PART_BYTES_MIN: u64 = MIB;

/// Of so many parts of the room for what is cached of records large values take one.
pub(super) const VALUE_SHARE: u64 = 8;

/// Room for as many of the smallest tables as there may be, beside that for records read or written lately.
pub(super) const UNFLUSHED_BYTES: u64 = (FULL_TABLES_MAX as u64 + 1) * MEMTABLE_BYTES.0;

/// How much memory the engine may use.
#[derive(Clone, Debug)]
pub struct DiskSettings {
    /// Bytes for cached blocks.
    pub cache_bytes: u64,
    /// Bytes for records in memory. Those that are in no table yet come first, and may take more.
    pub record_bytes: u64,
    /// Bytes for large values that were read or written lately.
    pub value_bytes: u64,
    /// Bytes after which a memtable is written out. Up to four of them are in memory.
    pub memtable_bytes: u64,
    /// The disk space that eviction keeps the store within.
    pub disk_limit: Option<u64>,
    /// What is saved before a table is written out, if anything is.
    pub checkpoint: Option<Checkpoint>,
}

impl Default for DiskSettings {
    fn default() -> DiskSettings {
        DiskSettings::caching(32 * MIB, 32 * MIB)
    }
}

impl DiskSettings {
    /// So many bytes for cached blocks, and so many for records read or written lately.
    pub fn caching(cache_bytes: u64, record_cache_bytes: u64) -> DiskSettings {
        DiskSettings::sized(cache_bytes, record_cache_bytes, UNFLUSHED_BYTES)
    }

    /// As [`DiskSettings::caching`], with at most `unflushed_bytes` reserved for memtables beside the cached records.
    pub fn sized(cache_bytes: u64, record_cache_bytes: u64, unflushed_bytes: u64) -> DiskSettings {
        let unflushed_bytes = unflushed_bytes.min(UNFLUSHED_BYTES);
        let value_bytes = record_cache_bytes / VALUE_SHARE;
        let record_bytes = record_cache_bytes - value_bytes + unflushed_bytes;
        let (least, most) = (unflushed_bytes / (FULL_TABLES_MAX as u64 + 1), MEMTABLE_BYTES.1);
        let memtable_bytes = (record_bytes / MEMTABLE_SHARE).clamp(least, most);
        DiskSettings { cache_bytes, record_bytes, value_bytes, memtable_bytes, disk_limit: None, checkpoint: None }
    }

    /// Memtables of so many bytes, whatever the cache has.
    pub fn with_memtables(self, memtable_bytes: u64) -> DiskSettings {
        DiskSettings { memtable_bytes, ..self }
    }

    /// Keeps the log and the output of a compaction small beside this much disk space.
    pub fn with_disk_limit(self, limit: u64) -> DiskSettings {
        DiskSettings {
            memtable_bytes: self.memtable_bytes.min((limit / 64).max(4 * MIB)),
            disk_limit: Some(limit),
            ..self
        }
    }

    /// Those of the SSTables.
    pub(super) fn tables(&self) -> TableSettings {
        let table_bytes = self.memtable_bytes.min(TABLE_BYTES_MAX);
        let (partition_bytes_max, partitions) =
            self.disk_limit.map_or((u64::MAX, 1), |limit| (limit / LIMITED_PARTITIONS, 2 * LIMITED_PARTITIONS));
        TableSettings {
            cache_bytes: self.cache_bytes,
            open_files: tables(),
            table_bytes,
            partition_bytes: (table_bytes * PARTITION_TABLES).min(partition_bytes_max),
            partitions_max: (self.memtable_bytes / PART_BYTES_MIN).max(partitions) as usize,
        }
    }

    /// Tables up to a quarter larger or smaller, by a node's number: nodes that hold the same copies fill theirs at one
    /// pace, and would else all be busy with writing them out at one moment.
    pub fn staggered(self, node: u8) -> DiskSettings {
        DiskSettings { memtable_bytes: self.memtable_bytes * (48 + u64::from(node) % 33) / 64, ..self }
    }
}
