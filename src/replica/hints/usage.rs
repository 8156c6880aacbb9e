//! Hint accounting: the bytes held for each home node, and the home nodes that have copies without a hint (orphans).
//!
//! # Contract
//! - [`HintUsage::reserve`] runs in every write that adds a hint, so it costs only a read lock and an addition.
//! - Byte counts are approximate. A rewritten copy is counted again until the home node's hints are recounted
//!   ([`HintUsage::counted`]).
//! - A home node is durably marked before its first hint is dropped or skipped; see
//!   [`crate::dynamo::handoff::hint_limits`].
//!
//! ```text
//! hint value   u64 Unix ms of the latest hint, u32 size of the object at that time (both little-endian);
//!              empty (older versions): treated as a new hint of size 0
//! mark         in Meta, "strays:" ‖ home node's tag (8 bytes, big-endian) → empty
//! ```

use crate::domain::causality::NodeTag;
use crate::dynamo::handoff::hint_limits::HintLimits;
use bytes::Bytes;
use parking_lot::RwLock;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Before the tag in a mark's name.
pub(super) const ORPHANS_PREFIX: &[u8] = b"strays:";

/// The value of a hint.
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

/// What lies here for one home.
#[derive(Debug, Default)]
pub(super) struct Usage {
    bytes: AtomicU64,
    full: AtomicBool,
}

/// The usage by home. Homes: at most as many as there ever were members.
#[derive(Debug)]
pub(in crate::replica) struct HintUsage {
    by_home: RwLock<BTreeMap<NodeTag, Arc<Usage>>>,
    orphans: RwLock<BTreeSet<NodeTag>>,
    ttl_ms: AtomicU64,
    bytes_max: AtomicU64,
}

impl Default for HintUsage {
    /// Unbounded.
    fn default() -> HintUsage {
        HintUsage {
            by_home: RwLock::default(),
            orphans: RwLock::default(),
            ttl_ms: AtomicU64::new(u64::MAX),
            bytes_max: AtomicU64::new(u64::MAX),
        }
    }
}

impl HintUsage {
    /// A hint is to be noted. False: its home has as many as it may, and orphans are noted.
    pub fn reserve(&self, home: NodeTag, bytes: usize) -> bool {
        // Let go of the lock before the other one is asked for.
        let known = self.by_home.read().get(&home).cloned();
        let home = known.unwrap_or_else(|| self.home(home));
        if home.full.load(Ordering::Acquire) {
            return false;
        }
        home.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        true
    }

    /// A hint was taken away.
    pub fn release(&self, home: NodeTag, bytes: usize) {
        if let Some(home) = self.by_home.read().get(&home) {
            let less = |now: u64| Some(now.saturating_sub(bytes as u64));
            // It always changes something.
            let _ = home.bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, less);
        }
    }

    /// The hints of a home were counted.
    pub fn counted(&self, home: NodeTag, bytes: u64) {
        self.home(home).bytes.store(bytes, Ordering::Relaxed);
    }

    /// Nothing is noted for a home any more, or something is again. Mark it before.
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

    /// There may be hints for a home, or copies that want one.
    pub fn add(&self, home: NodeTag) {
        drop(self.home(home));
    }

    pub fn set_orphans(&self, home: NodeTag, orphans: bool) {
        let mut all = self.orphans.write();
        if orphans {
            all.insert(home)
        } else {
            all.remove(&home)
        };
    }

    pub fn has_orphans(&self, home: NodeTag) -> bool {
        self.orphans.read().contains(&home)
    }

    pub fn with_orphans(&self) -> Vec<NodeTag> {
        self.orphans.read().iter().copied().collect()
    }

    pub fn set_bounds(&self, bounds: HintLimits) {
        self.ttl_ms.store(bounds.ttl_ms, Ordering::Relaxed);
        self.bytes_max.store(bounds.bytes_max, Ordering::Relaxed);
    }

    pub fn bounds(&self) -> HintLimits {
        HintLimits { ttl_ms: self.ttl_ms.load(Ordering::Relaxed), bytes_max: self.bytes_max.load(Ordering::Relaxed) }
    }

    fn home(&self, home: NodeTag) -> Arc<Usage> {
        self.by_home.write().entry(home).or_default().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hints_come_back_and_older_ones_count_as_new() {
        let meta = HintMeta { noted_ms: 1 << 40, bytes: 77 };
        assert_eq!(HintMeta::decode(&meta.encode(), 5), meta);
        assert_eq!(HintMeta::decode(&[], 5), HintMeta { noted_ms: 5, bytes: 0 });
    }

    #[test]
    fn at_its_limit_nothing_is_taken_in() {
        let (usage, home) = (HintUsage::default(), NodeTag(3));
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
