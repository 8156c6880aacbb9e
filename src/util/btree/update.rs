//! Inserts and removes entries, and splits and merges nodes to keep the tree balanced.

use super::entry::{Entry, Key};
use super::leaf::{Bounds, Separator, leaf_entries_max, size_of_entries};
use super::node::{Branch, Child, Node, children_max};
use super::pager::Pager;
use super::patch::Change;
use std::sync::Arc;

impl<T: Entry> Child<T> {
    /// Inserts an entry. Returns the replaced entry, and the upper part of this node if it was split. `is_new`
    /// promises that the key has no entry.
    pub(super) fn insert(
        &mut self,
        number: u64,
        entry: T,
        is_new: bool,
        bounds: Bounds,
        pager: &mut Pager,
    ) -> Option<(Option<T>, Option<Child<T>>)> {
        let (replaced, split) = match self.change(pager)? {
            Node::Leaf(leaf) => {
                pager.added(size_of_entries::<T>(entry.bytes(), 1));
                let found = leaf.search((number, entry.name()), bounds);
                let replaced = leaf.put(found, number, entry);
                if let Some(replaced) = &replaced {
                    pager.removed(size_of_entries::<T>(replaced.bytes(), 1));
                }
                let upper = leaf.split_point(Some(found.unwrap_or_else(|at| at)), bounds).map(|at| leaf.split_off(at));
                (replaced, upper.map(|(separator, upper)| Child::dirty(separator, Node::Leaf(upper))))
            }
            Node::Branch(branch) => {
                let (at, bounds) = branch.search((number, entry.name()), bounds);
                let child = &mut branch.children[at];
                let (replaced, split) = match branch.height == 1 && child.prefers_patch(entry.bytes(), bounds, pager) {
                    true => child.insert_into_patch(number, entry, is_new, bounds, pager)?,
                    false => child.insert(number, entry, is_new, bounds, pager)?,
                };
                if let Some(mut upper) = split {
                    if pager.is_short_of_memory {
                        // Pack both halves, except a leaf at either end of the map, which is likely to change again
                        // soon.
                        for (half, bound) in [(child, bounds.from), (&mut upper, bounds.to)] {
                            if bound.is_some() {
                                half.pack(pager);
                            }
                        }
                    }
                    branch.children.insert(at + 1, upper);
                    pager.loaded(0, 1);
                }
                let split = (branch.children.len() > children_max()).then(|| {
                    let children = branch.children.split_off(children_max() / 2);
                    let separator = children[0].separator.clone();
                    Child::dirty(separator, Node::Branch(Branch { height: branch.height, children }))
                });
                (replaced, split)
            }
        };
        self.length = self.length + usize::from(replaced.is_none()) - split.as_ref().map_or(0, |upper| upper.length);
        Some((replaced, split))
    }

    /// Removes a key that has an entry. Returns that entry if it was in memory, or `None` if nothing was removed.
    pub(super) fn remove(&mut self, key: Key<'_>, bounds: Bounds, pager: &mut Pager) -> Option<Option<T>> {
        let removed = match self.change(pager)? {
            Node::Leaf(leaf) => {
                let removed = leaf.remove(leaf.search(key, bounds).ok()?)?;
                pager.removed(size_of_entries::<T>(removed.bytes(), 1));
                Some(removed)
            }
            Node::Branch(branch) => {
                let (at, bounds) = branch.search(key, bounds);
                let child = &mut branch.children[at];
                // Merging needs the whole leaf, so a small leaf is loaded only when its length is a power of two.
                let may_merge = child.length <= leaf_entries_max() / 4 && child.length.is_power_of_two();
                if branch.height == 1 && !may_merge && child.prefers_patch(key.1.len(), bounds, pager) {
                    child.record(key.0, Change::Remove(key.1), true, pager)
                } else {
                    let removed = child.remove(key, bounds, pager)?;
                    branch.tidy(at, pager);
                    removed
                }
            }
        };
        self.length -= 1;
        Some(removed)
    }

    /// Adds a new root above a root that was split.
    pub(super) fn grow(&mut self, upper: Child<T>, pager: &mut Pager) {
        let height = upper.node.get().map_or(0, |node| node.height()) + 1;
        let children = vec![std::mem::replace(self, Child::empty()), upper];
        *self = Child::dirty(Separator::default(), Node::Branch(Branch { height, children }));
        pager.loaded(0, 2);
    }

    /// Removes root branches that have at most one child.
    pub(super) fn shrink(&mut self, pager: &mut Pager) {
        while matches!(self.node.get().map(Arc::as_ref), Some(Node::Branch(branch)) if branch.children.len() <= 1)
            && let Some(Node::Branch(branch)) = self.change(pager)
        {
            pager.dropped(0, branch.children.len());
            *self = branch.children.pop().unwrap_or_else(Child::empty);
        }
    }
}

impl<T: Entry> Branch<T> {
    /// Removes an empty child, or merges a child with the next one if both are small.
    fn tidy(&mut self, at: usize, pager: &mut Pager) -> Option<()> {
        if self.children[at].length > 0 {
            let ([.., own], [next, ..]) = self.children.split_at_mut(at + 1) else { return None };
            let is_worth_a_look = own.node(pager)?.fits_in(4, &[])
                && (self.height > 1 || own.length + next.length <= leaf_entries_max() / 2);
            if !is_worth_a_look || !own.node(pager)?.fits_in(2, &[next.node(pager)?]) {
                return None;
            }
            own.length += next.length;
            let separator = next.separator.clone();
            match (own.change(pager)?, next.change(pager)?) {
                (Node::Leaf(own), Node::Leaf(next)) => {
                    own.numbers.append(&mut next.numbers);
                    own.entries.append(&mut next.entries);
                    own.bytes += next.bytes;
                }
                (Node::Branch(own), Node::Branch(next)) => {
                    next.children[0].separator = separator;
                    own.children.append(&mut next.children);
                }
                _ => unreachable!("the children of a branch are equally high"),
            }
        }
        self.children.remove(at + usize::from(self.children[at].length > 0));
        pager.dropped(0, 1);
        Some(())
    }
}
