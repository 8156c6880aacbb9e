//! Notices that reads reach the disk, and keeps them from blocking a serving thread.
//!
//! [Read-ahead](super::read_ahead) covers the records that a batch names. Only the command itself finds out which pages
//! and blobs it needs, so its thread [hands over](offload) its other tasks before it reads one.
//!
//! # Waits
//! Each such read takes a thread and its memory, so it waits for its [turn](Turns).

use crate::runtime::offload::{self, Turns};
use std::cell::Cell;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// The slow reads in progress in this process.
static READING: Turns = Turns::new();

/// One read that takes this long costs as much as a hundred handovers, whatever its cause.
const VERY_SLOW: Duration = Duration::from_millis(20);

/// A read that takes longer than this has waited either for the disk or for a CPU core.
const SLOW: Duration = Duration::from_micros(50);

/// Slow reads are common while more than one in this many of the last [`REMEMBERED`] reads came from the disk.
const SLOW_SHARE: u32 = 25;
const REMEMBERED: u32 = 64;

/// The value of [`SlowReads`] that means 100%.
const ALL: u32 = 1 << 20;

/// A thread checks the kernel's I/O counters once per this many slow reads.
const CHECK_EVERY: u32 = 8;

/// Whether a read that took this long waited for the disk.
///
/// The duration alone is not enough to decide: the readers themselves compete for the cores, which would keep reads
/// slow and read-ahead on.
fn was_from_disk(took: Duration) -> bool {
    thread_local! {
        /// The number of slow reads on this thread, the bytes that the thread had read from disks at the last check,
        /// and whether that byte count had grown since the check before.
        static CHECKED: Cell<(u32, u64, bool)> = const { Cell::new((0, 0, false)) };
    }
    if took <= SLOW {
        return false;
    }
    let (count, mut bytes, mut has_grown) = CHECKED.get();
    if count.is_multiple_of(CHECK_EVERY) {
        let now = disk_bytes_read();
        (bytes, has_grown) = (now.unwrap_or(0), now != Some(bytes));
    }
    CHECKED.set((count.wrapping_add(1), bytes, has_grown));
    has_grown
}

/// The bytes that this thread has read from disks; `None` if the kernel does not count them.
fn disk_bytes_read() -> Option<u64> {
    let counters = std::fs::read_to_string("/proc/thread-self/io").ok()?;
    counters.lines().find_map(|line| line.strip_prefix("read_bytes: "))?.parse().ok()
}

/// The recent share of reads that came from the disk, as a fraction of [`ALL`].
#[derive(Default)]
pub(super) struct SlowReads(AtomicU32);

impl SlowReads {
    /// Runs and counts a read of any thread.
    pub(super) fn run<T>(&self, read: impl FnOnce() -> T) -> T {
        let turn = self.are_common().then(|| READING.take());
        offload::wait_if(turn.is_some(), || self.count(read))
    }

    /// Runs and counts a read of a thread that may block.
    pub(super) fn count<T>(&self, read: impl FnOnce() -> T) -> T {
        let (begun, result) = (Instant::now(), read());
        match begun.elapsed() {
            took if took >= VERY_SLOW => self.0.store(ALL, Ordering::Relaxed),
            took => self.note(was_from_disk(took)),
        }
        result
    }

    pub(super) fn note(&self, was_from_disk: bool) {
        let slow = self.0.load(Ordering::Relaxed);
        let now = if was_from_disk { ALL } else { 0 };
        // Concurrent updates may be lost, which is acceptable for an estimate.
        self.0.store(slow - slow / REMEMBERED + now / REMEMBERED, Ordering::Relaxed);
    }

    pub(super) fn are_common(&self) -> bool {
        self.0.load(Ordering::Relaxed) > ALL / SLOW_SHARE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_estimate_follows_the_share_of_recent_disk_reads() {
        let reads = SlowReads::default();
        let note = |count: usize, was_from_disk: bool| (0..count).for_each(|_| reads.note(was_from_disk));
        note(100, false);
        note(1, true);
        assert!(!reads.are_common());
        note(10, true);
        assert!(reads.are_common());
        note(1_000, false);
        assert!(!reads.are_common());
    }

    #[test]
    fn a_slow_read_without_disk_io_does_not_count_as_a_disk_read() {
        let verdicts = (0..3 * CHECK_EVERY).map(|_| was_from_disk(2 * SLOW));
        assert_eq!(verdicts.collect::<Vec<_>>().pop(), Some(disk_bytes_read().is_none()));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_during_a_read_of_a_slow_disk() {
        let reads = SlowReads::default();
        reads.run(|| std::thread::sleep(VERY_SLOW));
        let reader = tokio::spawn(async move {
            let (sender, receiver) = std::sync::mpsc::channel();
            tokio::spawn(async move { sender.send(()) });
            reads.run(|| receiver.recv_timeout(Duration::from_secs(10)))
        });
        assert_eq!(reader.await.unwrap(), Ok(()));
    }
}
