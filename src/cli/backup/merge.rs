//! Merges runs into the newest entry of each key, in storage order. It holds one segment of each run.
//!
//! A merge for a restore reads as much of each segment as its intact files allow.

use super::damage::Damage;
use super::index::{Digest, Key};
use super::manifest::Segment;
use super::repository::Repository;
use super::segment::{Contents, Entry, SegmentReader, open_data};
use crate::command::rdb::file_reader::Item;
use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// The entries of a segment or a run, in storage order.
pub type Entries<'a> = Box<dyn Iterator<Item = Result<Entry, String>> + 'a>;

/// How segments are read.
#[derive(Clone, Copy)]
pub enum Reading<'a> {
    /// A damaged file is an error.
    Intact(Contents),
    /// It reads the records in the files that are not damaged. An entry has no record if its newest value is lost.
    Salvaging(&'a Damage),
}

impl Reading<'_> {
    pub const INDEXES: Reading<'static> = Reading::Intact(Contents::Nothing);
    pub const RECORDS: Reading<'static> = Reading::Intact(Contents::Records);
}

/// The entries of one run. Each segment is opened when it is reached.
pub fn run<'a>(repository: &'a Repository, segments: &'a [Segment], reading: Reading<'a>) -> Entries<'a> {
    Box::new(segments.iter().flat_map(move |segment| {
        let opened = match reading {
            Reading::Intact(contents) => indexed(repository, segment, contents),
            Reading::Salvaging(damage) => intact_entries(repository, segment, damage),
        };
        opened.unwrap_or_else(|error| Box::new(std::iter::once(Err(error))))
    }))
}

/// As an iterator, it yields the deleted keys too.
pub struct Merge<'a> {
    /// The runs, oldest first, each with its next entry.
    runs: Vec<(Entries<'a>, Option<Entry>)>,
    /// The keys of those entries with their runs. The top is the least key in its newest run.
    heads: BinaryHeap<(Reverse<Key>, usize)>,
    /// The runs whose next entry has yet to be read.
    unread: Vec<usize>,
}

impl<'a> Merge<'a> {
    /// Merges runs that are given oldest first.
    pub fn of(runs: impl IntoIterator<Item = Entries<'a>>) -> Merge<'a> {
        let runs = Vec::from_iter(runs.into_iter().map(|run| (run, None)));
        Merge { unread: (0..runs.len()).collect(), runs, heads: BinaryHeap::new() }
    }

    /// Merges the runs that the segments of a part form.
    pub fn new(repository: &'a Repository, segments: &'a [Segment], reading: Reading<'a>) -> Merge<'a> {
        Merge::of(segments.chunk_by(|a, b| a.backup == b.backup).map(|segments| run(repository, segments, reading)))
    }

    /// The next key that has not been deleted.
    pub fn next_entry(&mut self) -> Result<Option<Entry>, String> {
        self.find(|entry| !entry.as_ref().is_ok_and(|entry| entry.digest.is_none())).transpose()
    }

    /// The number of keys that have not been deleted.
    pub fn count_live(mut self) -> Result<u64, String> {
        self.try_fold(0, |count, entry| Ok(count + u64::from(entry?.digest.is_some())))
    }

    fn next_change(&mut self) -> Result<Option<Entry>, String> {
        while let Some(at) = self.unread.pop() {
            let (rest, head) = &mut self.runs[at];
            *head = rest.next().transpose()?;
            self.heads.extend(head.as_ref().map(|entry| (Reverse(entry.key.clone()), at)));
        }
        let Some((key, newest)) = self.heads.pop() else { return Ok(None) };
        while self.heads.peek().is_some_and(|(other, _)| *other == key) {
            self.unread.extend(self.heads.pop().map(|(_, older)| older));
        }
        self.unread.push(newest);
        Ok(self.runs[newest].1.take())
    }
}

impl Iterator for Merge<'_> {
    type Item = Result<Entry, String>;

    fn next(&mut self) -> Option<Self::Item> {
        self.next_change().transpose()
    }
}

fn indexed<'a>(repository: &'a Repository, segment: &'a Segment, contents: Contents) -> Result<Entries<'a>, String> {
    let mut reader = SegmentReader::open(repository, segment, contents)?;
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
        (false, false) => indexed(repository, segment, Contents::Records),
        (false, true) => {
            // If the data has several chunks, the records before the damaged one are intact.
            let mut intact =
                indexed(repository, segment, Contents::Records).into_iter().flatten().map_while(Result::ok).fuse();
            Ok(Box::new(
                indexed(repository, segment, Contents::Nothing)?.map(move |listed| intact.next().map_or(listed, Ok)),
            ))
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
            let (key, digest) = (Key::new(record.key.clone()), Some(Digest::default()));
            Ok(Entry { key, digest, record: Some(Box::new(record)), encoded: None })
        }
        Ok(_) => Err(failed(&"it holds something that no backup writes")),
        Err(error) => Err(failed(&error)),
    })))
}
