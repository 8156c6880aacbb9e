//! A Bloom filter of the numbers in an evicted leaf, so that adding a new key does not have to read the leaf's page.

const WORDS: usize = 14;

#[derive(Clone, Debug)]
pub(super) struct Filter {
    words: [u64; WORDS],
    /// The size of the leaf. Like the filter itself, it does not shrink when entries are removed.
    pub(super) leaf_bytes: usize,
}

/// The word and the bits that stand for a number.
fn place(number: u64) -> (usize, u64) {
    let hash = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let bit = |shift: u32| 1u64 << ((hash >> shift) % 64);
    ((hash >> 48) as usize % WORDS, bit(42) | bit(36) | bit(30) | bit(24))
}

impl Filter {
    pub(super) fn new(leaf_bytes: usize) -> Filter {
        Filter { words: [0; WORDS], leaf_bytes }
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
