//! The cache of nodes: loads them from their pages, accounts for the memory of each form in which they are cached, and
//! evicts them.
//!
//! Eviction uses the CLOCK (second chance) algorithm: a hand sweeps over the leaves in memory and evicts those that have
//! not been used since its last pass.

use super::RankedMap;
use super::entry::Entry;
use super::format::rebuild;
use super::node::{Child, Node};
use super::pager::Pager;
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

impl<T: Entry> Child<T> {
    /// Returns the node, loading and caching it if necessary.
    #[inline]
    pub(super) fn node(&self, pager: &Pager) -> Option<&Node<T>> {
        self.is_used.store(true, Relaxed);
        self.node.get().or_else(|| self.load(pager)).map(Arc::as_ref)
    }

    #[cold]
    fn load(&self, pager: &Pager) -> Option<&Arc<Node<T>>> {
        let node = self.peek(pager)?;
        pager.loaded(node.size().memory_bytes, if node.height() > 0 { node.width() } else { 0 });
        Some(self.node.get_or_init(|| node))
    }

    /// Returns the node without caching it.
    pub(super) fn peek(&self, pager: &Pager) -> Option<Arc<Node<T>>> {
        let build = |page: Option<&Bytes>| rebuild(page, self.patch.as_deref(), self.length).map(Arc::new);
        match (self.node.get(), self.page) {
            (Some(node), _) => Some(node.clone()),
            (None, None) => build(None),
            (None, page) => {
                let cached = self.encoded.get().and_then(|leaf| build(Some(&leaf.page)));
                cached.or_else(|| pager.read(page, |page| build(Some(page))))
            }
        }
    }

    /// Whether the node can be rebuilt from a page, a patch or both.
    #[inline]
    pub(super) fn can_be_rebuilt(&self) -> bool {
        self.page.is_some() || self.patch.is_some()
    }

    /// Returns the node for modification, and frees its page.
    #[inline]
    pub(super) fn change(&mut self, pager: &mut Pager) -> Option<&mut Node<T>> {
        let node = self.node(pager)?;
        if self.can_be_rebuilt() {
            pager.dirty += node.size();
            pager.freed.extend(self.page.take());
            self.drop_undecoded(pager);
        }
        self.node.get_mut().map(Arc::make_mut)
    }

    /// Drops the encoded leaf, the filter and the patch.
    pub(super) fn drop_undecoded(&mut self, pager: &mut Pager) {
        pager.dropped(self.encoded.take().map_or(0, |leaf| leaf.memory_bytes()), 0);
        pager.dropped(0, usize::from(self.filter.take().is_some()));
        pager.removed(self.patch.take().map(|patch| patch.size()).unwrap_or_default());
    }

    /// Replaces the encoded leaf with a filter, and returns the memory that the leaf used.
    pub(super) fn drop_encoded(&mut self, pager: &Pager) -> usize {
        let Some(leaf) = self.encoded.take() else { return 0 };
        // The page of a leaf that was split also has the keys of the other half.
        if self.patch.as_ref().is_none_or(|patch| !patch.shares_page())
            && let Ok(mut filter) = leaf.filter::<T>()
        {
            self.patch.iter().for_each(|patch| patch.add_to(&mut filter));
            pager.loaded(0, usize::from(self.filter.replace(Arc::new(filter)).is_none()));
        }
        leaf.memory_bytes()
    }
}

/// One pass from the hand to the end, one full pass that clears the usage flags, and one more to evict.
const SWEEPS: usize = 3;

struct Sweep {
    /// The rank at which the sweep continues.
    hand: usize,
    freed_bytes: usize,
    wanted_bytes: usize,
    /// Pages from this one on cannot be read yet.
    written: u64,
}

impl<T: Entry> RankedMap<T> {
    /// Evicts about `bytes` of leaves whose page numbers are below `written`. Returns the amount freed.
    pub fn evict(&mut self, bytes: usize, written: u64) -> usize {
        self.save_memory();
        let mut sweep = Sweep { hand: self.hand, freed_bytes: 0, wanted_bytes: bytes.min(self.clean_bytes()), written };
        for _ in 0..SWEEPS {
            if sweep.pass(&mut self.root, 0, &self.pager) {
                break;
            }
            sweep.hand = 0;
        }
        self.hand = sweep.hand;
        self.pager.dropped(sweep.freed_bytes, 0);
        sweep.freed_bytes
    }
}

impl Sweep {
    /// Sweeps the subtree that starts at rank `first`. Returns whether enough memory has been freed.
    fn pass<T: Entry>(&mut self, child: &mut Child<T>, mut first: usize, pager: &Pager) -> bool {
        if self.freed_bytes >= self.wanted_bytes {
            return true;
        }
        let end = first + child.length;
        if end <= self.hand || (child.node.get().is_none() && child.encoded.get().is_none()) {
            return false;
        }
        if let Some(node) = child.node.get_mut().filter(|node| node.height() > 0)
            && let Node::Branch(branch) = Arc::make_mut(node)
        {
            return branch.children.iter_mut().any(|child| {
                first += child.length;
                self.pass(child, first - child.length, pager)
            });
        }
        self.hand = end;
        let is_readable = |page| page < self.written || pager.promise(page).is_some();
        if child.page.map_or(child.patch.is_some(), is_readable) && !std::mem::take(child.is_used.get_mut()) {
            self.freed_bytes +=
                child.drop_encoded(pager) + child.node.take().map_or(0, |leaf| leaf.size().memory_bytes);
        }
        self.freed_bytes >= self.wanted_bytes
    }
}
