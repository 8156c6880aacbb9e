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

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::thread::{Builder, Scope};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use tokio::sync::oneshot;

use crate::runtime::env::OwnedThread;
use crate::storage::engine::Pending;

/// The most records that are read in parallel.
const READERS: usize = 64;

/// The number of keys that a reader takes at a time.
const KEYS_PER_TURN: usize = 4;

/// Keys to be read.
struct ReadJob {
    keys: Vec<Bytes>,
    /// Dropped by the last reader, which completes the [`Pending`].
    _done: oneshot::Sender<()>,
}

#[derive(Default)]
struct Queue {
    /// Each batch, with the position of its next unread key. A batch is removed when its last key is taken.
    batches: VecDeque<(Arc<ReadJob>, usize)>,
    is_closed: bool,
}

/// The queue of keys to read ahead.
#[derive(Default)]
pub(super) struct ReadAhead {
    queue: Mutex<Queue>,
    work_arrived: Condvar,
}

impl ReadAhead {
    /// Starts the first reader. It starts another one whenever all of them are busy, and joins them at the end. `read`
    /// loads one record into memory.
    pub(super) fn start_readers(
        self: Arc<Self>,
        read: impl Fn(&[u8]) + Send + Sync + 'static,
    ) -> std::io::Result<OwnedThread> {
        let pool = Pool { queue: self.clone(), read, threads: AtomicUsize::new(1), busy: AtomicUsize::new(0) };
        OwnedThread::spawn("read", move || std::thread::scope(|scope| pool.run(scope)), move || self.close())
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
    fn next(&self) -> Option<(Arc<ReadJob>, usize)> {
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
    fn close(&self) {
        let mut queue = self.queue.lock();
        queue.is_closed = true;
        queue.batches.clear();
        drop(queue);
        self.work_arrived.notify_all();
    }
}

struct Pool<Read> {
    queue: Arc<ReadAhead>,
    read: Read,
    threads: AtomicUsize,
    busy: AtomicUsize,
}

impl<Read: Fn(&[u8]) + Sync> Pool<Read> {
    fn run<'a>(&'a self, scope: &'a Scope<'a, '_>) {
        while let Some((batch, from)) = self.queue.next() {
            let busy = self.busy.fetch_add(1, Relaxed) + 1;
            if busy < READERS
                && self.threads.compare_exchange(busy, busy + 1, Relaxed, Relaxed).is_ok()
                && Builder::new().name("read".into()).spawn_scoped(scope, move || self.run(scope)).is_err()
            {
                self.threads.fetch_sub(1, Relaxed);
            }
            for key in batch.keys[from..].iter().take(KEYS_PER_TURN) {
                // An error is reported when the command reads the key itself.
                let _ = catch_unwind(AssertUnwindSafe(|| (self.read)(&key[..])));
            }
            self.busy.fetch_sub(1, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
