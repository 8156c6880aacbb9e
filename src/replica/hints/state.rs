//! The in-memory state of the hints: per-key locks, the bytes held for each home node, and the home nodes that have
//! copies without a hint (orphans).
//!
//! # Contract
//! - [`Hints::reserve`] runs in every write that adds a hint, so it costs only a read lock and an addition.
//! - Byte counts are approximate. A rewritten copy is counted again until the home node's hints are recounted
//!   ([`Hints::counted`]).
//! - A home node is durably marked before its first hint is dropped or skipped; see
//!   [`crate::dynamo::handoff::hint_limits`].
//!
//! ```text
//! hint value   u64 Unix ms of the latest hint, u32 size of the object at that time (both little-endian);
//!              empty (older versions): treated as a new hint of size 0
//! mark         in Meta, "strays:" ‖ home node's tag (8 bytes, big-endian) → empty
//! ```

use crate::domain::causality::NodeTag;
use crate::domain::key::StorageKey;
use crate::dynamo::handoff::hint_limits::HintLimits;
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard, RwLock};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// The number of locks, chosen so that a handful of threads rarely contend.
const STRIPES: usize = 128;

/// The prefix of an orphan mark's key. The home node's tag follows it.
pub(super) const ORPHANS_PREFIX: &[u8] = b"strays:";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::replica) struct HintMeta {
    pub noted_ms: u64,
    pub bytes: u32,
}

impl HintMeta {
    pub fn encode(self) -> Bytes {
        Bytes::from([&self.noted_ms.to_le_bytes()[..], &self.bytes.to_le_bytes()].concat())
    }

    pub fn decode(value: &[u8], now_ms: u64) -> HintMeta {
        let noted_ms = value.first_chunk().map_or(now_ms, |ms| u64::from_le_bytes(*ms));
        let bytes = value.get(8..).and_then(|rest| rest.first_chunk()).map_or(0, |bytes| u32::from_le_bytes(*bytes));
        HintMeta { noted_ms, bytes }
    }
}

/// The hint usage of one home node.
#[derive(Debug, Default)]
pub(super) struct Usage {
    bytes: AtomicU64,
    full: AtomicBool,
    /// Whether copies for this home node may have no hint.
    has_orphans: AtomicBool,
}

/// The locks for adding and deleting hints, and the hint usage of all home nodes.
pub(in crate::replica) struct Hints {
    pub(super) stripes: Box<[Mutex<()>]>,
    /// Whether the deletion of delivered hints has been stopped.
    pub(super) closed: AtomicBool,
    /// Whether the hints of earlier incarnations have been loaded.
    pub(super) found: AtomicBool,
    /// The home nodes for which this incarnation has found or added hints. It has at most one entry for each node that
    /// has ever been a member.
    by_home: RwLock<BTreeMap<NodeTag, Arc<Usage>>>,
    pub(super) limits: Mutex<HintLimits>,
}

impl Default for Hints {
    /// Starts without limits.
    fn default() -> Hints {
        Hints {
            stripes: (0..STRIPES).map(|_| Mutex::default()).collect(),
            closed: AtomicBool::new(false),
            found: AtomicBool::new(false),
            by_home: RwLock::default(),
            limits: Mutex::new(HintLimits { ttl_ms: u64::MAX, bytes_max: u64::MAX }),
        }
    }
}

impl Hints {
    pub fn lock(&self, key: &StorageKey) -> MutexGuard<'_, ()> {
        self.stripes[key.token().0 as usize % STRIPES].lock()
    }

    /// Locks the key if the write adds a hint. Hold the guard from before the write until the hint is in the batch.
    pub fn hold(&self, key: &StorageKey, home: Option<NodeTag>) -> Option<MutexGuard<'_, ()>> {
        home.map(|_| self.lock(key))
    }

    /// Accounts for a new hint. Returns false if the home node is at its limit, in which case it is already marked as
    /// having orphans.
    pub fn reserve(&self, home: NodeTag, bytes: usize) -> bool {
        // Release the read lock before `home` takes the write lock.
        let known = self.by_home.read().get(&home).cloned();
        let home = known.unwrap_or_else(|| self.home(home));
        if home.full.load(Ordering::Acquire) {
            return false;
        }
        home.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        true
    }

    /// Accounts for a deleted hint.
    pub fn release(&self, home: NodeTag, bytes: usize) {
        if let Some(home) = self.by_home.read().get(&home) {
            let less = |now: u64| Some(now.saturating_sub(bytes as u64));
            // The closure always returns `Some`, so this cannot fail.
            let _ = home.bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, less);
        }
    }

    /// Sets a home node's usage to the result of a recount.
    pub fn counted(&self, home: NodeTag, bytes: u64) {
        self.home(home).bytes.store(bytes, Ordering::Relaxed);
    }

    /// Stops or resumes storing hints for a home node. Mark it as having orphans before stopping.
    pub fn set_full(&self, home: NodeTag, full: bool) {
        self.home(home).full.store(full, Ordering::Release);
    }

    pub fn is_full(&self, home: NodeTag) -> bool {
        self.by_home.read().get(&home).is_some_and(|home| home.full.load(Ordering::Acquire))
    }

    pub fn bytes(&self, home: NodeTag) -> u64 {
        self.by_home.read().get(&home).map_or(0, |home| home.bytes.load(Ordering::Relaxed))
    }

    pub fn homes(&self) -> Vec<NodeTag> {
        self.by_home.read().keys().copied().collect()
    }

    pub fn set_orphans(&self, home: NodeTag, has_orphans: bool) {
        self.home(home).has_orphans.store(has_orphans, Ordering::Release);
    }

    pub fn has_orphans(&self, home: NodeTag) -> bool {
        self.by_home.read().get(&home).is_some_and(|home| home.has_orphans.load(Ordering::Acquire))
    }

    pub fn with_orphans(&self) -> Vec<NodeTag> {
        let by_home = self.by_home.read();
        by_home.iter().filter(|(_, usage)| usage.has_orphans.load(Ordering::Acquire)).map(|(home, _)| *home).collect()
    }

    fn home(&self, home: NodeTag) -> Arc<Usage> {
        self.by_home.write().entry(home).or_default().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hint_value_round_trips_and_an_empty_one_counts_as_new() {
        let meta = HintMeta { noted_ms: 1 << 40, bytes: 77 };
        assert_eq!(HintMeta::decode(&meta.encode(), 5), meta);
        assert_eq!(HintMeta::decode(&[], 5), HintMeta { noted_ms: 5, bytes: 0 });
    }

    #[test]
    fn reserve_fails_for_a_home_node_at_its_limit() {
        let (usage, home) = (Hints::default(), NodeTag(3));
        assert!(usage.reserve(home, 10) && usage.reserve(home, 5));
        usage.release(home, 3);
        assert_eq!((usage.bytes(home), usage.homes()), (12, vec![home]));
        usage.set_full(home, true);
        assert!(!usage.reserve(home, 10));
        assert_eq!(usage.bytes(home), 12);
        usage.release(home, 100);
        assert_eq!(usage.bytes(home), 0);
    }
}
