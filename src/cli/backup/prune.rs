//! `backup prune`: deletes old backups, and the files that no remaining backup needs.

use super::lineage::Lineage;
use super::manifest::{Manifest, Segment, format_time};
use super::names::{
    BACKUPS, COPIES, DAMAGED, DATA, ID_FORMAT, INCREMENT_ENDING, JOURNAL, UNFINISHED, backup_of, is_id, manifest_name,
};
use super::repository::{ReadError, Repository};
use super::store::Stored;
use crate::cli::progress::{Progress, Summary, notice};
use crate::runtime::env::wall_ms;
use clap::ArgMatches;
use indicatif::HumanBytes;
use serde_json::json;
use std::collections::BTreeSet;
use std::time::Duration;

/// How long the files of an interrupted backup are kept for the next one to reuse.
const INTERRUPTED_KEPT_MS: u64 = 24 * 3600 * 1000;

/// The default of `--keep`, where it has one.
const DAILY_BACKUPS: u32 = 30;

/// Which backups are kept.
#[derive(Clone, Copy)]
pub(super) struct Retention {
    /// Every moment of this period is kept.
    pub period: Option<Duration>,
    /// The number of daily backups before the period, or without one, the number of the newest backups.
    pub count: u32,
    /// Whether all backups are kept that are not continuous.
    pub spares_ordinary: bool,
}

impl Retention {
    pub fn newest(count: u32) -> Retention {
        Retention { period: None, count, spares_ordinary: false }
    }

    pub fn of(options: &ArgMatches) -> Retention {
        let count = options.get_one("keep").copied().unwrap_or(DAILY_BACKUPS);
        Retention { period: options.get_one("keep-for").copied(), ..Retention::newest(count) }
    }

    /// Divides IDs, which are given oldest first, into those to keep with their journals, and those to keep without.
    fn select(self, ids: &[String], now_ms: u64) -> (&[String], Vec<&String>) {
        let count = self.count as usize;
        let Some(period) = self.period else { return (&ids[ids.len().saturating_sub(count)..], Vec::new()) };
        let start = format_time(now_ms.saturating_sub(period.as_millis().try_into().unwrap_or(u64::MAX)), ID_FORMAT);
        // The period begins within the journal of the last backup before it.
        let (older, recent) = ids.split_at(ids.partition_point(|id| *id <= start).saturating_sub(1));
        let days = older.chunk_by(|a, b| a.split('-').next() == b.split('-').next());
        (recent, days.rev().take(count).map(|day| &day[0]).collect())
    }
}

pub fn run(options: &ArgMatches) -> Result<Summary, String> {
    let mut repository = Repository::open(options)?;
    let Surplus { backups, mut files } = Surplus::beyond(&mut repository, Retention::of(options))?;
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
    /// Locks the repository, and selects what it need not keep.
    pub fn beyond(repository: &mut Repository, retention: Retention) -> Result<Surplus, String> {
        // Check for backups before locking, so that a mistyped path does not get a lock file.
        repository.chosen(None)?;
        // If the storage is too full even for the lock, continue without it. No backup can start until space is freed,
        // and by then this run has chosen what to delete.
        repository.lock().or_else(|error| if repository.is_full() { Ok(()) } else { Err(error) })?;
        Surplus::of(repository, retention)
    }

    /// Like [`Surplus::beyond`], for a locked repository. Its journal may grow meanwhile.
    pub fn of(repository: &Repository, retention: Retention) -> Result<Surplus, String> {
        let (mut files, mut backups) = (own_files(repository)?, repository.chosen(None)?);
        let (needed, journals) = needed_files(repository, &backups, retention).map_err(|error| match error {
            ReadError::Damaged(error) => format!("{error}\nNothing was deleted. If that file is damaged, delete it."),
            ReadError::Unavailable(error) => format!("{error}\nNothing was deleted."),
        })?;
        files.retain(|(name, _)| !needed.contains(name) && !is_in_journal(name, &backups, &journals));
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
    for folder in [BACKUPS, COPIES, UNFINISHED, JOURNAL, DATA, DAMAGED] {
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
    Ok(files_of_complete(&repository.backup(id)?, id).collect())
}

fn files_of_complete(manifest: &Manifest, id: &str) -> impl Iterator<Item = String> {
    files_of(manifest).chain([BACKUPS, COPIES].map(|folder| manifest_name(folder, id)))
}

/// Whether a file belongs to an increment that follows one of the backups in `journals`. The names alone show that, so a
/// week of increments is never read.
fn is_in_journal(name: &str, backups: &[String], journals: &BTreeSet<String>) -> bool {
    let may_belong = name.starts_with(JOURNAL) || name.starts_with(DATA) || name.contains(INCREMENT_ENDING);
    let earlier = backup_of(name).map_or(0, |id| backups.partition_point(|backup| backup.as_str() < id));
    may_belong && backups[..earlier].last().is_some_and(|base| journals.contains(base))
}

/// The names of the files that the kept backups need, and the backups whose journals are kept.
fn needed_files(
    repository: &Repository,
    ids: &[String],
    retention: Retention,
) -> Result<(BTreeSet<String>, BTreeSet<String>), ReadError> {
    let (kept, recent) = kept_backups(repository, ids, retention)?;
    let (mut needed, mut journals) = (BTreeSet::new(), BTreeSet::new());
    for id in ids.iter().filter(|id| kept.contains(*id) || retention.spares_ordinary) {
        let manifest = repository.backup(id)?;
        if kept.contains(id) || manifest.interval_ms.is_none() {
            needed.extend(files_of_complete(&manifest, id));
        }
        journals.extend((manifest.interval_ms.is_some() && recent.contains(id)).then(|| id.clone()));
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
    Ok((needed, journals))
}

/// The backups that the retention selects, not counting strays, and the newest one without known damage. The second
/// result has those of them that keep their journals.
fn kept_backups(
    repository: &Repository,
    ids: &[String],
    retention: Retention,
) -> Result<(BTreeSet<String>, BTreeSet<String>), ReadError> {
    let (mut kept, marks) = (BTreeSet::from_iter(Lineage::read(repository)?.strays), repository.list(DAMAGED)?);
    if !kept.is_empty() {
        notice(&format!("the newest {} backups are of another cluster, so --keep does not count them", kept.len()));
    }
    let own = Vec::from_iter(ids.iter().filter(|id| !kept.contains(*id)).cloned());
    let (recent, daily) = retention.select(&own, wall_ms());
    kept.extend(recent.iter().chain(daily).cloned());
    for id in own.iter().rev() {
        if repository.backup(id)?.is_marked(&marks) {
            continue;
        }
        if !kept.contains(id) {
            notice(&format!("keeping the backup {id}, because all later ones are damaged"));
            kept.insert(id.clone());
        }
        break;
    }
    Ok((kept, recent.iter().cloned().collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    fn id(hour: u64) -> String {
        format_time(hour * HOUR_MS, ID_FORMAT)
    }

    #[test]
    fn a_period_keeps_all_its_moments_and_one_backup_a_day_before_it() {
        let ids = Vec::from_iter((0..100).map(id));
        let select = |hours: u64, now_ms| {
            let retention = Retention { period: Some(Duration::from_millis(hours * HOUR_MS)), ..Retention::newest(2) };
            let (recent, daily) = retention.select(&ids, now_ms);
            (recent[0].clone(), Vec::from_iter(daily.into_iter().cloned()))
        };
        assert_eq!(select(10, 100 * HOUR_MS), (id(90), vec![id(72), id(48)]));
        assert_eq!(select(10, 100 * HOUR_MS - 1).0, id(89), "the period begins in that backup's journal");
        assert_eq!(select(1, 1000 * HOUR_MS).0, id(99), "the newest backup always stays");
        assert_eq!(select(1000, 100 * HOUR_MS), (id(0), vec![]));
    }

    #[test]
    fn a_journal_ends_with_the_increment_that_became_the_next_backup() {
        let (backups, journals) = ([id(1), id(3), id(5)], BTreeSet::from([id(3), id(5)]));
        let is_kept = |hour| is_in_journal(&manifest_name(JOURNAL, &id(hour)), &backups, &journals);
        assert_eq!([0, 2, 3, 4, 5, 6].map(is_kept), [false, false, false, true, true, true]);
        assert!(!is_in_journal(&manifest_name(UNFINISHED, &id(6)), &backups, &journals));
    }
}
