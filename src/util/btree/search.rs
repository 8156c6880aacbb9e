//! Finds entries by key and by rank.

use super::encoded_leaf::EncodedLeaf;
use super::entry::{Entry, Key};
use super::leaf::{Bounds, Leaf};
use super::node::{Branch, Child, Node};
use super::pager::Pager;
use bytes::Bytes;
use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

impl<T: Entry> Child<T> {
    /// Looks up a key. `is_leaf` says that this node is known to be a leaf, which need not be decoded.
    #[inline]
    pub(super) fn get(&self, key: Key<'_>, mut bounds: Bounds, mut is_leaf: bool, pager: &Pager) -> Option<Cow<'_, T>> {
        let mut child = self;
        loop {
            if is_leaf
                && child.node.get().is_none()
                && !bounds.is_at_an_end()
                && let Some(found) = child.get_encoded(key, pager)
            {
                return found;
            }
            match child.node(pager)? {
                Node::Leaf(leaf) => return Some(Cow::Borrowed(leaf.at(leaf.search(key, bounds).ok()?).1)),
                Node::Branch(branch) => {
                    let (at, inner) = branch.search(key, bounds);
                    (child, bounds, is_leaf) = (&branch.children[at], inner, branch.height == 1);
                }
            }
        }
    }

    /// Looks up a key in a leaf's patch and page. Returns `None` if the caller should decode the leaf instead.
    fn get_encoded(&self, key: Key<'_>, pager: &Pager) -> Option<Option<Cow<'_, T>>> {
        if self.filter.as_ref().is_some_and(|filter| !filter.may_have(key.0)) {
            return Some(None);
        }
        if let Some(entry) = self.patch.as_ref().and_then(|patch| patch.get(key)) {
            return Some(entry.map(Cow::Owned));
        }
        self.is_used.store(true, Relaxed);
        if self.encoded.get().is_none() {
            let expected = self.patch.as_ref().map_or(self.length, |patch| patch.base_length);
            let check = |page: &Bytes| EncodedLeaf::new::<T>(page).filter(|(_, length)| *length == expected);
            let (leaf, _) = pager.read(self.page, check)?;
            pager.loaded(self.encoded.get_or_init(|| Arc::new(leaf)).memory_bytes(), 0);
        }
        let mut found = self.encoded.get().filter(|leaf| !leaf.is_hot())?.get::<T>(key).ok()?;
        if let (Some(entry), Some(patch)) = (&mut found, &self.patch) {
            patch.update(entry);
        }
        Some(found.map(Cow::Owned))
    }

    /// Returns the number of keys in this subtree that are less than `key`.
    pub(super) fn rank(&self, key: Key<'_>, bounds: Bounds, pager: &Pager) -> usize {
        match self.node(pager) {
            Some(Node::Leaf(leaf)) => leaf.search(key, bounds).unwrap_or_else(|at| at),
            Some(Node::Branch(branch)) => {
                let (at, bounds) = branch.search(key, bounds);
                let before: usize = branch.children[..at].iter().map(|child| child.length).sum();
                before + branch.children[at].rank(key, bounds, pager)
            }
            None => 0,
        }
    }

    /// Returns the leaf that contains `rank`, which must be in range, and that leaf's first rank.
    pub(super) fn leaf_at(&self, rank: usize, pager: &Pager) -> Option<(&Leaf<T>, usize)> {
        match self.node(pager)? {
            Node::Leaf(leaf) => Some((leaf, 0)),
            Node::Branch(branch) => {
                let (at, first) = branch.find_rank(rank, self.length);
                branch.children[at].leaf_at(rank - first, pager).map(|(leaf, inner)| (leaf, first + inner))
            }
        }
    }

    pub(super) fn visit(&self, ranks: Range<usize>, pager: &Pager, see: &mut impl FnMut(u64, &T)) -> Option<()> {
        let ranks = ranks.start..ranks.end.min(self.length);
        if ranks.is_empty() {
            return Some(());
        }
        match &*self.peek(pager)? {
            Node::Leaf(leaf) => ranks.map(|at| leaf.at(at)).for_each(|(number, entry)| see(number, entry)),
            Node::Branch(branch) => {
                let mut first = 0;
                for child in &branch.children {
                    child.visit(ranks.start.saturating_sub(first)..ranks.end.saturating_sub(first), pager, see)?;
                    first += child.length;
                }
            }
        }
        Some(())
    }

    pub(super) fn list_pages(&self, pager: &Pager, pages: &mut Vec<u64>) -> Option<()> {
        pages.extend(self.page);
        match &*self.peek(pager)? {
            Node::Leaf(_) => {}
            Node::Branch(Branch { height: 1, children }) => pages.extend(children.iter().filter_map(|leaf| leaf.page)),
            Node::Branch(branch) => branch.children.iter().try_for_each(|child| child.list_pages(pager, pages))?,
        }
        Some(())
    }
}
