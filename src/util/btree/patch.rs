//! A patch: the changes to a leaf since its page was written.
//!
//! Random writes change a few entries of almost every leaf. If each of those leaves had to stay in memory until it was
//! written, a map that is larger than its memory would write a page for every change. A patched leaf can be evicted,
//! because its page and its patch are enough to rebuild it.

use super::entry::{Entry, Key};
use super::pager::Size;

/// The memory of a patch without changes.
const EMPTY_BYTES: usize = 96;

/// The new state of one key.
#[derive(Clone, Debug)]
pub(super) enum Change<T> {
    Put(T),
    /// Holds the name.
    Remove(Box<[u8]>),
}

impl<T: Entry> Change<T> {
    pub(super) fn name(&self) -> &[u8] {
        match self {
            Change::Put(entry) => entry.name(),
            Change::Remove(name) => name,
        }
    }

    pub(super) fn entry(&self) -> Option<&T> {
        if let Change::Put(entry) = self { Some(entry) } else { None }
    }

    pub(super) fn bytes(&self) -> usize {
        self.entry().map_or(self.name().len(), T::bytes)
    }
}

#[derive(Clone, Debug)]
pub(super) struct Patch<T> {
    /// At most one change for each key, in no particular order.
    pub(super) changes: Vec<(u64, Change<T>)>,
    /// The total size of the changes.
    pub(super) bytes: usize,
    /// The number of entries in the page that the patch applies to.
    pub(super) base_length: usize,
    /// The estimated size of the page that will replace the patch.
    page_bytes: usize,
}

impl<T: Entry> Patch<T> {
    pub(super) fn new(base_length: usize, page_bytes: usize) -> Patch<T> {
        Patch { changes: Vec::new(), bytes: 0, base_length, page_bytes }
    }

    pub(super) fn size(&self) -> Size {
        Size { bytes: self.page_bytes, memory_bytes: EMPTY_BYTES + self.bytes + self.changes.len() * T::MEMORY_BYTES }
    }

    fn position(&self, (number, name): Key<'_>) -> Option<usize> {
        self.changes.iter().position(|(own, change)| *own == number && change.name() == name)
    }

    pub(super) fn get(&self, key: Key<'_>) -> Option<&Change<T>> {
        self.position(key).map(|at| &self.changes[at].1)
    }

    /// Records a change. Returns the entry of the earlier change that it replaces.
    pub(super) fn record(&mut self, number: u64, change: Change<T>) -> Option<T> {
        self.bytes += change.bytes();
        let Some(at) = self.position((number, change.name())) else {
            // Most patches stay short, so doubling the capacity would waste much of their memory.
            self.changes.reserve_exact(1);
            self.changes.push((number, change));
            return None;
        };
        let earlier = std::mem::replace(&mut self.changes[at].1, change);
        self.bytes -= earlier.bytes();
        if let Change::Put(entry) = earlier { Some(entry) } else { None }
    }
}
