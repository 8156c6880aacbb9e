//! Keys, and how they map to hash slots, tokens and partitions.
//!
//! Dynamis uses the 16384 hash *slots* of Redis Cluster, which every cluster client can already compute. Within a slot,
//! keys are ordered by a hash, and the resulting 64-bit position is the key's *token*. A *partition* is a range of
//! adjacent slots, and is the unit that is placed on nodes, moved and compared (Dynamo paper §6.2, strategy 3).
//!
//! # Contract
//! Everything here is a pure function of the key's bytes and, for partitions, of the partition count Q. None of it may
//! change once data exists, because keys are stored on disk in token order.
//!
//! # Storage key
//! ```text
//! 0..8    token, big-endian
//! 8       stored database (see `databases`)
//! 9..11   length of the key, big-endian u16
//! 11..    the key; the key of a delta block continues with the hash of the record that the block follows
//!         (big-endian u64) and the block's number (u32)
//! ```

pub mod databases;
pub mod slot_set;

use bytes::Bytes;
use crc::{CRC_16_XMODEM, Crc, Table};
use memchr::memchr;

/// Number of slots, as in Redis Cluster.
pub const SLOTS: u16 = 16384;

/// The maximum key length in bytes. fjall allows 65,535 bytes; the remainder is reserved for prefixes and a sub-key.
pub const KEY_BYTES_MAX: usize = 32 * 1024;

/// Number of databases (Redis's `databases`).
pub const DATABASES: u8 = 16;

const HEADER_BYTES: usize = 11;

/// The value of the length field for a key that is too long to be stored.
const TOO_LONG: u16 = u16::MAX;

/// Redis Cluster's CRC16, computed sixteen bytes at a time.
static CRC16: Crc<u16, Table<16>> = Crc::<u16, Table<16>>::new(&CRC_16_XMODEM);

/// The slot of a key: CRC16 of the key, or of its `{hash tag}`, modulo 16384. Exactly Redis Cluster's.
pub fn slot(key: &[u8]) -> u16 {
    CRC16.checksum(hash_tag(key)) % SLOTS
}

/// Returns the bytes between the first `{` and the next `}`, or the whole key if there are none.
pub(super) fn hash_tag(key: &[u8]) -> &[u8] {
    let tag = || {
        let behind = &key[memchr(b'{', key)? + 1..];
        Some(&behind[..memchr(b'}', behind)?]).filter(|tag| !tag.is_empty())
    };
    tag().unwrap_or(key)
}

/// The position of a key on the ring: its slot in the high 14 bits, then 50 bits of a hash of the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
pub struct Token(pub u64);

impl Token {
    /// The bits of a token below its slot.
    pub const SLOT_SHIFT: u32 = 50;

    pub fn first_of(slot: u16) -> Token {
        Token(u64::from(slot) << Token::SLOT_SHIFT)
    }

    pub fn of(key: &[u8]) -> Token {
        let hash = xxhash_rust::xxh3::xxh3_64(key);
        Token((u64::from(slot(key)) << Token::SLOT_SHIFT) | (hash >> 14))
    }

    pub fn slot(self) -> u16 {
        (self.0 >> Token::SLOT_SHIFT) as u16
    }
}

/// An inclusive range of slots, where `first` ≤ `last` < [`SLOTS`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Slots {
    pub first: u16,
    pub last: u16,
}

impl Slots {
    pub const ALL: Slots = Slots { first: 0, last: SLOTS - 1 };

    /// The half-open range of storage keys in these slots. An upper bound of `None` means unbounded.
    pub fn range(self) -> ([u8; 8], Option<[u8; 8]>) {
        let edge = |slot: u16| Token::first_of(slot).0.to_be_bytes();
        (edge(self.first), (self.last + 1 < SLOTS).then(|| edge(self.last + 1)))
    }
}

/// The partition count, a power of two between 1 and 16384.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Partitions {
    bits: u8,
}

/// A partition's number, below [`Partitions::count`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Partition(pub u16);

impl Partitions {
    /// `count` must be a power of two of at most 16384; anything else is `None`.
    pub fn new(count: u32) -> Option<Partitions> {
        (count.is_power_of_two() && count <= u32::from(SLOTS))
            .then(|| Partitions { bits: count.trailing_zeros() as u8 })
    }

    /// The number of partitions, Q.
    pub fn count(self) -> u32 {
        1 << self.bits
    }

    /// Doubles the count, up to the number of slots.
    pub fn doubled(self) -> Partitions {
        Partitions { bits: (self.bits + 1).min(SLOTS.trailing_zeros() as u8) }
    }

    pub fn slots_each(self) -> u16 {
        (u32::from(SLOTS) / self.count()) as u16
    }

    pub fn of(self, token: Token) -> Partition {
        if self.bits == 0 { Partition(0) } else { Partition((token.0 >> (64 - u32::from(self.bits))) as u16) }
    }

    /// The slots of a partition: first and last, both included.
    pub fn slots(self, partition: Partition) -> (u16, u16) {
        let run = self.slots_each();
        (partition.0 * run, partition.0 * run + (run - 1))
    }

    pub fn run(self, partition: Partition) -> Slots {
        let (first, last) = self.slots(partition);
        Slots { first, last }
    }

    /// The half-open range of storage keys in a partition. An upper bound of `None` means unbounded.
    pub fn range(self, partition: Partition) -> ([u8; 8], Option<[u8; 8]>) {
        let edge = |n: u32| (u64::from(n) << (63 - self.bits) << 1).to_be_bytes();
        let next = u32::from(partition.0) + 1;
        (edge(partition.0.into()), (next < self.count()).then(|| edge(next)))
    }
}

/// A key as it is stored and sent between nodes: token, database and user key. The module header has the layout.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize)]
pub struct StorageKey(Bytes);

impl<'de> serde::Deserialize<'de> for StorageKey {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<StorageKey, D::Error> {
        StorageKey::from_bytes(Bytes::deserialize(deserializer)?).ok_or(serde::de::Error::custom("invalid storage key"))
    }
}

/// A user's key is longer than [`KEY_BYTES_MAX`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("key is longer than {KEY_BYTES_MAX} bytes")]
pub struct KeyTooLong;

impl StorageKey {
    /// The storage key of a user's key in a stored database.
    pub fn new(database: u8, key: &[u8]) -> Result<StorageKey, KeyTooLong> {
        if key.len() > KEY_BYTES_MAX {
            return Err(KeyTooLong);
        }
        let mut bytes = Vec::with_capacity(HEADER_BYTES + key.len());
        bytes.extend_from_slice(&Token::of(key).0.to_be_bytes());
        bytes.push(database);
        bytes.extend_from_slice(&(key.len() as u16).to_be_bytes());
        bytes.extend_from_slice(key);
        Ok(StorageKey(Bytes::from(bytes)))
    }

    /// The storage key for a user key of any length. A key longer than [`KEY_BYTES_MAX`] gets a placeholder that only
    /// distinguishes it from other keys. Nothing is stored under a placeholder, and other nodes reject it
    /// ([`StorageKey::is_storable`]).
    pub fn any(database: u8, key: &[u8]) -> StorageKey {
        StorageKey::new(database, key).unwrap_or_else(|KeyTooLong| {
            let (token, hash) = (Token::of(key).0.to_be_bytes(), xxhash_rust::xxh3::xxh3_128(key).to_be_bytes());
            StorageKey([&token[..], &[database], &TOO_LONG.to_be_bytes(), &hash].concat().into())
        })
    }

    /// Whether the user key is short enough to be stored.
    pub fn is_storable(&self) -> bool {
        // Checking the high byte is enough, because no stored key is that long.
        self.0[9] != TOO_LONG.to_be_bytes()[0]
    }

    /// The same user's key in another stored database.
    pub fn in_database(&self, database: u8) -> StorageKey {
        let mut bytes = self.0.to_vec();
        bytes[8] = database;
        StorageKey(bytes.into())
    }

    /// Parses bytes from storage or a peer. Returns `None` if they are not a valid storage key.
    pub fn from_bytes(bytes: Bytes) -> Option<StorageKey> {
        let length = usize::from(u16::from_be_bytes([*bytes.get(9)?, *bytes.get(10)?]));
        (bytes.len() >= HEADER_BYTES + length && bytes[8] < DATABASES && length <= KEY_BYTES_MAX)
            .then_some(StorageKey(bytes))
    }

    /// The length of the suffix that follows the user key in a raw storage key, or `None` if `name` is truncated.
    pub fn bytes_behind(name: &[u8]) -> Option<usize> {
        let length = usize::from(u16::from_be_bytes([*name.get(9)?, *name.get(10)?]));
        name.len().checked_sub(HEADER_BYTES + length)
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// The key's position on the ring.
    pub fn token(&self) -> Token {
        let mut head = [0; 8];
        head.copy_from_slice(&self.0[..8]);
        Token(u64::from_be_bytes(head))
    }

    pub fn database(&self) -> u8 {
        self.0[8]
    }

    /// The user key, or its hash if the key is too long to be stored.
    pub fn user_key(&self) -> &[u8] {
        let length = usize::from(u16::from_be_bytes([self.0[9], self.0[10]]));
        &self.0[HEADER_BYTES..self.0.len().min(HEADER_BYTES + length)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn slots_are_those_of_redis_cluster() {
        assert_eq!(slot(b"foo"), 12182);
        assert_eq!(slot(b"{foo}.bar"), 12182);
        assert_eq!(slot(b"123456789"), 12739);
    }

    #[test]
    fn oversized_keys_are_distinct_but_not_storable() {
        let longest = StorageKey::any(3, &[b'k'; KEY_BYTES_MAX]);
        assert!(longest.is_storable() && longest.user_key() == [b'k'; KEY_BYTES_MAX]);
        let long = |last: u8| StorageKey::any(3, &[&[b'k'; 70_000][..], &[last]].concat());
        assert!(!long(1).is_storable() && long(1) == long(1) && long(1) != long(2));
        assert_eq!((long(1).database(), long(1).in_database(5).database()), (3, 5));
        assert_eq!(long(1).in_database(5).user_key(), long(1).user_key());
        assert_eq!(StorageKey::from_bytes(long(1).0), None);
        assert_eq!(StorageKey::any(1, b"k").in_database(2), StorageKey::any(2, b"k"));
    }

    proptest! {
        #[test]
        fn slots_match_the_redis_protocol_crate(key in "[{}a-c0-9]{0,40}") {
            prop_assert_eq!(slot(key.as_bytes()), redis_protocol::redis_keyslot(key.as_bytes()));
        }

        #[test]
        fn a_key_lies_in_the_range_of_its_partition(key in proptest::collection::vec(any::<u8>(), 0..40), bits in 0u32..=14) {
            let partitions = Partitions::new(1 << bits).unwrap();
            let stored = StorageKey::new(3, &key).unwrap();
            let partition = partitions.of(stored.token());
            let (from, to) = partitions.range(partition);
            prop_assert!(stored.as_bytes() >= &from[..]);
            prop_assert!(to.is_none_or(|to| stored.as_bytes() < &to[..]));
            let (first, last) = partitions.slots(partition);
            prop_assert!((first..=last).contains(&slot(&key)));
            prop_assert_eq!(partitions.run(partition).range(), (from, to));
            prop_assert_eq!(stored.user_key(), &key[..]);
            prop_assert_eq!(stored.database(), 3);
            prop_assert_eq!(StorageKey::from_bytes(Bytes::copy_from_slice(stored.as_bytes())), Some(stored));
        }

        #[test]
        fn ranges_tile_the_token_space(bits in 0u32..=14) {
            let partitions = Partitions::new(1 << bits).unwrap();
            let mut expected = Some([0; 8]);
            for n in 0..partitions.count() {
                let (from, to) = partitions.range(Partition(n as u16));
                prop_assert_eq!(Some(from), expected);
                expected = to;
            }
            prop_assert_eq!(expected, None);
        }
    }
}
