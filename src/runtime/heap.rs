//! Lets a thread that is about to go idle give up its heap.
//!
//! The allocator keeps a freed block for the thread that allocated it. The threads of the blocking pool take turns, so
//! each idle one would otherwise keep the memory of its last job, and its part of the caches long after that was
//! evicted.

use std::sync::OnceLock;

/// How and when threads give up their heaps.
#[derive(Clone, Copy)]
pub struct Policy {
    /// The allocator's function that prepares a thread for many short-lived allocations.
    pub prepare: fn(),
    /// The allocator's function that gives up the calling thread's heap.
    pub release: fn(),
    /// Whether a thread calls it after every job. That costs CPU time, so it is only for a node with little memory.
    pub after_every_job: bool,
}

static POLICY: OnceLock<Policy> = OnceLock::new();

/// Sets the policy of the process. Until then, no heap is released.
pub fn set_policy(policy: Policy) {
    POLICY.get_or_init(|| policy);
}

/// Call it once on each thread that may serve requests.
pub fn prepare() {
    if let Some(policy) = POLICY.get() {
        (policy.prepare)();
    }
}

/// Lets other threads reuse this thread's blocks as they are freed. Call it after a job that has used megabytes.
pub fn release() {
    if let Some(policy) = POLICY.get() {
        (policy.release)();
    }
}

/// Releases this thread's heap if the policy asks for that after every job.
pub fn end_job() {
    if POLICY.get().is_some_and(|policy| policy.after_every_job) {
        release();
    }
}
