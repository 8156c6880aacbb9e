//! Merges the runs of a part into its live keys, in storage order. It holds one segment of each run.

use super::damage::Damage;
use super::manifest::Segment;
use super::repository::Repository;
use super::salvage::{self, Entries};
use super::segment::Entry;

struct Run<'a> {
    segments: &'a [Segment],
    reader: Option<Entries<'a>>,
    head: Option<Entry>,
}

/// The merged runs.
pub struct Merge<'a> {
    repository: &'a Repository,
    reads_data: bool,
    damage: Option<&'a Damage>,
    /// The runs, newest first.
    runs: Vec<Run<'a>>,
}

impl<'a> Merge<'a> {
    /// Starts a merge. The entries have records only if `reads_data` is set.
    pub fn new(repository: &'a Repository, segments: &'a [Segment], reads_data: bool) -> Merge<'a> {
        let runs = segments.chunk_by(|a, b| a.backup == b.backup).rev().map(|segments| Run {
            segments,
            reader: None,
            head: None,
        });
        Merge { repository, reads_data, damage: None, runs: runs.collect() }
    }

    /// Starts a merge of all files that are not damaged. An entry has no record if its newest value is lost.
    pub fn salvaging(repository: &'a Repository, segments: &'a [Segment], damage: &'a Damage) -> Merge<'a> {
        Merge { damage: Some(damage), ..Merge::new(repository, segments, true) }
    }

    /// The next key that has not been deleted.
    pub fn next_entry(&mut self) -> Result<Option<Entry>, String> {
        loop {
            self.fill_heads()?;
            let heads = self.runs.iter_mut().map(|run| &mut run.head).filter(|head| head.is_some());
            // Among equal keys, `min_by` picks the first, which comes from the newest run.
            let least =
                heads.min_by(|a, b| a.as_ref().map(|entry| &entry.key).cmp(&b.as_ref().map(|entry| &entry.key)));
            let Some(entry) = least.and_then(Option::take) else { return Ok(None) };
            self.runs.iter_mut().for_each(|run| drop(run.head.take_if(|older| older.key == entry.key)));
            if entry.digest.is_some() {
                return Ok(Some(entry));
            }
        }
    }

    fn fill_heads(&mut self) -> Result<(), String> {
        for run in &mut self.runs {
            while run.head.is_none() {
                let reader = match &mut run.reader {
                    Some(reader) => reader,
                    None => match run.segments.split_off_first() {
                        Some(segment) => run.reader.insert(match self.damage {
                            Some(damage) => salvage::remaining(self.repository, segment, damage)?,
                            None => salvage::indexed(self.repository, segment, self.reads_data)?,
                        }),
                        None => break,
                    },
                };
                run.head = reader.next().transpose()?;
                if run.head.is_none() {
                    run.reader = None;
                }
            }
        }
        Ok(())
    }
}
