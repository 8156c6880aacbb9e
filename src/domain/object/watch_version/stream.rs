//! The part of a stream that `WATCH` covers. As in Redis, that is its entries and its expiry, but neither its consumer
//! groups nor its last ID.
//!
//! An index cannot sum the digests of only the entries, so an [`Outline`] stands for them. It reveals every change:
//!
//! | Change | What differs |
//! |---|---|
//! | An entry is added, even if it is removed again | the counters |
//! | Entries are removed | their number |
//! | The key is deleted and created again, or replaced | the dot of the last entry |
//! | The expiry is set or removed | the register |
//!
//! A stream without entries has nothing that survives the writes to its groups, and the siblings of concurrent writes can
//! hide a change. Such streams have no outline, so every write counts as a change.

use crate::domain::causality::Dot;
use crate::domain::collection::Kind;
use crate::domain::key::StorageKey;
use crate::domain::object::digest::{Digest, of_members, of_sibling};
use crate::domain::object::{Object, Register};
use bytes::Bytes;
use std::collections::BTreeMap;
use xxhash_rust::xxh3::xxh3_128_with_seed;

/// The name of a stream's header, which starts with the last ID and continues with the counters.
pub const HEADER: u8 = 0;

/// The first byte in the name of an entry. Entries sort after all other members.
pub const ENTRY: u8 = 5;

pub const ID_BYTES: usize = 16;

pub(in crate::domain::object) struct Outline {
    pub header: Bytes,
    /// The number of entries, which is at least 1.
    pub entries: usize,
    /// The write that has added the last entry.
    pub last: Dot,
    /// The newest expiry register.
    pub expiry: Register,
}

impl Outline {
    /// Returns `None` unless the object is a stream with entries and without siblings.
    pub fn of(object: &Object, now_ms: u64) -> Option<Outline> {
        let mut members = BTreeMap::new();
        for sibling in object.live(now_ms) {
            let name = sibling.name.as_ref().filter(|name| name.kind == Kind::Stream)?;
            if members.insert(&name.name[..], sibling).is_some() {
                return None;
            }
        }
        let entries = members.iter().filter(|(name, _)| name.starts_with(&[ENTRY]));
        Some(Outline {
            header: members.get(&[HEADER][..])?.value.clone()?,
            entries: entries.clone().count(),
            last: entries.map(|(_, entry)| entry.dot).next_back()?,
            expiry: object.deadlines().newest(),
        })
    }

    pub fn digest(&self, key: &StorageKey) -> Digest {
        let counters = xxh3_128_with_seed(self.header.get(ID_BYTES..).unwrap_or_default(), self.entries as u64);
        of_members(counters.wrapping_add(of_sibling(self.last, Register::default(), &[])), self.expiry, key)
    }
}
