//! Incremental compaction of a delta chain: a long collection is written anew in pieces, a few with each change, so that no change waits for the whole.
//!
//! The new record holds the first members; the blocks behind it hold the others. Members are copied in the order of the index while the collection goes on
//! changing, and each change is added behind what has been copied (a fuzzy checkpoint). Nobody reads any of it before the record is there, which comes last.

use crate::object::delta::{self, Block, Delta};
use crate::object::indexed::Indexed;
use crate::object::record::{LONG_BYTES, is_long_collection};
use crate::storage::key_value::KeyValue;
use bytes::Bytes;

/// About so many bytes the new record has, and each of its blocks.
pub(super) const PIECE_BYTES: usize = 8 * LONG_BYTES;

/// For each byte of changes so many bytes are copied.
const COPIED_PER_CHANGED: usize = 3;

/// Less is not worth a copy of its own.
const COPIED_BYTES_MIN: usize = LONG_BYTES / 2;

/// The end of a chain, where changes are added.
pub(super) struct Tail {
    /// The record's hash.
    pub(super) hash: u64,
    /// The block that is being filled, and its number.
    pub(super) block: Block,
    pub(super) number: u32,
    /// The bytes of the record and all blocks before.
    full_bytes: usize,
}

impl Tail {
    /// Behind what has these hashes, the record and what is before the next block; they have so many bytes.
    pub(super) fn new((hash, before): (u64, u64), number: u32, full_bytes: usize) -> Tail {
        Tail { hash, block: Block::behind(before), number, full_bytes }
    }

    /// The bytes of the record and its blocks.
    pub(super) fn bytes(&self) -> usize {
        self.full_bytes + self.block.delta_bytes()
    }

    /// Adds changes; gives how many bytes they have.
    pub(super) fn push(&mut self, deltas: &[Delta]) -> usize {
        let before = self.block.delta_bytes();
        deltas.iter().for_each(|delta| self.block.push(delta));
        self.block.delta_bytes() - before
    }

    /// Begins the next block where this one has so many bytes. Gives the number and the bytes of the full one.
    pub(super) fn turn(&mut self, bytes: usize) -> Option<(u32, Vec<u8>)> {
        if self.block.delta_bytes() < bytes {
            return None;
        }
        let (number, full) = (self.number, self.block.sealed());
        self.full_bytes += full.len();
        self.block = Block::behind(delta::hash(&full));
        self.number += 1;
        Some((number, full))
    }
}

/// A compaction under way.
pub(super) struct Compaction {
    /// The new record.
    pub(super) record: KeyValue,
    /// What lies behind it.
    pub(super) tail: Tail,
    /// The name from which on members are to be copied; `None`: all are.
    next: Option<Bytes>,
    /// So many bytes are to be copied for what has changed.
    owed_bytes: usize,
}

impl Compaction {
    /// Begins with the first members. `None` if they do not make a long record.
    pub(super) fn begin(key: &[u8], indexed: &Indexed) -> Option<Compaction> {
        let (record, next) = indexed.head(PIECE_BYTES);
        let record = KeyValue::new(record.encode_behind(key), key.len());
        let value = record.value().filter(|value| is_long_collection(value))?;
        let hash = delta::hash(value);
        let tail = Tail::new((hash, hash), 0, value.len());
        Some(Compaction { record, tail, next, owed_bytes: 0 })
    }

    /// Whether the new record may take the place of the old one.
    pub(super) fn is_complete(&self) -> bool {
        self.next.is_none()
    }

    /// Adds changes of so many bytes.
    pub(super) fn change(&mut self, deltas: &[Delta], bytes: usize) {
        self.tail.push(deltas);
        self.owed_bytes += COPIED_PER_CHANGED * bytes;
    }

    /// Copies as many members as changes call for. Gives the blocks that are full, each with its number.
    pub(super) fn copy(&mut self, indexed: &Indexed) -> Vec<(u32, Vec<u8>)> {
        let mut full: Vec<_> = self.tail.turn(PIECE_BYTES).into_iter().collect();
        while self.owed_bytes >= COPIED_BYTES_MIN
            && let Some(from) = self.next.take()
        {
            let bytes = self.owed_bytes.min(PIECE_BYTES);
            let (piece, next) = indexed.piece(&from, bytes);
            self.next = next;
            self.owed_bytes -= bytes;
            self.tail.push(&[piece]);
            full.extend(self.tail.turn(PIECE_BYTES));
        }
        full
    }
}
