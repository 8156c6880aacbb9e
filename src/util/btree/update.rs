//! Inserts and removes entries, and splits and merges nodes to keep the tree balanced. Where possible, a leaf is changed
//! and split through its [patch](super::patch), so that it can stay evicted.

use super::encoded_leaf::Filter;
use super::entry::{Entry, Key, Transform};
use super::leaf::{Bounds, LEAF_BYTES_MAX, Leaf, Separator, leaf_entries_max, size_of_entries};
use super::node::{Branch, Child, Node, children_max};
use super::pager::Pager;
use super::patch::{CHANGE_BYTES_MAX, Change, Patch};
use std::borrow::Cow;
use std::sync::Arc;

/// An entry of up to this size may be added to a leaf whose size is unknown.
const SMALL_ENTRY_BYTES: usize = 128;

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

    /// Whether a change of this size should go into the leaf's patch, instead of making the leaf dirty.
    #[inline]
    fn prefers_patch(&self, bytes: usize, bounds: Bounds, pager: &Pager) -> bool {
        self.can_be_rebuilt()
            && bytes <= CHANGE_BYTES_MAX
            && !bounds.is_at_an_end()
            && (pager.is_short_of_memory || self.node.get().is_none())
            && self.patch.as_ref().is_none_or(|patch| !patch.is_full())
    }

    /// Like [`Child::insert`], for a leaf that [prefers a patch](Child::prefers_patch).
    fn insert_into_patch(
        &mut self,
        number: u64,
        entry: T,
        is_new: bool,
        bounds: Bounds,
        pager: &mut Pager,
    ) -> Option<(Option<T>, Option<Child<T>>)> {
        let is_blind = is_new && entry.bytes() <= SMALL_ENTRY_BYTES;
        let old = if is_blind { None } else { self.get((number, entry.name()), bounds, true, pager) };
        let old = old.map(Cow::into_owned);
        if pager.has_failed() {
            return None;
        }
        let has_room = self.has_room(&entry, old.as_ref());
        self.record(number, Change::Put(entry), old.is_some(), pager);
        Some((old, if has_room { None } else { self.split_patched(bounds, pager) }))
    }

    /// The approximate size of this leaf, if it is known without reading the page.
    fn cached_bytes(&self) -> Option<usize> {
        let encoded = || Some(self.encoded.get()?.page.len() + self.patch.as_ref().map_or(0, |patch| patch.bytes()));
        self.node
            .get()
            .map(|leaf| leaf.size().bytes)
            .or_else(encoded)
            .or_else(|| Some(self.filter.as_ref()?.leaf_bytes))
    }

    /// Whether this leaf can take `entry` in place of `old` without being split. The size is only an estimate, so the
    /// limit is generous.
    fn has_room(&self, entry: &T, old: Option<&T>) -> bool {
        let growth = entry.bytes().saturating_sub(old.map_or(0, T::bytes));
        let fits = |bytes| growth == 0 || bytes + growth <= LEAF_BYTES_MAX * 3 / 2;
        (old.is_some() || self.length < leaf_entries_max())
            && self.cached_bytes().map_or(entry.bytes() <= SMALL_ENTRY_BYTES, fits)
    }

    /// Records a change in this leaf's patch. `existed` says whether the key had an entry, which is returned if the leaf
    /// is decoded.
    fn record(&mut self, number: u64, change: Change<'_, T>, existed: bool, pager: &mut Pager) -> Option<T> {
        self.change_patch(pager, |patch| patch.record(number, &change));
        self.length = self.length + usize::from(matches!(change, Change::Put(_))) - usize::from(existed);
        if let Some(filter) = self.filter.as_mut().filter(|_| !existed) {
            Arc::make_mut(filter).add(number, change.bytes());
        }
        let node = Arc::make_mut(self.node.get_mut()?);
        pager.dropped(node.size().memory_bytes, 0);
        let old = if let Node::Leaf(leaf) = node { change.apply_to(leaf, number) } else { None };
        pager.loaded(node.size().memory_bytes, 0);
        old
    }

    fn change_patch(&mut self, pager: &mut Pager, change: impl FnOnce(&mut Patch<T>)) {
        let (base_length, page_bytes) = (self.length, self.cached_bytes().unwrap_or(LEAF_BYTES_MAX / 2));
        pager.removed(self.patch.as_ref().map(|patch| patch.size()).unwrap_or_default());
        let patch = Arc::make_mut(self.patch.get_or_insert_with(|| Arc::new(Patch::new(base_length, page_bytes))));
        change(patch);
        pager.added(patch.size());
    }

    /// Visits and then transforms all entries of this subtree.
    pub(super) fn transform(
        &mut self,
        transform: &Arc<dyn Transform<T>>,
        pager: &mut Pager,
        visit: &mut impl FnMut(&T),
    ) -> Option<()> {
        if let Node::Leaf(leaf) = &*self.peek(pager)? {
            leaf.entries.iter().for_each(&mut *visit);
            if !leaf.entries.iter().any(|entry| transform.changes(entry)) {
                return Some(());
            } else if self.node.get().is_none() {
                self.change_patch(pager, |patch| patch.transform(transform));
                return Some(());
            }
        }
        match self.change(pager)? {
            Node::Leaf(leaf) => leaf.entries.iter_mut().for_each(|entry| transform.apply(entry)),
            Node::Branch(branch) => {
                branch.children.iter_mut().try_for_each(|child| child.transform(transform, pager, visit))?;
            }
        }
        Some(())
    }

    /// Splits a patched leaf if it is overfull, and returns the upper half. The halves share the page until the next
    /// write-back.
    fn split_patched(&mut self, bounds: Bounds, pager: &mut Pager) -> Option<Child<T>> {
        let Node::Leaf(mut lower) = Arc::unwrap_or_clone(self.peek(pager)?) else { return None };
        let Some(at) = lower.split_point(None, bounds) else {
            self.set_filter(&lower, pager);
            return None;
        };
        if lower.numbers[at - 1] == lower.numbers[at] {
            // A page can be divided only between two different numbers.
            let Node::Leaf(leaf) = self.change(pager)? else { return None };
            let (separator, upper) = leaf.split_off(at);
            self.length = at;
            return Some(Child::dirty(separator, Node::Leaf(upper)));
        }
        let (separator, upper) = lower.split_off(at);
        let patch = self.patch.clone()?;
        let lower_patch = patch.part(0..=separator.0 - 1, lower.bytes);
        let upper_patch = patch.part(separator.0..=u64::MAX, upper.bytes);
        let mut next = Child { page: self.page, ..Child::stored(separator, 0, 0) };
        // A decoded leaf has to stay in memory, because its page may not have been written yet.
        let was_decoded = self.node.take().is_some();
        self.drop_undecoded(pager);
        for (child, leaf, patch) in [(&mut *self, lower, lower_patch), (&mut next, upper, upper_patch)] {
            pager.added(patch.size());
            (child.length, child.patch) = (leaf.len(), Some(Arc::new(patch)));
            child.set_filter(&leaf, pager);
            if was_decoded {
                child.node = Arc::new(Node::Leaf(leaf)).into();
            }
        }
        Some(next)
    }

    fn set_filter(&mut self, leaf: &Leaf<T>, pager: &Pager) {
        let mut filter = Filter::new(leaf.bytes);
        leaf.numbers.iter().for_each(|number| filter.add(*number, 0));
        pager.loaded(0, usize::from(self.filter.replace(Arc::new(filter)).is_none()));
    }

    /// Turns a dirty leaf into a patch without a page, which takes a fraction of its memory.
    fn pack(&mut self, pager: &mut Pager) {
        let dirty = self.node.get().filter(|_| !self.can_be_rebuilt() && pager.pages.is_some());
        let Some(node @ Node::Leaf(leaf)) = dirty.map(Arc::as_ref) else { return };
        let Some(patch) = Patch::of_leaf(leaf) else { return };
        pager.removed(node.size());
        pager.added(patch.size());
        self.patch = Some(Arc::new(patch));
        self.node.take();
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
