//! Reads this node's copies in key order, page by page, for another home node that is rebuilding.

use crate::domain::key::StorageKey;
use crate::domain::object::record::{Record, is_whole, object_bytes};
use crate::dynamo::message::rebuild::{PAGE_BYTES, Page};
use crate::replica::Replica;
use crate::storage::engine::Keyspace;
use crate::storage::error::StorageError;
use bytes::Bytes;
use std::ops::ControlFlow;

impl Replica {
    /// The records from `from` (included) to `to` (excluded), until the page is full. Of a damaged one only the key: the other
    /// homes have it, but nobody may take it for forgotten.
    pub fn page(&self, from: &[u8], to: Option<&[u8]>) -> Result<Page, StorageError> {
        self.store.commit_barrier()?;
        let (mut page, mut bytes) = (Page { gc_watermark: self.gc_watermark(), ..Page::default() }, 0);
        self.store.scan(Keyspace::Objects, from, to, &mut |key, value| {
            if bytes >= PAGE_BYTES {
                page.more = true;
                return ControlFlow::Break(());
            }
            let record = Bytes::copy_from_slice(value);
            let key = StorageKey::from_bytes(Bytes::copy_from_slice(key));
            if let Some(key) = key {
                let sound = Record::decode(&record);
                bytes += key.as_bytes().len() + record.len() + sound.as_ref().map_or(0, Record::blob_bytes);
                let object =
                    sound.map_or(Bytes::new(), |_| if is_whole(&record) { object_bytes(&record) } else { record });
                page.objects.push((key, object));
            }
            ControlFlow::Continue(())
        })?;
        // Only now: a visitor must not read.
        for (key, object) in page.objects.iter_mut().filter(|(_, object)| !is_whole(object)) {
            *object = self.object_now(key).unwrap_or_default();
        }
        Ok(page)
    }
}
