//! Recognizes a backup that was taken after a flush. A timer takes one even after a wrong `FLUSHALL`, and restoring it
//! would bring nothing back.

use super::manifest::Manifest;
use super::names::BACKUPS;
use super::repository::{ReadError, Repository};
use crate::cli::selection::Selection;
use crate::domain::key::DATABASES;

/// The databases of `earlier` that were flushed before `later` was taken, and have less than half their keys there.
pub fn emptied_databases(earlier: &Manifest, later: &Manifest) -> Vec<u8> {
    if earlier.cluster_id != later.cluster_id {
        return Vec::new();
    }
    // A generation moves with its keys when databases are swapped. An empty backup is suspect even without a flush.
    let is_gone = |generation: &String| later.keys() == 0 || !later.has_generation(generation);
    let was_flushed = |database: u8| {
        let parts = earlier.parts.iter().filter(|part| part.database == database);
        parts.filter_map(|part| part.generation.as_ref()).any(is_gone)
    };
    let has_lost_most = |database: u8| 2 * later.keys_in(database) < earlier.keys_in(database);
    (0..DATABASES).filter(|database| has_lost_most(*database) && was_flushed(*database)).collect()
}

/// Fails if the newest backup lacks most keys that an earlier one has in a selected database, because of a flush.
pub fn check_newest(repository: &Repository, newest: &Manifest, selection: &Selection) -> Result<(), String> {
    for id in repository.ids(BACKUPS)?.into_iter().rev().filter(|id| *id < newest.id) {
        let earlier = match repository.backup(&id) {
            Ok(manifest) => manifest,
            Err(ReadError::Damaged(_)) => continue,
            Err(ReadError::Unavailable(error)) => return Err(error),
        };
        let is_selected = |database: &u8| selection.target((*database).into()).is_some();
        if let Some(database) = emptied_databases(&earlier, newest).into_iter().find(is_selected) {
            return Err(format!(
                "the newest backup, {}, was taken after database {database} had been emptied: it has {} keys there, \
                 and the backup {id} has {}",
                newest.id,
                newest.keys_in(database),
                earlier.keys_in(database)
            ));
        }
    }
    Ok(())
}
