//! Merges the runs of a part into its live keys, in storage order. It holds one segment of each run.
//!
//! A merge for a restore reads as much of each segment as its intact files allow.

use super::damage::Damage;
use super::index::{Digest, Key};
use super::manifest::Segment;
use super::repository::Repository;
use super::segment::{Entry, SegmentReader, open_data};
use crate::command::rdb::file_reader::Item;

/// The entries of a segment or a run, in storage order.
type Entries<'a> = Box<dyn Iterator<Item = Result<Entry, String>> + 'a>;

struct Run<'a> {
    head: Option<Entry>,
    rest: Entries<'a>,
}

pub struct Merge<'a> {
    /// The runs, newest first.
    runs: Vec<Run<'a>>,
}

impl<'a> Merge<'a> {
    /// Starts a merge of the indexes, whose entries have no records.
    pub fn new(repository: &'a Repository, segments: &'a [Segment]) -> Merge<'a> {
        Merge::of(segments, move |segment| indexed(repository, segment, false))
    }

    /// Starts a merge of all files that are not damaged. An entry has no record if its newest value is lost.
    pub fn salvaging(repository: &'a Repository, segments: &'a [Segment], damage: &'a Damage) -> Merge<'a> {
        Merge::of(segments, move |segment| intact_entries(repository, segment, damage))
    }

    fn of(segments: &'a [Segment], open: impl Fn(&'a Segment) -> Result<Entries<'a>, String> + Copy + 'a) -> Merge<'a> {
        let entries = move |segment: &'a Segment| -> Entries<'a> {
            open(segment).unwrap_or_else(|error| Box::new(std::iter::once(Err(error))))
        };
        let mut runs = Vec::new();
        for run in segments.chunk_by(|a, b| a.backup == b.backup).rev() {
            runs.push(Run { head: None, rest: Box::new(run.iter().flat_map(entries)) });
        }
        Merge { runs }
    }

    /// The next key that has not been deleted.
    pub fn next_entry(&mut self) -> Result<Option<Entry>, String> {
        loop {
            for run in self.runs.iter_mut().filter(|run| run.head.is_none()) {
                run.head = run.rest.next().transpose()?;
            }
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
}

/// Reads a segment's index, and its data file if `reads_data` is set.
fn indexed<'a>(repository: &'a Repository, segment: &'a Segment, reads_data: bool) -> Result<Entries<'a>, String> {
    let mut reader = SegmentReader::open(repository, segment, reads_data)?;
    Ok(Box::new(std::iter::from_fn(move || reader.next_entry().transpose())))
}

/// Reads the files that are not damaged. Without the data file, the entries have no records, but still hide the older
/// values of their keys. Without the index, the deletions and the digests are lost.
fn intact_entries<'a>(
    repository: &'a Repository,
    segment: &'a Segment,
    damage: &Damage,
) -> Result<Entries<'a>, String> {
    match (damage.includes(&segment.index()), damage.includes_data_of(segment)) {
        (false, false) => indexed(repository, segment, true),
        (false, true) => {
            // If the data has several chunks, the records before the damaged one are intact.
            let mut intact = indexed(repository, segment, true).into_iter().flatten().map_while(Result::ok).fuse();
            Ok(Box::new(indexed(repository, segment, false)?.map(move |listed| intact.next().map_or(listed, Ok))))
        }
        (true, false) => unindexed(repository, segment),
        (true, true) => Ok(Box::new(std::iter::empty())),
    }
}

fn unindexed<'a>(repository: &'a Repository, segment: &'a Segment) -> Result<Entries<'a>, String> {
    let failed = move |problem: &dyn std::fmt::Display| repository.failed("read", &segment.data().name, problem);
    let mut reader = open_data(repository, segment)?;
    Ok(Box::new(std::iter::from_fn(move || reader.next_item().transpose()).map(move |item| match item {
        Ok(Item::Key { record, unsupported: None, .. }) => {
            Ok(Entry { key: Key::new(record.key.clone()), digest: Some(Digest::default()), record: Some(record) })
        }
        Ok(_) => Err(failed(&"it holds something that no backup writes")),
        Err(error) => Err(failed(&error)),
    })))
}
