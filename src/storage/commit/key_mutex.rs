//! A mutex that several keys share, and that a slow writer can narrow to its own key.

use crate::runtime::offload;
use parking_lot::{Condvar, Mutex, MutexGuard};

#[derive(Default)]
pub(super) struct KeyMutex {
    /// The hashes of the keys whose guards have been narrowed.
    held: Mutex<Vec<u64>>,
    released: Condvar,
}

pub(super) struct KeyGuard<'a> {
    mutex: &'a KeyMutex,
    hash: u64,
    /// The guard of the shared mutex, or `None` once the lock has been narrowed to one key.
    shared: Option<MutexGuard<'a, Vec<u64>>>,
}

impl KeyMutex {
    #[inline]
    pub(super) fn lock(&self, hash: u64) -> KeyGuard<'_> {
        let mut held = offload::lock(&self.held);
        if !held.is_empty() {
            self.wait_for(hash, &mut held);
        }
        KeyGuard { mutex: self, hash, shared: Some(held) }
    }

    /// Whether a key may be locked.
    #[inline]
    pub(super) fn may_be_locked(&self, hash: u64) -> bool {
        self.held.try_lock().is_none_or(|held| held.contains(&hash))
    }

    /// Waits until all guards that exist now have been dropped.
    pub(super) fn wait_for_all(&self) {
        let mut held = self.held.lock();
        for hash in held.clone() {
            self.wait_for(hash, &mut held);
        }
    }

    #[cold]
    fn wait_for(&self, hash: u64, held: &mut MutexGuard<'_, Vec<u64>>) {
        if self.released.wait_while_for(held, |held| held.contains(&hash), offload::LOCK_PATIENCE).timed_out() {
            offload::wait_if(true, || self.released.wait_while(held, |held| held.contains(&hash)));
        }
    }
}

impl KeyGuard<'_> {
    /// Releases the shared mutex, and keeps only this guard's key locked.
    pub(super) fn narrow(&mut self) {
        if let Some(mut held) = self.shared.take() {
            held.push(self.hash);
        }
    }
}

impl Drop for KeyGuard<'_> {
    #[inline]
    fn drop(&mut self) {
        if self.shared.is_none() {
            let mut held = self.mutex.held.lock();
            held.retain(|hash| *hash != self.hash);
            // Unlock fairly, so that a writer that immediately locks again cannot starve the waiters.
            self.mutex.released.notify_all();
            MutexGuard::unlock_fair(held);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

    #[test]
    fn a_narrowed_guard_excludes_only_its_own_key() {
        let (mutex, count) = (KeyMutex::default(), AtomicU64::new(0));
        let mut other = mutex.lock(1);
        other.narrow();
        let increment = || {
            let mut guard = mutex.lock(2);
            guard.narrow();
            let before = count.load(Relaxed);
            std::thread::yield_now();
            count.store(before + 1, Relaxed);
        };
        std::thread::scope(|scope| (0..4).for_each(|_| drop(scope.spawn(|| (0..50).for_each(|_| increment())))));
        assert_eq!(count.into_inner(), 200);
    }
}
