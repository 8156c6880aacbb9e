//! Builds a map from sorted entries, bottom-up. Each node becomes a page as soon as it is full, so only one leaf is in
//! memory at a time.

use super::RankedMap;
use super::entry::Entry;
use super::node::{Branch, Child, LEAF_BYTES_MAX, Leaf, Node, Separator, children_max, leaf_entries_max, separator};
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
        let mut store = |separator: Separator, node: Node<T>| {
            let (mut child, mut unwritten) = (Child::dirty(separator, node), Vec::new());
            child.assign_pages(next, &mut unwritten);
            unwritten.into_iter().for_each(&mut *write);
            child.node.take();
            child
        };
        let empty = || Leaf::of(VecDeque::new(), VecDeque::new());
        let (mut level, mut leaf, mut lower) = (Vec::new(), empty(), Separator::default());
        for (number, entry) in entries {
            let is_full = leaf.len() == leaf_entries_max() || leaf.bytes + entry.bytes() > LEAF_BYTES_MAX;
            if is_full && leaf.len() > 0 {
                let upper = separator(leaf.at(leaf.len() - 1), (number, &entry));
                let full = Node::Leaf(std::mem::replace(&mut leaf, empty()));
                level.push(store(std::mem::replace(&mut lower, upper), full));
            }
            leaf.bytes += entry.bytes();
            leaf.numbers.push_back(number);
            leaf.entries.push_back(entry);
        }
        if leaf.len() > 0 {
            level.push(store(lower, Node::Leaf(leaf)));
        }
        let mut height = 0;
        while level.len() > 1 {
            height += 1;
            let branch = |children: &[Child<T>]| {
                store(children[0].separator.clone(), Node::Branch(Branch { height, children: children.to_vec() }))
            };
            level = level.chunks(children_max()).map(branch).collect();
        }
        RankedMap { root: level.pop().unwrap_or_else(Child::empty), ..RankedMap::default() }
    }
}
