//! The database permutation: maps each index of `SELECT` to a stored database, so that `SWAPDB` can exchange two of
//! them.
//!
//! # Contract
//! - An *index* is the number that a client uses (in `SELECT`, `COPY … DB`, or `db3` in `INFO`). A *stored* database is
//!   the number in a [`StorageKey`](super::StorageKey), and has a policy and a flush vector (the record of which writes
//!   `FLUSHDB` has removed). [`Databases`] is a permutation: every index maps to a different stored database.
//! - The permutation fits in one machine word, with four bits for each index, so it can be read, copied and published
//!   without a lock.
//!
//! [`crate::dynamo::gossip::swaps`] explains how all nodes converge on the same permutation.

use super::DATABASES;
use serde::{Deserialize, Serialize};
use std::sync::atomic::{AtomicU64, Ordering};

const BITS: u32 = 4;
const MASK: u64 = (1 << BITS) - 1;

/// Maps each index to a stored database.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "u64", into = "u64")]
pub struct Databases(u64);

/// The error for an encoded mapping in which two indexes refer to the same database.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("two indexes refer to the same database")]
pub struct NoPermutation;

impl Databases {
    /// The stored database for `index`, which must be below [`DATABASES`].
    pub fn stored(self, index: u8) -> u8 {
        (self.0 >> shift(index) & MASK) as u8
    }

    /// Swaps the stored databases of two indexes.
    pub fn swap(&mut self, first: u8, second: u8) {
        let differ = u64::from(self.stored(first) ^ self.stored(second));
        self.0 ^= (differ << shift(first)) | (differ << shift(second));
    }
}

impl From<Databases> for u64 {
    fn from(databases: Databases) -> u64 {
        databases.0
    }
}

impl TryFrom<u64> for Databases {
    type Error = NoPermutation;

    fn try_from(word: u64) -> Result<Databases, NoPermutation> {
        let read = Databases(word);
        let targets = (0..DATABASES).fold(0u16, |targets, index| targets | 1 << read.stored(index));
        if targets == u16::MAX { Ok(read) } else { Err(NoPermutation) }
    }
}

/// An atomic [`Databases`] with one writer and many readers.
#[derive(Debug)]
pub struct Shown(AtomicU64);

impl Shown {
    /// Publishes a new mapping.
    pub fn set(&self, databases: Databases) {
        self.0.store(databases.0, Ordering::Relaxed);
    }

    pub fn get(&self) -> Databases {
        Databases(self.0.load(Ordering::Relaxed))
    }
}

impl Default for Shown {
    fn default() -> Shown {
        Shown(AtomicU64::new(Databases::default().0))
    }
}

impl Default for Databases {
    /// The identity mapping.
    fn default() -> Databases {
        Databases((0..DATABASES).fold(0, |word, index| word | u64::from(index) << shift(index)))
    }
}

impl std::fmt::Debug for Databases {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries((0..DATABASES).map(|index| self.stored(index))).finish()
    }
}

fn shift(index: u8) -> u32 {
    u32::from(index % DATABASES) * BITS
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn swap_matches_swapping_vector_elements(
            swaps in proptest::collection::vec((0..DATABASES, 0..DATABASES), 0..40)
        ) {
            let mut databases = Databases::default();
            let mut list: Vec<u8> = (0..DATABASES).collect();
            for (first, second) in swaps {
                databases.swap(first, second);
                list.swap(first.into(), second.into());
            }
            for (index, stored) in list.iter().enumerate() {
                prop_assert_eq!(databases.stored(index as u8), *stored);
            }
            prop_assert_eq!(Databases::try_from(u64::from(databases)), Ok(databases));
        }

        #[test]
        fn decoding_accepts_only_permutations(word: u64) {
            let targets: std::collections::BTreeSet<u64> = (0..16).map(|index| word >> (index * 4) & 15).collect();
            prop_assert_eq!(Databases::try_from(word).is_ok(), targets.len() == 16);
        }
    }

    #[test]
    fn default_mapping_is_the_identity() {
        assert!((0..DATABASES).all(|index| Databases::default().stored(index) == index));
        assert_eq!(Databases::try_from(0), Err(NoPermutation));
        assert_eq!(Shown::default().get(), Databases::default());
    }
}
