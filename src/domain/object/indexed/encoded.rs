//! Reads a large collection from its encoding, one member at a time.
//!
//! A decoded member takes several times its encoded size, and an indexed one takes even more. A node that receives a
//! whole collection therefore keeps only the bytes that arrived, and [writes pages](Encoded::write_pages) or
//! [computes a difference](Encoded::difference) directly from them.
//!
//! # Contract
//! Both operations give the same result as they would after [`Indexed::of_object`] on the decoded object.

use super::Indexed;
use super::difference::{Difference, Outline, add_to_bucket, is_disputed};
use super::entry::{self, IndexEntry};
use super::root::Layout;
use crate::domain::causality::{Hlc, NodeTag};
use crate::domain::key::StorageKey;
use crate::domain::object::delta::Removed;
use crate::domain::object::encode::Siblings;
use crate::domain::object::members::name_of;
use crate::domain::object::summary::Summary;
use crate::domain::object::tracked::increment_dots;
use crate::domain::object::value::{Held, Value};
use crate::domain::object::{Object, Sibling};
use crate::util::btree::{RankedMap, Unwritten};
use bytes::Bytes;
use std::collections::BTreeMap;

/// The length prefix of a value.
const LENGTH_BYTES: usize = 4;

/// The encoding of a collection that can be indexed. See the module.
pub struct Encoded<'a> {
    bytes: &'a Bytes,
    siblings: Siblings<'a>,
    /// The index without its members.
    header: Indexed,
    sample: Object<Held>,
    members: usize,
}

/// Where a member is in the encoding, and the number that it is sorted by.
#[derive(Clone, Copy)]
struct Place {
    number: u64,
    at: u32,
    /// The offset of the sibling that stores this member's expiry register.
    register_at: u32,
    name_from: u32,
    name_to: u32,
}

impl<'a> Encoded<'a> {
    /// Checks the encoding of an object. Returns `None` if it is malformed, or is not a collection that can be indexed.
    pub fn read(bytes: &'a Bytes) -> Option<Encoded<'a>> {
        u32::try_from(bytes.len()).ok()?;
        let (empty, siblings) = Siblings::of(bytes).ok()?;
        let sample = sample(empty, &siblings)?;
        let (mut header, mut members, mut fits) = (Indexed::without_siblings(&sample, None)?, 0, true);
        let count = |sibling: &Sibling<Held>, _| {
            increment_dots(&sibling.increments).for_each(|dot| header.seen.add(dot));
            match (&sibling.name, &sibling.value) {
                (None, None) => header.put_tombstone(sibling.clone()),
                _ if header.fits(sibling) => {
                    header.count_in(sibling.dot, sibling.digest(), sibling.encoded_bytes());
                    header.expiry_bounds = header.expiry_bounds.with(sibling.expiry);
                    members += 1;
                }
                _ => fits = false,
            }
        };
        siblings.for_each(count).ok()?;
        fits.then_some(Encoded { bytes, siblings, header, sample, members })
    }

    /// The object with all its tombstones but only a few members: the oldest, the most recently changed, the one with the newest expiry register,
    /// the first and last to expire, and the last of each writer. It has the same lowest and highest HLCs, writers and expiry as the whole.
    pub fn sample(&self) -> &Object<Held> {
        &self.sample
    }

    /// The collection's index, without any member.
    pub fn header(&self) -> &Indexed {
        &self.header
    }

    /// Drops the collection's tombstones, as garbage collection does.
    pub fn drop_tombstones(&mut self) {
        self.sample.siblings.retain(|sibling| sibling.value.is_some());
        for tombstone in Vec::from_iter(self.header.all_tombstones().map(Removed::of)) {
            self.header.take_out(&tombstone);
        }
    }

    /// The summary that replicas use to compare their copies.
    pub fn summary(&self, key: &StorageKey) -> Summary {
        self.header.summary(key)
    }

    /// Like [`Indexed::difference`], but reads the members from the encoding.
    pub fn difference(&self, key: &StorageKey, asked: &Outline) -> Option<Difference> {
        if !self.header.can_merge(asked.summary.newest) {
            return None;
        }
        let mut sums = vec![0; asked.sums.len()];
        self.for_each_member(|member, _| add_to_bucket(&mut sums, &asked.context, &member.dot, member.digest()))?;
        let (differs, mut disputed) = (asked.differs_from(&sums), Vec::new());
        self.for_each_member(|member, _| {
            if is_disputed(&member.dot, asked, &differs) {
                disputed.push(member.clone());
            }
        })?;
        Some(Difference { summary: self.summary(key), differs, part: self.header.object_with(disputed) })
    }

    /// Sets the epoch of this node's actor, which is stored in the root.
    pub fn set_actor_epoch(&mut self, actor_epoch: Option<Hlc>) {
        self.header.set_actor_epoch(actor_epoch);
    }

    /// Passes all pages of the collection to `write`, and returns its root record. `layout` becomes that of the root.
    /// If a member cannot be decoded, it returns `None`, and the caller must discard the pages.
    pub fn write_pages(&self, layout: &mut Layout, write: &mut dyn FnMut(Unwritten)) -> Option<Vec<u8>> {
        let (mut indexed, mut places) = (self.header.clone(), self.places()?);
        // Among siblings of one name the newest comes first, and the others are its rivals.
        places.sort_unstable_by(|one, other| self.key(one).cmp(&self.key(other)).then(other.at.cmp(&one.at)));
        let mut rivals = Vec::new();
        places.dedup_by(|older, newest| {
            let is_rival = self.key(older) == self.key(newest);
            rivals.extend(is_rival.then_some(*older));
            is_rival
        });
        let rival = |place: &Place| Some(self.entry(place)?.sibling(indexed.kind));
        indexed.rivals = rivals.iter().map(rival).collect::<Option<_>>()?;

        let mut has_secondary = Vec::with_capacity(places.len());
        let entries = places.iter_mut().map_while(|place| {
            let (number, entry) = (place.number, self.entry(place)?);
            has_secondary.push(indexed.secondary_entry(&entry).inspect(|(order, _)| place.number = *order).is_some());
            Some((number, entry))
        });
        indexed.members = RankedMap::bulk_load(entries, &mut layout.next_page, write);
        let (members, mut has_secondary) = (places.len(), has_secondary.into_iter());
        places.retain(|_| has_secondary.next() == Some(true));
        if !places.is_empty() {
            places.sort_unstable_by(|one, other| self.key(one).cmp(&self.key(other)));
            let scores = places.iter().map_while(|place| indexed.secondary_entry(&self.entry(place)?));
            indexed.scores = RankedMap::bulk_load(scores, &mut layout.next_page, write);
        }
        let is_complete = indexed.len() == members && indexed.scores.len() == places.len();
        is_complete.then(|| indexed.write_back(layout).root)
    }

    fn for_each_member(&self, mut see: impl FnMut(&Sibling<Held>, std::ops::Range<usize>)) -> Option<()> {
        let see_members = |sibling: &Sibling<Held>, span| {
            if sibling.name.is_some() {
                see(sibling, span);
            }
        };
        self.siblings.for_each(see_members).ok()
    }

    /// The places of all members, in the order of their dots.
    fn places(&self) -> Option<Vec<Place>> {
        let (mut places, mut register, mut register_at) = (Vec::with_capacity(self.members), None, 0);
        let note = |sibling: &Sibling<Held>, span: std::ops::Range<usize>| {
            if register.replace(sibling.expiry) != Some(sibling.expiry) {
                register_at = span.start as u32;
            }
            if let (Some(name), Some(value)) = (name_of(sibling), &sibling.value) {
                // A member ends with its name and then its value.
                let name_to = (span.end - value.bytes() - LENGTH_BYTES) as u32;
                let (number, at) = (entry::key(self.header.kind, name).0, span.start as u32);
                places.push(Place { number, at, register_at, name_from: name_to - name.len() as u32, name_to });
            }
        };
        self.siblings.for_each(note).ok()?;
        Some(places)
    }

    fn key(&self, place: &Place) -> (u64, &[u8]) {
        (place.number, &self.bytes[place.name_from as usize..place.name_to as usize])
    }

    fn entry(&self, place: &Place) -> Option<IndexEntry> {
        Some(IndexEntry::of(&self.siblings.at(place.at as usize, place.register_at as usize).ok()?))
    }
}

/// Adds the siblings of [`Encoded::sample`] to an object that has none.
fn sample(empty: Object<Held>, siblings: &Siblings<'_>) -> Option<Object<Held>> {
    let (mut kept, mut last_of_writer) = (Vec::new(), BTreeMap::<NodeTag, Sibling<Held>>::new());
    let [mut oldest, mut highest, mut newest_register, mut first_to_end, mut last_to_end] =
        [const { None::<Sibling<Held>> }; 5];
    let choose = |sibling: &Sibling<Held>, _| {
        if sibling.name.is_none() {
            return kept.push(sibling.clone());
        }
        oldest.get_or_insert_with(|| sibling.clone());
        if highest.as_ref().is_none_or(|best| best.highest() < sibling.highest()) {
            highest = Some(sibling.clone());
        }
        if newest_register.as_ref().is_none_or(|best| best.expiry < sibling.expiry) {
            newest_register = Some(sibling.clone());
        }
        if first_to_end.as_ref().is_none_or(|best| best.field_expiry.end() > sibling.field_expiry.end()) {
            first_to_end = Some(sibling.clone());
        }
        if last_to_end.as_ref().is_none_or(|best| best.field_expiry.end() < sibling.field_expiry.end()) {
            last_to_end = Some(sibling.clone());
        }
        last_of_writer.insert(sibling.writer, sibling.clone());
    };
    siblings.for_each(choose).ok()?;
    kept.extend(
        [oldest, highest, newest_register, first_to_end, last_to_end]
            .into_iter()
            .flatten()
            .chain(last_of_writer.into_values()),
    );
    kept.sort_unstable_by_key(|sibling| sibling.dot);
    kept.dedup_by_key(|sibling| sibling.dot);
    Some(Object { siblings: kept, ..empty })
}
