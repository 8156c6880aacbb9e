//! Write-back by shadow paging: writes the changed parts of a large collection to new pages, a few at a time. A new
//! root record then replaces the old root and the deltas from before the write-back started.
//!
//! The pages are a snapshot from the start of the write-back, so the collection can keep changing. They are unreachable
//! until the new root is written, which happens only after all of them are committed.

use super::pages::PagesOf;
use crate::domain::object::indexed::root::{Layout, Shadow};
use crate::storage::key_value::KeyValue;
use crate::util::btree::{Size, Unwritten};
use bytes::Bytes;
use std::collections::VecDeque;

pub(in crate::storage::commit) struct WriteBack {
    pub(in crate::storage::commit) root: KeyValue,
    pub(in crate::storage::commit) layout: Layout,
    /// The pages to remove along with the old record.
    pub(in crate::storage::commit) freed: Vec<u64>,
    /// The size of all the changes that it covers.
    pub(in crate::storage::commit) size: Size,
    pages: VecDeque<Unwritten>,
    /// The memory that the unwritten pages hold.
    memory_bytes: usize,
    /// The bytes of pages that may still be written. Each call of [`WriteBack::write`] adds to this allowance.
    owed_bytes: usize,
}

impl WriteBack {
    pub(in crate::storage::commit) fn new(
        key: &[u8],
        layout: Layout,
        size: Size,
        Shadow { pages, root, freed }: Shadow,
    ) -> WriteBack {
        let memory_bytes = pages.iter().map(|page| page.size.memory_bytes).sum();
        WriteBack {
            root: KeyValue::copied(key, root),
            layout,
            freed,
            size,
            pages: pages.into(),
            memory_bytes,
            owed_bytes: 0,
        }
    }

    /// Returns the number of the first page that has not been written yet.
    pub(in crate::storage::commit) fn written(&self) -> u64 {
        self.layout.next_page - self.pages.len() as u64
    }

    pub(in crate::storage::commit) fn has_pages_left(&self) -> bool {
        !self.pages.is_empty()
    }

    pub(in crate::storage::commit) fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Adds `bytes` to the write allowance, and returns the next pages that fit into it.
    pub(in crate::storage::commit) fn write(&mut self, bytes: usize, pages: &PagesOf) -> Vec<KeyValue> {
        self.owed_bytes += bytes;
        let mut written = Vec::new();
        while self.pages.front().is_some_and(|page| page.size.bytes <= self.owed_bytes)
            && let Some(page) = self.pages.pop_front()
        {
            self.owed_bytes -= page.size.bytes;
            self.memory_bytes -= page.size.memory_bytes;
            let key = pages.key(page.number);
            written.push(KeyValue::new(Bytes::from(page.sealed_behind(&key)), key.len()));
        }
        written
    }
}
