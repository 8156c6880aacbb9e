//! An order-statistic map: a counted, copy-on-write B+ tree whose nodes can be stored in pages and loaded on demand.
//!
//! Entries are sorted by a number and then by name. The map can also find an entry by its rank, and the rank of a key.
//! Cloning is cheap, because the two maps share each node until one of them changes it.
//!
//! # Contract
//! - A page is written only once. A changed node [gets a new page](RankedMap::write_back), and so do its ancestors
//!   (shadow paging).
//! - If a page cannot be read, the map [has failed](RankedMap::has_failed). All results and changes from then on are
//!   incomplete, and the caller must discard the map.
//!
//! # Invariants
//! - Only the root can be empty, and all leaves are at the same depth.
//! - Each branch stores the number of entries under each child.
//! - If a node has no page, or has a [patch], its ancestors have no page.
//! - Leaves that share a page all have patches, so the next write-back replaces the page for all of them.

mod entry;
mod bulk_load;
mod cache;
mod encoded_leaf;
mod format;
mod leaf;
mod node;
mod page;
mod pager;
mod patch;
mod search;
mod update;

pub use bulk_load::BulkLoader;
pub use entry::{Entry, Key, Transform};
pub use page::{Unwritten, entries_in};
pub use pager::{Pages, Size};

use crate::util::codec::{Damaged, Reader, put_u64};
use leaf::{Bounds, Leaf};
use node::{Child, Node};
use pager::{Pager, Promised};
use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;

/// A sorted map that also supports lookup by rank.
#[derive(Clone, Debug)]
pub struct RankedMap<T> {
    root: Child<T>,
    pager: Pager,
    /// The rank at which eviction resumes.
    hand: usize,
}

impl<T: Entry> Default for RankedMap<T> {
    fn default() -> RankedMap<T> {
        RankedMap { root: Child::empty(), pager: Pager::default(), hand: 0 }
    }
}

impl<T: Entry> RankedMap<T> {
    pub fn len(&self) -> usize {
        self.root.length
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Iterates over the numbers and entries in `ranks`, clamped to the map's length. Their pages stay in memory.
    pub fn range(&self, ranks: Range<usize>) -> impl Iterator<Item = (u64, &T)> {
        let mut leaf = None;
        (ranks.start..ranks.end.min(self.len())).map_while(move |rank| {
            let (own, first) = match leaf {
                Some((own, first)) if rank - first < Leaf::len(own) => (own, first),
                _ => *leaf.insert(self.root.leaf_at(rank, &self.pager)?),
            };
            Some(own.at(rank - first))
        })
    }

    /// Visits the entries in `ranks` without caching their pages. Returns `None` if a page could not be read.
    pub fn visit(&self, ranks: Range<usize>, mut see: impl FnMut(u64, &T)) -> Option<()> {
        self.root.visit(ranks, &self.pager, &mut see)
    }

    /// [Visits](RankedMap::visit) the entries from rank `from` on, until `see` returns false.
    pub fn visit_while(&self, from: usize, mut see: impl FnMut(u64, &T) -> bool) -> Option<()> {
        // The step size doubles, so the number of entries read in vain stays proportional to the number used.
        let (mut rank, mut continues) = (from, true);
        while continues && rank < self.len() {
            let end = rank + (rank - from).max(2);
            self.visit(rank..end, |number, entry| continues = continues && see(number, entry))?;
            rank = end;
        }
        Some(())
    }

    /// [Visits](RankedMap::visit) all entries in key order.
    pub fn for_each(&self, mut see: impl FnMut(&T)) -> Option<()> {
        self.visit(0..self.len(), |_, entry| see(entry))
    }

    /// [Visits](RankedMap::visit) and then transforms every entry. Evicted leaves stay evicted.
    pub fn transform(&mut self, transform: Arc<dyn Transform<T>>, mut visit: impl FnMut(&T)) -> Option<()> {
        self.root.transform(&transform, &mut self.pager, &mut visit)
    }

    /// Iterates over the entries at or after `key`, which need not exist.
    pub fn from(&self, key: Key<'_>) -> impl Iterator<Item = (u64, &T)> {
        self.range(self.rank(key)..self.len())
    }

    #[inline]
    pub fn get(&self, key: Key<'_>) -> Option<Cow<'_, T>> {
        self.root.get(key, Bounds::ROOT, false, &self.pager)
    }

    /// Returns the number of keys less than `key`, which need not exist.
    pub fn rank(&self, key: Key<'_>) -> usize {
        self.root.rank(key, Bounds::ROOT, &self.pager)
    }

    /// Inserts an entry and returns the one that it replaces.
    pub fn insert(&mut self, number: u64, entry: T) -> Option<T> {
        self.put(number, entry, false)
    }

    /// Inserts an entry whose key must not be in the map. This usually reads no leaf.
    pub fn insert_new(&mut self, number: u64, entry: T) {
        self.put(number, entry, true);
    }

    fn put(&mut self, number: u64, entry: T, is_new: bool) -> Option<T> {
        let (replaced, split) = self.root.insert(number, entry, is_new, Bounds::ROOT, &mut self.pager)?;
        if let Some(upper) = split {
            self.root.grow(upper, &mut self.pager);
        }
        replaced
    }

    /// Removes and returns a key's entry if it satisfies `is_meant`.
    pub fn remove_if(&mut self, key: Key<'_>, is_meant: impl FnOnce(&T) -> bool) -> Option<T> {
        let decoded = match self.get(key).filter(|entry| is_meant(entry))? {
            Cow::Owned(entry) => Some(entry),
            Cow::Borrowed(_) => None,
        };
        self.remove_existing(key).or(decoded)
    }

    /// Removes a key that must be in the map. This usually reads no leaf, and returns the entry only if it was in memory.
    pub fn remove_existing(&mut self, key: Key<'_>) -> Option<T> {
        let removed = self.root.remove(key, Bounds::ROOT, &mut self.pager);
        self.root.shrink(&mut self.pager);
        removed.flatten()
    }

    /// Sets the store from which the map reads its pages.
    pub fn keep_in(&mut self, pages: Arc<dyn Pages>) {
        self.pager.pages = Some(pages);
    }

    /// Recounts the memory of the loaded nodes. This is needed because a clone loads pages into the branches that it
    /// shares with this map, without updating this map's count.
    pub fn recount_memory(&mut self) {
        self.pager.dropped(usize::MAX, usize::MAX);
        let mut children = vec![&self.root];
        while let Some(child) = children.pop() {
            self.pager
                .loaded(child.encoded.get().map_or(0, |leaf| leaf.memory_bytes()), usize::from(child.filter.is_some()));
            self.pager.loaded(child.patch.as_ref().map_or(0, |patch| patch.size().memory_bytes), 0);
            match child.node.get().map(|node| &**node) {
                Some(Node::Branch(branch)) => {
                    self.pager.loaded(0, branch.children.len());
                    children.extend(&branch.children);
                }
                Some(leaf) => self.pager.loaded(leaf.size().memory_bytes, 0),
                None => {}
            }
        }
    }

    /// Returns a clone that reads from `pages`, which are usually pinned.
    pub fn snapshot(&self, pages: Option<Arc<dyn Pages>>) -> RankedMap<T> {
        RankedMap { root: self.root.clone(), pager: self.pager.for_snapshot(pages), hand: 0 }
    }

    /// Whether a page could not be read.
    pub fn has_failed(&self) -> bool {
        self.pager.has_failed()
    }

    /// Returns the approximate memory use.
    pub fn memory_bytes(&self) -> usize {
        self.pager.memory_bytes()
    }

    /// Returns the size of the nodes that have no page yet.
    pub fn dirty(&self) -> Size {
        self.pager.dirty
    }

    /// Returns the memory used by leaves that have a page.
    pub fn clean_bytes(&self) -> usize {
        self.pager.clean_bytes()
    }

    /// Assigns page numbers, starting at `next`, to the dirty nodes, and appends a root reference for
    /// [`RankedMap::read`] to `out`. Returns the pages that become obsolete once the new ones are
    /// [written](RankedMap::note_written), which must happen before the next write-back.
    pub fn write_back(&mut self, next: &mut u64, unwritten: &mut Vec<Unwritten>, out: &mut Vec<u8>) -> Vec<u64> {
        let mut promised = Promised::default();
        self.root.promise_pages(next, unwritten, &mut promised, &mut self.pager);
        (self.pager.promised, self.pager.written) = (Some(Arc::new(promised)), 0);
        if !self.is_empty() {
            self.root.assign_pages(next, unwritten);
        }
        put_u64(out, self.len() as u64);
        put_u64(out, self.root.page.unwrap_or_default());
        self.pager.dirty = Size::default();
        self.pager.freed.sort_unstable();
        self.pager.freed.dedup();
        std::mem::take(&mut self.pager.freed)
    }

    /// Notes that the pages below `written` can be read from the store. Call it before deleting the obsolete pages.
    pub fn note_written(&mut self, written: u64) {
        self.pager.written = written;
        self.pager.promised.take_if(|promised| promised.pages.range(written..).next().is_none());
    }

    /// From now on, keeps changed leaves evictable where possible. This makes changes slightly slower.
    pub fn save_memory(&mut self) {
        self.pager.is_short_of_memory = true;
    }

    /// Opens a map that was [written back](RankedMap::write_back), without reading any page.
    pub fn read(reader: &mut Reader<'_>, pages: Arc<dyn Pages>) -> Result<RankedMap<T>, Damaged> {
        let (mut map, length, page) = (RankedMap::default(), reader.u64()? as usize, reader.u64()?);
        if length > 0 {
            map.root = Child::stored(Default::default(), length, page);
        }
        map.keep_in(pages);
        Ok(map)
    }

    /// Adds all the map's page numbers, including those waiting to be freed. Reads no leaf unless it is the root.
    pub fn list_pages(&self, pages: &mut Vec<u64>) -> Option<()> {
        pages.extend(&self.pager.freed);
        self.root.list_pages(&self.pager, pages)?;
        pages.sort_unstable();
        pages.dedup();
        Some(())
    }
}

impl<T: Entry> FromIterator<(u64, T)> for RankedMap<T> {
    fn from_iter<I: IntoIterator<Item = (u64, T)>>(entries: I) -> RankedMap<T> {
        let mut map = RankedMap::default();
        entries.into_iter().for_each(|(number, entry)| drop(map.insert(number, entry)));
        map
    }
}

#[cfg(test)]
pub(crate) mod tests;
