//! Recreates fjall's database at start when its files are corrupted, and keeps the objects.
//!
//! That database holds only hints and metadata, and the node can derive all of it again:
//!
//! | entry | new value |
//! |---|---|
//! | the log position of the tables | just before the oldest log segment, since segments are deleted only after a flush |
//! | the commit id | the one in the data directory; replaying the log replaces it if the log has one |
//! | hints | none, and [`HINTS_LOST_KEY`] makes the replica search for the copies that they named |
//! | the catalog of paged collections | empty; it only speeds up the first command on a collection |
//!
//! The file `resetting` exists while the database is incomplete, so that a start after a crash repeats the reset.

use std::path::Path;

use super::disk_tables::{DiskTables, FLUSHED_KEY, OBJECTS_FOLDER};
use super::sstables::{Settings, has_manifest};
use super::{fjall_files, wal_replay};
use crate::storage::damage::HINTS_LOST_KEY;
use crate::storage::damage_log;
use crate::storage::data_dir::checksummed_file::{self, At};
use crate::storage::data_dir::commit_id::{COMMIT_ID_KEY, CommitId};
use crate::storage::engine::Keyspace;
use crate::storage::error::OpenError;

const RESETTING: &str = "resetting";

/// Opens the tables in `folder`. `synced` is the last commit that is known to be fsynced.
pub(super) fn open_tables(
    folder: &Path,
    log_folder: &Path,
    settings: Settings,
    synced: Option<CommitId>,
) -> Result<DiskTables, OpenError> {
    let (objects, marker) = (folder.join(OBJECTS_FOLDER), folder.join(RESETTING));
    let error = match marker.try_exists().at(&marker)? {
        true => OpenError::corrupt(folder, "an earlier start did not finish recreating its metadata"),
        false => match DiskTables::open(folder, settings) {
            Err(OpenError::Corrupt { path, why }) if !path.starts_with(&objects) => OpenError::Corrupt { path, why },
            opened => return opened,
        },
    };
    // Without its own tables, the directory has not been migrated yet, and fjall's database holds the objects too.
    let can_reset = has_manifest(&objects)? && log_folder.try_exists().at(log_folder)?;
    let Some(synced) = synced.filter(|_| can_reset) else { return Err(error) };
    let Some(first) = wal_replay::oldest_sequence(log_folder)? else { return Err(error) };
    let path = if let OpenError::Corrupt { path, .. } = &error { path.as_path() } else { folder };
    damage_log::record(path, "recreating the hints and the metadata; no objects are lost");
    checksummed_file::write(folder, RESETTING, &[])?;
    fjall_files::remove(folder)?;
    let tables = DiskTables::open(folder, settings)?;
    let (commit_id, flushed) = (synced.encode(), first.saturating_sub(1).to_be_bytes());
    let mut entries = [(COMMIT_ID_KEY, &commit_id[..]), (FLUSHED_KEY, &flushed[..]), (HINTS_LOST_KEY, &[][..])];
    entries.sort();
    let ingested = tables.ingest(Keyspace::Meta, entries.iter(), |(key, value)| (key, Some(value)));
    ingested.map_err(|error| OpenError::of_engine(folder, error))?;
    checksummed_file::remove(folder, RESETTING)?;
    Ok(tables)
}
