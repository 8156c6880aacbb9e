//! The in-memory state of the hints: per-key locks and usage counters.

use super::usage::HintUsage;
use crate::domain::causality::NodeTag;
use crate::domain::key::StorageKey;
use parking_lot::{Mutex, MutexGuard};
use std::sync::atomic::AtomicBool;

/// Enough that a handful of threads rarely meet.
const STRIPES: usize = 128;

/// Who is noting or taking away hints, and for which homes there may be any.
pub(in crate::replica) struct Hints {
    pub(super) stripes: Box<[Mutex<()>]>,
    /// For whom hints were found or noted in this incarnation.
    pub(in crate::replica) usage: HintUsage,
    /// Nothing is let go of any more.
    pub(super) closed: AtomicBool,
    /// What earlier incarnations kept is known.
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

    /// Held from before a change until its hint is in the batch; nothing to hold when the change notes none.
    pub(in crate::replica) fn hold(&self, key: &StorageKey, home: Option<NodeTag>) -> Option<MutexGuard<'_, ()>> {
        home.map(|_| self.lock(key))
    }
}
