//! `backup prune`: deletes old backups, and the files that no remaining backup needs.

use super::lineage::Lineage;
use super::manifest::{Manifest, Segment};
use super::names::{BACKUPS, COPIES, DAMAGED, DATA, UNFINISHED, backup_of, is_id, manifest_name};
use super::repository::{ReadError, Repository};
use super::store::Stored;
use crate::cli::progress::{Progress, Summary, notice};
use crate::runtime::env::wall_ms;
use clap::ArgMatches;
use indicatif::HumanBytes;
use serde_json::json;
use std::collections::BTreeSet;

/// How long the files of an interrupted backup are kept for the next one to reuse.
const INTERRUPTED_KEPT_MS: u64 = 24 * 3600 * 1000;

pub fn run(options: &ArgMatches) -> Result<Summary, String> {
    let mut repository = Repository::open(options)?;
    let Surplus { backups, mut files } =
        Surplus::beyond(&mut repository, *options.get_one("keep").expect("clap requires it"))?;
    delete(&repository, &files).map_err(|error| format!("{error}\nRun the same command again to delete the rest."))?;

    files.retain(|(name, _)| name.starts_with(DATA));
    let (backups, files, bytes) = (backups.len(), files.len(), files.iter().map(|(_, stored)| stored.bytes).sum());
    Ok(Summary {
        text: format!("Deleted {backups} backups, and {files} files with {}.", HumanBytes(bytes)),
        fields: json!({"backups_deleted": backups, "files_deleted": files, "bytes_deleted": bytes}),
        status: 0,
    })
}

/// The backups that may be deleted, oldest first, and the files that no other backup needs.
pub(super) struct Surplus {
    pub backups: Vec<String>,
    pub files: Vec<(String, Stored)>,
}

impl Surplus {
    /// Locks the repository, and selects all but the newest `count` backups.
    pub fn beyond(repository: &mut Repository, count: u32) -> Result<Surplus, String> {
        // Check for backups before locking, so that a mistyped path does not get a lock file.
        repository.chosen(None)?;
        // If the storage is too full even for the lock, continue without it. No backup can start until space is freed,
        // and by then this run has chosen what to delete.
        repository.lock().or_else(|error| if repository.is_full() { Ok(()) } else { Err(error) })?;
        let (mut files, mut backups) = (own_files(repository)?, repository.chosen(None)?);
        let needed = needed_files(repository, &backups, count as usize).map_err(|error| match error {
            ReadError::Damaged(error) => format!("{error}\nNothing was deleted. If that file is damaged, delete it."),
            ReadError::Unavailable(error) => format!("{error}\nNothing was deleted."),
        })?;
        files.retain(|(name, _)| !needed.contains(name));
        backups.retain(|id| !needed.contains(&manifest_name(BACKUPS, id)));
        Ok(Surplus { backups, files })
    }

    /// Spares each backup, newest first, unless deleting the others would then free less than `bytes`.
    pub fn reduce_to(&mut self, repository: &Repository, bytes: u64) -> Result<(), String> {
        for at in (0..self.backups.len()).rev() {
            let spared = match files_of_backup(repository, &self.backups[at]) {
                Err(ReadError::Damaged(_)) => continue,
                spared => spared?,
            };
            let rest: Vec<_> = self.files.iter().filter(|(name, _)| !spared.contains(name)).cloned().collect();
            if repository.space_of(&rest) >= bytes {
                self.files = rest;
                self.backups.remove(at);
            }
        }
        Ok(())
    }
}

/// The files that one backup has added.
pub(super) fn written_by(repository: &Repository, manifest: &Manifest) -> Result<Vec<(String, Stored)>, String> {
    let mut files = own_files(repository)?;
    files.retain(|(name, _)| backup_of(name).is_some_and(|id| manifest.owns(id)));
    Ok(files)
}

/// The files that backups have written. Deleting them in this order never leaves a manifest without its data.
fn own_files(repository: &Repository) -> Result<Vec<(String, Stored)>, String> {
    let mut files = Vec::new();
    for folder in [BACKUPS, COPIES, UNFINISHED, DATA, DAMAGED] {
        files.extend(repository.list(folder)?.into_iter().filter(|(name, _)| backup_of(name).is_some()));
    }
    Ok(files)
}

pub(super) fn delete(repository: &Repository, files: &[(String, Stored)]) -> Result<(), String> {
    let progress = Progress::new("pruning", files.len() as u64);
    files.iter().try_for_each(|(name, stored)| repository.delete(name).map(|()| progress.add(0, stored.bytes, 1)))
}

fn files_of(manifest: &Manifest) -> impl Iterator<Item = String> {
    manifest.files().map(|file| file.name).chain(manifest.segments().map(Segment::damage_mark))
}

fn files_of_backup(repository: &Repository, id: &str) -> Result<BTreeSet<String>, ReadError> {
    Ok(files_of(&repository.backup(id)?).chain([BACKUPS, COPIES].map(|folder| manifest_name(folder, id))).collect())
}

fn needed_files(repository: &Repository, ids: &[String], count: usize) -> Result<BTreeSet<String>, ReadError> {
    let mut needed = BTreeSet::new();
    for id in kept_backups(repository, ids, count)? {
        needed.extend(files_of_backup(repository, &id)?);
    }
    // A file with another name may be a manifest that an operator has renamed.
    let renamed = repository.manifests(BACKUPS)?.into_iter().filter(|(id, _)| !is_id(id));
    let interrupted = repository.manifests(UNFINISHED)?.into_iter().filter(|(id, stored)| {
        is_id(id) && Some(id) > ids.last() && wall_ms() < stored.modified_ms + INTERRUPTED_KEPT_MS
    });
    for (folder, id) in renamed.map(|(id, _)| (BACKUPS, id)).chain(interrupted.map(|(id, _)| (UNFINISHED, id))) {
        match repository.manifest(folder, &id) {
            Ok(manifest) => needed.extend(files_of(&manifest).chain([manifest_name(folder, &id)])),
            Err(ReadError::Damaged(_)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(needed)
}

/// The newest `count` backups, not counting strays, and the newest one without known damage.
fn kept_backups(repository: &Repository, ids: &[String], count: usize) -> Result<Vec<String>, ReadError> {
    let (mut kept, marks) = (Lineage::read(repository)?.strays, repository.list(DAMAGED)?);
    if !kept.is_empty() {
        notice(&format!("the newest {} backups are of another cluster, so --keep does not count them", kept.len()));
    }
    let newest_first: Vec<&String> = ids.iter().rev().filter(|id| !kept.contains(id)).collect();
    kept.extend(newest_first.iter().copied().take(count).cloned());
    for id in newest_first {
        if repository.backup(id)?.is_marked(&marks) {
            continue;
        }
        if !kept.contains(id) {
            notice(&format!("keeping the backup {id}, because all later ones are damaged"));
            kept.push(id.clone());
        }
        break;
    }
    Ok(kept)
}
