//! A patch: the changes to a leaf since its page was written.
//!
//! Random writes change a few entries of almost every leaf. If each of those leaves had to stay in memory until it was
//! written, a map that is larger than its memory would write a page for every change. A patched leaf can be evicted,
//! because its page and its patch are enough to rebuild it.
//!
//! The more changes fit into memory, the less often each page is written, so a patch is a compact log. Each change is
//! its number (u64), whether it is a put (u8), a length (u16), and then the entry or the removed name. Every entry after
//! the first is encoded relative to the first. The log never leaves memory.

use super::encoded_leaf::Filter;
use super::entry::{Entry, Key, Transform};
use super::leaf::{Bounds, LEAF_BYTES_MAX, Leaf, leaf_entries_max};
use super::pager::Size;
use crate::util::codec::{Reader, put_flag, put_u16, put_u64};
use bytes::Bytes;
use std::ops::RangeInclusive;
use std::sync::Arc;

/// The memory of a patch without changes.
const EMPTY_BYTES: usize = 112;

/// The size of a change without its entry or name.
const HEADER_BYTES: usize = 11;

/// The size of the largest change that a patch takes. A larger entry has a leaf to itself.
pub(super) const CHANGE_BYTES_MAX: usize = LEAF_BYTES_MAX;

/// The new state of one key.
pub(super) enum Change<'a, T> {
    Put(T),
    /// Removes the entry with this name.
    Remove(&'a [u8]),
}

impl<T: Entry> Change<'_, T> {
    pub(super) fn bytes(&self) -> usize {
        match self {
            Change::Put(entry) => entry.bytes(),
            Change::Remove(name) => name.len(),
        }
    }

    /// Returns the entry that the change replaces or removes.
    pub(super) fn apply_to(self, leaf: &mut Leaf<T>, number: u64) -> Option<T> {
        match self {
            Change::Put(entry) => leaf.put(leaf.search((number, entry.name()), Bounds::ROOT), number, entry),
            Change::Remove(name) => leaf.remove(leaf.search((number, name), Bounds::ROOT).ok()?),
        }
    }
}

/// A change as it is logged.
struct Logged<'a> {
    number: u64,
    is_put: bool,
    body: &'a [u8],
}

fn read_log(mut log: &[u8]) -> impl Iterator<Item = Logged<'_>> {
    std::iter::from_fn(move || {
        let (&[number @ .., is_put, low, high], rest) = log.split_first_chunk::<HEADER_BYTES>()?;
        let (body, rest) = rest.split_at(u16::from_le_bytes([low, high]).into());
        log = rest;
        Some(Logged { number: u64::from_le_bytes(number), is_put: is_put == 1, body })
    })
}

fn read_entry<T: Entry>(mut reader: Reader<'_>, first: Option<&T>) -> T {
    T::read(&mut reader, first).expect("the patch has encoded this entry")
}

#[derive(Clone, Debug)]
pub(super) struct Patch<T> {
    log: Vec<u8>,
    changes: usize,
    /// The number of entries in the page that the patch applies to, or 0 if there is no page.
    pub(super) base_length: usize,
    /// The numbers of those entries of the page that belong to this leaf.
    base_numbers: RangeInclusive<u64>,
    /// The estimated size of the page that will replace the patch.
    page_bytes: usize,
    /// The transforms to apply to the page's entries, in order. The entries in the log are already transformed.
    transforms: Vec<Arc<dyn Transform<T>>>,
}

impl<T: Entry> Patch<T> {
    pub(super) fn new(base_length: usize, page_bytes: usize) -> Patch<T> {
        Patch {
            log: Vec::new(),
            changes: 0,
            base_length,
            base_numbers: 0..=u64::MAX,
            page_bytes,
            transforms: Vec::new(),
        }
    }

    /// A patch that builds a leaf from nothing. Returns `None` if an entry is too large.
    pub(super) fn of_leaf(leaf: &Leaf<T>) -> Option<Patch<T>> {
        let mut patch = Patch::new(0, leaf.bytes);
        for (number, entry) in leaf.numbers.iter().zip(&leaf.entries) {
            let first = leaf.entries.front().filter(|_| patch.changes > 0);
            (entry.bytes() <= CHANGE_BYTES_MAX).then(|| patch.append(*number, true, |out| entry.encode(first, out)))?;
        }
        patch.log.shrink_to_fit();
        Some(patch)
    }

    /// The patch for the part of the leaf that has these numbers and this size.
    pub(super) fn part(&self, numbers: RangeInclusive<u64>, page_bytes: usize) -> Patch<T> {
        let base_numbers =
            *numbers.start().max(self.base_numbers.start())..=*numbers.end().min(self.base_numbers.end());
        let mut part =
            Patch { base_numbers, transforms: self.transforms.clone(), ..Patch::new(self.base_length, page_bytes) };
        self.for_each(|number, change| {
            if numbers.contains(&number) {
                part.record(number, &change);
            }
        });
        part
    }

    /// Whether part of the page belongs to another leaf.
    pub(super) fn shares_page(&self) -> bool {
        self.base_numbers != (0..=u64::MAX)
    }

    /// The total size of the changes.
    pub(super) fn bytes(&self) -> usize {
        self.log.len()
    }

    pub(super) fn size(&self) -> Size {
        Size {
            bytes: self.page_bytes,
            memory_bytes: EMPTY_BYTES + self.log.capacity() + size_of_val(&self.transforms[..]),
        }
    }

    /// Whether the leaf changes so often that it should be decoded instead.
    pub(super) fn is_full(&self) -> bool {
        self.changes >= leaf_entries_max() * 3 / 2 || self.log.len() >= 2 * LEAF_BYTES_MAX
    }

    pub(super) fn add_to(&self, filter: &mut Filter) {
        read_log(&self.log).filter(|change| change.is_put).for_each(|put| filter.add(put.number, put.body.len()));
    }

    /// Returns a key's entry, or `None` if that depends on the page.
    pub(super) fn get(&self, (number, name): Key<'_>) -> Option<Option<T>> {
        let has_name = |change: &Logged<'_>| match change.is_put {
            true => T::skip(&mut Reader::new(change.body)).is_ok_and(|(own, _)| own == name),
            false => change.body == name,
        };
        match read_log(&self.log).filter(|change| change.number == number && has_name(change)).last() {
            Some(last) => Some(last.is_put.then(|| read_entry(Reader::new(last.body), self.first_entry().as_ref()))),
            None => (self.base_length == 0 || !self.base_numbers.contains(&number)).then_some(None),
        }
    }

    /// Transforms the logged entries now, and those of the page whenever they are read.
    pub(super) fn transform(&mut self, transform: &Arc<dyn Transform<T>>) {
        let before = self.clone();
        (self.log, self.changes) = (Vec::new(), 0);
        before.for_each(|number, mut change| {
            if let Change::Put(entry) = &mut change {
                transform.apply(entry);
            }
            self.record(number, &change);
        });
        self.transforms.push(transform.clone());
    }

    /// Applies the transforms to an entry of the page.
    #[inline]
    pub(super) fn update(&self, entry: &mut T) {
        self.transforms.iter().for_each(|transform| transform.apply(entry));
    }

    /// Turns the decoded page into the current leaf.
    pub(super) fn apply_to(&self, leaf: &mut Leaf<T>) {
        while leaf.numbers.back().is_some_and(|last| last > self.base_numbers.end()) {
            leaf.remove(leaf.len() - 1);
        }
        while leaf.numbers.front().is_some_and(|first| first < self.base_numbers.start()) {
            leaf.remove(0);
        }
        leaf.entries.iter_mut().for_each(|entry| self.update(entry));
        self.for_each(|number, change| drop(change.apply_to(leaf, number)));
    }

    pub(super) fn record(&mut self, number: u64, change: &Change<'_, T>) {
        // Most patches stay short, so doubling the capacity would waste much of their memory.
        let needed = HEADER_BYTES + change.bytes();
        if self.log.capacity() - self.log.len() < needed {
            self.log.reserve_exact(needed + self.log.len() / 8);
        }
        match change {
            Change::Put(entry) => {
                let first = self.first_entry();
                self.append(number, true, |out| entry.encode(first.as_ref(), out));
            }
            Change::Remove(name) => self.append(number, false, |out| out.extend_from_slice(name)),
        }
    }

    fn append(&mut self, number: u64, is_put: bool, write_body: impl FnOnce(&mut Vec<u8>)) {
        put_u64(&mut self.log, number);
        put_flag(&mut self.log, is_put);
        put_u16(&mut self.log, 0);
        let start = self.log.len();
        write_body(&mut self.log);
        let length = u16::try_from(self.log.len() - start).expect("a change has about CHANGE_BYTES_MAX at most");
        self.log[start - size_of::<u16>()..start].copy_from_slice(&length.to_le_bytes());
        self.changes += 1;
    }

    fn first_entry(&self) -> Option<T> {
        read_log(&self.log).find(|change| change.is_put).map(|put| read_entry(Reader::new(put.body), None))
    }

    /// Decodes the changes in order. Their entries share one copy of the log.
    fn for_each(&self, mut visit: impl FnMut(u64, Change<'_, T>)) {
        let (log, first) = (Bytes::copy_from_slice(&self.log), self.first_entry());
        for Logged { number, is_put, body } in read_log(&log) {
            match is_put {
                true => visit(number, Change::Put(read_entry(Reader::within(body, &log), first.as_ref()))),
                false => visit(number, Change::Remove(body)),
            }
        }
    }
}
