//! Ends pauses of background work that are no longer safe, and applies the operator's settings to compaction.
//!
//! # Contract
//! - Work that reclaims disk space resumes once the disk is [nearly
//!   full](crate::storage::commit::store::Store::is_low_on_space), even if an operator paused it, and the node logs
//!   this.
//! - A reopened storage engine receives the current settings within a second.

use crate::replica::Replica;
use crate::runtime::throttle::task::{Pausing, Task};
use crate::runtime::ticks;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Calls [`apply`] periodically. Never returns.
pub async fn run(replica: &Replica) {
    loop {
        apply(replica);
        ticks::pause(POLL_INTERVAL).await;
    }
}

/// Applies the current pauses and rate limits.
pub fn apply(replica: &Replica) {
    let throttle = &replica.throttle;
    let frees_space = |task: &Task| matches!(task.pausing(), Pausing::WhileRoom(_));
    if replica.store().is_low_on_space() {
        for task in Task::ALL.into_iter().filter(frees_space).filter(|task| throttle.is_paused(*task)) {
            throttle.pause(task, None);
            tracing::warn!(
                task = task.name(),
                "the disk is nearly full, so work that reclaims space resumes although DYN.BACKGROUND paused it; \
                 check this node's disk"
            );
        }
    }
    let compaction = throttle.task(Task::Compaction);
    replica.store().steer_compaction(compaction.pause_left.is_some(), compaction.bytes_per_s_max);
}
