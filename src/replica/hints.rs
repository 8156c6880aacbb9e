//! Hint storage for hinted handoff (Dynamo paper §4.6). A hint records that this node holds a copy for a home node that
//! was unreachable. It is stored separately from the object, looked up for delivery, and deleted once the copy is
//! delivered.
//!
//! ```text
//! hint   home node's tag (8 bytes, big-endian) ‖ storage key → time of the hint and size of the object (see `state`)
//! ```
//!
//! # Contract
//! - A hint is deleted only if the local object is still the one that the home node acknowledged. Objects are compared
//!   byte for byte, and large collections by digest and context.
//! - Deleting the last hint of a key also deletes the record and its actor in the same commit, unless this node is
//!   itself a home node. A hint counts as the last one only when no other hint of the key is being written to or
//!   deleted from the disk.
//! - A write that adds a hint and a delivery that deletes one never overlap on the same key, and they reach the store
//!   in the order in which they changed the object. A delivery therefore never deletes a hint that it did not see.
//! - When a home node has too many hints, new ones are skipped or existing ones are dropped. The home node is first
//!   marked for a [`rescan`].

pub(super) mod state;
pub mod rescan;

use super::Replica;
use crate::domain::causality::{Context, NodeTag};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::digest::Digest;
use crate::domain::object::indexed::Indexed;
use crate::domain::object::record::{Record, is_large_collection, is_same, is_whole, object_bytes, whole_bytes};
use crate::dynamo::handoff::ALL_HOMES;
use crate::dynamo::handoff::hint_limits::{HintLimits, HomeHints};
use crate::storage::commit::batch::{Batch, Edit};
use crate::storage::commit::store::Done;
use crate::storage::engine::Keyspace;
use crate::storage::error::StorageError;
use bytes::Bytes;
use state::HintMeta;
use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;

const TAG_BYTES: usize = 8;

/// A copy that this node holds for a home node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HintedCopy {
    /// The home node to deliver to. [`ALL_HOMES`] means every home node of the key.
    pub home: NodeTag,
    pub key: StorageKey,
    /// The current record, or `None` if it no longer exists.
    record: Option<Bytes>,
    /// The encoded object, if the record does not contain all of it.
    object: Option<Bytes>,
    /// The digest and context of a large collection. They are compared with its index to detect changes.
    version: Option<(Digest, Context)>,
    /// The size of a collection that is delivered in pieces. Its record has not been read.
    pub large_bytes: Option<usize>,
}

impl HintedCopy {
    pub fn new(home: NodeTag, key: StorageKey, record: Option<Bytes>) -> HintedCopy {
        HintedCopy { home, key, record, object: None, version: None, large_bytes: None }
    }

    /// The number of bytes to transfer.
    pub fn bytes(&self) -> u64 {
        (self.key.as_bytes().len() + self.copy_bytes()) as u64
    }

    fn copy_bytes(&self) -> usize {
        self.large_bytes.unwrap_or_else(|| self.record.as_ref().map_or(0, whole_bytes))
    }

    /// The encoded object, or `None` if it no longer exists.
    pub fn object(&self) -> Option<Bytes> {
        self.object.clone().or_else(|| self.record.as_ref().map(object_bytes))
    }
}

/// A page of the copies held for one home node, in key order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HintedPage {
    /// The copies whose records are intact.
    pub kept: Vec<HintedCopy>,
    /// Whether hints were left out because they or their records are damaged.
    pub damaged: bool,
    /// The name of the last hint examined, if more may follow.
    pub last: Option<Bytes>,
}

impl Replica {
    /// Adds a hint that this object, of size `bytes`, is held for `home`.
    pub(super) fn note_hint(
        &self,
        batch: &mut Batch,
        key: &StorageKey,
        home: Option<NodeTag>,
        bytes: usize,
        now_ms: u64,
    ) {
        let Some(home) = home else { return };
        if is_broken(Mutation::HintForgotten) {
            return;
        }
        self.stats.hints_taken.fetch_add(1, Ordering::Relaxed);
        if !self.hints.reserve(home, bytes) {
            self.stats.hints_dropped.fetch_add(1, Ordering::Relaxed);
            return;
        }
        let meta = HintMeta { noted_ms: now_ms, bytes: u32::try_from(bytes).unwrap_or(u32::MAX) };
        self.store.put_meta(batch, Keyspace::Hints, name(home, key), Some(meta.encode()));
    }

    /// Finds and counts the hints that earlier incarnations stored. Reads the disk.
    pub fn find_hints(&self, now_ms: u64) -> Result<(), StorageError> {
        self.find_orphan_notes()?;
        let mut from = Some(0u64);
        while let Some(tag) = from {
            let mut found = None;
            self.store.scan(Keyspace::Hints, &tag.to_be_bytes(), None, &mut |name, _| {
                found = Some(home_of(name));
                ControlFlow::Break(())
            })?;
            let Some(home) = found else { break };
            self.recount_hints(home, now_ms)?;
            from = home.0.checked_add(1);
        }
        self.hints.found.store(true, Ordering::Release);
        Ok(())
    }

    /// Whether this node may hold copies for other nodes, with or without hints.
    pub fn keeps_copies(&self) -> bool {
        let all_known = self.hints.found.load(Ordering::Acquire);
        !all_known || self.store.hint_count() != Some(0) || !self.hints.with_orphans().is_empty()
    }

    /// The home nodes for which this node holds copies, or `None` if that is unknown. Reads the disk.
    pub fn homes_with_copies_here(&self) -> Option<BTreeSet<NodeTag>> {
        let mut homes =
            self.hints.found.load(Ordering::Acquire).then(|| BTreeSet::from_iter(self.homes_with_orphans()))?;
        for home in self.hinted_homes() {
            // Hints can become orphans meanwhile, and orphans can get hints again.
            if !self.hint_page(home, None, 1, 0).ok()?.is_empty() || self.hints.has_orphans(home) {
                homes.insert(home);
            }
        }
        Some(homes)
    }

    /// The home nodes for which there may be hints.
    pub fn hinted_homes(&self) -> Vec<NodeTag> {
        self.hints.homes()
    }

    /// Returns the hint usage of each home node. `reachable` reports whether a node appears to be up.
    pub fn home_hints(&self, reachable: impl Fn(NodeTag) -> bool) -> Vec<HomeHints> {
        let usage_of = |home| HomeHints {
            home,
            bytes: self.hints.bytes(home),
            full: self.hints.is_full(home),
            has_orphans: self.hints.has_orphans(home),
            reachable: reachable(home),
        };
        self.hints.homes().into_iter().map(usage_of).collect()
    }

    /// The approximate size of the copies held for a home node, in bytes.
    pub fn hinted_bytes(&self, home: NodeTag) -> u64 {
        self.hints.bytes(home)
    }

    /// The approximate size of all hinted copies, in bytes. A copy held for two nodes counts twice.
    pub fn hints_bytes(&self) -> u64 {
        self.hinted_homes().into_iter().map(|home| self.hinted_bytes(home)).sum()
    }

    /// The limits on the age and size of hints.
    pub fn hint_limits(&self) -> HintLimits {
        *self.hints.limits.lock()
    }

    /// Sets `hint-ttl-ms` and `hint-bytes-max`.
    pub fn set_hint_limits(&self, limits: HintLimits) {
        *self.hints.limits.lock() = limits;
    }

    /// Returns a page of the copies held for `home`, starting after the hint named `after`. The page ends at `keys_max`
    /// keys, or once it reaches `bytes_max` bytes. Reads the disk.
    pub fn hinted_copies(
        &self,
        home: NodeTag,
        after: Option<&Bytes>,
        keys_max: usize,
        bytes_max: usize,
    ) -> Result<HintedPage, StorageError> {
        let names = self.hint_page(home, after, keys_max, 0)?;
        let mut page = HintedPage::default();
        let (mut bytes, mut looked) = (0, 0);
        for (name, _) in &names {
            if bytes >= bytes_max {
                break;
            }
            looked += 1;
            let Some(key) = StorageKey::from_bytes(name.slice(TAG_BYTES..)) else {
                tracing::error!(name = %name.escape_ascii(), "a hint is damaged and was left in place; anti-entropy will find its copy; check this node's disk");
                page.damaged = true;
                continue;
            };
            if let Some(kept) = self.large_hinted_copy(home, &key) {
                bytes += kept.bytes() as usize;
                page.kept.push(kept);
                continue;
            }
            let record = self.store.get(key.as_bytes())?;
            let decoded = record.as_ref().map(Record::decode).transpose();
            let Ok(decoded) = decoded.map_err(|damage| self.note_damage(&key, &damage)) else {
                page.damaged = true;
                continue;
            };
            let long = decoded.filter(|_| record.as_deref().is_some_and(is_large_collection));
            let version = long.map(|Record { object, .. }| (object.digest(&key), object.context));
            let mut kept = HintedCopy { version, ..HintedCopy::new(home, key, record) };
            if kept.record.as_ref().is_some_and(|record| !is_whole(record)) {
                kept.object = self.object_now(&kept.key);
                if kept.object.is_none() {
                    page.damaged = true;
                    continue;
                }
            }
            bytes += kept.bytes() as usize;
            page.kept.push(kept);
        }
        if looked < names.len() || names.len() == keys_max {
            page.last = looked.checked_sub(1).map(|last| names[last].0.clone());
        }
        Ok(page)
    }

    /// Describes a hinted collection that is delivered in pieces. Returns `None` for any other key.
    fn large_hinted_copy(&self, home: NodeTag, key: &StorageKey) -> Option<HintedCopy> {
        let indexed = self.lend(key).filter(|indexed| !indexed.is_over(self.clock.now_ms()))?;
        let version = Some((indexed.summary(key).digest, indexed.context().clone()));
        Some(HintedCopy { version, large_bytes: Some(indexed.bytes()), ..HintedCopy::new(home, key.clone(), None) })
    }

    /// Returns the names and values of a home node's hints, starting after the hint named `after`.
    pub(super) fn hint_page(
        &self,
        home: NodeTag,
        after: Option<&Bytes>,
        keys_max: usize,
        now_ms: u64,
    ) -> Result<Vec<(Bytes, HintMeta)>, StorageError> {
        let from = match after {
            // Appending a zero byte gives the smallest key after this one.
            Some(after) => [&after[..], &[0]].concat(),
            None => home.0.to_be_bytes().to_vec(),
        };
        let to = home.0.checked_add(1).map(u64::to_be_bytes);
        let mut names = Vec::new();
        self.store.scan(Keyspace::Hints, &from, to.as_ref().map(|to| &to[..]), &mut |name, value| {
            if names.len() < keys_max {
                names.push((Bytes::copy_from_slice(name), HintMeta::decode(value, now_ms)));
            }
            if names.len() < keys_max { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        Ok(names)
    }

    /// Deletes a hint whose copy is on the home node's disk, provided that the object has not changed since. `stays` is
    /// called with the home nodes that have orphans. `stays` returns true to keep the object, either because this
    /// node is itself a home node or because one of those nodes may need the object. Returns whether the hint was
    /// deleted; `done` is called after the commit. May read the disk.
    pub fn ack_hint(
        self: &Arc<Self>,
        kept: &HintedCopy,
        stays: impl Fn(&[NodeTag]) -> bool,
        done: Done,
    ) -> Result<bool, StorageError> {
        if kept.version.is_some() {
            self.store.load_index(kept.key.as_bytes())?;
        }
        let held = self.hints.lock(&kept.key);
        if self.hints.closed.load(Ordering::Acquire) {
            return Err(StorageError::Stopped);
        }
        let keeps = match stays(&self.hints.with_orphans()) {
            true => true,
            false => match self.is_hinted(&kept.key, |home| home != kept.home)? {
                Some(keeps) => keeps,
                // If the last two hints were deleted concurrently, each would keep the record for the other, and the
                // record would never be deleted.
                None => return Ok(false),
            },
        };
        let mut batch = Batch::freeing_space();
        let same = match self.release_indexed(&mut batch, kept, keeps)? {
            Some(same) => same,
            None => self.release(&mut batch, kept, keeps)?,
        };
        if same {
            self.store.put_meta(&mut batch, Keyspace::Hints, name(kept.home, &kept.key), None);
            self.hints.release(kept.home, kept.copy_bytes());
            self.stats.hints_delivered.fetch_add(u64::from(kept.copy_bytes() > 0), Ordering::Relaxed);
        }
        self.submit(batch, false, done);
        drop(held);
        Ok(same)
    }

    /// Returns whether the record still equals the delivered copy. If so, removes it unless `keeps` is set.
    fn release(&self, batch: &mut Batch, kept: &HintedCopy, keeps: bool) -> Result<bool, StorageError> {
        self.store.edit(batch, kept.key.as_bytes(), |now| {
            let same = match (&now, &kept.record) {
                (Some(now), Some(then)) => is_same(now, then),
                (now, then) => now == then,
            };
            let Some(record) = now.filter(|_| same && !keeps) else { return (same, Edit::Keep) };
            if let Ok(record) = Record::decode(&record) {
                self.note_change(&kept.key, &record.object, &Object::default());
                self.stats.copies_given_back.fetch_add(1, Ordering::Relaxed);
            }
            (same, Edit::Remove)
        })
    }

    /// Like [`Self::release`], using the index of a large collection. Returns `None` if the index cannot decide.
    fn release_indexed(&self, batch: &mut Batch, kept: &HintedCopy, keeps: bool) -> Result<Option<bool>, StorageError> {
        let Some((digest, context)) = &kept.version else { return Ok(None) };
        let is_same = |indexed: &Indexed| indexed.summary(&kept.key).digest == *digest && indexed.context() == context;
        if !keeps && self.remove_indexed(batch, &kept.key, is_same)? {
            self.stats.copies_given_back.fetch_add(1, Ordering::Relaxed);
            return Ok(Some(true));
        }
        let same =
            self.store.edit_indexed(batch, kept.key.as_bytes(), |indexed| Some((is_same(indexed), Vec::new())))?;
        Ok(same.filter(|same| keeps || !same))
    }

    /// Stops deleting hinted copies and waits for running deletions, so that key counts taken afterwards stay correct.
    pub fn stop_acking_hints(&self) {
        self.hints.closed.store(true, Ordering::Release);
        self.hints.stripes.iter().for_each(|stripe| drop(stripe.lock()));
    }

    /// Whether the key has a hint for a home node that `of` selects. Returns `None` if one is being added or deleted.
    pub fn is_hinted(&self, key: &StorageKey, of: impl Fn(NodeTag) -> bool) -> Result<Option<bool>, StorageError> {
        let mut sure = true;
        for home in self.hinted_homes().into_iter().filter(|home| of(*home)) {
            match self.store.has_meta(Keyspace::Hints, &name(home, key))? {
                Some(true) => return Ok(Some(true)),
                Some(false) => {}
                None => sure = false,
            }
        }
        Ok(sure.then_some(false))
    }
}

fn name(home: NodeTag, key: &StorageKey) -> Bytes {
    Bytes::from([&home.0.to_be_bytes()[..], key.as_bytes()].concat())
}

fn home_of(name: &[u8]) -> NodeTag {
    name.first_chunk().map_or(ALL_HOMES, |tag| NodeTag(u64::from_be_bytes(*tag)))
}

#[cfg(test)]
mod tests;
