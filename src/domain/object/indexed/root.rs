//! The root record of a paged collection. It holds the whole index except for the members, and the locations of the
//! members' pages and of later deltas.
//!
//! # Contract
//! An index that is [read](Indexed::read) from a root record and has [replayed](Indexed::redo) the following deltas is
//! equivalent to the index that wrote them.
//!
//! ```text
//! 0       format version: 4
//! 1..41   the layout, five u64 in the order of `Layout`
//! u64     the epoch of this node's actor for the key; 0: it has none
//! u8      kind
//!         a `Summary`, whose digest is only the sum of the siblings' digests
//! u64 ×3  a lower bound on the siblings' timestamps; a lower and an upper bound on the members' own expiries
//! u64 ×4  the number of members and the root page of their tree; then the same two for the scores
//! piece   an object: context, lifetime, tombstones, and the older siblings of names that have several
//! end     CRC32 of all preceding bytes (`codec::seal`)
//! ```

use super::Indexed;
use super::entry::IndexEntry;
use crate::domain::causality::{Context, Hlc, NodeTag};
use crate::domain::collection::Kind;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::object::delta::{self, Delta, PatchedDelta, Removed};
use crate::domain::object::digest::Digest;
use crate::domain::object::encode::Siblings;
use crate::domain::object::lifetime::ExpiryBounds;
use crate::domain::object::record::{ROOT, is_large_collection, is_root, object_bytes};
use crate::domain::object::summary::Summary;
use crate::domain::object::value::Held;
use crate::domain::object::{Object, Sibling};
use crate::util::btree::{Entry, Pages, RankedMap, Size, Unwritten, entries_in};
use crate::util::codec::{self, Damaged, Reader, put_u8, put_u64};
use bytes::Bytes;
use std::sync::Arc;

/// A member of this size has a page to itself.
const LARGE_MEMBER_BYTES: usize = 8 << 10;

/// Locates the pages and delta blocks that follow a large collection's record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layout {
    /// The identifier in the keys of the blocks and pages. It is the hash of the last record that contained all
    /// members.
    pub name: u64,
    /// The number of the first block of deltas.
    pub first_block: u64,
    /// The predecessor hash that the first block must contain.
    pub before: u64,
    /// The next unused page number.
    pub next_page: u64,
    /// About how many bytes the collection has.
    pub bytes: usize,
}

impl Layout {
    /// Reads the layout from a large collection's record.
    pub fn of(record: &[u8]) -> Result<Layout, Damaged> {
        if is_root(record) {
            return Layout::read(&mut Reader::new(codec::unseal(record)?));
        }
        let hash = delta::hash(record);
        Ok(Layout { name: hash, first_block: 0, before: hash, next_page: 0, bytes: record.len() })
    }

    fn read(reader: &mut Reader<'_>) -> Result<Layout, Damaged> {
        reader.u8()?;
        let (name, first_block, before) = (reader.u64()?, reader.u64()?, reader.u64()?);
        Ok(Layout { name, first_block, before, next_page: reader.u64()?, bytes: reader.u64()? as usize })
    }
}

/// The writes of a checkpoint, which makes all earlier deltas unnecessary.
pub struct Shadow {
    /// The new pages, in ascending order of page number.
    pub pages: Vec<Unwritten>,
    /// The new root record, which must be written after all the pages.
    pub root: Vec<u8>,
    /// The pages to delete when the previous root record is replaced.
    pub freed: Vec<u64>,
}

impl Indexed {
    /// Sets the store that holds, or will hold, the index's pages.
    pub fn keep_in(&mut self, pages: Arc<dyn Pages>) {
        self.members.keep_in(pages.clone());
        self.scores.keep_in(pages.clone());
        self.pages = Some(pages);
    }

    /// Takes a snapshot that stays valid until it is dropped. This is cheap, because unchanged members are shared.
    pub fn snapshot(&self) -> Indexed {
        let pages = self.pages.as_ref().map(|pages| pages.pin());
        Indexed {
            context: self.context.clone(),
            seen: self.seen.clone(),
            members: self.members.snapshot(pages.clone()),
            rivals: self.rivals.clone(),
            scores: self.scores.snapshot(pages.clone()),
            pages,
            tombstones: self.tombstones.clone(),
            counter_tombstones: self.counter_tombstones.clone(),
            ..*self
        }
    }

    /// Accounts for the pages that a [snapshot](Indexed::snapshot) has loaded.
    pub fn recount_memory(&mut self) {
        self.members.recount_memory();
        self.scores.recount_memory();
    }

    /// About how much memory the index takes.
    pub fn memory_bytes(&self) -> usize {
        let in_root = self.rivals.memory_bytes() + self.counter_tombstones.memory_bytes();
        size_of::<Indexed>() + in_root + self.members.memory_bytes() + self.scores.memory_bytes()
    }

    /// The size of the data that has not been written to pages yet.
    pub fn dirty(&self) -> Size {
        let mut size = self.members.dirty();
        size += self.scores.dirty();
        size
    }

    /// The memory used by members that are already stored in pages.
    pub fn clean_bytes(&self) -> usize {
        self.members.clean_bytes() + self.scores.clean_bytes()
    }

    /// Frees about `bytes` of memory by evicting pages numbered below `written`. Returns the number of bytes freed.
    pub fn evict(&mut self, bytes: usize, written: u64) -> usize {
        let share = self.scores.clean_bytes() as f64 / self.clean_bytes().max(1) as f64;
        let freed = self.scores.evict((bytes as f64 * share) as usize, written);
        freed + self.members.evict(bytes.saturating_sub(freed), written)
    }

    /// Notes that the pages below `written` can be read from the store. Call it before deleting the freed pages.
    pub fn note_written(&mut self, written: u64) {
        self.members.note_written(written);
        self.scores.note_written(written);
    }

    /// From now on, keeps changed pages evictable where possible.
    pub fn save_memory(&mut self) {
        self.members.save_memory();
        self.scores.save_memory();
    }

    /// Every page that the index uses or has not yet freed, or `None` if it [has failed](Indexed::has_failed).
    pub fn pages(&self) -> Option<Vec<u64>> {
        let mut pages = Vec::new();
        self.members.list_pages(&mut pages)?;
        self.scores.list_pages(&mut pages)?;
        Some(pages)
    }

    /// Assigns pages to everything that has changed. `layout` supplies the next page number and the location of later
    /// deltas, and is updated to match the new root.
    pub fn write_back(&mut self, layout: &mut Layout) -> Shadow {
        if is_broken(Mutation::CutForgetsContext) {
            self.context = Context::new();
            self.record().iter().flat_map(|record| &record.object.siblings).for_each(|own| self.context.add(own.dot));
            self.seen = self.context.clone();
        }
        let (mut pages, mut trees) = (Vec::new(), Vec::new());
        let mut freed = self.members.write_back(&mut layout.next_page, &mut pages, &mut trees);
        freed.extend(self.scores.write_back(&mut layout.next_page, &mut pages, &mut trees));
        layout.bytes = self.bytes;
        let Layout { name, first_block, before, next_page, bytes } = *layout;
        let mut root = vec![ROOT];
        let words = [name, first_block, before, next_page, bytes as u64, self.actor_epoch.unwrap_or_default().0];
        words.into_iter().for_each(|word| put_u64(&mut root, word));
        put_u8(&mut root, self.kind as u8);
        Summary { digest: Digest(self.digests), seen: self.seen.clone(), newest: self.newest }.encode(&mut root);
        let ExpiryBounds { earliest, latest } = self.expiry_bounds;
        [self.lowest.0, earliest, latest].into_iter().for_each(|word| put_u64(&mut root, word));
        root.extend_from_slice(&trees);
        self.object_with(self.rivals.iter().cloned().collect()).encode_piece(&mut root);
        Shadow { pages, root: codec::seal(root), freed }
    }

    /// Opens an index from its root record, without reading any page.
    pub fn read(root: &[u8], pages: Arc<dyn Pages>) -> Result<Indexed, Damaged> {
        let mut reader = Reader::new(codec::unseal(root)?);
        let (layout, actor_epoch) = (Layout::read(&mut reader)?, Hlc(reader.u64()?));
        let kind = Kind::of(reader.u8()?).ok_or(Damaged::Malformed("kind of a collection"))?;
        let Summary { digest, seen, newest } = Summary::read(&mut reader)?;
        let lowest = Hlc(reader.u64()?);
        let expiry_bounds = ExpiryBounds { earliest: reader.u64()?, latest: reader.u64()? };
        let members = RankedMap::read(&mut reader, pages.clone())?;
        let scores = RankedMap::read(&mut reader, pages.clone())?;
        let Object { context, siblings, lifetime } = Object::<Held>::decode(&reader.shared()?)?;
        reader.finish()?;
        let (rivals, tombstones): (Vec<_>, Vec<_>) = siblings.into_iter().partition(|sibling| sibling.name.is_some());
        let (counters, tombstones): (Vec<_>, Vec<_>) = tombstones.into_iter().partition(Sibling::is_counter_tombstone);
        Ok(Indexed {
            actor_epoch: (actor_epoch != Hlc::default()).then_some(actor_epoch),
            kind,
            context,
            seen,
            lifetime,
            newest,
            expiry_bounds,
            lowest,
            members,
            rivals: rivals.into_iter().collect(),
            scores,
            pages: Some(pages),
            tombstones,
            oldest_removal: counters.iter().filter_map(Sibling::removed_at).min(),
            counter_tombstones: counters.into_iter().collect(),
            digests: digest.0,
            bytes: layout.bytes,
            changes: 0,
        })
    }

    /// Replays a stored delta. Returns `None` if the collection can no longer be indexed.
    pub fn redo(&mut self, delta: PatchedDelta) -> Option<()> {
        let delta = delta.resolve(&|name| self.base(name))?;
        if let Some(rewrite) = delta.expiry_rewrite() {
            self.rewrite(rewrite)?;
        }
        let Delta { actor_epoch, mut removed, written } = delta;
        let Object { context, siblings, lifetime } = written;
        self.actor_epoch = (actor_epoch != Hlc::default()).then_some(actor_epoch);
        self.lifetime = lifetime;
        // An old log can have the members that get a new register before the delta that sets it on the key.
        let registers = siblings.iter().filter(|sibling| sibling.name.is_some()).map(|member| member.expiry);
        self.newest = registers.fold(self.newest.max(lifetime), Ord::max);
        // A written sibling replaces any existing sibling with the same dot.
        removed.extend(siblings.iter().filter(|sibling| self.context.covers(&sibling.dot)).map(Removed::of));
        self.see(&context, &siblings);
        self.exchange(removed, &siblings).map(drop)
    }
}

/// The writer and timestamp of each sibling in a root record, page or delta block.
pub fn writes_in(stored: &Bytes) -> Vec<(NodeTag, Hlc)> {
    let write = |sibling: &Sibling<Held>| (sibling.writer, sibling.dot.hlc);
    if delta::is_block(stored) {
        let deltas = delta::read_block(stored).unwrap_or_default();
        return deltas.iter().flat_map(PatchedDelta::siblings).map(write).collect();
    }
    if is_root(stored) {
        let Ok(indexed) = Indexed::read(stored, Arc::new(NoPages)) else { return Vec::new() };
        return indexed.rivals.iter().chain(indexed.all_tombstones()).map(write).collect();
    }
    entries_in::<IndexEntry>(stored).iter().map(|entry| (entry.writer, entry.dot.hlc)).collect()
}

/// Whether a very large stored entry may owe its size to a few members. That is true of any page or delta block.
pub fn has_large_members(stored: &Bytes) -> bool {
    let has_few =
        || Siblings::of(&object_bytes(stored)).is_ok_and(|(_, all)| all.count() <= stored.len() / LARGE_MEMBER_BYTES);
    delta::is_block(stored)
        || stored.first() == Some(&IndexEntry::FORMAT)
        || (is_large_collection(stored) && !is_root(stored) && has_few())
}

/// An empty page store, for reading a root record on its own.
#[derive(Debug)]
struct NoPages;

impl Pages for NoPages {
    fn read(&self, _: u64) -> Option<Bytes> {
        None
    }

    fn note_damage(&self) {}

    fn pin(&self) -> Arc<dyn Pages> {
        Arc::new(NoPages)
    }
}
