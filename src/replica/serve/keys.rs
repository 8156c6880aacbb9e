//! Lists this node's keys, page by page, for a cluster-wide scan ([`crate::dynamo::scan`]).
//!
//! # Contract
//! - All committed keys are listed, which includes every write that this node has acknowledged. A deleted key is listed
//!   as long as it has a record here, because another node may not know of the deletion. Only a sparse request
//!   lets the node skip the slots whose key count is zero.
//! - The node lists nothing if one of the requested slots is incomplete.

use crate::domain::object::record::{self, Record};
use crate::dynamo::message::keys::{KeysPage, KeysRequest, Listed, State};
use crate::dynamo::scan::page::{PageBuilder, is_of, key_of};
use crate::replica::Replica;
use crate::storage::commit::paged::deltas::{IndexState, Skip};
use crate::storage::error::StorageError;
use bytes::Bytes;
use std::ops::ControlFlow;

impl Replica {
    /// Lists one page of a database's keys from a given position. Returns `None` if a slot is incomplete. Reads the
    /// disk.
    pub fn keys(&self, request: &KeysRequest) -> Result<Option<KeysPage>, StorageError> {
        if self.is_incomplete_in(1 << request.database, &request.slots) {
            return Ok(None);
        }
        // Read the digest before any record, so that a later flush makes the caller verify the keys.
        let flush_digest = self.flush_digest(request.database);
        if self.has_never_held(request.database) {
            // The keys of all databases are interleaved, so a search would read every record.
            return Ok(Some(KeysPage { flush_digest, ..KeysPage::default() }));
        }
        let mut page = PageBuilder::new(request.keys_max);
        let mut until = None;
        let occupied = request.is_sparse.then(|| self.occupied_slots(request.database, &request.slots)).flatten();
        for slots in occupied.as_ref().unwrap_or(&request.slots) {
            let (first, to) = slots.range();
            let from = request.from.as_ref().max(&first[..]);
            self.store.scan_objects(from, to.as_ref().map(|to| to.as_slice()), Skip::Slow, &mut |key, value| {
                if let Some(end) = page.ends_before(key, value.map_or(0, <[u8]>::len)) {
                    until = Some(end.as_bytes().clone());
                    return ControlFlow::Break(());
                }
                if is_of(key, request.database) {
                    let listed = value.map_or_else(|| self.listed_by_index(key), |value| self.listed(key, value));
                    listed.into_iter().for_each(|listed| page.add(listed));
                }
                ControlFlow::Continue(())
            })?;
            if until.is_some() {
                break;
            }
        }
        Ok(Some(KeysPage { flush_digest, until, keys: page.into_keys() }))
    }

    /// Lists a large collection from its index. If the index cannot provide the key's state immediately, the entry has
    /// no state, and the caller must read the key.
    fn listed_by_index(&self, key: &[u8]) -> Option<Listed> {
        let key = key_of(key)?;
        let is_warm = matches!(self.index_state(&key), IndexState::Warm(_));
        let summary = is_warm.then(|| self.summary_indexed(&key, self.clock.now_ms())).flatten();
        let state = summary.map(|own| State { digest: own.digest, until_ms: own.newest.1.unwrap_or(u64::MAX) });
        Some(Listed { key, state })
    }

    /// Builds the listing entry of a record. Returns `None` if its key is malformed.
    fn listed(&self, key: &[u8], value: &[u8]) -> Option<Listed> {
        let key = key_of(key)?;
        if let Some((_, packed)) = record::packed(value)
            && self.flushes.spares(key.database(), packed.lowest())
        {
            let state = State { digest: packed.digest(&key), until_ms: packed.end().unwrap_or(u64::MAX) };
            return Some(Listed { key, state: Some(state) });
        }
        let state = match Record::decode(&Bytes::copy_from_slice(value)) {
            Ok(mut record) => {
                self.drop_flushed_siblings(key.database(), &mut record.object);
                Some(State::of(&key, &record.object))
            }
            Err(damage) => {
                self.note_damage(&key, &damage);
                None
            }
        };
        Some(Listed { key, state })
    }
}
