//! The nodes of the B+ tree: searching, splitting and merging them.
//!
//! # Page format
//! ```text
//! leaf     u8    the format of its entries
//!          list  entries, each: its number (u64), then the entry
//! branch   u8    8
//!          u8    its height
//!          list  children, each: the lowest key allowed under it (u64 and a piece),
//!                the number of entries under it (u64), its page number (u64)
//! ```
//! Both end in a CRC32 (`codec::seal`).

use super::Key;
use super::encoded_leaf::EncodedLeaf;
use super::entry::Entry;
use super::filter::Filter;
use super::pager::{Pager, Size};
use super::patch::{Change, Patch};
use crate::util::codec::{self, Damaged, Reader, put_bytes, put_count, put_u8, put_u64};
use crate::util::simulated::is_simulated;
use bytes::Bytes;
use std::borrow::Cow;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};

/// A leaf with more than one entry is split when it exceeds this size.
pub(super) const LEAF_BYTES_MAX: usize = 8 << 10;

/// The maximum number of entries in a leaf. It is low in a simulation, so that a few entries make a deep tree.
#[inline]
pub(super) fn leaf_entries_max() -> usize {
    if is_simulated() { 8 } else { 128 }
}

/// The maximum number of children of a branch.
#[inline]
pub(super) fn children_max() -> usize {
    if cfg!(test) || is_simulated() { 8 } else { 128 }
}

/// An entry of up to this size may be added to a leaf whose size is unknown.
const SMALL_ENTRY_BYTES: usize = 128;

const BRANCH: u8 = 8;

/// The encoded size of a child in a branch, excluding its separator's name.
pub(super) const CHILD_BYTES: usize = 28;

/// A lower bound for a child's keys that is greater than all keys of earlier children. It is ignored for a first child.
pub(super) type Separator = (u64, Bytes);

/// A parent's reference to a node.
#[derive(Debug)]
pub(super) struct Child<T> {
    pub(super) separator: Separator,
    /// The number of entries in the subtree.
    pub(super) length: usize,
    /// `None` if the node is dirty and exists only in memory.
    pub(super) page: Option<u64>,
    /// The changes to a leaf that its page lacks.
    pub(super) patch: Option<Arc<Patch<T>>>,
    /// The decoded node, with the patch applied.
    pub(super) node: OnceLock<Arc<Node<T>>>,
    /// A leaf's page, without the patch.
    pub(super) encoded: OnceLock<Arc<EncodedLeaf>>,
    /// Covers both the page and the patch. Only a leaf that has been searched in its encoded form has one.
    pub(super) filter: Option<Arc<Filter>>,
    /// Whether the node was used since the last eviction pass.
    pub(super) is_used: AtomicBool,
}

#[derive(Clone, Debug)]
pub(super) enum Node<T> {
    Leaf(Leaf<T>),
    Branch(Branch<T>),
}

/// A leaf, which can grow and shrink at both ends without moving entries. The numbers (hashes, scores or name prefixes)
/// are stored separately, so a search reads a name only when the numbers are equal.
#[derive(Clone, Debug)]
pub(super) struct Leaf<T> {
    pub(super) numbers: VecDeque<u64>,
    pub(super) entries: VecDeque<T>,
    /// The total size of the entries.
    pub(super) bytes: usize,
}

#[derive(Clone, Debug)]
pub(super) struct Branch<T> {
    /// The height above the leaves. At 1, the children are leaves.
    pub(super) height: u8,
    pub(super) children: Vec<Child<T>>,
}

/// The bounds on a node's numbers, from its ancestors' separators. A bound is `None` at either end of the map.
#[derive(Clone, Copy)]
pub(super) struct Bounds {
    from: Option<u64>,
    to: Option<u64>,
}

impl Bounds {
    pub(super) const ROOT: Bounds = Bounds { from: None, to: None };

    /// Whether the node is the first or the last of its height. Queues and time series use those leaves all the time.
    fn is_at_an_end(self) -> bool {
        self.from.is_none() || self.to.is_none()
    }
}

/// The shortest separator between two neighbouring entries.
pub(super) fn separator<T: Entry>((before, lower): (u64, &T), (number, upper): (u64, &T)) -> Separator {
    let common = lower.name().iter().zip(upper.name()).take_while(|(one, other)| one == other).count();
    (number, if before < number { Bytes::new() } else { Bytes::copy_from_slice(&upper.name()[..=common]) })
}

fn size_of_entries<T: Entry>(bytes: usize, entries: usize) -> Size {
    Size { bytes, memory_bytes: bytes + entries * T::MEMORY_BYTES }
}

impl<T: Entry> Leaf<T> {
    pub(super) fn of(numbers: VecDeque<u64>, entries: VecDeque<T>) -> Leaf<T> {
        Leaf { bytes: entries.iter().map(T::bytes).sum(), numbers, entries }
    }

    pub(super) fn len(&self) -> usize {
        self.numbers.len()
    }

    pub(super) fn at(&self, at: usize) -> (u64, &T) {
        (self.numbers[at], &self.entries[at])
    }

    /// Returns a key's index, or its insertion point as the error.
    fn search(&self, (number, name): Key<'_>, bounds: Bounds) -> Result<usize, usize> {
        let Leaf { numbers, entries, .. } = self;
        // Interpolation search: most numbers are evenly spread, so a guess and a few steps cost one cache miss instead
        // of the four of a binary search.
        let first = bounds.from.or_else(|| numbers.front().copied()).unwrap_or_default();
        let last = bounds.to.or_else(|| numbers.back().copied()).unwrap_or_default();
        let share = number.saturating_sub(first) as f64 / (last.saturating_sub(first) as f64 + 1.0);
        let mut from = ((share * self.len() as f64) as usize).min(self.len());
        while from > 0 && numbers[from - 1] >= number {
            from -= 1;
        }
        from += numbers.range(from..).take_while(|own| **own < number).count();
        let mut to = from + numbers.range(from..).take_while(|own| **own == number).count();
        while from < to {
            let middle = from.midpoint(to);
            match entries[middle].name().cmp(name) {
                std::cmp::Ordering::Equal => return Ok(middle),
                std::cmp::Ordering::Less => from = middle + 1,
                std::cmp::Ordering::Greater => to = middle,
            }
        }
        Err(from)
    }

    /// Puts an entry at the result of a [search](Leaf::search). Returns the entry that it replaces.
    #[inline]
    fn put(&mut self, found: Result<usize, usize>, number: u64, entry: T) -> Option<T> {
        self.bytes += entry.bytes();
        match found {
            Ok(at) => Some(std::mem::replace(&mut self.entries[at], entry)).inspect(|old| self.bytes -= old.bytes()),
            Err(at) => {
                self.numbers.insert(at, number);
                self.entries.insert(at, entry);
                None
            }
        }
    }

    #[inline]
    fn remove(&mut self, at: usize) -> Option<T> {
        self.numbers.remove(at);
        self.entries.remove(at).inspect(|old| self.bytes -= old.bytes())
    }

    /// Returns the entry that the change replaces or removes.
    fn apply(&mut self, number: u64, change: &Change<T>) -> Option<T> {
        let found = self.search((number, change.name()), Bounds::ROOT);
        match change {
            Change::Put(entry) => self.put(found, number, entry.clone()),
            Change::Remove(_) => self.remove(found.ok()?),
        }
    }

    /// Splits the leaf if the insertion at index `put` overfilled it. Returns the upper part.
    fn split(&mut self, put: usize, bounds: Bounds) -> Option<Child<T>> {
        let last = self.len() - 1;
        if last == 0 || (last < leaf_entries_max() && self.bytes <= LEAF_BYTES_MAX) {
            return None;
        }
        let at = match put {
            // Insertions at either end of the map are usually sequential, so keep the old leaf full.
            0 if bounds.from.is_none() => 1,
            _ if put == last && bounds.to.is_none() => last,
            _ => self.middle().clamp(1, last),
        };
        let separator = separator(self.at(at - 1), self.at(at));
        let upper = Leaf::of(self.numbers.split_off(at), self.entries.split_off(at));
        self.bytes -= upper.bytes;
        self.numbers.shrink_to(leaf_entries_max() + 1);
        self.entries.shrink_to(leaf_entries_max() + 1);
        Some(Child::dirty(separator, Node::Leaf(upper)))
    }

    /// Returns the index that divides the leaf's bytes in half.
    fn middle(&self) -> usize {
        let mut bytes = 0;
        let is_in_lower = |entry: &&T| {
            bytes += entry.bytes();
            bytes <= self.bytes / 2
        };
        self.entries.iter().take_while(is_in_lower).count()
    }
}

impl<T: Entry> Branch<T> {
    /// Returns the index and bounds of the child whose range contains a key.
    fn search(&self, (number, name): Key<'_>, bounds: Bounds) -> (usize, Bounds) {
        let is_before = |Child { separator: (own, own_name), .. }: &Child<T>| {
            *own < number || (*own == number && &own_name[..] <= name)
        };
        let at = self.children[1..].partition_point(is_before);
        let from = if at == 0 { bounds.from } else { Some(self.children[at].separator.0) };
        (at, Bounds { from, to: self.children.get(at + 1).map(|next| next.separator.0).or(bounds.to) })
    }

    /// Returns the index and first rank of the child that contains `rank`. `length` is the branch's number of entries.
    fn find_rank(&self, rank: usize, length: usize) -> (usize, usize) {
        let (mut at, mut first) = if rank < length / 2 { (0, 0) } else { (self.children.len(), length) };
        while first > rank {
            at -= 1;
            first -= self.children[at].length;
        }
        while first + self.children[at].length <= rank {
            first += self.children[at].length;
            at += 1;
        }
        (at, first)
    }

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

impl<T: Entry> Node<T> {
    /// Decodes a page and applies its patch. If the result does not have `length` entries, it was the wrong page.
    pub(super) fn rebuild(page: &Bytes, patch: Option<&Patch<T>>, length: usize) -> Option<Node<T>> {
        let mut node = decode(page).ok()?;
        if let Some(patch) = patch {
            let Node::Leaf(leaf) = &mut node else { return None };
            patch.changes.iter().for_each(|(number, change)| drop(leaf.apply(*number, change)));
        }
        (node.length() == length).then_some(node)
    }

    pub(super) fn size(&self) -> Size {
        match self {
            Node::Leaf(leaf) => size_of_entries::<T>(leaf.bytes, leaf.len()),
            Node::Branch(branch) => Size { bytes: branch.children.len() * CHILD_BYTES, memory_bytes: 0 },
        }
    }

    pub(super) fn length(&self) -> usize {
        match self {
            Node::Leaf(leaf) => leaf.len(),
            Node::Branch(branch) => branch.children.iter().map(|child| child.length).sum(),
        }
    }

    pub(super) fn height(&self) -> u8 {
        if let Node::Branch(branch) = self { branch.height } else { 0 }
    }

    /// How many entries or children it has.
    fn width(&self) -> usize {
        if let Node::Branch(branch) = self { branch.children.len() } else { self.length() }
    }

    /// Whether this node and `others` have the same height and together fill at most `1 / parts` of a node.
    fn fits_in(&self, parts: usize, others: &[&Node<T>]) -> bool {
        let all = || others.iter().copied().chain([self]);
        let width_max = if self.height() == 0 { leaf_entries_max() } else { children_max() };
        all().all(|node| node.height() == self.height())
            && all().map(Node::width).sum::<usize>() <= width_max / parts
            && all().map(|node| node.size().bytes).sum::<usize>() <= LEAF_BYTES_MAX / parts
    }
}

impl<T> Clone for Child<T> {
    fn clone(&self) -> Child<T> {
        let Child { separator, length, page, patch, node, encoded, filter, is_used } = self;
        let is_used = is_used.load(Relaxed).into();
        Child {
            separator: separator.clone(),
            length: *length,
            page: *page,
            patch: patch.clone(),
            node: node.clone(),
            encoded: encoded.clone(),
            filter: filter.clone(),
            is_used,
        }
    }
}

impl<T: Entry> Child<T> {
    pub(super) fn empty() -> Child<T> {
        Child::dirty(Separator::default(), Node::Leaf(Leaf::of(VecDeque::new(), VecDeque::new())))
    }

    pub(super) fn dirty(separator: Separator, node: Node<T>) -> Child<T> {
        let stored = Child::stored(separator, node.length(), 0);
        Child { page: None, node: Arc::new(node).into(), is_used: true.into(), ..stored }
    }

    pub(super) fn stored(separator: Separator, length: usize, page: u64) -> Child<T> {
        Child {
            separator,
            length,
            page: Some(page),
            patch: None,
            node: OnceLock::new(),
            encoded: OnceLock::new(),
            filter: None,
            is_used: false.into(),
        }
    }

    /// Returns the node, loading and caching it if necessary.
    #[inline]
    fn node(&self, pager: &Pager) -> Option<&Node<T>> {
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
    fn peek(&self, pager: &Pager) -> Option<Arc<Node<T>>> {
        let rebuild = |page: &Bytes| Node::rebuild(page, self.patch.as_deref(), self.length).map(Arc::new);
        let cached = self.node.get().cloned().or_else(|| rebuild(&self.encoded.get()?.page));
        cached.or_else(|| pager.read(self.page, rebuild))
    }

    /// Returns the node for modification, and frees its page.
    #[inline]
    fn change(&mut self, pager: &mut Pager) -> Option<&mut Node<T>> {
        self.node(pager)?;
        let node = Arc::make_mut(self.node.get_mut()?);
        if let Some(page) = self.page.take() {
            pager.freed.push(page);
            pager.dirty += node.size();
            pager.dropped(self.encoded.take().map_or(0, |leaf| leaf.memory_bytes()), 0);
            pager.dropped(0, usize::from(self.filter.take().is_some()));
            pager.removed(self.patch.take().map(|patch| patch.size()).unwrap_or_default());
        }
        Some(node)
    }

    /// Replaces the encoded leaf with a filter, and returns the memory that the leaf used.
    pub(super) fn drop_encoded(&mut self, pager: &Pager) -> usize {
        let Some(leaf) = self.encoded.take() else { return 0 };
        if let Ok(mut filter) = leaf.filter::<T>() {
            for (number, change) in self.patch.iter().flat_map(|patch| &patch.changes) {
                filter.add(*number, change.bytes());
            }
            pager.loaded(0, usize::from(self.filter.replace(Arc::new(filter)).is_none()));
        }
        leaf.memory_bytes()
    }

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
        if let Some(change) = self.patch.as_ref().and_then(|patch| patch.get(key)) {
            return Some(change.entry().map(Cow::Borrowed));
        }
        self.is_used.store(true, Relaxed);
        if self.encoded.get().is_none() {
            let expected = self.patch.as_ref().map_or(self.length, |patch| patch.base_length);
            let check = |page: &Bytes| EncodedLeaf::new::<T>(page).filter(|(_, length)| *length == expected);
            let (leaf, _) = pager.read(self.page, check)?;
            pager.loaded(self.encoded.get_or_init(|| Arc::new(leaf)).memory_bytes(), 0);
        }
        Some(self.encoded.get().filter(|leaf| !leaf.is_hot())?.get(key).ok()?.map(Cow::Owned))
    }

    /// Whether a change to this leaf should go into its patch, instead of making the leaf dirty.
    #[inline]
    fn prefers_patch(&self, bounds: Bounds, pager: &Pager) -> bool {
        self.page.is_some()
            && !bounds.is_at_an_end()
            && (pager.is_short_of_memory || self.node.get().is_none())
            && self.patch.as_ref().is_none_or(|patch| patch.changes.len() < leaf_entries_max() / 2)
    }

    /// The approximate size of this leaf, if it is known without reading the page.
    fn cached_bytes(&self) -> Option<usize> {
        let encoded = || Some(self.encoded.get()?.page.len() + self.patch.as_ref().map_or(0, |patch| patch.bytes));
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

    /// Records a change in this leaf's patch. `existed` says whether the key had an entry, which is returned if it was in
    /// memory.
    fn record(&mut self, number: u64, change: Change<T>, existed: bool, pager: &mut Pager) -> Option<T> {
        let (base_length, page_bytes) = (self.length, self.cached_bytes().unwrap_or(LEAF_BYTES_MAX / 2));
        self.length = self.length + usize::from(change.entry().is_some()) - usize::from(existed);
        if let Some(filter) = self.filter.as_mut().filter(|_| !existed) {
            Arc::make_mut(filter).add(number, change.bytes());
        }
        let mut old = None;
        if let Some(node) = self.node.get_mut().map(Arc::make_mut) {
            pager.dropped(node.size().memory_bytes, 0);
            if let Node::Leaf(leaf) = node {
                old = leaf.apply(number, &change);
            }
            pager.loaded(node.size().memory_bytes, 0);
        }
        pager.removed(self.patch.as_ref().map(|patch| patch.size()).unwrap_or_default());
        let patch = Arc::make_mut(self.patch.get_or_insert_with(|| Arc::new(Patch::new(base_length, page_bytes))));
        let patched = patch.record(number, change);
        pager.added(patch.size());
        old.or(patched)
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

    pub(super) fn change_each(
        &mut self,
        pager: &mut Pager,
        is_due: &impl Fn(&T) -> bool,
        change: &mut impl FnMut(&mut T),
    ) -> Option<()> {
        if matches!(self.node(pager)?, Node::Leaf(leaf) if !leaf.entries.iter().any(is_due)) {
            return Some(());
        }
        match self.change(pager)? {
            Node::Leaf(leaf) => leaf.entries.iter_mut().filter(|entry| is_due(entry)).for_each(change),
            Node::Branch(branch) => {
                branch.children.iter_mut().try_for_each(|child| child.change_each(pager, is_due, change))?;
            }
        }
        Some(())
    }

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
                (replaced, leaf.split(found.unwrap_or_else(|at| at), bounds))
            }
            Node::Branch(branch) => {
                let (at, bounds) = branch.search((number, entry.name()), bounds);
                let child = &mut branch.children[at];
                if branch.height == 1 && child.prefers_patch(bounds, pager) {
                    let is_blind = is_new && entry.bytes() <= SMALL_ENTRY_BYTES;
                    let old = if is_blind { None } else { child.get((number, entry.name()), bounds, true, pager) };
                    let old = old.map(Cow::into_owned);
                    if !pager.has_failed() && child.has_room(&entry, old.as_ref()) {
                        child.record(number, Change::Put(entry), old.is_some(), pager);
                        self.length += usize::from(old.is_none());
                        return Some((old, None));
                    }
                }
                let (replaced, split) = child.insert(number, entry, is_new, bounds, pager)?;
                if let Some(upper) = split {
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
                // Merging needs the whole leaf, so a short leaf is loaded each time that its length has halved.
                let may_merge = child.length <= leaf_entries_max() / 4 && child.length.is_power_of_two();
                if branch.height == 1 && !may_merge && child.prefers_patch(bounds, pager) {
                    child.record(key.0, Change::Remove(key.1.into()), true, pager)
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

pub(super) fn encode<T: Entry>(node: &Node<T>, out: &mut Vec<u8>) {
    match node {
        Node::Leaf(Leaf { numbers, entries, .. }) => {
            put_u8(out, T::FORMAT);
            put_count(out, entries.len());
            let mut before = None;
            for (number, entry) in numbers.iter().zip(entries) {
                put_u64(out, *number);
                entry.encode(before.replace(entry), out);
            }
        }
        Node::Branch(Branch { height, children }) => {
            out.extend_from_slice(&[BRANCH, *height]);
            put_count(out, children.len());
            for Child { separator: (number, name), length, page, .. } in children {
                put_u64(out, *number);
                put_bytes(out, name);
                put_u64(out, *length as u64);
                put_u64(out, page.unwrap_or_default());
            }
        }
    }
}

/// Decodes a node. Its entries and separators are slices of the page.
pub(super) fn decode<T: Entry>(page: &Bytes) -> Result<Node<T>, Damaged> {
    let mut reader = Reader::within(codec::unseal(page)?, page);
    let node = match reader.u8()? {
        BRANCH => {
            let (height, count) = (reader.u8()?, reader.count(CHILD_BYTES)?);
            let mut children = Vec::with_capacity(count);
            for _ in 0..count {
                let separator = (reader.u64()?, reader.shared()?);
                children.push(Child::stored(separator, reader.u64()? as usize, reader.u64()?));
            }
            Node::Branch(Branch { height, children })
        }
        format if format == T::FORMAT => {
            let count = reader.count(size_of::<u64>())?;
            let (mut numbers, mut entries) = (Vec::with_capacity(count), Vec::with_capacity(count));
            for _ in 0..count {
                numbers.push(reader.u64()?);
                entries.push(T::read(&mut reader, entries.last())?);
            }
            Node::Leaf(Leaf::of(numbers.into(), entries.into()))
        }
        _ => return Err(Damaged::Malformed("page format")),
    };
    reader.finish()?;
    Ok(node)
}
