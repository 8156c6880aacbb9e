//! Merges a backup and its journal into a new backup, inside the repository. A restore therefore never replays more than
//! one journal, however long the backup has been running.
//!
//! Each changed part gets one new run, which also replaces the newest runs that are no larger. A part thus has few runs,
//! and a key is rewritten only a few times.

use super::manifest::{Manifest, Part, RANGES, Segment};
use super::merge::{Entries, Merge, Reading};
use super::moment::{self, Moment};
use super::names::{DAMAGED, UNFINISHED};
use super::repository::Repository;
use super::segment::{Contents, Entry, SegmentWriter};
use crate::domain::key::{DATABASES, SLOTS, Token};
use crate::runtime::env::wall_ms;

/// The most runs of a merged part. That leaves room for the increments of ordinary backups.
const RUNS_MAX: usize = 16;

const ENCODED: Reading<'static> = Reading::Intact(Contents::Encoded);

/// Stores a moment as a backup with the same ID. The repository must be locked.
pub fn run(repository: &Repository, moment: &Moment) -> Result<(), String> {
    let Some(last) = moment.increments.last() else { return Ok(()) };
    if moment.backup.is_marked(&repository.list(DAMAGED)?) {
        return Err(format!("`backup verify` has found damage in the backup {}", moment.backup.id));
    }
    let mut manifest = Manifest {
        id: last.id.clone(),
        base: last.id.clone(),
        increments: 0,
        interrupted: Default::default(),
        started_ms: last.moment_ms,
        moment_ms: Some(last.moment_ms),
        is_merged: true,
        degraded: last.degraded.clone(),
        point_in_time: last.point_in_time,
        settings: moment.settings().clone(),
        ..moment.backup.clone()
    };
    for database in 0..DATABASES {
        let mut changes = moment::changes(repository, &moment.increments, database, ENCODED);
        for (range, count) in (0..RANGES).zip(count_changes(repository, moment, database)?) {
            if count > 0 {
                let part = part_in(&mut manifest.parts, database, range);
                add_run(repository, &last.id, part, count, Box::new(changes.by_ref().take(count)))?;
            }
        }
    }
    manifest.finished_ms = wall_ms();
    repository.save(UNFINISHED, &manifest)?;
    repository.publish(&manifest)?;
    repository.delete_progress_files()
}

/// The number of changed keys in each part of a database.
fn count_changes(repository: &Repository, moment: &Moment, database: u8) -> Result<[usize; RANGES as usize], String> {
    let mut counts = [0; RANGES as usize];
    for entry in moment::changes(repository, &moment.increments, database, Reading::INDEXES) {
        counts[usize::from(Token(entry?.key.token).slot() / (SLOTS / u16::from(RANGES)))] += 1;
    }
    Ok(counts)
}

/// Finds a part, or inserts an empty one in its place.
fn part_in(parts: &mut Vec<Part>, database: u8, range: u8) -> &mut Part {
    let found = parts.binary_search_by_key(&(database, range), |part| (part.database, part.range));
    let at = found.unwrap_or_else(|at| {
        let generation = parts.iter().find(|part| part.database == database).and_then(|part| part.generation.clone());
        parts.insert(at, Part { database, range, generation, ..Part::default() });
        at
    });
    &mut parts[at]
}

/// How many of a part's segments stay when a run with this many entries is added.
fn kept_segments(part: &Part, mut entries: u64) -> usize {
    let (mut runs, mut segments) = (part.runs().count(), part.segments.len());
    for run in part.runs().rev() {
        let more: u64 = run.iter().map(|segment| segment.keys + segment.deleted).sum();
        if more > entries && runs < RUNS_MAX {
            break;
        }
        (entries, runs, segments) = (entries + more, runs - 1, segments - run.len());
    }
    segments
}

fn add_run(
    repository: &Repository,
    id: &str,
    part: &mut Part,
    count: usize,
    changes: Entries<'_>,
) -> Result<(), String> {
    let replaced = part.segments.split_off(kept_segments(part, count as u64));
    let older: Entries<'_> = Box::new(Merge::new(repository, &replaced, ENCODED));
    // A deletion only hides the key in an older run.
    let is_oldest = part.segments.is_empty();
    let is_needed = |entry: &Result<Entry, String>| !(is_oldest && entry.as_ref().is_ok_and(|it| it.digest.is_none()));
    part.segments.extend(write(repository, id, part.database, Merge::of([older, changes]).filter(is_needed))?);
    part.keys = Merge::new(repository, &part.segments, Reading::INDEXES).count_live()?;
    Ok(())
}

fn write(
    repository: &Repository,
    id: &str,
    database: u8,
    entries: impl Iterator<Item = Result<Entry, String>>,
) -> Result<Vec<Segment>, String> {
    let (mut segments, mut writer) = (Vec::new(), SegmentWriter::new(database));
    for entry in entries {
        let Entry { key, digest, encoded, .. } = entry?;
        match digest.zip(encoded) {
            Some((digest, mut record)) => {
                let added = writer.add_large(&key, &digest, &mut record, repository, id)?;
                added.map_err(|error| format!("cannot read a temporary file: {error}"))?;
            }
            None => writer.delete(&key),
        }
        if writer.is_full() {
            segments.extend(std::mem::replace(&mut writer, SegmentWriter::new(database)).store(repository, id, 0)?);
        }
    }
    segments.extend(writer.store(repository, id, 0)?);
    Ok(segments)
}
