//! Lets a thread that is about to go idle give up its heap.
//!
//! The allocator keeps a freed block for the thread that allocated it. The threads of the blocking pool take turns at
//! filling the caches, so each idle one would otherwise keep its part of them long after that was evicted.

use std::sync::OnceLock;

static RELEASE: OnceLock<fn()> = OnceLock::new();

/// Sets the function that [`release`] calls. Releasing costs CPU time, so only a node with little memory sets one.
pub fn set_release(release: fn()) {
    RELEASE.get_or_init(|| release);
}

/// Lets other threads reuse this thread's blocks as they are freed.
pub(super) fn release() {
    if let Some(release) = RELEASE.get() {
        release();
    }
}
