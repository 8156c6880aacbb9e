//! The pager: gives a map access to its pages and accounts for the memory that it uses.

use crate::util::codec;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::ops::AddAssign;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

pub trait Pages: Debug + Send + Sync {
    /// The bytes of a page; `None` if it is missing or cannot be read.
    fn read(&self, number: u64) -> Option<Bytes>;

    /// Records that a page could not be decoded.
    fn note_damage(&self);

    /// Returns a snapshot in which the current pages stay readable, even if they are removed later.
    fn pin(&self) -> Arc<dyn Pages>;
}

/// The approximate size of some nodes or entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size {
    /// The encoded size.
    pub bytes: usize,
    /// The size in memory, counting only leaves.
    pub memory_bytes: usize,
}

impl AddAssign for Size {
    fn add_assign(&mut self, other: Size) {
        self.bytes += other.bytes;
        self.memory_bytes += other.memory_bytes;
    }
}

/// The memory that a branch uses for each child. A filter takes about as much, and is counted as one more child.
const CHILD_MEMORY_BYTES: usize = 128;

/// A page that can be built from an older page.
pub(super) trait Derived: Debug + Send + Sync {
    /// Appends the page without its checksum. Returns `None` if the older page cannot be read.
    fn encode(&self, pages: &dyn Pages, out: &mut Vec<u8>) -> Option<()>;
}

/// The new pages of patched leaves. Until they are written, a read has to build them.
#[derive(Debug, Default)]
pub(super) struct Promised {
    pub(super) pages: BTreeMap<u64, Arc<dyn Derived>>,
    pub(super) memory_bytes: usize,
}

/// A map's page store and memory accounting.
#[derive(Debug, Default)]
pub(super) struct Pager {
    pub(super) pages: Option<Arc<dyn Pages>>,
    /// The memory of the loaded leaves and the patches. `children` counts the children of the loaded branches.
    leaf_bytes: AtomicUsize,
    children: AtomicUsize,
    has_failed: AtomicBool,
    /// The size of the nodes that have no page, and of the patches.
    pub(super) dirty: Size,
    /// The former pages of the dirty nodes. A page that two leaves have shared may appear twice.
    pub(super) freed: Vec<u64>,
    pub(super) promised: Option<Arc<Promised>>,
    /// The promised pages below this number have been written.
    pub(super) written: u64,
    /// Whether to patch even the leaves that are in memory, so that they can still be evicted.
    pub(super) is_short_of_memory: bool,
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
            promised: self.promised.clone(),
            written: self.written,
            is_short_of_memory: self.is_short_of_memory,
        }
    }

    /// Reads and decodes a page. Marks the map as failed if either step fails.
    pub(super) fn read<N>(&self, number: Option<u64>, decode: impl FnOnce(&Bytes) -> Option<N>) -> Option<N> {
        let node = self.pages.as_ref().zip(number).and_then(|(pages, number)| {
            let page = match self.promise(number) {
                Some(derived) => {
                    let mut page = Vec::new();
                    derived.encode(&**pages, &mut page)?;
                    codec::seal(page).into_boxed_slice().into()
                }
                None => pages.read(number)?,
            };
            let node = decode(&page);
            if node.is_none() {
                pages.note_damage();
            }
            node
        });
        self.has_failed.fetch_or(node.is_none(), Relaxed);
        node
    }

    /// Returns the builder of a page that is [promised](Promised) but not yet written.
    pub(super) fn promise(&self, number: u64) -> Option<&Arc<dyn Derived>> {
        self.promised.as_ref().filter(|_| number >= self.written)?.pages.get(&number)
    }

    pub(super) fn has_failed(&self) -> bool {
        self.has_failed.load(Relaxed)
    }

    pub(super) fn memory_bytes(&self) -> usize {
        let promised = self.promised.as_ref().map_or(0, |promised| promised.memory_bytes);
        promised + self.leaf_bytes.load(Relaxed) + self.children.load(Relaxed) * CHILD_MEMORY_BYTES
    }

    pub(super) fn clean_bytes(&self) -> usize {
        self.leaf_bytes.load(Relaxed).saturating_sub(self.dirty.memory_bytes)
    }

    /// Accounts for the memory of a loaded leaf, or the children of a loaded branch.
    pub(super) fn loaded(&self, memory_bytes: usize, children: usize) {
        self.leaf_bytes.fetch_add(memory_bytes, Relaxed);
        self.children.fetch_add(children, Relaxed);
    }

    /// Reverses [`Pager::loaded`] for nodes that were evicted or removed.
    pub(super) fn dropped(&mut self, memory_bytes: usize, children: usize) {
        for (count, less) in [(self.leaf_bytes.get_mut(), memory_bytes), (self.children.get_mut(), children)] {
            *count = count.saturating_sub(less);
        }
    }

    /// Accounts for a new patch, or an entry added to a dirty leaf.
    pub(super) fn added(&mut self, entry: Size) {
        *self.leaf_bytes.get_mut() += entry.memory_bytes;
        self.dirty += entry;
    }

    /// Reverses [`Pager::added`].
    pub(super) fn removed(&mut self, entry: Size) {
        self.dropped(entry.memory_bytes, 0);
        self.dirty.bytes = self.dirty.bytes.saturating_sub(entry.bytes);
        self.dirty.memory_bytes = self.dirty.memory_bytes.saturating_sub(entry.memory_bytes);
    }
}
