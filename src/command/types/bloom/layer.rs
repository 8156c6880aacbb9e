//! One layer of a Bloom filter, and the members that store it. Numbers in names are big-endian.
//!
//! ```text
//! name                                                               value
//! 0 0, u64 each: capacity, ID, error, bits, bytes, hashes, expansion empty: the description
//! 0 1, the ID in 5 bytes                                             the number of items, as a counter
//! the ID in 5 bytes, the block's index in 3 bytes                    a block of bits, lowest bit first
//! ```
//! An ID consists of a set bit, the layer's position at its creation (12 bits), and 27 arbitrary bits. Two layers that
//! happen to get the same ID share their blocks, which can only add false positives.

use crate::domain::collection::Member;
use crate::util::murmur::murmur;
use bytes::Bytes;
use std::f64::consts::LN_2;

/// No layer is larger than this, and no command makes a filter grow beyond it. With the names and dots of its blocks, a
/// full filter still fits into a collection.
pub const BYTES_MAX: usize = 192 << 20;
/// The maximum number of layers to which a filter grows.
pub const LAYERS_MAX: usize = 1024;
/// The maximum size of a filter that is loaded. It is larger, because the filter may be the merge of several others.
pub const LOADED_BYTES_MAX: usize = 512 << 20;
/// The maximum number of layers of a filter that is loaded.
pub const LOADED_LAYERS_MAX: usize = 4096;

/// The prefix of all members except the blocks.
pub const HEADER: &[u8] = &[0];
const DESCRIPTION: &[u8] = &[0, 0];
/// The prefix of the counters, which follow the descriptions.
pub const COUNTER: &[u8] = &[0, 1];

/// The smallest possible error rate needs this many hashes.
const HASHES_MAX: u64 = 1075;
/// The square of ln 2, rounded as in RedisBloom so that layers get the same sizes.
const LN_2_SQUARED: f64 = 0.480_453_013_918_201;

/// The two hashes from which the positions of an item's bits are derived.
#[derive(Clone, Copy, Debug)]
pub struct Item(u64, u64);

impl Item {
    pub fn of(item: &[u8]) -> Item {
        let first = murmur(item, 0xc6a4_a793_5bd1_e995);
        Item(first, murmur(item, first))
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Layer {
    /// Identifies its counter and blocks.
    pub id: u64,
    /// The number of items at which it is full.
    pub capacity: u64,
    /// The rate of false positives when it is full.
    pub error: f64,
    /// The number of bits in use.
    pub bits: u64,
    /// The size of its bitmap.
    pub bytes: usize,
    /// The number of bits per item.
    pub hashes: u64,
    /// The factor by which the next layer's capacity is larger, or 0 if the filter does not grow.
    pub expansion: u32,
}

impl Layer {
    /// Computes the size of a new layer. Returns `None` if it would be too large.
    pub fn new(capacity: u64, error: f64, expansion: u32) -> Option<Layer> {
        let per_item = bits_per_item(error);
        let bits = ((capacity as f64 * per_item) as u64).max(1).checked_next_multiple_of(64)?;
        let bytes = usize::try_from(bits / 8).ok().filter(|bytes| *bytes <= BYTES_MAX)?;
        Some(Layer { id: 0, capacity, error, bits, bytes, hashes: (LN_2 * per_item).ceil() as u64, expansion })
    }

    /// Gives the layer its ID.
    pub fn at(self, position: usize, arbitrary: u64) -> Layer {
        Layer { id: 1 << 39 | (position as u64) << 27 | arbitrary >> 37, ..self }
    }

    /// Whether the parameters are consistent.
    pub fn is_valid(&self) -> bool {
        (1..=i64::MAX as u64).contains(&self.capacity)
            && self.error > 0.0
            && self.error < 1.0
            && (1..=self.bytes as u64).contains(&self.bits.div_ceil(8))
            && (1..=HASHES_MAX).contains(&self.hashes)
    }

    pub fn description(&self) -> Member {
        let Layer { id, capacity, error, bits, bytes, hashes, expansion } = *self;
        let words =
            [capacity, id, error.to_bits(), bits, bytes as u64, hashes, u64::from(expansion)].map(u64::to_be_bytes);
        Member { name: [DESCRIPTION, words.as_flattened()].concat().into(), value: Bytes::new() }
    }

    /// Reads the name of a description.
    pub fn described_by(name: &[u8]) -> Option<Layer> {
        let words: [[u8; 8]; 7] = name.strip_prefix(DESCRIPTION)?.as_chunks::<8>().0.try_into().ok()?;
        let [capacity, id, error, bits, bytes, hashes, expansion] = words.map(u64::from_be_bytes);
        let (error, bytes, expansion) = (f64::from_bits(error), bytes as usize, expansion as u32);
        Some(Layer { id, capacity, error, bits, bytes, hashes, expansion }).filter(Layer::is_valid)
    }

    /// The prefix of its blocks' names.
    pub fn prefix(&self) -> [u8; 5] {
        let [_, _, _, prefix @ ..] = self.id.to_be_bytes();
        prefix
    }

    pub fn counter_name(&self) -> Bytes {
        [COUNTER, &self.prefix()[..]].concat().into()
    }

    /// Its counter, starting at `items`.
    pub fn counter(&self, items: u64) -> Member {
        Member { name: self.counter_name(), value: items.to_string().into() }
    }

    /// The size of its blocks. A small filter is decoded whole by every command, so it should have few members.
    pub fn block_bytes(&self) -> usize {
        if self.bytes <= 8 << 10 { 1024 } else { 256 }
    }

    pub fn block_name(&self, index: usize) -> [u8; 8] {
        (self.id << 24 | index as u64).to_be_bytes()
    }

    /// The block, the byte in that block and the mask of each of an item's bits.
    pub fn positions(self, Item(first, step): Item) -> impl Iterator<Item = (usize, usize, u8)> {
        let shift = self.block_bytes().ilog2();
        (0..self.hashes).map(move |number| {
            let bit = first.wrapping_add(number.wrapping_mul(step)) % self.bits;
            let byte = (bit / 8) as usize;
            (byte >> shift, byte & ((1usize << shift) - 1), 1u8 << (bit % 8))
        })
    }
}

/// The number of bits that each item needs for an error rate.
pub fn bits_per_item(error: f64) -> f64 {
    -error.ln() / LN_2_SQUARED
}
