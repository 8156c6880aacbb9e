//! Storage: a log-structured merge engine with group commit, and the data directory it lies in.
//!
//! # The parts
//! - [`key_value`]: a key and its value in one piece of memory, as all parts hand them on.
//! - [`engine`]: what an engine must do; [`lsm`] keeps it on disk, with fjall's tables, [`memory`] in memory (tests, simulation, caches).
//! - [`store`]: reading, read-merge-write of a key, and group commit; built from [`batch`], `pending_writes`, `queue`, `committer`,
//!   `group_commit`, `inline_committer`, `io_worker`.
//! - [`deltas`]: long collections, whose pages and latest changes lie behind their records.
//! - [`reopen`], [`recovery`]: after a disk error the engine is opened again in place, and looked through.
//! - [`damage`], [`damage_log`]: checking and counting damaged files; the engine repairs them, and reports which slots lost data.
//! - [`checkpoint`]: what callers derive from records, saved before the log forgets them; `hint_count`: how many hints there are.
//! - [`data_dir`]: the data directory: lock, identity, lease, commit ids, other modules' checksummed files; built on [`checksummed_file`](data_dir::checksummed_file), `double_buffered_file`.
//! - [`open`](mod@open): puts them together and says in what condition the directory was found.
//!
//! # Contract
//! - What was answered [`Committed`](commit::store::Committed) has left user space; with `durable` it has been fsynced.
//! - Per key, what is committed last is what was changed last.
//! - A disk that forgot something it had fsynced is noticed at open (`truncated`), as far as commit ids can tell.
//! - Below the floor of free space, and after a disk error, edits are refused and reads go on, until there is room again and
//!   the engine could be opened again.
//!
//! # What it refuses to do
//! It decides nothing: no merging, no clocks, no retries, no throwing away of a damaged directory. It looks
//! into a record for two things, where its large values are, and what pages and deltas make of it; telling a damaged record from a sound one is the business of whoever
//! encodes it.

pub mod commit;
pub mod error;
pub mod key_value;
mod uncached_file;
pub mod damage_log;
pub mod damage;
pub mod engine;
pub mod checkpoint;
pub mod lsm;
pub mod memory;
pub mod open_files;
pub mod data_dir;
pub mod reopen;
pub mod stats;
pub mod open;
