//! Reads this node's copies for a transfer, one key or one page at a time, without assembling a large collection. Unlike
//! the reads for clients, these also work while the node rebuilds, and on a collection that has expired. All of them may
//! block on the disk.

use super::{Refusal, Replica};
use crate::domain::key::StorageKey;
use crate::domain::object::indexed::Indexed;
use crate::domain::object::indexed::pieces::whole_bytes_max;
use crate::domain::object::record::{Record, is_whole, object_bytes};
use crate::domain::object::summary::Summary;
use crate::domain::object::value::Metadata;
use crate::dynamo::message::rebuild::{IN_PIECES, PAGE_BYTES, Page};
use crate::storage::commit::paged::deltas::{IndexState, Skip};
use crate::storage::error::StorageError;
use bytes::Bytes;
use std::ops::ControlFlow;

impl Replica {
    /// Whether a key holds a collection that is too large to be transferred whole.
    pub fn moves_in_pieces(&self, key: &StorageKey) -> bool {
        !matches!(self.index_state(key), IndexState::Warm(bytes) if bytes <= whole_bytes_max())
            && self.inspect_index(key, Indexed::bytes).is_some_and(|bytes| bytes > whole_bytes_max())
    }

    /// Takes a snapshot of a collection that [moves in pieces](Replica::moves_in_pieces).
    pub fn lend(&self, key: &StorageKey) -> Option<Indexed> {
        self.moves_in_pieces(key).then(|| self.store.snapshot_for_transfer(key.as_bytes()).ok()?)?
    }

    /// Returns the summary of any key, and its metadata without members.
    pub fn describe(&self, key: &StorageKey) -> Result<(Summary, Metadata), Refusal> {
        if let Some(head) = self.inspect_index(key, |indexed| indexed.head(key)) {
            return Ok((head.summary, head.past.into_metadata()));
        }
        let metadata = self.peek(key)?.into_metadata();
        Ok((Summary::of(&metadata, key), metadata.without_members()))
    }

    /// Loads and reads a key's index. Returns `None` if it has none, or may hold members that were flushed.
    pub(super) fn inspect_index<T>(&self, key: &StorageKey, read: impl FnOnce(&Indexed) -> T) -> Option<T> {
        if self.index_state(key) == IndexState::None {
            return None;
        }
        self.store.load_index(key.as_bytes()).ok()?;
        let read = |indexed: &Indexed| self.flushes.spares(key.database(), indexed.lowest()).then(|| read(indexed));
        self.store.read_indexed(key.as_bytes(), read).ok()??
    }

    /// Reads the records in `from..to` in key order until the page is full, for another home node that is rebuilding. A
    /// damaged record is listed without its object, so that the other node does not assume that it was
    /// garbage-collected. A large collection is listed as [`IN_PIECES`].
    pub fn page(&self, from: &[u8], to: Option<&[u8]>) -> Result<Page, StorageError> {
        self.store.commit_barrier()?;
        let (mut page, mut bytes) = (Page { gc_watermark: self.gc_watermark(), ..Page::default() }, 0);
        let mut result = Ok(());
        self.store.scan_objects(from, to, Skip::Slow, &mut |key, value| {
            if bytes >= PAGE_BYTES {
                page.more = true;
                return ControlFlow::Break(());
            }
            let key = StorageKey::from_bytes(Bytes::copy_from_slice(key));
            if let Some(key) = key {
                let record = match value {
                    Some(value) => Bytes::copy_from_slice(value),
                    None if self.moves_in_pieces(&key) => {
                        // End the page here, so that a retry after an interruption does not transfer many large
                        // collections again.
                        bytes = PAGE_BYTES;
                        page.objects.push((key, IN_PIECES));
                        return ControlFlow::Continue(());
                    }
                    None => match self.store.get(key.as_bytes()) {
                        Ok(Some(record)) => record,
                        Ok(None) => return ControlFlow::Continue(()),
                        Err(error) => {
                            result = Err(error);
                            return ControlFlow::Break(());
                        }
                    },
                };
                let sound = Record::decode(&record);
                bytes += key.as_bytes().len() + record.len() + sound.as_ref().map_or(0, Record::blob_bytes);
                let object =
                    sound.map_or(Bytes::new(), |_| if is_whole(&record) { object_bytes(&record) } else { record });
                page.objects.push((key, object));
            }
            ControlFlow::Continue(())
        })?;
        result?;
        // Blob files must not be read during the scan.
        for (key, object) in page.objects.iter_mut().filter(|(_, object)| !is_whole(object)) {
            *object = self.object_now(key).unwrap_or_default();
        }
        Ok(page)
    }
}
