//! Flushes and compacts the whole store when ordinary compaction would free space too late.
//!
//! The storage engine compacts when it holds many removed records. To the engine, a tombstone is an ordinary record, so
//! it does not see the deleted values behind the tombstones that pile up while garbage collection is stalled. A full
//! node writes too little to cause any compaction.
//!
//! # Contract
//! - While garbage collection is stalled, the store is compacted before deleted values fill the disk. Nothing happens
//!   while the disk has plenty of room.
//! - A node that refuses writes for lack of space compacts whenever its store has changed, for at most a tenth of the
//!   time.

use crate::repair::stability::StabilityDriver;
use crate::replica::Replica;
use crate::runtime::throttle::task::Task;
use crate::runtime::ticks;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The store measures the free space once a second, so an earlier reading would still include the old files.
const PAUSE_MIN: Duration = Duration::from_secs(1);

/// A flush needs this much free space to start a new log segment and to write its table.
const FREE_BYTES_MIN: u64 = 8 << 20;

/// Runs forever.
pub async fn run(replica: Arc<Replica>, stability: Arc<StabilityDriver>) {
    let store = replica.store();
    let (mut deleted_bytes, mut compacted_bytes, mut rested_at) = (0, 0, Instant::now());
    loop {
        ticks::pause(POLL_INTERVAL).await;
        let freed_bytes = replica.gc_candidates.take_freed_bytes();
        deleted_bytes = if stability.status().is_stalled { deleted_bytes + freed_bytes } else { 0 };
        let is_full = !store.is_writable() && Instant::now() >= rested_at && store.disk_bytes() != compacted_bytes;
        let is_due =
            is_full || (deleted_bytes > 0 && is_worthwhile(deleted_bytes, store.disk_bytes(), store.headroom_bytes()));
        let is_possible = || store.takes_removals() && store.stats().free_bytes >= FREE_BYTES_MIN;
        if !is_due || !is_possible() || replica.throttle.is_paused(Task::Compaction) {
            continue;
        }
        let begun = Instant::now();
        replica.compact().await;
        (deleted_bytes, compacted_bytes, rested_at) = (0, store.disk_bytes(), Instant::now() + 9 * begun.elapsed());
        sleep(PAUSE_MIN).await;
    }
}

/// Whether to compact a store of `disk_bytes` that can grow by `headroom_bytes`. A compaction needs room for its output,
/// so it starts early if it frees a good share of the store, and otherwise as late as possible.
fn is_worthwhile(deleted_bytes: u64, disk_bytes: u64, headroom_bytes: u64) -> bool {
    let garbage_bytes = deleted_bytes.min(disk_bytes);
    (garbage_bytes >= disk_bytes / 4 && disk_bytes >= headroom_bytes / 2)
        || garbage_bytes >= headroom_bytes.max(disk_bytes / 256)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_is_compacted_only_when_its_garbage_matters() {
        const GIB: u64 = 1 << 30;
        assert!(!is_worthwhile(900 * GIB, 10 * GIB, 500 * GIB), "the disk has plenty of room");
        assert!(is_worthwhile(100 * GIB, 400 * GIB, 500 * GIB));
        assert!(!is_worthwhile(20 * GIB, 900 * GIB, 50 * GIB), "little is gained by rewriting so much");
        assert!(is_worthwhile(30 * GIB, 900 * GIB, 30 * GIB));
        assert!(!is_worthwhile(GIB, 900 * GIB, 0));
    }
}
