//! What is written for the changes of a long collection: the block that they are added to, and a little of a compaction.
//!
//! # Contract
//! - Nothing that is written for one change is longer than the change itself and [`PIECE_BYTES`], some times: no change waits for the whole.
//! - Whoever commits what one change has written also commits all of the same chain that is not yet, and the record.

use super::delta_chain::{Chain, Strays, block_key, note_key};
use super::delta_compaction::{Compaction, PIECE_BYTES, Tail};
use crate::env::spawn_blocking;
use crate::object::delta::{self, Delta};
use crate::object::indexed::Indexed;
use crate::object::record::LONG_BYTES;
use crate::storage::key_value::KeyValue;
use bytes::Bytes;

/// A block has about so many bytes when the next one is begun.
const BLOCK_BYTES: usize = LONG_BYTES / 2;

/// So many bytes, and twice those of the collection, may be stored for it before it is written anew.
const WASTED_BYTES_MIN: usize = 4 * LONG_BYTES;

/// A collection that has no more bytes is written anew at once.
const AT_ONCE_BYTES: usize = PIECE_BYTES;

/// So many blocks that do not count any more are removed with each change.
const REMOVED_AT_ONCE: u32 = 8;

/// To free so many members takes milliseconds.
const FREED_ASIDE_MEMBERS: usize = 1 << 16;

/// A collection that is changed by its index.
pub(super) struct Open {
    pub(super) indexed: Indexed,
    /// How many commits had failed when its record was read.
    pub(super) losses: u64,
    tail: Tail,
    /// How many blocks there are at most.
    present: u32,
    /// Blocks of another record.
    strays: Option<Strays>,
    compaction: Option<Compaction>,
}

/// What is to be written for a change.
#[derive(Default)]
pub(super) struct Written {
    /// Blocks and notes, or their removal.
    pub(super) behind: Vec<KeyValue>,
    /// The record that takes the place of the old one.
    pub(super) record: Option<KeyValue>,
    /// Of the blocks with these hashes all below a number must be committed as well.
    pub(super) below: Vec<(u64, u32)>,
    /// The same of removals from a number on.
    pub(super) above: Option<(u64, u32)>,
}

impl Open {
    pub(super) fn new(indexed: Indexed, losses: u64, record: &[u8], chain: &Chain, strays: Option<Strays>) -> Open {
        let before = chain.blocks.last().map_or(chain.hash, |block| delta::hash(block));
        let bytes = record.len() + chain.blocks.iter().map(Bytes::len).sum::<usize>();
        let tail = Tail::new((chain.hash, before), chain.blocks.len() as u32, bytes);
        Open { indexed, losses, tail, present: chain.present, strays, compaction: None }
    }

    /// About how much memory it takes, with the blocks that are being filled.
    pub(super) fn memory_bytes(&self) -> usize {
        let compacting = if self.compaction.is_some() { 2 * PIECE_BYTES } else { 0 };
        self.indexed.memory_bytes() + BLOCK_BYTES + compacting
    }

    /// Frees it; a long one not on the thread that serves everybody.
    pub(super) fn discard(self: Box<Open>) {
        if self.indexed.len() >= FREED_ASIDE_MEMBERS && tokio::runtime::Handle::try_current().is_ok() {
            drop(spawn_blocking(move || drop(self)));
        }
    }

    /// Whether the record is to be written anew now, and with it all that has changed.
    pub(super) fn is_due_at_once(&self) -> bool {
        self.is_wasteful() && self.indexed.bytes() <= AT_ONCE_BYTES
    }

    /// Whether there is more to write than changes.
    pub(super) fn has_upkeep(&self) -> bool {
        self.strays.is_some() || self.compaction.is_some() || self.is_wasteful()
    }

    fn is_wasteful(&self) -> bool {
        self.tail.bytes() > WASTED_BYTES_MIN + 2 * self.indexed.bytes()
    }

    /// The keys of all that lies behind the record.
    pub(super) fn keys(&self, key: &[u8]) -> Vec<Bytes> {
        let own = (0..self.present).map(|number| block_key(key, self.tail.hash, number));
        let new = self.compaction.as_ref().map(|new| Strays { hash: new.tail.hash, count: new.tail.number });
        own.chain(self.strays.or(new).into_iter().flat_map(|strays| strays.keys(key))).collect()
    }

    /// Where changes are added: the hash and the number of the block.
    pub(super) fn place(&self) -> (u64, u32) {
        (self.tail.hash, self.tail.number)
    }

    /// Adds changes, which the index has made already. `is_settled`: whether the record and the note are committed. Until they are, neither is changed: a
    /// batch that was made before would commit that alone.
    pub(super) fn write(&mut self, key: &[u8], deltas: &[Delta], is_settled: bool) -> Written {
        let mut written = Written::default();
        // The full one was written with each change.
        let _ = self.tail.turn(BLOCK_BYTES);
        let changed = self.tail.push(deltas);
        self.present = self.present.max(self.tail.number + 1);
        if is_settled {
            self.remove_strays(key, &mut written);
        }
        self.compact(key, deltas, changed, is_settled, &mut written);
        let (hash, number) = self.place();
        let name = block_key(key, hash, number);
        written.behind.push(KeyValue::new(self.tail.block.sealed_behind(&name).into(), name.len()));
        written.below.push((hash, number));
        written
    }

    fn remove_strays(&mut self, key: &[u8], written: &mut Written) {
        let Some(Strays { hash, count }) = self.strays else { return };
        let left = count.saturating_sub(REMOVED_AT_ONCE);
        written.behind.extend((left..count).map(|number| KeyValue::removed(block_key(key, hash, number))));
        written.above = Some((hash, count));
        if left == 0 {
            written.behind.push(KeyValue::removed(note_key(key)));
        }
        self.strays = (left > 0).then_some(Strays { hash, count: left });
    }

    fn compact(&mut self, key: &[u8], deltas: &[Delta], changed: usize, is_settled: bool, written: &mut Written) {
        let note = |hash: u64| KeyValue::copied(note_key(key), hash.to_be_bytes());
        let mut new = match self.compaction.take() {
            Some(mut new) => {
                new.change(deltas, changed);
                new
            }
            // The note must be free.
            None if is_settled && self.strays.is_none() && written.above.is_none() && self.is_wasteful() => {
                // What has changed just now is in it already.
                let Some(new) = Compaction::begin(key, &self.indexed) else { return };
                written.behind.push(note(new.tail.hash));
                self.compaction = Some(new);
                return;
            }
            None => return,
        };
        let full = new.copy(&self.indexed);
        if !full.is_empty() {
            written.below.push((new.tail.hash, new.tail.number));
        }
        let block = |(number, block)| KeyValue::copied(block_key(key, new.tail.hash, number), block);
        written.behind.extend(full.into_iter().map(block));
        if !new.is_complete() || !is_settled {
            self.compaction = Some(new);
            return;
        }
        let Compaction { record, tail, .. } = new;
        let old = std::mem::replace(&mut self.tail, tail);
        written.behind.push(note(old.hash));
        written.record = Some(record);
        self.strays = Some(Strays { hash: old.hash, count: self.present });
        self.present = self.tail.number + 1;
    }
}
