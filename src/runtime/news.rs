//! A value for whose changes several tasks wait.
//!
//! Tokio's `watch` wakes its receivers in a random order, which would keep a seed of the simulation from repeating its history.

use parking_lot::Mutex;
use tokio::sync::Notify;

/// A shared value that wakes its waiters in a fixed order.
#[derive(Default)]
pub struct News<T> {
    value: Mutex<T>,
    changed: Notify,
}

impl<T: Clone + PartialEq> News<T> {
    pub fn get(&self) -> T {
        self.value.lock().clone()
    }

    /// Replaces the value, and wakes the waiters if it differs.
    pub fn set(&self, value: T) {
        if std::mem::replace(&mut *self.value.lock(), value.clone()) != value {
            self.changed.notify_waiters();
        }
    }

    /// Waits until a condition holds, which is checked at once and after each change.
    pub async fn until(&self, is_met: impl Fn(&T) -> bool) {
        loop {
            let changed = self.changed.notified();
            if is_met(&self.get()) {
                return;
            }
            changed.await;
        }
    }
}
