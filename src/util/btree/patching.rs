//! Changes and splits leaves through their [patches](super::patch), so that they can stay evicted.

use super::entry::{Entry, Transform};
use super::filter::Filter;
use super::leaf::{Bounds, LEAF_BYTES_MAX, Leaf, leaf_entries_max};
use super::node::{Child, Node};
use super::pager::Pager;
use super::patch::{CHANGE_BYTES_MAX, Change, Patch};
use std::borrow::Cow;
use std::sync::Arc;

/// An entry of up to this size may be added to a leaf whose size is unknown.
const SMALL_ENTRY_BYTES: usize = 128;

impl<T: Entry> Child<T> {
    /// Whether a change of this size should go into the leaf's patch, instead of making the leaf dirty.
    #[inline]
    pub(super) fn prefers_patch(&self, bytes: usize, bounds: Bounds, pager: &Pager) -> bool {
        self.can_be_rebuilt()
            && bytes <= CHANGE_BYTES_MAX
            && !bounds.is_at_an_end()
            && (pager.is_short_of_memory || self.node.get().is_none())
            && self.patch.as_ref().is_none_or(|patch| !patch.is_full())
    }

    /// Like [`Child::insert`], for a leaf that [prefers a patch](Child::prefers_patch).
    pub(super) fn insert_into_patch(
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
    pub(super) fn record(&mut self, number: u64, change: Change<'_, T>, existed: bool, pager: &mut Pager) -> Option<T> {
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
    pub(super) fn pack(&mut self, pager: &mut Pager) {
        let dirty = self.node.get().filter(|_| !self.can_be_rebuilt() && pager.pages.is_some());
        let Some(node @ Node::Leaf(leaf)) = dirty.map(Arc::as_ref) else { return };
        let Some(patch) = Patch::of_leaf(leaf) else { return };
        pager.removed(node.size());
        pager.added(patch.size());
        self.patch = Some(Arc::new(patch));
        self.node.take();
    }
}
