//! A leaf that is cached as its page. It takes a fraction of the memory of a decoded leaf, and a lookup decodes only the
//! entry that it finds. When the page is evicted too, only a [`Filter`] remains.

use super::entry::{Entry, Key};
use crate::util::codec::{self, Damaged, Reader};
use bytes::Bytes;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

/// After this many lookups, a leaf is used often enough to be worth decoding.
const LOOKUPS_MAX: usize = 256;

const FILTER_WORDS: usize = 14;

#[derive(Debug)]
pub(super) struct EncodedLeaf {
    pub(super) page: Bytes,
    lookups: AtomicUsize,
}

impl EncodedLeaf {
    /// Checks a page's checksum and format. Returns the leaf and its number of entries.
    pub(super) fn new<T: Entry>(page: &Bytes) -> Option<(EncodedLeaf, usize)> {
        let mut reader = Reader::new(codec::unseal(page).ok()?);
        let (format, length) = (reader.u8().ok()?, reader.u32().ok()?);
        (format == T::FORMAT).then(|| (EncodedLeaf { page: page.clone(), lookups: 0.into() }, length as usize))
    }

    /// Includes the allocator's rounding.
    pub(super) fn memory_bytes(&self) -> usize {
        2 * size_of::<EncodedLeaf>() + self.page.len() + self.page.len() / 8
    }

    pub(super) fn is_hot(&self) -> bool {
        self.lookups.load(Relaxed) >= LOOKUPS_MAX
    }

    pub(super) fn filter<T: Entry>(&self) -> Result<Filter, Damaged> {
        let (mut reader, mut filter) = (Reader::new(&self.page), Filter::new(self.page.len()));
        reader.u8()?;
        for _ in 0..reader.u32()? {
            filter.add(reader.u64()?, 0);
            T::skip(&mut reader)?;
        }
        Ok(filter)
    }

    pub(super) fn get<T: Entry>(&self, key: Key<'_>) -> Result<Option<T>, Damaged> {
        self.lookups.fetch_add(1, Relaxed);
        let (mut reader, mut before) = (Reader::over(&self.page), None);
        reader.u8()?;
        for _ in 0..reader.u32()? {
            let number = reader.u64()?;
            if number > key.0 {
                break;
            }
            let mut start = reader.clone();
            let (name, is_inherited_from) = T::skip(&mut reader)?;
            if (number, name) == key {
                return T::read(&mut start, before.as_ref()).map(Some);
            } else if is_inherited_from {
                before = Some(T::read(&mut start, before.as_ref())?);
            }
        }
        Ok(None)
    }
}

/// A Bloom filter of the numbers in an evicted leaf, so that adding a new key does not have to read the leaf's page.
#[derive(Clone, Debug)]
pub(super) struct Filter {
    words: [u64; FILTER_WORDS],
    /// The size of the leaf. Like the filter itself, it does not shrink when entries are removed.
    pub(super) leaf_bytes: usize,
}

/// The word and the bits that stand for a number.
fn place(number: u64) -> (usize, u64) {
    let hash = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let bit = |shift: u32| 1u64 << ((hash >> shift) % 64);
    ((hash >> 48) as usize % FILTER_WORDS, bit(42) | bit(36) | bit(30) | bit(24))
}

impl Filter {
    pub(super) fn new(leaf_bytes: usize) -> Filter {
        Filter { words: [0; FILTER_WORDS], leaf_bytes }
    }

    /// Adds an entry that makes the leaf `bytes` larger.
    pub(super) fn add(&mut self, number: u64, bytes: usize) {
        let (word, bits) = place(number);
        self.words[word] |= bits;
        self.leaf_bytes += bytes;
    }

    pub(super) fn may_have(&self, number: u64) -> bool {
        let (word, bits) = place(number);
        self.words[word] & bits == bits
    }
}
