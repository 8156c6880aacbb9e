//! A write-back: what has changed in a long collection goes into new pages, a few at a time, and then a new root record takes the place of the old one and of
//! the deltas up to the beginning (shadow paging).
//!
//! The pages show the moment of the beginning; the collection goes on changing meanwhile. Nobody finds any of them before the root is there, which is written
//! only when all are committed.

use super::pages::PagesOf;
use crate::domain::object::indexed::root::{Layout, Shadow};
use crate::storage::key_value::KeyValue;
use crate::util::btree::Unwritten;
use bytes::Bytes;
use std::collections::VecDeque;

/// One that is under way.
pub(in crate::storage::commit) struct WriteBack {
    /// The new root record, and what it says.
    pub(in crate::storage::commit) root: KeyValue,
    pub(in crate::storage::commit) layout: Layout,
    /// The pages that go with the old record.
    pub(in crate::storage::commit) freed: Vec<u64>,
    pages: VecDeque<Unwritten>,
    /// What those keep in memory.
    memory_bytes: usize,
    /// So many bytes may be written for what has changed.
    owed_bytes: usize,
}

impl WriteBack {
    pub(in crate::storage::commit) fn new(
        key: &[u8],
        layout: Layout,
        Shadow { pages, root, freed }: Shadow,
    ) -> WriteBack {
        let memory_bytes = pages.iter().map(|page| page.size.memory_bytes).sum();
        WriteBack { root: KeyValue::copied(key, root), layout, freed, pages: pages.into(), memory_bytes, owed_bytes: 0 }
    }

    /// The number of the first page that is not written.
    pub(in crate::storage::commit) fn written(&self) -> u64 {
        self.layout.next_page - self.pages.len() as u64
    }

    pub(in crate::storage::commit) fn has_pages_left(&self) -> bool {
        !self.pages.is_empty()
    }

    pub(in crate::storage::commit) fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// The next pages, as far as so many more bytes go.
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
