//! The LSM tree of objects: sorted runs of SSTables, range-partitioned, with tiered compaction.
//!
//! The key space is divided into *partitions*, which are separate from the partitions of the ring. Each has its own
//! list of sorted runs, newest first. Flushing a memtable adds one run to every partition that it touches, and those
//! runs share one file. Compaction merges the runs of one partition at a time. A merge is therefore never larger than a
//! partition. The number of partitions is limited, so they grow with the data, and a long merge lets shorter ones run.
//!
//! # Modules
//! - [`table`]: one SSTable, in fjall's format.
//! - [`compression`]: the dictionaries with which values are compressed.
//! - [`merge`]: iterates over several tables in key order.
//! - [`version`]: the set of tables, and the order in which reads search them.
//! - [`manifest`]: a version stored on disk.
//! - [`policy`]: chooses the runs to merge next, as a pure function.
//! - [`garbage`]: estimates how much space a merge would free.
//! - [`compaction`]: the thread that merges them.
//! - [`tree`]: adds tables, serves reads and installs new versions.
//! - [`blocks`] and [`salvage`]: read the intact parts of a damaged table, and replace that table.
//!
//! # Contract
//! - Entries added by [`SsTables::ingest`] are durable, newer than all existing entries, and visible at once.
//! - A read takes no lock and never waits for a writer.
//! - A table's file is deleted when no partition or reader refers to it. Files that are not in the manifest are deleted
//!   at open.
//! - Compaction stops only when the tree closes. A failure (no disk space, no file descriptors, a damaged block or a
//!   panic) aborts only that merge. The merge is retried after a delay, and other merges continue in the meantime.

mod blocks;
mod compaction;
mod compression;
mod garbage;
mod manifest;
mod merge;
mod policy;
mod salvage;
mod table;
mod tree;
mod version;

pub(in crate::storage) use manifest::{MANIFEST, has_manifest};
pub(in crate::storage) use tree::{Settings, SsTables, TableSnapshot};

#[cfg(test)]
pub(super) mod tests;
