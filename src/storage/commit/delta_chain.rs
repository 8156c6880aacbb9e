//! Delta chains: where the blocks behind a record lie, and how they are read; [`deltas`](super::deltas) says how the store uses them.
//!
//! # Layout
//! A block's key is that of the record, then the hash of the record's bytes and the block's number. A *note*, where numbers are 0 and the hash is 0,
//! names the hash of blocks that do not count: a [compaction](super::delta_compaction) writes them ahead of their record, and removes them after it.

use crate::codec::Damaged;
use crate::key::StorageKey;
use crate::object::delta;
use crate::object::record::Record;
use crate::storage::error::StorageError;
use bytes::Bytes;

/// The hash of the record, and the block's number.
pub(super) const SUFFIX_BYTES: usize = 12;

/// The blocks behind a record.
pub(super) struct Chain {
    /// The record's hash.
    pub(super) hash: u64,
    pub(super) blocks: Vec<Bytes>,
    /// How many there are, with those that do not count.
    pub(super) present: u32,
}

impl Chain {
    /// The blocks behind the record of a key.
    pub(super) fn read(
        key: &[u8],
        record: &[u8],
        get: impl Fn(&[u8]) -> Result<Option<Bytes>, StorageError>,
    ) -> Result<Chain, StorageError> {
        let hash = delta::hash(record);
        let mut chain = Chain { hash, blocks: Vec::new(), present: 0 };
        let mut before = hash;
        while let Some(block) = get(&block_key(key, hash, chain.present))? {
            if chain.blocks.len() == chain.present as usize && delta::is_behind(&block, before) {
                before = delta::hash(&block);
                chain.blocks.push(block);
            }
            chain.present += 1;
        }
        Ok(chain)
    }

    /// The keys of all blocks.
    pub(super) fn keys(&self, key: &[u8]) -> Vec<Bytes> {
        (0..self.present).map(|number| block_key(key, self.hash, number)).collect()
    }

    pub(super) fn replay(&self, record: &Bytes) -> Result<Record, Damaged> {
        delta::replay(record, &self.blocks)
    }

    /// What the record and its blocks say together. Where one of them is damaged, all of it is.
    pub(super) fn whole(&self, record: Bytes) -> Bytes {
        if self.blocks.is_empty() {
            return record;
        }
        self.replay(&record).map_or_else(|_| Bytes::from_static(&[0]), |whole| whole.encode())
    }
}

pub(super) fn block_key(key: &[u8], hash: u64, number: u32) -> Bytes {
    Bytes::from([key, &hash.to_be_bytes(), &number.to_be_bytes()].concat())
}

/// The key of the note behind a record.
pub(super) fn note_key(key: &[u8]) -> Bytes {
    block_key(key, 0, 0)
}

/// Blocks behind a record that do not count: all that have this hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Strays {
    /// The hash in their keys.
    pub(super) hash: u64,
    /// How many there are.
    pub(super) count: u32,
}

impl Strays {
    /// What the note behind the record with this hash names; `None` if there is none.
    pub(super) fn read(
        key: &[u8],
        record: u64,
        get: impl Fn(&[u8]) -> Result<Option<Bytes>, StorageError>,
    ) -> Result<Option<Strays>, StorageError> {
        let note = get(&note_key(key))?;
        let Some(hash) = note.and_then(|note| Some(u64::from_be_bytes(note[..].try_into().ok()?))) else {
            return Ok(None);
        };
        let mut count = 0;
        while hash != record && get(&block_key(key, hash, count))?.is_some() {
            count += 1;
        }
        Ok(Some(Strays { hash, count }))
    }

    /// Their keys, and the note's.
    pub(super) fn keys(self, key: &[u8]) -> impl Iterator<Item = Bytes> {
        (0..self.count).map(move |number| block_key(key, self.hash, number)).chain([note_key(key)])
    }
}

/// The key of the record that a block lies behind; `None` if it is no block's key.
pub(super) fn record_of(key: &[u8]) -> Option<&[u8]> {
    let is_block = StorageKey::bytes_behind(key) == Some(SUFFIX_BYTES);
    is_block.then(|| &key[..key.len() - SUFFIX_BYTES])
}

/// The keys of the records that these keys belong to, of blocks or records.
pub(super) fn records_of(mut keys: Vec<Bytes>) -> Vec<Bytes> {
    for key in &mut keys {
        if let Some(record) = record_of(key) {
            *key = key.slice(..record.len());
        }
    }
    keys
}
