//! Drops hints without losing their copies, and later rescans the store for the copies that have no hint (orphans;
//! §4.6).
//!
//! [`crate::dynamo::handoff::hint_limits`] decides when these tasks run, and this module performs them. Everything here
//! reads the disk page by page, so call it only from threads that may block.
//!
//! # Contract
//! - [`Replica::trim`] persists the home node's mark before it drops the first hint. It never deletes an object.
//! - While a home node is marked, no copy that it may still need is deleted, even if other nodes have acknowledged that
//!   copy ([`Replica::ack_hint`]).
//! - After [`Replica::accept_hints`], the driver calls [`Replica::rescan`] page by page to the end. Every copy that
//!   existed at the start and needs a hint then has one. Only then may the driver call [`Replica::clear_orphans`].

use super::state::{HintMeta, ORPHANS_PREFIX};
use crate::domain::causality::NodeTag;
use crate::domain::key::StorageKey;
use crate::domain::object::record::whole_bytes;
use crate::replica::Replica;
use crate::storage::commit::batch::Batch;
use crate::storage::commit::paged::deltas::Skip;
use crate::storage::engine::Keyspace;
use crate::storage::error::StorageError;
use bytes::Bytes;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The number of hints or keys examined in one step.
const PAGE: usize = 1024;

/// The hint that a rescan creates for a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HintFor {
    /// No hint is needed.
    No,
    /// A hint for this home node.
    By(NodeTag),
    /// A hint for this home node, unless the copy already has a hint for any node.
    Unhinted(NodeTag),
}

/// The result of scanning one page of copies for orphans.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rescanned {
    /// The last key examined, or `None` if there are no more.
    pub last: Option<Bytes>,
    /// The number of bytes scanned.
    pub bytes: u64,
}

impl Replica {
    /// Counts a home node's hints. If they exceed the size or age limit, marks the node as having orphans and drops
    /// hints. Returns how many were dropped.
    pub fn trim(self: &Arc<Self>, home: NodeTag, now_ms: u64) -> Result<u64, StorageError> {
        let bounds = self.hint_limits();
        let is_old = |meta: &HintMeta| now_ms.saturating_sub(meta.noted_ms) > bounds.ttl_ms;
        let (mut bytes, old) = self.count_hints(home, now_ms, is_old)?;
        let over = bytes > bounds.bytes_max;
        if !over && old == 0 {
            return Ok(0);
        }
        self.set_orphans(home)?;
        if over {
            self.hints.set_full(home, true);
        }
        let bytes_left = if over { bounds.bytes_trimmed() } else { u64::MAX };
        let (mut after, mut dropped) = (None, 0);
        loop {
            let page = self.hint_page(home, after.as_ref(), PAGE, now_ms)?;
            let mut batch = Batch::freeing_space();
            for (name, meta) in &page {
                if is_old(meta) || bytes > bytes_left {
                    self.store.put_meta(&mut batch, Keyspace::Hints, name.clone(), None);
                    bytes = bytes.saturating_sub(meta.bytes.into());
                    dropped += 1;
                }
            }
            self.commit_now(batch, false)?;
            match page.last() {
                Some((last, _)) if page.len() == PAGE => after = Some(last.clone()),
                _ => break,
            }
        }
        self.hints.counted(home, bytes);
        self.stats.hints_dropped.fetch_add(dropped, Ordering::Relaxed);
        Ok(dropped)
    }

    /// Recomputes the total size of a home node's hinted copies.
    pub fn recount_hints(&self, home: NodeTag, now_ms: u64) -> Result<(), StorageError> {
        self.count_hints(home, now_ms, |_| false).map(drop)
    }

    /// Returns the total size of a home node's hinted copies, and the number of hints for which `old` is true.
    fn count_hints(
        &self,
        home: NodeTag,
        now_ms: u64,
        old: impl Fn(&HintMeta) -> bool,
    ) -> Result<(u64, u64), StorageError> {
        let (mut bytes, mut old_count, mut after) = (0, 0, None);
        loop {
            let page = self.hint_page(home, after.as_ref(), PAGE, now_ms)?;
            for (_, meta) in &page {
                bytes += u64::from(meta.bytes);
                old_count += u64::from(old(meta));
            }
            match page.last() {
                Some((last, _)) if page.len() == PAGE => after = Some(last.clone()),
                _ => break,
            }
        }
        self.hints.counted(home, bytes);
        Ok((bytes, old_count))
    }

    /// Records durably whether copies for `home` may have no hint. The mark schedules a search for them.
    pub(in crate::replica) fn mark_orphans(self: &Arc<Self>, home: NodeTag, is_set: bool) -> Result<(), StorageError> {
        let (mut batch, name) = (Batch::freeing_space(), [ORPHANS_PREFIX, &home.0.to_be_bytes()].concat());
        self.store.put_meta(&mut batch, Keyspace::Meta, Bytes::from(name), is_set.then(Bytes::new));
        self.commit_now(batch, true)?;
        self.hints.set_orphans(home, is_set);
        Ok(())
    }

    fn set_orphans(self: &Arc<Self>, home: NodeTag) -> Result<(), StorageError> {
        if self.hints.has_orphans(home) {
            return Ok(());
        }
        self.mark_orphans(home, true)?;
        tracing::warn!(
            home = format!("{:016x}", home.0),
            "dropping hints for this home node because they exceed the size or age limit; the copies are kept and \
             will be found by a rescan when it returns; check that node"
        );
        Ok(())
    }

    /// Clears a home node's orphan mark, once every copy that it needs has a hint again.
    pub fn clear_orphans(self: &Arc<Self>, home: NodeTag) -> Result<(), StorageError> {
        self.mark_orphans(home, false)
    }

    /// Resumes storing hints for this home node. Call it before searching for orphans.
    pub fn accept_hints(&self, home: NodeTag) -> Result<(), StorageError> {
        self.hints.set_full(home, false);
        // Wait until the copies stored without a hint are committed, so that the scan finds them.
        self.store.commit_barrier()
    }

    /// Scans a page of copies after the key `after`, and adds the hints that `wanted` asks for. Stops early when a home
    /// node's hints reach their limit.
    pub fn rescan(
        self: &Arc<Self>,
        after: Option<&Bytes>,
        now_ms: u64,
        wanted: impl Fn(&StorageKey) -> HintFor,
    ) -> Result<Rescanned, StorageError> {
        let from = after.map_or_else(Vec::new, |after| [&after[..], &[0]].concat());
        let (mut keys, mut bytes) = (Vec::new(), 0);
        self.store.scan_objects(&from, None, Skip::All, &mut |key, value| {
            keys.push(Bytes::copy_from_slice(key));
            bytes += (key.len() + value.map_or(0, <[u8]>::len)) as u64;
            if keys.len() < PAGE { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        let mut last = keys.last().filter(|_| keys.len() == PAGE).cloned();
        let bytes_max = self.hint_limits().bytes_trimmed();
        for name in keys {
            let Some(key) = StorageKey::from_bytes(name.clone()) else { continue };
            let (home, always) = match wanted(&key) {
                HintFor::No => continue,
                HintFor::By(home) => (home, true),
                HintFor::Unhinted(home) => (home, false),
            };
            self.hint_again(&key, home, always, now_ms)?;
            if self.hinted_bytes(home) > bytes_max {
                // Further hints would only be dropped again.
                last = Some(name);
                break;
            }
        }
        self.store.commit_barrier()?;
        Ok(Rescanned { last, bytes })
    }

    fn hint_again(
        self: &Arc<Self>,
        key: &StorageKey,
        home: NodeTag,
        always: bool,
        now_ms: u64,
    ) -> Result<(), StorageError> {
        // Hold the lock until the hint is submitted, so that a delivery either sees it or has already deleted the copy.
        let _held = self.hints.lock(key);
        let Some(record) = self.store.get_without_deltas(key.as_bytes())? else { return Ok(()) };
        if always || self.is_hinted(key, |_| true)? != Some(true) {
            let mut batch = Batch::new();
            self.note_hint(&mut batch, key, Some(home), whole_bytes(&record).max(self.paged_bytes(key)), now_ms);
            self.submit(batch, false, drop);
        }
        Ok(())
    }

    /// Loads the orphan marks that earlier incarnations stored.
    pub(super) fn find_orphan_notes(&self) -> Result<(), StorageError> {
        self.store.scan(Keyspace::Meta, ORPHANS_PREFIX, None, &mut |name, _| {
            let Some(tag) = name.strip_prefix(ORPHANS_PREFIX).and_then(|tag| tag.try_into().ok()) else {
                return ControlFlow::Break(());
            };
            self.hints.set_orphans(NodeTag(u64::from_be_bytes(tag)), true);
            ControlFlow::Continue(())
        })
    }

    /// The home nodes that may need copies that have no hint.
    pub fn homes_with_orphans(&self) -> Vec<NodeTag> {
        self.hints.with_orphans()
    }

    pub(in crate::replica) fn commit_now(self: &Arc<Self>, batch: Batch, sync: bool) -> Result<(), StorageError> {
        self.store.wait_for_commit(|done| self.submit(batch, sync, done))
    }
}

#[cfg(test)]
mod tests;
