//! Strays: copies in partitions for which this node stopped being a home node in a ring change.
//!
//! # Contract
//! - [`Replica::delete_strays`] is called once every home node has this node's data. It deletes only records without a
//!   hint; a copy that is held for an unreachable home node is deleted after it has been delivered.
//! - As long as strays may exist under a version of the ring, [`crate::dynamo::stability`] treats this node as holding
//!   copies for other nodes.

use super::Replica;
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::record::Record;
use crate::storage::commit::batch::{Batch, Edit};
use crate::storage::commit::paged::deltas::Skip;
use crate::storage::error::StorageError;
use bytes::Bytes;
use std::ops::ControlFlow;
use std::sync::atomic::Ordering;

/// The number of keys examined in one step.
const PAGE: usize = 1024;

impl Replica {
    /// Records that this node holds no strays under this ring version, apart from hinted copies.
    pub fn strays_gone(&self, version: u64) {
        self.strays_gone.store(version, Ordering::Release);
    }

    /// Records that this node has stopped serving clients, and so coordinates no more requests.
    pub fn retire(&self) {
        self.is_retired.store(true, Ordering::Release);
    }

    /// Whether this node was [retired](Replica::retire).
    pub fn is_retired(&self) -> bool {
        self.is_retired.load(Ordering::Acquire)
    }

    /// Whether there may be strays under this ring version.
    pub fn may_keep_strays(&self, version: u64) -> bool {
        self.strays_gone.load(Ordering::Acquire) != version
    }

    /// The first key of a database in a range. Reads the disk.
    pub fn first_key(&self, database: u8, from: &[u8], to: Option<&[u8]>) -> Result<Option<StorageKey>, StorageError> {
        self.store.commit_barrier()?;
        let mut first = None;
        self.store.scan_objects(from, to, Skip::All, &mut |key, _| {
            let key = StorageKey::from_bytes(Bytes::copy_from_slice(key));
            first = key.filter(|key| key.database() == database);
            if first.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        Ok(first)
    }

    /// Deletes a database's records in the first page of a range, except those with a hint. Returns how many were
    /// deleted, and the start of the next page, if there is one. Returns `None` while some copies have lost their hints,
    /// because those must stay until the rescan finds them. Reads the disk.
    pub fn delete_strays(
        self: &std::sync::Arc<Self>,
        database: u8,
        from: &[u8],
        to: Option<&[u8]>,
    ) -> Result<Option<(u64, Option<Bytes>)>, StorageError> {
        if !self.homes_with_orphans().is_empty() {
            return Ok(None);
        }
        self.store.commit_barrier()?;
        let (mut keys, mut deleted) = (Vec::new(), 0);
        self.store.scan_objects(from, to, Skip::All, &mut |key, _| {
            keys.push(Bytes::copy_from_slice(key));
            if keys.len() < PAGE { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        // Appending a zero byte gives the smallest key after this one.
        let next = keys.get(PAGE - 1).map(|last| Bytes::from([&last[..], &[0]].concat()));
        for key in keys {
            deleted += u64::from(self.delete_stray(database, key)?);
        }
        self.store.commit_barrier()?;
        Ok(Some((deleted, next)))
    }

    fn delete_stray(self: &std::sync::Arc<Self>, database: u8, name: Bytes) -> Result<bool, StorageError> {
        let Some(key) = StorageKey::from_bytes(name).filter(|key| key.database() == database) else { return Ok(false) };
        if self.has_index(&key) {
            self.store.load_index(key.as_bytes())?;
        }
        let held = self.hints.lock(&key);
        // Keep the record if it has a hint, including one that is being added or deleted.
        if self.is_hinted(&key, |_| true)? != Some(false) {
            return Ok(false);
        }
        let mut batch = Batch::freeing_space();
        let remove = |now: Option<Bytes>| {
            let Some(record) = now else { return (false, Edit::Keep) };
            if let Ok(record) = Record::decode(&record) {
                self.note_change(&key, &record.object, &Object::default());
            }
            (true, Edit::Remove)
        };
        let gone = (self.has_index(&key) && self.remove_indexed(&mut batch, &key, |_| true)?)
            || self.store.edit(&mut batch, key.as_bytes(), remove)?;
        self.submit(batch, false, drop);
        drop(held);
        Ok(gone)
    }
}
