//! Converts the tables of objects of releases 0.1 and 0.2. No table is rewritten.

use crate::storage::data_dir::checksummed_file::{self, FileError, absent_if_damaged};
use crate::storage::engine::Keyspace;
use crate::storage::error::OpenError;
use crate::storage::lsm::fjall_files;
use crate::storage::lsm::sstables::{MANIFEST, Settings, SsTables, has_manifest};
use crate::util::codec::put_count;
use ::fjall::{AbstractTree, Database, KeyspaceCreateOptions};
use std::path::Path;

/// Converts the tables in `folder`. fjall's database is in `engine`.
pub(in crate::storage) fn convert(
    database: &Database,
    engine: &Path,
    folder: &Path,
    settings: Settings,
) -> Result<(), OpenError> {
    adopt_keyspace(database, engine, folder, settings)?;
    Ok(add_dictionaries(folder)?)
}

/// Release 0.1 kept the objects in a keyspace of fjall, whose tables have the same format as ours.
fn adopt_keyspace(database: &Database, engine: &Path, folder: &Path, settings: Settings) -> Result<(), OpenError> {
    let (name, failed) = (Keyspace::Objects.name(), |error| fjall_files::open_error(engine, error));
    if !database.keyspace_exists(name) {
        return Ok(());
    }
    let old = database.keyspace(name, KeyspaceCreateOptions::default).map_err(failed)?;
    if !has_manifest(folder)? {
        // Keep this version until its files are hard-linked, because a compaction deletes unreferenced tables.
        let version = old.tree.current_version();
        let runs = version.iter_levels().flat_map(|level| level.iter());
        let runs: Vec<Vec<&lsm_tree::Table>> = runs.map(|run| run.iter().collect()).collect();
        SsTables::create(folder, settings, &runs)?;
    }
    // The adopted files survive through their hard links.
    database.delete_keyspace(old).map_err(failed)
}

/// Release 0.2 wrote format 1 of the manifest, which lacks the list of compression dictionaries.
fn add_dictionaries(folder: &Path) -> Result<(), FileError> {
    let manifest = absent_if_damaged(checksummed_file::read(folder, MANIFEST))?;
    let Some([1, rest @ ..]) = manifest.as_deref() else { return Ok(()) };
    let mut converted = vec![2];
    put_count(&mut converted, 0);
    converted.extend_from_slice(rest);
    checksummed_file::write(folder, MANIFEST, &converted)
}
