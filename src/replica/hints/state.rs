//! The in-memory state of the hints: per-key locks and usage counters.

use super::usage::HintUsage;
use crate::domain::causality::NodeTag;
use crate::domain::key::StorageKey;
use parking_lot::{Mutex, MutexGuard};
use std::sync::atomic::AtomicBool;

/// The number of locks, chosen so that a handful of threads rarely contend.
const STRIPES: usize = 128;

/// The locks for adding and deleting hints, and the hint usage of each home node.
pub(in crate::replica) struct Hints {
    pub(super) stripes: Box<[Mutex<()>]>,
    /// The usage of each home node for which this incarnation has found or added hints.
    pub(in crate::replica) usage: HintUsage,
    /// Whether the deletion of delivered hints has been stopped.
    pub(super) closed: AtomicBool,
    /// Whether the hints of earlier incarnations have been loaded.
    pub(super) found: AtomicBool,
}

impl Default for Hints {
    fn default() -> Hints {
        Hints {
            stripes: (0..STRIPES).map(|_| Mutex::default()).collect(),
            usage: HintUsage::default(),
            closed: AtomicBool::new(false),
            found: AtomicBool::new(false),
        }
    }
}

impl Hints {
    pub(in crate::replica) fn lock(&self, key: &StorageKey) -> MutexGuard<'_, ()> {
        self.stripes[key.token().0 as usize % STRIPES].lock()
    }

    /// Locks the key if the write adds a hint. Hold the guard from before the write until the hint is in the batch.
    pub(in crate::replica) fn hold(&self, key: &StorageKey, home: Option<NodeTag>) -> Option<MutexGuard<'_, ()>> {
        home.map(|_| self.lock(key))
    }
}
