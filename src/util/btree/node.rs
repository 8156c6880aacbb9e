//! The nodes of the B+ tree, and the references from a branch to its children.

use super::encoded_leaf::{EncodedLeaf, Filter};
use super::entry::{Entry, Key};
use super::leaf::{Bounds, LEAF_BYTES_MAX, Leaf, Separator, leaf_entries_max, size_of_entries};
use super::pager::Size;
use super::patch::Patch;
use crate::util::simulated::is_simulated;
use std::collections::VecDeque;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};

/// The maximum number of children of a branch.
#[inline]
pub(super) fn children_max() -> usize {
    if cfg!(test) || is_simulated() { 8 } else { 128 }
}

/// The encoded size of a child in a branch, excluding its separator's name.
pub(super) const CHILD_BYTES: usize = 28;

/// A parent's reference to a node.
#[derive(Debug)]
pub(super) struct Child<T> {
    pub(super) separator: Separator,
    /// The number of entries in the subtree.
    pub(super) length: usize,
    /// `None` if the node is dirty and exists only in memory.
    pub(super) page: Option<u64>,
    /// The changes to a leaf that its page lacks. Without a page, the patch holds the whole leaf.
    pub(super) patch: Option<Arc<Patch<T>>>,
    /// The decoded node, with the patch applied.
    pub(super) node: OnceLock<Arc<Node<T>>>,
    /// A leaf's page, without the patch.
    pub(super) encoded: OnceLock<Arc<EncodedLeaf>>,
    /// A Bloom filter that covers both the page and the patch. A leaf gets one when its page is evicted, or when it is
    /// split.
    pub(super) filter: Option<Arc<Filter>>,
    /// Whether the node was used since the last eviction pass.
    pub(super) is_used: AtomicBool,
}

#[derive(Clone, Debug)]
pub(super) enum Node<T> {
    Leaf(Leaf<T>),
    Branch(Branch<T>),
}

#[derive(Clone, Debug)]
pub(super) struct Branch<T> {
    /// The height above the leaves. At 1, the children are leaves.
    pub(super) height: u8,
    pub(super) children: Vec<Child<T>>,
}

impl<T: Entry> Branch<T> {
    /// Returns the index and bounds of the child whose range contains a key.
    pub(super) fn search(&self, (number, name): Key<'_>, bounds: Bounds) -> (usize, Bounds) {
        let is_before = |Child { separator: (own, own_name), .. }: &Child<T>| {
            *own < number || (*own == number && &own_name[..] <= name)
        };
        let at = self.children[1..].partition_point(is_before);
        let from = if at == 0 { bounds.from } else { Some(self.children[at].separator.0) };
        (at, Bounds { from, to: self.children.get(at + 1).map(|next| next.separator.0).or(bounds.to) })
    }

    /// Returns the index and first rank of the child that contains `rank`. `length` is the branch's number of entries.
    pub(super) fn find_rank(&self, rank: usize, length: usize) -> (usize, usize) {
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
}

impl<T: Entry> Node<T> {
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

    /// How many entries or children the node has.
    pub(super) fn width(&self) -> usize {
        if let Node::Branch(branch) = self { branch.children.len() } else { self.length() }
    }

    /// Whether this node and `others` have the same height and together fill at most `1 / parts` of a node.
    pub(super) fn fits_in(&self, parts: usize, others: &[&Node<T>]) -> bool {
        let all = || others.iter().copied().chain([self]);
        let width_max = if self.height() == 0 { leaf_entries_max() } else { children_max() };
        all().all(|node| node.height() == self.height())
            && all().map(Node::width).sum::<usize>() <= width_max / parts
            && all().map(|node| node.size().bytes).sum::<usize>() <= LEAF_BYTES_MAX / parts
    }
}

impl<T> Clone for Child<T> {
    fn clone(&self) -> Child<T> {
        Child {
            separator: self.separator.clone(),
            patch: self.patch.clone(),
            node: self.node.clone(),
            encoded: self.encoded.clone(),
            filter: self.filter.clone(),
            is_used: self.is_used.load(Relaxed).into(),
            ..*self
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
}
