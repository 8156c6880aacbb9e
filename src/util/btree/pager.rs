//! The pager: gives a map access to its pages and accounts for the memory that it uses.

use bytes::Bytes;
use std::fmt::Debug;
use std::ops::{AddAssign, SubAssign};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

/// Who keeps pages.
pub trait Pages: Debug + Send + Sync {
    /// The bytes of a page; `None` if it is missing or cannot be read.
    fn read(&self, number: u64) -> Option<Bytes>;

    /// Is told that the bytes of one make no sense.
    fn note_damage(&self);

    /// The pages that there are now, for as long as the answer is kept, whatever is removed meanwhile.
    fn pin(&self) -> Arc<dyn Pages>;
}

/// About how much something takes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size {
    /// In pages.
    pub bytes: usize,
    /// In memory; of leaves alone.
    pub memory_bytes: usize,
}

impl AddAssign for Size {
    fn add_assign(&mut self, other: Size) {
        self.bytes += other.bytes;
        self.memory_bytes += other.memory_bytes;
    }
}

impl SubAssign for Size {
    fn sub_assign(&mut self, other: Size) {
        self.bytes = self.bytes.saturating_sub(other.bytes);
        self.memory_bytes = self.memory_bytes.saturating_sub(other.memory_bytes);
    }
}

/// What a branch takes in memory for each child.
const CHILD_MEMORY_BYTES: usize = 128;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Pager {
    pub(super) pages: Option<Arc<dyn Pages>>,
    /// The memory of the leaves that are there, and how many children the branches have that are.
    leaf_bytes: AtomicUsize,
    children: AtomicUsize,
    has_failed: AtomicBool,
    /// Of the nodes that have no page.
    pub(super) dirty: Size,
    /// The pages that they had.
    pub(super) freed: Vec<u64>,
}

impl Clone for Pager {
    fn clone(&self) -> Pager {
        Pager { freed: self.freed.clone(), ..self.for_snapshot(self.pages.clone()) }
    }
}

impl Pager {
    pub(super) fn for_snapshot(&self, pages: Option<Arc<dyn Pages>>) -> Pager {
        Pager {
            pages,
            leaf_bytes: self.leaf_bytes.load(Relaxed).into(),
            children: self.children.load(Relaxed).into(),
            has_failed: self.has_failed().into(),
            dirty: self.dirty,
            freed: Vec::new(),
        }
    }

    /// What `decode` makes of a page.
    pub(super) fn read<N>(&self, number: Option<u64>, decode: impl FnOnce(&Bytes) -> Option<N>) -> Option<N> {
        let node = self.pages.as_ref().zip(number).and_then(|(pages, number)| {
            let node = decode(&pages.read(number)?);
            if node.is_none() {
                pages.note_damage();
            }
            node
        });
        self.has_failed.fetch_or(node.is_none(), Relaxed);
        node
    }

    pub(super) fn has_failed(&self) -> bool {
        self.has_failed.load(Relaxed)
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.leaf_bytes.load(Relaxed) + self.children.load(Relaxed) * CHILD_MEMORY_BYTES
    }

    pub(super) fn clean_bytes(&self) -> usize {
        self.leaf_bytes.load(Relaxed).saturating_sub(self.dirty.memory_bytes)
    }

    /// A leaf was read that takes so much memory, or a branch with so many children.
    pub(super) fn loaded(&self, memory_bytes: usize, children: usize) {
        self.leaf_bytes.fetch_add(memory_bytes, Relaxed);
        self.children.fetch_add(children, Relaxed);
    }

    /// The other way round, whatever has become of them.
    pub(super) fn dropped(&mut self, memory_bytes: usize, children: usize) {
        for (count, less) in [(self.leaf_bytes.get_mut(), memory_bytes), (self.children.get_mut(), children)] {
            *count = count.saturating_sub(less);
        }
    }

    /// An entry has come into a leaf that has no page.
    pub(super) fn added(&mut self, entry: Size) {
        *self.leaf_bytes.get_mut() += entry.memory_bytes;
        self.dirty += entry;
    }

    /// One has left it.
    pub(super) fn removed(&mut self, entry: Size) {
        self.dropped(entry.memory_bytes, 0);
        self.dirty -= entry;
    }
}
