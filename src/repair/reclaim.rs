//! Flushes and compacts the whole store when ordinary compaction would free space too late.
//!
//! The storage engine compacts when it holds many removed records. To the engine, a tombstone is an ordinary record, so
//! it does not see the deleted values behind the tombstones that pile up while garbage collection is stalled. A full
//! node writes too little to cause any compaction.
//!
//! # Contract
//! - While garbage collection is stalled, the store is compacted before deleted values fill the disk. Nothing happens
//!   while the disk has plenty of room.
//! - After a handover, the store is compacted, because operators add a node in order to gain space.
//! - Once many deletions have ended, the memtables are flushed, and the store is compacted if an eighth of it is
//!   still garbage. A quiet node would otherwise keep that space. The count of freed bytes does not survive a restart, so a
//!   node also flushes soon after its start, and then compacts if half of its store is garbage.
//! - A node that refuses writes for lack of space compacts whenever its store has changed, for at most a tenth of the
//!   time.

use crate::repair::stability::StabilityDriver;
use crate::replica::Replica;
use crate::runtime::throttle::task::Task;
use crate::runtime::ticks;
use std::mem::{replace, take};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The store measures the free space once a second, so an earlier reading would still include the old files.
const PAUSE_MIN: Duration = Duration::from_secs(1);

/// A flush needs this much free space to start a new log segment and to write its table.
const FREE_BYTES_MIN: u64 = 8 << 20;

/// Deletions have ended if they free less than [`QUIET_BYTES_MAX`] in this time.
const QUIET_TIME: Duration = Duration::from_secs(10);
const QUIET_BYTES_MAX: u64 = 1 << 20;

/// For this many periods after a flush, the store may still be estimating its garbage, or merging a part of it.
const SETTLING_PERIODS: u32 = 12;

/// Less garbage is not worth any work on a quiet node.
const GARBAGE_BYTES_MIN: u64 = 16 << 20;

/// Decides what a node does after many deletions.
#[derive(Default)]
struct Aftermath {
    /// The bytes that were freed in this period, and in the earlier ones since the last flush.
    recent_bytes: u64,
    unflushed_bytes: u64,
    /// Whether the log may hold deletions from before the start.
    has_inherited: bool,
    /// Whether a handover has ended since the last period.
    has_handed_over: bool,
    /// After a flush, the garbage that justifies a compaction, and for how many more periods it does.
    compacts_from: u64,
    periods_left: u32,
}

#[derive(Debug, PartialEq)]
enum Cleanup {
    Flush,
    Compact,
}

impl Aftermath {
    /// Ends a period of [`QUIET_TIME`].
    fn end_period(&mut self, disk_bytes: u64, reclaimable_bytes: u64) -> Option<Cleanup> {
        let (recent_bytes, periods_left) = (take(&mut self.recent_bytes), take(&mut self.periods_left));
        let share = |parts: u64| GARBAGE_BYTES_MIN.max(disk_bytes / parts);
        self.unflushed_bytes += recent_bytes;
        if take(&mut self.has_handed_over) {
            self.unflushed_bytes = 0;
            return Some(Cleanup::Compact);
        }
        let has_freed = self.unflushed_bytes >= share(8);
        if recent_bytes < QUIET_BYTES_MAX && (take(&mut self.has_inherited) || has_freed) {
            (self.compacts_from, self.unflushed_bytes) =
                if has_freed { (share(8), 0) } else { (share(2), self.unflushed_bytes) };
            self.periods_left = SETTLING_PERIODS;
            return Some(Cleanup::Flush);
        }
        if periods_left > 0 && reclaimable_bytes >= self.compacts_from {
            return Some(Cleanup::Compact);
        }
        self.periods_left = periods_left.saturating_sub(1);
        None
    }
}

/// Runs forever.
pub async fn run(replica: Arc<Replica>, stability: Arc<StabilityDriver>) {
    let store = replica.store();
    let (mut deleted_bytes, mut compacted_bytes, mut rested_at) = (0, 0, Instant::now());
    let mut aftermath = Aftermath { has_inherited: store.disk_bytes() >= GARBAGE_BYTES_MIN, ..Aftermath::default() };
    let (mut period_began, mut tombstone_bytes) = (Instant::now(), 0u64);
    loop {
        ticks::pause(POLL_INTERVAL).await;
        let freed_bytes = replica.gc_candidates.take_freed_bytes();
        let earlier_tombstone_bytes = replace(&mut tombstone_bytes, replica.gc_candidates.tombstone_bytes());
        aftermath.recent_bytes += freed_bytes + earlier_tombstone_bytes.saturating_sub(tombstone_bytes);
        deleted_bytes = if stability.status().is_stalled { deleted_bytes + freed_bytes } else { 0 };
        let is_full = !store.is_writable() && Instant::now() >= rested_at && store.disk_bytes() != compacted_bytes;
        let is_due =
            is_full || (deleted_bytes > 0 && is_worthwhile(deleted_bytes, store.disk_bytes(), store.headroom_bytes()));
        let is_possible = || store.takes_removals() && store.stats().free_bytes >= FREE_BYTES_MIN;
        let has_period_ended = period_began.elapsed() >= QUIET_TIME;
        if !(is_due || has_period_ended) || !is_possible() || replica.throttle.is_paused(Task::Compaction) {
            continue;
        }
        if !is_due {
            period_began = Instant::now();
            aftermath.has_handed_over = replica.gc_candidates.take_handover();
            match aftermath.end_period(store.disk_bytes(), store.stats().background.reclaimable_bytes) {
                Some(Cleanup::Flush) => replica.reclaim().await,
                Some(Cleanup::Compact) => replica.compact().await,
                None => {}
            }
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
    fn a_node_cleans_up_once_its_deletions_have_ended() {
        let mut aftermath = Aftermath::default();
        let mut period = |freed_mib: u64, reclaimable_mib: u64| {
            aftermath.recent_bytes += freed_mib << 20;
            aftermath.end_period(800 << 20, reclaimable_mib << 20)
        };
        assert_eq!([period(99, 0), period(0, 500), period(1, 0)], [None, None, None]);
        assert_eq!([period(0, 0), period(0, 99)], [Some(Cleanup::Flush), None]);
        assert_eq!(
            [period(100, 0), period(0, 0), period(0, 100)],
            [None, Some(Cleanup::Flush), Some(Cleanup::Compact)]
        );
        assert_eq!(period(0, 100), None);
        for (calm_periods, last) in [(SETTLING_PERIODS - 1, Some(Cleanup::Compact)), (SETTLING_PERIODS, None)] {
            assert_eq!([period(100, 0), period(0, 0)], [None, Some(Cleanup::Flush)]);
            assert!((0..calm_periods).all(|_| period(0, 99).is_none()));
            assert_eq!(period(0, 100), last);
        }
    }

    #[test]
    fn a_node_that_starts_with_mostly_garbage_cleans_up_once() {
        for (reclaimable_mib, second) in [(399, None), (400, Some(Cleanup::Compact))] {
            let mut aftermath = Aftermath { has_inherited: true, ..Aftermath::default() };
            let periods = [(); 3].map(|()| aftermath.end_period(800 << 20, reclaimable_mib << 20));
            assert_eq!(periods, [Some(Cleanup::Flush), second, None]);
        }
    }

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
