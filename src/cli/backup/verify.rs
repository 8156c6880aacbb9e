//! `backup verify`: reads every file, and marks the damaged segments so that the next backup saves their keys again.
//!
//! It takes no lock, because a mark can at worst make a backup store more than it had to.

use super::damage::Damage;
use super::journal::Reader;
use super::manifest::{Manifest, Part, Segment};
use super::merge::{Merge, Reading};
use super::names::{BACKUPS, DAMAGED, DATA};
use super::repository::{ReadError, Repository};
use super::segment::{Contents, SegmentReader};
use crate::cli::arguments::text;
use crate::cli::progress::{Progress, Summary, notice, seconds};
use clap::ArgMatches;
use indicatif::HumanBytes;
use serde_json::json;
use std::collections::BTreeSet;
use std::time::Instant;

struct Verifier<'a> {
    repository: &'a Repository,
    progress: Progress,
    intact: BTreeSet<Segment>,
    damaged: BTreeSet<Segment>,
    problems: Vec<String>,
    /// The number of intact increments.
    increments: u64,
}

/// Runs the subcommand. It continues after damage, so that the operator learns which backups are still intact.
pub fn run(options: &ArgMatches) -> Result<Summary, String> {
    let (started, repository) = (Instant::now(), &Repository::open(options)?);
    let mut ids = repository.chosen(text(options, "id"))?;
    if options.get_flag("newest") {
        ids = ids.split_off(ids.len() - 1);
    }
    let progress = Progress::new("verifying", repository.list(DATA)?.values().map(|stored| stored.bytes).sum());
    let mut verifier = Verifier {
        repository,
        progress,
        intact: BTreeSet::new(),
        damaged: BTreeSet::new(),
        problems: Vec::new(),
        increments: 0,
    };
    let mut failed = Vec::new();
    for id in &ids {
        if !verifier.check_backup(id)? {
            failed.push(id.as_str());
        }
    }
    let marked = verifier.update_marks().inspect_err(|error| notice(error));
    if !failed.is_empty() {
        let remedy = match marked {
            Ok(()) => "Take a new backup, which saves the affected keys again.",
            Err(_) => "The damage could not be recorded in the repository, so take a new backup with --full.",
        };
        let (count, failed, problems) = (failed.len(), failed.join(", "), verifier.problems.join("\n  "));
        return Err(format!("{count} of {} backups are damaged: {failed}\n  {problems}\n{remedy}", ids.len()));
    }
    let sum = |figure: fn(&Segment) -> u64| verifier.intact.iter().map(figure).sum::<u64>();
    let (keys, bytes) = (sum(|segment| segment.keys), sum(Segment::bytes));
    let (backups, files, seconds) = (ids.len(), sum(|segment| segment.files().count() as u64), seconds(started));
    let mut text =
        format!("Verified {backups} backups in {seconds} s: {files} files with {keys} keys and {}.", HumanBytes(bytes));
    let increments = verifier.increments;
    if increments > 0 {
        text += &format!(" The {increments} increments that follow them are intact too.");
    }
    Ok(Summary {
        text,
        fields: json!({"backups": backups, "increments": increments, "files": files, "keys": keys, "bytes": bytes, "seconds": seconds}),
        status: 0,
    })
}

impl Verifier<'_> {
    /// Returns whether a backup is intact.
    fn check_backup(&mut self, id: &str) -> Result<bool, String> {
        let (manifest, mut is_intact) = match self.repository.manifest(BACKUPS, id) {
            Ok(manifest) => (manifest, true),
            Err(ReadError::Damaged(error)) => {
                self.problems.push(error);
                // The next backup builds on the manifest's copy, so its segments still matter.
                (self.repository.backup(id).unwrap_or_default(), false)
            }
            Err(ReadError::Unavailable(error)) => return Err(error),
        };
        for part in &manifest.parts {
            part.segments.iter().try_for_each(|segment| self.check_segment(segment))?;
            is_intact &= part.segments.iter().all(|segment| self.intact.contains(segment))
                && self.check_count(&manifest, part)?;
        }
        Ok((manifest.interval_ms.is_none() || self.check_journal(id)?) && is_intact)
    }

    /// Returns whether the increments that follow a backup are intact. Those after a damaged one are of no use.
    fn check_journal(&mut self, id: &str) -> Result<bool, String> {
        let mut reader = Reader::after(self.repository, id)?;
        let problems = loop {
            let increment = match reader.next() {
                Ok(Some(increment)) => increment,
                Ok(None) => return Ok(true),
                Err(ReadError::Damaged(error)) => break vec![error],
                Err(ReadError::Unavailable(error)) => return Err(error),
            };
            let problems: Vec<_> = increment.segments().map(|one| self.problems_of(one)).collect::<Result<_, _>>()?;
            if problems.iter().any(|found| !found.is_empty()) {
                break problems.concat();
            }
            self.increments += 1;
        };
        self.problems.extend(problems);
        Ok(false)
    }

    fn check_segment(&mut self, segment: &Segment) -> Result<(), String> {
        if self.intact.contains(segment) || self.damaged.contains(segment) {
            return Ok(());
        }
        let mut problems = self.problems_of(segment)?;
        if problems.is_empty() { &mut self.intact } else { &mut self.damaged }.insert(segment.clone());
        self.problems.append(&mut problems);
        self.progress.add(segment.keys, segment.bytes(), segment.bytes());
        Ok(())
    }

    fn problems_of(&self, segment: &Segment) -> Result<Vec<String>, String> {
        let decode = || -> Result<(), String> {
            let mut reader = SegmentReader::open(self.repository, segment, Contents::Records)?;
            while reader.next_entry()?.is_some() {}
            Ok(())
        };
        let mut problems = Vec::new();
        if decode().is_err() {
            // A second read distinguishes damage from an outage of the storage.
            problems.extend(Damage::find(self.repository, segment.files())?.0.into_values());
            if problems.is_empty() {
                problems.extend(decode().err());
            }
        }
        Ok(problems)
    }

    /// Returns whether a part has as many keys as its manifest says.
    fn check_count(&mut self, manifest: &Manifest, part: &Part) -> Result<bool, String> {
        let keys = Merge::new(self.repository, &part.segments, Reading::INDEXES).count_live()?;
        if keys != part.keys {
            self.problems.push(format!(
                "slot range {} of database {} has {keys} keys, but the manifest of {} says {}",
                part.range, part.database, manifest.id, part.keys
            ));
        }
        Ok(keys == part.keys)
    }

    /// Marks the damaged segments, and unmarks those that an operator has repaired.
    fn update_marks(&self) -> Result<(), String> {
        let marks = self.repository.list(DAMAGED)?;
        let mut new = self.damaged.iter().map(Segment::damage_mark).filter(|mark| !marks.contains_key(mark));
        new.try_for_each(|mark| self.repository.put(&mark, Vec::new()))?;
        let mut outdated = self.intact.iter().map(Segment::damage_mark).filter(|mark| marks.contains_key(mark));
        outdated.try_for_each(|mark| self.repository.delete(&mark))
    }
}
