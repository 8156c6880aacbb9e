//! Logical backups of a running cluster. `docs/backup.md` states their guarantees, and `docs/formats.md` their files.
//!
//! A backup has one *part* for each database and range of slots. A part consists of *runs*, one from the full backup
//! and one from each increment. A run is a sequence of *segments* in storage order, and a segment is an RDB file with
//! an index of its keys and their digests. An increment stores the keys whose digests differ from the earlier runs, and
//! marks the missing ones as deleted. A restore merges the runs, and the newest entry of each key wins.
//!
//! A continuous backup adds a *journal* to each backup: a chain of small *increments* with the keys that the cluster has
//! reported as changed. A backup and the start of its journal form a *moment*, which is what a restore loads.

mod names;
mod store;
mod directory;
#[cfg(feature = "s3")]
mod s3;
mod lease;
mod manifest;
mod repository;
mod increment;
mod journal;
mod damage;
mod lineage;
mod flushes;
pub mod index;
mod segment;
mod merge;
mod moment;
mod listing;
mod settings;
mod part;
mod policies;
pub(super) mod prune;
pub(super) mod create;
mod consolidate;
mod changed_keys;
pub(super) mod follow;
mod mirror;
mod change_line;
mod dry_run;
pub(super) mod restore;
pub(super) mod changes;
pub(super) mod list;
pub(super) mod verify;
