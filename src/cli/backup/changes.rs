//! `backup changes`: prints the keys that change from each moment of a repository to the next.
//!
//! A *step* between two moments is usually an increment. Where the journal has a gap, it is the difference of their keys.
//!
//! # Contract
//! A consumer that passes the `id` of its last line to `--after` misses no key's final state. Only the last line of a step
//! has the ID of the new moment. The others have `FROM:TO`, after which that step is printed again.

use super::change_line::{self, json_bytes};
use super::increment::Increment;
use super::journal::Reader;
use super::manifest::shown_time;
use super::merge::Reading;
use super::mirror::databases;
use super::moment::{self, Moment};
use super::repository::Repository;
use super::segment::Entry;
use crate::cli::arguments::{self, text};
use crate::cli::progress::Summary;
use crate::cli::selection::Selection;
use clap::ArgMatches;
use serde_json::json;
use std::io::{BufWriter, Stdout, Write, stdout};
use std::time::Duration;

/// Stands for the empty state before the first step.
const START: &str = "0";

const POLL_INTERVAL: Duration = Duration::from_millis(500);

struct Printer<'a> {
    repository: &'a Repository,
    selection: Selection,
    out: BufWriter<Stdout>,
    /// The moment that the consumer has reached.
    from: String,
    /// The ID and the time of the moment to which the current step leads.
    to: (String, String),
    /// The latest key of the step. It is printed once it is known whether it is the last.
    held: Option<(u8, Entry)>,
}

pub fn run(options: &ArgMatches) -> Result<Summary, String> {
    let (repository, selection) = (&Repository::open(options)?, arguments::selection(options)?);
    let after = text(options, "after").unwrap_or(START);
    let (from, to) = after.split_once(':').map_or((after, None), |(from, to)| (from, Some(to)));
    let out = BufWriter::new(stdout());
    let mut printer = Printer { repository, selection, out, from: from.to_owned(), to: Default::default(), held: None };
    let unknown =
        |error| format!("{error}\nIf it was pruned, discard the consumer's copy, and start again without --after.");
    match to {
        Some(to) => printer.repeat_step(to).map_err(unknown)?,
        None if from == START => printer.print_difference(&Moment::newest(repository)?)?,
        None => drop(Moment::with_id(repository, from).map_err(unknown)?),
    }
    loop {
        printer.print_later_steps()?;
        if !options.get_flag("follow") {
            return Ok(Summary::silent());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn unwritten(error: std::io::Error) -> String {
    format!("cannot write the changes: {error}")
}

impl Printer<'_> {
    /// Prints a step again that the consumer has seen in part.
    fn repeat_step(&mut self, to: &str) -> Result<(), String> {
        let moment = Moment::with_id(self.repository, to)?;
        match moment.increments.last() {
            Some(increment) if increment.previous == self.from => self.print_increment(increment),
            _ => self.print_difference(&moment),
        }
    }

    fn print_later_steps(&mut self) -> Result<(), String> {
        loop {
            let mut reader = Reader::after(self.repository, &self.from)?;
            while let Some(increment) = reader.next()? {
                self.print_increment(&increment)?;
            }
            match reader.next_backup {
                None => return Ok(()),
                // It was merged from the increments that have just been printed.
                Some(id) if id <= self.from => {}
                Some(id) => self.print_difference(&Moment::with_id(self.repository, &id)?)?,
            }
        }
    }

    fn print_increment(&mut self, increment: &Increment) -> Result<(), String> {
        self.to = (increment.id.clone(), shown_time(increment.moment_ms));
        for (source, target) in Vec::from_iter(databases(&self.selection)) {
            for entry in moment::changes(self.repository, std::slice::from_ref(increment), source, Reading::RECORDS) {
                self.add(target, entry?)?;
            }
        }
        self.end_step()
    }

    fn print_difference(&mut self, new: &Moment) -> Result<(), String> {
        let repository = self.repository;
        let old = (self.from != START).then(|| Moment::with_id(repository, &self.from)).transpose()?;
        self.to = (new.id().to_owned(), shown_time(new.time_ms()));
        for (source, target) in Vec::from_iter(databases(&self.selection)) {
            let mut old_entries = old.as_ref().map(|old| old.entries(repository, source, Reading::INDEXES));
            let mut next_old = || old_entries.as_mut().map_or(Ok(None), |entries| entries.next_entry());
            let (mut before, mut entries) = (next_old()?, new.entries(repository, source, Reading::RECORDS));
            while let Some(entry) = entries.next_entry()? {
                // An entry of an index has no record, and so stands for a deletion.
                while let Some(deleted) = before.take_if(|before| before.key < entry.key) {
                    self.add(target, deleted)?;
                    before = next_old()?;
                }
                let digest = before.take_if(|before| before.key == entry.key).and_then(|before| before.digest);
                if digest.is_some() {
                    before = next_old()?;
                }
                if digest != entry.digest {
                    self.add(target, entry)?;
                }
            }
            while let Some(deleted) = before {
                self.add(target, deleted)?;
                before = next_old()?;
            }
        }
        self.end_step()
    }

    fn add(&mut self, database: u8, entry: Entry) -> Result<(), String> {
        if self.selection.matches(&entry.key.name) {
            self.print_held(&format!("{}:{}", self.from, self.to.0))?;
            self.held = Some((database, entry));
        }
        Ok(())
    }

    fn end_step(&mut self) -> Result<(), String> {
        self.from.clone_from(&self.to.0);
        self.print_held(&self.from.clone())?;
        self.out.flush().map_err(unwritten)
    }

    fn print_held(&mut self, id: &str) -> Result<(), String> {
        let Some((database, Entry { key, record, .. })) = self.held.take() else { return Ok(()) };
        let head =
            json!({"id": id, "backup": self.to.0, "time": self.to.1, "db": database, "key": json_bytes(&key.name)});
        change_line::write(&mut self.out, &head, record.as_deref()).map_err(unwritten)
    }
}
