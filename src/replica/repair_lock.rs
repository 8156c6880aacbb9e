//! The repair lock, which records the peer that is running an anti-entropy repair with this node. Only one peer holds
//! it at a time, so that two peers do not both send the data that this node lacks.

use crate::domain::causality::NodeId;
use crate::runtime::env::Instant;
use parking_lot::Mutex;
use std::time::Duration;

/// The lock expires if its holder does not renew it for this long.
const SILENCE_MAX: Duration = Duration::from_secs(3);

/// The holder of the repair lock, and the time of its last renewal.
#[derive(Debug, Default)]
pub struct RepairLock(Mutex<Option<(NodeId, Instant)>>);

impl RepairLock {
    /// Acquires or renews the lock for `node`. Returns false if another node holds it.
    pub fn acquire(&self, node: NodeId, now: Instant) -> bool {
        let mut holder = self.0.lock();
        let free = is_free(&holder, node, now);
        if free {
            *holder = Some((node, now));
        }
        free
    }

    /// Whether `node` could acquire the lock.
    pub fn is_free(&self, node: NodeId, now: Instant) -> bool {
        is_free(&self.0.lock(), node, now)
    }

    /// Releases the lock if `node` holds it.
    pub fn release(&self, node: NodeId) {
        let mut holder = self.0.lock();
        if holder.is_some_and(|(holder, _)| holder == node) {
            *holder = None;
        }
    }
}

fn is_free(holder: &Option<(NodeId, Instant)>, node: NodeId, now: Instant) -> bool {
    holder.is_none_or(|(holder, heard)| holder == node || now.duration_since(heard) > SILENCE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lock_is_exclusive_until_it_is_released_or_expires() {
        let (lock, a, b, now) = (RepairLock::default(), NodeId([1; 20]), NodeId([2; 20]), Instant::now());
        assert!(lock.is_free(b, now));
        assert!(lock.acquire(a, now));
        assert!(lock.is_free(a, now) && !lock.is_free(b, now));
        assert!(!lock.acquire(b, now));
        lock.release(b);
        assert!(!lock.acquire(b, now), "only the holder can release the lock");
        assert!(lock.acquire(a, now + SILENCE_MAX));
        assert!(!lock.acquire(b, now + SILENCE_MAX * 2), "the holder has renewed the lock");
        assert!(lock.acquire(b, now + SILENCE_MAX * 3));
        assert!(!lock.acquire(a, now + SILENCE_MAX * 3));
        lock.release(b);
        assert!(lock.acquire(a, now));
    }
}
