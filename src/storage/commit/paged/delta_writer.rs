//! Writes the changes to a large collection: appends them to a delta block, and advances a
//! [write-back](WriteBack) by a small step.
//!
//! # Contract
//! - One change writes at most a small multiple of its own size plus [`piece_bytes`], and up to
//!   [`HURRIED_BYTES_MAX`] more under memory pressure. No change waits for the whole collection to be written.
//! - While a collection is busy and memory is sufficient, the deltas between two write-backs grow to twice the size of
//!   the pages that they changed. This amortizes the cost of writing pages over many changes.
//! - A [member patch](crate::domain::object::member_patch) counts with the cost of its replay, not only with its size.

use super::delta_chain::{Chain, Strays, block_key, note, note_key};
use super::pages::PagesOf;
use crate::domain::object::delta::{self, Block, Delta};
use crate::domain::object::indexed::Indexed;
use crate::domain::object::indexed::root::{Layout, Shadow};
use crate::domain::object::paged_bytes_min;
use crate::domain::object::record::is_large_collection;
use crate::runtime::env::spawn_blocking;
use crate::storage::key_value::KeyValue;
use crate::util::btree::{Size, Unwritten};
use crate::util::simulated::is_simulated;
use bytes::Bytes;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// The approximate size of a full block.
fn block_bytes() -> usize {
    paged_bytes_min() / 2
}

/// Deltas of up to this size are not worth a write-back, however few pages they have changed.
fn logged_bytes_min() -> usize {
    4 * paged_bytes_min()
}

/// The total size of the pages that one step of a write-back writes. Deltas of this size are also quick to replay.
#[inline]
pub(in crate::storage::commit) fn piece_bytes() -> usize {
    8 * paged_bytes_min()
}

/// The bytes of pages to write for each byte of deltas.
const WRITTEN_PER_LOGGED: usize = 8;

/// Under memory pressure, a write-back frees memory this many times as fast as changes use it.
const FREED_PER_DIRTIED: usize = 8;

/// The maximum number of extra page bytes that one batch writes under memory pressure.
const HURRIED_BYTES_MAX: usize = 4 << 20;

/// The number of obsolete blocks and pages that are removed in one step.
fn removed_at_once() -> usize {
    if cfg!(test) || is_simulated() { 8 } else { 128 }
}

/// The maximum number of obsolete blocks and pages that are kept on disk because a transfer is still reading the
/// collection.
const SPARED_MAX: usize = 1 << 18;

/// A collection is quiet, and can be written back, if it had fewer changes than this since the last check.
const QUIET_CHANGES: u64 = 64;

/// An idle collection keeps patches of at most this cost. Replaying them takes a second or two.
const IDLE_PATCH_COST_MAX: usize = 32 << 20;

/// An index of this size takes milliseconds to free, so another thread frees it.
const FREED_ASIDE_BYTES: usize = 16 << 20;

/// Checks that all writes to a key are committed, and that no commit has failed since the index was built.
pub(in crate::storage::commit) type IsCommitted<'a> = &'a dyn Fn(&[u8]) -> bool;

/// A large collection whose index is in memory.
pub(in crate::storage::commit) struct Open {
    pub indexed: Indexed,
    pub pages: Arc<PagesOf>,
    /// The store's loss count when the record was read.
    pub losses: u64,
    /// Whether the collection waits to be written back in the background.
    pub is_queued: bool,
    /// The layout of the current record.
    pub layout: Layout,
    /// The block that is being filled, and its number.
    block: Block,
    number: u64,
    /// All stored blocks have lower numbers than this.
    end: u64,
    /// The size of the deltas that no write-back covers yet, including `patch_cost`.
    logged_bytes: usize,
    /// The [cost](delta::patch_cost) of their patches.
    patch_cost: usize,
    /// The index's dirty memory after the last change. `changes_seen` is its change count at the last check.
    dirty_bytes: usize,
    changes_seen: u64,
    /// Keys to remove when the record is replaced.
    strays: Vec<Bytes>,
    /// Keys to remove gradually, from the end. The first is the key of the note that lists the others. `removed` is the
    /// key that was removed most recently.
    obsolete: Vec<Bytes>,
    removed: Option<Bytes>,
    write_back: Option<WriteBack>,
}

/// The writes that result from a change or from one step of a write-back.
#[derive(Default)]
pub(in crate::storage::commit) struct Written {
    pub block: Option<KeyValue>,
    pub note: Option<KeyValue>,
    pub removed: Vec<Bytes>,
    /// Pages in ascending order, starting at `first_page`.
    pub pages: Vec<KeyValue>,
    pub first_page: u64,
    /// The root that replaces the record, and the keys to remove in the same commit.
    pub root: Option<(KeyValue, Vec<Bytes>)>,
}

impl Open {
    pub fn new(indexed: Indexed, pages: Arc<PagesOf>, losses: u64, chain: &Chain, strays: Strays) -> Open {
        let Chain { layout, blocks, end } = chain;
        let next = layout.first_block + blocks.len() as u64;
        let patch_cost = blocks.iter().map(delta::patch_cost).sum();
        let resume = |last: &Bytes| (last.len() < block_bytes()).then(|| Block::resume(last)).flatten();
        let (block, number) = match blocks.last().map(|last| (resume(last), last)) {
            Some((Some(block), _)) => (block, next - 1),
            Some((None, last)) => (Block::behind(delta::hash(last)), next),
            None => (Block::behind(layout.before), next),
        };
        Open {
            dirty_bytes: indexed.dirty().memory_bytes,
            changes_seen: indexed.changes(),
            indexed,
            pages,
            losses,
            is_queued: false,
            layout: *layout,
            block,
            number,
            end: *end,
            logged_bytes: chain.bytes() + patch_cost,
            patch_cost,
            strays: strays.keys,
            obsolete: strays.obsolete,
            removed: None,
            write_back: None,
        }
    }

    /// Returns the approximate memory use, including the open block.
    pub fn memory_bytes(&self) -> usize {
        self.indexed.memory_bytes() + block_bytes()
    }

    /// Returns the memory that can be [evicted](Open::evict).
    pub fn evictable_bytes(&self) -> usize {
        self.indexed
            .clean_bytes()
            .saturating_sub(self.write_back.as_ref().map_or(0, |write_back| write_back.memory_bytes))
    }

    /// Evicts about `bytes` of memory. Returns the amount freed.
    pub fn evict(&mut self, bytes: usize) -> usize {
        self.indexed.evict(bytes, self.write_back.as_ref().map_or(u64::MAX, WriteBack::written))
    }

    /// Whether the index is cheap to rebuild from the stored data.
    pub fn is_cheap_to_rebuild(&self) -> bool {
        self.write_back.is_none() && self.logged_bytes + self.indexed.dirty().bytes <= piece_bytes()
    }

    /// Whether the collection should be written back once it is quiet. A patch of a few bytes dirties a whole page, so
    /// patches accumulate first, unless memory is short.
    pub fn wants_write_back(&self, is_under_pressure: bool) -> bool {
        let may_wait = !is_under_pressure
            && self.write_back.is_none()
            && self.patch_cost > 0
            && self.logged_bytes < self.indexed.dirty().bytes.min(IDLE_PATCH_COST_MAX);
        !(may_wait || self.is_cheap_to_rebuild())
            || self.layout.next_page == 0
            || (self.indexed.has_shrunk() && self.logged_bytes > 0)
    }

    /// Whether a write-back is running, or may start because the collection has been quiet since the last call.
    pub fn may_write_back(&mut self, is_under_pressure: bool) -> bool {
        let changes = self.indexed.changes() - std::mem::replace(&mut self.changes_seen, self.indexed.changes());
        self.write_back.is_some() || (changes < QUIET_CHANGES && self.wants_write_back(is_under_pressure))
    }

    /// Whether blocks or pages of the previous root still have to be removed.
    pub fn has_obsolete(&self) -> bool {
        !self.obsolete.is_empty()
    }

    /// Whether there are obsolete keys, and no transfer needs them.
    pub fn may_remove_obsolete(&self) -> bool {
        self.has_obsolete() && (self.obsolete.len() > SPARED_MAX || !self.pages.is_in_transfer())
    }

    /// Takes a snapshot for a transfer. It does not keep the cached pages in memory.
    pub fn snapshot_for_transfer(&self) -> Indexed {
        let mut snapshot = self.indexed.snapshot();
        snapshot.keep_in(self.pages.pin_for_transfer());
        snapshot.evict(snapshot.clean_bytes(), self.write_back.as_ref().map_or(u64::MAX, WriteBack::written));
        snapshot
    }

    /// Returns the next obsolete keys to remove, once the root and the earlier removals are committed.
    pub fn take_obsolete(&mut self, key: &[u8], is_committed: IsCommitted<'_>) -> Vec<Bytes> {
        if !self.may_remove_obsolete()
            || !is_committed(key)
            || !self.removed.as_ref().is_none_or(|last| is_committed(last))
        {
            return Vec::new();
        }
        let removed = self.obsolete.split_off(self.obsolete.len().saturating_sub(removed_at_once()));
        self.removed = removed.first().cloned();
        removed
    }

    pub fn is_wasteful(&self) -> bool {
        self.logged_bytes > logged_bytes_min() + 2 * self.indexed.dirty().bytes
    }

    /// Returns the collection as a single record, if it is no longer large.
    pub fn short_record(&self, key: &[u8]) -> Option<KeyValue> {
        let record = self.indexed.has_shrunk().then(|| self.indexed.record())??;
        Some(KeyValue::new(record.encode_behind(key), key.len()))
            .filter(|keyed| !keyed.value().is_some_and(is_large_collection))
    }

    /// Frees the index. A large one is freed on a blocking thread, so that clients are not delayed.
    pub fn discard(self: Box<Open>) {
        if self.memory_bytes() >= FREED_ASIDE_BYTES && tokio::runtime::Handle::try_current().is_ok() {
            drop(spawn_blocking(move || drop(self)));
        }
    }

    /// Returns the keys of all blocks and pages, or `None` if a branch page could not be read.
    pub fn keys(&self, key: &[u8]) -> Option<Vec<Bytes>> {
        let mut pages = self.indexed.pages()?;
        pages.extend(self.write_back.iter().flat_map(|write_back| &write_back.freed));
        Some(self.keys_of(key, self.end, pages))
    }

    /// Returns the keys of the blocks below `end`, of `pages`, and of all stray and obsolete entries.
    fn keys_of(&self, key: &[u8], end: u64, pages: Vec<u64>) -> Vec<Bytes> {
        let blocks = (self.layout.first_block..end).map(|number| block_key(key, self.layout.name, number));
        let pages = pages.into_iter().map(|number| self.pages.key(number));
        blocks.chain(pages).chain(self.strays.iter().chain(&self.obsolete).cloned()).collect()
    }

    /// Returns the keys of the non-empty blocks, newest first.
    pub fn blocks(&self, key: &[u8]) -> impl Iterator<Item = Bytes> {
        let end = self.number + u64::from(self.block.delta_bytes() > 0);
        (self.layout.first_block..end).rev().map(move |number| block_key(key, self.layout.name, number))
    }

    /// Logs deltas that are already applied to the index. `is_under_pressure` means that dirty pages use too much
    /// memory.
    pub fn write(
        &mut self,
        key: &[u8],
        deltas: &[Delta],
        is_under_pressure: bool,
        is_committed: IsCommitted<'_>,
    ) -> Written {
        let before = self.block.delta_bytes();
        let patch_cost: usize = deltas.iter().map(|delta| self.block.push(delta)).sum();
        let logged = self.block.delta_bytes() - before + patch_cost;
        self.patch_cost += patch_cost;
        self.logged_bytes += logged;
        self.end = self.end.max(self.number + 1);
        let name = block_key(key, self.layout.name, self.number);
        let sealed = self.block.sealed_behind(&name);
        // A full block may hold a large member, so it must not stay in memory until the next change.
        if self.block.delta_bytes() >= block_bytes() {
            self.turn(&sealed[name.len()..]);
        }
        let block = Some(KeyValue::new(sealed.into(), name.len()));

        let removed = self.take_obsolete(key, is_committed);
        let mut bytes = WRITTEN_PER_LOGGED * logged;
        if is_under_pressure {
            self.indexed.save_memory();
            let dirty = self.indexed.dirty();
            let all = self.write_back.as_ref().map_or(dirty, |write_back| write_back.size);
            let to_free = FREED_PER_DIRTIED * dirty.memory_bytes.saturating_sub(self.dirty_bytes);
            bytes +=
                piece_bytes() + (to_free.saturating_mul(all.bytes) / all.memory_bytes.max(1)).min(HURRIED_BYTES_MAX);
        }
        let written = match self.write_back {
            Some(_) => self.write_back(key, bytes, is_committed),
            None if self.is_wasteful() || (is_under_pressure && !self.is_cheap_to_rebuild()) => {
                self.write_back(key, bytes.max(piece_bytes()), is_committed)
            }
            None => Written::default(),
        };
        self.dirty_bytes = self.indexed.dirty().memory_bytes;
        // A new root may write a new note under the same key, which must not be removed.
        let removed = removed.into_iter().filter(|gone| written.note.as_ref().is_none_or(|note| note.key() != gone));
        Written { block, removed: removed.collect(), ..written }
    }

    /// Starts the next block. The previous one needs no write, because every change already wrote it.
    fn turn(&mut self, sealed: &[u8]) {
        self.block.advance(sealed);
        self.number += 1;
    }

    /// Starts or continues a write-back with up to `bytes` of pages, or finishes it with the new root.
    pub fn write_back(&mut self, key: &[u8], bytes: usize, is_committed: IsCommitted<'_>) -> Written {
        // Committing a record also removes its obsolete keys. Wait until the current record is committed, because an
        // older batch that touched it could otherwise commit the next root too early.
        if !is_committed(key) {
            return Written::default();
        }
        let mut write_back = self.write_back.take().unwrap_or_else(|| self.begin_write_back(key));
        // Pages are committed in order, so checking the last one is enough.
        let last_page = || self.pages.key(write_back.layout.next_page.saturating_sub(1));
        if !write_back.pages.is_empty() || !is_committed(&last_page()) {
            let first_page = write_back.written();
            let pages = write_back.write(bytes, &self.pages);
            self.indexed.note_written(write_back.written());
            self.write_back = Some(write_back);
            return Written { pages, first_page, ..Written::default() };
        }
        let WriteBack { root, layout, freed, .. } = write_back;
        let mut gone = self.keys_of(key, layout.first_block, freed);
        (self.layout, self.strays, self.obsolete) = (layout, Vec::new(), Vec::new());
        if gone.len() <= removed_at_once() && !self.pages.is_in_transfer() {
            return Written { root: Some((root, gone)), ..Written::default() };
        }
        // Removing all these keys in one commit would delay other writes.
        let name = note_key(key, &layout);
        gone.retain(|behind| *behind != name);
        let note = Some(note(key, &layout, &gone));
        self.obsolete = [name].into_iter().chain(gone).collect();
        Written { root: Some((root, Vec::new())), note, ..Written::default() }
    }

    fn begin_write_back(&mut self, key: &[u8]) -> WriteBack {
        if self.block.delta_bytes() > 0 {
            self.turn(&self.block.sealed());
        }
        let next_page = self.pages.next.load(Relaxed);
        let mut layout = Layout { first_block: self.number, before: self.block.before(), next_page, ..self.layout };
        let size = self.indexed.dirty();
        let Shadow { pages, root, freed } = self.indexed.write_back(&mut layout);
        self.pages.next.store(layout.next_page, Relaxed);
        (self.logged_bytes, self.patch_cost, self.dirty_bytes) = (0, 0, 0);
        let (root, memory_bytes) = (KeyValue::copied(key, root), pages.iter().map(|page| page.size.memory_bytes).sum());
        WriteBack { root, layout, freed, size, pages: pages.into(), memory_bytes, owed_bytes: 0 }
    }
}

/// A write-back by shadow paging: it writes the changed parts of a large collection to new pages, a few at a time. A new
/// root record then replaces the old root and the deltas from before the write-back started.
///
/// The pages are a snapshot from the start of the write-back, so the collection can keep changing. They are unreachable
/// until the new root is written, which happens only after all of them are committed.
struct WriteBack {
    root: KeyValue,
    layout: Layout,
    /// The pages to remove along with the old record.
    freed: Vec<u64>,
    /// The size of all the changes that it covers.
    size: Size,
    pages: VecDeque<Unwritten>,
    /// The memory that the unwritten pages hold.
    memory_bytes: usize,
    /// The bytes of pages that may still be written. Each call of [`WriteBack::write`] adds to this allowance.
    owed_bytes: usize,
}

impl WriteBack {
    /// Returns the number of the first page that has not been written yet.
    fn written(&self) -> u64 {
        self.layout.next_page - self.pages.len() as u64
    }

    /// Adds `bytes` to the write allowance, and returns the next pages that fit into it.
    fn write(&mut self, bytes: usize, pages: &PagesOf) -> Vec<KeyValue> {
        self.owed_bytes += bytes;
        let mut written = Vec::new();
        while self.pages.front().is_some_and(|page| page.size.bytes <= self.owed_bytes)
            && let Some(page) = self.pages.pop_front()
        {
            self.owed_bytes -= page.size.bytes;
            self.memory_bytes -= page.size.memory_bytes;
            let key = pages.key(page.number);
            written.push(KeyValue::new(Bytes::from(page.sealed_behind(&key)), key.len()));
        }
        written
    }
}
