//! Reads as much of a segment as its intact files allow.

use super::damage::Damage;
use super::index::{Digest, Key};
use super::manifest::Segment;
use super::repository::Repository;
use super::segment::{Entry, SegmentReader, open_data};
use crate::command::rdb::file_reader::Item;

/// The entries of a segment, in storage order.
pub type Entries<'a> = Box<dyn Iterator<Item = Result<Entry, String>> + 'a>;

/// Reads a segment's index, and its data file if `reads_data` is set.
pub fn indexed<'a>(repository: &'a Repository, segment: &'a Segment, reads_data: bool) -> Result<Entries<'a>, String> {
    let mut reader = SegmentReader::open(repository, segment, reads_data)?;
    Ok(Box::new(std::iter::from_fn(move || reader.next_entry().transpose())))
}

/// Reads the files that are not damaged. Without the data file, the entries have no records, but still hide the older
/// values of their keys. Without the index, the deletions and the digests are lost.
pub fn remaining<'a>(repository: &'a Repository, segment: &'a Segment, damage: &Damage) -> Result<Entries<'a>, String> {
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
