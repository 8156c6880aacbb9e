//! Builds a map from sorted entries, bottom-up. Each node becomes a page as soon as it is full, so only one leaf is in
//! memory at a time.

use super::RankedMap;
use super::entry::Entry;
use super::leaf::{LEAF_BYTES_MAX, Leaf, Separator, leaf_entries_max, separator};
use super::node::{Branch, Child, Node, children_max};
use super::page::Unwritten;
use std::collections::VecDeque;

impl<T: Entry> RankedMap<T> {
    /// Builds a map from entries with strictly ascending keys. Its pages are numbered starting at `next` and passed to
    /// `write`. Call [`RankedMap::keep_in`] before reading the map.
    pub fn bulk_load(
        entries: impl Iterator<Item = (u64, T)>,
        next: &mut u64,
        write: &mut dyn FnMut(Unwritten),
    ) -> RankedMap<T> {
        let mut loader = BulkLoader::default();
        entries.for_each(|entry| loader.push(entry, next, write));
        loader.finish(next, write)
    }
}

/// A [bulk load](RankedMap::bulk_load) whose entries arrive over time.
pub struct BulkLoader<T> {
    leaf: Leaf<T>,
    /// The separator in front of `leaf`.
    lower: Separator,
    /// For each height, the written nodes that have no parent yet.
    levels: Vec<Vec<Child<T>>>,
}

impl<T: Entry> Default for BulkLoader<T> {
    fn default() -> BulkLoader<T> {
        BulkLoader { leaf: Leaf::of(VecDeque::new(), VecDeque::new()), lower: Separator::default(), levels: Vec::new() }
    }
}

impl<T: Entry> BulkLoader<T> {
    /// Adds an entry whose key is greater than all earlier ones.
    pub fn push(&mut self, (number, entry): (u64, T), next: &mut u64, write: &mut dyn FnMut(Unwritten)) {
        let is_full = self.leaf.len() == leaf_entries_max() || self.leaf.bytes + entry.bytes() > LEAF_BYTES_MAX;
        if is_full && self.leaf.len() > 0 {
            let upper = separator(self.leaf.at(self.leaf.len() - 1), (number, &entry));
            self.end_leaf(next, write);
            self.lower = upper;
        }
        self.leaf.put(Err(self.leaf.len()), number, entry);
    }

    /// Writes the remaining pages, and returns the map.
    pub fn finish(mut self, next: &mut u64, write: &mut dyn FnMut(Unwritten)) -> RankedMap<T> {
        if self.leaf.len() == 0 {
            return RankedMap::default();
        }
        self.end_leaf(next, write);
        let mut height = 0;
        while height + 1 < self.levels.len() || self.levels[height].len() > 1 {
            self.end_branch(height, next, write);
            height += 1;
        }
        RankedMap { root: self.levels[height].remove(0), ..RankedMap::default() }
    }

    fn end_leaf(&mut self, next: &mut u64, write: &mut dyn FnMut(Unwritten)) {
        let leaf = std::mem::replace(&mut self.leaf, Leaf::of(VecDeque::new(), VecDeque::new()));
        self.store(self.lower.clone(), Node::Leaf(leaf), next, write);
    }

    /// Gives the nodes of one height a parent.
    fn end_branch(&mut self, height: usize, next: &mut u64, write: &mut dyn FnMut(Unwritten)) {
        let children = std::mem::take(&mut self.levels[height]);
        let separator = children[0].separator.clone();
        self.store(separator, Node::Branch(Branch { height: height as u8 + 1, children }), next, write);
    }

    fn store(&mut self, separator: Separator, node: Node<T>, next: &mut u64, write: &mut dyn FnMut(Unwritten)) {
        let height = usize::from(node.height());
        if height == self.levels.len() {
            self.levels.push(Vec::new());
        } else if self.levels[height].len() == children_max() {
            self.end_branch(height, next, write);
        }
        let (mut child, mut unwritten) = (Child::dirty(separator, node), Vec::new());
        child.assign_pages(next, &mut unwritten);
        unwritten.into_iter().for_each(write);
        child.node.take();
        self.levels[height].push(child);
    }
}
