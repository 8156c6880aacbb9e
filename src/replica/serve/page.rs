//! Reads this node's copies in key order, page by page, for another home node that is rebuilding.

use crate::domain::key::StorageKey;
use crate::domain::object::record::{Record, is_whole, object_bytes};
use crate::dynamo::message::rebuild::{IN_PIECES, PAGE_BYTES, Page};
use crate::replica::Replica;
use crate::storage::commit::paged::deltas::Skip;
use crate::storage::error::StorageError;
use bytes::Bytes;
use std::ops::ControlFlow;

impl Replica {
    /// Reads the records in `from..to` until the page is full. A damaged record is listed without its object, so that
    /// the other node does not assume that it was garbage-collected. A large collection is listed as [`IN_PIECES`].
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
