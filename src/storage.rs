//! Storage: a log-structured merge (LSM) engine with group commit, and the data directory that contains it.
//!
//! # Modules
//! - [`key_value`]: a key and its value in one allocation, the form in which the other modules pass them around.
//! - [`engine`]: the engine interface. [`lsm`] implements it on disk, and [`memory`] in memory (for tests, simulation
//!   and caches).
//! - [`commit`]: the [store](commit::store), which provides reads, atomic read-merge-write of a key, and group commit.
//!   It also counts the hints.
//! - [`commit::paged`]: large collections, whose pages and recent changes are stored after their records.
//! - [`reopen`] and [`commit::recovery`]: reopen the engine in place after a disk error, and check its contents.
//! - [`damage`] and [`damage_log`]: check files for damage and count the damaged ones. The engine repairs them and
//!   reports which slots lost data.
//! - [`checkpoint`]: state that callers derive from records, saved before the log that it came from is deleted.
//! - [`derived`]: larger state of that kind, with a journal of the changes since it was saved.
//! - [`data_dir`]: the data directory, with its lock, identity, clock lease and commit id, and the [checksummed
//!   files](data_dir::checksummed_file) of other modules.
//! - `migrate`: converts the formats of earlier releases.
//! - [`open`](mod@open): assembles these parts and reports the condition of the directory.
//!
//! # Contract
//! - A write reported as [`Committed`](commit::store::Committed) has been handed to the kernel. If `durable` is set, it
//!   has also been fsynced.
//! - Changes to one key are committed in the order in which they were made.
//! - If the disk loses fsynced data, the next open reports `truncated`, as far as the commit ids can detect the loss.
//! - While free space is below the minimum, or after a disk error, edits are refused and reads continue. Edits resume
//!   once space is available and the engine has been reopened.
//!
//! # Out of scope
//! Storage makes no policy decisions: it does not merge versions, keep clocks, retry requests or discard a damaged
//! directory. It inspects a record only to locate its large values and to combine it with its pages and deltas. The
//! module that encodes a record is responsible for detecting that it is damaged.
//!
//! # Waits
//! - A commit waits for memtable capacity for `request-timeout-ms`. It then fails without writing anything, and edits
//!   are refused until there is capacity.
//! - A batch waits for the parallel reads of its records, and for the indexes of its large collections, which are
//!   loaded eight at a time. If the other thread panics, the batch does that work itself.
//! - The flush thread keeps pace with compaction while a partition has more than 30 sorted runs, and stops at 100, unless
//!   that partition cannot be compacted. It retries a failed flush after 0.1 to 5 s, and first waits for startup to save
//!   a checkpoint.
//! - The compaction thread survives panics, and looks for work at least every 10 s.
//! - `FLUSHALL SYNC` waits 60 s for the memtables to be flushed, at most three times. The rest is removed in the
//!   background.
//! - Startup waits 150 ms for the directory lock of a process that has just been killed.

pub mod commit;
pub mod error;
mod io_gauge;
pub mod key_value;
mod uncached_file;
pub mod damage_log;
pub mod damage;
pub mod engine;
pub mod checkpoint;
pub mod derived;
pub mod lsm;
mod migrate;
pub mod memory;
pub mod open_files;
pub mod data_dir;
pub mod reopen;
pub mod stats;
pub mod open;

#[cfg(test)]
mod test_support;
