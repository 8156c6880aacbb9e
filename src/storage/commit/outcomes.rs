//! Holds the outcomes of commits until they are delivered to the submitters.
//!
//! One thread at a time delivers them, first in, first out, without holding any lock that a commit needs.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};

use parking_lot::Mutex;

use super::queue::Completion;
use super::settings::Committed;
use crate::storage::error::StorageError;

/// A submitter's callback and its result, to be delivered after all locks are released.
pub(super) type Outcome = (Completion, Result<Committed, StorageError>);

/// The queue of undelivered outcomes.
#[derive(Default)]
pub(super) struct Outcomes {
    waiting: Mutex<VecDeque<Outcome>>,
    /// The outcomes being delivered, locked by the delivering thread. Empty at other times.
    delivering: Mutex<VecDeque<Outcome>>,
}

impl Outcomes {
    /// Queues the outcomes of a group. The caller must then call [`Outcomes::deliver`].
    pub(super) fn add(&self, outcomes: impl Iterator<Item = Outcome>) {
        self.waiting.lock().extend(outcomes);
    }

    /// Delivers the queued outcomes in order. If another thread is already delivering, this returns at once,
    /// because that thread checks the queue again before it stops.
    pub(super) fn deliver(&self) {
        while let Some(mut delivering) = self.delivering.try_lock() {
            std::mem::swap(&mut *delivering, &mut *self.waiting.lock());
            for (done, outcome) in delivering.drain(..) {
                // A panic in one callback must not stop the thread that all commits depend on.
                if catch_unwind(AssertUnwindSafe(|| done.deliver(outcome))).is_err() {
                    tracing::error!(
                        "a completion callback panicked after a commit; the commit is not affected; \
                        please report this bug"
                    );
                }
            }
            drop(delivering);
            if self.waiting.lock().is_empty() {
                return;
            }
        }
    }
}
