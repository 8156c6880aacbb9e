//! Holds the outcomes of commits until they are delivered to the submitters.
//!
//! One thread at a time delivers them, in submission order, without holding any lock that a commit needs.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};

use parking_lot::Mutex;

use super::queue::Completion;
use super::settings::Committed;
use crate::storage::error::StorageError;

/// What to tell a submitter, once all locks are released.
pub(super) type Outcome = (Completion, Result<Committed, StorageError>);

/// See the module.
#[derive(Default)]
pub(super) struct Outcomes {
    waiting: Mutex<VecDeque<Outcome>>,
    /// Held by who tells; empty otherwise.
    telling: Mutex<VecDeque<Outcome>>,
}

impl Outcomes {
    /// Adds those of a group. [`Outcomes::tell`] must follow.
    pub(super) fn add(&self, outcomes: impl Iterator<Item = Outcome>) {
        self.waiting.lock().extend(outcomes);
    }

    /// Tells everyone whose group is committed, in the order of submission. Whoever comes while somebody tells leaves it to
    /// that one, who looks once more before he goes.
    pub(super) fn tell(&self) {
        while let Some(mut telling) = self.telling.try_lock() {
            std::mem::swap(&mut *telling, &mut *self.waiting.lock());
            for (done, outcome) in telling.drain(..) {
                // One caller's mistake must not end the thread that everyone depends on.
                if catch_unwind(AssertUnwindSafe(|| done.tell(outcome))).is_err() {
                    tracing::error!(
                        "a completion callback panicked after a commit; the commit is not affected; \
                        please report this bug"
                    );
                }
            }
            drop(telling);
            if self.waiting.lock().is_empty() {
                return;
            }
        }
    }
}
