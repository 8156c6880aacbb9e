//! Read-ahead for batches: when the disk is slow, dedicated threads read a batch's records in parallel.
//!
//! Reading a record from disk costs as much as reading a hundred from memory. If the serving thread read them one by
//! one, their latencies would add up and all its other clients would wait too. When recent reads have been slow, the
//! batch therefore waits while its keys are read in parallel, and it finds the records in memory when it runs.
//!
//! # Contract
//! - Read-ahead affects only timing. A record that was not read ahead is read on demand.
//! - A [`Pending`] completes when all its keys have been read, a reader panics, or the engine closes.
//! - The queue is bounded, because each batch in it has a caller that is waiting for that batch.

use std::cell::Cell;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use tokio::sync::oneshot;

use crate::storage::engine::Pending;

/// How many records are read in parallel. This quadruples the throughput of an SSD.
pub(super) const READERS: usize = 8;

/// The number of keys that a reader takes at a time.
pub(super) const KEYS_PER_TURN: usize = 4;

/// A read of the SSTables that takes longer than this has waited either for the disk or for a CPU core.
const SLOW: Duration = Duration::from_micros(50);

/// Read-ahead is on while more than one in this many of the last [`REMEMBERED`] reads came from the disk.
const SLOW_SHARE: u32 = 25;
const REMEMBERED: u32 = 64;

/// The value of [`ReadAhead::slow`] that means 100%.
const ALL: u32 = 1 << 20;

/// A thread checks the kernel's I/O counters once per this many slow reads.
const CHECK_EVERY: u32 = 8;

/// Whether a read of the tables that took this long waited for the disk.
///
/// The duration alone is not enough to decide: the readers themselves compete for the cores, which would keep reads
/// slow and read-ahead on.
pub(super) fn was_from_disk(took: Duration) -> bool {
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

/// Keys to be read.
pub(super) struct ReadJob {
    pub(super) keys: Vec<Bytes>,
    /// Dropped by the last reader, which completes the [`Pending`].
    _done: oneshot::Sender<()>,
}

#[derive(Default)]
struct Queue {
    /// Each batch, with the position of its next unread key. A batch is removed when its last key is taken.
    batches: VecDeque<(Arc<ReadJob>, usize)>,
    is_closed: bool,
}

/// The queue of keys to read ahead, and an estimate of how often reads reach the disk.
#[derive(Default)]
pub(super) struct ReadAhead {
    queue: Mutex<Queue>,
    work_arrived: Condvar,
    /// The recent share of slow reads, as a fraction of [`ALL`].
    slow: AtomicU32,
}

impl ReadAhead {
    /// Counts a read of the tables.
    pub(super) fn note(&self, was_from_disk: bool) {
        let slow = self.slow.load(Ordering::Relaxed);
        let now = if was_from_disk { ALL } else { 0 };
        // Concurrent updates may be lost, which is acceptable for an estimate.
        self.slow.store(slow - slow / REMEMBERED + now / REMEMBERED, Ordering::Relaxed);
    }

    /// Whether many reads of the tables came from the disk lately.
    pub(super) fn is_slow(&self) -> bool {
        self.slow.load(Ordering::Relaxed) > ALL / SLOW_SHARE
    }

    /// Queues keys for the readers.
    pub(super) fn begin(&self, keys: Vec<Bytes>) -> Pending {
        let (done, pending) = oneshot::channel();
        let readers = keys.len().div_ceil(KEYS_PER_TURN);
        let mut queue = self.queue.lock();
        if !queue.is_closed {
            queue.batches.push_back((Arc::new(ReadJob { keys, _done: done }), 0));
        }
        drop(queue);
        for _ in 0..readers.min(READERS) {
            self.work_arrived.notify_one();
        }
        pending
    }

    /// Waits for the next keys to read. Returns `None` when the engine closes.
    pub(super) fn next(&self) -> Option<(Arc<ReadJob>, usize)> {
        let mut queue = self.queue.lock();
        loop {
            if queue.is_closed {
                return None;
            }
            if let Some((batch, from)) = queue.batches.pop_front() {
                if from + KEYS_PER_TURN < batch.keys.len() {
                    queue.batches.push_front((batch.clone(), from + KEYS_PER_TURN));
                }
                return Some((batch, from));
            }
            self.work_arrived.wait(&mut queue);
        }
    }

    /// Stops the readers.
    pub(super) fn close(&self) {
        let mut queue = self.queue.lock();
        queue.is_closed = true;
        queue.batches.clear();
        drop(queue);
        self.work_arrived.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_ahead_follows_the_share_of_recent_disk_reads() {
        let read_ahead = ReadAhead::default();
        let note = |count: usize, was_from_disk: bool| (0..count).for_each(|_| read_ahead.note(was_from_disk));
        note(100, false);
        note(1, true);
        assert!(!read_ahead.is_slow());
        note(10, true);
        assert!(read_ahead.is_slow());
        note(1_000, false);
        assert!(!read_ahead.is_slow());
    }

    #[test]
    fn a_slow_read_without_disk_io_does_not_count_as_a_disk_read() {
        let verdicts = (0..3 * CHECK_EVERY).map(|_| was_from_disk(2 * SLOW));
        assert_eq!(verdicts.collect::<Vec<_>>().pop(), Some(disk_bytes_read().is_none()));
    }

    #[test]
    fn a_batch_completes_when_it_is_read_or_the_engine_closes() {
        let read_ahead = ReadAhead::default();
        let keys = |count: usize| vec![Bytes::from_static(b"key"); count];
        let mut first = read_ahead.begin(keys(KEYS_PER_TURN + 1));
        let mut second = read_ahead.begin(keys(1));
        let turns: Vec<_> = (0..3).map(|_| read_ahead.next().unwrap()).collect();
        assert_eq!(turns.iter().map(|(_, from)| *from).collect::<Vec<_>>(), [0, KEYS_PER_TURN, 0]);
        let is_over = |pending: &mut Pending| pending.try_recv() == Err(oneshot::error::TryRecvError::Closed);
        assert!(!is_over(&mut first) && !is_over(&mut second));
        drop(turns);
        assert!(is_over(&mut first) && is_over(&mut second));
        let mut unread = read_ahead.begin(keys(1));
        assert!(!is_over(&mut unread));
        read_ahead.close();
        assert!(is_over(&mut unread));
        assert!(is_over(&mut read_ahead.begin(keys(1))), "the queue is closed");
        assert!(read_ahead.next().is_none());
    }
}
