//! Range scans over objects. A large collection is either returned as one record or left to be read through its B+
//! tree.

use super::paged::delta_chain::{block_key, key_after, record_of};
use super::paged::delta_writer::piece_bytes;
use super::paged::indexes::{QUICK_BYTES_MAX, Skip};
use super::store::Store;
use crate::domain::object::indexed::root::Layout;
use crate::domain::object::paged_bytes_min;
use crate::domain::object::record::{is_large_collection, is_root};
use crate::storage::engine::Keyspace;
use crate::storage::error::StorageError;
use bytes::Bytes;
use std::ops::ControlFlow;

/// A scan reads a collection of up to this size as one record. Indexing every such collection would fill the index
/// cache with unused entries.
fn read_whole_bytes_max() -> usize {
    2 * paged_bytes_min()
}

/// Like [`Visit`](crate::storage::engine::Visit), but a skipped value is passed as `None`.
type VisitSome<'a> = dyn FnMut(&[u8], Option<&[u8]>) -> ControlFlow<()> + 'a;

impl Store {
    /// Scans objects like [`Store::scan`]. For a skipped value, the visitor may call the store to read the index.
    pub fn scan_objects(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        skip: Skip,
        visit: &mut VisitSome<'_>,
    ) -> Result<(), StorageError> {
        let mut from = Bytes::copy_from_slice(from);
        loop {
            if to.is_some_and(|to| from[..] >= *to) {
                return Ok(());
            }
            let (mut long, mut skipped) = (None, None);
            self.shared.engine.scan(Keyspace::Objects, &from, to, &mut |key, value| {
                if let Some(owner) = record_of(key) {
                    // Seek past the other pages, of which there may be very many.
                    skipped = Some(key_after(owner));
                    return ControlFlow::Break(());
                }
                if is_large_collection(value) {
                    let is_quick = is_root(value) || (skip == Skip::Slow && value.len() <= QUICK_BYTES_MAX);
                    long = Some((Bytes::copy_from_slice(key), is_quick.then(|| Layout::of(value).ok()).flatten()));
                    return ControlFlow::Break(());
                }
                visit(key, Some(value))
            })?;
            if let Some(next) = skipped {
                from = next;
                continue;
            }
            // The engine must not be called while it scans.
            let Some((key, layout)) = long else { return Ok(()) };
            let flow = match self.skips(skip, &key, layout)? {
                true => visit(&key, None),
                false => match self.shared.newest_whole(&key)? {
                    Some(record) => visit(&key, Some(&record)),
                    None => ControlFlow::Continue(()),
                },
            };
            if flow.is_break() {
                return Ok(());
            }
            from = key_after(&key);
        }
    }

    /// Whether a scan skips the value of a large collection. `layout` is `None` if reading the layout would be slow.
    fn skips(&self, skip: Skip, key: &[u8], layout: Option<Layout>) -> Result<bool, StorageError> {
        let shared = &*self.shared;
        if skip == Skip::Nothing || skip == Skip::All || shared.indexes.is_open(key) {
            return Ok(skip != Skip::Nothing);
        }
        let Some(layout) = layout else { return Ok(skip == Skip::Slow) };
        let is_paged = layout.next_page > 0;
        let bytes_max = if is_paged { piece_bytes() } else { QUICK_BYTES_MAX };
        if skip == Skip::Slow && self.has_longer_chain(key, &layout, bytes_max)? {
            return Ok(true);
        }
        if is_paged && (skip != Skip::Slow || layout.bytes > read_whole_bytes_max()) {
            self.load_index(key)?;
        }
        Ok(shared.indexes.is_open(key))
    }

    /// Whether a record's delta blocks exceed `bytes_max` in total.
    fn has_longer_chain(&self, key: &[u8], layout: &Layout, bytes_max: usize) -> Result<bool, StorageError> {
        let (mut number, mut bytes) = (layout.first_block, 0);
        while bytes <= bytes_max
            && let Some(block) = self.shared.committed(&block_key(key, layout.name, number))?
        {
            (number, bytes) = (number + 1, bytes + block.len());
        }
        Ok(bytes > bytes_max)
    }
}
