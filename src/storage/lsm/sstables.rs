//! The LSM tree of objects: SSTables in runs, range-partitioned, compacted by tiers.
//!
//! The key space is cut into *partitions*. Each has its own list of sorted runs, newest first; a memtable that is written out
//! adds one run to every partition it touches (one file that they share), and compaction merges runs of one partition at a
//! time. So no merge is larger than a partition, whatever the store holds, and the next one can begin anywhere.
//!
//! # The parts
//! - [`table`]: one SSTable, in fjall's format.
//! - [`merge`]: several of them in key order.
//! - [`version`]: which tables there are, and in what order they are asked.
//! - [`manifest`]: that on disk.
//! - [`policy`]: which runs are merged next: plain numbers in, a decision out.
//! - [`compaction`]: the thread that does it.
//! - [`tree`]: adding, reading, exchanging.
//! - [`blocks`], [`salvage`]: reading what is intact in a damaged table, and replacing that table.
//!
//! # Contract
//! - What [`SsTables::ingest`] has added is durable, newer than all there was, and seen at once.
//! - A read takes no lock and waits for nobody who writes.
//! - A table's file is removed when no partition and no reader has it any more; files that no manifest names are removed at open.
//! - Compaction ends with the tree only: whatever goes wrong in one merge (no space, no descriptors, a damaged block, a panic)
//!   costs that merge. It is tried again after a pause, others go on meanwhile.

mod blocks;
mod compaction;
mod compression;
mod manifest;
mod merge;
mod policy;
mod salvage;
mod table;
mod tree;
mod version;

pub(super) use compaction::Compactor;
pub(super) use table::Adopted;
pub(super) use tree::{Settings, SsTables};

#[cfg(test)]
mod tests;
