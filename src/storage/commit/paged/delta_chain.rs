//! Delta chains: the keys under which a record's delta blocks and pages are stored, and how the blocks are read.
//! [`deltas`](super::deltas) explains how the store uses them.
//!
//! # Layout
//! ```text
//! block key   the record's key | name (u64) | block number (u32)
//! page key    the record's key | bitwise complement of the name (u64) | page number (u32)
//! ```
//! The [name](Layout::name) identifies the collection, and both integers are big-endian. Numbers only increase; the
//! bits of a number above the lowest 32 are added to the name field.
//!
//! A *note* lists obsolete blocks and pages that are still stored. If the record is a root, the note is the block with
//! the highest possible number. It contains that root's first block number and next page number (a little-endian u64
//! each), then the last 12 bytes of each obsolete key. If the record contains all its members, the note has name 0 and
//! number 0, and it contains the name of the obsolete blocks.

use crate::domain::key::StorageKey;
use crate::domain::object::delta;
use crate::domain::object::indexed::root::Layout;
use crate::storage::error::StorageError;
use crate::storage::key_value::KeyValue;
use bytes::Bytes;

/// The length of the name and number that follow the record's key.
pub(in crate::storage::commit) const SUFFIX_BYTES: usize = 12;

/// Reads what is stored under a key.
pub(in crate::storage::commit) type Get<'a> = &'a dyn Fn(&[u8]) -> Result<Option<Bytes>, StorageError>;

/// The delta blocks of a record.
pub(in crate::storage::commit) struct Chain {
    pub layout: Layout,
    pub blocks: Vec<Bytes>,
    /// The number after the last stored block, including blocks that are not a valid part of the chain.
    pub end: u64,
}

impl Chain {
    /// Reads the delta blocks of a key's record.
    pub fn read(key: &[u8], layout: Layout, get: Get<'_>) -> Result<Chain, StorageError> {
        Chain { layout, blocks: Vec::new(), end: layout.first_block }.read_on(key, get)
    }

    /// Refreshes the chain of an unchanged record. Only its last block can have changed, and new ones may follow.
    pub fn read_on(self, key: &[u8], get: Get<'_>) -> Result<Chain, StorageError> {
        let Chain { layout, mut blocks, .. } = self;
        blocks.pop();
        let mut before = blocks.last().map_or(layout.before, |last| delta::hash(last));
        let mut chain = Chain { layout, end: layout.first_block + blocks.len() as u64, blocks };
        while let Some(block) = get(&block_key(key, layout.name, chain.end))? {
            if chain.blocks.len() as u64 == chain.end - layout.first_block && delta::is_behind(&block, before) {
                before = delta::hash(&block);
                chain.blocks.push(block);
            }
            chain.end += 1;
        }
        Ok(chain)
    }

    /// Returns the total size of the blocks.
    pub fn bytes(&self) -> usize {
        self.blocks.iter().map(Bytes::len).sum()
    }
}

pub(in crate::storage::commit) fn block_key(key: &[u8], name: u64, number: u64) -> Bytes {
    Bytes::from([key, &name.wrapping_add(number >> 32).to_be_bytes(), &(number as u32).to_be_bytes()].concat())
}

pub(in crate::storage::commit) fn page_key(key: &[u8], name: u64, number: u64) -> Bytes {
    block_key(key, !name, number)
}

/// Extracts the page number from a key. Returns `None` if it is not a page key of the collection `name`.
pub(in crate::storage::commit) fn page_number(page: &[u8], name: u64) -> Option<u64> {
    let (rest, low) = page.split_last_chunk()?;
    let high = u32::try_from(u64::from_be_bytes(*rest.last_chunk()?).wrapping_sub(!name)).ok()?;
    Some(u64::from(high) << 32 | u64::from(u32::from_be_bytes(*low)))
}

pub(in crate::storage::commit) fn note_key(key: &[u8], layout: &Layout) -> Bytes {
    block_key(key, layout.name, u64::MAX)
}

/// Identifies the root that a note belongs to. This matters because the previous root still needs the keys that the
/// note lists.
fn note_header(layout: &Layout) -> Vec<u8> {
    [layout.first_block.to_le_bytes(), layout.next_page.to_le_bytes()].concat()
}

/// Builds a root's note, which lists the `obsolete` keys.
pub(in crate::storage::commit) fn note(key: &[u8], layout: &Layout, obsolete: &[Bytes]) -> KeyValue {
    let mut note = note_header(layout);
    obsolete.iter().for_each(|behind| note.extend_from_slice(&behind[key.len()..]));
    KeyValue::copied(note_key(key, layout), note)
}

/// The blocks and pages that are stored after a record but are not part of its collection.
pub(in crate::storage::commit) struct Strays {
    /// The keys to remove in the same commit as the record. The search for the pages of an interrupted write-back stops
    /// at the first missing number, so removing only some of them would hide the rest.
    pub keys: Vec<Bytes>,
    /// The key of the root's note, followed by the keys that it lists.
    pub obsolete: Vec<Bytes>,
    /// All stored pages have lower numbers than this.
    pub next_page: u64,
}

impl Strays {
    pub fn read(key: &[u8], layout: &Layout, get: Get<'_>) -> Result<Strays, StorageError> {
        let mut keys = Vec::new();
        let mut probe = |key_of: &dyn Fn(u64) -> Bytes, mut number: u64| {
            while get(&key_of(number))?.is_some() {
                keys.push(key_of(number));
                number += 1;
            }
            Ok::<u64, StorageError>(number)
        };
        let next_page = probe(&|number| page_key(key, layout.name, number), layout.next_page)?;
        let note = block_key(key, 0, 0);
        if layout.next_page == 0
            && let Some(name) = get(&note)?.and_then(|note| Some(u64::from_be_bytes(note[..].try_into().ok()?)))
        {
            if name != layout.name {
                probe(&|number| block_key(key, name, number), 0)?;
            }
            keys.push(note);
        }
        let mut obsolete = Vec::new();
        if layout.next_page > 0
            && let Some(note) = get(&note_key(key, layout))?
        {
            let named = note.strip_prefix(&note_header(layout)[..]).unwrap_or_default().chunks_exact(SUFFIX_BYTES);
            obsolete.push(note_key(key, layout));
            obsolete.extend(named.map(|suffix| Bytes::from([key, suffix].concat())));
        }
        Ok(Strays { keys, obsolete, next_page })
    }
}

/// Returns a key just past a record and all its blocks and pages. No other record's key has this record's as a prefix.
pub(in crate::storage::commit) fn key_after(key: &[u8]) -> Bytes {
    Bytes::from([key, &[u8::MAX; SUFFIX_BYTES + 1]].concat())
}

/// Returns the key of the record that owns a block or page, or `None` for any other key.
pub(in crate::storage::commit) fn record_of(key: &[u8]) -> Option<&[u8]> {
    let is_behind = StorageKey::bytes_behind(key) == Some(SUFFIX_BYTES);
    is_behind.then(|| &key[..key.len() - SUFFIX_BYTES])
}

/// Replaces each block or page key with the key of its record.
pub(in crate::storage::commit) fn records_of(mut keys: Vec<Bytes>) -> Vec<Bytes> {
    for key in &mut keys {
        if let Some(record) = record_of(key) {
            *key = key.slice(..record.len());
        }
    }
    keys
}
