//! An order-independent hash of a set of objects. Equal sets have equal sums, and different sets have different sums
//! unless the 128-bit hash collides.

use crate::domain::object::digest::Digest;
use crate::util::codec::{Damaged, Reader, put_u64};

pub const SUM_BYTES: usize = 24;

/// The wrapping sum of the digests of a set of objects, and their count. Each digest also covers the object's key. The
/// hash is split into two `u64`s, so that a leaf takes 24 bytes instead of 32.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sum {
    high: u64,
    low: u64,
    /// The number of objects.
    pub count: u64,
}

impl Sum {
    /// The sum of one object. A zero digest means that the object is absent, and gives the empty sum.
    pub fn of(digest: Digest) -> Sum {
        Sum { high: (digest.0 >> 64) as u64, low: digest.0 as u64, count: u64::from(digest != Digest(0)) }
    }

    pub fn add(&mut self, other: Sum) {
        *self = Sum::from_hash(self.hash().wrapping_add(other.hash()), self.count.wrapping_add(other.count));
    }

    /// Subtracts another sum.
    pub fn take_away(&mut self, other: Sum) {
        *self = Sum::from_hash(self.hash().wrapping_sub(other.hash()), self.count.wrapping_sub(other.count));
    }

    /// Appends the sum: high and low half of the hash, count, each u64.
    pub fn encode(&self, out: &mut Vec<u8>) {
        [self.high, self.low, self.count].into_iter().for_each(|word| put_u64(out, word));
    }

    pub fn read(reader: &mut Reader<'_>) -> Result<Sum, Damaged> {
        Ok(Sum { high: reader.u64()?, low: reader.u64()?, count: reader.u64()? })
    }

    /// A sum with this hash and count.
    pub fn from_hash(hash: u128, count: u64) -> Sum {
        Sum { high: (hash >> 64) as u64, low: hash as u64, count }
    }

    /// The sum of the digests.
    pub fn hash(&self) -> u128 {
        (u128::from(self.high) << 64) | u128::from(self.low)
    }
}
