//! Finds the selected keys in which a live cluster differs from a moment, for `restore --mirror` and `--dry-run`.
//!
//! Both sides are listed in storage order. A key with the digest that it has in the backup has not been written since, so
//! only the other keys are read from the cluster.

use super::index::Digest;
use super::listing::{self, Page};
use super::merge::{Merge, Reading};
use super::moment::Moment;
use super::repository::Repository;
use crate::cli::cluster::Cluster;
use crate::cli::loader::existing::{Siblings, are_present};
use crate::cli::loader::unfinished::{self, Unfinished};
use crate::cli::loader::{BATCH_BYTES_MAX, BATCH_KEYS_MAX, steps};
use crate::cli::progress::Progress;
use crate::cli::selection::Selection;
use crate::cli::side::Value;
use crate::command::dynamis::backup::cursor_at;
use crate::command::rdb::record::Record;
use crate::domain::collection::Held;
use crate::domain::key::{DATABASES, SLOTS, Slots};
use crate::dynamo::scan::Position;

/// How a key differs from the backup.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Difference {
    /// Only the backup has it.
    Missing,
    Changed,
    /// Only the cluster has it. Its record has no value.
    Extra,
}

/// Receives a database of the cluster, and a key with the record that it should have.
pub type Visit<'a> = &'a mut dyn FnMut(u8, Difference, Record) -> Result<(), String>;

struct Comparison<'a> {
    cluster: Cluster,
    selection: &'a Selection,
    unfinished: Unfinished,
    visit: Visit<'a>,
    progress: Progress,
    /// The number of keys that the selection has matched on either side.
    selected: u64,
    /// The keys whose values have yet to be compared, and the size of their records.
    unsure: (Vec<Record>, usize),
}

/// The selected databases of a backup, each with its database in the cluster.
pub fn databases(selection: &Selection) -> impl Iterator<Item = (u8, u8)> {
    (0..DATABASES).filter_map(|database| Some((database, selection.target(database.into())? as u8)))
}

/// Visits each selected key that differs. The visitor may write that key.
pub fn compare(
    repository: &Repository,
    moment: &Moment,
    selection: &Selection,
    mut cluster: Cluster,
    visit: Visit<'_>,
) -> Result<(), String> {
    let (unfinished, progress) = (Unfinished::read(&mut cluster)?, Progress::new("comparing", moment.backup.keys()));
    let mut comparison =
        Comparison { cluster, selection, unfinished, visit, progress, selected: 0, unsure: Default::default() };
    for (source, target) in databases(selection) {
        comparison.database(target, moment.entries(repository, source, Reading::RECORDS))?;
    }
    selection.warn_if_none(comparison.selected, "the backup or the cluster");
    Ok(())
}

impl Comparison<'_> {
    fn database(&mut self, database: u8, mut saved: Merge<'_>) -> Result<(), String> {
        let (mut cursor, mut next) = (cursor_at(&Position::token(0)), saved.next_entry()?);
        while cursor != listing::END {
            let Page { next: rest, keys, .. } =
                listing::page(&mut self.cluster, database, Slots { first: 0, last: SLOTS - 1 }, &cursor)?;
            for (key, listed) in keys {
                while let Some(missing) = next.take_if(|entry| entry.key < key) {
                    missing.record.into_iter().try_for_each(|record| self.add_missing(database, *record))?;
                    next = saved.next_entry()?;
                }
                match next.take_if(|entry| entry.key == key).and_then(|entry| entry.record.zip(entry.digest)) {
                    Some((record, digest)) => {
                        self.add_listed(database, *record, Some(digest), listed)?;
                        next = saved.next_entry()?;
                    }
                    None => self.add_listed(database, Value::absent(&key.name).record, None, listed)?,
                }
            }
            cursor = rest;
        }
        while let Some(missing) = next {
            missing.record.into_iter().try_for_each(|record| self.add_missing(database, *record))?;
            next = saved.next_entry()?;
        }
        self.compare_values(database)
    }

    /// Counts a key, and returns what is left of its record now. Returns `None` if the key is not selected.
    fn select(&mut self, record: Record) -> Option<Record> {
        self.progress.add(1, steps::bytes(&record) as u64, u64::from(record.held != Held::Nothing));
        // The loader keeps its own list in that key.
        if !self.selection.matches(&record.key) || record.key == unfinished::SET {
            return None;
        }
        self.selected += 1;
        let absent = Value::absent(&record.key).record;
        Some(steps::unexpired(record, self.cluster.clock.now_ms()).unwrap_or(absent))
    }

    fn add_missing(&mut self, database: u8, record: Record) -> Result<(), String> {
        match self.select(record) {
            Some(record) if record.held != Held::Nothing => (self.visit)(database, Difference::Missing, record),
            _ => Ok(()),
        }
    }

    fn add_listed(
        &mut self,
        database: u8,
        record: Record,
        saved: Option<Digest>,
        listed: Option<Digest>,
    ) -> Result<(), String> {
        let Some(record) = self.select(record) else { return Ok(()) };
        if self.unfinished.contains(database, &record.key) || (listed.is_some() && record.held == Held::Nothing) {
            return self.differs(database, record);
        }
        if listed.is_none() || listed != saved {
            self.unsure.1 += steps::bytes(&record);
            self.unsure.0.push(record);
        }
        if self.unsure.0.len() >= BATCH_KEYS_MAX || self.unsure.1 >= BATCH_BYTES_MAX {
            self.compare_values(database)?;
        }
        Ok(())
    }

    fn differs(&mut self, database: u8, record: Record) -> Result<(), String> {
        let difference = if record.held == Held::Nothing { Difference::Extra } else { Difference::Changed };
        (self.visit)(database, difference, record)
    }

    fn compare_values(&mut self, database: u8) -> Result<(), String> {
        let (records, bytes) = std::mem::take(&mut self.unsure);
        self.cluster.pace.take(bytes);
        let are_equal = are_present(&mut self.cluster, database, &Vec::from_iter(&records), Siblings::Exactly)?;
        let mut differing = records.into_iter().zip(are_equal).filter(|(_, is_equal)| !is_equal);
        differing.try_for_each(|(record, _)| self.differs(database, record))
    }
}
