//! The in-memory state of a rebuild: which slots are incomplete or lost, and the progress of the current pass.

use crate::domain::key::slot_set::SlotSet;
use crate::storage::data_dir::DataDir;
use parking_lot::{Mutex, RwLock};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tokio::sync::Notify;

/// What this node knows about lost data.
#[derive(Default)]
pub(in crate::replica) struct Rebuild {
    pub(super) incomplete: RarelyFilled,
    pub(super) lost: RarelyFilled,
    /// Held while `incomplete` changes.
    pub(super) pass: Mutex<Pass>,
    /// Where losses are recorded; `None` in unit tests. Held while the record is written.
    pub(super) data_dir: Mutex<Option<Arc<DataDir>>>,
    /// How many losses were found in this incarnation.
    pub(super) found: AtomicU64,
    /// Partitions that are still to be copied from other home nodes.
    pub(super) left: AtomicU64,
    pub(super) again: Notify,
}

/// The slots that the current rebuild pass must not mark as complete.
#[derive(Default)]
pub(super) struct Pass {
    pub(super) lost_since_start: SlotSet,
    /// How many calls of [`Replica::report_loss_while`] are still discarding data.
    pub(super) discarding: usize,
}

/// A set that every request consults, and that is almost always empty. Reading an empty one takes no lock.
#[derive(Default)]
pub(super) struct RarelyFilled {
    pub(super) is_filled: AtomicBool,
    pub(super) slots: RwLock<SlotSet>,
}

impl RarelyFilled {
    #[inline]
    pub(super) fn read<T>(&self, read: impl FnOnce(&SlotSet) -> T) -> Option<T> {
        self.is_filled.load(Ordering::Acquire).then(|| read(&self.slots.read()))
    }

    pub(super) fn change(&self, change: impl FnOnce(&mut SlotSet)) {
        let mut slots = self.slots.write();
        change(&mut slots);
        self.is_filled.store(!slots.is_empty(), Ordering::Release);
    }
}
