//! A moment: one state of the cluster that a repository can restore. It is a backup and the start of its journal.

use super::increment::Increment;
use super::journal::Reader;
use super::manifest::{Manifest, Needed, Segment, Settings, shown_time};
use super::merge::{self, Entries, Merge, Reading};
use super::names::{BACKUPS, is_id};
use super::repository::{ReadError, Repository};
use std::time::Duration;

/// A smaller run of an increment is decoded at once. An hour has thousands, and each open one needs large buffers.
const SMALL_RUN_BYTES: u64 = 256 << 10;

/// A continuous backup covers a time if its last moment is at most two intervals and this much older.
const DELAY_MS_MAX: u64 = 10_000;

pub struct Moment {
    pub backup: Manifest,
    pub increments: Vec<Increment>,
}

impl Moment {
    /// Adds increments to a backup until `is_enough`, or while the next one `is_wanted`.
    fn replay(
        repository: &Repository,
        backup: Manifest,
        is_enough: impl Fn(&Moment) -> bool,
        is_wanted: impl Fn(&Increment) -> bool,
    ) -> Result<Moment, String> {
        let mut moment = Moment { backup, increments: Vec::new() };
        if moment.backup.interval_ms.is_none() || is_enough(&moment) {
            return Ok(moment);
        }
        let mut reader = Reader::after(repository, &moment.backup.id)?;
        while !is_enough(&moment) {
            match reader.next() {
                Ok(Some(increment)) if is_wanted(&increment) => moment.increments.push(increment),
                Ok(_) => break,
                Err(ReadError::Damaged(error)) => return Err(format!("{error}; {} is intact", moment.describe())),
                Err(ReadError::Unavailable(error)) => return Err(error),
            }
        }
        Ok(moment)
    }

    /// The last moment of a backup's journal.
    pub fn last_after(repository: &Repository, backup: Manifest) -> Result<Moment, String> {
        Moment::replay(repository, backup, |_| false, |_| true)
    }

    pub fn newest(repository: &Repository) -> Result<Moment, String> {
        let id = repository.chosen(None)?.pop().unwrap_or_default();
        Moment::last_after(repository, repository.backup(&id)?)
    }

    /// The moment of a backup or an increment.
    pub fn with_id(repository: &Repository, id: &str) -> Result<Moment, String> {
        let unknown = match repository.chosen(Some(id)) {
            Ok(_) => return Ok(Moment { backup: repository.backup(id)?, increments: Vec::new() }),
            Err(unknown) => unknown,
        };
        let Some(base) = repository.ids(BACKUPS)?.into_iter().rfind(|base| is_id(id) && base.as_str() < id) else {
            return Err(unknown);
        };
        let moment = Moment::replay(repository, repository.backup(&base)?, |moment| moment.id() >= id, |_| true)?;
        if moment.id() == id { Ok(moment) } else { Err(unknown) }
    }

    /// The last moment that is not later than a time. Fails if a continuous backup has a gap there.
    pub fn at(repository: &Repository, time_ms: u64) -> Result<Moment, String> {
        let (uncovered, mut later) = (format!("no backup covers {}", shown_time(time_ms)), String::new());
        for id in repository.chosen(None)?.iter().rev() {
            let backup = repository.backup(id)?;
            if backup.time_ms() > time_ms {
                later = format!("; the next one is {id}, of {}", shown_time(backup.time_ms()));
                continue;
            }
            let is_enough = |moment: &Moment| moment.time_ms() == time_ms;
            let moment = Moment::replay(repository, backup, is_enough, |next| next.moment_ms <= time_ms)?;
            let age_ms = time_ms - moment.time_ms();
            if moment.backup.interval_ms.is_some_and(|interval_ms| age_ms > 2 * interval_ms + DELAY_MS_MAX) {
                let age = humantime::format_duration(Duration::from_secs(age_ms / 1000));
                return Err(format!(
                    "{uncovered}; the last one before it is {age} older: {}{later}",
                    moment.describe()
                ));
            }
            return Ok(moment);
        }
        Err(format!("{uncovered}{later}"))
    }

    pub fn id(&self) -> &str {
        self.increments.last().map_or(&self.backup.id, |last| &last.id)
    }

    pub fn time_ms(&self) -> u64 {
        self.increments.last().map_or(self.backup.time_ms(), |last| last.moment_ms)
    }

    /// The ID and the time, for a message.
    pub fn describe(&self) -> String {
        format!("the backup {} of {}", self.id(), shown_time(self.time_ms()))
    }

    pub fn degraded(&self) -> Option<&String> {
        self.increments.last().map_or(&self.backup.degraded, |last| &last.degraded).as_ref()
    }

    pub fn settings(&self) -> &Settings {
        self.increments.iter().rev().find_map(|one| one.settings.as_ref()).unwrap_or(&self.backup.settings)
    }

    /// Forgets the other databases.
    pub fn retain_databases(&mut self, is_wanted: impl Fn(u8) -> bool) {
        self.backup.parts.retain(|part| is_wanted(part.database));
        self.increments.iter_mut().for_each(|increment| increment.runs.retain(|run| is_wanted(run.database)));
    }

    /// The files that it needs besides the manifest and the journal.
    pub fn files(&self) -> impl Iterator<Item = Needed<'_>> {
        let segments = self.increments.iter().flat_map(Increment::segments);
        self.backup.files().chain(segments.flat_map(Segment::files).filter(|file| file.embedded.is_none()))
    }

    /// Merges all runs of a database.
    pub fn entries<'a>(&'a self, repository: &'a Repository, database: u8, reading: Reading<'a>) -> Merge<'a> {
        let parts = self.backup.parts.iter().filter(move |part| part.database == database);
        let backup: Entries<'a> = Box::new(parts.flat_map(move |part| Merge::new(repository, &part.segments, reading)));
        Merge::of([backup, Box::new(changes(repository, &self.increments, database, reading))])
    }
}

/// Merges the runs that some increments have for a database.
pub fn changes<'a>(
    repository: &'a Repository,
    increments: &'a [Increment],
    database: u8,
    reading: Reading<'a>,
) -> Merge<'a> {
    let runs = increments.iter().flat_map(|increment| &increment.runs).filter(|run| run.database == database);
    Merge::of(runs.map(|run| -> Entries<'a> {
        let entries = merge::run(repository, &run.segments, reading);
        if run.segments.iter().map(Segment::bytes).sum::<u64>() > SMALL_RUN_BYTES {
            return entries;
        }
        match entries.collect::<Result<Vec<_>, _>>() {
            Ok(entries) => Box::new(entries.into_iter().map(Ok)),
            Err(error) => Box::new(std::iter::once(Err(error))),
        }
    }))
}
